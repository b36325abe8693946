"""Availability and exactly-once execution of replicated objects when a peer is killed."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from multiprocessing.connection import Connection
from pathlib import Path

from bench.harness.options import rounds_option, scenario
from bench.harness.processes import BenchError, wait_until
from bench.harness.report import spread
from bench.systems.zmqraft import Embedded, Member
from support.journal import Journal
from zmqraft import Client


def _history_path(member: Member) -> Path:
    return member.data_dir.with_name(f"{member.id}.history")


async def _run_peer(connection: Connection, member: Member) -> None:
    """Apply commands continuously, and record each in a file that survives SIGKILL."""
    journal, numbers = Journal(), itertools.count()

    async def apply_commands() -> None:
        for number in numbers:
            key, started = f"{member.id}-{os.getpid()}-{number}", time.monotonic()
            try:
                await peer.apply(journal.note, key)
            except Exception as error:
                member.data_dir.with_name("failure").write_text(f"command {key} failed: {error!r}")
                raise
            history.write(f"{key} {started} {time.monotonic()}\n")
            await asyncio.sleep(0.01)

    with _history_path(member).open("a", buffering=1) as history:
        async with member.async_peer(journal) as peer:
            await asyncio.gather(*(apply_commands() for _ in range(10)))


def _history(member: Member) -> list[list[str]]:
    """Return the key, the start time and the end time of each acknowledged command."""
    path = _history_path(member)
    return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def _time_to_first_result(cluster: Embedded, index: int, since: float) -> float:
    """Wait until a peer completes a command that it started after ``since``, and return the elapsed seconds."""

    def end_times() -> list[float]:
        return [float(end) for _, start, end in _history(cluster.member(index)) if float(start) >= since]

    return float(min(wait_until(end_times, f"a result from peer {index + 1}", cluster.servers, 0.05))) - since


def _kill_and_restart(cluster: Embedded, index: int) -> float:
    """Kill and restart a peer. Return the seconds until both other peers completed a new command."""
    killed_at = time.monotonic()
    cluster.servers[index].kill()
    downtime = max(_time_to_first_result(cluster, other, killed_at) for other in range(cluster.size) if other != index)
    restarted_at = time.monotonic()
    cluster.servers[index].start()
    _time_to_first_result(cluster, index, restarted_at)
    return downtime


def _verify(cluster: Embedded) -> int:
    """Check that no command failed and each was applied exactly once. Return the number of commands."""
    keys = [key for index in range(cluster.size) for key, _, _ in _history(cluster.member(index))]
    with Client(cluster.urls, secret=cluster.secret) as client:
        counts = client.query(Journal.all_counts)
    for key in keys:
        if counts.get(key) != 1:
            raise BenchError(f"command {key} was applied {counts.get(key, 0)} times")
    if (failure := cluster.directory / "failure").exists():
        raise BenchError(failure.read_text())
    return len(keys)


@scenario
@rounds_option(default=10)
def failover(directory: Path, rounds: int) -> None:
    """Measure the downtime after a peer is killed.

    Ten coroutines on each peer call Peer.apply continuously. Each round starts a new cluster, and kills and restarts
    every peer once. No command may fail, be lost, or be applied twice.
    """
    downtimes: dict[str, list[float]] = {"any peer": [], "the leader": []}
    commands = 0
    for _ in range(rounds):
        with Embedded(_run_peer).running(directory) as cluster:
            for index in range(cluster.size):
                _time_to_first_result(cluster, index, 0.0)
            for index in range(cluster.size):
                is_leader = cluster.leader() == index
                downtimes["any peer"].append(_kill_and_restart(cluster, index))
                if is_leader:
                    downtimes["the leader"].append(downtimes["any peer"][-1])
            commands += _verify(cluster)
    for victim, samples in downtimes.items():
        if samples:
            print(f"{len(samples):3} kills of {victim}: {spread(samples, 3)} s")
    print(f"{commands:,} commands, each applied exactly once")
