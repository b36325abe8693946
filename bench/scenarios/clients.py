"""Throughput of the Python clients of the raw log."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from statistics import median

from bench.harness import machine
from bench.harness.loadgen import Load
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.report import DOCS, markdown_table, replace_table, spread
from bench.systems.baseline import Baseline
from bench.systems.zmqraft import ZmqRaft
from zmqraft.asyncio import ZmqRaftClient, ZmqRaftProducer
from zmqraft.protocol import EntryBatch

DATA = bytes(128)
BASELINE_LOAD = Load(1024, len(DATA))
#: The number of coroutines or futures.
CONCURRENCY = 1000


def _blocking_producer(cluster: ZmqRaft, deadline: float) -> int:
    count = 0
    with cluster.producer() as producer:
        while time.perf_counter() < deadline:
            producer.send(DATA)
            count += 1
    return count


def _asyncio_producer(cluster: ZmqRaft, deadline: float) -> int:
    async def run() -> int:
        count = 0
        async with ZmqRaftProducer(cluster.urls, secret=cluster.secret, timeout=60.0) as producer:
            while time.perf_counter() < deadline:
                await producer.send(DATA)
                count += 1
        return count

    return asyncio.run(run())


def _futures(cluster: ZmqRaft, deadline: float) -> int:
    count = 0
    in_flight: deque[Future[int]] = deque()
    with cluster.blocking_client() as client:
        while in_flight or not count:
            while len(in_flight) < CONCURRENCY and (not count or time.perf_counter() < deadline):
                in_flight.append(client.submit_update(DATA))
            in_flight.popleft().result()
            count += 1
    return count


def _coroutines(cluster: ZmqRaft, deadline: float, reads: bool = False) -> int:
    # Not `concurrent_calls`: recording latencies would add to the client's CPU time.
    async def repeat(client: ZmqRaftClient) -> int:
        count = 0
        while time.perf_counter() < deadline:
            await (client.read_index() if reads else client.request_update(None, DATA))
            count += 1
        return count

    async def run() -> int:
        async with ZmqRaftClient(cluster.urls, secret=cluster.secret) as client:
            return sum(await asyncio.gather(*(repeat(client) for _ in range(CONCURRENCY))))

    return asyncio.run(run())


def _read_log(cluster: ZmqRaft, deadline: float) -> int:
    with cluster.blocking_client() as client, client.request_entries(snapshots=True) as stream:
        return sum(len(batch) for batch in stream.batches() if isinstance(batch, EntryBatch))


#: Each runs until a deadline, and returns the number of completed operations.
WORKLOADS: dict[str, Callable[[ZmqRaft, float], int]] = {
    "ZmqRaftProducer, blocking": _blocking_producer,
    "ZmqRaftProducer, asyncio": _asyncio_producer,
    "submit_update, blocking, 1000 futures": _futures,
    "request_update, 1000 coroutines": _coroutines,
    "read_index, 1000 coroutines": partial(_coroutines, reads=True),
    "request_entries": _read_log,
}


@scenario
@rounds_option(default=5)
@seconds_option(default=2.0)
@docs_option
def clients(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Compare the Python clients with the baseline.

    The baseline is driven by the C++ load generator, with 1024 unbatched updates in flight. The last workload reads the
    whole log that the others have written.
    """
    environment = machine.describe(directory, rounds)
    results: dict[str, list[tuple[float, float, float]]] = {name: [] for name in WORKLOADS}
    with Baseline().running(directory) as baseline, ZmqRaft().running(directory) as cluster:
        baselines = [baseline.measure(BASELINE_LOAD, 10_000).per_s]
        for _ in range(rounds):
            baselines.append(baseline.measure(BASELINE_LOAD, int(baselines[-1] * seconds), 60 + 10 * seconds).per_s)
            for name, workload in WORKLOADS.items():
                started, cpu_before = time.perf_counter(), time.process_time()
                count = max(workload(cluster, started + seconds), 1)
                rate = count / (time.perf_counter() - started)
                results[name].append((rate, rate / baselines[-1], (time.process_time() - cpu_before) / count * 1e6))
    rows = []
    for name, samples in results.items():
        rates, fractions, cpu_us = zip(*samples, strict=True)
        rows.append([name, f"{median(rates):,.0f}", spread(fractions), f"{median(cpu_us):.1f} µs"])
    table = markdown_table(["client", "operations/s", "fraction of baseline", "client CPU time"], rows)
    print(text := f"{table}\n\nBaseline: {median(baselines[1:]):,.0f} updates/s.\n{environment}")
    if docs:
        replace_table(DOCS / "performance.md", text)
