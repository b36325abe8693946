"""The fast path, on which the engine skips the steps that a stable cluster does not need."""

from __future__ import annotations

import pytest

from support.virtual_cluster import SECRET, Peer, VirtualCluster, append, started, sync_in_background
from zmqraft import constants
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.server.engine.clients.requests import ACCEPT_AFTER


def stable_cluster() -> tuple[VirtualCluster, Peer, Peer]:
    """Return a cluster whose peers are all on the fast path, its leader and a follower."""
    cluster, (leader, follower, _) = started()
    cluster.run(1.0)
    # Each peer runs a full iteration about once per second. Start when none is due soon.
    cluster.run_until(lambda: all(peer.running.fast_path.until > cluster.now + 0.1 for peer in cluster.peers.values()))
    return cluster, leader, follower


def test_updates_stay_on_fast_path() -> None:
    cluster, _, _ = stable_cluster()
    iterations, fast_iterations = cluster.iterations, cluster.fast_iterations
    for number in range(3):
        cluster.commit(b"%d" % number)
    assert cluster.iterations - iterations == cluster.fast_iterations - fast_iterations >= 9


@pytest.mark.parametrize(
    "frames",
    [
        Protocols.REQUEST_VOTE.encode_request(constants.REQUEST_VOTE, SECRET, "2", 1, 1, 1),
        Protocols.DISK_NOTICE.encode_request(constants.DISK_NOTICE, SECRET, "2"),
        Protocols.CONFIG_UPDATE.encode_request(constants.CONFIG_UPDATE, SECRET, []),
    ],
    ids=["vote", "disk", "members"],
)
def test_other_messages_force_full_iteration(frames: list[bytes]) -> None:
    cluster, leader, follower = stable_cluster()
    for peer in (leader, follower):
        peer.deliver("", [b"sender", new_request_id(cluster.wall)[:3], *frames])
        cluster.run(0.0)
        assert not peer.running.fast_path.is_active


def test_persists_new_term_before_reply() -> None:
    """The new leader's message has the same type as those that the fast path handles."""
    cluster, leader, follower = stable_cluster()
    other = next(peer_id for peer_id in cluster.ids if peer_id not in (leader.id, follower.id))
    term, last_index = follower.term + 1, follower.log.last_index
    heartbeat = append(term, last_index, term - 1, 0, leader=other)
    cluster.inject(follower.id, 1, heartbeat)
    cluster.run(0.0)
    assert follower.persistence.current_term == term


def test_rejected_message_can_depose_leader() -> None:
    """The sender has a much higher term. Clients and the state machine must be notified immediately."""
    cluster, leader, follower = stable_cluster()
    term = leader.term + constants.TERM_STEP_MAX + 1
    cluster.inject(leader.id, 1, append(term, 0, 0, 0, leader=follower.id))
    cluster.run(0.0)
    assert leader.term == term - 1
    assert leader.persistence.current_term == leader.term
    assert not leader.running.fast_path.is_active


def test_idle_leader_defers_only_heartbeat_replies() -> None:
    """Heartbeat replies change nothing. Any other reply must wake the leader."""
    cluster, leader, _ = stable_cluster()

    def is_idle() -> bool:
        return leader.running.fast_path.idle_until(cluster.now) > cluster.now

    cluster.run_until(is_idle)
    # The next heartbeats must still be sent on time.
    assert leader.running.fast_path.idle_until(cluster.now) < cluster.now + 0.1
    cluster.update(leader.id, b"data")
    cluster.run(0.0)
    assert not is_idle()
    cluster.run_until(is_idle)
    leader.running.raft.begin_read()
    assert not is_idle()


def test_heartbeat_timers_realign() -> None:
    """Each distinct heartbeat time costs the leader a wakeup."""
    cluster, leader, follower = stable_cluster()
    progress = leader.running.raft.progress
    progress[follower.id].heartbeat_at += 0.03
    cluster.run(0.3)
    assert len({each.heartbeat_at for each in progress.values()}) == 1


def test_heartbeats_need_few_iterations() -> None:
    cluster, _, _ = stable_cluster()
    iterations, before = cluster.iterations, cluster.now
    cluster.run(10.0)
    assert cluster.now - before >= 10.0
    assert len(cluster.leaders) == 1
    # Two iterations per second and peer, plus a few for other timers.
    assert cluster.iterations - iterations < 100


def test_accepts_slow_update_in_time_after_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a full iteration sends "accepted", and an idle peer runs fewer of them."""
    sync_in_background(monkeypatch, 1.2 * ACCEPT_AFTER)
    cluster, leader, _ = stable_cluster()
    cluster.run_until(lambda: leader.running.fast_path.until > cluster.now + 2 * ACCEPT_AFTER)
    request_id = cluster.update(leader.id, b"data")
    cluster.run(1.1 * ACCEPT_AFTER)
    assert cluster.client_replies[request_id] == [Protocols.REQUEST_UPDATE.encode_response(True)]
