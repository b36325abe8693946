"""Elections with complete engines (Raft paper, §5.2 and §5.4.1; thesis, §4.2.3 and §6.2)."""

from __future__ import annotations

import re
from itertools import permutations
from random import Random
from statistics import median

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, settled, started
from zmqraft.constants import REQUEST_VOTE
from zmqraft.core.messages import AppendReply, SendAppend
from zmqraft.errors import InvariantError
from zmqraft.protocol import Protocols, encode_uint


def vote_request(candidate: str, term: int, last_index: int = 0, last_term: int = 0) -> list[bytes]:
    return Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, candidate, term, last_index, last_term)


def vote_replies(cluster: VirtualCluster, message_id: int) -> list[tuple[int, bool]]:
    """Return the decoded replies to the message with this id."""
    replies = cluster.client_replies.get(encode_uint(message_id), [])
    return [Protocols.REQUEST_VOTE.decode_response(frames) for frames in replies]  # type: ignore[misc]


def test_single_node_elects_itself_immediately() -> None:
    """See docs/protocol.md, "Elections and commits", 7."""
    cluster = VirtualCluster(1)
    cluster.peers["1"].persistence.update_vote(4, None)
    cluster.start()
    cluster.run(0.0)
    peer = cluster.peers["1"]
    assert (peer.role, peer.term) == ("leader", 5)
    assert (peer.persistence.current_term, peer.persistence.voted_for) == (5, "1")


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
def test_failover_takes_one_election_timeout(size: int) -> None:
    """Neither the pre-vote nor pending updates may cost another election timeout."""
    durations = []
    for seed in range(25):
        cluster, (leader, *_) = started(size, seed=seed)
        cluster.run(1.0 + 0.007 * seed)
        for number in range(3):
            cluster.update(leader.id, b"in flight %d" % number)
            cluster.run(0.0007)
        cluster.crash(leader.id)
        before = cluster.now
        cluster.leader()
        durations.append(cluster.now - before)
    assert median(durations) < 0.25


class TestEarlyElection:
    """See docs/protocol.md, "Early election"."""

    @staticmethod
    def report_down(peer: Peer, peer_id: str, delay: float = 0.0) -> None:
        peer.call_later(delay, lambda: peer.call_soon(lambda: peer.running.peer_down(peer_id, peer.now())))

    @pytest.mark.slow
    @pytest.mark.parametrize(("size", "delay", "skew"), [(3, 0.0005, 0.02), (3, 0.008, 0.02), (5, 0.0005, 0.004)])
    def test_elects_successor_in_one_term(self, size: int, delay: float, skew: float) -> None:
        """The followers notice at different times, and their logs may differ."""
        for seed in range(15):
            cluster, (leader, *followers) = settled(size, seed=seed, delay=delay)
            term, random = leader.term, Random(seed)
            cluster.cut = {(leader.id, peer.id) for peer in followers if random.random() < 0.3}
            cluster.update(leader.id, b"in flight")
            cluster.run(2 * delay)
            cluster.crash(leader.id)
            before = cluster.now
            for peer in followers:
                self.report_down(peer, leader.id, 2 * delay + random.uniform(0, skew))
            assert cluster.leader().term == term + 1, seed
            assert cluster.now - before < skew + 0.02 + 10 * delay, seed
            assert cluster.leader().running.raft.leader_change_reason.endswith("refuses new ones")

    @pytest.mark.slow
    @pytest.mark.parametrize(("size", "zmq_raft"), [(3, False), (5, False), (3, True)])
    def test_flapping_deposes_no_healthy_leader(self, size: int, zmq_raft: bool) -> None:
        """All connections are reset again and again, and a minority is even refused by the leader."""
        cluster, (leader, *followers) = settled(size, zmq_raft=zmq_raft)
        term, random = leader.term, Random(1)
        for _ in range(100):
            for source, target in permutations(cluster.ids, 2):
                cluster.link_lost(cluster.peers[source], target)
            for peer in followers[: size // 2]:
                self.report_down(peer, leader.id)
            cluster.run(random.uniform(0.01, 0.1))
        cluster.commit(b"after")
        assert [peer.term for peer in cluster.peers.values()] == [term] * size
        assert any(message[1] == REQUEST_VOTE for _, _, message in cluster.sent[-100:])

    def test_falls_back_to_timeout_with_zmq_raft_voters(self) -> None:
        cluster, (leader, follower, other) = settled(zmq_raft=True)
        term = leader.term
        cluster.crash(leader.id)
        other.running.raft.election_at += 10
        self.report_down(follower, leader.id)
        cluster.run(0.1)
        assert follower.term == term
        cluster.run_until(lambda: follower.role == "leader", 0.3)

    @pytest.mark.parametrize("has_pre_vote", [True, False])
    def test_ignores_other_followers_and_needs_pre_vote(self, has_pre_vote: bool) -> None:
        cluster, (leader, follower, other) = settled(prevent_spiral_elections=has_pre_vote)
        cluster.sent.clear()
        self.report_down(follower, other.id if has_pre_vote else leader.id)
        cluster.run(0.5)
        assert [message for _, _, message in cluster.sent if message[1] == REQUEST_VOTE] == []


def test_persists_vote_before_reply() -> None:
    """No reply may be sent before the vote is durable, not even for a duplicate (tests/faults.md, row W1)."""
    cluster = VirtualCluster(3)
    cluster.start("1")
    peer = cluster.peers["1"]
    cluster.run(0.0)
    peer.running.receive([b"client", b"\1", *vote_request("2", 7)], cluster.now, cluster.wall)
    peer.running.receive([b"client", b"\1", *vote_request("2", 7)], cluster.now, cluster.wall)
    assert peer.running.raft.voted_for == "2"
    assert peer.persistence.voted_for is None
    assert peer.running.begin_iteration(cluster.now, cluster.wall) == []
    with pytest.raises(InvariantError):
        peer.running.take_replies()
    assert (peer.persistence.current_term, peer.persistence.voted_for) == (7, "2")
    peer.running.finish_iteration(cluster.now)
    assert len(peer.running.take_replies()) == 2


def test_no_vote_reply_after_failed_write() -> None:
    """A peer responds only after updating stable storage (figure 2), so after a failed write it does not respond."""
    cluster = VirtualCluster(3)
    cluster.start("1")
    cluster.run(0.0)
    peer = cluster.peers["1"]
    peer.persistence.fail(OSError("the disk is gone"))
    cluster.request("1", b"\1", vote_request("2", 7))
    cluster.run(0.01)
    assert vote_replies(cluster, 1) == []
    assert "the disk is gone" in str(peer.failure)


def test_candidate_retries_rejected_vote_request() -> None:
    """A voter rejects requests while it has a leader. The candidate retries, in case that leader has failed."""
    # With this seed the election timeout is long, so the retry wins and not a new election.
    cluster = VirtualCluster(2, seed=4, election_timeout_max=0.9)
    cluster.start("1")
    cluster.peers["2"].set_log(1, 1)
    cluster.run(0.0)
    # Peer 1 has a leader in term 1 while peer 2 campaigns in term 2, so it rejects first and grants its vote later.
    cluster.start("2")
    raft = cluster.peers["2"].running.raft
    request = append(1, 0, 0, 0)
    cluster.request("1", b"\1", request)
    raft.become_candidate(cluster.now, "test")
    term = raft.current_term
    cluster.peers["2"].wake()
    cluster.run(0.1)
    assert cluster.peers["2"].role == "candidate"
    cluster.run_until(lambda: cluster.peers["2"].role == "leader", 0.2)
    assert cluster.peers["2"].term == term


def stall(cluster: VirtualCluster, *ids: str, seconds: float) -> None:
    for peer_id in ids:
        cluster.peers[peer_id].paused_until = cluster.now + seconds


def test_cluster_wide_stall_keeps_leader() -> None:
    """Time during which a peer was stalled does not count towards its timeouts."""
    cluster = VirtualCluster(3)
    cluster.start()
    leader, term = cluster.leader(), cluster.leader().term
    for seconds in (0.4, 3.0):
        # Vary the offset from the last heartbeat.
        for step in range(10):
            stall(cluster, *cluster.ids, seconds=seconds)
            cluster.run(seconds + 1.0 + step / 150)
            assert (cluster.leaders, leader.term) == ([leader], term), (seconds, step)


def test_stalled_follower_drains_inbox_before_campaigning(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread finds an empty inbox, then waits for the GIL while heartbeats arrive."""
    cluster, (_, follower, _) = started()

    def receive(deadline: float) -> bool:
        monkeypatch.undo()
        follower.clock.local_base += 1.0
        return False

    monkeypatch.setattr(follower, "receive", receive)
    cluster.sent.clear()
    cluster.run(1.0)
    assert [message for _, _, message in cluster.sent if message[1] == REQUEST_VOTE] == []


def test_detects_leader_loss_despite_repeated_stalls() -> None:
    cluster, (leader, *_) = started()
    leader.stop()
    others = [peer for peer in cluster.peers.values() if peer is not leader]
    for _ in range(40):
        stall(cluster, *(peer.id for peer in others), seconds=0.1)
        cluster.run(0.12)
    assert [peer for peer in others if peer.role == "leader"]


def test_quorum_check_coincides_with_heartbeats() -> None:
    """Checking for a majority needs no extra iterations: an idle leader wakes up only for heartbeats."""
    cluster = VirtualCluster(3)
    cluster.start()
    raft = cluster.leader().running.raft
    cluster.run(1.0)
    now = cluster.now
    for progress in raft.progress.values():
        progress.abandon_pending()
    for _ in range(100):
        now = raft.next_deadline(now)
        assert any(progress.heartbeat_at <= now for progress in raft.progress.values())
        raft.tick(now)
        for peer_id in raft.progress:
            message = raft.message_to(peer_id, now, supports_notices=True)
            if isinstance(message, SendAppend):
                raft.append_sent(peer_id, message, message.prev_index)
                raft.step_append_reply(peer_id, AppendReply(raft.current_term, True), now + 0.001)
    assert raft.is_leader


def test_first_election_timeout_is_longer() -> None:
    """Election timeouts are 200 to 300 ms, and the first one is 300 ms longer.

    See docs/protocol.md, "Elections and commits", 6.
    """
    for seed in range(20):
        cluster = VirtualCluster(3, seed)
        cluster.start("1")
        raft = cluster.peers["1"].running.raft
        assert 0.5 <= raft.next_deadline(cluster.now) - cluster.now <= 0.6
        raft.become_candidate(cluster.now, "test")
        assert 0.2 <= raft.next_deadline(cluster.now) - cluster.now <= 0.3


def test_startup_raises_term_to_log_term_and_clears_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only zmq-raft can leave a state file that is behind its log.

    See docs/protocol.md, "Startup", and tests/faults.md, row W27.
    """
    cluster = VirtualCluster(3)
    monkeypatch.setattr(type(cluster.peers["1"].persistence), "is_from_zmq_raft", True)
    cluster.peers["1"].set_log(1, 4, term=4)
    cluster.peers["1"].persistence = type(cluster.peers["1"].persistence)()
    cluster.peers["1"].persistence.update_vote(2, "3")
    cluster.start("1")
    cluster.run(0.0)
    raft = cluster.peers["1"].running.raft
    assert (raft.current_term, raft.voted_for) == (4, None)
    assert (cluster.peers["1"].persistence.current_term, cluster.peers["1"].persistence.voted_for) == (4, None)


@pytest.mark.parametrize("term", [2**52, 2**53 - 1])
def test_forged_vote_request_cannot_exhaust_terms(term: int) -> None:
    """A peer in the highest possible term could never start another election, not even after a restart."""
    cluster = VirtualCluster(3)
    cluster.start()
    for _ in range(3):
        leader = cluster.leader()
        cluster.crash(leader.id)
        cluster.run(0.25)
        follower = next(peer_id for peer_id in cluster.ids if peer_id != leader.id)
        cluster.request(follower, b"\1", vote_request(leader.id, term))
        cluster.run(0.01)
        cluster.start(leader.id)
        cluster.commit(b"still here")
    assert [peer.failure for peer in cluster.peers.values()] == [None] * 3


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("high", ["1", "12", "23"])
def test_converges_on_very_high_term(high: str, seed: int) -> None:
    """Peers in very high and in low terms must converge, or they would ignore each other forever."""
    cluster = VirtualCluster(3, seed)
    for peer_id in high:
        cluster.peers[peer_id].put_log([], 2**52)
    cluster.start()
    cluster.commit(b"together")
    cluster.run_until(lambda: {peer.term for peer in cluster.peers.values()} == {cluster.leader().term})
    assert cluster.leader().term > 2**52


def test_leader_steps_down_for_very_high_term() -> None:
    cluster, _ = started()
    cluster.commit(b"before")
    other_id = next(peer_id for peer_id in cluster.ids if peer_id != cluster.leader().id)
    cluster.crash(other_id)
    cluster.peers[other_id].persistence.update_vote(2**52, None)
    cluster.start(other_id)
    cluster.commit(b"after")
    cluster.run_until(lambda: len(cluster.peers[other_id].applied) >= 4)
    assert cluster.leader().term > 2**52


@pytest.mark.parametrize("restarts", [False, True])
def test_converges_after_forged_terms(restarts: bool) -> None:
    """Any client with the secret can send appends with terms from 2^52 up. The peers receive 1, 3 and 5 of them."""
    cluster, _ = started()
    cluster.commit(b"before")
    for peer_id, count in zip(cluster.ids, (1, 3, 5), strict=True):
        other = next(each for each in cluster.ids if each != peer_id)
        for step in range(count):
            request = append(2**52 + step * 2**32, 0, 0, 0, leader=other)
            cluster.request(peer_id, encode_uint(step), request)
    cluster.run(0.01)
    assert max(peer.term for peer in cluster.peers.values()) < 2**20
    if restarts:
        cluster.crash(*cluster.ids)
        cluster.start()
    before = cluster.now
    cluster.commit(b"after")
    cluster.run_until(lambda: {peer.term for peer in cluster.peers.values()} == {cluster.leader().term})
    assert cluster.now - before < 2.0


class TestReasons:
    """Every peer reports the reason for each leader change."""

    def reasons(self, cluster: VirtualCluster, peer_id: str, count: int) -> list[tuple[str | None, str]]:
        """Return the latest leader changes that a peer has recorded, with durations masked."""
        changes = [*cluster.peers[peer_id].running.counters.leaders][-count:]
        return [(leader_id, re.sub(r"for \d+ ms", "for some ms", reason)) for leader_id, _, _, reason in changes]

    def started(self) -> tuple[VirtualCluster, str, list[str]]:
        cluster, (leader, *followers) = started()
        cluster.commit(b"before")
        return cluster, leader.id, [peer.id for peer in followers]

    def test_heartbeat_timeout(self) -> None:
        cluster, old, others = self.started()
        cluster.crash(old)
        new = cluster.leader().id
        cluster.commit(b"after")
        silence = f"no heartbeat from {old} for some ms"
        assert self.reasons(cluster, new, 2) == [(None, silence), (new, silence)]
        assert self.reasons(cluster, *{*others} - {new}, 1) == [(new, silence)]

    def test_leader_loses_quorum(self) -> None:
        cluster, old, others = self.started()
        cluster.partition([old], others)
        cluster.run(1.0)
        assert self.reasons(cluster, old, 1) == [(None, f"no quorum responded to {old} for some ms")]

    def test_transferred_leadership(self) -> None:
        cluster, old, _ = self.started()
        cluster.transfer(None)
        cluster.run_until(lambda: cluster.leader().id != old)
        new = cluster.leader().id
        cluster.commit(b"after")
        assert {self.reasons(cluster, peer_id, 1)[0] for peer_id in cluster.ids} == {(new, "test")}

    def test_unknown_after_restart(self) -> None:
        cluster, leader_id, (other_id, _) = self.started()
        cluster.crash(other_id)
        cluster.start(other_id)
        cluster.run(1.0)
        assert self.reasons(cluster, other_id, 1) == [(leader_id, f"reason unknown to {other_id}")]

    def test_sanitizes_remote_reason(self) -> None:
        cluster, _, (one, other) = self.started()
        term = cluster.peers[one].term + 1
        vote = (b"?", SECRET, other, term, 99, term, False, b"", "\x1b[2J\n" * 1000)
        cluster.partition()
        cluster.run(1.0)
        cluster.request(one, b"\0", Protocols.PRE_VOTE.encode_request(*vote))
        cluster.request(one, b"\1", append(term, 0, 0, 0, leader=other))
        cluster.run(0.01)
        ((leader_id, reason),) = self.reasons(cluster, one, 1)
        assert leader_id == other
        assert reason.isprintable()
        assert len(reason) == 500
