"""The commit loop's source agrees with the Python code that it copies and uses, which mypy cannot check."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import zmqraft
from simulator.drifts import DRIFTS

LOOP_SOURCE = (Path(__file__).parents[2] / "_speedups/commit_loop.pyx").read_text(encoding="utf-8")
_MARKER = "# The commit loop copies this in "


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
    assert {*map(str, DRIFTS)} == {original for original, _ in copies_named_by_loop()}
