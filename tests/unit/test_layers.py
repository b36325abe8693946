"""Imports point inward only (docs/design.md, "Layers"), also those inside functions."""

from __future__ import annotations

import ast
import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import zmqraft

ROOT = Path(zmqraft.__file__).parent
PACKAGE = "zmqraft"

#: Each layer, and the other layers from which it may import.
BASE = {"errors", "constants", "_accel", "_msgpack"}
PROTOCOL = BASE | {"core", "protocol", "api"}
LAYERS: dict[str, set[str]] = {
    "errors": set(),
    "constants": {"errors"},
    "_accel": {"_speedups"},
    "_msgpack": {"errors", "constants"},
    "_speedups": {"errors", "constants", "_msgpack"},
    "api": BASE | {"core", "protocol"},
    "core": BASE,
    "protocol": BASE | {"core", "_speedups"},
    "storage": PROTOCOL | {"_speedups"},
    "client": PROTOCOL,
    "common": PROTOCOL | {"storage"},
    "utils": PROTOCOL | {"client"},
    # A peer is also a client: it sends updates made through it to the leader.
    "server": PROTOCOL | {"storage", "client", "_speedups", ""},
    "replicated": PROTOCOL | {"client", "server"},
    "asyncio": PROTOCOL | {"client", "server", "replicated"},
    "testing": PROTOCOL | {"storage", "server", "client", "replicated", "asyncio"},
    "pytest_plugin": {"testing"},
    "monitor": PROTOCOL | {"client", "server", "replicated", "asyncio", ""},
    "cli": PROTOCOL | {"storage", "server", "client", "asyncio", "replicated", "testing", "utils", "monitor", ""},
    "__main__": {"cli"},
    "": {"errors"},
}
SOURCES = sorted(ROOT.rglob("*.py"))


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT.parent).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def layer(module: str) -> str:
    """Return the layer of a module: "core" for ``zmqraft.core.raft``, and "" for ``zmqraft`` itself."""
    return [*module.split("."), ""][1]


def is_type_checking(test: ast.expr) -> bool:
    """Return whether a condition is just TYPE_CHECKING, so that the code below it never runs."""
    return isinstance(test, ast.Name) and test.id == "TYPE_CHECKING"


def imports(node: ast.AST, package: str) -> Iterator[tuple[str, int]]:
    """Yield every module that is imported at run time, with the line."""
    if isinstance(node, ast.Import):
        yield from ((alias.name, node.lineno) for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from imported_from(node, package)
    typing_only = isinstance(node, ast.If) and is_type_checking(node.test)
    for child in node.orelse if typing_only else ast.iter_child_nodes(node):
        yield from imports(child, package)


def imported_from(node: ast.ImportFrom, package: str) -> Iterator[tuple[str, int]]:
    base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
    for alias in node.names:
        # `from zmqraft import _msgpack` imports zmqraft._msgpack
        yield (f"{base}.{alias.name}" if base == PACKAGE else base), node.lineno


def ours(path: Path) -> Iterator[tuple[str, int]]:
    module = module_name(path)
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for name, line in imports(ast.parse(path.read_text(encoding="utf-8")), package):
        if name == PACKAGE or name.startswith(f"{PACKAGE}."):
            yield name, line


@pytest.mark.parametrize("path", SOURCES, ids=module_name)
def test_imports_point_inwards(path: Path) -> None:
    own = layer(module_name(path))
    allowed = LAYERS[own] | {own}
    outward = [f"line {line}: {name}" for name, line in ours(path) if layer(name) not in allowed]
    assert not outward, f"{module_name(path)} is in {own or PACKAGE} and may import from {sorted(allowed)}"


def test_compiled_modules_import_from_the_innermost_only() -> None:
    """`_accel` loads them, and everything else depends on it. Other imports would be circular."""
    sources = sorted((Path(__file__).parents[2] / "_speedups").glob("*.pyx"))
    assert sources
    for source in sources:
        # Include Cython's cimports. If the list of names takes several lines, only the module counts.
        text = re.sub(r" cimport (\(?)", r" import \1", source.read_text(encoding="utf-8"))
        lines = re.findall(
            r"^(?:from|import) .*zmqraft.*$", text.replace(" import (\n", " import names\n"), re.MULTILINE
        )
        found = {layer(name) for line in lines for name, _ in imports(ast.parse(line), "zmqraft._speedups")}
        assert found <= LAYERS["_speedups"] | {"_speedups"}, source.name


def test_the_test_sees_imports() -> None:
    """`imports` finds all imports, except those that are only for the type checker."""
    source = """
import zmqraft.server
from zmqraft.client.session.session import Session
from zmqraft import errors
from ..core import raft
from . import sibling
def late():
    from zmqraft.cli import main
if TYPE_CHECKING:
    from zmqraft.testing import Simulator
else:
    import zmqraft.storage
if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.protocol import _frames
"""
    assert [name for name, _ in imports(ast.parse(source), "zmqraft.protocol")] == [
        "zmqraft.server",
        "zmqraft.client.session.session",
        "zmqraft.errors",
        "zmqraft.core",
        "zmqraft.protocol",
        "zmqraft.cli",
        "zmqraft.storage",
        "zmqraft.protocol",
    ]


def test_no_layer_imports_one_that_imports_it() -> None:
    for name, inner in LAYERS.items():
        assert not [other for other in inner if name in LAYERS.get(other, set())], name
