"""A restarted peer stays responsive, however long its log is."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from simulator.cluster import SimulatedCluster
from zmqraft import LogEntry, StateMachineBase
from zmqraft.protocol import EntryBatch, new_request_id
from zmqraft.server.host import host
from zmqraft.server.runtime.parts import NoStateMachine

ENTRY_COUNT = 40
DATA = bytes(1000)


class Tally(StateMachineBase):
    def __init__(self) -> None:
        self.count = 0

    def apply(self, entry: LogEntry) -> None:
        self.count += 1


class InlineTally(Tally):
    _runs_in_peer_thread = True


def restarted(machine: Callable[[], StateMachineBase]) -> SimulatedCluster:
    """Return a cluster whose only peer has opened a log with entries, but has not run yet."""
    cluster = SimulatedCluster(1)
    cluster.limits = replace(cluster.limits, apply_size_max=1)
    cluster.make_machine = lambda peer: machine()
    peer = cluster.peers["1"]
    cluster.start("1")
    cluster.run(2.0)
    for _ in range(ENTRY_COUNT):
        future = peer.host.local_updates.submit(DATA, new_request_id(peer.wall_seconds()), None)
        cluster.run_until(future.done)
    cluster.kill("1")
    cluster.start("1")
    return cluster


def replay(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Run the replay with an applier that keeps up with the disk. Return the updates read by each iteration."""
    peer = cluster.peers["1"]
    counts: Counter[int] = Counter()
    iterations: list[None] = []
    finish = peer.host.finish
    read = peer.log.read

    def counting_read(*arguments: Any) -> EntryBatch:
        peer.host.applier.run_next()
        batch = read(*arguments)
        counts[len(iterations)] += sum(entry.is_state for entry in batch)
        return batch

    monkeypatch.setattr(peer.host, "finish", lambda: iterations.append(finish()))
    monkeypatch.setattr(peer.log, "read", counting_read)
    cluster.run_until(lambda: peer.host.last_applied > 0)
    cluster.run(0.1)  # The steps follow each other without waiting for a timer.
    assert peer.host.last_applied == peer.log.last_index
    return [*counts.values()]


@pytest.mark.parametrize("machine", [Tally, InlineTally])
def test_replay_spans_iterations(machine: type[Tally], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "_APPLY_STEP_SIZE_MAX", 4 * len(DATA))
    counts = replay(restarted(machine), monkeypatch)
    assert (sum(counts), max(counts)) == (ENTRY_COUNT, 4)


def test_plain_log_skips_its_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sum(replay(restarted(NoStateMachine), monkeypatch)) == 0
