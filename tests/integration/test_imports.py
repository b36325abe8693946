"""Clients do not import the server, and a running peer imports nothing (docs/design.md, "Layers")."""

from __future__ import annotations

import importlib
import pickle
import re
from pathlib import Path

import pytest

from support.process import run_python
from zmqraft import KeyValue, Peer

SERVER = r"zmqraft\.(storage|core\.raft|config\.settings|server\.(engine|host|runtime|transport)|replicated\.leader)"
OBJECTS = r"zmqraft\.replicated"


def imported_by(code: str, directory: Path, pattern: str) -> list[str]:
    """Return the modules that match, of those that a new process has imported after ``code``."""
    done = run_python(f"{code}\nimport sys; print('', *sys.modules, sep='\\n', file=sys.stderr)", directory)
    assert done.returncode == 0, done.stderr
    modules = done.stderr.splitlines()
    assert "zmqraft" in modules
    return [name for name in modules if re.match(pattern, name)]


@pytest.mark.parametrize(
    ("code", "unused"),
    [
        ("from zmqraft import ZmqRaftClient, ZmqRaftProducer, ZmqRaftSubscriber", f"{SERVER}|{OBJECTS}|asyncio"),
        ("from zmqraft.asyncio import ZmqRaftClient, ZmqRaftProducer, ZmqRaftSubscriber", f"{SERVER}|{OBJECTS}"),
        ("from zmqraft import Client, KeyValue", f"{SERVER}|asyncio"),
        ("from zmqraft import JobQueue", SERVER),
        ("from zmqraft.asyncio import Client, Lock", SERVER),
    ],
)
def test_client_does_not_import_the_server(tmp_path: Path, code: str, unused: str) -> None:
    assert imported_by(code, tmp_path, unused) == []


def test_client_of_objects_imports_neither_log_clients_nor_recipes(tmp_path: Path) -> None:
    unused = r"zmqraft\.(client\.(clients|io\.base|session\.subscription)|replicated\.recipes)"
    assert imported_by("from zmqraft import Client, Replicated", tmp_path, unused) == []


@pytest.mark.parametrize(
    ("command", "unused"),
    [
        ("--help", f"{SERVER}|{OBJECTS}|zmqraft.client"),
        ("status", f"{SERVER}|{OBJECTS}|rich|asyncio"),
        ("member list", f"zmqraft.server.engine|{OBJECTS}|rich|asyncio"),
        ("kv put color blue", f"{SERVER}|rich|asyncio"),
    ],
)
def test_command_does_not_import_the_server(tmp_path: Path, command: str, unused: str) -> None:
    with Peer.local(KeyValue(), tmp_path):
        (config,) = tmp_path.glob("*.json")
        arguments = [*command.split(), "-c", str(config)] if command != "--help" else [command]
        code = f"from zmqraft.cli import main; assert main({arguments!r}) == 0"
        assert imported_by(code, tmp_path, unused) == []


#: Defines a function, after which each search for a module of zmqraft is printed.
REPORT_IMPORTS = """
import sys
class Reporter:
    def find_spec(name, *_):
        if name.startswith("zmqraft"):
            print("imported", name)
def report_imports():
    sys.meta_path.insert(0, Reporter)
"""
BLOCKING_PEER = """
import zmqraft
with zmqraft.Peer.local(store := zmqraft.KeyValue(), "data") as peer:
    report_imports()
    peer.apply(store.incr, "n")
    with zmqraft.Client.local("data") as client:
        client.apply(zmqraft.KeyValue.incr, "n")
    from zmqraft import *
"""
ASYNCIO_PEER = """
import asyncio, zmqraft.asyncio
class Echo(zmqraft.asyncio.StateMachineBase):
    async def apply(self, entry): return entry.data
async def main():
    async with zmqraft.asyncio.ZmqRaft.local(Echo(), "data") as peer:
        report_imports()
        await peer.apply(b"1")
        await peer.status()
        from zmqraft.asyncio import Client, Lock, Peer
asyncio.run(main())
"""


@pytest.mark.parametrize("program", [BLOCKING_PEER, ASYNCIO_PEER], ids=["blocking", "asyncio"])
def test_running_peer_imports_nothing(tmp_path: Path, program: str) -> None:
    done = run_python(REPORT_IMPORTS + program, tmp_path)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


@pytest.mark.quick("zmqraft")
@pytest.mark.parametrize(
    "name",
    [
        "zmqraft",
        "zmqraft.api",
        "zmqraft.asyncio",
        "zmqraft.client",
        "zmqraft.replicated",
        "zmqraft.server",
        "zmqraft.utils",
    ],
)
def test_lazy_exports_act_like_others(name: str) -> None:
    package = importlib.import_module(name)
    assert set(package.__all__) <= set(dir(package))
    classes = [value for export in package.__all__ if isinstance(value := getattr(package, export), type)]
    assert pickle.loads(pickle.dumps(classes)) == classes
    with pytest.raises(AttributeError, match=f"'{name}' has no attribute 'Typo'"):
        _ = package.Typo


def test_package_of_objects_imports_none_of_its_modules(tmp_path: Path) -> None:
    """Python locks a module before it imports the package. If the package waited for that lock, threads would fail."""
    assert imported_by("import zmqraft.replicated", tmp_path, rf"{OBJECTS}\.") == []


@pytest.mark.parametrize("is_used_before", [False, True])
@pytest.mark.parametrize("home", ["zmqraft", "zmqraft.client", "zmqraft.client.clients"])
def test_patch_of_an_export_lasts_as_long_as_its_block(tmp_path: Path, home: str, is_used_before: bool) -> None:
    code = f"""
from unittest import mock
import zmqraft
if {is_used_before}:
    zmqraft.ZmqRaftClient
with mock.patch("{home}.ZmqRaftClient") as patched:
    assert zmqraft.ZmqRaftClient is patched
assert isinstance(zmqraft.ZmqRaftClient, type)
"""
    done = run_python(code, tmp_path)
    assert done.returncode == 0, done.stderr


def test_module_that_is_imported_during_a_patch_keeps_no_mock(tmp_path: Path) -> None:
    code = """
import contextlib, sys
from unittest import mock
import zmqraft.client
with contextlib.ExitStack() as patches:
    for name in zmqraft.client.__all__:
        patches.enter_context(mock.patch(f"zmqraft.client.{name}"))
    from zmqraft import *
    import zmqraft.asyncio.replicated, zmqraft.backup.download, zmqraft.monitor, zmqraft.testing, zmqraft.utils
for name, module in sys.modules.copy().items():
    if name.startswith("zmqraft") and any(isinstance(each, mock.Mock) for each in vars(module).values()):
        print(name)
"""
    done = run_python(code, tmp_path)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
