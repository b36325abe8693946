"""Reads the tables of docs/zmq-raft-names.md, in which zmq-raft is on the left and zmqraft on the right."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"

#: The left and the right cell of each row.
Table = list[tuple[str, str]]


def read_tables() -> list[Table]:
    """Return the tables without their headings."""
    text = (DOCS / "zmq-raft-names.md").read_text(encoding="utf-8")
    tables = re.findall(r"^\| zmq-raft \| zmqraft \|\n\| --- \| --- \|\n((?:\|.*\n)+)", text, re.MULTILINE)
    return [re.findall(r"^\| (.*) \| (.*) \|$", table, re.MULTILINE) for table in tables]


def code_in(cell: str) -> list[str]:
    """Return what a cell has in backticks, without the arguments of calls."""
    return [re.sub(r"\(.*", "", code) for code in re.findall(r"`([^`]+)`", cell)]
