"""State machines that hang, restore or replay, and the leadership transfers that follow."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from simulator.clients import SimulatedClient
from simulator.cluster import SimulatedCluster
from simulator.machine import KeyValueMachine
from simulator.peer import SimulatedPeer
from zmqraft.server.engine.apply_monitor import ApplyMonitor


class Scenario:
    """A cluster whose state machines run in applier threads, with a leader that has acknowledged an update."""

    def __init__(self, size: int = 3) -> None:
        self.cluster = cluster = SimulatedCluster(size)
        cluster.make_machine = lambda _: KeyValueMachine(inline=False)
        cluster.limits = replace(cluster.limits, apply_size_max=1)
        cluster.start()
        self.client = SimulatedClient(cluster, "c", Random(1))
        self.client.stop()
        self.update()
        cluster.run(2.0)
        self.first = self.leader
        self.term = self.first.running.raft.current_term
        self.followers = [peer for peer in cluster.alive if peer is not self.first]

    @property
    def leader(self) -> SimulatedPeer:
        self.cluster.run_until(self.cluster.leader)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    @property
    def election_count(self) -> int:
        return self.leader.running.raft.current_term - self.term

    def update(self, seconds: float = 10.0) -> None:
        """Send an update, and wait for its acknowledgement."""
        before = len(self.client.acknowledged)
        self.client.update()
        self.cluster.run_until(lambda: len(self.client.acknowledged) > before, seconds)

    def hang(self, *peers: SimulatedPeer) -> None:
        for peer in peers:
            peer.host.applier.run_next = lambda: False  # type: ignore[method-assign]

    def resume(self, peer: SimulatedPeer) -> None:
        del peer.host.applier.run_next
        peer.call_at(peer.now(), peer._wake_applier)

    def slow_down(self, peer: SimulatedPeer, seconds: float) -> None:
        """Let a state machine apply one entry per interval."""
        run_next = peer.host.applier.run_next
        self.hang(peer)

        def step() -> None:
            peer.run_step(run_next, in_peer_thread=False)  # type: ignore[arg-type]
            peer.call_at(peer.now() + seconds, step)

        peer.call_at(peer.now() + seconds, step)


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


@pytest.mark.parametrize("healthy", [0, 1])
def test_hung_leader_hands_over_to_member_that_has_caught_up(healthy: int, scenario: Scenario) -> None:
    scenario.hang(scenario.first, scenario.followers[1 - healthy])
    scenario.update(seconds=7.0)
    scenario.cluster.run(20.0)
    assert scenario.leader is scenario.followers[healthy]
    assert scenario.election_count == 1
    assert "is stalled" in scenario.leader.running.raft.leader_change_reason


@pytest.mark.slow
def test_leader_hands_over_during_long_replay(scenario: Scenario) -> None:
    """The state machine advances all the time, but an update would have to wait for all the earlier entries."""
    slow, other = scenario.followers
    scenario.slow_down(slow, 0.3)
    for _ in range(100):
        scenario.update()
    scenario.first.call_soon(
        lambda: scenario.first.running.transfer.begin(slow.id, scenario.first.now(), "", force=False)
    )
    scenario.cluster.run_until(lambda: scenario.cluster.leader() is slow)
    scenario.update(seconds=7.0)
    assert scenario.leader in (scenario.first, other)
    assert slow.running.last_applied < 50


def test_stalled_peer_wins_election_if_only_its_log_can(scenario: Scenario) -> None:
    stalled, outdated = scenario.followers
    scenario.hang(stalled)
    scenario.cluster.kill(outdated.id)
    scenario.update()
    scenario.cluster.run(5.0)
    scenario.cluster.kill(scenario.first.id)
    scenario.cluster.start(outdated.id)
    assert scenario.leader is stalled
    scenario.update(seconds=4.0)
    assert scenario.leader is outdated


@pytest.mark.parametrize("size", [1, 3])
def test_leader_stays_until_another_member_can_apply(size: int) -> None:
    scenario = Scenario(size)
    scenario.hang(*scenario.cluster.alive)
    scenario.client.update()
    scenario.cluster.run(30.0)
    assert scenario.election_count == 0
    survivor = [scenario.first, *scenario.followers][-1]
    scenario.resume(survivor)
    scenario.cluster.run_until(lambda: len(scenario.client.acknowledged) == 2, 5.0)
    assert scenario.leader is survivor


@pytest.mark.slow
def test_equally_slow_members_keep_their_leader(scenario: Scenario) -> None:
    for peer in scenario.cluster.alive:
        scenario.slow_down(peer, 6.0)
    for _ in range(8):
        scenario.update()
    assert scenario.election_count == 0


def test_new_leader_waits_for_the_notices_of_its_followers(monkeypatch: pytest.MonkeyPatch, scenario: Scenario) -> None:
    scenario.hang(*scenario.cluster.alive)
    scenario.client.update()
    scenario.cluster.run(10.0)
    with monkeypatch.context() as patch:
        patch.setattr(ApplyMonitor, "receive_notice", lambda *_: None)  # The first notices are lost.
        scenario.cluster.kill(scenario.first.id)
        term = scenario.leader.running.raft.current_term
        scenario.cluster.run(0.7)
    scenario.cluster.run(20.0)
    assert scenario.leader.running.raft.current_term == term


@pytest.mark.slow
def test_hung_leader_does_not_hand_over_to_member_that_is_frozen(scenario: Scenario) -> None:
    frozen, hung = scenario.followers
    frozen.paused_until = scenario.cluster.now + 60
    scenario.first.host.machine.busy_since = scenario.first.now()
    hung.host.machine.busy_since = hung.now()
    for _ in range(200):
        scenario.cluster.run(0.05)
        assert not scenario.first.running.transfer.in_progress


@pytest.mark.parametrize("is_cause", [True, False])
def test_fails_running_call_before_handover_if_it_is_the_cause(is_cause: bool, scenario: Scenario) -> None:
    leader = scenario.first
    machine = leader.host.machine
    roles = []
    machine.fail_running_call = lambda: roles.append(leader.role)  # type: ignore[method-assign]
    machine.busy_since = leader.now()
    if not is_cause:
        scenario.hang(leader)
        scenario.client.update()
    for _ in range(70):
        scenario.cluster.run(0.1)
        if not is_cause:
            machine.busy_since = leader.now()
    assert scenario.leader is not leader
    assert roles == ["leader"] * is_cause


@pytest.mark.quick("0-shutdown")
@pytest.mark.parametrize("cause", ["shutdown", "disk"])
@pytest.mark.parametrize("healthy", [0, 1])
def test_other_transfers_prefer_member_that_has_caught_up(cause: str, healthy: int, scenario: Scenario) -> None:
    scenario.hang(scenario.followers[1 - healthy])
    scenario.update()
    scenario.cluster.run(2.5)
    if cause == "shutdown":
        scenario.first.call_soon(scenario.first.host.may_stop)
    else:
        scenario.first.log.shortage = lambda _: "1 KiB is free"  # type: ignore[method-assign,assignment]
    scenario.cluster.run(10.0)
    assert scenario.leader is scenario.followers[healthy]
    assert scenario.election_count == 1


@pytest.mark.slow
def test_leadership_does_not_bounce_between_full_disk_and_stall(scenario: Scenario) -> None:
    scenario.hang(*scenario.followers)
    scenario.update()
    scenario.cluster.run(2.5)
    scenario.first.log.shortage = lambda _: "1 KiB is free"  # type: ignore[method-assign,assignment]
    scenario.cluster.run(20.0)
    assert scenario.election_count == 0


def test_stalled_follower_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    scenario = Scenario()
    follower = scenario.followers[0]
    scenario.hang(follower)
    scenario.cluster.run(10.0)
    assert follower.host.status()["applyDelaySeconds"] == 0  # It has no work.
    scenario.update()
    scenario.cluster.run(10.0)
    assert 8 < follower.host.status()["applyDelaySeconds"] <= 10
    scenario.resume(follower)
    scenario.cluster.run(2.0)
    assert follower.host.status()["applyDelaySeconds"] == 0
    stalled, recovered = (text for text in caplog.messages if "the state machine" in text)
    assert stalled.startswith(f"{follower.id}: the state machine has kept work waiting for 4 s")
    assert recovered == f"{follower.id}: the state machine has caught up"
    assert scenario.election_count == 0


@pytest.mark.parametrize("is_one_batch", [False, True])
def test_backlog_is_no_stall_while_entries_get_applied(
    is_one_batch: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario = Scenario()
    follower = scenario.followers[0]
    if is_one_batch:
        scenario.hang(follower)
        monkeypatch.setattr(type(follower.host.machine), "batch_progress", property(lambda _: int(follower.now())))
    else:
        scenario.slow_down(follower, 1.0)
    for _ in range(20):
        scenario.update()
    scenario.cluster.run(10.0)
    status = follower.host.status()
    assert status["applyDelaySeconds"] > 8
    assert status["applyStallSeconds"] < 3
    assert not [text for text in caplog.messages if "the state machine" in text]
