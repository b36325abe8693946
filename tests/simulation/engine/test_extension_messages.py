"""Messages that only peers of zmqraft exchange: capabilities, commit notices and forwarded updates, in virtual time."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from support.local_cluster import RELAXED_TIMEOUTS, running_cluster, wait_for
from support.virtual_cluster import SECRET, Peer, VirtualCluster
from zmqraft.client import ZmqRaftClient
from zmqraft.constants import CAPABILITIES, COMMIT_NOTICE, UPDATES
from zmqraft.protocol import EntryType, LogEntry, Protocols, decode_uint, new_request_id


def notices(cluster: VirtualCluster) -> list[list[bytes]]:
    return [frames for *_, frames in cluster.sent if frames[1] == COMMIT_NOTICE]


def entry(index: int, term: int) -> bytes:
    return LogEntry(index, term, EntryType.STATE, new_request_id(1_800_000_000.0), b"x").to_bytes()


class Follower:
    """Peer 1 of three. The test plays peer 2, the leader of term 5."""

    def __init__(self) -> None:
        self.cluster = VirtualCluster(3)
        self.peer = self.cluster.peers["1"]
        self.peer.set_log(1, 1, 2, term=5)
        self.cluster.start("1")
        self.cluster.run(0.0)
        self.message_id = 0

    def append(self, prev_index: int, prev_term: int, *entries: bytes, term: int = 5, commit: int = 0) -> None:
        self.message_id += 1
        frames = Protocols.APPEND_ENTRIES.encode_request(
            b"+", SECRET, "2", term, prev_index, prev_term, commit, list(entries)
        )
        self.cluster.inject("1", self.message_id, frames)
        self.cluster.run(0.0)

    def tell(self, commit_index: int, term: int = 5, leader: str = "2") -> int:
        """Send a notice, and return the commit index after it."""
        frames = Protocols.COMMIT_NOTICE.encode_request(COMMIT_NOTICE, SECRET, leader, term, commit_index)
        self.cluster.inject("1", 0, frames)
        self.cluster.run(0.0)
        return self.peer.running.raft.commit_index


def test_commit_notice_is_sent_immediately(sync_s: float | None) -> None:
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"first")
    cluster.run(1.0)
    del cluster.sent[:]
    index = cluster.commit(b"second")
    others = [peer for peer in cluster.peers.values() if peer is not leader]
    # That is much less than the heartbeat interval.
    cluster.run_until(lambda: all(len(peer.applied) == index for peer in others), 0.01)
    assert len(notices(cluster)) == 2
    carried = [frames for source, _, frames in cluster.sent if source == leader.id and frames[1] == b"+"]
    assert len(carried) == 2


def test_commit_notice_does_not_delay_next_update() -> None:
    """A notice has no reply, so it does not count as a pending request."""
    cluster = VirtualCluster(3, delay=0.01)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"first")
    cluster.run(1.0)
    request_id = cluster.update(leader.id, b"second")
    cluster.run_until(lambda: cluster.committed(request_id))
    began = cluster.now
    request_id = cluster.update(leader.id, b"third")
    cluster.run_until(lambda: cluster.committed(request_id))
    assert cluster.now - began == pytest.approx(2 * cluster.delay)


def appends_to(cluster: VirtualCluster, target: str) -> list[list[bytes]]:
    return [frames for _, to, frames in cluster.sent if to == target and frames[1] == b"+"]


class TestPipelining:
    """A leader sends one of our peers the next batch while the peer still syncs the previous one."""

    @staticmethod
    def cluster(**settings: object) -> tuple[VirtualCluster, str, str]:
        """Return a cluster with slow links, the id of its leader, and that of a follower."""
        cluster = VirtualCluster(3, delay=0.01, **settings)
        cluster.start()
        leader = cluster.leader()
        cluster.commit(b"first")
        cluster.run(1.0)
        del cluster.sent[:]
        return cluster, leader.id, next(peer_id for peer_id in cluster.ids if peer_id != leader.id)

    def test_window_is_two_appends(self, sync_s: float | None) -> None:
        cluster, leader, other = self.cluster()
        for number in range(4):
            cluster.update(leader, b"%d" % number)
            cluster.run(0.001)
        assert [len(frames) - 8 for frames in appends_to(cluster, other)] == [1, 1]
        cluster.run(0.5)
        assert [len(frames) - 8 for frames in appends_to(cluster, other)][:3] == [1, 1, 2]
        assert [len(peer.applied) for peer in cluster.peers.values()] == [6, 6, 6]

    def test_window_is_one_append_for_zmq_raft(self) -> None:
        """Peers of zmq-raft may get only one request at a time (docs/protocol.md, "Followers of zmq-raft")."""
        cluster = VirtualCluster(3, delay=0.01)
        cluster.foreign = set(cluster.ids)
        cluster.start()
        leader = cluster.leader()
        cluster.commit(b"first")
        cluster.run(1.0)
        del cluster.sent[:]
        for number in range(4):
            cluster.update(leader.id, b"%d" % number)
            cluster.run(0.001)
        for target in cluster.ids:
            assert len(appends_to(cluster, target)) == (target != leader.id)

    @pytest.mark.parametrize("lost", [(0,), (1,), (0, 1)])
    def test_retransmits_lost_appends(self, lost: tuple[int, ...]) -> None:
        """If the second append is refused, the leader must not go back below the acknowledged entries.

        See docs/faults.md, rows 13 and 16.
        """
        cluster, leader, other = self.cluster(election_timeout_min=2000, election_timeout_max=3000)
        deliver, seen = cluster.deliver, 0

        def lossy(source: str, target: str, frames: list[bytes]) -> None:
            nonlocal seen
            if target == other and frames[1] == b"+":
                previous.append((decode_uint(frames[5]), progress.match))
            if target == other and frames[1] == b"+" and len(frames) > 8:
                seen += 1
                if seen - 1 in lost:
                    return
            deliver(source, target, frames)

        cluster.deliver = lossy  # type: ignore[method-assign]
        progress = cluster.peers[leader].running.raft.progress[other]

        previous: list[tuple[int, int]] = []
        for number in range(2):
            cluster.update(leader, b"%d" % number)
            cluster.run(0.001)
        assert seen == 2
        cluster.run(1.0)
        assert [len(peer.applied) for peer in cluster.peers.values()] == [4, 4, 4]
        assert all(prev_index >= match for prev_index, match in previous)
        assert [peer.id for peer in cluster.leaders] == [leader]

    def test_ignores_replies_to_abandoned_appends(self) -> None:
        cluster, leader, other = self.cluster(election_timeout_min=2000, election_timeout_max=3000)
        raft = cluster.peers[leader].running.raft
        cluster.update(leader, b"second")
        cluster.run(0.001)
        cluster.update(leader, b"third")
        cluster.run(0.001)
        progress = raft.progress[other]
        assert len(progress.pending) == 2
        running = cluster.peers[leader].running
        dropped = running.dropped["late reply"]
        running._outbound.peers[other].lost(cluster.now)
        cluster.request(leader, b"\1", [b"^", SECRET])
        cluster.run(0.015)
        # The leader now sends one entry at a time, starting after the acknowledged ones.
        assert (len(progress.pending), progress.match) == (1, 2)
        cluster.run(0.01)
        assert running.dropped["late reply"] == dropped + 2
        cluster.run(0.5)
        assert progress.match == 4


def test_zmq_raft_gets_no_commit_notices() -> None:
    cluster = VirtualCluster(3)
    cluster.foreign = set(cluster.ids)
    cluster.start()
    for number in range(5):
        cluster.commit(b"%d" % number)
    cluster.run(1.0)
    assert notices(cluster) == []
    assert {peer.running.raft.commit_index for peer in cluster.peers.values()} == {6}


def test_heartbeat_replaces_lost_commit_notice() -> None:
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"first")
    cluster.run(1.0)
    request_id = cluster.update(leader.id, b"second")
    cluster.run_until(lambda: cluster.committed(request_id))
    # Both notices are in flight, and get lost.
    cluster.partition()
    cluster.run(0.01)
    cluster.heal()
    cluster.run(0.3)
    assert cluster.leaders == [leader]
    assert {peer.running.raft.commit_index for peer in cluster.peers.values()} == {3}


class TestCommitNotice:
    def test_commits_only_matched_entries(self) -> None:
        """The end of the log, which was not compared, must not be committed (docs/faults.md, rows 10 and W2)."""
        follower = Follower()
        assert follower.tell(3) == 0
        follower.append(1, 1)
        assert follower.tell(3) == 1
        follower.append(1, 1, entry(2, 1))
        assert follower.tell(3) == 2
        assert follower.tell(1) == 2
        follower.append(2, 1, entry(3, 5), entry(4, 5))
        assert follower.tell(9) == 4

    def test_new_term_resets_matched_index(self) -> None:
        follower = Follower()
        follower.append(3, 2)
        follower.append(1, 1, term=6)
        assert follower.tell(3, term=6) == 1

    def test_ignores_notice_from_other_term(self) -> None:
        follower = Follower()
        follower.append(3, 2)
        assert follower.tell(3, term=4) == 0
        assert follower.tell(3, term=6) == 0
        assert follower.peer.term == 5

    def test_ignores_notice_from_non_member(self) -> None:
        follower = Follower()
        follower.append(3, 2)
        assert follower.tell(3, leader="9") == 0
        assert follower.tell(3, leader="1") == 0
        assert follower.peer.running.dropped["malformed message"] == 2


def test_exchanges_capabilities_under_load(tmp_path: Path) -> None:
    """With ZMQ_SNDHWM 1, a DEALER has no room for a question right after a request, so all questions were lost."""
    with running_cluster(tmp_path, 3, **RELAXED_TIMEOUTS) as peers:
        leader = next(peer for peer in peers if peer.state == "leader")
        with ZmqRaftClient([peer.url for peer in peers], secret=leader.secret, timeout=60.0) as client:

            def busy_until_known() -> bool:
                list(client.request_updates((b"%d" % number for number in range(100)), in_flight=10))
                return all(peer.is_zmqraft for peer in leader.engine._outbound.peers.values())

            wait_for(busy_until_known, "an answer to the question for capabilities")


def test_exchanges_capabilities_during_catch_up() -> None:
    """A peer gets less at a time until the leader knows that it runs zmqraft.

    While the peer catches up, there is always a request in flight to it, and the question must get through.
    """
    cluster = VirtualCluster(3, peer_msg_data_size=64)
    cluster.start()
    leader = cluster.leader()
    behind = next(peer_id for peer_id in cluster.ids if peer_id != leader.id)
    cluster.crash(behind)
    last = max(cluster.commit(b"%d" % number) for number in range(200))
    # After such a long silence, the leader asks only once a minute.
    cluster.run(200.0)
    cluster.start(behind)
    cluster.run_until(lambda: leader.running._outbound.is_zmqraft(behind), seconds=1.0)
    assert cluster.peers[behind].log.last_index < last - 100


def test_heartbeat_replies_need_no_iteration() -> None:
    """An idle leader receives hardly anything else, so they must not cost it a turn."""
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"x")
    cluster.run(1.0)
    receive_reply, results = leader.running.receive_reply, []

    def note(peer_id: str, frames: Sequence[bytes], now: float) -> bool:
        results.append(receive_reply(peer_id, frames, now))
        return results[-1]

    leader.running.receive_reply = note  # type: ignore[method-assign]
    cluster.run(1.0)
    assert len(results) > 20
    assert not any(results)
    cluster.commit(b"y")
    assert any(results)


def test_commit_index_for_zmq_raft_is_capped_at_prev_index() -> None:
    """If such a message arrives again over another connection, a peer of zmq-raft stops.

    See docs/protocol.md, "Followers of zmq-raft".
    """
    cluster = VirtualCluster(3)
    cluster.foreign = {"1", "2", "3"}
    cluster.start()
    leader = cluster.leader()
    behind = next(peer_id for peer_id in cluster.ids if peer_id != leader.id)
    cluster.crash(behind)
    last = max(cluster.commit(b"%d" % number) for number in range(20))
    cluster.start(behind)
    cluster.run_until(lambda: all(peer.running.raft.commit_index >= last for peer in cluster.peers.values()))
    appends = [frames for _, _, frames in cluster.sent if frames[1] == b"+"]
    assert len(appends) > 40
    for frames in appends:
        _, _, _, _, prev_index, _, commit_index, _ = Protocols.APPEND_ENTRIES.decode_request(frames[1:])
        assert commit_index <= prev_index


# --- updates from the program of a peer -------------------------------------------------------------------------------


def propose(peer: Peer, *updates: tuple[bytes, bytes]) -> None:
    """Let the program of a peer propose updates: request ids and data."""
    peer.call_soon(lambda: peer.running.receive_local_updates(updates, peer.now(), peer.wall_seconds()))


def test_follower_forwards_local_updates() -> None:
    """It has applied them after four messages: the updates, the entries, the acknowledgement and the commit."""
    cluster = VirtualCluster(3, delay=0.01)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"first")
    cluster.run(1.0)
    follower = next(peer for peer in cluster.peers.values() if peer is not leader)
    assert follower.running.accepts_local_updates
    for _ in range(2):
        began = cluster.now
        propose(follower, *((new_request_id(cluster.wall), data) for data in (b"one", b"two")))
        expected = [entry.data for entry in follower.applied] + [b"one", b"two"]
        cluster.run_until(lambda expected=expected: [entry.data for entry in follower.applied] == expected)
        assert cluster.now - began == pytest.approx(4 * cluster.delay)
    assert len([frames for *_, frames in cluster.sent if frames[1] == UPDATES]) == 2


def test_splits_forwarded_updates_into_batches() -> None:
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    cluster.run(1.0)
    follower = next(peer for peer in cluster.peers.values() if peer is not leader)
    sizes = [1] * 2000 + [200_000] * 3 + [300_000, 1]
    propose(follower, *((new_request_id(cluster.wall), b"x" * size) for size in sizes))
    cluster.run(1.0)
    assert [len(entry.data) for entry in follower.applied if entry.is_state] == sizes
    assert len([frames for *_, frames in cluster.sent if frames[1] == UPDATES]) == 8


def test_forwarded_duplicate_keeps_waiting_client() -> None:
    cluster = VirtualCluster(3, delay=0.01)
    cluster.start()
    leader = cluster.leader()
    cluster.run(1.0)
    follower = next(peer for peer in cluster.peers.values() if peer is not leader)
    request_id = cluster.update(leader.id, b"data")
    propose(follower, (request_id, b"data"))
    cluster.run(1.0)
    assert cluster.committed(request_id) is not None
    propose(follower, (request_id, b"data"))
    propose(leader, (request_id, b"data"))
    cluster.run(1.0)
    assert [entry.data for entry in follower.applied if entry.is_state] == [b"data"]


def test_invalid_local_updates_are_harmless() -> None:
    cluster = VirtualCluster(3)
    cluster.start()
    cluster.leader()
    cluster.run(1.0)
    for peer in cluster.peers.values():
        propose(peer, (new_request_id(cluster.wall), b""), (b"short", b"data"))
        propose(peer, (new_request_id(cluster.wall), peer.id.encode()))
    cluster.run(1.0)
    assert {entry.data for entry in cluster.leader().applied if entry.is_state} == {b"1", b"2", b"3"}


def test_does_not_forward_to_possible_zmq_raft_leader() -> None:
    follower = Follower()
    follower.append(3, 2)
    updates = iter([(new_request_id(follower.cluster.wall), b"data")])
    assert not follower.peer.running.accepts_local_updates
    follower.peer.call_soon(lambda: follower.peer.running.receive_local_updates(updates, 0.0, 0.0))
    follower.cluster.run(0.01)
    assert next(updates, None) is None
    follower.cluster.inject("1", 0xFFFFFFFF, Protocols.CAPABILITIES.encode_request(CAPABILITIES, SECRET, "2", b"run"))
    follower.append(3, 2)
    assert follower.peer.running.accepts_local_updates
    assert [frames for *_, frames in follower.cluster.sent if frames[1] == UPDATES] == []
