"""Guards the speed of the scrub, which opens a log file again for each of its steps."""

from __future__ import annotations

import contextlib
import time
import timeit
from array import array
from collections.abc import Callable
from pathlib import Path

from zmqraft.constants import INDEX_FILE_CAPACITY
from zmqraft.storage import IndexFile
from zmqraft.storage.log.index_file import TABLE_OFFSET


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return (name, upper limit, measured) for each guard."""
    full = _opening_cost(directory / "full.rlog", INDEX_FILE_CAPACITY)
    sparse = _opening_cost(directory / "sparse.rlog", 100)
    return [
        ("Python passes over the table to open a full log file", 0.5, full),
        ("Python passes over the table to open a sparse log file", 0.3, sparse),
    ]


def _opening_cost(path: Path, count: int) -> float:
    """Return the CPU time to open a file of ``count`` entries, relative to a search of a full table."""
    table = array("I", range(1000, 1000 + INDEX_FILE_CAPACITY))
    with contextlib.closing(IndexFile.create(str(path), 1, INDEX_FILE_CAPACITY)), path.open("r+b") as file:
        file.seek(TABLE_OFFSET)
        file.write(b"".join(end.to_bytes(4, "little") for end in table[:count]))
    opening = _cpu_seconds(lambda: IndexFile.open(str(path), writable=False).close())
    path.unlink()
    return opening / _cpu_seconds(lambda: max(table))


def _cpu_seconds(call: Callable[[], object]) -> float:
    return min(timeit.repeat(call, timer=time.thread_time, number=3, repeat=20))
