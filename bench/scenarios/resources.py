"""Memory usage and idle CPU usage of peers."""

from __future__ import annotations

import time
from pathlib import Path

import click

from bench.harness.loadgen import Load
from bench.harness.options import POSITIVE, scenario, seconds_option
from bench.harness.processes import BenchError, cpu_usage
from bench.harness.report import markdown_table
from bench.harness.workloads import make_calls
from bench.systems.machines import Dictionary, MachineServer, UncompactedDictionary
from bench.systems.zmqraft import ZmqRaft
from support.process import resident_kib

_WARM_UP_S = 3.0
_SAMPLES = 10


@scenario
@click.option("--updates", type=POSITIVE, default=1_000_000, help="Number of updates of 128 bytes.")
def memory(directory: Path, updates: int) -> None:
    """Measure resident memory after many updates."""
    with ZmqRaft().running(directory) as cluster:
        cluster.measure(Load(1024), updates, timeout=60 + updates / 2000)
        for role, server in cluster.roles().items():
            print(f"{role}: {resident_kib(server.pid) / 1024:.1f} MiB")


@scenario
@click.option("--updates", type=click.IntRange(10_000), default=1_000_000, help="Number of updates.")
@click.option("--compact", is_flag=True, help="Take snapshots, which copy the request ids. The raw peers take none.")
def result_memory(directory: Path, updates: int, compact: bool) -> None:
    """Compare the leader's memory during updates with results, and during raw updates.

    Both remember the request ids. So the difference must stay level, once the cache of results is full.
    """
    step = updates // _SAMPLES // 1000 * 1000
    rows = []
    kind = Dictionary if compact else UncompactedDictionary
    with MachineServer(kind).running(directory) as machine, ZmqRaft().running(directory) as raw:
        leader = machine.leader()
        raw_leader = raw.leader()
        for number in range(1, _SAMPLES + 1):
            machine.drive(leader, make_calls, "put", step)
            raw.measure(Load(1024), step, timeout=60 + step / 2000)
            with_results = resident_kib(machine.servers[leader].pid) / 1024
            without = resident_kib(raw.servers[raw_leader].pid) / 1024
            sizes = (with_results, without, with_results - without)
            rows.append([f"{number * step:,}", *(f"{size:.1f} MiB" for size in sizes)])
        if (machine.leader(), raw.leader()) != (leader, raw_leader):
            raise BenchError("the leader has changed: reduce the load on the machine")
    print(markdown_table(["updates", "with results", "raw", "difference"], rows))


@scenario
@seconds_option(default=10.0)
def idle(directory: Path, seconds: float) -> None:
    """Measure the CPU usage of an idle cluster."""
    with ZmqRaft().running(directory) as cluster:
        time.sleep(_WARM_UP_S)
        for role, usage in zip(cluster.roles(), cpu_usage(cluster.servers, seconds), strict=True):
            print(f"{role}: {usage:.1%} of a core")
