"""Everything that docs/from-zmq-raft.md says about zmqraft exists. `interop/test_classes.py` checks the other side."""

from __future__ import annotations

import builtins
import inspect
import keyword
import pkgutil
import re
from pathlib import Path

import pytest

import zmqraft
from support.command import printed
from support.zmq_raft_page import Table, code_in, read_tables
from zmqraft.client import ClientOptions
from zmqraft.client.io.base import ClientBase

TABLES = read_tables()
SOURCE = "\n".join(path.read_text(encoding="utf-8") for path in Path(zmqraft.__file__).parent.rglob("*.py"))


def members(target: object) -> set[str]:
    """Return the names of what a class has, and of the arguments with which it, or a function, is called."""
    names = set(dir(target))
    if any(map(inspect.isfunction, (target, getattr(target, "__func__", None), getattr(target, "__init__", None)))):
        names.update(inspect.signature(target).parameters)  # type: ignore[arg-type]
    if isinstance(target, type) and issubclass(target, ClientBase):
        names.update(dir(ClientOptions))
    return names


def test_the_page_has_tables() -> None:
    assert len(TABLES) > 10


@pytest.mark.parametrize("table", TABLES, ids=lambda table: code_in(table[0][0])[0])
def test_names_exist(table: Table) -> None:
    """A name is that of a command, or complete, or belongs to one of the complete names in the same table."""
    codes = [(code, cell) for _, cell in table for code in code_in(cell)]
    complete = [pkgutil.resolve_name(code) for code, _ in codes if re.fullmatch(r"\w+(\.\w+)+", code)]
    known = set(dir(builtins)) | set(keyword.kwlist) | {getattr(target, "__name__", "") for target in complete}
    known.update(*map(members, complete))
    for code, cell in codes:
        if code.startswith("zmqraft "):
            assert printed(*code.split()[1:], "--help")
        elif f"event `{code}`" in cell:
            assert f'emit("{code}"' in SOURCE, code
        elif code.isidentifier():
            assert code in known, code
