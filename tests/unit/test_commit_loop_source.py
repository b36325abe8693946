"""The commit loop's source agrees with the Python code that it copies and uses, which mypy cannot check."""

from __future__ import annotations

import ast
import dis
import importlib
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import zmqraft
from simulator.drifts import DRIFTS, ROLE_DRIFT
from support.builds import BUILDS, COMPILED
from zmqraft.config.settings import Settings
from zmqraft.core.log_terms import LogTerms
from zmqraft.core.progress import Progress
from zmqraft.core.raft import Raft
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.engine.clients.feeds import Feeds
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.clients.wall_clock import WallClock
from zmqraft.server.engine.disk_space import DiskMonitor
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.log_writer import BackgroundSync, LogWriter
from zmqraft.server.engine.peers.inbound import InboundRpcs
from zmqraft.server.engine.peers.outbound import OutboundRpcs
from zmqraft.server.engine.peers.remote_peer import RemotePeer, SentRequest
from zmqraft.server.engine.status import Counters, Histogram
from zmqraft.server.host.compaction import Compactor
from zmqraft.server.host.host import Host, HostedMachine
from zmqraft.server.transport.rpc_socket import ZmqRpcSocket
from zmqraft.server.transport.sockets import PeerSockets
from zmqraft.storage.log.file_log import FileLog, LogTail
from zmqraft.storage.log.index_file import IndexFile

SOURCES = Path(__file__).parents[2] / "_speedups"
LOOP_SOURCE = (SOURCES / "commit_loop.pyx").read_text(encoding="utf-8")
_MARKER = "# The commit loop copies this in "
#: For each module, the classes of its Python objects, by the end of the expression that refers to them.
_CLASSES: dict[str, dict[str, type]] = {
    "commit_loop": {
        "host": Host,
        "machine": HostedMachine,
        "compactor": Compactor,
        "engine": Engine,
        "settings": Settings,
        "clock": WallClock,
        "disk": DiskMonitor,
        "counters": Counters,
        "sync_seconds": Histogram,
        "clients": ClientRequests,
        "feeds": Feeds,
        "unread": UnreadReplies,
        "inbound": InboundRpcs,
        "outbound": OutboundRpcs,
        "peer": RemotePeer,
        "sent": SentRequest,
        "raft": Raft,
        "raft.log": LogTerms,
        "progress": Progress,
        "writer": LogWriter,
        "running_sync": BackgroundSync,
        "engine.log": FileLog,
        "tail": LogTail,
    },
    "loop_io": {"owner": PeerSockets, "link": ZmqRpcSocket, "links[peer_id]": ZmqRpcSocket, "self.file": IndexFile},
}
#: Comments, and the attributes that are compiled objects although their names are in that table.
_IGNORED = re.compile(r"#.*|self\._(tail|peer)\b")


def quoted_names(line: str) -> list[str]:
    return line.split("`")[1::2]


def copies_named_by_loop() -> Iterator[tuple[str, str]]:
    """Yield each Python function that a comment in the loop names, and the loop's function around that comment."""
    function = ""
    for line in LOOP_SOURCE.splitlines():
        if definition := re.match(r" *cdef [^(=]*\b(\w+)\(.*:$", line):
            function = definition[1]
        elif line.lstrip().startswith("# Copies `"):
            yield from ((original, function) for original in quoted_names(line))


def copies_named_by_python() -> Iterator[tuple[str, str]]:
    """Yield the same pairs, from the comments in the package."""
    for path in Path(zmqraft.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if _MARKER not in source:
            continue
        lines = source.splitlines()
        for owner in ast.walk(ast.parse(source)):
            if not isinstance(owner, ast.Module | ast.ClassDef):
                continue
            for function in (node for node in owner.body if isinstance(node, ast.FunctionDef)):
                original = f"{getattr(owner, 'name', path.stem)}.{function.name}"
                for line in lines[function.lineno : function.end_lineno]:
                    if _MARKER in line:
                        yield from ((original, copy) for copy in quoted_names(line))


def test_both_copies_name_each_other() -> None:
    assert {*copies_named_by_python()} == {*copies_named_by_loop()}


def test_each_copied_function_has_a_drift() -> None:
    assert {*map(str, (*DRIFTS, ROLE_DRIFT))} == {original for original, _ in copies_named_by_loop()}


def test_drifts_fit_the_source() -> None:
    """Only `.ci/weekly` runs the drifts. Whoever changes such a rule must learn of its copy sooner."""
    for drift in DRIFTS:
        with drift.patch():
            pass


def members_of(cls: type) -> set[str]:
    """Return the names of a class's methods and fields, and of the attributes that its methods assign."""
    names = {*dir(cls)}
    for base in cls.__mro__:
        if base.__module__.startswith("zmqraft."):
            names |= {*base.__annotations__}
            for function in filter(inspect.isfunction, vars(base).values()):
                names |= {step.argval for step in dis.get_instructions(function) if step.opname == "STORE_ATTR"}
    return names


@pytest.mark.parametrize(("module", "expression"), [(module, each) for module in _CLASSES for each in _CLASSES[module]])
def test_used_attributes_exist(module: str, expression: str) -> None:
    """Otherwise, a rename would fail only on a rare path, or an assignment would create a stray attribute."""
    source = _IGNORED.sub("", (SOURCES / f"{module}.pyx").read_text(encoding="utf-8"))
    used = {*re.findall(rf"\b_?{re.escape(expression)}\.(?!py\b)(\w+)", source)}
    assert used
    assert used - members_of(_CLASSES[module][expression]) == set()


@pytest.mark.skipif(COMPILED not in BUILDS, reason="needs the compiled modules")
@pytest.mark.parametrize("module", _CLASSES)
def test_stub_lists_all_members(module: str) -> None:
    stub = ast.parse((SOURCES / f"include/zmqraft/_speedups/{module}.pyi").read_text(encoding="utf-8"))
    compiled = importlib.import_module(f"zmqraft._speedups.{module}")
    for cls in (node for node in stub.body if isinstance(node, ast.ClassDef)):
        declared = {node.name for node in cls.body if isinstance(node, ast.FunctionDef)}
        declared |= {ast.unparse(node.target) for node in cls.body if isinstance(node, ast.AnnAssign)}
        assert declared - {"__init__"} == {name for name in vars(getattr(compiled, cls.name)) if name[0] != "_"}
