"""The performance regression check.

It compares only ratios of CPU times, because they barely depend on the speed or the load of the machine. Each round
measures both sides of a ratio back to back.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

import click

from bench import CHECKOUT
from bench.harness.loadgen import Load, ZmqCluster
from bench.harness.options import scenario
from bench.harness.processes import BenchError, Worker, cpu_time
from bench.harness.report import markdown_table
from bench.scenarios.operations import measure_speedups
from bench.systems.baseline import Baseline
from bench.systems.zmqraft import SLOW_ELECTIONS, ZmqRaft
from support.builds import BUILDS, COMPILED, build_name

STORED: Final = CHECKOUT / "bench/ratios.json"
#: A ratio below this fraction of the stored one is a regression.
THRESHOLD: Final = 0.8
ROUNDS: Final = 15
ATTEMPTS: Final = 2
#: The number of updates per cluster and round, by concurrency.
UPDATES: Final = {1: 150, 1024: 30_000}


@scenario
@click.option("--refresh", is_flag=True, help="Store the measured ratios.")
def check(directory: Path, refresh: bool) -> None:
    """Fail on a performance regression.

    Measures the CPU time of each pure-Python fallback relative to its compiled module, and of the baseline relative to
    zmqraft. Fails if a median is more than 20% below its value in bench/ratios.json.
    """
    if COMPILED not in BUILDS:
        raise BenchError(f"the check requires the compiled modules, but the build is {build_name()}")
    stored: dict[str, float] = {} if refresh else json.loads(STORED.read_text())
    with contextlib.suppress(PermissionError):
        # Other processes would evict the CPU caches, which slows Python down more than the baseline.
        os.nice(-15)
    with Baseline().running(directory) as baseline, ZmqRaft(**SLOW_ELECTIONS).running(directory) as zmqraft:
        measured = medians(_rounds(baseline, zmqraft, directory), stored)
    rows = [[name, f"{stored.get(name, 0.0):.3g}", f"{ratio:.3g}"] for name, ratio in measured.items()]
    print(markdown_table(["ratio of CPU times", "stored", "measured"], rows))
    if refresh:
        rounded = {name: float(f"{ratio:.3g}") for name, ratio in measured.items()}
        STORED.write_text(json.dumps(rounded, indent=2) + "\n")
    elif slower := regressions(measured, stored):
        raise BenchError(f"more than 20% slower: {'; '.join(slower)}. To accept this: python -m bench check --refresh")


def medians(rounds: Iterator[Mapping[str, float]], stored: Mapping[str, float]) -> dict[str, float]:
    """Return the median of each ratio. Measure again after an apparent regression, which may be noise."""
    result: dict[str, float] = {}
    for _ in range(ATTEMPTS):
        samples = list(islice(rounds, ROUNDS))
        result = {name: statistics.median(ratios[name] for ratios in samples) for name in samples[0]}
        if not regressions(result, stored):
            break
    return result


def regressions(ratios: Mapping[str, float], stored: Mapping[str, float]) -> list[str]:
    """Return the names of the ratios that are below the threshold."""
    return [name for name, ratio in ratios.items() if ratio < THRESHOLD * stored.get(name, 0.0)]


def _rounds(baseline: ZmqCluster, zmqraft: ZmqCluster, directory: Path) -> Iterator[dict[str, float]]:
    while True:
        # Use a new process for each round, because the results depend on its memory layout.
        with Worker(directory / "speedups.out", measure_speedups) as worker:
            ratios = worker.receive()
        for in_flight, count in UPDATES.items():
            fraction = _cpu_time_of(baseline, in_flight, count) / _cpu_time_of(zmqraft, in_flight, count)
            ratios[f"fraction of baseline, {in_flight} in flight"] = fraction
        yield ratios


def _cpu_time_of(cluster: ZmqCluster, in_flight: int, count: int) -> float:
    """Return the CPU time in seconds that all servers together spend on ``count`` updates."""
    before = cpu_time(*cluster.servers)
    cluster.measure(Load(in_flight), count)
    return cpu_time(*cluster.servers) - before
