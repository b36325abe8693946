"""On the fast path, an engine skips the steps that have nothing to do while the cluster is stable."""

from __future__ import annotations

import pytest

from support.virtual_cluster import SECRET, Peer, VirtualCluster, sync_in_background
from zmqraft import constants
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.server.engine.clients.requests import ACCEPT_AFTER


def stable_cluster() -> tuple[VirtualCluster, Peer, Peer]:
    """Return a cluster in which all turns are short at the moment, its leader and a follower."""
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    follower = next(peer for peer in cluster.peers.values() if peer is not leader)
    cluster.run(1.0)
    # Each peer takes a full turn about every second. Begin at a time when none is due soon.
    cluster.run_until(lambda: all(peer.running.fast_path.until > cluster.now + 0.1 for peer in cluster.peers.values()))
    return cluster, leader, follower


def test_updates_stay_on_fast_path() -> None:
    cluster, _, _ = stable_cluster()
    turns, fast_iterations = cluster.turns, cluster.fast_iterations
    for number in range(3):
        cluster.commit(b"%d" % number)
    assert cluster.turns - turns == cluster.fast_iterations - fast_iterations >= 9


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
        peer.deliver("", [b"somebody", new_request_id(cluster.wall)[:3], *frames])
        cluster.run(0.0)
        assert not peer.running.fast_path.is_active


def test_persists_new_term_before_reply() -> None:
    """The leader of the new term sends the same type of message as the one before."""
    cluster, leader, follower = stable_cluster()
    other = next(peer_id for peer_id in cluster.ids if peer_id not in (leader.id, follower.id))
    term, last_index = follower.term + 1, follower.log.last_index
    heartbeat = Protocols.APPEND_ENTRIES.encode_request(b"+", SECRET, other, term, last_index, term - 1, 0)
    cluster.inject(follower.id, 1, heartbeat)
    cluster.run(0.0)
    assert follower.persistence.current_term == term


def test_rejected_message_can_depose_leader() -> None:
    """The sender is in a much higher term. Clients and the state machine have to hear of that at once."""
    cluster, leader, follower = stable_cluster()
    term = leader.term + constants.TERM_STEP_MAX + 1
    cluster.inject(leader.id, 1, Protocols.APPEND_ENTRIES.encode_request(b"+", SECRET, follower.id, term, 0, 0, 0))
    cluster.run(0.0)
    assert leader.term == term - 1
    assert leader.persistence.current_term == leader.term
    assert not leader.running.fast_path.is_active


def test_idle_leader_defers_only_heartbeat_replies() -> None:
    """They say nothing new. Whatever else it waits for has to wake it."""
    cluster, leader, _ = stable_cluster()

    def rests() -> bool:
        return leader.running.fast_path.idle_until(cluster.now) > cluster.now

    cluster.run_until(rests)
    # It has to send the next ones in time.
    assert leader.running.fast_path.idle_until(cluster.now) < cluster.now + 0.1
    cluster.update(leader.id, b"data")
    cluster.run(0.0)
    assert not rests()
    cluster.run_until(rests)
    leader.running.raft.begin_read()
    assert not rests()


def test_heartbeat_timers_realign() -> None:
    """The leader wakes up for each time at which one is due."""
    cluster, leader, follower = stable_cluster()
    progress = leader.running.raft.progress
    progress[follower.id].heartbeat_at += 0.03
    cluster.run(0.3)
    assert len({each.heartbeat_at for each in progress.values()}) == 1


def test_heartbeats_need_few_iterations() -> None:
    cluster, _, _ = stable_cluster()
    turns, before = cluster.turns, cluster.now
    cluster.run(10.0)
    assert cluster.now - before >= 10.0
    assert len(cluster.leaders) == 1
    # Two turns per second and peer, and a few for what is due at other times.
    assert cluster.turns - turns < 100


def test_accepts_slow_update_in_time_after_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a full turn says so to the client. An idle peer takes fewer of them."""
    sync_in_background(monkeypatch, 1.2 * ACCEPT_AFTER)
    cluster, leader, _ = stable_cluster()
    cluster.run_until(lambda: leader.running.fast_path.until > cluster.now + 2 * ACCEPT_AFTER)
    request_id = cluster.update(leader.id, b"data")
    cluster.run(1.1 * ACCEPT_AFTER)
    assert cluster.client_replies[request_id] == [Protocols.REQUEST_UPDATE.encode_response(True)]
