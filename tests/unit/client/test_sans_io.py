"""The boundaries of the session package: no sockets, clocks or threads, and no private members in a subclass."""

from __future__ import annotations

import ast
from pathlib import Path

import zmqraft.client
from zmqraft.replicated.caller import session as requests

CLIENT = Path(zmqraft.client.__file__).parent
IO = {"zmq", "time", "datetime", "threading", "queue", "socket", "select", "asyncio", "concurrent", "random", "os"}


def imported(path: Path) -> set[str]:
    """Return the top-level packages that a module imports."""
    nodes = [*ast.walk(ast.parse(path.read_text(encoding="utf-8")))]
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)]
    return {name.partition(".")[0] for name in names}


def test_session_imports_no_io_modules() -> None:
    assert IO & imported(CLIENT / "io/io_thread.py")
    assert not IO & {name for path in (CLIENT / "session").iterdir() if path.suffix == ".py" for name in imported(path)}


def private_members(path: Path, class_name: str) -> set[str]:
    """Return the private attributes and methods that a class defines or uses."""
    body = ast.parse(path.read_text(encoding="utf-8")).body
    (definition,) = (node for node in body if isinstance(node, ast.ClassDef) and node.name == class_name)
    names = {node.attr for node in ast.walk(definition) if isinstance(node, ast.Attribute)}
    names |= {node.name for node in definition.body if isinstance(node, ast.FunctionDef)}
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


def test_call_session_uses_no_private_members_of_its_base() -> None:
    base = private_members(CLIENT / "session/session.py", "ClientSession")
    detector = private_members(CLIENT / "session/failure_detector.py", "FailureDetector")
    assert not private_members(Path(requests.__file__), "CallSession") & (base | detector)
