"""Peers of two clusters that connect by mistake stay isolated and log a warning."""

from __future__ import annotations

import logging

import pytest

from support.virtual.virtual_cluster import SECRET, Follower, VirtualCluster, append, entry, settled, started
from zmqraft.constants import CAPABILITIES, PING, REQUEST_VOTE
from zmqraft.protocol import EntryType, LogEntry, Protocols, encode_json
from zmqraft.server.engine.peers.identities import routing_id


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def write_to(cluster: VirtualCluster, peer_id: str, value: bytes) -> None:
    request_id = cluster.update(peer_id, value)
    cluster.run_until(lambda: cluster.committed(request_id) is not None)


def test_peers_join_single_node_cluster() -> None:
    cluster = VirtualCluster(3, is_bootstrapped=False)
    cluster.peers["1"].configured = ["1"]
    cluster.start()
    cluster.commit(b"first")
    cluster.run(10.0)
    assert [(peer.members, peer.data) for peer in cluster.alive] == [("1", [b"first"])] * 3


def test_isolates_member_with_data_of_other_cluster(caplog: pytest.LogCaptureFixture) -> None:
    cluster, other = (VirtualCluster(3, seed, is_bootstrapped=False) for seed in (1, 2))
    for each in (cluster, other):
        each.start()
        for number in range(5):
            each.commit(b"%d of %d" % (number, each is cluster))
        each.run(1.0)
    follower = next(peer for peer in cluster.peers.values() if peer.role == "follower" and peer.id in other.peers)
    swapped = other.peers[follower.id]
    cluster.crash(follower.id)
    other.crash(follower.id)
    follower.log, follower.persistence = swapped.log, swapped.persistence
    before = follower.entries()
    cluster.run(1.0)
    cluster.start(follower.id)
    cluster.commit(b"without it")
    cluster.run(5.0)
    assert follower.entries() == before
    assert follower.failure is None
    assert cluster.leader().role == "leader"
    assert any("another cluster" in message for message in warnings(caplog))


def test_joining_peer_persists_cluster_id() -> None:
    cluster = VirtualCluster(3, is_bootstrapped=False)
    four = cluster.add("4", "123")
    cluster.start()
    cluster.commit(b"first")
    cluster.change("1234")
    cluster.run_until(lambda: four.role == "follower")
    cluster.crash("4")
    cluster.start("4")
    last = cluster.commit(b"second")
    cluster.run_until(lambda: four.running.last_applied >= last)
    ids = [peer.persistence.cluster_id for peer in cluster.peers.values()]
    assert len(set(ids)) == 1
    assert ids[0]


def test_learner_copies_from_one_cluster_only() -> None:
    """The configuration of peer 4 lists peer 1, which leads its own cluster, and peers 2 and 3 of another cluster."""
    cluster = VirtualCluster(3, is_bootstrapped=False)
    four = cluster.add("4", "123")
    cluster.peers["1"].configured = ["1"]
    cluster.peers["2"].configured = cluster.peers["3"].configured = ["2", "3"]
    cluster.start("1", "2", "3")
    cluster.run_until(lambda: len(cluster.leaders) == 2)
    for leader in cluster.leaders:
        for number in range(3):
            write_to(cluster, leader.id, b"%d of %s" % (number, leader.id.encode()))
    cluster.start("4")
    cluster.run_until(lambda: len(four.data) == 3)
    source = next(peer for peer in cluster.leaders if peer.data == four.data)
    other = next(peer for peer in cluster.leaders if peer is not source)
    write_to(cluster, other.id, b"more")
    source_ids = "1" if source.id == "1" else "23"
    cluster.crash(*source_ids)
    cluster.run(30.0)
    assert [value[-1:] for value in four.data] == [source.id.encode()] * 3


def test_zmq_raft_data_matches_any_cluster(caplog: pytest.LogCaptureFixture) -> None:
    """In a rolling migration from zmq-raft, each peer may start with a different configuration."""
    cluster, _ = settled(is_bootstrapped=False)
    cluster.crash("1", "2", "3")
    for peer_id in "12":
        cluster.peers[peer_id].persistence.cluster_id = cluster.peers[peer_id].persistence.admission = None
    cluster.start()
    last = cluster.commit(b"second")
    cluster.run_until(lambda: all(peer.running.last_applied >= last for peer in cluster.peers.values()))
    assert not [message for message in warnings(caplog) if "another cluster" in message]


def test_rejects_same_leader_id_from_other_cluster() -> None:
    """Two clusters use the same ids and the same secret, and one has a wrong url in its configuration."""
    cluster, (leader, follower, _) = settled(is_bootstrapped=False)
    before = follower.entries()
    capabilities = Protocols.CAPABILITIES.encode_request(CAPABILITIES, SECRET, leader.id, b"another run")
    request = append(leader.term, 1, leader.term, 1, leader=leader.id)
    vote = Protocols.PRE_VOTE.encode_request(b"?", SECRET, leader.id, 50, 99, 50, False, b"another run")
    for frames in (capabilities, request, vote, request):
        cluster.request(follower.id, b"\7", frames, routing_id(bytes(8), follower.id, "ab" * 8))
    cluster.run(0.01)
    assert follower.running.dropped["wrong cluster"] == 4
    assert (follower.entries(), follower.term) == (before, leader.term)
    last = cluster.commit(b"second")
    cluster.run_until(lambda: follower.running.last_applied >= last)
    assert cluster.leader() is leader


def test_follower_belongs_to_the_cluster_whose_entries_it_commits() -> None:
    """Initial members with different peer lists disagree on the cluster id until then."""
    follower = Follower()
    leader = routing_id(bytes(8), "1", "ab" * 8)
    foreign_leader = routing_id(bytes(8), "1", follower.cluster.cluster_id)
    appends = [(leader, 1, b"first"), (foreign_leader, 2, b"foreign"), (leader, 2, b"second")]
    for identity, index, data in appends:
        request = append(1, index - 1, index - 1, index, entry(index, 1, data))
        follower.cluster.inject("1", index, request, identity)
        follower.cluster.run(0.01)
    assert follower.peer.data == [b"first", b"second"]


@pytest.mark.parametrize(("arguments", "sender"), [([], "a client"), ([b"2"], "peer '2'")], ids=["short", "with id"])
def test_warns_of_wrong_secret(arguments: list[bytes], sender: str, caplog: pytest.LogCaptureFixture) -> None:
    follower = Follower()
    assert follower.send([REQUEST_VOTE, b"wrong", *arguments]) is None
    assert follower.peer.failure is None
    assert f"ignoring {sender}, which has a wrong secret" in caplog.text


def test_leader_ignores_pings_from_former_member() -> None:
    """After ``zmqraft data recover``, a response would raise the old members to the survivor's term."""
    cluster, _ = started(1)
    cluster.commit(b"first")
    ping = Protocols.PING.encode_request(PING, SECRET, "2", 0, 1)
    cluster.request("1", b"\7", ping, routing_id(bytes(8), "1", ""))
    cluster.run(0.1)
    assert b"\7" not in cluster.client_replies


@pytest.mark.parametrize("candidate_id", ["", "a\0", "é" * (2**19 + 1)], ids=["empty", "null", "long"])
def test_drops_vote_request_with_invalid_id(candidate_id: str) -> None:
    """A zmqraft peer may campaign before the voter knows of its membership, and the voter must store its id."""
    follower, identity = Follower(1), routing_id(bytes(8), "1", "")
    follower.send(Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, candidate_id, 1, 9, 1), 1, identity)
    assert (follower.peer.persistence.voted_for, follower.peer.running.dropped.total()) == (None, 1)
    follower.send(Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, "new", 1, 9, 1), 2, identity)
    assert follower.peer.persistence.voted_for == "new"


@pytest.mark.parametrize("peer", [("a\0", "tcp://127.0.0.1:9"), ("a", "tcp://127.0.0.1:9\0")])
def test_drops_configuration_that_cannot_be_stored(peer: tuple[str, str]) -> None:
    follower = Follower(1)
    change = LogEntry(2, 1, EntryType.CONFIG, bytes(12), encode_json([peer]))
    assert follower.send(append(1, 1, 1, 2, change.to_bytes())) is None
    assert (follower.peer.log.last_index, follower.peer.running.dropped.total()) == (1, 1)
