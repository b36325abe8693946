"""A large `KeyValue` store: stalls under load, throughput, prefix reads, restarts and memory."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click

from bench.harness import machine
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, docs_option, rounds_option, scenario
from bench.harness.processes import BenchError, Worker
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.systems.zmqraft import Embedded, Member
from support.process import resident_kib
from zmqraft import KeyValue, ObjectLimits, Observer
from zmqraft.asyncio import Client

#: The largest store for which the goals apply.
_GOAL_KEYS = 1_000_000
_SMALL_KEYS = 1000
#: The duration of each of the two measurements of the small store, as a fraction of that of the large one.
_SMALL_SHARE = 1 / 12
_FILL_BATCH = 1000
_TIMEOUT_S = 120.0
_POLL_INTERVAL_S = 0.2


class Row(NamedTuple):
    """One line of the table."""

    label: str
    #: Formats a value.
    template: str
    #: Combines the rounds.
    combine: Callable[[Sequence[float]], float]
    at_most: float | None = None
    at_least: float | None = None


_ROWS = {
    "slowest": Row("slowest call under load", "{:,.0f} ms", max, at_most=250),
    "small_slowest": Row(f"slowest call with {_SMALL_KEYS:,} keys", "{:,.0f} ms", max),
    "elections": Row("elections since the start", "{:.0f}", sum, at_most=0),
    "rate": Row("writes", "{:,.0f}/s", median),
    "small_rate": Row(f"writes with {_SMALL_KEYS:,} keys", "{:,.0f}/s", median),
    "ratio": Row("ratio of the two", "{:.2f}", median, at_least=0.7),
    "snapshots": Row("snapshots of each peer under load, at least", "{:.0f}", min, at_least=1),
    "join": Row("start of an observer under load", "{:.1f} s", median),
    "prefix": Row("ten keys by prefix", "{:.3f} ms", median, at_most=0.1),
    "restart": Row("restart of a follower after SIGKILL", "{:.1f} s", median, at_most=3),
    "memory": Row("peak resident memory of a peer", "{:,.0f} MiB", max, at_most=350),
}


def _key(number: int) -> str:
    return f"users/{number:08}"


def _value(number: int) -> dict[str, object]:
    return {"name": f"user {number}", "tags": ["a", "b"], "visits": number}


def _run_peer(connection: Connection, member: Member) -> None:
    """Respond to a number of prefix reads with their median milliseconds, and to 0 with the number of keys."""

    def read_ms() -> float:
        prefix = _key(random.randrange(len(store) // 10 * 10))[:-1]
        started = time.perf_counter()
        count = len(store.items(prefix))
        elapsed = time.perf_counter() - started
        if count != 10:
            raise BenchError(f"expected 10 keys with the prefix {prefix}, found {count}")
        return elapsed * 1000

    store = KeyValue()
    with member.peer(store, limits=ObjectLimits(state_size=1 << 40), timeout=_TIMEOUT_S):
        while True:
            reads = connection.recv()
            connection.send(median(read_ms() for _ in range(reads)) if reads else len(store))


def _observe(connection: Connection, peers: Mapping[str, str], keys: int, delay: float) -> None:
    """Join after a delay, send the seconds that this took, and keep following the cluster."""
    time.sleep(delay)
    store, started = KeyValue(), time.perf_counter()
    with Observer(peers, store, secret=SECRET, timeout=_TIMEOUT_S):
        if len(store) != keys:
            raise BenchError(f"the observer has {len(store)} keys instead of {keys}")
        connection.send(time.perf_counter() - started)
        connection.poll(None)


async def _fill(_: Connection, urls: Sequence[str], keys: int) -> None:
    async def write() -> None:
        for first in batches:
            numbers = range(first, min(first + _FILL_BATCH, keys))
            await client.apply(KeyValue.update, {_key(number): _value(number) for number in numbers})

    batches = iter(range(0, keys, _FILL_BATCH))
    async with Client(urls, secret=SECRET, timeout=_TIMEOUT_S) as client:
        await asyncio.gather(write(), write())


async def _load(_: Connection, urls: Sequence[str], keys: int, seconds: float, in_flight: int) -> tuple[float, float]:
    """Overwrite random keys. Return the calls per second, and the milliseconds of the slowest one."""

    async def repeat() -> tuple[int, float]:
        count, slowest, now = 0, 0.0, time.perf_counter()
        while not count or now < started + seconds:
            number = int(random.random() * keys)
            await client.apply(KeyValue.put, _key(number), _value(number))
            before, now = now, time.perf_counter()
            count, slowest = count + 1, max(slowest, now - before)
        return count, slowest

    async with Client(urls, secret=SECRET, timeout=_TIMEOUT_S) as client:
        await client.apply(KeyValue.put, _key(0), _value(0))
        started = time.perf_counter()
        counts, slowest = zip(*await asyncio.gather(*(repeat() for _ in range(in_flight))), strict=True)
        return sum(counts) / (time.perf_counter() - started), max(slowest) * 1000


def _term(cluster: Embedded) -> int:
    with cluster.blocking_client() as client:
        return client.request_log_info().term


def _restart_s(server: Worker, keys: int) -> float:
    """Return the time from the start of the process until the peer has caught up."""
    server.kill()
    started = time.perf_counter()
    server.start()
    if (found := server.request(0)) != keys:
        raise BenchError(f"a restarted peer has {found} keys instead of {keys}")
    return time.perf_counter() - started


def _measure(directory: Path, keys: int, seconds: float, in_flight: int) -> dict[str, float]:
    def worker(function: Callable[..., object], *arguments: object) -> Worker:
        return Worker(directory / f"{function.__name__}.out", function, *arguments)

    def fill(cluster: Embedded, count: int) -> None:
        with worker(_fill, cluster.urls, count) as filler:
            filler.receive(_TIMEOUT_S + count / 1000)

    def load_small() -> Any:
        with worker(_load, small.urls, _SMALL_KEYS, seconds * _SMALL_SHARE, in_flight) as load:
            return load.receive(seconds + _TIMEOUT_S)

    figures: dict[str, float] = {}
    with Embedded(_run_peer).running(directory) as small, Embedded(_run_peer).running(directory) as large:
        members = [large.member(index) for index in range(large.size)]
        term, started = _term(large), time.perf_counter()
        fill(large, keys)
        progress(f"wrote {keys:,} keys in {time.perf_counter() - started:.0f} s")
        fill(small, _SMALL_KEYS)
        before = load_small()
        snapshots = [{index} for index in large.snapshot_indexes()]
        with (
            worker(_observe, members[0].peers, keys, seconds / 3) as observer,
            worker(_load, large.urls, keys, seconds, in_flight) as load,
        ):
            deadline = time.perf_counter() + seconds
            while time.perf_counter() < deadline:
                time.sleep(_POLL_INTERVAL_S)
                for index, indexes in zip(large.snapshot_indexes(), snapshots, strict=True):
                    indexes.add(index)
            figures["rate"], figures["slowest"] = load.receive()
            figures["join"] = observer.receive()
        figures["elections"] = _term(large) - term
        figures["snapshots"] = min(map(len, snapshots)) - 1
        rates, slowest = zip(before, load_small(), strict=True)
        figures["small_rate"], figures["small_slowest"] = median(rates), max(slowest)
        figures["ratio"] = figures["rate"] / figures["small_rate"]
        figures["prefix"] = large.servers[0].request(1000)
        figures["memory"] = max(resident_kib(server.pid, peak=True) for server in large.servers) / 1024
        # The time depends on the age of a peer's newest snapshot.
        leader = large.leader()
        figures["restart"] = max(_restart_s(large.servers[leader - each], keys) for each in range(1, large.size))
    return figures


@scenario
@click.option("--keys", type=click.IntRange(10, 10**8), default=_GOAL_KEYS, help="Number of keys.")
@click.option("--seconds", type=click.FloatRange(0.1), default=180.0, help="Duration of the load.")
@click.option("--in-flight", type=POSITIVE, default=1000, help="Number of concurrent calls.")
@rounds_option(default=1)
@docs_option
def large(directory: Path, keys: int, seconds: float, in_flight: int, rounds: int, docs: bool) -> None:
    """Measure a large key-value store against its goals, which apply to at most 1,000,000 keys.

    A client overwrites random keys, and an observer joins after a third of the time. For comparison, a cluster with
    1,000 keys gets the same load before and after that. Rounds are combined by their median, except that the slowest
    call, snapshots and memory count at their worst, and elections are summed.
    """
    environment, samples = machine.describe(directory, rounds), []
    for number in range(1, rounds + 1):
        samples.append(figures := _measure(directory, keys, seconds, in_flight))
        progress(f"round {number}: " + ", ".join(f"{k} {row.template.format(figures[k])}" for k, row in _ROWS.items()))
    lines = []
    for name, (label, template, combine, at_most, at_least) in _ROWS.items():
        value, goal, result = combine([each[name] for each in samples]), "-", "-"
        if at_most is not None:
            goal, result = f"≤ {template.format(at_most)}", "met" if value <= at_most else "missed"
        elif at_least is not None:
            goal, result = f"≥ {template.format(at_least)}", "met" if value >= at_least else "missed"
        lines.append([label, template.format(value), goal, result])
    header = [f"{keys:,} keys, {seconds:g} s", "zmqraft"]
    measurements = markdown_table(header, [line[:2] for line in lines])
    table = markdown_table([*header, "goal", "result"], lines) if keys <= _GOAL_KEYS else measurements
    if rounds > 1:
        environment += "\nExceptions: slowest calls, snapshots and memory show the worst round, and elections the sum."
    print(f"{table}\n\n{environment}")
    if docs:
        # The goals guide development. Users only need the measurements.
        replace_table(DOCS / "performance.md", f"{measurements}\n\n{environment}")
