"""Learner edge cases: after ``zmqraft data recover``, during a leadership transfer, and with malformed reports."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import Peer, VirtualCluster, settled, url_of
from zmqraft.constants import APPEND_ENTRIES, ENTRIES_NOT_LEADER
from zmqraft.protocol import EntryType, LogEntry, Protocols, decode_uint, encode_json, new_request_id
from zmqraft.server.engine.peers.admission import Admission


def replace_disk(peer: Peer) -> None:
    peer.cluster.crash(peer.id)
    peer.wipe()
    peer.start()
    peer.cluster.run(5.0)


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "compacts"), [(0, False), (2, False), (5, True), (9, False)])
def test_joins_after_recover_only_if_log_matches(lost: int, compacts: bool) -> None:
    """The learner has copied entries that the survivor lacks. The survivor then appends five others."""
    cluster, (leader, learner, survivor, *others) = settled(5, is_bootstrapped=False)
    cluster.crash(survivor.id)
    for _ in range(lost):
        cluster.commit(b"lost")
    # Under a zmq-raft leader, its admission waits for the survivor.
    cluster.zmq_raft_ids = {leader.id}
    replace_disk(learner)
    cluster.crash(leader.id, *(peer.id for peer in others))
    alone = encode_json([[survivor.id, url_of(survivor.id)]])
    term = survivor.log.last_term + 1000
    entry = LogEntry(survivor.log.last_index + 1, term, EntryType.CONFIG, new_request_id(cluster.wall), alone)
    survivor.put_log([entry], term)
    cluster.partition()
    survivor.start()
    for _ in range(3):
        cluster.commit(b"new")
    if compacts:
        survivor.compact(learner.log.last_index)
    cluster.heal()
    cluster.run(10.0)
    if lost:
        assert (learner.role, survivor.members) == ("client", survivor.id)
        assert "move the data directory away" in learner.running.status(cluster.now)["admission"]["message"]
        replace_disk(learner)
    assert (learner.role, learner.applied) == ("follower", survivor.applied)


def test_member_ignores_its_former_source() -> None:
    cluster, (leader, member, _) = settled(3, is_bootstrapped=False)
    replace_disk(member)
    assert member.role == "follower"
    engine = member.running
    response = Protocols.REQUEST_ENTRIES.encode_response(ENTRIES_NOT_LEADER, "forged", 0, [])
    engine.receive_reply(leader.id, [engine._catch_up._attempt.stream_id, *response], cluster.now)
    assert engine.raft.leader_hint != "forged"
    assert not engine.dropped["malformed reply"]


def test_unadmitted_member_does_not_block_transfer() -> None:
    cluster, (leader, down, *_, wiped) = settled(5, is_bootstrapped=False)
    cluster.crash(down.id)
    wiped.send = lambda actions: None
    replace_disk(wiped)
    cluster.transfer(None)
    cluster.run(0.1)
    assert cluster.leader() is not leader


@pytest.mark.parametrize(
    ("valid", "invalid"), [(b'"incarnation":"', rb'"incarnation":"\ud800'), (b'"removed":[', rb'"removed":["\ud800"')]
)
def test_drops_report_with_lone_surrogate(valid: bytes, invalid: bytes) -> None:
    cluster = VirtualCluster(3, is_bootstrapped=False)
    cluster.change_reply = lambda _, frames: [frame.replace(valid, invalid) for frame in frames]
    cluster.start()
    cluster.run(1.0)
    for peer in cluster.peers.values():
        assert peer.running.dropped["malformed reply"]
        assert not peer.running.raft.removed


def test_writes_do_not_starve_membership_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new peer keeps copying, but is not admitted."""
    cluster, (leader, *_) = settled(3, is_bootstrapped=False)
    monkeypatch.setattr(Admission, "decide", lambda *_: None)
    cluster.add("4", "123").start()
    request_id = cluster.request_change(leader.id, "1234")
    for _ in range(20):
        cluster.commit(b"more")
        cluster.run(0.2)
    assert cluster.changed(request_id)


def test_change_waits_for_member_that_never_responded() -> None:
    """If the member has no data, a quorum that depends on it would never elect the leader needed to admit it."""
    cluster, (leader, _) = settled(2, is_bootstrapped=False)
    new = cluster.add("3", "12")
    cluster.change("123")
    request_id = cluster.request_change(leader.id, [leader.id, new.id])
    cluster.run(2.0)
    new.start()
    cluster.run_until(lambda: cluster.changed(request_id))


def test_message_ids_continue_when_member_is_added_again() -> None:
    """The connection may outlive the membership, and a late response would then acknowledge other entries."""
    cluster, (leader, other, returning) = settled(3, is_bootstrapped=False)
    cluster.change([leader.id, other.id])
    cluster.run(2.0)
    cluster.change("123")
    cluster.commit(b"again")
    ids = [
        decode_uint(frames[0])
        for source, target, frames in cluster.sent
        if (source, target, frames[1]) == (leader.id, returning.id, APPEND_ENTRIES)
    ]
    assert ids == sorted(ids)


def test_non_member_says_so_once(caplog: pytest.LogCaptureFixture) -> None:
    cluster, _ = settled(3)
    cluster.add("4", "123").start()
    cluster.run(10.0)
    assert [message[:2] for message in caplog.messages if "is not a member" in message] == ["4:"]
