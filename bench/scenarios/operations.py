"""The operations of the microbenchmarks, for the compiled modules and their pure-Python fallbacks."""

from __future__ import annotations

import gc
import statistics
import time
from array import array
from collections.abc import Callable, Iterator
from functools import partial
from itertools import accumulate
from multiprocessing.connection import Connection
from typing import Any, Final

from support.builds import COMPILED, PURE, build_module, module_over

#: The number of entries in one loop iteration of a busy leader.
ENTRY_COUNT: Final = 1024
DATA: Final = b"x" * 128
SECRET: Final = b"secret"
NOW: Final = 1_800_000_000
#: Like the request ids of clients: a timestamp, then a unique suffix.
REQUEST_IDS: Final = [NOW.to_bytes(4, "big") + number.to_bytes(8, "big") for number in range(100 * ENTRY_COUNT)]
#: The number of samples per operation, and the approximate duration of each.
SAMPLES: Final = 3
SAMPLE_S: Final = 0.003

Operation = Callable[[], object]


class Operations:
    """The named operations of a build. Each processes `ENTRY_COUNT` entries and is repeatable."""

    def __init__(self, build: str) -> None:
        self._build = build
        encode_entry = build_module("frames", build).encode_entry
        self._log_index = build_module("log_index", build)
        self._frames = [encode_entry(request_id, 0, 5, DATA) for request_id in REQUEST_IDS[:ENTRY_COUNT]]
        self._batch = self._log_index.EntryBatch.from_frames(1, self._frames)

    def __iter__(self) -> Iterator[tuple[str, Operation]]:
        yield from self._frames_operations()
        yield from self._log_index_operations()
        yield from self._request_index_operations()
        yield from self._checksums_operations()
        yield from self._router_operations()

    def _frames_operations(self) -> Iterator[tuple[str, Operation]]:
        frames = build_module("frames", self._build)
        append = module_over("zmqraft.protocol.schema", "frames", self._build).Protocols.APPEND_ENTRIES
        values = (b"+", SECRET, "01", 5, 1_000_000, 5, 999_000, self._frames)
        message = append.encode_request(*values)
        data, ends = b"".join(self._frames), list(accumulate(map(len, self._frames)))
        yield (
            "frames: encode entries",
            lambda: [frames.encode_entry(request_id, 0, 5, DATA) for request_id in REQUEST_IDS[:ENTRY_COUNT]],
        )
        yield "frames: encode AppendEntries", lambda: append.encode_request(*values)
        yield "frames: decode AppendEntries", lambda: append.decode_request(message)
        yield "frames: check entries in a buffer", lambda: frames.check_entries(data, ends)

    def _log_index_operations(self) -> Iterator[tuple[str, Operation]]:
        log_index, batch, frames = self._log_index, self._batch, self._frames
        data, table = b"".join(frames), array("I", accumulate(map(len, frames)))

        def build() -> None:
            builder = log_index.BatchBuilder()
            append = builder.append_frame
            for frame in frames:
                append(frame)
            builder.finish(1)

        yield "log_index: batch from frames", lambda: log_index.EntryBatch.from_frames(1, frames)
        yield "log_index: batch from a builder", build
        yield "log_index: batch from a file", lambda: log_index.EntryBatch.from_table(1, data, table, 0, len(table))
        yield "log_index: encode an offset table", lambda: log_index.table_bytes(batch, 1_000_000)
        # A batch caches its term runs, so use a copy with a different first index.
        yield "log_index: term runs", lambda: batch.with_first_index(7).term_runs()

    def _request_index_operations(self) -> Iterator[tuple[str, Operation]]:
        index = build_module("request_index", self._build).RequestIndex()
        encode_entry = build_module("frames", self._build).encode_entry
        others = [encode_entry(request_id, 0, 5, b"x") for request_id in REQUEST_IDS[ENTRY_COUNT:]]
        last = len(others)
        batch = self._batch.with_first_index(last + 1)
        index.add(self._log_index.EntryBatch.from_frames(1, others))

        def add() -> None:
            index.add(batch)
            index.truncate_after(last)

        find, ids = index.find, REQUEST_IDS[ENTRY_COUNT : 2 * ENTRY_COUNT]
        yield "request_index: add and truncate", add
        yield "request_index: find", lambda: [find(request_id) for request_id in ids]

    def _checksums_operations(self) -> Iterator[tuple[str, Operation]]:
        checksums, data = build_module("checksums", self._build), b"".join(self._frames)
        ends = array("I", accumulate(map(len, self._frames)))
        slots = array("I", checksums.checksum_bytes(self._batch, 0, 0))
        yield "checksums: compute", lambda: checksums.checksum_bytes(self._batch, 0, 0)
        yield (
            "checksums: verify",
            lambda: checksums.count_matching(1, data, ends, slots, 0, ENTRY_COUNT),
        )
        yield "checksums: compute as one large entry", lambda: checksums.crc32c(data)

    def _router_operations(self) -> Iterator[tuple[str, Operation]]:
        loop = build_module("router", self._build)
        applied, accepted = loop.WaitingUpdates(), loop.WaitingUpdates()
        receive = self._receiver(loop.RequestReader(SECRET, 1000, applied, {}.get))

        def receive_and_respond() -> None:
            receive()
            applied.applied(1, ENTRY_COUNT, loop.ReplyQueue())

        self._receiver(loop.RequestReader(SECRET, 1000, accepted, {}.get))()
        yield "router: receive and respond", receive_and_respond
        yield "router: send accepted responses", lambda: accepted.accepted(1, ENTRY_COUNT, loop.ReplyQueue())

    def _receiver(self, reader: Any) -> Operation:
        """Return a function that adds the updates of one loop iteration to a reader."""
        capacity = {"count_max": ENTRY_COUNT, "size_max": 1 << 30}

        def receive() -> None:
            reader.open(7, 1, after_seconds=0.0, before_seconds=2.0**32, **capacity)
            add = reader.add
            for request_id in REQUEST_IDS[:ENTRY_COUNT]:
                add(b"12345", request_id, DATA)
            reader.take()

        return receive


def measure_speedups(connection: Connection) -> dict[str, float]:
    """Return the CPU time of each fallback as a multiple of the compiled module's. Runs in a worker process."""
    pure, compiled = ({name: cpu_timer(each) for name, each in Operations(build)} for build in (PURE, COMPILED))
    gc.collect()
    gc.disable()
    samples = [{name: pure[name]() / compiled[name]() for name in pure} for _ in range(SAMPLES)]
    return {name: statistics.median(ratios[name] for ratios in samples) for name in pure}


def cpu_timer(operation: Operation) -> Callable[[], float]:
    """Return a function that repeats an operation for `SAMPLE_S`, and returns its mean CPU time in seconds."""

    def timed(count: int) -> float:
        started = time.thread_time()
        for _ in range(count):
            operation()
        return (time.thread_time() - started) / count

    timed(1)
    return partial(timed, max(round(SAMPLE_S / timed(1)), 1))
