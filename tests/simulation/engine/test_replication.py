"""Replication and commitment with complete engines (Raft paper, §5.3 and §5.4)."""

from __future__ import annotations

import math
from collections import Counter
from unittest.mock import Mock

import pytest

from support.virtual.virtual_cluster import (
    SECRET,
    WALL_START,
    Follower,
    VirtualCluster,
    append,
    entry,
    settled,
    started,
)
from zmqraft.constants import CAPABILITIES, PACKED_APPEND, PACKED_APPEND_SIZE_MAX
from zmqraft.errors import InvariantError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, encode_json, encode_uint, new_request_id
from zmqraft.server.engine.peers.remote_peer import RemotePeer


def config_entry(index: int, term: int, peers: object) -> bytes:
    return LogEntry(index, term, EntryType.CONFIG, new_request_id(WALL_START), encode_json(peers)).to_bytes()


def check_logs_are_equal(cluster: VirtualCluster) -> None:
    logs = [peer.entries() for peer in cluster.peers.values()]
    assert all(log == logs[0] for log in logs)


def requests(cluster: VirtualCluster, source: str, target: str) -> list[list[bytes]]:
    """Return the vote requests and appends that one peer has sent to another."""
    return [frames for *pair, frames in cluster.sent if pair == [source, target] and frames[1] in (b"?", b"+")]


def appends(cluster: VirtualCluster) -> list[list[int]]:
    """Return the sizes of the entries in each append that has some."""
    return [[len(frame) for frame in frames[8:]] for *_, frames in cluster.sent if frames[1] == b"+" and frames[8:]]


@pytest.fixture
def follower() -> Follower:
    return Follower(1)


def test_append_size_limit_for_zmq_raft() -> None:
    """The setting ``peerMsgDataSize`` limits an append (docs/protocol.md, "Peer RPCs")."""
    cluster, (leader, *_) = started(zmq_raft=True)
    cluster.commit(b"first")
    del cluster.sent[:]
    sizes = [1000] * 200 + [70_000, 70_000]
    ids = [cluster.update(leader.id, b"x" * size) for size in sizes]
    cluster.run_until(lambda: all(cluster.committed(request_id) for request_id in ids))
    carried = appends(cluster)
    assert carried
    assert all(sum(frames) <= 65536 or len(frames) == 1 for frames in carried)
    assert max(map(len, carried)) > 50


@pytest.mark.slow
def test_zmqraft_follower_gets_large_appends() -> None:
    cluster, (leader, *_) = started()
    for _ in range(3):
        del cluster.sent[:]
        ids = [cluster.update(leader.id, bytes(1000)) for _ in range(5000)]
        cluster.run_until(lambda ids=ids: all(cluster.committed(request_id) for request_id in ids))  # type: ignore[misc]
    carried = appends(cluster)
    assert len(carried) == 2 * 2
    assert 4_000_000 < sum(carried[0]) <= 4 * 1024 * 1024


def test_append_size_adapts_to_bandwidth() -> None:
    peer, now = RemotePeer("2", 8192, Counter()), 0.0
    peer.append_size_max = 1 << 30

    def size_at(speed: float) -> int:
        """Return the size of messages after the peer has handled some at this speed, in bytes/s."""
        nonlocal now
        for _ in range(20):
            peer.request([b"entries"], None, 0.14, now, peer.append_size)
            now += peer.append_size / speed
            peer.close_requests(1, now)
        return peer.append_size

    assert size_at(1e9) == 4 * 1024 * 1024
    assert 0.14 / 4 <= size_at(1e7) / 1e7 <= 0.14 / 2
    assert size_at(1e5) == 64 * 1024
    peer.request([b"heartbeat"], None, 0.07, now)
    peer.close_requests(1, now)
    assert peer.append_size == 64 * 1024


def test_packed_append_is_retried_unpacked() -> None:
    """The follower may have been replaced by zmq-raft, which does not support packed entries."""
    cluster, (leader, other, third) = settled()
    deliver, types = cluster.deliver, []

    def recording(source: str, target: str, frames: list[bytes]) -> None:
        types.append((target, frames[1]))
        deliver(source, target, frames)

    cluster.deliver = recording  # type: ignore[method-assign]
    cluster.partition([leader.id, third.id])
    ids = [cluster.update(leader.id, b"%d" % number) for number in range(10)]
    cluster.run_until(lambda: all(cluster.committed(request_id) for request_id in ids))
    assert {(other.id, PACKED_APPEND), (third.id, PACKED_APPEND)} <= set(types)
    cluster.zmq_raft_ids = {other.id}
    cluster.link_lost(leader, other.id)
    cluster.heal()
    cluster.run(1.0)
    assert cluster.leader() is leader
    check_logs_are_equal(cluster)


def test_packed_append_does_not_copy_its_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, (leader, _) = started(2)
    cluster.run(1.0)
    send = Mock(wraps=cluster.send)
    monkeypatch.setattr(cluster, "send", send)
    ids = [cluster.update(leader.id, b"%d" % number) for number in range(10)]
    cluster.run_until(lambda: all(cluster.committed(request_id) for request_id in ids))
    messages = [action.message for call in send.call_args_list for action in call.args[1]]
    assert {type(frames[-1]) for frames, _ in messages if frames[1] == PACKED_APPEND} == {memoryview}


@pytest.mark.slow
def test_capabilities_requests_back_off() -> None:
    cluster, (leader, _) = started(2, zmq_raft=True)
    cluster.run(300.0)
    questions = [frames for source, _, frames in cluster.sent if frames[1] == CAPABILITIES and source == leader.id]
    assert 10 < len(questions) < 20
    assert {frames[0] for frames in questions} == {b"\xff\xff\xff\xff"}


@pytest.mark.slow
def test_capabilities_backoff_resets_for_added_member() -> None:
    """The backoff had grown while a zmq-raft peer used the same id."""
    cluster, (leader, kept, replaced) = started(zmq_raft=True)
    cluster.run(200.0)
    cluster.change([leader.id, kept.id])
    cluster.zmq_raft_ids = set()
    cluster.change(cluster.ids)
    cluster.run(0.5)
    assert cluster.leader() is leader
    assert leader.running.outbound.is_zmqraft(replaced.id)


def test_silence_resets_capabilities() -> None:
    """zmq-raft may have been started under the same id."""
    cluster, (leader, other) = started(2, election_timeout_min=5.0, election_timeout_max=6.0)
    cluster.run(1.0)
    assert leader.running.outbound.peers[other.id].append_size_max == PACKED_APPEND_SIZE_MAX
    cluster.partition()
    cluster.run(2.0)
    assert leader.running.outbound.is_zmqraft(other.id)
    cluster.run(1.0)
    assert leader.role == "leader"
    assert not leader.running.outbound.is_zmqraft(other.id)
    cluster.heal()
    cluster.run(1.0)
    assert leader.running.outbound.peers[other.id].append_size_max == PACKED_APPEND_SIZE_MAX


def test_probes_with_single_entries() -> None:
    """The next index starts at the end of the leader's log and goes back (section 5.3).

    See docs/protocol.md, "Peer RPCs".
    """
    cluster, (leader, *_) = started()
    others = [peer_id for peer_id in cluster.ids if peer_id != leader.id]
    cluster.partition([leader.id, others[0]])
    cluster.run(0.0)
    for number in range(20):
        cluster.update(leader.id, b"%d" % number)
    cluster.run(1.0)
    del cluster.sent[:]
    cluster.heal()
    cluster.run(1.0)
    carried = [len(frames[8:]) for _, target, frames in cluster.sent if target == others[1] and frames[1] == b"+"]
    first_many = next(position for position, count in enumerate(carried) if count > 1)
    assert all(count <= 1 for count in carried[:first_many])
    check_logs_are_equal(cluster)


class TestFollower:
    """The rules for receivers of AppendEntries in figure 2, message by message."""

    def test_duplicate_gets_cached_reply(self, follower: Follower) -> None:
        """The same identity and message id mean the same message (docs/protocol.md, "Peer RPCs")."""
        first = append(1, 1, 1, 0, entry(2, 1, b"first"))
        assert follower.send(first, 7) == (1, True, None, None)
        # As a new message this would be rejected, because there is no entry 9.
        assert follower.send(append(1, 9, 1, 0), 7) == (1, True, None, None)
        assert [each.data for each in follower.peer.entries()][-1] == b"first"
        # With another identity, it is a new message, but it changes nothing.
        assert follower.send(first, 7, identity=b"again") == (1, True, None, None)
        assert follower.peer.terms() == [1, 1]

    def test_acknowledges_only_after_sync(self, follower: Follower) -> None:
        """See docs/protocol.md, "Elections and commits", 5."""
        engine = follower.peer.running
        now, wall = follower.cluster.now, follower.cluster.wall
        engine.receive([b"leader", b"\x09", *append(1, 1, 1, 0, entry(2, 1))], now, wall)
        engine.begin_iteration(now, wall)
        with pytest.raises(InvariantError, match="synced"):
            engine.take_replies()
        assert follower.peer.log.crash().last_index == 1
        follower.peer.log = engine.log  # the same log, still not synced

    def test_configuration_applies_on_append_and_reverts_on_truncation(self, follower: Follower) -> None:
        """Truncation reverts two configurations at once, durably (Raft paper, §6; tests/faults.md, rows 30 and W7)."""
        peers = [[peer_id, url] for peer_id, url in follower.peer.running.raft.configuration.urls.items()]
        four, five = (
            [*peers, *([str(n), f"tcp://127.0.0.1:{9000 + n}"] for n in range(4, last + 1))] for last in (4, 5)
        )
        configs = [config_entry(2, 1, four), config_entry(3, 1, five)]
        follower.send(append(1, 1, 1, 1, *configs))
        assert set(follower.peer.running.raft.configuration.urls) == set("12345")
        assert set(follower.peer.running.link_urls) == set("2345")
        assert (follower.peer.persistence.peers_index, len(follower.peer.persistence.peers or ())) == (3, 5)
        assert follower.send(append(2, 1, 1, 1, entry(2, 2), leader="3")) == (2, True, None, None)
        assert set(follower.peer.running.raft.configuration.urls) == set("123")
        assert set(follower.peer.running.link_urls) == set("23")
        assert (follower.peer.persistence.peers_index, len(follower.peer.persistence.peers or ())) == (None, 3)
        follower.cluster.crash("1")
        follower.cluster.start("1")
        assert set(follower.peer.running.raft.configuration.urls) == set("123")

    def test_persists_initial_configuration(self, follower: Follower) -> None:
        """Only the log changes the membership. Otherwise, editing one peer's file would give it a different quorum."""
        follower.cluster.crash("1")
        follower.cluster.ids.append("4")
        follower.cluster.start("1")
        assert set(follower.peer.running.raft.configuration.urls) == set("123")

    def test_drops_malformed_configuration(self, follower: Follower) -> None:
        assert follower.send(append(1, 1, 1, 1, config_entry(2, 1, "nonsense"))) is None
        assert follower.peer.terms() == [1]

    def test_does_not_acknowledge_failed_sync(self, follower: Follower) -> None:
        follower.peer.log.fail(OSError("no space left"))
        assert follower.send(append(1, 1, 1, 0, entry(2, 1))) is None
        assert "no space left" in str(follower.peer.failure)

    @pytest.mark.parametrize(
        "frames",
        [
            append(1, 1, 2, 0),
            append(1, 0, 1, 0),
            append(1, 1, 1, 0, entry(2, 2)),
            append(3, 1, 1, 0, entry(2, 3), entry(3, 2)),
            append(3, 2**53 - 1, 1, 0, entry(2, 3)),
            append(2**52 + 1, 1, 1, 0),
            Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, "2", 2**53 - 1, 1, 1),
            append(1, 1, 1, 0, leader="4"),
            append(1, 1, 1, 0, leader="1"),
        ],
        ids=[
            "previous term",
            "index 0",
            "entry term",
            "decreasing terms",
            "index",
            "term",
            "vote term",
            "unknown",
            "itself",
        ],
    )
    def test_drops_invalid_request(self, frames: list[bytes], follower: Follower) -> None:
        assert follower.send(frames) is None
        assert follower.peer.running.dropped["malformed message"] == 1
        assert follower.peer.terms() == [1]

    @pytest.mark.parametrize("message_id", [b"", b"\1\2\3\4", bytes(12)])
    def test_drops_invalid_message_id(self, message_id: bytes, follower: Follower) -> None:
        follower.peer.deliver("", [b"leader", message_id, *append(1, 1, 1, 1)])
        follower.cluster.run(0.0)
        assert follower.peer.running.dropped["malformed message"] == 1
        assert follower.commit_index == 0


def test_cached_reply_is_scoped_to_term(follower: Follower) -> None:
    """Otherwise, a later request with the same identity and message id would get it."""
    assert follower.send(append(1, 1, 1, 0, entry(2, 1)), 7) == (1, True, None, None)
    assert follower.send(append(3, 2, 1, 0, entry(3, 3)), 7) == (3, True, None, None)
    assert follower.peer.terms() == [1, 1, 3]


class TestLeader:
    """The rules for leaders in figure 2, with replies that are late, repeated or reordered."""

    def test_ignores_success_from_older_term(self) -> None:
        """A follower that received the append is in its term, so this reply does not acknowledge it.

        Such a reply can arrive after a membership change, if a new link has the same identity and message id.
        """
        cluster, (leader, *_) = started()
        cluster.crash(leader.id)
        cluster.start(leader.id)
        cluster.run_until(lambda: leader.term > 1)
        leader = cluster.leader()
        other = next(peer_id for peer_id in cluster.ids if peer_id != leader.id)
        cluster.commit(b"x")
        cluster.run(0.5)

        def stale(source: str, frames: list[bytes]) -> list[bytes]:
            if source == other and len(frames[0]) <= 3:
                return [frames[0], b"\1", b"\1"]
            return frames

        cluster.change_reply = stale
        match = leader.running.raft.progress[other].match
        index = cluster.commit(b"y")
        cluster.run(0.2)
        assert leader.running.raft.progress[other].match == match < index
        cluster.change_reply = None
        cluster.run_until(lambda: leader.running.raft.progress[other].match >= index)


class TestLinks:
    """An unacknowledged request is retransmitted with the same id (docs/protocol.md, "Peer RPCs")."""

    def test_retransmits_same_message(self) -> None:
        cluster, (leader, other) = started(2)
        cluster.run(0.5)
        cluster.crash(other.id)
        del cluster.sent[:]
        cluster.update(leader.id, b"data")
        cluster.run(0.28)
        messages = requests(cluster, leader.id, other.id)
        assert 2 <= len(messages) <= 5
        assert messages[-1] == messages[-2]

    def test_message_ids_increment_and_wrap(self) -> None:
        link = RemotePeer("2", 8192, Counter())
        entries = EntryBatch.empty(1)
        assert link.request([b"?"], entries, 0.05, 0.0) == ([b"\1", b"?"], entries)
        assert link.deadline == 0.05
        assert link.resend(0.06) == ([b"\1", b"?"], entries)
        assert link.deadline == pytest.approx(0.11)
        assert link.acknowledged_by(b"\1") == 1
        link.abandon_requests()
        assert link.acknowledged_by(b"\1") == 0
        assert link.deadline == math.inf
        assert link.request([b"?"], None, 0.05, 0.0)[0][0] == b"\2"
        link.message_counts["2"] = 2**24 - 2
        for expected in (b"\xff\xff\xff", b"\0", b"\1"):
            assert link.request([b"?"], None, 0.05, 0.0)[0][0] == expected

    def test_acknowledgements_are_cumulative(self) -> None:
        link = RemotePeer("2", 8192, Counter())
        for number in range(3):
            link.request([b"+"], None, 0.1, number / 100)
        assert [link.acknowledged_by(encode_uint(each)) for each in (0, 1, 2, 3, 4)] == [0, 1, 2, 3, 0]
        link.close_requests(2, 0.05)
        assert len(link.outstanding) == 1
        assert link.deadline == pytest.approx(0.15)
        assert link.acknowledged_by(b"\2") == 0
        assert link.resend(0.2)[0] == [b"\3", b"+"]
        link.close_requests(1, 0.25)
        assert link.deadline == math.inf

    def test_idle_heartbeat_interval(self) -> None:
        """Heartbeats prevent elections (section 5.2)."""
        cluster, _ = started(2, delay=0.0)
        cluster.run(1.0)
        before = len(cluster.sent)
        cluster.run(7.0)
        assert len(cluster.sent) - before == pytest.approx(100, abs=3)

    @pytest.mark.parametrize(("role", "expected"), [("leader", ["2", "3"]), ("candidate", [])])
    def test_only_former_leader_reconnects(self, role: str, expected: list[str]) -> None:
        cluster = VirtualCluster(3)
        cluster.peers["1"].set_log(1)
        cluster.start("1", "2")
        engine = cluster.leader().running
        cluster.partition()
        cluster.run_until(lambda: cluster.peers["1"].role == role)
        cluster.run(0.1)
        engine.receive([b"p", b"\1", *append(99, 0, 0, 0)], cluster.now, cluster.wall)
        resets = [
            action.peer_id for action in engine.begin_iteration(cluster.now, cluster.wall) if action.message is None
        ]
        assert sorted(resets) == expected


@pytest.mark.slow
def test_rolled_back_follower_gets_only_heartbeats(caplog: pytest.LogCaptureFixture) -> None:
    """The leader cannot repair it in its term. It logs that once, and sends only heartbeats.

    See tests/faults.md, row 28.
    """
    cluster, (leader, wiped, other) = started()
    cluster.commit(b"before")
    cluster.crash(wiped.id)
    wiped.roll_back()
    cluster.start(wiped.id)
    cluster.run(1.0)
    cluster.commit(b"after")
    del cluster.sent[:]
    cluster.run(1.0)
    assert len([message for source, target, message in cluster.sent if target == wiped.id]) <= 2 * 1.0 / 0.07
    logged = [record.getMessage() for record in caplog.records if "that it had acknowledged" in record.getMessage()]
    assert len(logged) == 1
    assert f"peer '{wiped.id}' has lost entries" in logged[0]
    assert (wiped.entries(), cluster.leader()) == ([], leader)
    assert leader.entries() == other.entries()
