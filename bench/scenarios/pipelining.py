"""What a producer gains from calls in flight, and from several events in one entry."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median

import msgpack

from bench.harness import machine
from bench.harness.cluster import KEYS, VALUE
from bench.harness.loadgen import SECRET
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.report import DOCS, markdown_table, replace_table, spread
from bench.systems.machines import Dictionary, MachineServer
from zmqraft import LogEntry
from zmqraft.asyncio import ZmqRaftClient

#: The calls in flight, and the events per entry.
STEPS = [(1, 1), (64, 1), (1000, 1), (10, 100)]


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


@scenario
@rounds_option(default=5)
@seconds_option(default=1.0)
@docs_option
def pipelining(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Measure one asyncio client of a state machine, with more calls in flight, and then with larger entries."""
    environment = machine.describe(directory, rounds)
    with MachineServer(EventDictionary).running(directory) as cluster:
        rates = [
            [asyncio.run(_events_per_second(cluster.urls, *step, seconds)) for step in STEPS] for _ in range(rounds)
        ]
    rows = []
    for position, (call_count, event_count) in enumerate(STEPS):
        rate = median(each[position] for each in rates)
        gain = spread([each[position] / each[position - 1] for each in rates], digits=1) if position else "-"
        rows.append([f"{call_count:,}", f"{event_count}", f"{rate:,.0f}", gain])
    table = markdown_table(["calls in flight", "events per entry", "events/s", "gain over the row above"], rows)
    text = f"{table}\n\n{environment}"
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
