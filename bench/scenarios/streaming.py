"""The plain log beside NATS JetStream. See docs/performance.md, "Streaming".

Every entry carries its number and the time at which it was sent, and is read back and verified.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles

from bench.harness import machine
from bench.harness.cluster import require_for_docs
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError, Worker
from bench.harness.report import DOCS, markdown_table, progress, ratio, replace_table
from bench.systems.streams import TIMEOUT_S, JetStream, PlainLog, Read, Sender

SMALL_SIZE = 128
LARGE_SIZE = 64 << 10
#: The number of an entry, and the time of its sending. All processes share the monotonic clock.
_HEADER = struct.Struct("Qd")
#: The subscribers, and the entries per second, of each measurement of the latency.
_PACED_LOADS = {"1 subscriber": (1, 500), "100 subscribers": (100, 25)}

Stream = PlainLog | JetStream
#: The figures of one system in one round, by row.
Sample = dict[str, float]


def make_entry(number: int, size: int) -> bytes:
    return _HEADER.pack(number, time.monotonic()).ljust(size)


class Verifier:
    """Checks that one subscriber receives ``count`` entries whole, once and in order."""

    def __init__(self, count: int, size: int) -> None:
        self._count = count
        self._padding = make_entry(0, size)[_HEADER.size :]
        self.latencies_s: list[float] = []

    def receive(self, data: bytes) -> bool:
        """Record an entry, and return whether it was the last one."""
        number, sent_at = _HEADER.unpack_from(data)
        if number != len(self.latencies_s):
            raise BenchError(f"expected entry {len(self.latencies_s)}, received entry {number}")
        if data[_HEADER.size :] != self._padding:
            raise BenchError(f"entry {number} is damaged")
        self.latencies_s.append(time.monotonic() - sent_at)
        return number + 1 == self._count


async def produce(sender: Sender, leader: int, size: int, seconds: float) -> int:
    """Send at full speed, wait for the commits, and return the number of entries."""
    count = 0
    async with asyncio.timeout(TIMEOUT_S), sender(leader, size) as send:
        deadline = time.monotonic() + seconds
        while not count or time.monotonic() < deadline:
            await send(make_entry(count, size))
            count += 1
    return count


async def read_backlog(read: Read, leader: int, position: int, count: int, size: int) -> float:
    """Read and verify what `produce` has sent, and return the entries per second."""
    started_at = time.monotonic()
    async with asyncio.timeout(TIMEOUT_S):
        await read(leader, position, Verifier(count, size).receive)
    return count / (time.monotonic() - started_at)


def _rates(stream: Stream, size: int, seconds: float) -> tuple[float, float]:
    """Return the best entries per second of producing, and of reading them back."""
    produced_per_s = []
    read_per_s = []
    for sender in stream.bulk_senders():
        leader = stream.leader()
        position = stream.position()
        started_at = time.monotonic()
        count = asyncio.run(produce(sender, leader, size, seconds))
        produced_per_s.append(count / (time.monotonic() - started_at))
        for read in stream.backlog_readers(size):
            read_per_s.append(asyncio.run(read_backlog(read, leader, position, count, size)))
    return max(produced_per_s), max(read_per_s)


async def _follow(
    connection: Connection, stream: Stream, leader: int, position: int, verifiers: Sequence[Verifier]
) -> list[float]:
    """Report when every subscriber has the first entry. Return the latencies in ms, without the first tenth."""
    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
        for verifier in verifiers:
            tasks.create_task(stream.subscribe(leader, position, verifier.receive))
        for verifier in verifiers:
            while not verifier.latencies_s:
                await asyncio.sleep(0.01)
        connection.send("subscribed")
    count = len(verifiers[0].latencies_s)
    # The last entry is left out too, because the subscribers that disconnect delay the others.
    return [1000 * latency for each in verifiers for latency in each.latencies_s[1 + count // 10 : -1]]


def _latencies_ms(stream: Stream, subscriber_count: int, per_s: int, seconds: float) -> list[float]:
    """Send at a fixed rate, without waiting for commits, to subscribers in another process."""

    async def send_paced() -> None:
        async with asyncio.timeout(TIMEOUT_S), stream.sender(leader, SMALL_SIZE) as send:
            await send(make_entry(0, SMALL_SIZE))
            await asyncio.to_thread(subscribers.receive)
            started_at = time.monotonic()
            for number in range(1, count):
                await asyncio.sleep(started_at + number / per_s - time.monotonic())
                await send(make_entry(number, SMALL_SIZE))

    leader = stream.leader()
    count = max(round(per_s * seconds), 4)
    verifiers = [Verifier(count, SMALL_SIZE) for _ in range(subscriber_count)]
    log = stream.directory / "subscribers.out"
    with Worker(log, _follow, stream, leader, stream.position(), verifiers) as subscribers:
        asyncio.run(send_paced())
        return list(subscribers.receive())


def _measure(directory: Path, stream: Stream, seconds: float) -> Sample:
    sample = {}
    with stream.running(directory):
        for label, size in (("128 bytes", SMALL_SIZE), ("64 KiB", LARGE_SIZE)):
            sample[f"producing, {label}"], sample[f"reading a backlog, {label}"] = _rates(stream, size, seconds)
    # A new cluster, so that no cleanup after the full load delays an entry.
    with stream.running(directory):
        for label, load in _PACED_LOADS.items():
            latencies_ms = _latencies_ms(stream, *load, 2 * seconds)
            sample[f"latency to {label}, median"] = median(latencies_ms)
            sample[f"latency to {label}, 99th percentile"] = quantiles(latencies_ms, n=100, method="inclusive")[-1]
    return sample


def _table(results: Mapping[str, Sequence[Sample]]) -> str:
    lines = []
    for row in results[PlainLog.name][0]:
        template = "{:,.1f} ms" if row.startswith("latency") else "{:,.0f}/s"
        columns = [[sample[row] for sample in samples] for samples in results.values()]
        quotient = ratio(columns[0], columns[1]) if len(columns) > 1 else "-"
        lines.append([row, *(template.format(median(column)) for column in columns), quotient])
    return markdown_table(["streaming", *results, "ratio (range)"], lines)


@scenario
@rounds_option(default=7)
@seconds_option(default=1.5)
@docs_option
def streaming(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Compare producers and subscribers with those of NATS JetStream.

    Latencies are measured for twice as long as rates. JetStream is skipped if it is not installed.
    """
    if docs:
        require_for_docs([JetStream])
    environment = machine.describe(directory, rounds)
    streams: list[Stream] = [PlainLog()]
    jetstream = JetStream()
    if missing := jetstream.missing_dependency():
        progress(f"skipping {jetstream.name}: {missing}")
    else:
        streams.append(jetstream)
        jetstream.directory = directory
        environment += f"\nCompared with {jetstream.name} {jetstream.version()}."
    results: dict[str, list[Sample]] = {stream.name: [] for stream in streams}
    for number in range(1, rounds + 1):
        for stream in streams if number % 2 else reversed(streams):
            progress(f"round {number}: {stream.name}")
            results[stream.name].append(_measure(directory, stream, seconds))
    text = f"{_table(results)}\n\n{environment}"
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
