"""Snapshot transfer to followers that need compacted entries (Raft paper, §7; tests/faults.md, "Snapshots")."""

from __future__ import annotations

import math

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, entry, url_of
from zmqraft import constants
from zmqraft.constants import ENTRIES_PROBE
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import InvariantError
from zmqraft.protocol import Protocols, encode_json
from zmqraft.protocol.entries_flow import EntriesFlow
from zmqraft.server.engine.peers.snapshot_transfer import Chunk, OutgoingSnapshot
from zmqraft.storage import MemorySnapshot


def peers_of(cluster: VirtualCluster) -> tuple[Peer, Peer, Peer]:
    """Return the leader, a follower, and the other follower."""
    leader = cluster.leader()
    one, other = (peer for peer in cluster.peers.values() if peer is not leader)
    return leader, one, other


def advance(cluster: VirtualCluster, count: int) -> int:
    return max(cluster.commit(b"update %d" % number) for number in range(count))


def compact_all(cluster: VirtualCluster, *peers: Peer, index: int) -> None:
    cluster.run_until(lambda: all(peer.running.last_applied >= index for peer in peers))
    for peer in peers:
        peer.compact(index)


def fallen_behind(cluster: VirtualCluster, count: int = 20) -> tuple[Peer, Peer, Peer]:
    """Stop one of three peers, and compact the others beyond its last entry. Return it last."""
    cluster.start()
    advance(cluster, 3)
    leader, other, behind = peers_of(cluster)
    cluster.run_until(lambda: behind.running.last_applied == leader.running.last_applied)
    cluster.crash(behind.id)
    index = advance(cluster, count)
    compact_all(cluster, leader, other, index=index - 5)
    return leader, other, behind


def check_same(cluster: VirtualCluster) -> None:
    peers = list(cluster.peers.values())
    cluster.run_until(lambda: len({peer.running.last_applied for peer in peers}) == 1, 10.0)
    assert all(peer.applied == peers[0].applied for peer in peers)
    assert [peer.failure for peer in peers] == [None] * len(peers)


def chunks_to(cluster: VirtualCluster, peer_id: str) -> list[list[bytes]]:
    types = (constants.INSTALL_SNAPSHOT, constants.EXTENDED_INSTALL_SNAPSHOT)
    return [frames for _, target, frames in cluster.sent if target == peer_id and frames[1] in types]


def context_only_chunk(context: bytes) -> list[bytes]:
    values = ("2", 1, 9, 1, 0, len(context), context, len(context))
    return Protocols.EXTENDED_INSTALL_SNAPSHOT.encode_request(constants.EXTENDED_INSTALL_SNAPSHOT, SECRET, *values)


def with_small_chunks(**settings: object) -> VirtualCluster:
    """Return a cluster whose peers send snapshots in chunks of 64 bytes."""
    cluster = VirtualCluster(3, peer_msg_data_size=64, **settings)
    cluster.limits.append_size_max = 64
    return cluster


def test_lagging_follower_installs_snapshot() -> None:
    cluster = with_small_chunks()
    leader, _, behind = fallen_behind(cluster)
    cluster.start(behind.id)
    advance(cluster, 10)
    check_same(cluster)
    assert behind.log.snapshot.index == leader.log.snapshot.index
    assert len(chunks_to(cluster, behind.id)) > 10
    # The same holds after a restart.
    cluster.crash(behind.id)
    cluster.start(behind.id)
    check_same(cluster)


def test_zmq_raft_follower_gets_snapshot_without_context() -> None:
    cluster = with_small_chunks()
    cluster.zmq_raft_ids = {"1", "2", "3"}
    leader, _, behind = fallen_behind(cluster)
    cluster.start(behind.id)
    check_same(cluster)
    chunks = chunks_to(cluster, behind.id)
    assert {frames[1] for frames in chunks} == {constants.INSTALL_SNAPSHOT}
    data = b"".join(frames[9] for frames in chunks)
    assert data == leader.log.snapshot.read(0, leader.log.snapshot.size) == behind.log.snapshot.read(0, 1 << 30)
    # The snapshot had no request ids, so the peer rejects older requests as possible duplicates.
    assert behind.log.requests_expired_until >= cluster.wall - 60


def test_peer_added_again_before_transfer_starts() -> None:
    """The leader removes the peer and adds it again while it waits for the peer's Capabilities.

    The deadline of that wait must go with the old peer's state, or the leader's thread would spin.
    """
    cluster = VirtualCluster(3)
    cluster.zmq_raft_ids = {"1", "2", "3"}
    leader, other, behind = fallen_behind(cluster)
    cluster.start(behind.id)
    cluster.run_until(lambda: leader.running.outbound.peers[behind.id].snapshot_at < math.inf)
    cluster.cut = {(leader.id, behind.id), (behind.id, leader.id)}
    cluster.change([leader.id, other.id])
    assert behind.id in leader.running.raft.departing_peers
    cluster.change("123")
    assert behind.id not in leader.running.raft.departing_peers
    cluster.run(1.0)
    cluster.heal()
    check_same(cluster)


@pytest.mark.parametrize("seconds", [0.3, 5.0])
def test_transfer_completes_after_lost_replies(seconds: float) -> None:
    """The leader resumes at the follower's offset, also if replies are lost until it restarts the transfer."""
    timeouts = {"election_timeout_min": 10.0, "election_timeout_max": 20.0}
    cluster = with_small_chunks(**timeouts)
    leader, _, behind = fallen_behind(cluster)
    cluster.start(behind.id)
    outbound = leader.running.outbound

    def is_partly_sent() -> bool:
        receiver = outbound.peers[behind.id]
        return receiver.snapshot is not None and receiver.snapshot._acknowledged > 64 and len(receiver.outstanding) == 2

    cluster.run_until(is_partly_sent)
    cluster.cut = {(behind.id, leader.id)}
    cluster.run(seconds)
    cluster.heal()
    check_same(cluster)


def test_duplicate_chunk_is_idempotent() -> None:
    """See tests/faults.md, row 24."""
    cluster = with_small_chunks()
    _, _, behind = fallen_behind(cluster)
    deliver = cluster.deliver
    seen = []

    def twice(source: str, target: str, frames: list[bytes]) -> None:
        deliver(source, target, frames)
        if frames[1] == constants.EXTENDED_INSTALL_SNAPSHOT:
            seen.append(frames)
            deliver(source, target, frames)

    cluster.deliver = twice  # type: ignore[method-assign]
    cluster.start(behind.id)
    check_same(cluster)
    assert len(seen) > 10
    # Retransmit the last chunk long after the installation.
    cluster.request(behind.id, b"\7\7\7", seen[-1][1:])
    cluster.run(0.1)
    check_same(cluster)


def test_new_leader_restarts_transfer() -> None:
    """The bytes of its snapshot may differ (tests/faults.md, row W5)."""
    cluster = with_small_chunks()
    leader, other, behind = fallen_behind(cluster, 60)
    cluster.start(behind.id)
    cluster.run_until(lambda: len(chunks_to(cluster, behind.id)) > 5)
    before = len(chunks_to(cluster, behind.id))
    cluster.crash(leader.id)
    cluster.run_until(lambda: other.role == "leader")
    cluster.run_until(lambda: len(chunks_to(cluster, behind.id)) > before)

    def request(frames: list[bytes]) -> list[object]:
        is_extended = frames[1] == constants.EXTENDED_INSTALL_SNAPSHOT
        protocol = Protocols.EXTENDED_INSTALL_SNAPSHOT if is_extended else Protocols.INSTALL_SNAPSHOT
        return list(protocol.decode_request(frames[1:]))

    first = request(chunks_to(cluster, behind.id)[before])
    assert first[2:4] == [other.id, other.term]
    assert first[6] == 0
    cluster.start(leader.id)
    advance(cluster, 3)
    check_same(cluster)
    # A zmqraft follower discards another leader's chunks by itself, so the leader never fakes the size.
    sizes = {(frames[1], request(frames)[7]) for frames in chunks_to(cluster, behind.id)[before:]}
    assert len(sizes) == len({message_type for message_type, _ in sizes})


def test_ignores_stale_snapshot() -> None:
    """A snapshot at or below the commit index is acknowledged but not installed (tests/faults.md, row W4)."""
    cluster = VirtualCluster(3)
    cluster.start()
    advance(cluster, 10)
    leader, one, _ = peers_of(cluster)
    cluster.run_until(lambda: one.running.last_applied >= 10)
    one.compact(8)
    numbers = (leader.term, 5, leader.log.term_at(5), 0, 100)
    request = Protocols.INSTALL_SNAPSHOT.encode_request(b"$", SECRET, leader.id, *numbers, b"x" * 50)
    cluster.request(one.id, b"\7", request)
    cluster.run(0.01)
    (reply,) = cluster.client_replies[b"\7"]
    assert Protocols.INSTALL_SNAPSHOT.decode_response(reply) == (leader.term, None)
    # A zmqraft leader gets the end offset, which ends the transfer.
    extended = Protocols.EXTENDED_INSTALL_SNAPSHOT.encode_request(
        constants.EXTENDED_INSTALL_SNAPSHOT, SECRET, leader.id, *numbers, b"x" * 50, 0
    )
    cluster.request(one.id, b"\10", extended)
    cluster.run(0.01)
    (reply,) = cluster.client_replies[b"\10"]
    assert Protocols.INSTALL_SNAPSHOT.decode_response(reply) == (leader.term, 100)
    assert (one.log.first_index, one.log.snapshot.index) == (9, 8)
    advance(cluster, 3)
    check_same(cluster)


@pytest.mark.parametrize("term", [1, 2])
def test_snapshot_replaces_conflicting_log(term: int) -> None:
    """A leader sends its snapshot to a follower whose log conflicts below the leader's first index.

    That log has entries of another leader, also above the snapshot's index (tests/faults.md, row 23).
    """
    cluster = VirtualCluster(3)
    cluster.peers["1"].set_log(*[1] * 3, *[3] * 30)
    cluster.peers["2"].put_log(cluster.peers["1"].entries(), 3)
    cluster.peers["3"].set_log(*[1] * 3, *[term] * 40, term=2)
    cluster.start("1", "2")
    leader = cluster.leader()
    advance(cluster, 2)
    compact_all(cluster, cluster.peers["1"], cluster.peers["2"], index=30)
    cluster.start("3")
    check_same(cluster)
    three = cluster.peers["3"]
    assert (three.log.snapshot.index, three.log.snapshot.term) == (30, 3)
    assert three.running.raft.commit_index == leader.running.raft.commit_index


def test_snapshot_carries_configuration() -> None:
    """Without the configuration, a peer that missed a change would campaign with its old quorum.

    See tests/faults.md, rows 25 and W6.
    """
    cluster = VirtualCluster(3)
    for peer_id in "45":
        cluster.add(peer_id, "123")
    cluster.start()
    advance(cluster, 3)
    leader = cluster.leader()
    behind, other = (peer for peer in cluster.peers.values() if peer is not leader and peer.id in "123")
    cluster.crash(behind.id)
    cluster.change("12345")
    index = advance(cluster, 10)
    compact_all(cluster, leader, other, cluster.peers["4"], cluster.peers["5"], index=index)
    cluster.start(behind.id)
    cluster.run_until(lambda: behind.log.snapshot.index == index)
    assert behind.members == "12345"
    # With the new configuration, these two are not a majority.
    cluster.crash(behind.id)
    cluster.start(behind.id)
    cluster.partition([behind.id, other.id], [leader.id, "4", "5"])
    cluster.run(5.0)
    assert behind.members == "12345"
    assert "leader" not in (behind.role, other.role)
    cluster.heal()
    cluster.commit(b"after")
    check_same(cluster)


def test_campaigns_only_with_confirmed_configuration() -> None:
    """Snapshots from zmq-raft leaders have no configuration (tests/faults.md, row W6)."""
    cluster = VirtualCluster(3)
    cluster.zmq_raft_ids = {"1", "2", "3"}
    leader, other, behind = fallen_behind(cluster)
    cluster.start(behind.id)
    cluster.run_until(lambda: behind.log.snapshot.index > 0)
    assert not behind.running.raft.is_configuration_known
    cluster.crash(behind.id)
    cluster.crash(leader.id, other.id)
    cluster.start(behind.id)
    cluster.run(5.0)
    assert (behind.role, behind.members) == ("follower", "123")
    cluster.start(leader.id, other.id)
    cluster.run_until(lambda: behind.running.raft.is_configuration_known)
    cluster.crash(leader.id)
    cluster.commit(b"after")
    cluster.start(leader.id)
    check_same(cluster)


def test_outdated_configuration_stays_unconfirmed() -> None:
    cluster = VirtualCluster(3)
    cluster.add("4", "123")
    cluster.zmq_raft_ids = {"1", "2", "3", "4"}
    cluster.start()
    advance(cluster, 3)
    leader = cluster.leader()
    behind, other = (peer for peer in cluster.peers.values() if peer is not leader and peer.id in "123")
    cluster.crash(behind.id)
    cluster.change("1234")
    index = advance(cluster, 3)
    compact_all(cluster, leader, other, cluster.peers["4"], index=index)
    cluster.start(behind.id)
    cluster.run_until(lambda: behind.log.snapshot.index == index)
    cluster.run(5.0)
    assert not behind.running.raft.is_configuration_known
    cluster.change("123")
    cluster.run_until(lambda: behind.running.raft.is_configuration_known)
    assert behind.members == "123"


def test_own_snapshot_keeps_a_change_that_a_zmq_raft_snapshot_has_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The snapshot from zmq-raft has no configuration, and the change is no longer in the log."""
    monkeypatch.setattr("support.virtual.virtual_cluster._Machine.snapshot", lambda _: b"state")
    cluster = VirtualCluster(3)
    behind = cluster.add("4", "123")
    cluster.zmq_raft_ids = {"1", "2", "3", "4"}
    cluster.start()
    cluster.change("1234")
    check_same(cluster)
    cluster.partition("123")
    others = [cluster.peers[peer_id] for peer_id in "123"]
    index = advance(cluster, 3)
    compact_all(cluster, *others, index=index)
    cluster.heal()
    cluster.run_until(lambda: behind.log.snapshot.index == index and behind.running.raft.is_configuration_known)
    advance(cluster, 1)
    check_same(cluster)

    monkeypatch.setattr(type(behind.running), "zmq_raft_members", lambda _: [])
    compaction = behind.host.compactor.request(force=False, install=False)
    cluster.run_until(compaction.done)
    assert compaction.result() > index
    cluster.crash(behind.id)
    cluster.start(behind.id)
    assert behind.members == "1234"


@pytest.mark.parametrize("has_next_change", [False, True])
def test_guessed_members_never_reach_a_snapshot(monkeypatch: pytest.MonkeyPatch, has_next_change: bool) -> None:
    """The peer misses a change, and writes a snapshot. Only the next change can tell it who the members were."""
    monkeypatch.setattr("support.virtual.virtual_cluster._Machine.snapshot", lambda _: b"state")
    cluster = VirtualCluster(3)
    cluster.add("4", "123")
    cluster.add("5", "123")
    cluster.zmq_raft_ids = set("12345")
    cluster.start()
    cluster.change("1234")
    cluster.run(1.0)
    leader = cluster.leader()
    behind = next(peer for peer in cluster.peers.values() if peer is not leader)
    cluster.crash(behind.id)
    cluster.change("12345")
    index = advance(cluster, 3)
    compact_all(cluster, *(peer for peer in cluster.peers.values() if peer is not behind), index=index)
    cluster.start(behind.id)
    index = advance(cluster, 1)
    cluster.run_until(lambda: behind.running.last_applied == index)
    assert behind.members != "12345"
    members = None
    if has_next_change:
        members = leader.running.raft.configuration.to_value()
        cluster.change("1235")
        cluster.run_until(lambda: behind.members == "1235")

    monkeypatch.setattr(type(behind.running), "zmq_raft_members", lambda _: [])
    monkeypatch.setattr(behind.host, "capture_snapshot", lambda on_captured: on_captured(index, b"state"))
    compaction = behind.host.compactor.request(force=True, install=False)
    cluster.run_until(compaction.done)
    assert compaction.result() == index
    assert behind.log.snapshot.context.peers == members


def test_joint_configuration_stays_unconfirmed() -> None:
    """The configuration after it may have the same peers, so a list of peers confirms neither."""
    cluster = VirtualCluster(3)
    cluster.start()
    leader, one, _ = peers_of(cluster)
    cluster.run(1.0)
    raft = one.running.raft
    peers, urls = raft.configuration.peers, raft.configuration.urls
    joint = ClusterConfiguration(peers[:2]).joint_with(peers)
    raft.configurations.append([(raft.log.last_index, joint)])
    raft.is_configuration_known = False
    assert raft.configuration.urls == urls
    raft.confirm_configuration(leader.id, urls)
    assert not raft.is_configuration_known
    raft.configurations.append([(raft.log.last_index + 1, joint.final)])
    raft.confirm_configuration(leader.id, urls)
    assert raft.is_configuration_known


def test_snapshot_carries_request_ids() -> None:
    """A leader that has an update only in its snapshot must still detect a retry (tests/faults.md, row 42)."""
    cluster = VirtualCluster(3)
    cluster.start()
    leader, other, behind = peers_of(cluster)
    cluster.run_until(lambda: behind.running.raft.commit_index > 0)
    cluster.crash(behind.id)
    request_id = cluster.update(leader.id, b"once")
    cluster.run_until(lambda: cluster.committed(request_id))
    index = cluster.committed(request_id)
    last = advance(cluster, 10)
    compact_all(cluster, leader, other, index=last)
    cluster.start(behind.id)
    cluster.run_until(lambda: behind.log.snapshot.index == last)
    cluster.transfer(behind.id)
    cluster.run_until(lambda: behind.role == "leader")
    cluster.commit(b"its term")
    cluster.client_replies.clear()
    cluster.update(behind.id, b"once", request_id)
    cluster.run_until(lambda: cluster.result(request_id))
    assert cluster.committed(request_id) == index
    assert [entry.data for entry in behind.applied].count(b"once") == 1


def test_installs_empty_snapshot() -> None:
    cluster = VirtualCluster(2)
    follower = cluster.peers["1"]
    follower.set_log(1)
    cluster.start("1")
    request = Protocols.INSTALL_SNAPSHOT.encode_request(b"$", SECRET, "2", 1, 9, 1, 0, 0, b"")
    cluster.request("1", b"\7", request)
    cluster.run(0.01)
    (reply,) = cluster.client_replies[b"\7"]
    assert Protocols.INSTALL_SNAPSHOT.decode_response(reply) == (1, None)
    assert (follower.log.first_index, follower.log.last_index, follower.running.last_applied) == (10, 9, 9)


@pytest.mark.parametrize(
    "numbers",
    [(1, 0, 1, 0, 10), (1, 9, 0, 0, 10), (1, 9, 2, 0, 10), (1, 9, 1, 8, 10), (2**53 - 1, 9, 1, 0, 10)],
    ids=["index 0", "term 0", "term above the leader's", "beyond the end", "term too high"],
)
def test_drops_invalid_chunk(numbers: tuple[int, int, int, int, int]) -> None:
    term, index, index_term, offset, size = numbers
    cluster = VirtualCluster(2)
    cluster.start("1")
    request = Protocols.INSTALL_SNAPSHOT.encode_request(
        b"$", SECRET, "2", term, index, index_term, offset, size, b"xxx"
    )
    cluster.request("1", b"\7", request)
    cluster.run(0.01)
    assert b"\7" not in cluster.client_replies
    assert cluster.peers["1"].running.dropped["malformed message"] == 1


@pytest.mark.parametrize("context", [b"CONF", b"CONF\xff\xff\xff\xff", b"CONF\4\0\0\0\xc1\xc1\xc1\xc1"], ids=repr)
def test_drops_malformed_context(context: bytes) -> None:
    cluster = VirtualCluster(2)
    cluster.start("1")
    cluster.request("1", b"\7", context_only_chunk(context))
    cluster.run(0.01)
    assert b"\7" not in cluster.client_replies
    assert cluster.peers["1"].running.dropped["malformed message"] == 1
    assert cluster.peers["1"].log.snapshot.index == 0


def test_unexpected_chunk_returns_resume_offset() -> None:
    cluster = VirtualCluster(2)
    cluster.start("1")

    def send(message_id: bytes, offset: int, data: bytes, size: int = 10) -> tuple[object, ...]:
        request = Protocols.INSTALL_SNAPSHOT.encode_request(b"$", SECRET, "2", 1, 9, 1, offset, size, data)
        cluster.request("1", message_id, request)
        cluster.run(0.01)
        return Protocols.INSTALL_SNAPSHOT.decode_response(cluster.client_replies[message_id][-1])

    assert send(b"\1", 4, b"4567") == (1, 0)
    assert send(b"\2", 0, b"0123") == (1, None)
    assert send(b"\3", 8, b"89") == (1, 4)
    assert send(b"\4", 4, b"45", 11) == (1, 0)
    assert send(b"\5", 0, b"0123456789") == (1, None)
    assert cluster.peers["1"].log.snapshot.read(0, 100) == b"0123456789"


def test_snapshot_that_excludes_peer_makes_it_learner() -> None:
    cluster = VirtualCluster(3)
    cluster.start("1")
    one = cluster.peers["1"]
    peers = [["2", url_of("2")], ["3", url_of("3")]]
    data = encode_json({"index": 5, "peers": peers})
    context = b"CONF" + len(data).to_bytes(4, "little") + data + bytes(-len(data) % 4)
    cluster.request("1", b"\7", context_only_chunk(context))
    cluster.run(0.01)
    assert (one.role, one.members) == ("client", "23")
    cluster.request("1", b"\10", append(1, 9, 1, 10, entry(10, 1)))
    cluster.run(0.01)
    assert one.running.last_applied == 10


class TestOutgoing:
    """The leader side, with replies that were observed from zmq-raft peers."""

    def offsets(self, replies: list[int | None], *, is_extended: bool = False) -> list[tuple[int, int, bytes]]:
        """Return offset, size and data of each chunk, until the transfer completes or the replies run out."""
        outgoing = OutgoingSnapshot(MemorySnapshot(9, 1, b"0123456789"), is_extended=is_extended)
        protocol = Protocols.EXTENDED_INSTALL_SNAPSHOT if is_extended else Protocols.INSTALL_SNAPSHOT
        sent = []
        for reply in replies:
            sent.append(protocol.decode_request(outgoing.next_chunk(4, SECRET, "2", 1))[6:9])
            if outgoing.acknowledge(1, reply):
                assert reply is replies[-1]
                break
        return sent

    def test_reply_without_offset_advances(self) -> None:
        assert self.offsets([None] * 3) == [(0, 10, b"0123"), (4, 10, b"4567"), (8, 10, b"89")]

    def test_lower_offset_rewinds(self) -> None:
        assert [chunk[0] for chunk in self.offsets([None, 4, None, 4, None, None])] == [0, 4, 4, 8, 4, 8]

    def test_end_offset_completes_transfer(self) -> None:
        assert [chunk[0] for chunk in self.offsets([None, None, 10])] == [0, 4, 8]
        assert [chunk[0] for chunk in self.offsets([10], is_extended=True)] == [0]

    def test_resets_partial_transfer_of_other_leader(self) -> None:
        """A zmq-raft peer with 8 bytes from another leader keeps replying with offset 8 to a chunk at offset 0.

        See tests/faults.md, row W5.
        """
        sent = self.offsets([8, None, None, None, None])
        assert sent == [(0, 10, b"0123"), (0, 11, b"0"), (0, 10, b"0123"), (4, 10, b"4567"), (8, 10, b"89")]

    def transfer(self, count: int) -> OutgoingSnapshot:
        """Return a snapshot of five chunks for a zmqraft follower, with ``count`` of them in flight."""
        outgoing = OutgoingSnapshot(MemorySnapshot(9, 1, bytes(20)), is_extended=True)
        for _ in range(count):
            outgoing.next_chunk(4, SECRET, "2", 1)
        return outgoing

    def next_offset(self, outgoing: OutgoingSnapshot) -> int:
        return int(Protocols.EXTENDED_INSTALL_SNAPSHOT.decode_request(outgoing.next_chunk(4, SECRET, "2", 1))[6])

    def test_pipelines_two_chunks(self) -> None:
        outgoing = self.transfer(2)
        assert not outgoing.acknowledge(1, 4)
        assert self.next_offset(outgoing) == 8
        assert not outgoing.acknowledge(2, 12)
        assert not outgoing.is_in_flight
        assert self.next_offset(outgoing) == 12

    def test_lost_chunk_invalidates_later_chunks(self) -> None:
        """The reply to the second chunk shows that the first was lost."""
        outgoing = self.transfer(2)
        assert not outgoing.acknowledge(2, 0)
        assert self.next_offset(outgoing) == 0
        outgoing = self.transfer(3)
        assert not outgoing.acknowledge(1, 4)
        assert not outgoing.acknowledge(1, 4)
        assert not outgoing.is_in_flight
        assert self.next_offset(outgoing) == 4

    def test_resumes_at_acknowledged_offset_after_loss(self) -> None:
        outgoing = self.transfer(3)
        outgoing.acknowledge(1, None)
        outgoing.rewind()
        assert self.next_offset(outgoing) == 4

    def test_excess_acknowledgement_violates_invariant(self) -> None:
        for count in (0, 3):
            with pytest.raises(InvariantError, match="only 2 were outstanding"):
                self.transfer(2).acknowledge(count, 8)

    def test_reply_may_acknowledge_later_chunk(self) -> None:
        outgoing = self.transfer(2)
        assert not outgoing.acknowledge(1, 8)
        assert outgoing.is_in_flight
        assert self.next_offset(outgoing) == 8

    def test_skips_chunks_that_arrived_despite_timeout(self) -> None:
        """Only the replies were lost, so the peer has more than the leader has in flight."""
        outgoing = self.transfer(3)
        outgoing.rewind()
        assert self.next_offset(outgoing) == 0
        assert not outgoing.acknowledge(1, 12)
        assert not outgoing.is_in_flight
        assert self.next_offset(outgoing) == 12

    def test_resets_follower_with_unsent_data(self) -> None:
        """The peer has 12 bytes, but this leader has sent only 8, so the rest belongs to another transfer."""
        outgoing = self.transfer(2)
        assert not outgoing.acknowledge(1, 12)
        request = Protocols.EXTENDED_INSTALL_SNAPSHOT.decode_request(outgoing.next_chunk(4, SECRET, "2", 1))
        assert request[6:9] == (0, 21, bytes(1))
        assert not outgoing.acknowledge(1, 1)
        request = Protocols.EXTENDED_INSTALL_SNAPSHOT.decode_request(outgoing.next_chunk(4, SECRET, "2", 1))
        assert request[6:9] == (0, 20, bytes(4))

    def test_has_more_is_false_after_last_chunk(self) -> None:
        outgoing = OutgoingSnapshot(MemorySnapshot(9, 1, b""), is_extended=False)
        assert outgoing.has_more
        outgoing.next_chunk(4, SECRET, "2", 1)
        assert not outgoing.has_more
        assert outgoing.acknowledge(1, None)


def rewrite_snapshot(peer: Peer, data: bytes) -> None:
    """Replace a peer's snapshot at the same index, as ``zmqraft snapshot`` does."""
    log = peer.log
    snapshot = log.begin_snapshot(log.snapshot.index, log.snapshot.context)([data])
    log.begin_compaction(snapshot)()
    peer.running.compact(snapshot)


@pytest.mark.parametrize("path", ["stream", "shared stream", "shared plain stream", "repair"])
def test_download_does_not_resume_in_rewritten_snapshot(path: str) -> None:
    """Index, term and size stay the same, so a reader cannot tell that it would mix two snapshots."""
    cluster = with_small_chunks()
    leader, _, _ = fallen_behind(cluster)
    clients = leader.running.clients
    data = bytes(leader.log.snapshot.size)
    if path == "repair":
        rewrite_snapshot(leader, data)
        for offset, reply_count in [(64, 0), (0, 1), (64, 2)]:
            request = Protocols.COPY_SNAPSHOT.encode_request(constants.COPY_SNAPSHOT, SECRET, offset, 0)
            clients.handle(b"reader", b"1", request, cluster.now)
            assert len(clients.replies) == reply_count
        return
    flow = EntriesFlow(0)
    received = b""
    for number in range(100):
        # Each request opens a new stream, as after a timeout. A plain reader keeps its message id.
        use_packing = path != "shared plain stream"
        route = (b"reader", b"%d" % number if use_packing else b"same")
        clients.streams._remove(route)
        last_index = leader.log.last_index
        replies = clients.streams.request(route, *flow.position, last_index, cluster.now, use_packing=use_packing)
        responses = (Protocols.REQUEST_ENTRIES.decode_response(frames[2:]) for frames, _ in replies)
        _, value, index, rest = next(response for response in responses if response[0] != ENTRIES_PROBE)
        if (chunk := flow.receive_chunk(value, index, rest).item) is not None:
            received = received[: chunk.offset] + chunk.data
            if chunk.is_last:
                break
        if number == 0:
            rewrite_snapshot(leader, data)
            if path != "stream":
                # Another download begins on the same connection, like a subscriber's check of the history.
                other = (b"reader", b"other")
                next(clients.streams.request(other, 0, 1, None, last_index, cluster.now, use_packing=use_packing))
    assert received == data


def test_zmq_raft_reader_gets_a_gap_in_rewritten_snapshot() -> None:
    """That reader checks only the offset of a chunk, and would not notice its changed total size."""
    cluster = with_small_chunks()
    leader, _, _ = fallen_behind(cluster)
    rewrite_snapshot(leader, bytes(leader.log.snapshot.size))
    request = Protocols.REQUEST_ENTRIES.encode_request(constants.REQUEST_ENTRIES, SECRET, 0, None, 64)
    cluster.request(leader.id, b"resumed", request)
    cluster.run(0.01)
    (reply,) = cluster.client_replies[b"resumed"]
    _, (offset, _, _), _, _ = Protocols.REQUEST_ENTRIES.decode_response(reply)
    assert offset > 64


def test_transfer_does_not_resume_in_rewritten_snapshot() -> None:
    cluster = with_small_chunks()
    leader, _, behind = fallen_behind(cluster)
    data = leader.log.snapshot.read(0, 1 << 30)
    rewrite_snapshot(leader, data)
    cluster.start(behind.id)
    check_same(cluster)
    first, *_, last = (Chunk.decode(frames[1:]) for frames in chunks_to(cluster, behind.id))
    # A follower discards its partial data when the key changes.
    assert first.key != last.key
