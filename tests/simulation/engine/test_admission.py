"""Admission of peers that start without data: bootstrap, joining and promotion."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, settled, url_of
from zmqraft import constants
from zmqraft.config.settings import Limits
from zmqraft.protocol import ABSENT, Protocols
from zmqraft.server import PeerAddress
from zmqraft.storage import MemoryLog


def empty_cluster(size: int = 3, **options: Any) -> VirtualCluster:
    return VirtualCluster(size, is_bootstrapped=False, **options)


def running(size: int = 3, **options: Any) -> tuple[VirtualCluster, list[Peer]]:
    return settled(size, is_bootstrapped=False, **options)


def restart(peer: Peer, *, wiped: bool = False, peer_list: str = "") -> None:
    if peer.engine is not None:
        peer.cluster.crash(peer.id)
    if wiped:
        peer.wipe()
    peer.configured = list(peer_list) or peer.configured
    peer.start()


def admission_state(peer: Peer) -> tuple[str, list[str]] | None:
    status = peer.running.status(peer.now())["admission"]
    return status and (status["state"], status["waitingFor"])


def call(peer: Peer, protocol: Any, *values: object) -> Any:
    """Return the decoded response to a request, or None if there is none."""
    peer.cluster.request(peer.id, b"\7", protocol.encode_request(protocol.message_type, SECRET, *values))
    peer.cluster.run(0.0)
    responses = peer.cluster.client_replies.pop(b"\7", None)
    return responses and protocol.decode_response(responses[0])


class TestBootstrap:
    def test_requires_every_listed_peer_once(self, caplog: pytest.LogCaptureFixture) -> None:
        cluster = empty_cluster()
        cluster.start("1", "2")
        cluster.run(20.0)
        assert [admission_state(peer) for peer in cluster.alive] == [("bootstrapping", ["3"])] * 2
        assert "1 has started without data and is bootstrapping: waiting for 3" in caplog.text
        cluster.start("3")
        cluster.commit(b"first")
        cluster.run(1.0)
        cluster.crash("1", "2", "3")
        cluster.start("1", "2")
        cluster.commit(b"second")

    @pytest.mark.slow
    def test_requires_identical_peer_lists(self) -> None:
        cluster = empty_cluster(5)
        for peer_id in "12":
            cluster.peers[peer_id].configured = list("123")
        cluster.start()
        cluster.run(10.0)
        assert admission_state(cluster.peers["1"]) == ("bootstrapping", ["3"])
        assert admission_state(cluster.peers["5"]) == ("bootstrapping", ["1", "2"])
        for peer_id in "12":
            restart(cluster.peers[peer_id], peer_list="12345")
        cluster.commit(b"first")

    def test_slow_founder_needs_no_leader(self) -> None:
        cluster = empty_cluster()
        cluster.cut = {("2", "3"), ("3", "2")}
        cluster.start()
        cluster.commit(b"first")

    def test_stale_report_does_not_prove_empty_log(self) -> None:
        """Peer 1 sees 3 empty. Then 2 and 3 commit, 2 loses its disk, and only then 1 sees 2 empty."""
        cluster = empty_cluster()
        one, two, three = cluster.peers.values()
        cluster.start("1", "3")
        cluster.run(1.0)
        one.send = lambda actions: None
        cluster.start("2")
        cluster.commit(b"sold")
        cluster.crash("3")
        restart(two, wiped=True)
        del one.send
        cluster.run(10.0)
        assert not cluster.leaders
        restart(three)
        cluster.run_until(lambda: all(peer.data == [b"sold"] for peer in cluster.alive))

    def test_cluster_id_is_unique_per_bootstrap(self) -> None:
        ids = [{peer.running.cluster_id for peer in running(seed=seed)[1]} for seed in (1, 2)]
        assert [len(each - {None}) for each in ids] == [1, 1]
        assert ids[0] != ids[1]

    @pytest.mark.parametrize("size", [1, 3])
    def test_recreated_cluster_does_not_repeat_terms(self, size: int) -> None:
        """Otherwise, a subscriber's stored index and term would match an entry that it has never read."""
        old, new = (running(size, seed=seed)[0].leader() for seed in (1, 2))
        assert set(old.terms()).isdisjoint(new.terms())

    def test_follows_a_founder_with_a_much_higher_initial_term(self) -> None:
        """Founders disagree on the initial term if a forced bootstrap races with the start of the skipped peer."""
        cluster = VirtualCluster(3)
        cluster.start("1")
        cluster.inject("1", 1, append(999_999, 0, 0, 0))
        cluster.run(0.0)
        assert cluster.peers["1"].term == 999_999

    def test_clients_get_no_leader_without_a_cluster_id(self) -> None:
        """A client learns the id only when it finds a leader, and needs the id to notice a replaced cluster."""
        cluster = empty_cluster()
        cluster.start()
        cluster.run_until(lambda: cluster.leaders)
        [leader] = cluster.leaders
        is_peer = False
        is_leader, leader_id, _, cluster_id, *_ = call(leader, Protocols.REQUEST_CONFIGURATION, is_peer)
        assert (is_leader, leader_id, cluster_id) == (False, None, "")
        cluster.run(1.0)
        is_leader, leader_id, _, cluster_id, *_ = call(leader, Protocols.REQUEST_CONFIGURATION, is_peer)
        assert (is_leader, leader_id, cluster_id) == (True, leader.id, leader.running.cluster_id)

    def test_override_omits_minority_once(self) -> None:
        cluster = empty_cluster()
        one, two, three = cluster.peers.values()
        cluster.start("1")
        assert "still discovering" in call(one, Protocols.BOOTSTRAP)[1]
        cluster.run(3.0)
        assert "no leader can be elected without 2, 3" in call(one, Protocols.BOOTSTRAP)[1]
        cluster.start("2")
        cluster.run(1.0)
        assert call(one, Protocols.BOOTSTRAP) == (True, None)
        cluster.commit(b"first")
        cluster.start("3")
        cluster.run_until(lambda: three.role == "follower" and three.data == [b"first"])
        assert "already belongs" in call(one, Protocols.BOOTSTRAP)[1]

        restart(one, wiped=True)
        restart(two, wiped=True)
        cluster.crash("3")
        cluster.run(10.0)
        assert admission_state(one) == ("bootstrapping", ["3"])
        cluster.start("3")
        cluster.run(1.0)
        assert "is joining" in call(one, Protocols.BOOTSTRAP)[1]
        cluster.run(10.0)
        assert not cluster.leaders


class TestJoining:
    def test_only_a_member_warns_that_it_has_rejoined(self, caplog: pytest.LogCaptureFixture) -> None:
        """Its volume may only be missing. The admission is too fast for the periodic warning."""
        cluster = empty_cluster(4)
        for peer in cluster.peers.values():
            peer.configured = list("123")
        cluster.start()
        cluster.commit(b"first")
        cluster.run(1.0)
        assert admission_state(cluster.peers["4"]) is None
        assert "without data" not in caplog.text
        restart(cluster.peers["3"], wiped=True)
        cluster.run(2.5)
        (record,) = (record for record in caplog.records if "has rejoined" in record.message)
        assert record.levelname == "WARNING"
        assert record.message.startswith("3 is a member, but has started without data, and has rejoined")

    def test_acknowledged_write_survives_disk_wipe(self) -> None:
        cluster, (a, b, c) = running()
        cluster.crash(c.id)
        cluster.commit(b"sold")
        cluster.crash(a.id)
        restart(b, wiped=True)
        restart(c)
        cluster.run(10.0)
        assert not cluster.leaders
        assert admission_state(b) == ("joining", [a.id])
        assert call(b, Protocols.REQUEST_VOTE, c.id, 99, 99, 99) is None
        restart(a)
        cluster.run_until(lambda: b.role == "follower")
        cluster.crash(a.id)
        cluster.commit(b"later")
        cluster.run_until(lambda: b.data == c.data == [b"first", b"sold", b"later"])

    @pytest.mark.parametrize("compacts", [False, True])
    def test_rolling_disk_replacement(self, compacts: bool) -> None:
        cluster, peers = running()
        cluster_id = peers[0].running.cluster_id
        for peer in peers:
            index = cluster.commit(b"more")
            cluster.run(0.5)
            for each in peers if compacts else ():
                each.compact(index)
            restart(peer, wiped=True)
            cluster.run_until(lambda peer=peer: peer.role == "follower", 5.0)
        assert [peer.data for peer in peers] == [[b"first", b"more", b"more", b"more"]] * 3
        assert {peer.running.cluster_id for peer in peers} == {cluster_id}

    def test_needs_only_a_quorum_of_an_idle_cluster(self) -> None:
        cluster, (leader, wiped, down, *_) = running(5)
        cluster.crash(down.id)
        last_index = leader.log.last_index
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.role == "follower", 2.0)
        cluster.run(5.0)
        assert [entry.is_checkpoint for entry in leader.entries()[last_index:]] == [True]

    def test_needs_a_new_commit_across_restarts(self) -> None:
        """The leader does not know yet that it has lost its quorum. It may already have a successor."""
        cluster, (leader, wiped, other) = running(election_timeout_min=5.0, election_timeout_max=6.0)
        cluster.cut = {(leader.id, other.id)}
        for is_wiped in (True, False):
            restart(wiped, wiped=is_wiped)
            cluster.run(1.5)
            assert wiped.data == [b"first"]
            assert admission_state(wiped) == ("joining", [])
        cluster.heal()
        cluster.run_until(lambda: wiped.role == "follower")

    def test_waits_until_it_holds_the_new_entry(self) -> None:
        cluster, (leader, wiped, other) = running()
        last_index = leader.log.last_index
        # The leader commits the checkpoint after the peer has copied the rest, and before its next poll.
        cluster.cut = {(leader.id, other.id)}
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.data)
        cluster.heal()
        cluster.run_until(lambda: wiped.running.raft.is_admitted)
        assert wiped.log.last_index > last_index

    def test_lost_vote_cannot_elect_removed_peer(self) -> None:
        """The removed peer has the vote of a lost disk, and the request for its last vote is delayed."""
        cluster, (leader, wiped, other, removed) = running(4)
        cluster.request_change(leader.id, [leader.id, wiped.id, other.id])
        cluster.run_until(lambda: " " in wiped.members)
        cluster.cut = {(leader.id, wiped.id)}
        cluster.run_until(lambda: removed.id not in removed.members)

        # The leader stalls, and only the vote request to `other` is delayed.
        delayed: list[list[bytes]] = []
        deliver = cluster.deliver

        def delay_vote(source: str, target: str, frames: list[bytes]) -> None:
            is_election = removed.role == "candidate" and not removed.running.raft.in_pre_vote
            if (source, target) == (removed.id, other.id) and is_election:
                delayed.append(frames)
            elif removed.id in (source, target):
                deliver(source, target, frames)

        leader.paused_until = cluster.now + 0.7
        cluster.deliver = delay_vote
        cluster.run_until(lambda: wiped.running.raft.voted_for == removed.id and delayed)
        cluster.run(0.01)
        removed.paused_until = cluster.now + 4.0
        cluster.deliver = deliver
        cluster.partition([leader.id, wiped.id, other.id])
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.role == "follower", 2.5)

        cluster.partition([leader.id, wiped.id], [other.id, removed.id])
        cluster.commit(b"acknowledged")
        cluster.run(0.4)
        deliver(removed.id, other.id, delayed[0])
        cluster.run(removed.paused_until - cluster.now + 0.02)
        assert removed.role != "leader"
        cluster.heal()
        cluster.run_until(lambda: all(b"acknowledged" in peer.data for peer in (leader, wiped, other)))

    def test_new_peer_needs_only_the_leader(self) -> None:
        """With keys, the followers refuse a new peer before the change. A quorum needs it, as one member is down."""
        cluster, (_, follower, down) = running()
        cluster.crash(down.id)
        cluster.cut = {("4", follower.id)}
        new = cluster.add("4", "123")
        new.start()
        cluster.change("1234")
        assert new.role == "follower"

    def test_checkpoints_have_a_rate_limit(self) -> None:
        cluster, (leader, *_) = running()
        last_index = leader.log.last_index
        for _ in range(190):
            call(leader, Protocols.POLL, "4")
            cluster.run(0.01)
        assert leader.log.last_index == last_index + 4

    def test_status_requests_append_nothing(self) -> None:
        cluster, (leader, follower, _) = running()
        last_index = leader.log.last_index
        call(leader, Protocols.REQUEST_LOG_INFO)
        call(leader, Protocols.REQUEST_LOG_STATUS, "")
        call(follower, Protocols.POLL, "4")
        cluster.transfer(follower.id)
        cluster.run(1.0)
        assert [entry.term for entry in follower.entries()[last_index:]] == [follower.term]

    def test_checkpoint_follows_waiting_updates(self) -> None:
        """Their indexes are assigned already."""
        cluster, (leader, *_) = running()
        request_id = cluster.update(leader.id, b"second")
        call(leader, Protocols.POLL, "4")
        index = cluster.commit(b"third")
        assert cluster.committed(request_id) == index - 2
        assert leader.data == [b"first", b"second", b"third"]

    def test_is_admitted_while_disks_are_full(self, monkeypatch: pytest.MonkeyPatch) -> None:
        cluster, peers = running()
        monkeypatch.setattr(MemoryLog, "shortage", lambda *_: "0 KiB are free")
        monkeypatch.setattr(MemoryLog, "spare_size", lambda _: 0)
        cluster.run_until(lambda: any(peer.running.clients.shortage for peer in peers))
        wiped = next(peer for peer in peers if peer.role == "follower")
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.role == "follower")

    def test_members_confirm_the_term_of_a_zmq_raft_leader(self) -> None:
        cluster, (leader, wiped, down, *_) = running(5)
        cluster.zmq_raft_ids = {leader.id}
        cluster.crash(down.id)
        last_index = leader.log.last_index
        restart(wiped, wiped=True)
        cluster.run(5.0)
        assert admission_state(wiped) == ("joining", [down.id])
        restart(down)
        cluster.run_until(lambda: wiped.role == "follower")
        assert leader.log.last_index == last_index

    def test_majority_confirms_a_zmq_raft_leader_to_a_new_peer(self) -> None:
        cluster, (leader, follower, down) = running()
        cluster.zmq_raft_ids = {leader.id}
        cluster.crash(down.id)
        cluster.cut = {("4", follower.id)}
        new = cluster.add("4", "123")
        new.start()
        cluster.run(5.0)
        assert admission_state(new) == ("joining", sorted([follower.id, down.id]))
        cluster.heal()
        cluster.run_until(lambda: admission_state(new) is None)

    def test_does_not_vote_in_admission_term(self) -> None:
        cluster, (leader, wiped, other) = running()
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.role == "follower")
        restart(wiped)
        assert call(wiped, Protocols.REQUEST_VOTE, other.id, leader.term, 99, leader.term) == (leader.term, False)

    @pytest.mark.quick("True")
    @pytest.mark.parametrize("is_zmq_raft", [False, True])
    def test_waits_for_uncommitted_entries(self, is_zmq_raft: bool) -> None:
        """The leader still counts the acknowledgment from before the wipe."""
        cluster, (leader, wiped, *others) = running(5, election_timeout_min=5.0, election_timeout_max=6.0)
        cluster.zmq_raft_ids = {leader.id} if is_zmq_raft else set()
        cluster.cut = {(leader.id, other.id) for other in others}
        cluster.update(leader.id, b"pending")
        cluster.run(0.1)
        restart(wiped, wiped=True)
        cluster.run(2.0)
        assert admission_state(wiped) == ("joining", [])
        cluster.heal()
        cluster.run_until(lambda: wiped.role == "follower")
        assert wiped.data == [b"first", b"pending"]

    def test_cluster_configuration_overrides_peer_list(self) -> None:
        cluster, (_, wiped, _) = running()
        for is_wiped in (True, False):
            restart(wiped, wiped=is_wiped, peer_list="12345")
            cluster.run_until(lambda: wiped.role == "follower")
            assert wiped.members == "123"

    def test_leader_finds_peer_whose_list_names_only_former_members(self) -> None:
        cluster, _ = running()
        for peer_id in "45":
            cluster.add(peer_id, "123").start()
        cluster.change("345")
        cluster.run(1.0)
        cluster.crash("1", "2")
        restart(wiped := cluster.peers["3"], wiped=True, peer_list="123")
        cluster.run_until(lambda: wiped.role == "follower", 20.0)
        assert (wiped.members, wiped.data) == ("345", [b"first"])

    def test_early_snapshot_excludes_edited_peer_list(self) -> None:
        """The state machine may still be far behind when the peer is admitted."""
        cluster, (_, wiped, _) = running()
        index = cluster.commit(b"second")
        cluster.add("4", "1234").start()
        cluster.change("1234")
        restart(wiped, wiped=True, peer_list="12345")
        cluster.run_until(lambda: wiped.role == "follower")
        wiped.compact(index)
        assert wiped.log.snapshot.context.peers == [(each, url_of(each)) for each in "123"]

    @pytest.mark.slow
    def test_rejects_change_that_needs_unadmitted_member(self) -> None:
        cluster, (leader, wiped, _) = running()
        wiped.send = lambda actions: None
        restart(wiped, wiped=True)
        cluster.run(1.0)
        request_id = cluster.request_change(leader.id, [leader.id, wiped.id])
        cluster.run(15.0)
        assert cluster.change_result(request_id)[0] == constants.CONFIG_BAD
        cluster.commit(b"still available")


class TestSpares:
    @pytest.fixture
    def cluster(self) -> VirtualCluster:
        """Three empty peers, and the spares 4 and 5. None has started."""
        cluster = empty_cluster(spares=tuple(PeerAddress(each, url_of(each)) for each in "45"))
        for peer_id in "45":
            cluster.add(peer_id, "123")
        return cluster

    def grow(self, cluster: VirtualCluster) -> None:
        cluster.start(*"12345")
        cluster.commit(b"first")
        cluster.run(5.0)
        assert cluster.leader().members == "123"
        cluster.change("12345")
        cluster.run_until(lambda: all(peer.members == "12345" for peer in cluster.alive))

    def test_bootstrap_needs_no_spare(self, cluster: VirtualCluster) -> None:
        """Not even one that has responded before."""
        cluster.start("1", "2", "4")
        cluster.run(1.0)
        cluster.crash("4")
        cluster.start("3")
        cluster.commit(b"first")
        cluster.run_until(lambda: [admission_state(peer) for peer in cluster.alive] == [None] * 3, 1.0)

    @pytest.mark.slow
    def test_spare_with_data_prevents_bootstrap(self, cluster: VirtualCluster) -> None:
        self.grow(cluster)
        cluster.crash(*"123")
        for peer_id in "123":
            restart(cluster.peers[peer_id], wiped=True)
        cluster.run(10.0)
        assert {admission_state(cluster.peers[peer_id])[0] for peer_id in "123"} == {"joining"}

    @pytest.mark.parametrize("listed", ["1", "12"])
    def test_wiped_founders_wait_for_slower_spares(self, listed: str) -> None:
        cluster = empty_cluster(len(listed), spares=tuple(PeerAddress(each, url_of(each)) for each in "345"))
        for peer_id in "345":
            cluster.add(peer_id, listed)
        cluster.start()
        cluster.commit(b"first")
        cluster.change(cluster.ids)
        cluster.run(1.0)
        cluster.partition(listed, "345")
        founders = [cluster.peers[peer_id] for peer_id in listed]
        for peer in founders:
            restart(peer, wiped=True)
        cluster.run(1.0)
        cluster.heal()
        cluster.run_until(lambda: all(peer.role == "follower" and peer.data == [b"first"] for peer in founders))

    @pytest.mark.parametrize(("started", "seconds"), [("1", 3.0), ("12", 1.0)])
    def test_single_founder_waits_only_for_silent_spares(self, started: str, seconds: float) -> None:
        cluster = empty_cluster(1, spares=(PeerAddress("2", url_of("2")),))
        cluster.add("2", "1")
        cluster.start(*started)
        cluster.run_until(lambda: cluster.leaders, seconds)

    def test_wait_for_spares_begins_with_the_first_iteration(self) -> None:
        cluster = empty_cluster(1, spares=(PeerAddress("2", url_of("2")),))
        founder = cluster.peers["1"]
        founder.paused_until = cluster.now + 5.0
        cluster.start("1")
        cluster.run(6.0)
        assert not founder.running.raft.is_admitted

    def test_names_the_spare_that_prevents_bootstrap(self) -> None:
        cluster = empty_cluster(1, spares=(PeerAddress("2", url_of("2")),))
        founder, spare = cluster.peers["1"], cluster.add("2", "1")
        cluster.start()
        cluster.commit(b"first")
        cluster.run_until(lambda: spare.data)
        restart(founder, wiped=True)
        cluster.run(10.0)
        assert "only spares have data (2)" in founder.running.status(cluster.now)["admission"]["message"]
        restart(spare, wiped=True)
        cluster.commit(b"anew")

    def test_wiped_peer_finds_cluster_through_spares(self, cluster: VirtualCluster) -> None:
        self.grow(cluster)
        cluster.change("345")
        cluster.crash("1", "2")
        restart(wiped := cluster.peers["3"], wiped=True)
        cluster.run_until(lambda: wiped.role == "follower" and wiped.data == [b"first"])


class TestOlderData:
    @staticmethod
    def readmit(peer: Peer) -> Callable[[], None]:
        """Readmit a peer with an empty disk, and return a function that restarts it with its old one."""
        peer.cluster.crash(peer.id)
        log, persistence = peer.log, peer.persistence
        restart(peer, wiped=True)
        peer.cluster.run_until(lambda: peer.role == "follower")

        def mount() -> None:
            peer.cluster.crash(peer.id)
            peer.log, peer.persistence = log, persistence
            peer.start()

        return mount

    def test_leader_stops_older_data(self) -> None:
        cluster, (_, returning, _) = running()
        self.readmit(returning)()
        cluster.run(1.0)
        assert f"the data of {returning.id} is outdated" in str(returning.failure)

    def test_older_data_does_not_catch_up_if_a_reminder_is_lost(self) -> None:
        cluster, (leader, returning, _) = running()
        mount = self.readmit(returning)
        deliver = cluster.deliver
        cluster.deliver = lambda *args: None if args[2][1] == constants.CAPABILITIES else deliver(*args)
        mount()
        last_index = returning.log.last_index
        cluster.run(0.3)
        assert returning.log.last_index == last_index < leader.log.last_index

    def test_replaced_witness_learns_the_point(self) -> None:
        cluster, (leader, returning, witness) = running()
        mount = self.readmit(returning)
        self.readmit(witness)
        cluster.crash(leader.id)
        mount()
        cluster.run(5.0)
        assert f"'{witness.id}' has seen it rejoin" in str(returning.failure)

    def test_older_data_may_return_before_the_readmission(self) -> None:
        cluster, (leader, returning, other) = running(election_timeout_min=5.0, election_timeout_max=6.0)
        cluster.crash(returning.id, other.id)
        log, persistence = returning.log, returning.persistence
        restart(returning, wiped=True)
        cluster.run_until(lambda: returning.data)
        cluster.crash(returning.id)
        returning.log, returning.persistence = log, persistence
        returning.start()
        cluster.commit(b"second")
        assert leader.data == [b"first", b"second"]

    def test_waits_for_witnesses(self) -> None:
        cluster, (_, wiped, other) = running()
        cluster.cut = {(wiped.id, other.id)}
        restart(wiped, wiped=True)
        cluster.run(3.0)
        assert admission_state(wiped) == ("joining", [other.id])
        cluster.heal()
        cluster.run_until(lambda: wiped.role == "follower")

    @pytest.mark.parametrize("is_witness_slow", [False, True])
    @pytest.mark.parametrize("has_pre_vote", [False, True])
    def test_candidate_that_missed_the_readmission(self, has_pre_vote: bool, is_witness_slow: bool) -> None:
        """The target of a leadership transfer campaigns without a pre-vote."""
        cluster, (leader, holder, returning, candidate, witness) = running(5)
        cluster.crash(candidate.id)
        mount = self.readmit(returning)
        candidate.start()
        cluster.run_until(lambda: candidate.log.last_index == leader.log.last_index)
        cluster.run(0.1)
        cluster.crash(candidate.id, witness.id)
        cluster.commit(b"second")
        cluster.crash(leader.id, holder.id)
        mount()
        cluster.start(candidate.id, witness.id)
        slow = witness if is_witness_slow else returning
        slow.paused_until = cluster.now + 0.01
        raft = candidate.running.raft
        campaign = raft.become_pre_candidate if has_pre_vote else raft.become_candidate
        candidate.call_soon(lambda: campaign(candidate.now(), "a test"))
        cluster.run_until(lambda: cluster.leaders or returning.failure)
        assert not cluster.leaders
        assert f"the data of {returning.id} is outdated" in str(returning.failure)
        cluster.start(holder.id)
        cluster.commit(b"third")
        cluster.run_until(lambda: candidate.data == [b"first", b"second", b"third"])

    def test_vote_of_newer_data_counts_at_once(self) -> None:
        cluster, (leader, other, readmitted, candidate, _) = running(5)
        cluster.crash(candidate.id)
        self.readmit(readmitted)
        candidate.start()
        cluster.run_until(lambda: candidate.log.last_index == leader.log.last_index)
        cluster.crash(leader.id, other.id)
        for peer in cluster.alive:
            peer.running.raft.end_leader_lease()
        candidate.call_soon(lambda: candidate.running.raft.become_candidate(candidate.now(), "a test"))
        cluster.run(2.5 * cluster.delay)
        assert cluster.leaders == [candidate]

    def test_older_data_stops_if_a_voter_knows_its_point(self) -> None:
        cluster, (leader, returning, witness) = running()
        mount = self.readmit(returning)
        cluster.crash(leader.id)
        deliver = cluster.deliver
        cluster.deliver = lambda *args: None if args[0] == witness.id else deliver(*args)
        mount()
        cluster.run(2.0)
        assert f"'{witness.id}' has seen it rejoin" in str(returning.failure)

    @pytest.mark.quick("None")
    @pytest.mark.parametrize("points", [None, [], {"1": [1]}, {"1": [1, -1]}, {"1": ["1", "1"]}])
    def test_vote_with_invalid_points_is_dropped(self, points: object) -> None:
        cluster, (leader, *others) = running()
        cluster.crash(leader.id)
        vote = Protocols.VOTE_WITH_POINT.encode_response(others[0].term, True, True, 1, 1, points)
        cluster.change_reply = lambda peer_id, frames: [frames[0], *vote] if len(frames) == 1 + len(vote) else frames
        cluster.run(2.0)
        assert not cluster.leaders
        assert all(peer.running.dropped["malformed reply"] for peer in others)

    @staticmethod
    def hide_point(cluster: VirtualCluster, receivers: set[str]) -> None:
        """Drop the polls that announce a point to any peer that is in ``receivers`` at the time."""
        deliver = cluster.deliver

        def deliver_others(source: str, target: str, frames: list[bytes]) -> None:
            is_poll = frames[1] == constants.REQUEST_LOG_INFO
            if not (is_poll and target in receivers and Protocols.POLL_WITH_POINT.decode_request(frames[1:])[-1]):
                deliver(source, target, frames)

        cluster.deliver = deliver_others  # type: ignore[method-assign]

    def test_waits_until_the_leader_has_the_point(self) -> None:
        """Otherwise, the leader would let older data catch up, and count its acknowledgments."""
        cluster, (leader, wiped, *_) = running(5)
        self.hide_point(cluster, hidden := {leader.id})
        restart(wiped, wiped=True)
        cluster.run(1.0)
        assert admission_state(wiped) == ("joining", [leader.id])
        hidden.clear()
        cluster.run_until(lambda: wiped.role == "follower")

    @pytest.mark.slow
    def test_witnesses_respond_again_after_the_leader(self) -> None:
        """One of them may have lost its disk since, and have been readmitted by members that lacked the point."""
        cluster, (leader, wiped, *others) = running(5)
        self.hide_point(cluster, hidden := {leader.id})
        restart(wiped, wiped=True)
        cluster.run(1.0)
        hidden.symmetric_difference_update({leader.id, *(peer.id for peer in others)})
        cluster.run(1.0)
        assert admission_state(wiped) == ("joining", sorted(hidden))
        hidden.clear()
        cluster.run_until(lambda: wiped.role == "follower")

    @pytest.mark.slow
    def test_witness_in_a_later_term_does_not_count(self) -> None:
        """It has elected a leader that does not know the point."""
        cluster, (leader, wiped, successor, *voters) = running(5)
        self.hide_point(cluster, hidden := {successor.id, *(voter.id for voter in voters)})
        restart(wiped, wiped=True)
        cluster.run(1.0)
        cluster.cut = cluster.links_between([[leader.id, wiped.id], hidden])
        for voter in voters:
            voter.running.raft.end_leader_lease()
        successor.call_soon(lambda: successor.running.raft.become_candidate(successor.now(), "a test"))
        cluster.run_until(lambda: successor.role == "leader")
        # The last report of the old leader remains.
        cluster.cut = {(wiped.id, leader.id), (wiped.id, successor.id)}
        hidden.clear()
        cluster.run(1.0)
        assert wiped.role != "follower"
        cluster.heal()
        cluster.run_until(lambda: wiped.role == "follower")

    @pytest.mark.slow
    def test_readmitted_member_may_go_back_to_zmq_raft(self) -> None:
        """It responds to no Capabilities, has fallen behind, and is needed for the quorum."""
        cluster, (leader, member, other) = running()
        self.readmit(member)
        cluster.crash(member.id)
        cluster.commit(b"second")
        cluster.crash(other.id)
        restart(leader)
        cluster.zmq_raft_ids = {member.id}
        member.start()
        cluster.commit(b"third")


class TestSoleFounder:
    @staticmethod
    def found() -> tuple[VirtualCluster, Peer]:
        cluster = empty_cluster(1)
        cluster.limits = Limits()
        cluster.start()
        return cluster, cluster.peers["1"]

    def grow(self, members: str) -> tuple[VirtualCluster, Peer]:
        """Return a cluster whose founder still lists only itself, and is down."""
        cluster, founder = self.found()
        cluster.commit(b"first")
        for peer_id in members[1:]:
            cluster.add(peer_id, members).start()
        cluster.change(members)
        cluster.run(1.0)
        cluster.crash("1")
        cluster.run(3.0)
        return cluster, founder

    def test_listens_only_briefly(self) -> None:
        cluster, _ = self.found()
        cluster.run_until(lambda: cluster.leaders, 0.3)

    def test_rejoins_the_grown_cluster(self) -> None:
        cluster, founder = self.grow("123")
        restart(founder, wiped=True)
        cluster.run_until(lambda: founder.role == "follower" and founder.data == [b"first"])

    def test_waits_after_the_call_of_a_candidate(self) -> None:
        cluster, founder = self.grow("12")
        restart(founder, wiped=True)
        cluster.run(1.0)
        cluster.crash("2")
        cluster.run(10.0)
        assert "an existing cluster has called it" in founder.running.status(cluster.now)["admission"]["message"]
        assert call(founder, Protocols.BOOTSTRAP)[0]
        cluster.commit(b"anew")
        assert founder.data == [b"anew"]


class TestGrowth:
    def test_extended_peer_list_grows_cluster(self) -> None:
        cluster, (one,) = running(1)
        new = [cluster.add(peer_id, "123") for peer_id in "23"]
        cluster.start("2", "3")
        cluster.run(5.0)
        assert [(peer.role, peer.members, peer.data) for peer in new] == [("client", "1", [b"first"])] * 2
        restart(one, peer_list="123")
        cluster.run_until(lambda: all(peer.members == "123" for peer in cluster.alive))
        cluster.crash("1")
        cluster.commit(b"second")
        assert cluster.leader().data == [b"first", b"second"]

    @pytest.mark.slow
    def test_retries_truncated_promotion(self) -> None:
        """Otherwise, a new peer whose promotion the next leader has truncated would remain a candidate forever."""
        cluster, peers = running()
        for peer in peers:
            restart(peer, peer_list="1234")
        cluster.commit(b"second")
        leader, four = cluster.leader(), cluster.add("4", "1234")
        cluster.start("4")
        cluster.run_until(lambda: " " in leader.members)
        cluster.partition([leader.id, "4"], set("123") - {leader.id})
        cluster.run(3.0)
        assert (four.members, cluster.leader().members) == ("123 1234", "123")
        cluster.heal()
        cluster.run_until(lambda: all(peer.members == "1234" for peer in cluster.alive), 5.0)

    @pytest.mark.slow
    def test_rejected_learner_does_not_block_others(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """4 has the address of a dead member."""
        cluster, (*members, dead) = running()
        cluster.crash(dead.id)
        monkeypatch.setattr("support.virtual.virtual_cluster.url_of", lambda id: url_of(dead.id if id == "4" else id))
        peer_list = "".join(peer.id for peer in members) + "45"
        for peer in (cluster.add("4", peer_list), cluster.add("5", peer_list)):
            peer.start()
        cluster.run(3.0)
        for peer in members:
            restart(peer, peer_list=peer_list)
        cluster.run(10.0)
        assert cluster.leader().members == "1235"

    @pytest.mark.slow
    def test_peer_list_never_removes_or_adds_absent_peers(self) -> None:
        cluster, peers = running()
        for peer in peers:
            restart(peer, peer_list=f"{peer.id}45")
        cluster.run(20.0)
        assert cluster.leader().members == "123"

    @pytest.mark.slow
    def test_removed_peer_is_not_promoted_again(self) -> None:
        """The removal must survive compaction of all logs and replacement of all disks."""
        cluster, (*members, removed) = running(4)
        cluster.change(peer.id for peer in members)
        index = cluster.commit(b"second")
        cluster.run(1.0)
        cluster.crash(removed.id)
        for peer in members:
            peer.compact(index)
        for peer in members:
            restart(peer, wiped=True)
            cluster.run_until(lambda peer=peer: peer.role == "follower")
        restart(removed, wiped=True)
        cluster.run(20.0)
        assert (removed.role, removed.data) == ("client", [b"first", b"second"])
        assert not cluster.leader().running.learners(cluster.now)
        cluster.change("1234")
        cluster.run_until(lambda: removed.role == "follower")

    def test_admitted_learner_learns_of_removals_from_snapshot(self) -> None:
        """It no longer polls, and the snapshot replaces the CONFIG entries. As leader, it would undo the removal."""
        cluster, (*members, removed) = running(4)
        learner = cluster.add("5", "1234")
        learner.start()
        cluster.run_until(lambda: learner.running.raft.is_admitted)
        cluster.crash(learner.id)
        cluster.change(peer.id for peer in members)
        index = cluster.commit(b"second")
        cluster.run(1.0)
        for peer in members:
            peer.compact(index)
        learner.start()
        cluster.run_until(lambda: learner.log.snapshot.index == index)
        assert learner.running.raft.removed == {removed.id}

    def test_joins_while_member_is_down(self) -> None:
        """The change is requested before the new peer runs, and a quorum will need that peer."""
        cluster, (leader, _, dead) = running()
        cluster.crash(dead.id)
        cluster.add("4", "123")
        request_id = cluster.request_change(leader.id, "1234")
        cluster.run(4.0)
        assert cluster.change_result(request_id) == (constants.CONFIG_ACCEPTED, ABSENT)
        cluster.commit(b"still available")
        cluster.start("4")
        cluster.run_until(lambda: cluster.changed(request_id))

    def test_truncated_change_ignores_edited_peer_list(self) -> None:
        cluster, (leader, *others) = running()
        cluster.partition(peer.id for peer in others)
        cluster.request_change(leader.id, [leader.id, others[0].id])
        cluster.run(2.0)
        assert " " in leader.members
        restart(leader, peer_list="12345")
        cluster.heal()
        cluster.run(5.0)
        assert leader.members == "123"
