"""Measures a single `FileLog` without a cluster: appending, opening and reading.

The entries were written in the same run, so they are read from the page cache and not from the disk.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.storage import FileLog

__all__ = ["log_check"]

#: The size of a batch, which is synced once. A busy leader appends about as many entries at a time.
_BATCH_COUNT = 1000
#: The size in bytes of a RequestEntries reply, or of an append to another peer.
_READ_SIZE = 65536
_OPENINGS = 5


def log_check(directory: Path, entries: int, size_bytes: int) -> dict[str, float]:
    """Measure a log. The names of the results include the units. Repeated measurements are medians."""
    paths = directory / "log", directory / "snap"
    log = FileLog.open(*paths)
    began = time.perf_counter()
    for batch in _batches(entries, size_bytes):
        log.append(batch)
        log.sync()
        if log.needs_preparation:
            log.prepare()
    append_s = time.perf_counter() - began
    log.close()
    openings_s = []
    for _ in range(_OPENINGS):
        began = time.perf_counter()
        log = FileLog.open(*paths)
        openings_s.append(time.perf_counter() - began)
        if log.last_index != entries:
            raise AssertionError(f"the log has {log.last_index} entries, not {entries}")
        log.close()
    log = FileLog.open(*paths)
    began = time.perf_counter()
    index = 1
    while index <= entries:
        index = log.read(index, entries, _READ_SIZE).last_index + 1
    read_s = time.perf_counter() - began
    log.close()
    return {
        "open, s": median(openings_s),
        f"append {_BATCH_COUNT} at a time, entries/s": entries / append_s,
        "read and check, entries/s": entries / read_s,
    }


def _batches(count: int, size_bytes: int) -> Iterator[EntryBatch]:
    """Yield batches of entries with unique data and request ids."""
    builder, now = BatchBuilder(), int(time.time()).to_bytes(4, "big")
    for index in range(1, count + 1):
        data = index.to_bytes(8, "big") * (size_bytes // 8 + 1)
        builder.append_entry(now + index.to_bytes(8, "big"), EntryType.STATE, 1, data[:size_bytes])
        if len(builder) == _BATCH_COUNT or index == count:
            yield builder.finish(index - len(builder) + 1)
