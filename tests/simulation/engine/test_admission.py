"""Admission of peers that start without data: bootstrap, recovery, joining and promotion."""

from __future__ import annotations

from typing import Any

import pytest

from support.virtual_cluster import SECRET, Peer, VirtualCluster, settled, url_of
from zmqraft import constants
from zmqraft.protocol import ABSENT, Protocols
from zmqraft.server import PeerAddress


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

    def test_slow_founder_skips_recovery(self) -> None:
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
        assert "is recovering" in call(one, Protocols.BOOTSTRAP)[1]
        cluster.run(10.0)
        assert not cluster.leaders


class TestRecovery:
    def test_acknowledged_write_survives_disk_wipe(self) -> None:
        cluster, (a, b, c) = running()
        cluster.crash(c.id)
        cluster.commit(b"sold")
        cluster.crash(a.id)
        restart(b, wiped=True)
        restart(c)
        cluster.run(10.0)
        assert not cluster.leaders
        assert admission_state(b) == ("recovering", [a.id])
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

    def test_requires_all_other_members_across_restarts(self) -> None:
        cluster, (_, wiped, down, *_) = running(5)
        cluster.crash(down.id)
        for is_wiped in (True, False):
            restart(wiped, wiped=is_wiped)
            cluster.run(5.0)
            assert wiped.data == [b"first"]
            assert admission_state(wiped) == ("recovering", [down.id])
        cluster.change(set(cluster.ids) - {down.id})
        cluster.run_until(lambda: wiped.role == "follower")

    def test_does_not_vote_in_admission_term(self) -> None:
        cluster, (leader, wiped, other) = running()
        restart(wiped, wiped=True)
        cluster.run_until(lambda: wiped.role == "follower")
        restart(wiped)
        assert call(wiped, Protocols.REQUEST_VOTE, other.id, leader.term, 99, leader.term) == (leader.term, False)

    def test_waits_for_uncommitted_entries(self) -> None:
        """The leader still counts the acknowledgment from before the wipe."""
        cluster, (leader, wiped, *others) = running(5, election_timeout_min=5.0, election_timeout_max=6.0)
        cluster.cut = {(leader.id, other.id) for other in others}
        cluster.update(leader.id, b"pending")
        cluster.run(0.1)
        restart(wiped, wiped=True)
        cluster.run(2.0)
        assert admission_state(wiped) == ("recovering", [])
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

    def test_rejects_change_that_needs_recovering_member(self) -> None:
        cluster, (leader, wiped, other) = running()
        cluster.cut = {(wiped.id, other.id)}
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
        assert [admission_state(peer) for peer in cluster.alive] == [None] * 3

    def test_spare_with_data_prevents_bootstrap(self, cluster: VirtualCluster) -> None:
        self.grow(cluster)
        cluster.crash(*"123")
        for peer_id in "123":
            restart(cluster.peers[peer_id], wiped=True)
        cluster.run(10.0)
        assert {admission_state(cluster.peers[peer_id])[0] for peer_id in "123"} == {"recovering"}

    def test_wiped_peer_finds_cluster_through_spares(self, cluster: VirtualCluster) -> None:
        self.grow(cluster)
        cluster.change("345")
        cluster.crash("1", "2")
        restart(wiped := cluster.peers["3"], wiped=True)
        cluster.run_until(lambda: wiped.role == "follower" and wiped.data == [b"first"])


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

    def test_retries_truncated_promotion(self) -> None:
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

    def test_rejected_learner_does_not_block_others(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """4 has the address of a dead member."""
        cluster, (*members, dead) = running()
        cluster.crash(dead.id)
        monkeypatch.setattr("support.virtual_cluster.url_of", lambda id: url_of(dead.id if id == "4" else id))
        peer_list = "".join(peer.id for peer in members) + "45"
        for peer in (cluster.add("4", peer_list), cluster.add("5", peer_list)):
            peer.start()
        cluster.run(3.0)
        for peer in members:
            restart(peer, peer_list=peer_list)
        cluster.run(10.0)
        assert cluster.leader().members == "1235"

    def test_peer_list_never_removes_or_adds_absent_peers(self) -> None:
        cluster, peers = running()
        for peer in peers:
            restart(peer, peer_list=f"{peer.id}45")
        cluster.run(20.0)
        assert cluster.leader().members == "123"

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
