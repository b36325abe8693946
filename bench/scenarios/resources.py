"""Memory usage and idle CPU usage of peers."""

from __future__ import annotations

import time
from pathlib import Path

import click

from bench.harness.loadgen import Load
from bench.harness.options import POSITIVE, scenario, seconds_option
from bench.harness.processes import cpu_usage
from bench.systems.zmqraft import ZmqRaft
from support.process import resident_kib

_WARM_UP_S = 3.0


@scenario
@click.option("--updates", type=POSITIVE, default=1_000_000, help="Number of updates of 128 bytes.")
def memory(directory: Path, updates: int) -> None:
    """Measure resident memory after many updates."""
    with ZmqRaft().running(directory) as cluster:
        cluster.measure(Load(1024), updates, timeout=60 + updates / 2000)
        for role, server in cluster.roles().items():
            print(f"{role}: {resident_kib(server.pid) / 1024:.1f} MiB")


@scenario
@seconds_option(default=10.0)
def idle(directory: Path, seconds: float) -> None:
    """Measure the CPU usage of an idle cluster."""
    with ZmqRaft().running(directory) as cluster:
        time.sleep(_WARM_UP_S)
        for role, usage in zip(cluster.roles(), cpu_usage(cluster.servers, seconds), strict=True):
            print(f"{role}: {usage:.1%} of a core")
