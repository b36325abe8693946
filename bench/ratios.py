"""Checks that zmqraft has not become slower: ``python -m bench check``.

Only ratios of processor times count, because they are nearly the same on a slow or a busy machine:

- the time of each pure operation, as a multiple of the compiled one's
- the time that the limit (see `systems`) takes for some updates, as a fraction of what our three peers take

Each round measures both sides of a ratio right after each other. The median of the rounds is compared with the ratio in
``ratios.json``.
"""

from __future__ import annotations

import gc
import json
import statistics
import time
from array import array
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, Final

from bench.feeding import STEADY
from bench.processes import BenchError, cpu_s, python, run
from bench.programs import Programs
from bench.systems import Limit, Running, ZmqRaft
from support.builds import BUILDS, COMPILED, PURE, build_module, build_name, module_over

__all__ = ["STORED", "fallen", "medians", "take_rounds"]

STORED: Final = Path(__file__).with_suffix(".json")
#: A ratio has fallen if it is below this fraction of the stored one.
LOWEST: Final = 0.8
ROUNDS: Final = 15
ATTEMPTS: Final = 2
#: How many times a round measures each operation.
TIMES: Final = 3
#: For about how long an operation is repeated each time.
ROUND_S: Final = 0.003
#: The number of entries in one turn of a busy leader.
ENTRY_COUNT: Final = 1024
DATA: Final = b"x" * 128
SECRET: Final = b"secret"
NOW: Final = 1_800_000_000
#: Like the request ids of clients: the time, then a unique part.
REQUEST_IDS: Final = [NOW.to_bytes(4, "big") + number.to_bytes(8, "big") for number in range(100 * ENTRY_COUNT)]
#: The number of updates that each cluster gets in a round, by how many are in flight.
UPDATES: Final = {1: 150, 1024: 30_000}

Operation = Callable[[], object]


class Operations:
    """The operations of a build, with their names. Each one handles `ENTRY_COUNT` entries and can be repeated."""

    def __init__(self, build: str) -> None:
        self._build = build
        encode_entry = build_module("frames", build).encode_entry
        self._log_index = build_module("log_index", build)
        self._frames = [encode_entry(request_id, 0, 5, DATA) for request_id in REQUEST_IDS[:ENTRY_COUNT]]
        self._batch = self._log_index.EntryBatch.from_frames(1, self._frames)

    def __iter__(self) -> Iterator[tuple[str, Operation]]:
        yield from self._of_frames()
        yield from self._of_log_index()
        yield from self._of_request_index()
        yield from self._of_checksums()
        yield from self._of_commit_loop()

    def _of_frames(self) -> Iterator[tuple[str, Operation]]:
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

    def _of_log_index(self) -> Iterator[tuple[str, Operation]]:
        log_index, batch, frames = self._log_index, self._batch, self._frames
        data, table = b"".join(frames), array("I", accumulate(map(len, frames)))

        def build() -> None:
            builder = log_index.BatchBuilder()
            append = builder.append_frame
            for frame in frames:
                append(frame)
            builder.finish(1)

        yield "log_index: a batch of frames", lambda: log_index.EntryBatch.from_frames(1, frames)
        yield "log_index: a batch, frame by frame", build
        yield "log_index: a batch of a file", lambda: log_index.EntryBatch.from_table(1, data, table, 0, len(table))
        yield "log_index: the table of a file", lambda: log_index.table_bytes(batch, 1_000_000)
        # A batch caches its term runs, so use a copy with another index.
        yield "log_index: term runs", lambda: batch.with_first_index(7).term_runs()

    def _of_request_index(self) -> Iterator[tuple[str, Operation]]:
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
        yield "request_index: add a batch, and truncate", add
        yield "request_index: find", lambda: [find(request_id) for request_id in ids]

    def _of_checksums(self) -> Iterator[tuple[str, Operation]]:
        checksums, data = build_module("checksums", self._build), b"".join(self._frames)
        ends = array("I", accumulate(map(len, self._frames)))
        slots = array("I", checksums.checksum_bytes(self._batch, 0, 0))
        yield "checksums: checksums of a batch", lambda: checksums.checksum_bytes(self._batch, 0, 0)
        yield (
            "checksums: check a batch of a file",
            lambda: checksums.count_matching(1, data, ends, slots, 0, ENTRY_COUNT),
        )

    def _of_commit_loop(self) -> Iterator[tuple[str, Operation]]:
        loop = build_module("commit_loop", self._build)
        answered, told = loop.WaitingUpdates(), loop.WaitingUpdates()
        take, take_to_tell = (self._taking(loop.Intake(SECRET, 1000, waiting, {}.get)) for waiting in (answered, told))

        def take_and_answer() -> None:
            take()
            answered.applied(1, ENTRY_COUNT, loop.ReplyQueue())

        take_to_tell()
        yield "commit_loop: take updates and answer", take_and_answer
        yield "commit_loop: tell that they are accepted", lambda: told.accepted(1, ENTRY_COUNT, loop.ReplyQueue())

    def _taking(self, intake: Any) -> Operation:
        """Return a function that adds the updates of a turn to an intake."""
        room = {"room_count": ENTRY_COUNT, "room_size": 1 << 30}

        def take() -> None:
            intake.open(7, 1, after_seconds=0.0, before_seconds=2.0**32, **room)
            add = intake.add
            for request_id in REQUEST_IDS[:ENTRY_COUNT]:
                add(b"12345", request_id, DATA)
            intake.take()

        return take


def medians(rounds: Iterator[Mapping[str, float]], stored: Mapping[str, float]) -> dict[str, float]:
    """Return the median of each ratio. If one seems to have fallen, measure again, in case that was an accident."""
    result: dict[str, float] = {}
    for _ in range(ATTEMPTS):
        taken = list(islice(rounds, ROUNDS))
        result = {name: statistics.median(ratios[name] for ratios in taken) for name in taken[0]}
        if not fallen(result, stored):
            break
    return result


def fallen(ratios: Mapping[str, float], stored: Mapping[str, float]) -> list[str]:
    """Return the names of the ratios that have fallen."""
    return [name for name, ratio in ratios.items() if ratio < LOWEST * stored.get(name, 0.0)]


def take_rounds(programs: Programs, directory: Path) -> Iterator[dict[str, float]]:
    """Yield all ratios, again and again. ``directory`` is where the clusters write."""
    if COMPILED not in BUILDS:
        raise BenchError(f"nothing to compare: {build_name()}")
    command, environment = python()
    command += ["-m", "bench.ratios"]
    with Limit(programs).running(directory) as limit, ZmqRaft(programs, **STEADY).running(directory) as ours:
        while True:
            # Each round has a process of its own, because its speed depends on where it has its memory.
            ratios = json.loads(run(command, directory / "twins.out", 60.0, environment=environment))
            for in_flight, count in UPDATES.items():
                share = _cluster_s(limit, in_flight, count) / _cluster_s(ours, in_flight, count)
                ratios[f"share of the limit, {in_flight} in flight"] = share
            yield ratios


def _twins() -> dict[str, float]:
    """Return the time of each pure operation, as a multiple of the compiled one's."""
    pure, compiled = ({name: _timer(each) for name, each in Operations(build)} for build in (PURE, COMPILED))
    gc.collect()
    gc.disable()
    rounds = [{name: pure[name]() / compiled[name]() for name in pure} for _ in range(TIMES)]
    return {name: statistics.median(ratios[name] for ratios in rounds) for name in pure}


def _timer(operation: Operation) -> Callable[[], float]:
    """Return a function that repeats an operation for a while, and returns its average processor time in seconds."""

    def timed(count: int) -> float:
        started = time.thread_time()
        for _ in range(count):
            operation()
        return (time.thread_time() - started) / count

    timed(1)
    return partial(timed, max(round(ROUND_S / timed(1)), 1))


def _cluster_s(running: Running, in_flight: int, count: int) -> float:
    """Return the processor time in seconds that all peers together take for ``count`` updates."""
    before = sum(cpu_s(peer.process.pid) for peer in running.peers)
    running.measure(count, in_flight, len(DATA), 60.0)
    return sum(cpu_s(peer.process.pid) for peer in running.peers) - before


if __name__ == "__main__":
    print(json.dumps(_twins()))
