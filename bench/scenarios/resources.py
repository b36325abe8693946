"""The memory usage of peers."""

from __future__ import annotations

from pathlib import Path

import click

from bench.harness.loadgen import Load
from bench.harness.options import POSITIVE, scenario
from bench.systems.zmqraft import ZmqRaft
from support.process import resident_kib


@scenario
@click.option("--updates", type=POSITIVE, default=1_000_000, help="Number of updates of 128 bytes.")
def memory(directory: Path, updates: int) -> None:
    """Measure resident memory after many updates."""
    with ZmqRaft().running(directory) as cluster:
        cluster.measure(Load(1024), updates, timeout=60 + updates / 2000)
        for role, server in cluster.roles().items():
            print(f"{role}: {resident_kib(server.pid) / 1024:.1f} MiB")
