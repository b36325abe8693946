"""The CPU time of an update, by thread and by function.

A profiler distorts timings, so there are two runs: one without it for the threads of all peers, and one with cProfile
on the main loop of peer 1.
"""

from __future__ import annotations

import cProfile
import os
import pstats
import signal
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

import click

from bench.harness.loadgen import Load, measure_for
from bench.harness.options import POSITIVE, scenario, seconds_option, size_option
from bench.harness.processes import BenchError, Process, ThreadTimes, Worker, thread_times
from bench.harness.report import markdown_table, short_path
from bench.systems.zmqraft import SLOW_ELECTIONS, ZmqRaft
from zmqraft.cli import main

#: The name of the main loop's thread in peer 1; see server/runtime/peer.py.
_LOOP_THREAD = "zmqraft 1"
_FAST_ELECTIONS = {"electionTimeoutMin": 200, "electionTimeoutMax": 300}
#: Threads with less CPU time are omitted.
_THREAD_TIME_MIN_S = 0.02


class FixedLeader(ZmqRaft):
    """A cluster in which a short election timeout selects the leader. With ``stats``, peer 1 is profiled."""

    def __init__(self, leader: int, stats: Path | None = None) -> None:
        super().__init__()
        self._leader, self._stats = leader, stats

    def create_servers(self) -> Sequence[Process]:
        timeouts = [_FAST_ELECTIONS if index == self._leader else SLOW_ELECTIONS for index in range(self.size)]
        configs = [self.write_config(self.urls, f"{index}.json", **each) for index, each in enumerate(timeouts)]
        servers = [self.server(index, config) for index, config in enumerate(configs)]
        if self._stats is not None:
            servers[0] = Worker(self.log(0), _run_profiled_peer, configs[0], self._stats)
        return servers

    def leader(self) -> int:
        if (leader := super().leader()) != self._leader:
            raise BenchError(f"peer {leader + 1} was elected despite its long election timeout: try again")
        return leader


def _run_profiled_peer(connection: Connection, config: Path, stats: Path) -> None:
    """Run peer 1 until SIGTERM, and write the profile of its main loop to ``stats``."""
    run = threading.Thread.run

    def profiled(thread: threading.Thread) -> None:
        if thread.name == _LOOP_THREAD:
            profiler = cProfile.Profile()
            profiler.runcall(run, thread)
            profiler.dump_stats(stats)
        else:
            run(thread)

    threading.Thread.run = profiled  # type: ignore[method-assign, assignment]
    raise SystemExit(main(["run", "-c", str(config), "1"]))


@scenario
@click.option("--role", type=click.Choice(["leader", "follower"]), default="leader", help="The peer to profile.")
@click.option("--in-flight", type=POSITIVE, default=64, help="Concurrency.")
@size_option
@seconds_option(default=3.0)
@click.option("--lines", type=POSITIVE, default=30, help="Number of functions to print.")
@click.option("--save", type=click.Path(dir_okay=False, path_type=Path), help="Save the profile for pstats.")
def profile(
    directory: Path, role: str, in_flight: int, size: int, seconds: float, lines: int, save: Path | None
) -> None:
    """Break down the CPU time of an update."""
    load, leader, timeout = Load(in_flight, size), 0 if role == "leader" else 2, 30 * seconds + 60
    with FixedLeader(leader).running(directory) as cluster:
        count = measure_for(cluster.measure, load, seconds).updates
        before = {server: thread_times(server.pid) for server in cluster.servers}
        rate = cluster.measure(load, count, timeout).per_s
        rows = [row for name, each in cluster.roles().items() for row in _thread_rows(name, each, before[each], count)]
    print(f"CPU time per update at {rate:,.0f} updates/s ({in_flight} in flight, {size} bytes):\n")
    print(markdown_table(["thread", "user, µs", "system, µs"], rows))

    path = (save or directory / "peer.pstats").resolve()
    with FixedLeader(leader, path).running(directory) as cluster:
        rate = cluster.measure(load, count, timeout).per_s
        os.kill(cluster.servers[0].pid, signal.SIGTERM)
        cluster.servers[0].wait(timeout)
    stats = pstats.Stats(str(path))
    print(f"\nThe {role}'s main loop under cProfile, per update at {rate:,.0f} updates/s:\n")
    print(_function_table(stats, lambda file, line, name: short_path(file), count, lines), end="\n\n")
    print(_function_table(stats, lambda file, line, name: f"{short_path(file)}:{line} {name}", count, lines))
    print("\nTime in compiled functions is attributed to their callers. poll and fdatasync include waiting.")


def _thread_rows(peer: str, process: Process, before: dict[int, ThreadTimes], updates: int) -> list[list[str]]:
    """Return the user and system time of each thread since ``before``, in µs per update."""
    rows = []
    for thread_id, now in thread_times(process.pid).items():
        start = before.get(thread_id, ThreadTimes("", 0, 0))
        used = now.user_s - start.user_s, now.system_s - start.system_s
        if sum(used) >= _THREAD_TIME_MIN_S:
            name = "main" if thread_id == process.pid else now.name
            rows.append([f"{peer}: {name}", *(f"{each * 1e6 / updates:.2f}" for each in used)])
    return sorted(rows, key=lambda row: -float(row[1]) - float(row[2]))


def _function_table(stats: pstats.Stats, group: Callable[[str, int, str], str], updates: int, lines: int) -> str:
    """Return the self time and the calls per update of the most expensive groups of functions."""
    times_us, calls = Counter[str](), Counter[str]()
    for function, (_, count, self_s, _, _) in stats.stats.items():  # type: ignore[attr-defined]
        times_us[group(*function)] += self_s * 1e6 / updates
        calls[group(*function)] += count / updates
    rows = [[name, f"{time_us:.2f}", f"{calls[name]:.3f}"] for name, time_us in times_us.most_common(lines)]
    return markdown_table(["location", "self time, µs", "calls"], rows)
