"""Throughput of a single `FileLog`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median

import click

from bench.harness.options import POSITIVE, scenario, size_option
from bench.harness.processes import BenchError
from zmqraft._accel import BUILD
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.storage import FileLog

#: Entries per fsync, about as many as on a busy leader.
_BATCH_COUNT = 1000
#: The size of a RequestEntries response or an AppendEntries request.
_READ_SIZE_BYTES = 65536
_OPEN_COUNT = 5


@scenario
@click.option("--entries", type=POSITIVE, default=1_000_000, help="Number of entries.")
@size_option
def log(directory: Path, entries: int, size: int) -> None:
    """Measure appending to, opening and reading a log.

    The entries were just written, so reads are served from the page cache.
    """
    paths = directory / "log", directory / "snap"
    print(f"{entries:,} entries of {size} bytes, {BUILD}")
    with closing(FileLog.open(*paths)) as file_log:
        started = time.perf_counter()
        for batch in _batches(entries, size):
            file_log.append(batch)
            file_log.sync()
            if file_log.needs_preallocation:
                file_log.preallocate()
        print(f"append in batches of {_BATCH_COUNT}: {entries / (time.perf_counter() - started):,.0f} entries/s")
    open_times = []
    for _ in range(_OPEN_COUNT):
        started = time.perf_counter()
        with closing(FileLog.open(*paths)) as file_log:
            open_times.append(time.perf_counter() - started)
            if file_log.last_index != entries:
                raise BenchError(f"expected {entries} entries in the log, found {file_log.last_index}")
    print(f"open: {median(open_times):.3g} s")
    with closing(FileLog.open(*paths)) as file_log:
        started, index = time.perf_counter(), 1
        while index <= entries:
            index = file_log.read(index, entries, _READ_SIZE_BYTES).last_index + 1
        print(f"read and verify: {entries / (time.perf_counter() - started):,.0f} entries/s")


def _batches(count: int, size_bytes: int) -> Iterator[EntryBatch]:
    """Yield batches of entries with unique data and request ids."""
    builder, now = BatchBuilder(), int(time.time()).to_bytes(4, "big")
    for index in range(1, count + 1):
        data = index.to_bytes(8, "big") * (size_bytes // 8 + 1)
        builder.append_entry(now + index.to_bytes(8, "big"), EntryType.STATE, 1, data[:size_bytes])
        if len(builder) == _BATCH_COUNT or index == count:
            yield builder.finish(index - len(builder) + 1)
