"""The latency of writes at a fixed rate, while the peers take snapshots of a large state."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from pathlib import Path

import click

from bench.harness import machine
from bench.harness.cluster import VALUE, BenchmarkCluster, Calls, Connect, require_for_docs
from bench.harness.latency import Latencies
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, docs_option, scenario, seconds_option
from bench.harness.processes import wait_until
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.systems.machines import calls_of
from bench.systems.third_party import Etcd
from bench.systems.zmqraft import KeyValueServer, ZmqRaft
from zmqraft import LogEntry, SnapshotBase, StateMachineBase
from zmqraft.asyncio import ZmqRaftClient

#: The keys per call while the state is filled, if the system can write several.
_FILL_BATCH = 100
#: The keys in flight meanwhile.
_FILL_COUNT = 1000
#: The share of the measurement for which the same load runs first, so that the work from the filling ends.
_WARM_UP = 0.1


class AllAtOnce(StateMachineBase):
    """An update is ``key=value``. Its snapshot is that of the first example in docs/log-layer.md."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, entry: LogEntry) -> bytes:
        key, _, value = entry.data.decode().partition("=")
        self.values[key] = value
        return b"%d" % len(self.values)

    def snapshot(self) -> bytes | Iterator[bytes | None]:
        return json.dumps(self.values).encode()

    def restore(self, snapshot: SnapshotBase) -> None:
        self.values = {}
        for line in b"".join(snapshot.chunks()).splitlines():
            self.values.update(json.loads(line))


class InSlices(AllAtOnce):
    """Its snapshot is the generator of docs/log-layer.md."""

    def snapshot(self) -> Iterator[bytes | None]:
        items = iter(dict(self.values).items())
        yield
        while part := dict(islice(items, 500)):
            yield json.dumps(part).encode() + b"\n"


class _PlainLog(ZmqRaft):
    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async with ZmqRaftClient(self.urls, secret=SECRET, timeout=60) as client:
            yield Calls(lambda key: client.request_update(f"{key}={VALUE}".encode()))


class _MachineServer(ZmqRaft):
    def __init__(self, kind: type[AllAtOnce], **settings: object) -> None:
        super().__init__(**settings)
        self.command = (*self.command, "--state-machine", f"{__name__}:{kind.__name__}")

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async with ZmqRaftClient(self.urls, secret=SECRET, timeout=60) as client:
            yield calls_of(client)


def _systems(entry_count: int) -> dict[str, BenchmarkCluster]:
    data = {"compact": {"afterEntries": entry_count}}
    return {
        "plain log, which has no state": _PlainLog(),
        "state machine, with `json.dumps()`": _MachineServer(AllAtOnce, data=data),
        "state machine, with the generator": _MachineServer(InSlices, data=data),
        "`KeyValue`": KeyValueServer(data=data, objectLimits={"historySize": 1 << 20}),
        "etcd": Etcd(f"--snapshot-count={entry_count}"),
    }


def _key(number: int) -> str:
    return f"key{number:09}"


async def _fill(connect: Connect, key_count: int) -> None:
    async with connect() as calls:
        for first in range(0, key_count, _FILL_COUNT):
            keys = [*map(_key, range(first, min(first + _FILL_COUNT, key_count)))]
            if calls.update is None:
                await asyncio.gather(*map(calls.put, keys))
            else:
                batches = [keys[start : start + _FILL_BATCH] for start in range(0, len(keys), _FILL_BATCH)]
                await asyncio.gather(*map(calls.update, batches))


async def _write_at_rate(connect: Connect, key_count: int, rate: int, seconds: float) -> Latencies:
    """Overwrite random keys. A latency counts from the time when its write was due, so no pause can hide."""

    async def write(due_at: float) -> None:
        await calls.put(_key(random.randrange(key_count)))
        latencies.append((time.perf_counter() - due_at) * 1000)

    latencies = Latencies()
    async with connect() as calls, asyncio.TaskGroup() as tasks:
        await calls.put(_key(0))
        started_at = time.perf_counter()
        for number in range(max(int(rate * seconds), 1)):
            due_at = started_at + number / rate
            if (delay := due_at - time.perf_counter()) > 0:
                await asyncio.sleep(delay)
            tasks.create_task(write(due_at))
    return latencies


def _measure(cluster: BenchmarkCluster, key_count: int, rate: int, seconds: float) -> Latencies:
    cluster.drive(cluster.leader(), _fill, key_count)
    cluster.drive(cluster.leader(), _write_at_rate, key_count, rate, _WARM_UP * seconds)
    if not isinstance(cluster, _MachineServer | KeyValueServer):
        return Latencies(cluster.drive(cluster.leader(), _write_at_rate, key_count, rate, seconds))
    before = cluster.snapshot_indexes()
    latencies = Latencies(cluster.drive(cluster.leader(), _write_at_rate, key_count, rate, seconds))
    # Without snapshots, the result would look better than it is.
    wait_until(lambda: all(map(int.__lt__, before, cluster.snapshot_indexes())), "a snapshot of each peer", [])
    return latencies


@scenario
@click.option("--keys", type=POSITIVE, default=300_000, help="Number of keys.")
@click.option("--rate", type=POSITIVE, default=1000, help="Writes per second.")
@click.option("--entries", type=POSITIVE, default=20_000, help="Number of writes after which a snapshot is due.")
@seconds_option(default=60.0)
@docs_option
def snapshot_latency(directory: Path, keys: int, rate: int, entries: int, seconds: float, docs: bool) -> None:
    """Measure the latency of each layer and of etcd at a fixed rate of writes, with a large state and snapshots.

    The goal is a p99.9 of at most 15 times the median.
    """
    if docs:
        require_for_docs([Etcd])
    rows = []
    for name, system in _systems(entries).items():
        if missing := system.missing_dependency():
            progress(f"skipping {name}: {missing}")
            continue
        progress(f"measuring {name}")
        with system.running(directory) as cluster:
            latencies = _measure(cluster, keys, rate, seconds)
        median, p99, p999 = map(latencies.percentile, (50, 99, 99.9))
        rows.append([name, *(f"{each:.1f} ms" for each in (median, p99, p999)), f"{p999 / median:.0f}"])
    table = markdown_table(["latency of writes", "median", "p99", "p99.9", "p99.9 / median"], rows)
    text = f"{table}\n\n{machine.describe(directory, 1)}"
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
