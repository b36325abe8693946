"""Compares a wheel with a build from source.

All other benchmarks measure a build from source, so they cannot see a slowdown that only a wheel's build options cause.
"""

from __future__ import annotations

import os
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

import zmqraft
from bench.harness.cluster import Connect
from bench.harness.options import POSITIVE, rounds_option, scenario
from bench.harness.processes import BenchError, python_environment
from bench.harness.report import markdown_table, spread
from bench.harness.workloads import cpu_time_per_call_s
from bench.systems.zmqraft import EmbeddedKeyValue
from zmqraft import _accel

#: The most CPU time that a wheel may need, as a multiple of that of a build from source.
RATIO_MAX: Final = 1.2
#: CPU times depend on the memory layout of a process, so each round has new clusters, and this many samples of each.
_SAMPLE_COUNT: Final = 3


class Sample(NamedTuple):
    """The CPU time per call of both builds, measured back to back."""

    source_s: float
    wheel_s: float


@scenario
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@rounds_option(default=5)
@click.option("--thousands", type=POSITIVE, default=10, help="Thousands of calls per measurement.")
def wheel(directory: Path, file: Path, rounds: int, thousands: int) -> None:
    """Fail if a wheel is slower than this build.

    Measures the CPU time of three peers per KeyValue.put, with 1,000 calls in flight on the leader. The wheel in FILE
    may need at most 1.2 times as much as the build that runs this command. Build both from the same code.
    """
    if not _accel.EXTENSIONS:
        raise BenchError(f"the comparison requires the compiled modules, but {_accel.PURE_REASON}")
    unpacked = directory / "wheel"
    with zipfile.ZipFile(file) as archive:
        archive.extractall(unpacked)

    samples: list[Sample] = []
    for _ in range(rounds):
        with EmbeddedKeyValue().running(directory) as source, _cluster_from(unpacked).running(directory) as packaged:
            build = packaged.drive(0, _loaded_build)
            if not build.path.is_relative_to(unpacked):
                raise BenchError(f"the peers loaded {build.path} instead of {file}: is that a wheel of zmqraft?")
            samples += _measure(source, packaged, 1000 * thousands)

    rows = [
        [f"this build ({_accel.BUILD})", f"{median(each.source_s for each in samples) * 1e6:.1f} µs"],
        [f"the wheel ({build.description})", f"{median(each.wheel_s for each in samples) * 1e6:.1f} µs"],
    ]
    print(markdown_table(["build", "CPU time per call"], rows), end="\n\n")
    check_ratio(samples)


def check_ratio(samples: Sequence[Sample]) -> None:
    """Print the ratio of the CPU times. Raise `BenchError` if its median exceeds `RATIO_MAX`."""
    ratios = [each.wheel_s / each.source_s for each in samples]
    result = f"the wheel needs {spread(ratios)} times the CPU time of this build"
    if median(ratios) > RATIO_MAX:
        raise BenchError(f"{result}, and the limit is {RATIO_MAX}: check its ABI and the flags in .ci/wheels")
    print(result)


def _cluster_from(packages: Path) -> EmbeddedKeyValue:
    """Return a cluster whose peers import zmqraft from a directory."""
    cluster = EmbeddedKeyValue()
    cluster.environment = {"PYTHONPATH": os.pathsep.join([str(packages), python_environment()["PYTHONPATH"]])}
    return cluster


def _measure(source: EmbeddedKeyValue, packaged: EmbeddedKeyValue, count: int) -> Iterator[Sample]:
    # The first calls create the keys, and fill the caches.
    for cluster in (source, packaged):
        cpu_time_per_call_s(cluster, "put", 1000)
    for _ in range(_SAMPLE_COUNT):
        yield Sample(cpu_time_per_call_s(source, "put", count), cpu_time_per_call_s(packaged, "put", count))


class _Build(NamedTuple):
    path: Path
    description: str


async def _loaded_build(_: Connect) -> _Build:
    """A workload that reports which copy of zmqraft its peer runs."""
    return _Build(Path(zmqraft.__file__), _accel.BUILD)
