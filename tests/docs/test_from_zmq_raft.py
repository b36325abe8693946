"""The zmqraft names in docs/zmq-raft-names.md exist. `interop/test_classes.py` checks zmq-raft's names."""

from __future__ import annotations

import builtins
import inspect
import keyword
import pkgutil
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

import zmqraft
from support.command import printed
from support.docs.reference import is_public
from support.storage.logs import batch_of, make_entry
from support.zmq_raft.page import Table, code_in, read_tables
from zmqraft.client import ClientOptions
from zmqraft.client.io.base import LogClientBase
from zmqraft.common import StateMachineWriter
from zmqraft.errors import OutOfOrderError

pytestmark = pytest.mark.quick

TABLES = read_tables()
SOURCE = "\n".join(path.read_text(encoding="utf-8") for path in Path(zmqraft.__file__).parent.rglob("*.py"))


def members(target: object) -> set[str]:
    """Return the attribute and parameter names of a class or function."""
    names = set(dir(target))
    if any(map(inspect.isfunction, (target, getattr(target, "__func__", None), getattr(target, "__init__", None)))):
        names.update(inspect.signature(target).parameters)  # type: ignore[arg-type]
    if isinstance(target, type) and issubclass(target, LogClientBase):
        names.update(dir(ClientOptions))
    return names


#: Every name in the README of zmq-raft, in any of its versions.
README_NAMES = {
    "api": "PersistenceBase StateMachineBase",
    "client": "ZmqProtocolSocket ZmqRaftClient ZmqRaftPeerClient ZmqRaftPeerSub ZmqRaftSubscriber ZmqSocketBase",
    "common": "ClusterConfiguration FilePersistence IndexFile LogEntry ReadyEmitter SnapshotChunk SnapshotFile "
    "StateMachineWriter constants",
    "protocol": "FramesProtocol Protocols",
    "server": "BroadcastStateMachine FileLog RaftPersistence RpcSocket ZmqRaft ZmqRpcSocket builder",
    "utils": "fsutil helpers id",
}


@pytest.mark.parametrize("package", README_NAMES)
def test_readme_names_are_public_in_the_same_place(package: str) -> None:
    exec(f"from zmqraft.{package} import {', '.join(README_NAMES[package].split())}", {})
    assert [name for name in README_NAMES[package].split() if not is_public(f"zmqraft.{package}.{name}")] == []


def test_state_machine_writer_skips_duplicates_and_rejects_gaps() -> None:
    machine = Mock(last_applied=2)
    writer = StateMachineWriter(machine)
    writer.write(batch_of(make_entry(1), make_entry(2)), 1)
    writer.write(batch_of(make_entry(2), make_entry(3)), 1)
    machine.apply_entries.assert_called_once_with(batch_of(make_entry(3)), 1)
    with pytest.raises(OutOfOrderError):
        writer.write(batch_of(make_entry(4)), 1)


def test_tables_are_parsed() -> None:
    assert len(TABLES) > 10


@pytest.mark.parametrize("table", TABLES, ids=lambda table: code_in(table[0][0])[0])
def test_names_exist(table: Table) -> None:
    """Each name is a CLI command, a qualified name, or a member of a qualified name in the same table."""
    codes = [(code, cell) for _, cell in table for code in code_in(cell)]
    qualified = [pkgutil.resolve_name(code) for code, _ in codes if re.fullmatch(r"\w+(\.\w+)+", code)]
    known = set(dir(builtins)) | set(keyword.kwlist) | {getattr(target, "__name__", "") for target in qualified}
    known.update(*map(members, qualified))
    for code, cell in codes:
        if code.startswith("zmqraft "):
            assert printed(*code.split()[1:], "--help")
        elif f"event `{code}`" in cell:
            assert f'emit("{code}"' in SOURCE, code
        elif code.isidentifier():
            assert code in known, code
