"""Full load for a long time, with faults: what grows or slows down only after the other benchmarks have ended."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import runpy
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path

import click

from bench import CHECKOUT
from bench.harness.cluster import KEYS, BenchmarkCluster, Calls
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, scenario
from bench.harness.processes import Worker, cpu_time
from bench.harness.report import markdown_table, progress
from bench.systems.machines import Dictionary, MachineServer
from bench.systems.zmqraft import KeyValueServer, Member
from support.process import disk_usage_mib, resident_kib
from zmqraft import RequestError
from zmqraft.server import ZmqRaft

_MEMORY_MIB_MAX = 150
_SNAPSHOT_MIB_MAX = 5
_CPU_RATIO_MAX = 1.1
_WINDOW_COUNT = 10
#: The role of the peer that is down for the first half of a window, by the number of the window.
_FAULTS = {4: "follower", 7: "leader"}
_SAMPLE_INTERVAL_S = 0.5
_HEADER = ("minute", "writes/s", "p50 ms", "p99 ms", "max ms", "CPU µs/write", "memory MiB", "disk MiB", "snapshot MiB")


@dataclass
class Writes:
    """The calls that have ended in a window."""

    #: The number of successful writes by their latency in milliseconds. Sorting a list would stall the client.
    latencies: Counter[int] = field(default_factory=Counter)
    #: The number of failed writes by the name of their exception.
    errors: Counter[str] = field(default_factory=Counter)

    def percentile_ms(self, percent: int) -> float:
        remaining = self.latencies.total() * percent / 100
        for latency_ms, count in sorted(self.latencies.items()):
            remaining -= count
            if remaining <= 0:
                return latency_ms
        return math.nan


@dataclass
class Window:
    """One row of the report. Sizes are the peak of any one peer, and the CPU time is that of all peers."""

    label: str
    writes: Writes = field(default_factory=Writes)
    duration_s: float = 0.0
    cpu_s: float = 0.0
    #: By the index of the peer.
    memory_mib: dict[int, float] = field(default_factory=dict)
    disk_mib: float = 0.0
    snapshot_mib: float = 0.0

    @property
    def cpu_per_write_us(self) -> float:
        count = self.writes.latencies.total()
        return self.cpu_s * 1e6 / count if count else math.nan

    def cells(self) -> list[str]:
        return [
            self.label,
            f"{self.writes.latencies.total() / self.duration_s:,.0f}",
            *(f"{self.writes.percentile_ms(percent):,}" for percent in (50, 99, 100)),
            f"{self.cpu_per_write_us:.1f}",
            f"{max(self.memory_mib.values()):.0f}",
            f"{self.disk_mib:,.0f}",
            f"{self.snapshot_mib:.1f}",
        ]

    def observe(self, cluster: BenchmarkCluster, until: float) -> None:
        """Record the peak sizes until a monotonic time."""
        while True:
            time.sleep(max(0, min(_SAMPLE_INTERVAL_S, until - time.monotonic())))
            self.sample(cluster)
            if time.monotonic() >= until:
                return

    def sample(self, cluster: BenchmarkCluster) -> None:
        for index, server in enumerate(cluster.servers):
            server.check()
            if server.running:
                peak_mib = _take_peak_mib(server.pid)
                self.memory_mib[index] = max(self.memory_mib.get(index, 0), peak_mib)
            directory = cluster.directory / "data" / str(index + 1)
            with contextlib.suppress(FileNotFoundError):
                self.disk_mib = max(self.disk_mib, disk_usage_mib(directory))
                for name in ("snap", "snap.next"):
                    self.snapshot_mib = max(self.snapshot_mib, (directory / name).stat().st_size / 2**20)


def _take_peak_mib(pid: int) -> float:
    """Return the peak resident memory of a process, and reset it if the kernel allows that."""
    peak_kib = resident_kib(pid, peak=True)
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak_kib / 1024


class _SqliteServer(MachineServer):
    """Peers with a `Dictionary`, whose log is that of examples/sqlite_log.py."""

    def create_servers(self) -> Sequence[Worker]:
        return [Worker(self.log(index), _run_sqlite_peer, self.member(index)) for index in range(self.size)]


def _run_sqlite_peer(connection: Connection, member: Member) -> None:
    open_log = runpy.run_path(str(CHECKOUT / "examples" / "sqlite_log.py"))["open_log"]
    with ZmqRaft(member.id, member.peers, Dictionary(), data_dir=member.data_dir, secret=SECRET, log=open_log) as peer:
        peer.wait_closed()


_VARIANTS: dict[str, type[BenchmarkCluster]] = {
    "machine": MachineServer,
    "custom-log": _SqliteServer,
    "objects": KeyValueServer,
}


async def _generate_load(connection: Connection, cluster: BenchmarkCluster, in_flight: int) -> None:
    """Write at full speed, and respond to each request with the `Writes` since the previous one."""
    writes = Writes()
    keys = itertools.cycle(KEYS)

    async def write(calls: Calls) -> None:
        for key in keys:
            started = time.perf_counter()
            try:
                await calls.put(key)
            except RequestError as error:
                writes.errors[type(error).__name__] += 1
            else:
                writes.latencies[math.ceil((time.perf_counter() - started) * 1000)] += 1

    async def respond() -> None:
        nonlocal writes
        while True:
            # With a timeout, because a blocked thread would keep the process alive after an error.
            if await asyncio.to_thread(connection.poll, 1):
                connection.recv()
                connection.send(writes)
                writes = Writes()

    async with cluster.client(0) as calls:
        await calls.put(KEYS[0])
        await asyncio.gather(respond(), *(write(calls) for _ in range(in_flight)))


def _measure(cluster: BenchmarkCluster, load: Worker, number: int, seconds: float) -> Window:
    """Measure one window, and inject its fault."""
    started = time.monotonic()
    cpu_before_s = cpu_time(*cluster.servers)
    window = Window(f"{number * seconds / 60:.3g}")
    if role := _FAULTS.get(number):
        window.label += f", {role} killed"
        victim = next(server for label, server in cluster.roles().items() if label.startswith(role))
        window.sample(cluster)
        window.cpu_s = cpu_time(victim)
        victim.kill()
        window.observe(cluster, until=started + seconds / 2)
        victim.start()
    window.observe(cluster, until=started + seconds)
    window.writes = load.request()
    window.cpu_s += cpu_time(*cluster.servers) - cpu_before_s
    window.duration_s = time.monotonic() - started
    progress(" | ".join(window.cells()))
    return window


def _verdicts(windows: Sequence[Window]) -> list[tuple[str, str, str]]:
    """Return each goal, the measurement, and "met" or "missed". The first and the last window have no fault."""
    peaks_mib = [max(window.memory_mib[index] for window in windows) for index in windows[0].memory_mib]
    peaks = ", ".join(f"{peak:.0f}" for peak in peaks_mib)
    snapshot_mib = max(window.snapshot_mib for window in windows)
    cpu_ratio = windows[-1].cpu_per_write_us / windows[0].cpu_per_write_us
    errors = sum((window.writes.errors for window in windows), Counter[str]())
    failures = ", ".join(f"{count:,} {name}" for name, count in errors.items())
    goals = [
        (f"each peer below {_MEMORY_MIB_MAX} MiB", peaks, max(peaks_mib) < _MEMORY_MIB_MAX),
        (f"each snapshot below {_SNAPSHOT_MIB_MAX} MiB", f"{snapshot_mib:.1f}", snapshot_mib < _SNAPSHOT_MIB_MAX),
        (f"CPU per write, end/start ≤ {_CPU_RATIO_MAX}", f"{cpu_ratio:.2f}", cpu_ratio <= _CPU_RATIO_MAX),
        ("no failed write", failures or "0", not errors),
    ]
    return [(goal, measured, "met" if is_met else "missed") for goal, measured, is_met in goals]


@scenario
@click.argument("variant", type=click.Choice(list(_VARIANTS)), default="machine")
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=20.0, help="Duration.")
@click.option("--in-flight", type=POSITIVE, default=1000, help="Number of concurrent writes.")
def sustained(directory: Path, variant: str, minutes: float, in_flight: int) -> None:
    """Measure rate, latency, memory and disk space under a long, full load.

    One asyncio client writes to three peers with default settings. They run a state machine (the default), the same
    on examples/sqlite_log.py, or KeyValue. A follower and later the leader are killed, and restarted after a
    twentieth of the duration. Sizes are the peak of any one peer, and the CPU time is that of all three.
    """
    window_s = minutes * 60 / _WINDOW_COUNT
    with (
        _VARIANTS[variant]().running(directory) as cluster,
        Worker(directory / "load.out", _generate_load, cluster, in_flight) as load,
    ):
        load.request()
        progress(" | ".join(_HEADER))
        windows = [_measure(cluster, load, number, window_s) for number in range(1, _WINDOW_COUNT + 1)]
    print(markdown_table(_HEADER, map(Window.cells, windows)), end="\n\n")
    print(markdown_table(("goal", "measured", "verdict"), _verdicts(windows)))
