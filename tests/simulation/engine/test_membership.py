"""Membership changes by joint consensus (Raft paper, §6; tests/faults.md, "Membership")."""

from __future__ import annotations

from random import Random

import pytest

from support.virtual.invariants import Invariants
from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, url_of
from zmqraft.config.settings import PeerAddress
from zmqraft.constants import ABSENT, CONFIG_BAD, CONFIG_IN_PROGRESS, EXTENDED_INSTALL_SNAPSHOT
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.raft import Raft
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, encode_json, new_request_id
from zmqraft.protocol.url import with_key
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers.identities import NONCE_SIZE, routing_id


def with_learners(size: int = 3, new: str = "", **settings: object) -> VirtualCluster:
    """Return a running cluster with a leader, and with ``new`` peers that run but are not members."""
    cluster = VirtualCluster(size, **settings)  # type: ignore[arg-type]
    members = list(cluster.ids)
    for peer_id in new:
        cluster.add(peer_id, members)
    cluster.start()
    cluster.leader()
    return cluster


def others(cluster: VirtualCluster, peer: Peer) -> list[Peer]:
    return [each for each in cluster.peers.values() if each is not peer]


def connection_to(peer: Peer) -> bytes:
    """Return the routing id with which another zmqraft peer of the cluster connects to this one."""
    return routing_id(bytes(NONCE_SIZE), peer.id, peer.cluster.cluster_id)


def check_same(cluster: VirtualCluster, ids: str) -> None:
    """Check that these peers are the members and have applied the same entries."""
    peers = [cluster.peers[peer_id] for peer_id in ids]
    last = cluster.commit(b"the last")
    cluster.run_until(lambda: all(peer.running.last_applied >= last for peer in peers))
    cluster.run_until(lambda: len({peer.running.last_applied for peer in peers}) == 1)
    assert [peer.members for peer in peers] == [ids] * len(ids)
    assert all(peer.applied == peers[0].applied for peer in peers)
    assert [peer.failure for peer in cluster.peers.values()] == [None] * len(cluster.peers)


@pytest.fixture
def cluster() -> VirtualCluster:
    return with_learners(3)


@pytest.mark.quick("add one")
@pytest.mark.parametrize(
    ("new", "ids"),
    [("4", "1234"), ("45", "12345"), ("", "12"), ("", "1"), ("456", "456"), ("45", "145"), ("45", "1245")],
    ids=["add one", "add two", "remove one", "remove two", "replace all", "add two, remove two", "add two, remove one"],
)
def test_membership_change(new: str, ids: str) -> None:
    cluster = with_learners(3, new)
    before = cluster.commit(b"before")
    index = cluster.change(ids)
    assert index > before
    assert cluster.commit(b"after") > index
    check_same(cluster, ids)
    leader = cluster.leader()
    assert leader.data == [b"before", b"after", b"the last"]
    # The log has two configurations: the joint one, then the new one.
    assert next(entry.index for entry in leader.applied if entry.is_config) == index
    assert len([entry for entry in leader.applied if entry.is_config]) == 2
    for peer_id in set(cluster.ids) - set(ids):
        assert cluster.peers[peer_id].role == "client"


def test_rejects_concurrent_change() -> None:
    cluster = with_learners(3, "4567")
    cluster.crash("4", "5", "6", "7")
    leader = cluster.leader()
    first = cluster.request_change(leader.id, "1234567")
    cluster.run(0.1)
    second = cluster.request_change(leader.id, "12")
    cluster.run(0.01)
    assert cluster.change_result(second) == (3, ABSENT)
    cluster.start("4", "5", "6", "7")
    cluster.run_until(lambda: cluster.changed(first))
    assert cluster.change("12") > 0
    check_same(cluster, "12")


@pytest.mark.parametrize("update", ["pending", "committed", "compacted", "later"])
def test_update_with_the_same_id_is_no_earlier_attempt(update: str, cluster: VirtualCluster) -> None:
    cluster.commit(b"before")
    leader = cluster.leader()
    request_id = new_request_id(cluster.wall)
    if update == "later":
        cluster.request_change(leader.id, "12", request_id)
    cluster.update(leader.id, b"junk", request_id)
    if update in ("committed", "compacted"):
        cluster.run_until(lambda: cluster.committed(request_id))
    if update == "compacted":
        leader.compact(leader.running.last_applied)
    if update != "later":
        cluster.request_change(leader.id, "12", request_id)
    cluster.run(1.0)
    # The replies to the update have the same id.
    (reply,) = [frames for frames in cluster.client_replies[request_id] if frames[0] == bytes([CONFIG_BAD])]
    assert b"new request id" in reply[1]
    check_same(cluster, "123")


def test_retry_of_a_compacted_change_succeeds() -> None:
    cluster = with_learners(3, "4")
    leader = cluster.leader()
    request_id = cluster.request_change(leader.id, "1234")
    cluster.run_until(lambda: cluster.changed(request_id))
    leader.compact(leader.running.last_applied)
    reply = cluster.client_replies.pop(request_id)[-1]
    cluster.request_change(leader.id, "1234", request_id)
    cluster.run(0.1)
    assert cluster.client_replies[request_id] == [reply]


def test_removed_leader_redirects_clients(caplog: pytest.LogCaptureFixture) -> None:
    """The removed leader queries the members for its successor, and redirects every client to it."""
    cluster = with_learners(3)
    leader = cluster.leader()
    cluster.run(0.5)
    cluster.request_change(leader.id, [peer.id for peer in others(cluster, leader)])
    updates: list[bytes] = []

    def update() -> bool:
        updates.append(cluster.update(leader.id, b"%d" % len(updates)))
        return leader.role == "client" and not leader.running.transfer.in_progress

    while not update():
        cluster.run(0.002)
    new = cluster.leader()
    assert new is not leader
    assert [text for text in caplog.messages if "was removed from the cluster: stop it" in text] == [
        f"{leader.id}: this peer was removed from the cluster: stop it, or add it again"
    ]
    replies = [cluster.result(request_id) for request_id in updates]
    assert (False, new.id) in replies
    assert not [reply for reply in replies if reply is not None and not reply[0] and reply != (False, new.id)]
    # Later clients are redirected too.
    request = Protocols.REQUEST_CONFIG.encode_request(b"^", SECRET)
    cluster.request(leader.id, b"\7", request)
    cluster.run(0.01)
    is_leader, leader_id, _ = Protocols.REQUEST_CONFIG.decode_response(cluster.client_replies[b"\7"][-1])
    assert (is_leader, leader_id) == (False, new.id)


@pytest.mark.slow
def test_removed_peer_does_not_disrupt_leader() -> None:
    """The removed peer still has the old configuration, so it keeps requesting votes (tests/faults.md, row 35)."""
    cluster = with_learners(4)
    cluster.leader()
    removed = next(peer for peer in cluster.peers.values() if peer.role == "follower")
    rest = "".join(peer.id for peer in others(cluster, removed))
    cluster.partition(rest)
    cluster.change(rest)
    cluster.run(5.0)
    cluster.heal()
    leader = cluster.leader()
    term = leader.term
    for _ in range(20):
        cluster.commit(b"undisturbed")
        cluster.run(0.5)
    assert (leader.role, leader.term) == ("leader", term)


def test_stops_waiting_for_unreachable_removed_peer(cluster: VirtualCluster, leader: Peer) -> None:
    removed, rest = others(cluster, leader)
    cluster.crash(removed.id)
    cluster.change([leader.id, rest.id])
    assert list(leader.running.raft.departing_peers) == [removed.id]
    cluster.run_until(lambda: not leader.running.raft.departing_peers, 10.0)
    assert set(leader.running.link_urls) == {rest.id}


def test_peer_dropped_and_added_in_same_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages in flight to the removed peer no longer count, so the leader does not wait for their replies."""
    cluster = with_learners(3)
    leader = cluster.leader()
    removed, rest = others(cluster, leader)
    cluster.crash(removed.id)
    cluster.change([leader.id, rest.id])
    cluster.run_until(lambda: leader.running.outbound.peers[removed.id].outstanding)
    leader.running.raft.progress[removed.id].leaves_at = cluster.now
    monkeypatch.setattr("zmqraft.server.engine.promotion._GRACE_PERIOD", 0.0)
    cluster.request_change(leader.id, "123", new_request_id(cluster.wall))
    cluster.run(1.0)
    assert removed.id in leader.members
    cluster.start(removed.id)
    check_same(cluster, "123")


def test_retried_change_is_idempotent() -> None:
    cluster = with_learners(3, "4")
    leader = cluster.leader()
    request_id = cluster.request_change(leader.id, "1234")
    cluster.run_until(lambda: cluster.changed(request_id))
    index = cluster.changed(request_id)
    cluster.client_replies.clear()
    cluster.request_change(cluster.leader().id, "1234", request_id)
    cluster.run(0.01)
    assert [reply[0] for reply in cluster.client_replies[request_id]] == [b"\1"]
    assert cluster.changed(request_id) == index
    assert len([entry for entry in cluster.leader().applied if entry.is_config]) == 2


def test_pending_change_sends_keepalives() -> None:
    cluster = with_learners(2, "34")
    cluster.crash("3", "4")
    request_id = cluster.request_change(cluster.leader().id, "1234")
    cluster.run(0.25)
    assert cluster.client_replies[request_id] == [[b"\1"], [b"\1"]]
    # Without a majority, the leader soon steps down.
    cluster.partition()
    cluster.run(1.0)
    assert cluster.client_replies[request_id][-1] == [b"\0", b"\xc0"]


def test_batched_updates_keep_indexes_across_change() -> None:
    """The updates already have indexes, so the configuration is appended after them."""
    cluster = with_learners(3, "4")
    leader = cluster.leader()
    for other in others(cluster, leader):
        cluster.cut |= {(leader.id, other.id), (other.id, leader.id)}
    updates = [cluster.update(leader.id, b"%d" % number) for number in range(20)]
    cluster.run(0.05)
    more = [cluster.update(leader.id, b"more %d" % number) for number in range(20)]
    request_id = cluster.request_change(leader.id, "1234")
    cluster.run(0.05)
    cluster.heal()
    cluster.run_until(lambda: cluster.changed(request_id))
    cluster.run_until(lambda: all(cluster.committed(each) is not None for each in [*updates, *more]))
    by_index = {entry.index: entry for entry in cluster.leader().applied}
    assert [by_index[cluster.committed(each) or 0].request_id for each in [*updates, *more]] == [*updates, *more]


@pytest.mark.parametrize(
    ("value", "error"),
    [
        ("x", ("TypeError", "peers must be an array")),
        ([], ("AssertionError", "at least one peer must be defined in a cluster")),
        ([["1", "tcp://127.0.0.1:8000"], ["1", "tcp://127.0.0.1:9"]], ("AssertionError", "peer id must be unique")),
        ([["1", "tcp://127.0.0.1:8000"], ["9", "tcp://127.0.0.1:8000"]], ("AssertionError", "peer url must be unique")),
        ([["1", "tcp://127.0.0.1:8000"], ["", "tcp://127.0.0.1:9"]], ("AssertionError", "peer id must be")),
        ([["a\0", "tcp://127.0.0.1:9"]], ("AssertionError", "'a\\x00' is not a valid")),
        ([["9", "tcp://[::1%\0]:9"]], ("AssertionError", "'tcp://[::1%\\x00]:9' is not a valid")),
        ([["1", "tcp://127.0.0.1:9"]], ("AssertionError", "new peers must be consistent with current configuration")),
        ([["9", "tcp://127.0.0.1:8000"]], ("AssertionError", "new peers must be consistent")),
        ([["1", "nonsense"]], ("AssertionError", "peer url")),
        ([["9", "udp://127.0.0.1:9"]], ("AssertionError", "peer url protocol must be tcp:")),
        ([["9", "tcp://0.0.0.0:9"]], ("AssertionError", "peer url protocol must be tcp:")),
        ([["9", "tcp://127.0.0.1"]], ("AssertionError", "peer url must be tcp://address:port")),
        ([["9", "tcp://127.0.0.1:0"]], ("AssertionError", "peer url protocol must be tcp:")),
        ([["9", "tcp://127.0.0.1:70000"]], ("AssertionError", "peer url protocol must be tcp:")),
        ([["9", "tcp://127.0.0.1:9/x"]], ("AssertionError", "peer url protocol must be tcp:")),
        ([["9"]], ("TypeError", "a peer must be an array")),
        ([7], ("TypeError", "a peer must be an array")),
        ([[7, "tcp://127.0.0.1:9"]], ("TypeError", "a peer must be an array")),
        (
            [["1", "tcp://127.0.0.1:8000"], ["2", "tcp://127.0.0.1:8001"], ["3", "tcp://127.0.0.1:8002"]],
            ("Error", "no change in cluster membership"),
        ),
    ],
    ids=str,
)
def test_rejects_invalid_configuration(value: object, error: tuple[str, str]) -> None:
    cluster = with_learners(3)
    leader = cluster.leader()
    request_id = new_request_id(cluster.wall)
    cluster.request(leader.id, request_id, Protocols.CONFIG_UPDATE.encode_request(b"&", SECRET, value))
    cluster.run(0.01)
    status, found = cluster.change_result(request_id) or (None, None)
    assert status == 2
    assert isinstance(found, dict)
    assert (found["name"], found["message"][: len(error[1])]) == error
    assert leader.members == "123"
    assert not leader.running.raft.is_reconfiguring


def test_rejects_expired_request_id() -> None:
    cluster = with_learners(3, "4")
    request_id = cluster.request_change(cluster.leader().id, "1234", new_request_id(cluster.wall - 9 * 3600))
    cluster.run(0.01)
    assert cluster.change_result(request_id) == (4, ABSENT)


def test_follower_redirects_change(cluster: VirtualCluster, leader: Peer) -> None:
    request_id = cluster.request_change(others(cluster, leader)[0].id, "12")
    cluster.run(0.01)
    assert cluster.change_result(request_id) == (0, leader.id)


class TestJoining:
    """A peer that is not a member reads the snapshot and the log as a client does (docs/protocol.md, "Joining")."""

    def test_tails_committed_entries(self) -> None:
        cluster = with_learners(3, "4")
        for number in range(10):
            cluster.commit(b"%d" % number)
        four = cluster.peers["4"]
        cluster.run_until(lambda: four.applied == cluster.leader().applied)
        last = cluster.commit(b"later")
        cluster.run_until(lambda: four.running.last_applied == last)
        assert four.role == "client"
        cluster.run_until(lambda: four.running._catch_up.progress == f"entry {last} (100 %)")
        cluster.change("1234")
        cluster.run_until(lambda: four.role == "follower")

    @pytest.mark.parametrize("zmq_raft", [False, True])
    def test_installs_snapshot_first(self, zmq_raft: bool) -> None:
        """A new peer uses RequestEntries, which zmq-raft peers also serve."""
        cluster = VirtualCluster(3, peer_msg_data_size=64)
        cluster.add("4", "123")
        if zmq_raft:
            cluster.zmq_raft_ids = {"1", "2", "3", "4"}
        cluster.start("1", "2", "3")
        last = max(cluster.commit(b"update %d" % number) for number in range(50))
        members = [cluster.peers[each] for each in "123"]
        cluster.run_until(lambda: all(peer.running.last_applied == last for peer in members))
        for peer in members:
            peer.compact(last - 10)
        cluster.start("4")
        four = cluster.peers["4"]
        seen = set()
        cluster.run_until(lambda: seen.add(four.running._catch_up.progress) or four.running.last_applied == last)
        assert any(each.startswith("a snapshot, ") for each in seen)
        assert four.applied == cluster.leader().applied
        assert four.log.snapshot.index == last - 10
        # The snapshots of zmq-raft contain no configuration.
        assert (four.log.snapshot.context.peers is None) is zmq_raft
        cluster.change("1234")
        cluster.commit(b"after")
        check_same(cluster, "1234")

    def test_newer_snapshot_restarts_download(self) -> None:
        """The new peer has half of a snapshot when its connection breaks. Meanwhile, the leader creates a newer one."""
        cluster = VirtualCluster(1, peer_msg_data_size=64)
        cluster.add("4", "1")
        cluster.start("1")
        one, four = cluster.peers["1"], cluster.peers["4"]
        last = max(cluster.commit(b"update %d" % number) for number in range(50))
        one.compact(last)
        cluster.start("4")
        cluster.run_until(lambda: four.running._catch_up._incoming.offset > 500)
        cluster.cut = {("1", "4"), ("4", "1")}
        cluster.run(0.1)
        last = max(cluster.commit(b"more %d" % number) for number in range(50))
        one.compact(last)
        cluster.run(5.0)
        cluster.heal()
        cluster.run_until(lambda: four.running.last_applied == last)
        assert four.applied == one.applied

    def test_resumes_after_interruptions(self) -> None:
        """A new peer resumes after the leader is lost, after its connections break, and after its own crash."""
        cluster = VirtualCluster(3, peer_msg_data_size=64)
        cluster.add("4", "123")
        cluster.start("1", "2", "3")
        last = max(cluster.commit(b"update %d" % number) for number in range(100))
        cluster.start("4")
        four = cluster.peers["4"]
        cluster.run_until(lambda: four.log.last_index > 20)
        leader = cluster.leader()
        cluster.cut = {(leader.id, "4"), ("4", leader.id)}
        cluster.run(3.0)
        previous = four.log.last_index
        assert previous < last
        cluster.crash("4", leader.id)
        assert four.log.last_index >= 20
        cluster.heal()
        cluster.start("4")
        cluster.run_until(lambda: four.running.last_applied >= last)
        cluster.start(leader.id)
        cluster.change("1234")
        check_same(cluster, "1234")

    def test_discovers_peers_missing_from_peer_list(self) -> None:
        cluster = with_learners(3, "45")
        cluster.change("12345")
        cluster.change("145")
        cluster.commit(b"new members")
        late = cluster.add("6", "123")
        cluster.start("6")
        cluster.run_until(lambda: late.members == "145")
        cluster.change("1456")
        check_same(cluster, "1456")

    def test_overwrites_uncommitted_entries_of_former_member(self) -> None:
        """A leader with uncommitted entries is partitioned and removed, then restarts as a learner."""
        cluster = with_learners(4)
        removed = cluster.leader()
        rest = "".join(peer.id for peer in others(cluster, removed))
        cluster.partition()
        for _ in range(3):
            cluster.update(removed.id, b"x")
        cluster.run_until(lambda: removed.log.last_index == 4)
        previous = removed.entries()
        cluster.crash(removed.id)
        cluster.heal()
        cluster.change(rest)
        for number in range(5):
            cluster.commit(b"%d" % number)
        removed.configured = list(rest)
        removed.persistence.update_peers([(each, url_of(each)) for each in rest], None, None)
        cluster.start(removed.id)
        assert removed.role == "client"
        cluster.run_until(lambda: removed.applied == cluster.leader().applied)
        assert removed.entries()[0] == previous[0]
        assert removed.entries()[1] != previous[1]

    def test_ignores_entries_after_gap(self) -> None:
        cluster = VirtualCluster(3)
        cluster.add("4", "123")
        cluster.start("4")
        four = cluster.peers["4"]
        entries = [LogEntry(index, 2, EntryType.STATE, new_request_id(), b"x") for index in (5, 6)]
        four.running.raft.step_committed_entries(EntryBatch.from_entries(entries), [], cluster.now)
        cluster.run(0.01)
        assert (four.log.last_index, four.term) == (0, 0)

    def test_member_ignores_copied_entries(self) -> None:
        cluster = VirtualCluster(3)
        cluster.start("1")
        one = cluster.peers["1"]
        entries = [LogEntry(index, 2, EntryType.STATE, new_request_id(), b"x") for index in (1, 2)]
        one.running.raft.step_committed_entries(EntryBatch.from_entries(entries), [], cluster.now)
        cluster.run(0.01)
        assert (one.log.last_index, one.term) == (0, 0)


class TestUnknownSenders:
    """A member has missed the configuration that made another peer a member (tests/faults.md, row 33)."""

    def cut_off(self) -> tuple[VirtualCluster, Peer, Peer, list[Peer]]:
        """Cut off one of peers 1 to 3 while peer 4 replaces another one.

        Return the cluster, the peer that was cut off, peer 4, and the others.
        """
        cluster = with_learners(3, "4")
        leader = cluster.leader()
        isolated = others(cluster, leader)[0]
        keep = [leader.id, next(peer.id for peer in others(cluster, leader) if peer.id not in (isolated.id, "4"))]
        cluster.partition([*keep, "4"], [isolated.id])
        cluster.change(sorted([leader.id, isolated.id, "4"]))
        cluster.run(1.0)
        return cluster, isolated, cluster.peers["4"], [cluster.peers[each] for each in keep]

    def test_elects_new_member_despite_outdated_candidate(self) -> None:
        """A peer that missed the change always campaigns first, and requests votes only from the old members.

        The new member needs that peer's vote to win.
        """
        cluster = with_learners(3, "45")
        leader = cluster.leader()
        isolated = others(cluster, leader)[0]
        cluster.partition([isolated.id], [each for each in cluster.ids if each != isolated.id])
        cluster.change([isolated.id, "4", "5"])
        cluster.run(1.0)
        cluster.crash(leader.id, cluster.leader().id)
        new = next(cluster.peers[peer_id] for peer_id in "45" if cluster.peers[peer_id].engine is not None)
        cluster.heal()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                Raft,
                "_randomize_timeout",
                lambda raft: setattr(raft, "election_timeout", 0.2 if raft.id == isolated.id else 0.3),
            )
            cluster.run_until(lambda: new.role == "leader", 6.0)
        cluster.run_until(lambda: isolated.members == f"{isolated.id}45")

    def test_unknown_sender_needs_peer_routing_id(self) -> None:
        """See docs/protocol.md, "Elections and commits", 1."""
        cluster, isolated, four, rest = self.cut_off()
        cluster.crash("4", *(peer.id for peer in rest))
        last = four.log.last_index
        vote = Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, "4", 50, last, four.log.last_term)
        cluster.request(isolated.id, b"\7", vote)
        request = append(50, 0, 0, 0, leader="4")
        cluster.request(isolated.id, b"\10", request)
        cluster.run(0.01)
        assert cluster.client_replies.keys().isdisjoint([b"\7", b"\10"])
        cluster.request(isolated.id, b"\7", vote, connection_to(isolated))
        cluster.run(0.01)
        (reply,) = cluster.client_replies[b"\7"]
        assert Protocols.REQUEST_VOTE.decode_response(reply) == (50, True)

    def test_ignores_unknown_sender_while_leader_is_active(self, cluster: VirtualCluster, leader: Peer) -> None:
        follower, _ = others(cluster, leader)
        cluster.commit(b"x")
        vote = Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, "9", 50, 99, 50)
        cluster.request(follower.id, b"\7", vote, connection_to(follower))
        request = append(50, 0, 0, 0, leader="9")
        cluster.request(follower.id, b"\10", request, connection_to(follower))
        cluster.run(0.5)
        (reply,) = cluster.client_replies[b"\7"]
        assert Protocols.REQUEST_VOTE.decode_response(reply) == (1, False)
        assert b"\10" not in cluster.client_replies
        assert leader.role == "leader"

    def test_ignores_unknown_sender_that_contradicts_commit(self) -> None:
        """The same message from a member would stop the peer."""
        cluster = VirtualCluster(3)
        one = cluster.peers["1"]
        one.set_log(1, 1, 1)
        one.applied = one.entries()
        cluster.start("1")
        entry = LogEntry(2, 50, EntryType.STATE, new_request_id(), b"x").to_bytes()
        for prev in ((2, 7), (1, 1)):
            request = append(50, *prev, 3, entry, leader="9")
            cluster.request("1", b"\7", request, connection_to(one))
            cluster.run(0.01)
        assert b"\7" not in cluster.client_replies
        assert (one.failure, one.terms(), one.term) == (None, [1, 1, 1], 1)


@pytest.mark.slow
@pytest.mark.parametrize("ids", ["1234", "12", "124", "3456"])
def test_change_during_snapshot_transfer(ids: str) -> None:
    """The peer that gets the snapshot stays a member, is removed, or is the only one that stays."""
    cluster = VirtualCluster(3, peer_msg_data_size=64)
    for peer_id in "456":
        cluster.add(peer_id, "123")
    cluster.limits.append_size_max = 64
    cluster.start()
    cluster.commit(b"before")
    cluster.crash("3")
    last = max(cluster.commit(b"update %d" % number) for number in range(50))
    rest = [peer for peer in cluster.peers.values() if peer.id != "3"]
    cluster.run_until(lambda: all(peer.running.last_applied >= last for peer in rest))
    for peer in rest:
        peer.compact(last)
    cluster.start("3")
    three = cluster.peers["3"]
    cluster.run_until(
        lambda: sum(to == "3" and frames[1] == EXTENDED_INSTALL_SNAPSHOT for _, to, frames in cluster.sent) > 5
    )
    assert three.log.snapshot.index == 0
    cluster.change(ids)
    cluster.commit(b"after")
    check_same(cluster, ids)
    if "3" in ids:
        assert three.log.snapshot.index >= last
    else:
        cluster.run_until(lambda: three.role == "client")


def test_snapshot_uses_configuration_at_its_index(cluster: VirtualCluster, leader: Peer) -> None:
    """A later configuration may still be truncated (tests/faults.md, row 26)."""
    index = cluster.commit(b"before")
    rest = [peer.id for peer in others(cluster, leader)]
    cluster.partition([leader.id], rest)
    cluster.request_change(leader.id, [leader.id, rest[0]])
    cluster.run(0.05)
    assert " " in leader.members
    leader.compact(index)
    assert leader.log.snapshot.context.peers == [(each, url_of(each)) for each in "123"]
    cluster.crash(leader.id)
    cluster.start(leader.id)
    cluster.heal()
    check_same(cluster, "123")


@pytest.mark.parametrize("is_index_known_early", [True, False])
def test_restart_drops_applied_configurations_but_remembers_replaced_keys(is_index_known_early: bool) -> None:
    """The commit loop never drops any, and the check of a retried change relies on the oldest one."""
    peer = VirtualCluster(2).peers["1"]
    old_key, new_key = "a" * 64, "b" * 64
    for index, key in enumerate((old_key, new_key), 1):
        members = ClusterConfiguration((("1", url_of("1")), ("2", with_key(url_of("2"), key))))
        peer.applied.append(LogEntry(index, 1, EntryType.CONFIG, new_request_id(), encode_json(members.to_value())))
    peer.put_log(peer.applied, term=1)
    if is_index_known_early:
        engine = Engine(peer.settings, peer.log, peer.persistence, last_applied=2, now=0.0, random=Random(1))
    else:
        peer.start()  # An application's state machine reports its index only after the engine exists.
        engine = peer.running
    assert [*engine.raft.configurations] == [(2, members)]
    assert engine._addresses._replaced_keys == {old_key}


@pytest.mark.parametrize("seed", range(5))
def test_leader_with_uncommitted_removal_campaigns(seed: int) -> None:
    """The other peer needs its vote, but has a shorter log (Raft thesis, §4.2.2)."""
    cluster = VirtualCluster(2, seed)
    cluster.start()
    cluster.commit(b"before")
    leader = cluster.leader()
    (other,) = others(cluster, leader)
    cluster.request_change(leader.id, [other.id])
    cluster.run_until(lambda: leader.members == other.id)
    # Only the leader has the final configuration on its disk.
    cluster.cut = {(leader.id, other.id), (other.id, leader.id)}
    cluster.run(0.05)
    assert other.members == f"12 {other.id}"
    cluster.crash(leader.id)
    cluster.heal()
    cluster.start(leader.id)
    assert leader.members == other.id
    cluster.run_until(lambda: other.members == other.id)
    cluster.run_until(lambda: (leader.role, other.role) == ("client", "leader"))
    cluster.commit(b"after")
    cluster.run(5.0)
    assert (leader.role, other.role) == ("client", "leader")


def test_peer_with_committed_removal_does_not_campaign(cluster: VirtualCluster) -> None:
    """A restart loses the commit index, which the removed peer must recover from the other peers."""
    removed = others(cluster, cluster.leader())[0]
    cluster.change([peer.id for peer in cluster.peers.values() if peer is not removed])
    cluster.run_until(lambda: removed.role == "client")
    cluster.crash(removed.id)
    cluster.start(removed.id)
    leader = cluster.leader()
    term = leader.term
    cluster.run(10.0)
    assert (removed.role, leader.role, leader.term) == ("client", "leader", term)
    assert removed.term <= term


class TestRejoining:
    """A removed id rejoins with an empty disk (tests/faults.md, row 36).

    It counts as a new peer once all other peers have its removal in their logs, and must not start earlier. A lagging
    peer would count its vote as the old member's, and could win without entries that were committed since.
    """

    @pytest.mark.slow
    @pytest.mark.parametrize("seed", range(6))
    def test_random_removals_and_partitions(self, seed: int) -> None:
        """Repeatedly remove and add peers under random partitions."""
        random = Random(seed)
        cluster = VirtualCluster(random.choice((3, 4, 5)), seed)
        all_ids = list(cluster.ids)
        for peer in cluster.peers.values():
            peer.configured = all_ids
        invariants = Invariants(cluster)
        cluster.on_event = invariants.check
        cluster.start()
        for _ in range(8):
            cluster.heal()
            cluster.commit(b"before")
            removed = cluster.peers[random.choice(all_ids)]
            if random.random() < 0.5:
                cluster.crash(removed.id)
            cluster.change([each for each in all_ids if each != removed.id])
            cluster.run(random.choice((0.0, 0.01, 1.0, 5.0)))
            if removed.engine is not None:
                cluster.crash(removed.id)
            leader = cluster.leader()
            members = [each for each in cluster.peers.values() if each is not removed]
            known = leader.running.raft.configurations.current_index
            cluster.run_until(lambda: all(each.log.last_index >= known for each in members))  # noqa: B023
            removed.wipe()
            invariants.forget(removed.id)
            cluster.start(removed.id)
            cluster.run(random.choice((0.0, 0.3, 1.0)))
            cluster.request_change(cluster.leader().id, all_ids)
            for _ in range(4):
                group = random.sample(all_ids, random.randint(1, len(all_ids) - 1))
                cluster.partition(group, [each for each in all_ids if each not in group])
                for leader in cluster.leaders:
                    cluster.update(leader.id, b"update")
                cluster.run(random.choice((0.01, 0.3, 1.0)))
            cluster.heal()
            # Until it is admitted, it counts as a failed peer, and a change may be waiting for it.
            cluster.run_until(lambda: removed.running.raft.is_admitted)  # noqa: B023
            cluster.run(1.0)
            cluster.run_until(lambda: not cluster.leader().running.raft.is_reconfiguring)
            if cluster.leader().members != "".join(all_ids):
                cluster.change(all_ids)
        cluster.heal()
        check_same(cluster, "".join(all_ids))
        invariants.check_end()


class TestExpectedMembers:
    """A ConfigUpdate with the members that its sender has read."""

    @staticmethod
    def outcome(cluster: VirtualCluster, request_id: bytes) -> tuple[int, object] | None:
        cluster.run_until(lambda: cluster.change_result(request_id) not in (None, (1, ABSENT)))
        return cluster.change_result(request_id)

    def test_does_not_undo_completed_change(self) -> None:
        cluster = with_learners(3, "45")
        cluster.change("1234")
        stale = cluster.request_change(cluster.leader().id, "1235", expected="123")
        assert self.outcome(cluster, stale) == (CONFIG_IN_PROGRESS, ABSENT)
        assert cluster.leader().members == "1234"
        current = cluster.request_change(cluster.leader().id, "12345", expected="4321")
        cluster.run_until(lambda: cluster.changed(current) is not None)
        check_same(cluster, "12345")

    @pytest.mark.quick("1234")
    @pytest.mark.parametrize("ids", ["1234", "124", "12345"])
    def test_waits_for_admission_even_with_a_quorum(self, ids: str) -> None:
        cluster = with_learners(3, "5")
        cluster.add("4", "123")
        first = cluster.request_change(cluster.leader().id, ids, expected="123")
        status, error = self.outcome(cluster, first) or (None, None)
        assert (status, cluster.leader().members) == (CONFIG_BAD, "123")
        assert "4 is unreachable or not admitted" in str(error)
        retry = cluster.request_change(cluster.leader().id, ids, expected="123")
        cluster.run(3.0)
        cluster.start("4")
        cluster.run_until(lambda: cluster.changed(retry))
        assert cluster.peers["4"].running.raft.is_admitted

    def test_plain_request_needs_only_a_quorum(self, cluster: VirtualCluster) -> None:
        cluster.add("4", "123")
        cluster.change("1234")
        assert cluster.leader().members == "1234"

    def test_does_not_undo_promotion(self) -> None:
        cluster = VirtualCluster(3)
        cluster.add("4", "1234")
        for peer in cluster.peers.values():
            peer.configured = list("1234")
        cluster.start()
        cluster.run_until(lambda: cluster.peers["4"].members == "1234" and cluster.peers["4"].role != "learner")
        cluster.commit(b"after the promotion")
        stale = cluster.request_change(cluster.leader().id, "12", expected="123")
        assert self.outcome(cluster, stale) == (CONFIG_IN_PROGRESS, ABSENT)
        check_same(cluster, "1234")

    def test_union_of_joint_configuration_is_stale(self) -> None:
        """During a removal, RequestConfig still reports the removed member."""
        cluster = with_learners(4, "5")
        cluster.change("123")
        stale = cluster.request_change(cluster.leader().id, "12345", expected="1234")
        assert self.outcome(cluster, stale) == (CONFIG_IN_PROGRESS, ABSENT)

    @pytest.mark.parametrize("has_failover", [False, True])
    def test_retry_is_no_conflict(self, has_failover: bool) -> None:
        cluster = with_learners(3, "4")
        leader = cluster.leader()
        request_id = cluster.request_change(leader.id, "1234", expected="123")
        while cluster.changed(request_id) is None:
            cluster.request_change(leader.id, "1234", request_id, expected="123")
            cluster.run(0.001)
        replies = cluster.client_replies[request_id]
        assert {Protocols.CONFIG_UPDATE.decode_response(reply)[0] for reply in replies} == {1}
        index = cluster.changed(request_id)
        if has_failover:
            cluster.crash(leader.id)
        del cluster.client_replies[request_id]
        cluster.request_change(cluster.leader().id, "1234", request_id, expected="123")
        assert self.outcome(cluster, request_id) == (1, index)

    @pytest.mark.parametrize(("suffix", "status"), [("?key=none", 1), ("?key=" + "0" * 64, CONFIG_IN_PROGRESS)])
    def test_compares_keys(self, suffix: str, status: int, cluster: VirtualCluster) -> None:
        """A client with keys adds the first suffix to the URLs that have no key."""
        expected = [[each, url_of(each) + suffix] for each in "123"]
        peers = [[each, url_of(each)] for each in "12"]
        request_id = new_request_id(cluster.wall)
        frames = Protocols.CONDITIONAL_CONFIG_UPDATE.encode_request(b"&", SECRET, peers, expected)
        cluster.request(cluster.leader().id, request_id, frames)
        assert (self.outcome(cluster, request_id) or ())[:1] == (status,)

    @pytest.mark.parametrize("expected", [None, [], "123", [["1"]], [["1", 2]]])
    def test_drops_malformed_list(self, expected: object, cluster: VirtualCluster, leader: Peer) -> None:
        frames = Protocols.CONDITIONAL_CONFIG_UPDATE.encode_request(b"&", SECRET, [["1", url_of("1")]], expected)
        cluster.request(leader.id, new_request_id(cluster.wall), frames)
        check_same(cluster, "123")
        assert leader.running.dropped["malformed message"] == 1


class TestFormerMembers:
    @staticmethod
    def with_former_member(*, knows_removal: bool) -> tuple[VirtualCluster, Peer, Peer]:
        """Return a cluster, its leader, and a stopped peer that has missed many entries since its removal."""
        cluster = with_learners(3)
        cluster.commit(b"first")
        leader = cluster.leader()
        former = others(cluster, leader)[0]
        if not knows_removal:
            cluster.crash(former.id)
        cluster.change({*"123"} - {former.id})
        cluster.run(20.0)
        if knows_removal:
            cluster.crash(former.id)
        for _ in range(20):
            cluster.commit(bytes(100_000))
        return cluster, leader, former

    @pytest.mark.parametrize("knows_removal", [True, False])
    def test_is_added_once_it_has_caught_up(self, knows_removal: bool) -> None:
        cluster, leader, former = self.with_former_member(knows_removal=knows_removal)
        members = leader.members
        last_index = leader.log.last_index
        cluster.start(former.id)
        cluster.request_change(leader.id, "123", expected=members)
        cluster.run_until(lambda: leader.members != members, 5.0)
        assert former.log.last_index >= last_index
        check_same(cluster, "123")

    @pytest.mark.slow
    def test_may_take_long_to_receive_a_snapshot(self) -> None:
        cluster, leader, former = self.with_former_member(knows_removal=False)
        leader.compact(leader.running.last_applied)
        deliver = cluster.deliver
        busy_until = cluster.now

        def deliver_slowly(source: str, target: str, frames: list[bytes]) -> None:
            nonlocal busy_until
            arrival = cluster.now
            if target == former.id:
                busy_until = max(busy_until, cluster.now) + sum(map(len, frames)) / 150_000
                arrival = busy_until
            cluster.call_at(arrival, lambda: deliver(source, target, frames))

        cluster.deliver = deliver_slowly
        members = leader.members
        began_at = cluster.now
        cluster.start(former.id)
        cluster.request_change(leader.id, "123", expected=members)
        cluster.run_until(lambda: leader.members != members, 60.0)
        assert cluster.now > began_at + 10.0

    @pytest.mark.slow
    def test_that_cannot_catch_up_changes_nothing(self) -> None:
        cluster, leader, former = self.with_former_member(knows_removal=True)
        members = leader.members
        former.send = lambda actions: None
        cluster.start(former.id)
        request_id = cluster.request_change(leader.id, "123", expected=members)
        cluster.run(10.0)
        assert f"applies to {former.id}, resync it" in str(cluster.change_result(request_id))
        assert leader.members == members


class TestPresumedMembers:
    """Which listed peers get the peer role. `test_missed_changes.py` uses real keys."""

    @staticmethod
    def presumed(peer: Peer) -> str:
        return "".join(sorted(peer.running.presumed_members(peer.cluster.now)))

    @staticmethod
    def restart(peer: Peer, listed: str) -> None:
        peer.cluster.crash(peer.id)
        peer.configured = list(listed)
        peer.start()

    def test_only_unknown_ids_while_leaderless(self) -> None:
        cluster = with_learners(4, spares=(PeerAddress("6", url_of("6")),))
        cluster.change("123")
        follower = next(peer for peer in others(cluster, cluster.leader()) if peer.id != "4")
        cluster.run_until(lambda: follower.members == "123")
        self.restart(follower, "12345")
        assert self.presumed(follower) == "5"
        cluster.run_until(lambda: follower.running.raft.leader_id is not None)
        assert self.presumed(follower) == ""
        cluster.partition()
        cluster.run_until(lambda: self.presumed(follower) == "5")

    def test_leader_presumes_nobody(self) -> None:
        cluster = with_learners(1)
        leader = cluster.leader()
        cluster.commit(b"stores the configuration")
        self.restart(leader, "12")
        cluster.run_until(lambda: leader.role == "leader")
        assert self.presumed(leader) == ""

    def test_unknown_leader_keeps_role_until_its_addition_arrives(self) -> None:
        cluster = with_learners(3, "4")
        cluster.commit(b"before")
        cluster.crash("3")
        cluster.change("234")
        cluster.run_until(lambda: cluster.peers["4"].members == "234")
        cluster.crash("1", "2")
        returning = cluster.peers["3"]
        self.restart(returning, "2345")
        assert self.presumed(returning) == "45"
        cluster.run_until(lambda: returning.running.raft.leader_id == "4")
        assert (returning.members, self.presumed(returning)) == ("123", "4")
        cluster.run_until(lambda: returning.members == "234")
        assert self.presumed(returning) == ""

    def test_learner_notices_loss_of_leader(self, cluster: VirtualCluster) -> None:
        """It may have missed its own promotion, too."""
        cluster.change("12")
        learner = cluster.add("4", "125")
        learner.start()
        assert self.presumed(learner) == "", "it is not admitted yet"
        cluster.run_until(lambda: learner.running.raft.is_admitted)
        for _ in range(20):
            cluster.run(0.3)
            assert self.presumed(learner) == ""
        cluster.crash("1", "2", "3")
        cluster.run_until(lambda: self.presumed(learner) == "5")
