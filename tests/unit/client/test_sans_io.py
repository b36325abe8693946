"""The session package must not use sockets, clocks or threads."""

from __future__ import annotations

import ast
from pathlib import Path

import zmqraft.client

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
