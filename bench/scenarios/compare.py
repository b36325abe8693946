"""The comparison with other replicated stores. See docs/comparison.md, "Speed".

One asyncio client repeatedly writes a value of 128 bytes to three servers, and then the leader is killed. The client
connects to a follower, except that zmqraft's clients locate the leader themselves. With embedded systems, the client
process is one of the three peers. The baseline is driven by the C++ load generator, and so is one run of zmqraft.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

import click

from bench.harness import machine
from bench.harness.cluster import VALUE, Cluster, Put
from bench.harness.latency import after, concurrent_calls
from bench.harness.loadgen import Load, ZmqCluster, measure_for
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option, zmq_raft_option
from bench.harness.processes import BenchError, Process
from bench.harness.report import COLORS, DOCS, markdown_table, progress, replace_table, svg, svg_text
from bench.harness.toolchain import missing_tools
from bench.systems.baseline import Baseline
from bench.systems.node import NodeZmqRaft
from bench.systems.third_party import Etcd, Nats, PySyncObj, ZooKeeper
from bench.systems.zmqraft import EmbeddedKeyValue, KeyValueServer, ZmqRaft

CONCURRENCIES = (1, 100, 1000)
BASELINE, ZMQRAFT_CPP = "baseline (C++)", "zmqraft log (C++)"
_TIMEOUT_S = 60.0
#: The interval between new writes after the leader is killed.
_PROBE_INTERVAL_S = 0.02


@dataclass
class Result:
    """The samples of one system, one per round."""

    #: Writes per second, by concurrency.
    per_s: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    #: The median latency of sequential writes.
    latency_ms: list[float] = field(default_factory=list)
    #: The time from killing the leader to the next successful write.
    failover_s: list[float] = field(default_factory=list)
    #: The numbers of failed and attempted writes during all failovers.
    failed: int = 0
    attempted: int = 0

    def add(self, concurrency: int, per_s: float, latency_ms: float) -> None:
        self.per_s[concurrency].append(per_s)
        if concurrency == 1:
            self.latency_ms.append(latency_ms)


def systems(zmq_raft: Path | None) -> dict[str, tuple[Cluster, Callable[..., None]]]:
    """Return the cluster and the measuring function for each row of the table."""
    return {
        BASELINE: (Baseline(), _measure_with_loadgen),
        ZMQRAFT_CPP: (ZmqRaft(), _measure_with_loadgen),
        "zmqraft log": (ZmqRaft(), _measure_with_client),
        "zmqraft embedded": (EmbeddedKeyValue(), _measure_with_client),
        "zmqraft client": (KeyValueServer(), _measure_with_client),
        **{each.name: (each(), _measure_with_client) for each in (Etcd, Nats, ZooKeeper, PySyncObj)},
        "zmq-raft": (NodeZmqRaft(zmq_raft), _measure_with_client),
    }


@scenario
@rounds_option(default=3)
@seconds_option(default=3.0)
@zmq_raft_option
@click.option("--chart", type=click.Path(dir_okay=False, path_type=Path), default="speed.svg", help="Output file.")
@docs_option
def compare(directory: Path, rounds: int, seconds: float, zmq_raft: Path | None, chart: Path, docs: bool) -> None:
    """Compare zmqraft with etcd, NATS and others.

    Systems that are not installed are skipped; see docs/comparison.md, "Speed".
    """
    environment = machine.describe(directory, rounds)
    installed = {}
    for name, (cluster, measure) in systems(zmq_raft).items():
        if missing := missing_tools() if measure is _measure_with_loadgen else cluster.missing_dependency():
            progress(f"skipping {name}: {missing}")
        else:
            installed[name] = cluster, measure
    results: dict[str, Result] = {}
    for number in range(1, rounds + 1):
        for name, (cluster, measure) in installed.items():
            result = results.get(name, Result())
            try:
                with cluster.running(directory):
                    measure(cluster, result, seconds)
            except Exception as error:  # each client library has its own exceptions
                progress(f"round {number}: {name} failed: {error!r}")
            else:
                results[name] = result
                progress(f"round {number}: {name}: {', '.join(f'{r[-1]:,.0f}/s' for r in result.per_s.values())}")
    if not results:
        raise BenchError("no system could be measured")
    text = f"{_table(results)}\n\n{environment}{_fractions(results)}"
    print(f"\n{text}")
    if docs:
        replace_table(DOCS / "comparison.md", text)
        chart = DOCS / "speed.svg"
    chart.write_text(_chart(results))
    print(f"\nWrote {chart}")


def _measure_with_loadgen(cluster: ZmqCluster, result: Result, seconds: float) -> None:
    for concurrency in CONCURRENCIES:
        measured = measure_for(cluster.measure, Load(concurrency, len(VALUE)), seconds)
        result.add(concurrency, measured.per_s, measured.p50_ms)


def _measure_with_client(cluster: Cluster, result: Result, seconds: float) -> None:
    async def measure(follower: int) -> None:
        async with cluster.client(follower) as put:
            await _wait_until_writable(put, cluster)
            for concurrency in CONCURRENCIES:
                latencies, per_s = await concurrent_calls(put, concurrency, seconds)
                result.add(concurrency, per_s, median(latencies))
            await _measure_failover(put, cluster.servers[await asyncio.to_thread(cluster.leader)], result)

    asyncio.run(measure((cluster.leader() + 1) % cluster.size))


async def _wait_until_writable(put: Put, cluster: Cluster) -> None:
    timed_out = after(_TIMEOUT_S)
    while True:
        try:
            await asyncio.wait_for(put(), 5.0)
            return
        except Exception as error:
            for server in cluster.servers:
                server.check()
            if timed_out():
                raise BenchError(f"no write succeeded within {_TIMEOUT_S:.0f} s: {error!r}") from None
            await asyncio.sleep(0.1)


async def _measure_failover(put: Put, leader: Process, result: Result) -> None:
    """Kill the leader with ten writes in flight, then start new writes until one of those succeeds."""
    succeeded_at: list[float] = []

    async def write(is_new: bool) -> None:
        result.attempted += 1
        try:
            await put()
            if is_new:
                succeeded_at.append(time.perf_counter())
        except Exception:
            result.failed += 1

    writes = [asyncio.create_task(write(False)) for _ in range(10)]
    await asyncio.sleep(0)
    leader.kill()
    killed_at, timed_out = time.perf_counter(), after(_TIMEOUT_S)
    while not succeeded_at and not timed_out():
        writes.append(asyncio.create_task(write(True)))
        await asyncio.sleep(_PROBE_INTERVAL_S)
    await asyncio.wait(writes, timeout=_TIMEOUT_S)
    if not succeeded_at:
        raise BenchError(f"no write succeeded within {_TIMEOUT_S:.0f} s after the leader was killed")
    result.failover_s.append(succeeded_at[0] - killed_at)


def _table(results: dict[str, Result]) -> str:
    rows = [
        [
            name,
            f"{median(each.latency_ms):.2f} ms",
            *(f"{median(each.per_s[concurrency]):,.0f}/s" for concurrency in CONCURRENCIES[1:]),
            *([f"{median(each.failover_s):.2f} s", f"{each.failed} of {each.attempted}"] if each.failover_s else "--"),
        ]
        for name, each in results.items()
    ]
    rates = [f"{concurrency:,} in flight" for concurrency in CONCURRENCIES[1:]]
    return markdown_table(["system", "latency", *rates, "failover", "failed writes"], rows)


def _fractions(results: dict[str, Result]) -> str:
    """Return a line with zmqraft's fractions of the baseline, or "" if either was not measured."""
    if not {BASELINE, ZMQRAFT_CPP} <= results.keys():
        return ""
    rates, baseline = results[ZMQRAFT_CPP].per_s, results[BASELINE].per_s
    fractions = " and ".join(f"{median(rates[n]) / median(baseline[n]):.0%} at {n:,}" for n in CONCURRENCIES[1:])
    return f"\nWith the C++ client, zmqraft's throughput relative to the baseline was {fractions} in flight."


def _chart(results: dict[str, Result]) -> str:
    """Return an SVG dot plot of the throughput of each system, on a logarithmic scale."""
    rates = {name: [median(result.per_s[n]) for n in CONCURRENCIES] for name, result in results.items()}
    lowest = math.floor(math.log10(min(map(min, rates.values()))))
    highest = math.ceil(math.log10(max(map(max, rates.values()))))
    left, right, top, row = 160, 660, 36, 26
    bottom = top + row * len(rates)

    def x(rate: float) -> float:
        return left + (math.log10(rate) - lowest) / (highest - lowest) * (right - left)

    parts = [svg_text(left, 20, "writes per second (log scale)", "start")]
    for position, (concurrency, color) in enumerate(zip(CONCURRENCIES, COLORS, strict=True)):
        legend_x = right - 100 * (len(CONCURRENCIES) - 1 - position)
        parts.append(svg_text(legend_x, 20, f"{concurrency:,} in flight", "end", color))
    for power in range(lowest, highest + 1):
        parts.append(f'<path d="M{x(10**power):.0f} {top}V{bottom}" stroke="#ddd"/>')
        parts.append(svg_text(x(10**power), bottom + 16, f"{10**power:,}"))
    for number, (name, values) in enumerate(rates.items()):
        y = top + row * (number + 0.5)
        parts.append(svg_text(left - 12, y + 4, name, "end"))
        parts.append(f'<path d="M{x(min(values)):.1f} {y}H{x(max(values)):.1f}" stroke="#999"/>')
        for value, color in zip(values, COLORS, strict=True):
            parts.append(f'<circle cx="{x(value):.1f}" cy="{y}" r="5" fill="{color}"/>')
        parts.append(svg_text(x(max(values)) + 10, y + 4, f"{max(values):,.0f}", "start"))
    return svg(720, bottom + 30, parts)
