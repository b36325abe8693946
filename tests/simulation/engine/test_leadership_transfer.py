"""Leadership transfer (Raft thesis, §3.10)."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, started
from zmqraft.constants import REQUEST_CONFIG, TRANSFER_NOTICE
from zmqraft.protocol import Protocols, new_request_id


def ready(size: int = 3, seed: int = 1) -> tuple[VirtualCluster, list[Peer]]:
    """Like `started`, but also wait for the Capabilities exchange, which a transfer requires."""
    cluster, peers = started(size, seed=seed)
    cluster.run_until(lambda: all(peer.is_zmqraft for peer in peers[0].running.outbound.peers.values()))
    return cluster, peers


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_target_wins_immediately(size: int, seed: int) -> None:
    """The target wins the next term long before an election timeout."""
    cluster, (leader, target, *_) = ready(size, seed)
    cluster.commit(b"before")
    term, before = leader.term, cluster.now
    cluster.transfer(target.id)
    cluster.run_until(lambda: target.role == "leader")
    assert cluster.now - before < 0.05
    assert target.term == term + 1
    cluster.run_until(lambda: leader.running.raft.leader_id == target.id and not leader.running.transfer.in_progress)
    assert leader.role == "follower"
    cluster.commit(b"after")


def test_default_target_is_most_up_to_date() -> None:
    cluster, (leader, one, other) = ready()
    cluster.cut = {(leader.id, one.id), (one.id, leader.id)}
    cluster.commit(b"only two have it")
    cluster.transfer(None)
    cluster.run_until(lambda: other.role == "leader")


def test_target_catches_up_first() -> None:
    cluster, (leader, target, *_) = ready()
    cluster.cut = {(leader.id, target.id), (target.id, leader.id)}
    for number in range(20):
        cluster.commit(b"%d" % number)
    cluster.heal()
    cluster.run_until(lambda: leader.running.outbound.is_zmqraft(target.id), 10.0)
    for number in range(20):
        cluster.update(leader.id, b"more %d" % number)
    cluster.transfer(target.id)
    cluster.run_until(lambda: target.role == "leader")
    cluster.run_until(lambda: len([entry for entry in target.applied if entry.is_state]) == 40)


def test_pending_updates_commit_or_redirect() -> None:
    """Each update is acknowledged or redirected to the new leader. No client sees a leaderless cluster."""
    cluster, (leader, target, *_) = ready()
    before = [cluster.update(leader.id, b"before %d" % number) for number in range(10)]
    cluster.transfer(target.id)
    during = []
    for number in range(10):
        cluster.run(0.001)
        during.append(cluster.update(leader.id, b"during %d" % number))
    cluster.run_until(lambda: not leader.running.transfer.in_progress)
    cluster.run(0.1)
    for request_id in [*before, *during]:
        result = cluster.result(request_id)
        assert result is not None
        assert result[0] or result == (False, target.id)
    sent = [b"%s %d" % (time, number) for time in (b"before", b"during") for number in range(10)]
    for request_id, data in zip([*before, *during], sent, strict=True):
        if cluster.committed(request_id) is None:
            cluster.client_replies.pop(request_id)
            cluster.update(target.id, data, request_id)
    cluster.run_until(lambda: all(cluster.committed(request_id) for request_id in [*before, *during]))
    ids = [entry.request_id for entry in target.applied if entry.is_state]
    assert sorted(ids) == sorted([*before, *during])


def test_rejects_overwritten_update() -> None:
    """The client waits for an index that now holds a different entry."""
    cluster, (leader, one, other) = ready()
    cluster.cut = {(a.id, b.id) for a in (leader, one, other) for b in (leader, one, other) if leader in (a, b)}
    request_id = cluster.update(leader.id, b"unreplicated")
    cluster.run(0.01)
    leader.running.transfer.begin(None, cluster.now, "test", force=True)
    cluster.run(0.02)
    cluster.run_until(lambda: one.role == "leader" or other.role == "leader")
    cluster.heal()
    for number in range(5):
        cluster.update(cluster.leader().id, b"%d" % number)
    cluster.run_until(lambda: not leader.running.transfer.in_progress)
    cluster.run(0.5)
    assert cluster.result(request_id) is not None
    assert cluster.committed(request_id) is None


def test_unreachable_target_aborts_transfer() -> None:
    cluster, (leader, target, *_) = ready()
    cluster.crash(target.id)
    cluster.run(0.5)
    term = leader.term
    cluster.transfer(target.id)
    cluster.run(0.1)
    request_id = cluster.update(leader.id, b"waits")
    cluster.run_until(lambda: not leader.running.transfer.in_progress)
    cluster.run_until(lambda: cluster.committed(request_id))
    assert (leader.role, leader.term) == ("leader", term)


def test_forced_transfer_steps_down_without_zmqraft_peer() -> None:
    cluster, (leader, *_) = started(zmq_raft=True)
    cluster.transfer(None, force=True)
    cluster.run_until(lambda: leader.role != "leader")
    cluster.commit(b"after")


def test_target_must_be_other_member() -> None:
    cluster, (leader, *_) = ready()
    for target_id in (leader.id, "4"):
        with pytest.raises(ValueError, match="invalid transfer target"):
            leader.running.transfer.begin(target_id, cluster.now, "test", force=False)
    assert not leader.running.transfer.in_progress


def test_follower_ignores_transfer_request() -> None:
    cluster, (_, follower, *_) = ready()
    follower.running.transfer.begin(None, cluster.now, "test", force=True)
    assert not follower.running.transfer.in_progress


@pytest.mark.parametrize("what", ["leader", "term", "target"])
def test_ignores_invalid_transfer_notice(what: str) -> None:
    cluster, (leader, follower, other) = ready()
    notice = {
        "leader": (other.id, leader.term, follower.id),
        "term": (leader.id, leader.term - 1, follower.id),
        "target": (leader.id, leader.term, "9"),
    }[what]
    frames = Protocols.TRANSFER_NOTICE.encode_request(TRANSFER_NOTICE, SECRET, *notice, "test")
    cluster.request(follower.id, b"\0", frames)
    cluster.run(1.0)
    assert leader.role == "leader"
    assert b"\0" not in cluster.client_replies


def test_lost_notice_falls_back_to_election() -> None:
    cluster, (leader, *_) = ready()
    cluster.run_until(lambda: not any(peer.outstanding for peer in leader.running.outbound.peers.values()))
    cluster.cut = {(leader.id, peer_id) for peer_id in cluster.ids}
    leader.running.transfer.begin(None, cluster.now, "test", force=True)
    leader.wake()
    cluster.run(0.01)
    cluster.heal()
    assert leader.role == "follower"
    cluster.commit(b"after")


def test_held_requests_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.server.engine.clients.requests._HELD_COUNT_MAX", 5)
    cluster, (leader, target, *_) = ready()
    cluster.crash(target.id)
    cluster.transfer(target.id)
    cluster.run(0.01)
    ids = [cluster.update(leader.id, b"%d" % number) for number in range(8)]
    cluster.run(1.0)
    assert leader.running.dropped["too many requests during a transfer"] == 3
    assert [cluster.result(each) is None for each in ids] == [False] * 5 + [True] * 3


def test_holds_streams_and_membership_changes() -> None:
    cluster, (leader, target, *_) = ready()
    cluster.transfer(target.id)
    cluster.run(0.001)
    change = cluster.request_change(leader.id, [leader.id, target.id], new_request_id(cluster.wall))
    cluster.request(leader.id, b"\5", Protocols.REQUEST_ENTRIES.encode_request(b"<", SECRET, 0))
    cluster.run(0.2)
    assert cluster.change_result(change) == (0, target.id)
    assert Protocols.REQUEST_ENTRIES.decode_response(cluster.client_replies[b"\5"][-1])[:2] == (0, target.id)


def test_leader_reports_configuration_while_it_holds_updates() -> None:
    cluster, (leader, target, *_) = ready()
    cluster.crash(target.id)
    cluster.transfer(target.id)
    cluster.run_until(lambda: leader.running.clients.is_holding)
    cluster.request(leader.id, b"\1", [REQUEST_CONFIG, SECRET])
    cluster.run_until(lambda: b"\1" in cluster.client_replies)
    assert leader.running.clients.is_holding
