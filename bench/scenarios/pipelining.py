"""What a program gains from calls in flight, from several events in one entry, and from threads."""

from __future__ import annotations

import asyncio
import random
import time
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import msgpack

from bench.harness import machine
from bench.harness.cluster import KEYS, VALUE
from bench.harness.loadgen import SECRET
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.report import DOCS, markdown_table, ratio, replace_table
from bench.harness.workloads import calls_per_s_of_threads
from bench.systems.machines import Dictionary, MachineServer, blocking_peer
from bench.systems.zmqraft import Embedded, Member
from zmqraft import LogEntry
from zmqraft.asyncio import ZmqRaftClient

#: The calls in flight, and the events per entry.
STEPS = [(1, 1), (64, 1), (1000, 1), (10, 100)]
THREAD_COUNTS = [1, 4, 16, 64]
#: A random pause of up to this many seconds before each call keeps threads from calling in step.
_PAUSE_MAX_S = 0.004


class EventDictionary(Dictionary):
    """An update is a list of events, each of which sets one key."""

    def apply(self, entry: LogEntry) -> None:
        for key, value in msgpack.unpackb(entry.data):
            self.values[key] = value


async def _events_per_second(urls: list[str], call_count: int, event_count: int, seconds: float) -> float:
    async def produce(first: int) -> int:
        count = 0
        while not count or time.perf_counter() < started_at + seconds:
            events = [(key, VALUE) for key in KEYS[first : first + event_count]]
            await client.apply(packer.pack(events))
            count += len(events)
        return count

    packer = msgpack.Packer()
    async with ZmqRaftClient(urls, secret=SECRET, timeout=60) as client:
        await client.request_config()
        started_at = time.perf_counter()
        counts = await asyncio.gather(*(produce(number * event_count) for number in range(call_count)))
        return sum(counts) / (time.perf_counter() - started_at)


def _run_threads(connection: Connection, member: Member) -> None:
    """Respond to (seconds, threads, longest pause) with the calls per second of this peer's own threads."""

    def put(key: str) -> None:
        if pause_max_s:
            time.sleep(random.uniform(0, pause_max_s))
        peer.apply(f"{key}={VALUE}".encode())

    with blocking_peer(member, Dictionary()) as peer:
        while True:
            seconds, threads, pause_max_s = connection.recv()
            connection.send(calls_per_s_of_threads(put, seconds, threads))


def _thread_rates(cluster: Embedded, seconds: float, threads: int) -> list[float]:
    """Return the calls per second on the leader, on the leader with pauses, on a follower, and on a client."""
    leader = cluster.servers[cluster.leader()]
    follower = next(server for server in cluster.servers if server is not leader)
    rates = [leader.request((seconds, threads, pause_max_s)) for pause_max_s in (0, _PAUSE_MAX_S)]
    rates.append(follower.request((seconds, threads, 0)))
    with cluster.blocking_client() as client:
        return [*rates, calls_per_s_of_threads(lambda key: client.apply(f"{key}={VALUE}".encode()), seconds, threads)]


def _threads_table(directory: Path, rounds: int, seconds: float) -> str:
    with Embedded(_run_threads).running(directory) as cluster:
        samples = [{count: _thread_rates(cluster, seconds, count) for count in THREAD_COUNTS} for _ in range(rounds)]
    rows = []
    for count in THREAD_COUNTS:
        columns = zip(*(sample[count] for sample in samples), strict=True)
        rows.append([f"{count}", *(f"{median(rates):,.0f}" for rates in columns)])
    return markdown_table(["threads", "calls/s on the leader", "with pauses", "on a follower", "on a client"], rows)


def _steps_table(directory: Path, rounds: int, seconds: float) -> str:
    with MachineServer(EventDictionary).running(directory) as cluster:
        rates = [
            [asyncio.run(_events_per_second(cluster.urls, *step, seconds)) for step in STEPS] for _ in range(rounds)
        ]
    columns = [*zip(*rates, strict=True)]
    rows = []
    for position, (call_count, event_count) in enumerate(STEPS):
        rate = median(columns[position])
        gain = ratio(columns[position], columns[position - 1], digits=1) if position else "-"
        rows.append([f"{call_count:,}", f"{event_count}", f"{rate:,.0f}", gain])
    return markdown_table(["calls in flight", "events per entry", "events/s", "gain over the row above"], rows)


@scenario
@rounds_option(default=5)
@seconds_option(default=1.0)
@docs_option
def pipelining(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Measure the writes to a state machine.

    First, one asyncio client gets more calls in flight, and then larger entries. Then more and more threads make
    blocking calls.
    """
    environment = machine.describe(directory, rounds)
    for measure in (_steps_table, _threads_table):
        text = f"{measure(directory, rounds, seconds)}\n\n{environment}"
        print(text, end="\n\n")
        if docs:
            replace_table(DOCS / "performance.md", text)
