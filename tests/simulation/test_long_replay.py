"""A restarted peer stays responsive, however long its log is."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from simulator.cluster import SimulatedCluster
from simulator.peer import SimulatedPeer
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


@pytest.mark.quick("truncation-loop")
@pytest.mark.parametrize("uses_commit_loop", [False, True], ids=["engine", "loop"])
@pytest.mark.parametrize("by_snapshot", [False, True], ids=["truncation", "snapshot"])
def test_plain_log_applies_entries_that_replace_lost_ones(by_snapshot: bool, uses_commit_loop: bool) -> None:
    """If it skipped them too, it would not broadcast them as the leader."""
    retention = {"discard": True, "keep_bytes": len(DATA), "after_bytes": len(DATA)}
    cluster = SimulatedCluster(3, compaction=retention if by_snapshot else None, index_file_capacity=4)
    cluster.uses_commit_loop = uses_commit_loop
    cluster.make_machine = lambda peer: NoStateMachine()

    def write(peer: SimulatedPeer, count: int) -> None:
        for _ in range(count):
            peer.host.local_updates.submit(DATA, new_request_id(peer.wall_seconds()), None)
        cluster.run(2.0)

    cluster.start()
    cluster.run(2.0)
    former = cluster.leader()
    others = [peer_id for peer_id in cluster.ids if peer_id != former.id]
    cluster.partition([former.id], others)
    write(former, 8)
    lost_index = former.log.last_index
    cluster.kill(former.id)
    write(cluster.leader(), 4)
    for peer_id in others:  # This drops their queued messages, which would truncate the log before a snapshot arrives.
        cluster.kill(peer_id)
    cluster.heal()
    cluster.start()
    cluster.run(2.0)
    assert (former.log.first_index > 1) == by_snapshot

    applied: list[tuple[str, int]] = []
    cluster.apply_handler = lambda peer, batch: applied.append((peer.id, batch.last_index))
    write(cluster.leader(), 1)
    assert former.log.last_index < lost_index
    assert (former.id, former.log.last_index) in applied
