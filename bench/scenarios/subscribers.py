"""Broadcast throughput to subscribers, compared with raw PUB and SUB sockets.

Subscribers are spread over one process per core. Each round measures three configurations, with equal batch sizes:

- cluster: three peers commit updates of 128 bytes, 1024 in flight, and asyncio subscribers receive them
- broadcast: the same subscribers, but a single peer publishes batches without committing them
- raw: a PUB socket sends the same frames to SUB sockets, which discard them

The asyncio subscribers verify that they receive every entry in order, and in a cluster also its payload.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple, cast

import click
import zmq

from bench.harness import machine
from bench.harness.cluster import HOST
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, rounds_option, scenario
from bench.harness.processes import BenchError, Process, Worker, cpu_time, wait_until
from bench.harness.report import markdown_table, progress, spread
from bench.systems.zmqraft import SLOW_ELECTIONS, Embedded, Member, ZmqRaft
from support.command import free_ports
from zmqraft.asyncio import ZmqRaftSubscriber
from zmqraft.constants import REQUEST_ID_NONE
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.frames import decode_json, decode_uint, encode_entry
from zmqraft.protocol.schema import Protocols
from zmqraft.protocol.zmq_io import receive_messages, send_message
from zmqraft.server import BroadcastStateMachine, build_peer

_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.0005
_IN_FLIGHT = 1024
#: How many entries a synthetic publisher may be ahead of the slowest subscriber, so that no message is dropped.
_LAG_MAX = 20_000
#: The interval at which the first entry is republished until every subscriber has connected.
_REPUBLISH_INTERVAL_S = 0.02


class Run(NamedTuple):
    """The parameters of a measurement, which all of its processes share."""

    directory: Path
    subscribers: int
    #: The index of the entry that shows that a subscriber is connected. Only later entries are timed.
    first: int
    last: int

    def positions(self, *, create: bool = False) -> memoryview:
        """Map the shared array of each subscriber's last index."""
        path = self.directory / "positions"
        if create:
            path.write_bytes(bytes(8 * self.subscribers))
        with path.open("r+b") as file:
            return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


class Rate(NamedTuple):
    """The entries per second at every subscriber, and the CPU time of all processes per entry."""

    per_s: float
    cpu_us: float


def _payload(index: int) -> bytes:
    return index.to_bytes(8, "big").ljust(128, b".")


async def _subscribe(connection: Connection, run: Run, numbers: range, urls: list[str], verify: bool) -> list[int]:
    """Run asyncio subscribers, and return the batch sizes that the first one received."""
    positions = run.positions()

    async def subscribe(number: int) -> list[int]:
        position, sizes = run.first - 1, []
        async with ZmqRaftSubscriber(urls, secret=SECRET, last_index=position) as subscriber:
            while position < run.last:
                batch = await subscriber.get_batch(timeout=_TIMEOUT_S)
                assert isinstance(batch, EntryBatch)
                assert batch.first_index == position + 1, (batch.first_index, position)
                if verify and batch.first_index > run.first:
                    for offset in (0, len(batch) - 1):
                        assert batch.payload(offset) == _payload(batch.first_index + offset)
                positions[number] = position = batch.last_index
                sizes.append(len(batch))
        return sizes

    return (await asyncio.gather(*map(subscribe, numbers)))[0]


def _subscribe_raw(connection: Connection, run: Run, numbers: range, url: str) -> None:
    positions, poller = run.positions(), zmq.Poller()
    with zmq.Context() as context:
        sockets = {context.socket(zmq.SUB): number for number in numbers}
        for socket in sockets:
            socket.connect(url)
            socket.subscribe(SECRET.encode())
            poller.register(socket, zmq.POLLIN)
        while min(positions[number] for number in numbers) < run.last:
            for socket, _ in poller.poll():
                for message in receive_messages(socket, 500):
                    positions[sockets[socket]] = decode_uint(message[2])
        context.destroy(0)


def _schedule(connection: Connection, run: Run, sizes: Sequence[int]) -> Iterator[EntryBatch | None]:
    """Yield the batches to publish, or None to pause. Repeat the first entry until the parent sends a message."""
    positions = run.positions()
    entry = encode_entry(REQUEST_ID_NONE, EntryType.STATE, 1, _payload(run.first))
    template = EntryBatch.from_frames(run.first, [entry] * max(sizes))
    republish_at, index, next_sizes = 0.0, run.first + 1, cycle(sizes)
    while not connection.poll():
        if min(positions) < run.first and time.monotonic() > republish_at:
            republish_at = time.monotonic() + _REPUBLISH_INTERVAL_S
            yield template.slice(run.first, run.first)
        yield None
    while True:
        while index <= min(run.last, min(positions) + _LAG_MAX):
            batch = template.with_first_index(index).slice(index, min(index + next(next_sizes) - 1, run.last))
            index = batch.last_index + 1
            yield batch
        yield None


class Publisher(BroadcastStateMachine):
    """Publishes synthetic batches on the leader, as if they had been applied."""

    _runs_in_peer_thread = True  # Like its base class.

    def __init__(self, url: str, schedule: Iterator[EntryBatch | None]) -> None:
        super().__init__(url)
        self._schedule = schedule

    def tick(self, now: float) -> float | None:
        while self._is_leader and (batch := next(self._schedule)) is not None:
            self.apply_entries(batch, self._term)
        super().tick(now)
        return now + _POLL_INTERVAL_S


def _publish(connection: Connection, member: Member, url: str, run: Run, sizes: Sequence[int]) -> None:
    publisher = Publisher(url, _schedule(connection, run, sizes))
    with build_peer(member.settings(pub=url), state_machine=lambda _: publisher) as peer:
        peer.wait_closed()


def _publish_raw(connection: Connection, url: str, run: Run, sizes: Sequence[int]) -> None:
    with zmq.Context() as context, context.socket(zmq.PUB) as socket:
        socket.bind(url)
        for batch in _schedule(connection, run, sizes):
            if batch is None:
                time.sleep(_POLL_INTERVAL_S)
            else:
                head = Protocols.STATE_BROADCAST.encode_request(SECRET.encode(), 1, batch.last_index)
                send_message(socket, head, batch)


def _send_updates(socket: zmq.Socket[bytes], run: Run) -> None:
    """Commit the timed entries of a run. Uses raw frames, because a client would take CPU time from the subscribers."""
    id_prefix, secret = int(time.time()).to_bytes(4, "big") + os.urandom(4), SECRET.encode()
    sent = committed = last_index = run.first
    while committed < run.last:
        while sent < min(run.last, committed + _IN_FLIGHT):
            sent += 1
            send_message(socket, [id_prefix + sent.to_bytes(4, "big"), b"=", secret, _payload(sent)])
        if not socket.poll(int(_TIMEOUT_S * 1000)):
            raise BenchError(f"no response within {_TIMEOUT_S:.0f} s")
        for response in receive_messages(socket, 4096):
            if response[1] != b"\x01":
                raise BenchError("an update was rejected")
            if len(response) == 3:  # two frames mean accepted, but not yet committed
                committed += 1
                last_index = max(last_index, cast(int, decode_json(response[2])))
    if last_index != run.last:
        raise BenchError(f"expected the last update at index {run.last}, found it at {last_index}")


def _measure(
    run: Run,
    publishers: Sequence[Process],
    start: Callable[[], object],
    subscribe: Callable[..., object],
    *arguments: object,
) -> tuple[Rate, list[int]]:
    """Time the delivery of all entries after ``start()``. Also return the result of the first subscriber process."""
    positions, count = run.positions(), min(run.subscribers, len(os.sched_getaffinity(0)))
    with contextlib.ExitStack() as stack:
        log, shares = run.directory / "subscribers.out", (range(i, run.subscribers, count) for i in range(count))
        workers = [stack.enter_context(Worker(log, subscribe, run, share, *arguments)) for share in shares]
        processes = [*publishers, *workers]
        wait_until(lambda: min(positions) >= run.first, "the subscribers to connect", processes)
        cpu_before, started = cpu_time(*processes), time.perf_counter()
        start()
        wait_until(lambda: min(positions) >= run.last, "the last entry", processes, _POLL_INTERVAL_S)
        elapsed, entries = time.perf_counter() - started, run.last - run.first
        return Rate(entries / elapsed, (cpu_time(*processes) - cpu_before) / entries * 1e6), workers[0].receive()


def _measure_round(directory: Path, count: int, updates: int, deliveries: int) -> tuple[Rate, Rate, Rate, float]:
    """Return the raw, broadcast and cluster rates for ``count`` subscribers, and the mean batch size."""

    def new_run(first: int, entries: int) -> Run:
        run = Run(directory, count, first, first + entries)
        run.positions(create=True)
        return run

    # Each payload contains its log index, so a leader change would invalidate the run.
    with (
        ZmqRaft(**SLOW_ELECTIONS).running(directory) as cluster,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as socket,
    ):
        socket.linger = socket.sndhwm = socket.rcvhwm = 0
        socket.connect(cluster.urls[cluster.leader()])
        with cluster.blocking_client() as client:
            run = new_run(client.request_update(None, b"first"), updates)
        full, sizes = _measure(run, cluster.servers, lambda: _send_updates(socket, run), _subscribe, cluster.urls, True)

    entries = max(updates, deliveries // count)
    broadcast_url, raw_url = (f"tcp://{HOST}:{port}" for port in free_ports(2))
    run = new_run(2, entries)  # the leader's log already contains entry 1
    with Embedded(_publish, broadcast_url, run, sizes, size=1).running(directory) as one:
        broadcast, _ = _measure(run, one.servers, lambda: one.servers[0].send("start"), _subscribe, one.urls, False)
    run = new_run(1, entries)
    with Worker(directory / "publisher.out", _publish_raw, raw_url, run, sizes) as publisher:
        raw, _ = _measure(run, [publisher], lambda: publisher.send("start"), _subscribe_raw, raw_url)
    return raw, broadcast, full, mean(sizes)


@scenario
@click.option("--subscribers", "counts", type=POSITIVE, multiple=True, default=[1, 50], help="Repeatable.")
@click.option("--updates", type=POSITIVE, default=40_000, help="Updates per round.")
@click.option("--deliveries", type=POSITIVE, default=2_000_000, help="Minimum deliveries in runs without commits.")
@rounds_option(default=3)
def subscribers(directory: Path, counts: Sequence[int], updates: int, deliveries: int, rounds: int) -> None:
    """Measure broadcast throughput to subscribers.

    Compares a cluster, and a peer that publishes without committing, with raw PUB and SUB sockets.
    """
    environment = machine.describe(directory, rounds)
    results: dict[int, list[tuple[Rate, Rate, Rate, float]]] = {}
    for count in [*counts] * rounds:
        try:
            result = _measure_round(directory, count, updates, deliveries)
            results.setdefault(count, []).append(result)
        except BenchError as error:  # for example, a leader change on a busy machine
            progress(f"a round with {count} subscribers failed: {error}")
    if not results:
        raise BenchError("every round failed")
    rows = []
    for count, samples in results.items():
        raw, broadcast, full, sizes = zip(*samples, strict=True)
        rows.append([str(count), *(_cell(rates, raw) for rates in (raw, broadcast, full)), f"{median(sizes):,.0f}"])
    print("Entries/s per subscriber, CPU time per entry, and fraction of the raw rate (range):\n")
    print(markdown_table(["subscribers", "raw", "broadcast", "cluster", "batch size"], rows))
    print(f"\n{environment}")


def _cell(rates: Sequence[Rate], raw: Sequence[Rate]) -> str:
    text = f"{median(rate.per_s for rate in rates):,.0f}, {median(rate.cpu_us for rate in rates):.1f} µs"
    return text if rates is raw else f"{text}, {spread([a.per_s / b.per_s for a, b in zip(rates, raw, strict=True)])}"
