"""Deduplication under wrong clocks: no update is applied twice, and no new update is rejected."""

from __future__ import annotations

import logging
from typing import Any
from unittest import mock

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, started
from zmqraft.backup.download import _request_head
from zmqraft.constants import ABSENT, INSTALL_SNAPSHOT, SNAPSHOT_REQUESTS
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.protocol.snapshot_requests import RECORD_SIZE, RequestIdPages
from zmqraft.server.engine.clients import backpressure, requests
from zmqraft.server.engine.peers.outbound import _CAPABILITIES_ID
from zmqraft.storage import MemoryLog

HOUR = 3600.0
REJECTED = (False, ABSENT)


def retry(cluster: VirtualCluster, request_id: bytes) -> object:
    """Retry an update at the leader, and return the acknowledged index."""
    cluster.client_replies.pop(request_id, None)
    cluster.update(cluster.leader().id, b"data", request_id)
    cluster.run(0.5)
    return cluster.committed(request_id)


def check_applied_once(cluster: VirtualCluster, request_id: bytes) -> None:
    for peer in cluster.peers.values():
        assert sum(entry.request_id == request_id for entry in peer.applied) == 1


def run_with_load(cluster: VirtualCluster, seconds: float = 2.0) -> None:
    """Run the cluster with one update every 0.1 s."""
    for _ in range(int(seconds * 10)):
        cluster.commit(b"x")
        cluster.run(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR, 10**8])
@pytest.mark.parametrize("duration", [2.0, 15.0])
def test_deduplicates_across_clock_jump(cluster: VirtualCluster, step: float, duration: float, leader: Peer) -> None:
    request_id = cluster.update(leader.id, b"data")
    run_with_load(cluster)
    leader.clock_step = step
    run_with_load(cluster, duration)
    assert retry(cluster, request_id) == 2
    leader.clock_step = 0.0
    assert retry(cluster, request_id) == 2
    run_with_load(cluster, duration)
    assert retry(cluster, request_id) == 2
    check_applied_once(cluster, request_id)


@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR])
def test_deduplicates_with_wrong_clock_at_restart(cluster: VirtualCluster, step: float) -> None:
    request_id = cluster.update(cluster.leader().id, b"data")
    run_with_load(cluster)
    cluster.crash(*cluster.ids)
    cluster.wall_step = step
    cluster.start()
    cluster.leader()
    cluster.wall_step = 0.0
    assert retry(cluster, request_id) == 2
    run_with_load(cluster)
    check_applied_once(cluster, request_id)


@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR])
def test_deduplicates_on_new_leader_after_clock_jump(cluster: VirtualCluster, step: float, leader: Peer) -> None:
    request_id = cluster.update(leader.id, b"data")
    cluster.run(0.1)
    other = next(peer for peer in cluster.peers.values() if peer is not leader)
    other.clock_step = step
    cluster.run(15.0)
    other.clock_step = 0.0
    cluster.transfer(other.id)
    cluster.run_until(lambda: other.role == "leader")
    assert retry(cluster, request_id) == 2
    check_applied_once(cluster, request_id)


@pytest.mark.quick("32400.0")
@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR])
def test_deduplicates_from_installed_snapshot(cluster: VirtualCluster, step: float, leader: Peer) -> None:
    """The snapshot contains the request ids."""
    behind = next(peer for peer in cluster.peers.values() if peer is not leader)
    behind.clock_step = step
    cluster.crash(behind.id)
    request_id = cluster.update(leader.id, b"data")
    run_with_load(cluster)
    leader.compact(leader.running.last_applied)
    cluster.start(behind.id)
    cluster.run_until(lambda: behind.log.snapshot.index == leader.log.snapshot.index)
    run_with_load(cluster)
    behind.clock_step = 0.0
    cluster.transfer(behind.id)
    cluster.run_until(lambda: behind.role == "leader")
    assert retry(cluster, request_id) == 2
    run_with_load(cluster)


def test_follower_waits_for_snapshot_with_request_ids(cluster: VirtualCluster, leader: Peer) -> None:
    """If the Capabilities response is late, the leader sends the snapshot without request ids, as for zmq-raft."""
    behind = next(peer for peer in cluster.peers.values() if peer is not leader)
    cluster.crash(behind.id)
    request_id = cluster.update(leader.id, b"data")
    run_with_load(cluster)
    leader.compact(leader.running.last_applied)
    del cluster.sent[:]
    cluster.start(behind.id)
    cluster.change_reply = lambda _, frames: [b"lost"] if frames[0] == _CAPABILITIES_ID else frames
    cluster.run(1.0)
    assert INSTALL_SNAPSHOT in {frames[1] for _, _, frames in cluster.sent}
    cluster.change_reply = None
    cluster.run_until(lambda: behind.log.snapshot.index == leader.log.snapshot.index, 2.0)
    assert (behind.log.find_request(request_id), behind.log.requests_expired_until) == (2, 0)


@pytest.mark.quick("-32400.0")
@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR])
def test_learner_copies_request_ids(cluster: VirtualCluster, step: float) -> None:
    """The new peer reads the snapshot as a client does, so the leader's clock cannot help it."""
    request_id = cluster.update(cluster.leader().id, b"data")
    run_with_load(cluster)
    for peer in cluster.peers.values():
        peer.compact(peer.running.last_applied)
    new = cluster.add("4", "123")
    new.clock_step = step
    cluster.start(new.id)
    cluster.run_until(lambda: new.log.snapshot.index > 0)
    cluster.change("1234")
    cluster.transfer(new.id)
    cluster.run_until(lambda: new.role == "leader")
    assert retry(cluster, request_id) == 2
    run_with_load(cluster)


@pytest.mark.quick("32400.0")
@pytest.mark.parametrize("step", [9 * HOUR, -9 * HOUR])
def test_transient_clock_jump_has_no_effect(
    cluster: VirtualCluster, step: float, caplog: pytest.LogCaptureFixture
) -> None:
    """The leader's clock is 9 hours off for 2.5 s. This once made it reject every update for an hour."""
    leader = cluster.leader()
    term = leader.term
    run_with_load(cluster, 0.5)
    leader.clock_step = step
    request_ids = []
    for number in range(50):
        if number == 25:
            leader.clock_step = 0.0
        request_ids.append(cluster.update(leader.id, b"data"))
        cluster.run(0.1)
    assert all(map(cluster.committed, request_ids))
    assert (leader.role, leader.term) == ("leader", term)
    assert "clock" not in caplog.text


def test_transient_clock_jumps_do_not_add_up(
    cluster: VirtualCluster, leader: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        leader.clock_step = 9 * HOUR
        cluster.run(6.0)
        leader.clock_step = 0.0
        cluster.run(0.5)
    assert cluster.leader() is leader
    assert "clock" not in caplog.text


def test_lasting_clock_jump_transfers_leadership(cluster: VirtualCluster, caplog: pytest.LogCaptureFixture) -> None:
    leader = cluster.leader()
    run_with_load(cluster, 0.5)
    leader.clock_step = 9 * HOUR
    cluster.run(9.0)
    assert leader.role == "leader"
    cluster.run(2.0)
    assert cluster.leader() is not leader
    assert f"{leader.id}: the system clock has jumped by +32400 s" in caplog.text
    assert f"{leader.id}: transferring leadership, because the clock of this peer may be wrong" in caplog.text
    # It can still lead with a wrong clock, because the window also follows the log's timestamps.
    cluster.transfer(leader.id)
    cluster.run_until(lambda: leader.role == "leader")
    run_with_load(cluster)
    assert leader.role == "leader"


def test_single_node_accepts_clock_jump() -> None:
    cluster, _ = started(1)
    cluster.wall_step = 9 * HOUR
    request_id = cluster.update("1", b"data")
    cluster.run(0.1)
    assert cluster.committed(request_id) == 2
    cluster.run(15.0)
    run_with_load(cluster, 0.5)
    assert cluster.leader().term == 1


@pytest.mark.slow
def test_cache_overflow_shortens_window(caplog: pytest.LogCaptureFixture) -> None:
    """New updates and membership changes are still accepted while the cache overflows."""
    cluster = VirtualCluster(3)
    for peer in cluster.peers.values():
        peer.log = MemoryLog(request_id_cache_max=100, clock=peer.wall_seconds)
    cluster.start()
    first = cluster.update(cluster.leader().id, b"data")
    for _ in range(400):
        request_ids = [cluster.update(cluster.leader().id, b"data") for _ in range(5)]
        cluster.run(0.5)
        assert all(map(cluster.committed, request_ids))
    cluster.change("12")
    leader = cluster.leader()
    # The ids of the last minute are never evicted.
    assert 500 < len(leader.log.request_index) < 700
    assert "request ids are retained for 6" in caplog.text
    assert caplog.text.count("requestIdCacheMax") == 1
    assert retry(cluster, new_request_id(cluster.wall - 55))
    assert not retry(cluster, new_request_id(cluster.wall - 120))
    assert "the client's clock is behind: correct it, or raise requestIdCacheMax" in caplog.text
    cluster.update(leader.id, b"data", first)
    cluster.run(0.1)
    assert cluster.result(first) == REJECTED
    assert "may have been evicted, so the update might be applied twice" in caplog.text
    # Updates of clients whose clocks are a little slow are accepted.
    assert cluster.committed(first) is None
    late = cluster.update(leader.id, b"data", new_request_id(cluster.wall - 50))
    cluster.run(0.1)
    assert cluster.committed(late)


@pytest.mark.parametrize(
    ("age", "reason"),
    [(HOUR * 9, "too old, or the client's clock is behind"), (-HOUR, "the client's clock is ahead")],
)
def test_logs_which_clock_is_wrong(
    cluster: VirtualCluster, caplog: pytest.LogCaptureFixture, age: float, reason: str
) -> None:
    run_with_load(cluster, 0.5)
    for _ in range(3):
        request_id = cluster.update(cluster.leader().id, b"data", new_request_id(cluster.wall - age))
        cluster.run(0.1)
        assert cluster.result(request_id) == REJECTED
    (record,) = [record for record in caplog.records if "rejected an update" in record.getMessage()]
    assert record.levelno == logging.WARNING
    assert reason in record.getMessage()


@pytest.mark.slow
def test_writer_cannot_ratchet_window(cluster: VirtualCluster) -> None:
    first = cluster.update(cluster.leader().id, b"data")
    accepted = [step for step in range(1, 80) if retry(cluster, new_request_id(cluster.wall + 890 * step))]
    run_with_load(cluster)
    assert accepted == [1]
    assert retry(cluster, first) == 2


def test_flood_of_future_ids_does_not_block_updates() -> None:
    cluster = VirtualCluster(3)
    for peer in cluster.peers.values():
        peer.log = MemoryLog(request_id_cache_max=100, clock=peer.wall_seconds)
    cluster.start()
    leader = cluster.leader()
    flood = [new_request_id(cluster.wall + ahead) for ahead in (720, 840) for _ in range(200)]
    for request_id in flood:
        cluster.update(leader.id, b"data", request_id)
    cluster.run(0.5)
    run_with_load(cluster)
    assert retry(cluster, flood[0]) == 2


def test_replies_with_request_ids_are_limited(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request of a few bytes can have a reply of 600 KB."""
    leader = cluster.leader()
    leader.compact(cluster.commit(b"data"))
    monkeypatch.setattr(backpressure, "CLIENT_SIZE_MAX", 1)
    for _ in range(3):
        cluster.request(leader.id, b"id", Protocols.SNAPSHOT_REQUESTS.encode_request(SNAPSHOT_REQUESTS, SECRET, 1))
    cluster.run(0.1)
    assert (len(cluster.client_replies[b"id"]), leader.running.dropped["too many unread replies"]) == (1, 2)


# --- pages ------------------------------------------------------------------------------------------------------------

PAGE_SIZE = 4 * RECORD_SIZE


@pytest.fixture
def source(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> Peer:
    """A leader whose snapshot covers five pages of ids."""
    monkeypatch.setattr(requests, "_SENT_IDS_SIZE_MAX", PAGE_SIZE)
    leader = cluster.leader()
    for number in range(20):
        cluster.update(leader.id, b"data", new_request_id(cluster.wall - number))
    cluster.run(0.5)
    leader.compact(leader.running.last_applied)
    return leader


def ask_for_ids(cluster: VirtualCluster, first_index: int) -> tuple[Any, ...]:
    protocol = Protocols.SNAPSHOT_REQUESTS
    cluster.request(cluster.leader().id, b"id", protocol.encode_request(SNAPSHOT_REQUESTS, SECRET, first_index))
    cluster.run(0.1)
    (reply,) = cluster.client_replies.pop(b"id")
    return protocol.decode_response(reply)


@pytest.mark.parametrize("compacts", [False, True], ids=["one snapshot", "newer snapshot"])
def test_learner_copies_all_pages(cluster: VirtualCluster, source: Peer, compacts: bool) -> None:
    index = cluster.commit(b"later")
    new = cluster.add("4", "123")
    cluster.start(new.id)
    cluster.run_until(lambda: new.running._catch_up.copied_size)
    if compacts:
        source.compact(index)
    cluster.run_until(lambda: new.log.last_index >= index)
    assert new.log.snapshot.index == source.log.snapshot.index
    assert (new.log.requests_expired_until, new.log.packed_requests(index)) == (1, source.log.packed_requests(index))


@pytest.mark.parametrize("compacts", [False, True], ids=["one snapshot", "newer snapshot"])
def test_backup_copies_all_pages(cluster: VirtualCluster, source: Peer, compacts: bool) -> None:
    chunk = mock.Mock(index=source.log.snapshot.index)
    request_ids = source.log.snapshot.context.request_ids
    if compacts:
        source.compact(cluster.commit(b"later"))
    client = mock.Mock()
    client.request.side_effect = lambda _, first_index, timeout: ask_for_ids(cluster, first_index)
    head = _request_head(client, chunk, RequestIdPages(), mock.Mock())
    assert (head.requests_expired_until, head.request_ids) == (0, request_ids)
    assert client.request.call_count == 5


def test_page_that_overlaps_the_previous_one_is_malformed(cluster: VirtualCluster, source: Peer) -> None:
    pages = RequestIdPages()
    *response, _removed = ask_for_ids(cluster, 1)
    pages.add(*response)
    with pytest.raises(RemoteProtocolError, match=f"from index {pages.next_index} on"):
        pages.add(*response)
