"""The concurrency sweep.

Each round runs every load on all systems back to back, each on a new cluster, so that a temporary slowdown of the
machine affects them equally. The order of the systems rotates between rounds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median

import click

from bench.harness import machine
from bench.harness.loadgen import Load, Measurement, ZmqCluster, measure_for
from bench.harness.options import POSITIVE, docs_option, rounds_option, scenario, seconds_option, zmq_raft_option
from bench.harness.processes import BenchError
from bench.harness.report import DOCS, markdown_table, progress, replace_table, spread
from bench.systems.baseline import Baseline
from bench.systems.node import NodeZmqRaft
from bench.systems.zmqraft import SLOW_ELECTIONS, EncryptedZmqRaft, ZmqRaft

LOADS = (Load(1), Load(16), Load(64), Load(256), Load(1024), Load(64, 4096))

#: One measurement per round, by load and system name.
Results = dict[Load, dict[str, list[Measurement]]]


@scenario
@rounds_option(default=3)
@seconds_option(default=3.0)
@click.option("--in-flight", type=POSITIVE, multiple=True, help="Measure only this concurrency. Repeatable.")
@click.option("--encrypted", is_flag=True, help="Also measure encrypted connections.")
@zmq_raft_option
@docs_option
def sweep(
    directory: Path,
    rounds: int,
    seconds: float,
    in_flight: Sequence[int],
    encrypted: bool,
    zmq_raft: Path | None,
    docs: bool,
) -> None:
    """Measure throughput and latency by concurrency."""
    if docs and not zmq_raft:
        raise click.UsageError("--docs needs --zmq-raft, because the published table has a column for it")
    systems: list[ZmqCluster] = [Baseline(), ZmqRaft()]
    systems += [EncryptedZmqRaft()] if encrypted else []
    # With its default timeouts, zmq-raft rejects updates under the highest load.
    systems += [NodeZmqRaft(zmq_raft, **SLOW_ELECTIONS)] if zmq_raft else []
    if missing := systems[-1].missing_dependency():
        raise BenchError(f"{systems[-1].name} {missing}")
    environment = machine.describe(directory, rounds)
    results = run_rounds(systems, tuple(map(Load, in_flight)) or LOADS, directory, rounds, seconds)
    throughput = f"{throughput_table(results)}\n\n{environment}"
    print(f"Updates per second (fraction of baseline):\n\n{throughput}\n")
    print(f"Latency in ms, p50 / p99:\n\n{_table(results, _latency_cell)}\n")
    # A wide range indicates interference from other processes.
    print("Throughput ratios per round, median (range):\n")
    for system in systems[1:]:
        reference = systems[1 if isinstance(system, EncryptedZmqRaft) else 0]
        for load, row in results.items():
            ratios = [a.per_s / b.per_s for a, b in zip(row[system.name], row[reference.name], strict=True)]
            print(f"{system.name} / {reference.name}, {load} in flight: {spread(ratios)}")
    if docs:
        replace_table(DOCS / "performance.md", throughput)


def run_rounds(
    systems: Sequence[ZmqCluster], loads: Sequence[Load], directory: Path, rounds: int, seconds: float
) -> Results:
    """Run every load on every system in every round."""
    results: Results = {load: defaultdict(list) for load in loads}
    for number in range(rounds):
        shift = number % len(systems)
        for load in loads:
            for system in [*systems[shift:], *systems[:shift]]:
                try:
                    with system.running(directory):
                        result = measure_for(system.measure, load, seconds)
                except BenchError as error:
                    raise BenchError(f"{system.name} at {load} in flight: {error}") from None
                results[load][system.name].append(result)
                progress(f"round {number + 1}/{rounds}  {load!s:>15}  {system.name:22} {result.per_s:>9,.0f}/s")
    return results


def throughput_table(results: Results) -> str:
    """Return the median rates. Fractions are computed from these medians, so that readers can verify them."""

    def cell(row: dict[str, list[Measurement]], system: str) -> str:
        rate, baseline = (median(each.per_s for each in row[name]) for name in (system, Baseline.name))
        return f"{rate:,.0f}" if system == Baseline.name else f"{rate:,.0f} ({rate / baseline:.2f})"

    return _table(results, cell)


def _latency_cell(row: dict[str, list[Measurement]], system: str) -> str:
    return f"{median(each.p50_ms for each in row[system]):.2f} / {median(each.p99_ms for each in row[system]):.2f}"


def _table(results: Results, cell: Callable[[dict[str, list[Measurement]], str], str]) -> str:
    systems = list(next(iter(results.values())))
    rows = [[str(load), *(cell(row, system) for system in systems)] for load, row in results.items()]
    return markdown_table(["in flight", *systems], rows)
