"""Extensions between zmqraft peers: capabilities, pipelining and commit notices."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.clusters.local_cluster import SteadyCluster, cluster_settings, wait_for
from support.virtual.virtual_cluster import SECRET, Follower, VirtualCluster, append, entry, settled, started
from support.zmq_raft.writers import commit_all
from zmqraft.constants import COMMIT_NOTICE
from zmqraft.protocol import Protocols, decode_uint


def notices(cluster: VirtualCluster) -> list[list[bytes]]:
    return [frames for *_, frames in cluster.sent if frames[1] == COMMIT_NOTICE]


def notify(follower: Follower, commit_index: int, term: int = 5, leader: str = "2") -> int:
    """Send a commit notice, and return the follower's commit index afterwards."""
    follower.send(Protocols.COMMIT_NOTICE.encode_request(COMMIT_NOTICE, SECRET, leader, term, commit_index), 0)
    return follower.commit_index


def test_commit_notice_is_sent_immediately() -> None:
    cluster, (leader, *_) = settled()
    del cluster.sent[:]
    index = cluster.commit(b"second")
    others = [peer for peer in cluster.peers.values() if peer is not leader]
    # That is much less than the heartbeat interval.
    cluster.run_until(lambda: all(len(peer.applied) == index for peer in others), 0.01)
    assert len(notices(cluster)) == 2
    carried = [frames for source, _, frames in cluster.sent if source == leader.id and frames[1] == b"+"]
    assert len(carried) == 2


def test_commit_notice_does_not_delay_next_update() -> None:
    """A notice has no reply, so it does not occupy the window."""
    cluster, (leader, *_) = settled(delay=0.01)
    request_id = cluster.update(leader.id, b"second")
    cluster.run_until(lambda: cluster.committed(request_id))
    began = cluster.now
    request_id = cluster.update(leader.id, b"third")
    cluster.run_until(lambda: cluster.committed(request_id))
    assert cluster.now - began == pytest.approx(2 * cluster.delay)


def appends_to(cluster: VirtualCluster, target: str) -> list[list[bytes]]:
    return [frames for _, to, frames in cluster.sent if to == target and frames[1] == b"+"]


class TestPipelining:
    """The leader sends the next batch while a zmqraft follower is still syncing the previous one."""

    @staticmethod
    def cluster(**settings: object) -> tuple[VirtualCluster, str, str]:
        """Return a cluster with slow links, the id of its leader, and that of a follower."""
        cluster, (leader, *_) = settled(delay=0.01, **settings)
        del cluster.sent[:]
        return cluster, leader.id, next(peer_id for peer_id in cluster.ids if peer_id != leader.id)

    def test_window_is_two_appends(self) -> None:
        cluster, leader, other = self.cluster()
        for number in range(4):
            cluster.update(leader, b"%d" % number)
            cluster.run(0.001)
        assert [len(frames) - 8 for frames in appends_to(cluster, other)] == [1, 1]
        cluster.run(0.5)
        assert [len(frames) - 8 for frames in appends_to(cluster, other)][:3] == [1, 1, 2]
        assert [len(peer.applied) for peer in cluster.peers.values()] == [6, 6, 6]

    def test_window_is_one_append_for_zmq_raft(self) -> None:
        """zmq-raft supports only one outstanding request (docs/protocol.md, "zmq-raft followers")."""
        cluster, (leader, *_) = settled(delay=0.01, zmq_raft=True)
        del cluster.sent[:]
        for number in range(4):
            cluster.update(leader.id, b"%d" % number)
            cluster.run(0.001)
        for target in cluster.ids:
            assert len(appends_to(cluster, target)) == (target != leader.id)

    @pytest.mark.parametrize("lost", [(0,), (1,), (0, 1)])
    def test_retransmits_lost_appends(self, lost: tuple[int, ...]) -> None:
        """If the second append is refused, the leader must not go back below the acknowledged entries.

        See tests/faults.md, rows 13 and 16.
        """
        cluster, leader, other = self.cluster(election_timeout_min=2.0, election_timeout_max=3.0)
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
        cluster, leader, other = self.cluster(election_timeout_min=2.0, election_timeout_max=3.0)
        raft = cluster.peers[leader].running.raft
        cluster.update(leader, b"second")
        cluster.run(0.001)
        cluster.update(leader, b"third")
        cluster.run(0.001)
        progress = raft.progress[other]
        assert len(progress.pending) == 2
        running = cluster.peers[leader].running
        dropped = running.dropped["late reply"]
        running.outbound.peers[other].mark_lost(cluster.now)
        cluster.request(leader, b"\1", [b"^", SECRET])
        cluster.run(0.015)
        # The leader now sends one entry at a time, starting after the acknowledged ones.
        assert (len(progress.pending), progress.match) == (1, 2)
        cluster.run(0.01)
        assert running.dropped["late reply"] == dropped + 2
        cluster.run(0.5)
        assert progress.match == 4


def test_zmq_raft_gets_no_commit_notices() -> None:
    cluster, _ = started(zmq_raft=True)
    for number in range(5):
        cluster.commit(b"%d" % number)
    cluster.run(1.0)
    assert notices(cluster) == []
    assert {peer.running.raft.commit_index for peer in cluster.peers.values()} == {6}


def test_heartbeat_replaces_lost_commit_notice() -> None:
    cluster, (leader, *_) = settled()
    request_id = cluster.update(leader.id, b"second")
    cluster.run_until(lambda: cluster.committed(request_id))
    # Drop both notices in flight.
    cluster.partition()
    cluster.run(0.01)
    cluster.heal()
    cluster.run(0.3)
    assert cluster.leaders == [leader]
    assert {peer.running.raft.commit_index for peer in cluster.peers.values()} == {3}


class TestCommitNotice:
    def test_commits_only_matched_entries(self) -> None:
        """Entries not yet matched with the leader's log must not be committed (tests/faults.md, rows 10 and W2)."""
        follower = Follower(1, 1, 2, term=5)
        assert notify(follower, 3) == 0
        follower.send(append(5, 1, 1, 0))
        assert notify(follower, 3) == 1
        follower.send(append(5, 1, 1, 0, entry(2, 1)))
        assert notify(follower, 3) == 2
        assert notify(follower, 1) == 2
        follower.send(append(5, 2, 1, 0, entry(3, 5), entry(4, 5)))
        assert notify(follower, 9) == 4

    def test_new_term_resets_matched_index(self) -> None:
        follower = Follower(1, 1, 2, term=5)
        follower.send(append(5, 3, 2, 0))
        follower.send(append(6, 1, 1, 0))
        assert notify(follower, 3, term=6) == 1

    def test_ignores_notice_from_other_term(self) -> None:
        follower = Follower(1, 1, 2, term=5)
        follower.send(append(5, 3, 2, 0))
        assert notify(follower, 3, term=4) == 0
        assert notify(follower, 3, term=6) == 0
        assert follower.peer.term == 5

    def test_ignores_notice_from_non_member(self) -> None:
        follower = Follower(1, 1, 2, term=5)
        follower.send(append(5, 3, 2, 0))
        assert notify(follower, 3, leader="9") == 0
        assert notify(follower, 3, leader="1") == 0
        assert follower.peer.running.dropped["malformed message"] == 2


@pytest.mark.slow
def test_exchanges_capabilities_under_load(tmp_path: Path) -> None:
    """Regression test: with ZMQ_SNDHWM 1, a Capabilities request right after an append was always dropped."""
    # Not a LocalCluster, which would delay the load until all peers have caught up.
    with SteadyCluster(cluster_settings(tmp_path, 3)) as cluster:
        leader = cluster.leader()
        client = cluster.client()

        def busy_until_known() -> bool:
            commit_all(client, (b"%d" % number for number in range(100)), in_flight=10)
            return all(peer.is_zmqraft for peer in leader.engine.outbound.peers.values())

        wait_for(busy_until_known, "the Capabilities responses")


@pytest.mark.slow
def test_exchanges_capabilities_during_catch_up() -> None:
    """Appends stay small until the leader knows that the follower runs zmqraft.

    During catch-up a request is always in flight, and the Capabilities request must still get through.
    """
    cluster, (leader, behind, _) = started(peer_msg_data_size=64)
    cluster.crash(behind.id)
    last = max(cluster.commit(b"%d" % number) for number in range(200))
    # By then, the Capabilities backoff has reached one minute.
    cluster.run(200.0)
    cluster.start(behind.id)
    cluster.run_until(lambda: leader.running.outbound.is_zmqraft(behind.id), seconds=1.0)
    assert behind.log.last_index < last - 50


def test_commit_index_for_zmq_raft_is_capped_at_prev_index() -> None:
    """A zmq-raft follower stops if an append with a higher commit index is retransmitted over a new connection.

    See docs/protocol.md, "zmq-raft followers".
    """
    cluster, (_, behind, _) = started(zmq_raft=True)
    cluster.crash(behind.id)
    last = max(cluster.commit(b"%d" % number) for number in range(20))
    cluster.start(behind.id)
    cluster.run_until(lambda: all(peer.running.raft.commit_index >= last for peer in cluster.peers.values()))
    appends = [frames for _, _, frames in cluster.sent if frames[1] == b"+"]
    assert len(appends) > 40
    for frames in appends:
        _, _, _, _, prev_index, _, commit_index, _ = Protocols.APPEND_ENTRIES.decode_request(frames[1:])
        assert commit_index <= prev_index
