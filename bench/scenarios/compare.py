"""The comparison with other replicated key-value stores. See docs/performance.md, "Key-value stores".

One asyncio client writes to the leader of three servers. Then it connects to a follower, and the leader is killed. With
an embedded system, that server's own process makes the calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click

from bench.harness import machine, workloads
from bench.harness.cluster import BenchmarkCluster, require_for_docs
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError
from bench.harness.report import DOCS, markdown_table, progress, replace_table, svg, svg_text
from bench.systems.third_party import Etcd, Nats, PySyncObj, ZooKeeper
from bench.systems.zmqraft import EmbeddedKeyValue, KeyValueServer

#: The systems, by the pattern of their label.
SYSTEMS: dict[str, type[BenchmarkCluster]] = {
    "zmqraft {} (Peer)": EmbeddedKeyValue,
    "zmqraft {} (Client)": KeyValueServer,
    **{f"{each.name} {{}}": each for each in (Nats, Etcd, ZooKeeper, PySyncObj)},
}
CONCURRENCIES = (100, 1000)
#: A latency above this multiple of the median of all systems does not set the scale of the chart.
_OUTLIER_FACTOR = 5


class Sample(NamedTuple):
    """The results of one system in one round."""

    latency_ms: float
    #: Writes per second, by concurrency.
    per_s: dict[int, float]
    failover: workloads.Failover


@scenario
@rounds_option(default=3)
@seconds_option(default=2.0)
@click.option("--chart", type=click.Path(dir_okay=False, path_type=Path), default="speed.svg", help="Output file.")
@docs_option
def compare(directory: Path, rounds: int, seconds: float, chart: Path, docs: bool) -> None:
    """Compare zmqraft with etcd, NATS and others.

    Systems that are not installed are skipped; see docs/performance.md, "Key-value stores".
    """
    if docs:
        require_for_docs(SYSTEMS.values())
    environment = machine.describe(directory, rounds)
    results: dict[str, list[Sample]] = defaultdict(list)
    for number in range(1, rounds + 1):
        for pattern, system in SYSTEMS.items():
            if missing := system().missing_dependency():
                progress(f"skipping {system.name}: {missing}")
                continue
            try:
                with system().running(directory) as cluster:
                    label, sample = pattern.format(cluster.version()), _measure(cluster, seconds)
            except Exception as error:  # each client library has its own exceptions
                progress(f"round {number}: {system.name} failed: {error!r}")
                if docs:
                    raise BenchError(f"--docs needs every round of {system.name}") from error
            else:
                results[label].append(sample)
                progress(f"round {number}: {label}: {sample.latency_ms:.2f} ms, {sample.per_s[1000]:,.0f}/s")
    if not results:
        raise BenchError("no system could be measured")
    text = f"{_table(results)}\n\n{environment}"
    print(f"\n{text}")
    if docs:
        replace_table(DOCS / "performance.md", text)
        chart = DOCS / "speed.svg"
    chart.write_text(_chart(results))
    print(f"\nWrote {chart}")


def _measure(cluster: BenchmarkCluster, seconds: float) -> Sample:
    per_s = {each: cluster.drive(cluster.leader(), workloads.writes_per_s, seconds, each) for each in CONCURRENCIES}
    latency_ms = cluster.drive(cluster.leader(), workloads.write_latency_ms, seconds)
    return Sample(latency_ms, per_s, workloads.kill_leader(cluster))


def _table(results: dict[str, list[Sample]]) -> str:
    rows = [
        [
            label,
            f"{median(each.latency_ms for each in samples):.2f} ms",
            *(f"{median(each.per_s[concurrency] for each in samples):,.0f}/s" for concurrency in CONCURRENCIES),
            f"{median(each.failover.seconds for each in samples):.2f} s",
            f"{sum(each.failover.failed for each in samples)} of {sum(each.failover.attempted for each in samples)}",
        ]
        for label, samples in results.items()
    ]
    rates = [f"{concurrency:,} in flight" for concurrency in CONCURRENCIES]
    return markdown_table(["system", "latency", *rates, "failover", "failed writes"], rows)


def _chart(results: dict[str, list[Sample]]) -> str:
    """Return an SVG with two bar charts side by side: the throughput, and the latency of one write."""
    top, row, bar_max = 52, 26, 180

    def panel(left: int, title: str, values: Sequence[float], pattern: str, scale: float) -> list[str]:
        parts = [svg_text(left, top - 8, title, "start")]
        for number, (label, value) in enumerate(zip(results, values, strict=True)):
            y, width = top + row * number, bar_max * min(value / scale, 1)
            color = "#0072b2" if label.startswith("zmqraft") else "#999"
            parts.append(f'<rect x="{left}" y="{y + 4}" width="{width:.1f}" height="{row - 8}" fill="{color}"/>')
            if value > scale:
                parts.append(f'<path d="M{left + bar_max - 20} {y + 2}l-8 {row - 4}" stroke="white" stroke-width="5"/>')
            parts.append(svg_text(left + width + 6, y + 17, pattern.format(value), "start"))
        return parts

    rates = [median(each.per_s[1000] for each in samples) for samples in results.values()]
    latencies = [median(each.latency_ms for each in samples) for samples in results.values()]
    # An outlier gets a broken bar, because on its scale all other bars would look alike.
    latency_scale = 1.25 * max(each for each in latencies if each <= _OUTLIER_FACTOR * median(latencies))
    parts = [svg_text(400, 20, "Key-value writes from Python: three servers, 128-byte values")]
    parts += [svg_text(260, top + row * number + 17, label, "end") for number, label in enumerate(results)]
    parts += panel(270, "1,000 in flight (higher is better)", rates, "{:,.0f}/s", max(rates))
    parts += panel(540, "Latency of one write (lower is better)", latencies, "{:.2f} ms", latency_scale)
    return svg(800, top + row * len(results) + 10, parts)
