"""The performance regression check.

It compares only ratios of CPU times, because they barely depend on the speed or the load of the machine. Each round
measures both sides of a ratio back to back.

The ratios do depend on how CPython was built. Without profile-guided optimization, as in pyenv's default build, the
speedups are higher and the fractions of the baseline lower. So there is a profile for each kind of build, and a
regression in one direction cannot pass as the other profile.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
from collections.abc import Iterator, Mapping, Sequence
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

Ratios = Mapping[str, float]


@scenario
@click.option("--refresh", metavar="PROFILE", help="Store the measured ratios under this name.")
def check(directory: Path, refresh: str | None) -> None:
    """Fail on a performance regression.

    Measures the CPU time of each pure-Python fallback relative to its compiled module, and of the baseline relative to
    zmqraft. The medians must all be within 20% of one profile in bench/ratios.json, or better.
    """
    if COMPILED not in BUILDS:
        raise BenchError(f"the check requires the compiled modules, but the build is {build_name()}")
    profiles: dict[str, Ratios] = json.loads(STORED.read_text())
    with contextlib.suppress(PermissionError):
        # Other processes would evict the CPU caches, which slows Python down more than the baseline.
        os.nice(-15)
    with Baseline().running(directory) as baseline, ZmqRaft(**SLOW_ELECTIONS).running(directory) as zmqraft:
        measured = medians(_rounds(baseline, zmqraft, directory), [*profiles.values()])
    rows = [[name, *(f"{each[name]:.4g}" for each in (*profiles.values(), measured))] for name in measured]
    print(markdown_table(["ratio of CPU times", *profiles, "measured"], rows))
    if refresh:
        profiles[refresh] = {name: float(f"{ratio:.3g}") for name, ratio in measured.items()}
        STORED.write_text(json.dumps(profiles, indent=2) + "\n")
    elif slower := regressions(measured, [*profiles.values()]):
        raise BenchError(f"more than 20% slower: {'; '.join(slower)}. To accept this, use --refresh PROFILE")


def medians(rounds: Iterator[Ratios], profiles: Sequence[Ratios]) -> Ratios:
    """Return the median of each ratio. Measure again after an apparent regression, which may be noise."""
    result: dict[str, float] = {}
    for _ in range(ATTEMPTS):
        samples = list(islice(rounds, ROUNDS))
        result = {name: statistics.median(ratios[name] for ratios in samples) for name in samples[0]}
        if not regressions(result, profiles):
            break
    return result


def regressions(ratios: Ratios, profiles: Sequence[Ratios]) -> list[str]:
    """Return the names of the ratios that are below the threshold, for the profile that fits best."""
    return min(([name for name in stored if ratios[name] < THRESHOLD * stored[name]] for stored in profiles), key=len)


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
