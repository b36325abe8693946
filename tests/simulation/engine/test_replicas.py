"""Read replicas: how a running spare follows the cluster, and the leader's feeds."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest

from simulator.machine import KeyValueMachine, encode_command
from simulator.peer import SimulatedPeer
from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, settled, url_of
from zmqraft import constants
from zmqraft._accel import EXTENSIONS
from zmqraft.config.settings import PeerAddress
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.server.engine.clients import backpressure, feeds
from zmqraft.server.engine.peers.catch_up import DIVERGED
from zmqraft.server.engine.peers.polling import AdmissionRecord, Poller
from zmqraft.storage import SnapshotFile

#: More than a write and its push take, but less than the interval between rounds, in seconds.
AT_ONCE = 0.01


class FilePeer(Peer):
    """A peer with files on a simulated disk, which the commit loop needs."""

    def _open(self) -> None:
        SimulatedPeer._open(self)


with_and_without_loop = pytest.mark.parametrize("peer_type", [Peer, FilePeer], ids=["engine", "loop"])


def with_spares(spare_ids: str = "4", size: int = 3, **options: Any) -> VirtualCluster:
    """Return a stopped cluster whose peers have no data."""
    spares = tuple(PeerAddress(spare_id, url_of(spare_id)) for spare_id in spare_ids)
    cluster = VirtualCluster(size, is_bootstrapped=False, spares=spares, **options)
    members = [*cluster.ids]
    for spare_id in spare_ids:
        cluster.add(spare_id, members)
    return cluster


def following(spare_ids: str = "4", **options: Any) -> tuple[VirtualCluster, Peer, Peer]:
    """Return an idle cluster, its leader, and its first replica. All peers have applied b"first"."""
    cluster = with_spares(spare_ids, **options)
    cluster.start()
    cluster.commit(b"first")
    cluster.run(1.2)
    replica = cluster.peers[spare_ids[0]]
    assert replica.data == [b"first"]
    return cluster, cluster.leader(), replica


def with_replaced_members() -> tuple[VirtualCluster, Peer]:
    """Return a cluster and its stopped replica 4, which has missed that 5 and 6 have replaced all the members."""
    cluster, _, replica = following("456")
    cluster.crash(replica.id)
    cluster.change("56")
    cluster.run(0.5)
    cluster.crash(*"123")
    return cluster, replica


def status(replica: Peer) -> Any:
    return replica.running.status(replica.now())["replica"]


def warnings_of(peer: Peer, caplog: pytest.LogCaptureFixture) -> list[str]:
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [text for text in warnings if text.startswith(peer.id)]


def await_data(cluster: VirtualCluster, replica: Peer, data: bytes, seconds: float) -> None:
    cluster.run_until(lambda: replica.data[-1:] == [data], seconds)


def await_renewal(cluster: VirtualCluster, replica: Peer) -> None:
    """Run until a feed has just been renewed, so that the next half second has no other renewal."""
    count = len(requests(cluster, replica, constants.FOLLOW))
    cluster.run_until(lambda: len(requests(cluster, replica, constants.FOLLOW)) > count, 1.0)
    cluster.run(0.05)


def requests(cluster: VirtualCluster, peer: Peer, message_type: bytes) -> list[list[bytes]]:
    return [frames for source, _, frames in cluster.sent if source == peer.id and frames[1] == message_type]


def call(cluster: VirtualCluster, peer: Peer, function: Callable[[], object]) -> None:
    peer.call_soon(function)
    cluster.run(0.0)


class Reader:
    """A connection that requests a feed, like a replica with the public key ``key``."""

    def __init__(self, cluster: VirtualCluster, peer: Peer, name: bytes = b"reader", key: str = "") -> None:
        self._cluster = cluster
        self._peer = peer
        self._name = name
        self._caller = Caller(key=key, role=KeyRole.READER, name="reader")

    def follow(self, previous_index: int | None = None, term: int | None = None) -> Reader:
        peer = self._peer
        values = (peer.log.last_index if previous_index is None else previous_index, term or peer.term)
        frames = [self._name, self._name, *Protocols.FOLLOW.encode_request(constants.FOLLOW, SECRET, *values)]
        call(self._cluster, peer, lambda: peer.running.receive_request(frames, None, peer.now(), self._caller))
        return self

    def take(self) -> list[tuple[Any, ...]]:
        """Return the status, the value and the last index of each response since the last call."""
        replies = self._cluster.client_replies.pop(self._name, [])
        return [Protocols.FOLLOW.decode_response(frames)[:3] for frames in replies]

    def gets_push(self) -> bool:
        self._cluster.run(0.03)
        self.take()
        index = self._cluster.commit(b"probe")
        self._cluster.run(AT_ONCE)
        return (constants.ENTRIES_LAST, True, index) in self.take()


class TestFeeds:
    @with_and_without_loop
    def test_lone_entry_is_pushed_at_once(self, peer_type: type[Peer]) -> None:
        cluster, leader, replica = following(peer_type=peer_type)
        for data in (b"a", b"b", b"c"):
            cluster.run(0.04)
            if leader.host.loop is not None:
                cluster.run_until(lambda: leader.host.loop.is_active, 1.0)
            cluster.commit(data)
            await_data(cluster, replica, data, AT_ONCE)

    @pytest.mark.quick("engine")
    @with_and_without_loop
    def test_constant_writes_are_pushed_in_shared_rounds(self, peer_type: type[Peer]) -> None:
        cluster, leader, _ = following(peer_type=peer_type)
        early = Reader(cluster, leader, b"early").follow()
        cluster.commit(b"x")
        cluster.run(0.012)
        late = Reader(cluster, leader, b"late").follow()
        early.take()
        late.take()
        end = cluster.now + 0.2
        loop_entries = cluster.loop_entries
        while cluster.now < end:
            index = cluster.commit(b"x")
        cluster.run(0.03)
        pushes = early.take()
        assert 8 <= len(pushes) <= 10
        assert pushes[-1] == (constants.ENTRIES_LAST, True, index)
        assert late.take() == pushes
        if EXTENSIONS and peer_type is FilePeer:
            # The followers account for at most two thirds.
            assert cluster.loop_entries - loop_entries > 2.5 * (index - pushes[0][2])

    def test_feed_pushes_only_later_entries(self) -> None:
        """The older entries come in a stream, which waits for acknowledgments and is charged to the read budget."""
        cluster, (leader, *_) = settled()
        reader = Reader(cluster, leader).follow(0)
        cluster.run(0.1)
        assert len(reader.take()) == 1
        assert reader.gets_push()

    def test_feed_waits_for_its_first_stream(self) -> None:
        cluster, (leader, *_) = settled(peer_msg_data_size=64)
        for _ in range(40):
            cluster.commit(bytes(600))
        reader = Reader(cluster, leader).follow(0)
        assert leader.running.clients.streams.is_sending((b"reader", b"reader"))
        assert not reader.gets_push()

    def test_compaction_keeps_entries_for_a_replica(self) -> None:
        cluster, (leader, *_) = settled()
        index = leader.log.last_index
        Reader(cluster, leader).follow(index - 1)
        assert leader.running.clients.log_readers.is_needed(index)

    def test_follower_and_leader_of_another_term_redirect(self) -> None:
        cluster, (leader, follower, _) = settled()
        for reader in (Reader(cluster, leader, b"a").follow(term=leader.term + 1), Reader(cluster, follower).follow()):
            assert [response[:2] for response in reader.take()] == [(constants.ENTRIES_NOT_LEADER, leader.id)]
            assert not reader.gets_push()

    @pytest.mark.slow
    def test_feed_expires_unless_it_is_renewed(self) -> None:
        cluster, (leader, *_) = settled()
        renewed = Reader(cluster, leader, b"renewed").follow()
        abandoned = Reader(cluster, leader, b"abandoned").follow()
        cluster.run(2.0)
        renewed.follow()
        cluster.run(2.0)
        assert renewed.gets_push()
        assert not abandoned.gets_push()

    def test_feed_ends_with_the_leadership(self) -> None:
        cluster, (leader, follower, _) = settled()
        reader = Reader(cluster, leader).follow()
        reader.take()
        cluster.transfer(follower.id)
        cluster.run(0.1)
        assert [response[0] for response in reader.take()] == [constants.ENTRIES_NOT_LEADER]
        assert not leader.running.clients.feeds.by_identity

    def test_feeds_are_bounded_per_key(self) -> None:
        cluster, (leader, *_) = settled()
        readers = [Reader(cluster, leader, b"%d" % n, "A").follow() for n in range(feeds.FEEDS_PER_KEY_MAX + 1)]
        assert [reader.gets_push() for reader in readers] == [True] * feeds.FEEDS_PER_KEY_MAX + [False]
        assert Reader(cluster, leader, key="B").follow().gets_push()
        # The surplus replica is served as if it polled.
        assert [response[2] for response in readers[-1].follow(1).take()] == [leader.log.last_index]

    def test_feed_ends_with_its_key(self) -> None:
        cluster, (leader, *_) = settled()
        kept = Reader(cluster, leader, b"kept", "A").follow()
        revoked = Reader(cluster, leader, b"revoked", "B").follow()
        call(cluster, leader, lambda: leader.running.clients.feeds.end_revoked({"A": object()}.get))
        assert kept.gets_push()
        assert not revoked.gets_push()

    def test_slow_reader_gets_nothing_until_it_has_read(self, monkeypatch: pytest.MonkeyPatch) -> None:
        cluster, (leader, *_) = settled()
        slow = Reader(cluster, leader, b"slow").follow()
        fast = Reader(cluster, leader, b"fast").follow()
        call(cluster, leader, lambda: leader.running.unread.add_sent(b"slow", backpressure.CLIENT_SIZE_MAX))
        assert not slow.gets_push()
        assert fast.gets_push()
        monkeypatch.setattr(backpressure, "CLIENT_SIZE_MAX", 2 * backpressure.CLIENT_SIZE_MAX)
        cluster.run(0.03)
        assert slow.take() == [(constants.ENTRIES_LAST, True, leader.log.last_index)]

    def test_feed_ends_if_its_entries_are_compacted(self) -> None:
        cluster, leader, replica = following()
        cluster.commit(b"pushed")
        index = cluster.commit(b"compacted")
        call(cluster, leader, lambda: leader.compact(index))
        await_data(cluster, replica, b"compacted", 0.2)
        assert replica.log.snapshot.index == index


class TestFollowing:
    def test_replica_is_not_admitted_and_appends_nothing(self) -> None:
        cluster, leader, replica = following()
        last_index = leader.log.last_index
        cluster.crash(replica.id)
        replica.wipe()
        cluster.start(replica.id)
        assert not replica.running.has_joined
        cluster.run(2.0)
        assert leader.log.last_index == replica.log.last_index == last_index
        assert replica.running.has_joined
        assert not replica.running.raft.is_admitted
        assert replica.running.status(cluster.now)["admission"] is None
        assert (status(replica)["lagEntries"], status(replica)["problem"]) == (0, None)

    @pytest.mark.quick("snapshot")
    @pytest.mark.parametrize("is_compacted", [False, True], ids=["entries", "snapshot"])
    def test_restart_downloads_only_what_is_missing(self, is_compacted: bool) -> None:
        cluster, leader, replica = following()
        for _ in range(20):
            index = cluster.commit(bytes(1000))
        cluster.run(0.1)
        cluster.crash(replica.id)
        if is_compacted:
            call(cluster, leader, lambda: leader.compact(index - 1))
        cluster.commit(b"missed")
        cluster.start(replica.id)
        await_data(cluster, replica, b"missed", 3.0)
        assert replica.data == leader.data
        # It reads its last entry again, to compare the logs.
        assert replica.running._catch_up.copied_size < 2000
        assert replica.log.snapshot.index == 0

    def test_poll_of_a_wiped_leader_is_no_invitation(self) -> None:
        """A poll says whether its sender leads, so a replica does not take a request for admission for a promotion."""
        cluster, leader, replica = following()
        cluster.crash(leader.id)
        leader.wipe()
        cluster.start(leader.id)
        cluster.run(3.0)
        assert leader.running.raft.is_admitted
        assert not replica.running.raft.is_admitted

    def test_writes_never_wait_for_replicas(self) -> None:
        cluster, leader, _ = following("456")
        cluster.partition("123")
        start = cluster.now
        cluster.commit(b"x")
        assert cluster.now - start < AT_ONCE
        assert leader.members == "123"

    @pytest.mark.parametrize(("has_later_push", "seconds"), [(True, 0.1), (False, 0.6)])
    def test_lost_push_is_noticed(self, has_later_push: bool, seconds: float) -> None:
        cluster, _, replica = following()
        await_renewal(cluster, replica)
        cluster.partition("123")
        cluster.commit(b"lost")
        cluster.run(0.03)
        cluster.heal()
        assert replica.data == [b"first"]
        if has_later_push:
            cluster.commit(b"later")
        cluster.run_until(lambda: b"lost" in replica.data, seconds)

    def test_replica_follows_the_next_leader(self) -> None:
        cluster, leader, replica = following()
        cluster.crash(leader.id)
        cluster.commit(b"second")
        await_data(cluster, replica, b"second", 3.0)
        cluster.run(0.1)
        cluster.commit(b"third")
        await_data(cluster, replica, b"third", AT_ONCE)

    def test_replica_polls_a_zmq_raft_leader(self) -> None:
        cluster = VirtualCluster(3, spares=(PeerAddress("4", url_of("4")),))
        cluster.zmq_raft_ids = {*cluster.ids}
        replica = cluster.add("4", "123")
        replica.wipe()
        cluster.start()
        cluster.commit(b"first")
        await_data(cluster, replica, b"first", 3.0)
        cluster.commit(b"second")
        await_data(cluster, replica, b"second", 0.6)
        assert replica.running.has_joined
        assert not requests(cluster, replica, constants.FOLLOW)
        cluster.run(1.5)
        assert replica.running.leader_digests.next_index(replica.now()) is None
        assert not requests(cluster, replica, constants.REQUEST_DIGEST)

    @pytest.mark.parametrize("seed", range(1, 4))
    def test_replica_has_the_cluster_id_with_its_first_entry(self, seed: int) -> None:
        cluster = with_spares(seed=seed)
        replica = cluster.peers["4"]
        cluster.start()
        cluster.commit(b"first")
        cluster.run_until(lambda: replica.log.last_index, 3.0)
        assert replica.running.cluster_id == cluster.leader().running.cluster_id is not None

    def test_leader_reports_no_commit_until_its_id_is_permanent(self) -> None:
        """A leader can commit through its followers before its own sync, which makes the id permanent."""
        cluster, (leader, *_) = settled()
        leader.running.clients.identities.is_bound = False
        is_peer = True
        request = Protocols.REQUEST_CONFIGURATION.encode_request(constants.REQUEST_CONFIG, SECRET, is_peer)
        cluster.request(leader.id, b"config", request)
        cluster.run(0.0)
        _, _, _, cluster_id, _, _, commit_index = Protocols.REQUEST_CONFIGURATION.decode_response(
            cluster.client_replies[b"config"][0]
        )
        assert (cluster_id, commit_index) == ("", 0)

    def test_replica_copies_nothing_from_a_leader_that_reported_no_id(self) -> None:
        cluster, leader, replica = following()

        def as_if_founding(peer_id: str, frames: list[bytes]) -> list[bytes]:
            if frames[0][1:] != b"\0\0\xf2":  # The message id of the replica's RequestConfig.
                return frames
            values = Protocols.REQUEST_CONFIGURATION.decode_response(frames[1:])
            return [frames[0], *Protocols.REQUEST_CONFIGURATION.encode_response(*values[:3], "", *values[4:6], 0)]

        cluster.change_reply = as_if_founding
        cluster.crash(replica.id)
        replica.wipe()
        cluster.start(replica.id)
        cluster.run(0.5)
        assert replica.log.last_index == 0
        cluster.change_reply = None
        await_data(cluster, replica, b"first", 0.2)
        assert replica.running.cluster_id == leader.running.cluster_id

    def test_snapshot_has_the_members_of_the_cluster(self) -> None:
        """The initial members are not in the log, and the replica's own list may be incomplete."""
        cluster = with_spares(peer_type=FilePeer)
        replica = cluster.peers["4"]
        replica.configured = ["1", "2"]
        replica._make_machine = KeyValueMachine
        cluster.start()
        cluster.commit(encode_command("put", "key", "value"))
        cluster.run(1.2)
        assert replica.members == "123"
        job = replica.host.compactor.request(force=True, install=False)
        replica.wake()
        cluster.run_until(job.done, 2.0)
        assert replica.log.snapshot.index == job.result() > 0
        assert replica.log.snapshot.context.peers == cluster.leader().running.raft.configuration.to_value()

    def test_replica_finds_the_cluster_through_other_spares(self) -> None:
        cluster, replica = with_replaced_members()
        cluster.commit(b"second")
        cluster.start(replica.id)
        await_data(cluster, replica, b"second", 8.0)
        assert replica.members == "56"


class TestSlowLinks:
    @staticmethod
    def limit_link(cluster: VirtualCluster, replica: Peer, bytes_per_second: float) -> None:
        """Queue all responses to a replica behind each other."""
        deliver_reply = cluster._deliver_reply
        busy_until = cluster.now

        def transmit(source: str, target: str, identity: int, frames: list[bytes]) -> None:
            nonlocal busy_until
            arrival = cluster.now
            if target == replica.id:
                busy_until = max(busy_until, cluster.now) + sum(map(len, frames)) / bytes_per_second
                arrival = busy_until
            cluster.call_at(arrival, lambda: deliver_reply(source, target, identity, frames))

        cluster._deliver_reply = transmit

    def test_burst_is_downloaded_once(self) -> None:
        """Each entry takes longer than a feed lasts without a renewal."""
        cluster, leader, replica = following()
        self.limit_link(cluster, replica, 20_000)
        cluster.sent.clear()
        for _ in range(3):
            cluster.commit(bytes(100_000))
            cluster.run(0.03)
        cluster.run(4.5)
        assert leader.running.clients.feeds.by_identity
        cluster.run_until(lambda: replica.data == leader.data, 12.0)
        assert not requests(cluster, replica, constants.REQUEST_ENTRIES)

    @pytest.mark.slow
    def test_replica_that_falls_behind_says_so(self) -> None:
        cluster, leader, replica = following()
        self.limit_link(cluster, replica, 10_000)
        for _ in range(100):
            cluster.commit(bytes(2000))
            cluster.run(0.1)
        assert status(replica)["lagEntries"] is None
        assert "its link is too slow" in status(replica)["problem"]
        assert replica.running.raft.known_leader_id == leader.id
        cluster.run_until(lambda: status(replica)["problem"] is None, 15.0)


class TestProblems:
    def test_replica_that_is_cut_off_has_no_leader(self) -> None:
        cluster, leader, replica = following()
        assert replica.running.raft.known_leader_id == leader.id
        cluster.partition("123")
        cluster.run(4.5)
        assert (status(replica)["lagEntries"], status(replica)["problem"]) == (None, "no leader responds")
        assert replica.running.raft.known_leader_id is None
        cluster.heal()
        cluster.run_until(lambda: status(replica)["problem"] is None, 3.0)

    def test_replica_logs_the_end_of_an_outage(self, caplog: pytest.LogCaptureFixture) -> None:
        cluster, _, replica = following()
        caplog.clear()
        cluster.partition("123")
        cluster.run(8.0)
        cluster.heal()
        cluster.run(4.0)
        assert warnings_of(replica, caplog) == [
            "4: this read replica does not follow the cluster: no leader responds",
            "4: this read replica now follows the cluster",
        ]

    def test_diverged_replica_adopts_neither_id_nor_entries(self) -> None:
        cluster, _, replica = following()
        cluster.crash(replica.id)
        replica.wipe()
        replica.set_log(1)
        replica.persistence.update_admission(AdmissionRecord(incarnation="00", is_admitted=False).encode())
        cluster.start(replica.id)
        replica.running.raft.commit_index = 1
        cluster.run(2.0)
        assert status(replica)["problem"] == DIVERGED
        assert (replica.running.cluster_id, replica.running.raft.known_leader_id) == (None, None)
        assert replica.terms() == [1]
        assert not replica.running.has_joined

    def test_replica_of_another_cluster_says_so(self) -> None:
        cluster, _, replica = following()
        _, _, foreign = following(seed=2)
        cluster.crash(replica.id)
        replica.log = foreign.log
        replica.persistence = foreign.persistence
        cluster.start(replica.id)
        cluster.run(4.0)
        assert "belongs to another cluster" in status(replica)["problem"]
        assert replica.running.raft.known_leader_id is None


class TestMembership:
    def test_promotion_and_removal(self) -> None:
        cluster, leader, replica = following()
        cluster.change("1234")
        cluster.run(0.1)
        assert (replica.role, status(replica)) == ("follower", None)
        cluster.change("123")
        cluster.run(2.0)
        assert status(replica)["problem"] is None
        assert replica.running.raft.known_leader_id == leader.id
        cluster.commit(b"second")
        await_data(cluster, replica, b"second", AT_ONCE)

    def test_promotion_of_a_long_running_replica_logs_no_warning(self, caplog: pytest.LogCaptureFixture) -> None:
        cluster, _, replica = following()
        cluster.run(10.0)
        caplog.clear()
        cluster.request_change(cluster.leader().id, "1234")
        cluster.run_until(lambda: replica.role == "follower", 3.0)
        assert warnings_of(replica, caplog) == []

    @pytest.mark.slow
    def test_removed_spare_follows_without_a_false_alarm(self, caplog: pytest.LogCaptureFixture) -> None:
        cluster, _, replica = following()
        cluster.change("1234")
        cluster.run(10.0)
        caplog.clear()
        cluster.change("123")
        cluster.run_until(lambda: replica.running.is_replica, 3.0)
        for _ in range(40):
            assert status(replica)["problem"] is None
            cluster.run(0.1)
        assert warnings_of(replica, caplog) == ["4: this peer was removed from the cluster, and is now a read replica"]

    def test_removed_spare_that_is_cut_off_has_no_leader(self) -> None:
        cluster, _, replica = following()
        cluster.change("1234")
        cluster.change("123")
        cluster.run_until(lambda: replica.running.is_replica, 3.0)
        cluster.partition("123")
        cluster.run(4.5)
        assert replica.running.raft.known_leader_id is None

    def test_replica_drops_its_link_to_a_removed_member(self) -> None:
        cluster, leader, replica = following()
        members = sorted({*"123"} - {next(peer_id for peer_id in "123" if peer_id != leader.id)})
        cluster.change(members)
        cluster.run(0.1)
        assert sorted(replica.running.link_urls) == members

    @pytest.mark.slow
    def test_spare_that_knows_no_member_is_found_by_the_leader(self) -> None:
        cluster, replica = with_replaced_members()
        cluster.change("456")
        replica.wipe()
        cluster.settings["spares"] = (PeerAddress("4", url_of("4")),)
        cluster.start(replica.id)
        cluster.run_until(lambda: replica.role == "follower", 10.0)

    def test_stopped_spares_do_not_delay_a_promotion(self) -> None:
        """The learner adopts the cluster id before it has the snapshot. That resets its links, and its search."""
        cluster = with_spares("456789", size=1)
        cluster.start("1")
        index = cluster.commit(b"first")
        leader = cluster.leader()
        call(cluster, leader, lambda: leader.compact(index))
        cluster.request_change("1", "14")
        cluster.start("4")
        cluster.run_until(lambda: cluster.peers["4"].role == "follower", 4.0)

    def test_new_replica_asks_the_members_for_the_leader_before_any_spare(self) -> None:
        cluster = with_spares("45")
        cluster.start(*"1234")
        cluster.commit(b"first")
        cluster.crash("1")
        cluster.run(2.0)
        cluster.start("5")
        await_data(cluster, cluster.peers["5"], b"first", 3.0)
        assert "4" not in {target for source, target, _ in cluster.sent if source == "5"}

    def test_replica_is_admitted_before_it_becomes_a_member(self) -> None:
        cluster, leader, replica = following()
        cluster.request_change(leader.id, "1234")
        cluster.run_until(lambda: leader.members != "123", 3.0)
        assert replica.running.raft.is_admitted

    def test_replica_that_is_added_in_its_absence_gets_admitted(self) -> None:
        cluster, _, replica = following()
        cluster.crash(replica.id)
        cluster.change("1234")
        cluster.start(replica.id)
        cluster.run_until(lambda: replica.role == "follower", 5.0)

    def test_replica_that_is_removed_before_its_admission_stops_seeking_it(self) -> None:
        cluster, leader, replica = following()
        # This is the request that a leader sends to each new member.
        values = (constants.CAPABILITIES, SECRET, leader.id, b"", url_of(leader.id))
        cluster.request(replica.id, b"call", Protocols.CAPABILITIES.encode_request(*values))
        cluster.change_reply = lambda _, frames: [b"lost"] if Poller.is_response(frames[0]) else frames
        cluster.run(0.0)
        assert replica.running.status(cluster.now)["admission"] is not None
        cluster.run(2.0)
        assert not replica.running.raft.is_admitted
        assert replica.running.status(cluster.now)["admission"] is None

    @pytest.mark.slow
    def test_wiped_former_member_seeks_no_admission(self) -> None:
        """Its copy passes through the configuration that has added it, but its key may no longer poll."""
        cluster, leader, replica = following(peer_msg_data_size=64)
        for members in ("1234", "123"):
            cluster.change(members)
            for _ in range(20):
                cluster.commit(bytes(100_000))
        cluster.crash(replica.id)
        replica.wipe()
        cluster.run(20.0)
        cluster.sent.clear()
        cluster.start(replica.id)
        cluster.run_until(lambda: replica.data == leader.data, 5.0)
        assert not any(Poller.is_response(frames[0]) for _, _, frames in cluster.sent)

    def test_wiped_member_is_no_replica(self) -> None:
        cluster, _, replica = following()
        cluster.change("1234")
        cluster.crash(replica.id)
        replica.wipe()
        cluster.start(replica.id)
        cluster.run_until(lambda: replica.running.has_joined, 5.0)
        assert replica.running.raft.is_admitted
        cluster.run(0.5)
        assert (replica.role, replica.data) == ("follower", [b"first"])


def test_new_replica_does_not_read_the_request_ids_of_its_snapshot_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """They take 20 MiB by default. The replica needs only the members, in every iteration."""
    cluster = with_spares(peer_type=FilePeer)
    cluster.start(*"123")
    index = cluster.commit(b"first")
    cluster.run(0.5)
    for peer in cluster.alive:
        peer.compact(index)
    cluster.start("4")
    replica = cluster.peers["4"]
    await_data(cluster, replica, b"first", 5.0)
    assert replica.log.snapshot.index == index
    readers: list[SnapshotFile] = []
    read_context = SnapshotFile.context.fget
    monkeypatch.setattr(SnapshotFile, "context", property(lambda self: readers.append(self) or read_context(self)))
    cluster.commit(b"second")
    await_data(cluster, replica, b"second", 5.0)
    assert readers == []
