"""RequestUpdate with complete engines (docs/protocol.md, "Updates")."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, started
from zmqraft.constants import ABSENT, RESEND, UPDATES, UPDATES_MAX
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.protocol.packing import TICKET, pack_updates
from zmqraft.server.engine.clients import requests
from zmqraft.server.engine.clients.requests import ACCEPT_AFTER

HOUR = 3600.0
ACCEPTED = (True, ABSENT)
REJECTED = (False, ABSENT)


def replies(cluster: VirtualCluster, request_id: bytes) -> list[tuple[object, ...]]:
    return [
        Protocols.REQUEST_UPDATE.decode_response(frames)[:2] for frames in cluster.client_replies.get(request_id, [])
    ]


def test_committed_update_gets_one_reply(cluster: VirtualCluster) -> None:
    request_id = cluster.update(cluster.leader().id, b"data")
    cluster.run(1.0)
    assert replies(cluster, request_id) == [(True, 2)]


def test_no_reply_without_quorum(cluster: VirtualCluster, leader: Peer) -> None:
    cluster.partition()
    request_id = cluster.update(leader.id, b"data")
    cluster.run(0.1)
    assert leader.log.last_index == 2
    assert replies(cluster, request_id) == []


def test_retry_returns_same_index_only_for_the_same_data(cluster: VirtualCluster) -> None:
    request_id = cluster.update(cluster.leader().id, b"data")
    for data in (b"date", b"data"):
        cluster.run(0.1)
        cluster.update(cluster.leader().id, data, request_id)
    cluster.run(0.1)
    # Like zmq-raft, `replies` reads the refusal as a permanent rejection.
    assert replies(cluster, request_id) == [(True, 2), REJECTED, (True, 2)]
    assert cluster.leader().log.last_index == 2


def test_deduplicates_across_restarts(cluster: VirtualCluster) -> None:
    """The leader crashes after the commit, and the client retries the update (tests/faults.md, row 42)."""
    request_id = cluster.update(cluster.leader().id, b"data")
    cluster.run(0.1)
    cluster.crash(*cluster.ids)
    cluster.start()
    cluster.update(cluster.leader().id, b"data", request_id)
    cluster.run(0.5)
    assert replies(cluster, request_id)[-1] == (True, 2)
    assert sum(entry.request_id == request_id for entry in cluster.leader().entries()) == 1


def test_retry_before_commit_moves_reply_to_new_route(cluster: VirtualCluster, leader: Peer) -> None:
    """The final reply goes to the connection of the latest retry (tests/faults.md, row W22)."""
    routes: list[bytes] = []
    reply = cluster.reply

    def record(peer: Peer, frames: Sequence[bytes]) -> None:
        routes.extend([frames[0]] if frames[1] == request_id else [])
        reply(peer, frames)

    cluster.reply = record  # type: ignore[method-assign]
    request_id = new_request_id(cluster.wall)
    frames = Protocols.REQUEST_UPDATE.encode_request(b"=", SECRET, b"data")
    now, wall = cluster.now, cluster.wall
    leader.running.receive([b"old route", request_id, *frames], now, wall)
    leader.running.receive([b"new route", request_id, *frames], now, wall)
    leader.running.begin_iteration(now, wall)
    leader.running.finish_iteration(now)
    assert list(leader.running.take_replies()) == [[b"new route", request_id, b"\1"]]
    cluster.run(0.5)
    assert replies(cluster, request_id) == [(True, 2)]
    assert routes == [b"new route"]
    assert leader.log.last_index == 2


def test_slow_update_gets_one_accepted_reply(cluster: VirtualCluster, leader: Peer) -> None:
    cluster.partition()
    request_id = cluster.update(leader.id, b"data")
    cluster.run(ACCEPT_AFTER - 0.01)
    assert replies(cluster, request_id) == []
    cluster.run(0.02)
    assert replies(cluster, request_id) == [ACCEPTED]
    cluster.heal()
    cluster.run(1.0)
    assert replies(cluster, request_id)[1:] in ([(True, 2)], [(False, None)])


# --- batches ----------------------------------------------------------------------------------------------------------


def request_updates(cluster: VirtualCluster, *updates: tuple[bytes, bytes], client: bytes = b"client") -> bytes:
    """Send (request id, data) pairs to the leader as one batch, and return the message id."""
    message_id = new_request_id(cluster.wall)
    frames = Protocols.UPDATES.encode_request(UPDATES, SECRET, *pack_updates(updates))
    cluster.request(cluster.leader().id, message_id, frames, client)
    return message_id


def new_updates(cluster: VirtualCluster, *data: bytes) -> list[tuple[bytes, bytes]]:
    return [(new_request_id(cluster.wall), each) for each in data]


def test_batch_gets_one_reply_with_last_index(cluster: VirtualCluster) -> None:
    updates = new_updates(cluster, b"one", b"two", b"three")
    message_id = request_updates(cluster, *updates)
    cluster.run(0.1)
    assert replies(cluster, message_id) == [(True, 4)]
    assert cluster.leader().data == [b"one", b"two", b"three"]
    # A retry of the batch is deduplicated.
    message_id = request_updates(cluster, *updates)
    cluster.run(0.1)
    assert replies(cluster, message_id) == [(True, 4)]
    assert len(cluster.leader().data) == 3


def test_rejects_batch_with_non_consecutive_indexes(cluster: VirtualCluster) -> None:
    """The client could not map indexes to updates. The new updates are still appended, once each."""
    first, second, third = new_updates(cluster, b"one", b"two", b"three")
    cluster.update(cluster.leader().id, second[1], second[0])
    cluster.run(0.1)
    message_id = request_updates(cluster, first, second, third)
    twice = request_updates(cluster, *new_updates(cluster, b"four"), first, first)
    cluster.run(0.1)
    assert replies(cluster, message_id) == replies(cluster, twice) == [REJECTED]
    assert cluster.leader().data == [b"two", b"one", b"three", b"four"]


@pytest.mark.parametrize("delay", [0, 0.1], ids=["same iteration", "in the log"])
def test_rejects_batch_with_known_ids_and_other_data(cluster: VirtualCluster, delay: float) -> None:
    first, (second_id, _) = updates = new_updates(cluster, b"one", b"two")
    original = request_updates(cluster, *updates)
    if delay:
        cluster.run(delay)
    changed = request_updates(cluster, first, (second_id, b"ten"))
    cluster.run(0.1)
    assert (replies(cluster, original), replies(cluster, changed)) == ([(True, 3)], [REJECTED])
    assert cluster.leader().data == [b"one", b"two"]


def test_rejects_batch_with_expired_id(cluster: VirtualCluster) -> None:
    good, late = new_updates(cluster, b"good", b"late")
    message_id = request_updates(cluster, (new_request_id(cluster.wall - 9 * HOUR), b"old"), good)
    other_id = request_updates(cluster, late, (new_request_id(cluster.wall - 9 * HOUR), b"old"))
    cluster.run(0.1)
    assert replies(cluster, message_id) == replies(cluster, other_id) == [REJECTED]
    assert cluster.leader().data == [b"good", b"late"]


def test_leadership_loss_rejects_batch(cluster: VirtualCluster) -> None:
    cluster.partition()
    updates = new_updates(cluster, b"one", b"two")
    message_id = request_updates(cluster, *updates)
    cluster.run(2.0)
    assert replies(cluster, message_id) == [ACCEPTED, (False, None)]
    cluster.heal()
    cluster.run(1.0)
    message_id = request_updates(cluster, *updates)
    cluster.run(0.1)
    last = max(entry.index for entry in cluster.leader().applied if entry.is_state)
    assert replies(cluster, message_id)[-1] == (True, last)
    assert cluster.leader().data == [b"one", b"two"]


def test_oversized_update_does_not_block_rest_of_batch() -> None:
    """The oversized update is skipped, and the others are appended."""
    cluster = VirtualCluster(3, max_log_entry_data_size=100)
    cluster.start()
    message_id = request_updates(cluster, *new_updates(cluster, b"one", bytes(101), b"three"))
    cluster.run(0.1)
    assert replies(cluster, message_id) == [REJECTED]
    assert cluster.leader().data == [b"one", b"three"]


def test_drops_batch_over_count_limit(cluster: VirtualCluster) -> None:
    message_id = request_updates(cluster, *new_updates(cluster, *[b"x"] * (UPDATES_MAX + 1)))
    cluster.run(0.1)
    assert replies(cluster, message_id) == []
    assert cluster.leader().running.dropped["malformed message"] == 1


# --- other peers ------------------------------------------------------------------------------------------------------


def test_rejects_update_without_known_leader() -> None:
    cluster = VirtualCluster(3)
    cluster.start("1")
    cluster.run(0.1)
    request_id = cluster.update("1", b"data")
    cluster.run(0.1)
    assert replies(cluster, request_id) == [(False, None)]


@pytest.mark.parametrize(
    ("age_seconds", "final"),
    [
        (9 * HOUR, REJECTED),
        (7.76 * HOUR, REJECTED),
        (7.74 * HOUR, (True, 2)),
        (0.0, (True, 2)),
        (-0.24 * HOUR, (True, 2)),
        (-0.26 * HOUR, REJECTED),
    ],
)
def test_request_id_time_window(cluster: VirtualCluster, age_seconds: float, final: object) -> None:
    """The time of a new id must be later than now - (8 h - 15 min), and earlier than now + 15 min."""
    request_id = new_request_id(cluster.wall - age_seconds)
    cluster.update(cluster.leader().id, b"data", request_id)
    cluster.run(0.1)
    assert replies(cluster, request_id) == [final]


@pytest.mark.parametrize("ahead_seconds", [720 * HOUR, -720 * HOUR])
def test_leader_with_wrong_clock_accepts_local_and_remote_ids(ahead_seconds: float) -> None:
    """The leader compares a new id with several earlier ids in the log, so its own update shuts out no other client."""
    cluster, _ = started(1)
    cluster.commit(b"x")
    cluster.crash("1")
    cluster.peers["1"].clock_step = ahead_seconds
    cluster.start("1")
    cluster.leader()
    for ahead in (ahead_seconds, 0.0, ahead_seconds):
        request_id = new_request_id(cluster.wall + ahead)
        cluster.update("1", b"data", request_id)
        cluster.run(0.1)
        assert replies(cluster, request_id)[0][0] is True


def test_known_id_bypasses_time_window(cluster: VirtualCluster) -> None:
    request_id = new_request_id(cluster.wall - 7.7 * HOUR)
    cluster.update(cluster.leader().id, b"data", request_id)
    # The id is too old for a new update, but not evicted yet.
    cluster.wall_step = 0.2 * HOUR
    cluster.run(1.5)
    cluster.update(cluster.leader().id, b"data", request_id)
    cluster.run(0.1)
    assert replies(cluster, request_id) == [(True, 2), (True, 2)]


def test_accepts_any_id_without_ttl() -> None:
    cluster, _ = started(1, request_id_ttl=None)
    request_id = new_request_id(1.0)
    cluster.update("1", b"data", request_id)
    cluster.run(0.1)
    assert replies(cluster, request_id) == [(True, 2)]


def test_evicted_id_stays_rejected_after_clock_rollback(cluster: VirtualCluster) -> None:
    """Otherwise, a jump of the clock could apply an update twice (tests/faults.md, row W21)."""
    request_id = cluster.update(cluster.leader().id, b"data")
    cluster.run(0.1)
    cluster.wall_step = 9 * HOUR
    for _ in range(40):
        cluster.commit(b"x")
    leader = cluster.leader()
    assert leader.log.find_request(request_id) is None
    cluster.wall_step = 0.0
    cluster.update(leader.id, b"data", request_id)
    cluster.run(0.1)
    assert replies(cluster, request_id)[-1] == REJECTED
    assert sum(entry.request_id == request_id for entry in leader.entries()) == 1


@pytest.mark.parametrize("data", [b"", bytes(10 * 1024 * 1024 + 1)], ids=["empty", "too large"])
def test_drops_update_of_invalid_size(cluster: VirtualCluster, data: bytes, leader: Peer) -> None:
    request_id = cluster.update(leader.id, data)
    cluster.run(0.1)
    assert replies(cluster, request_id) == []
    assert leader.running.dropped["malformed message"] == 1
    assert leader.log.last_index == 1


def test_step_down_rejects_pending_updates(cluster: VirtualCluster, leader: Peer) -> None:
    others = [peer_id for peer_id in cluster.ids if peer_id != leader.id]
    cluster.partition(others)
    waiting = [cluster.update(leader.id, b"data") for _ in range(3)]
    cluster.run(0.5)
    assert leader.role != "leader"
    assert all(replies(cluster, request_id)[-1] == (False, None) for request_id in waiting)


def test_queued_update_is_not_appended_in_later_term(
    cluster: VirtualCluster,
) -> None:
    """An update that was queued in one term must not be written in another (tests/faults.md, row 14)."""
    leader = cluster.leader()
    request_id = new_request_id(cluster.wall)
    frames = Protocols.REQUEST_UPDATE.encode_request(b"=", SECRET, b"data")
    leader.running.receive([b"client", request_id, *frames], cluster.now, cluster.wall)
    other = next(peer_id for peer_id in cluster.ids if peer_id != leader.id)
    request = append(78, 1, 1, 1, leader=other)
    leader.running.receive([b"x", b"\1", *request], cluster.now, cluster.wall)
    leader.wake()
    cluster.run(0.001)
    assert leader.log.last_index == 1
    assert replies(cluster, request_id) == [(False, other)]


def test_uncommitted_updates_are_bounded(cluster: VirtualCluster) -> None:
    """Further updates are dropped until capacity is available (tests/faults.md, row W23)."""
    cluster.limits.uncommitted_count_max = 5
    leader = cluster.leader()
    cluster.partition()
    ids = [cluster.update(leader.id, b"data") for _ in range(8)]
    cluster.run(0.05)
    assert leader.log.last_index == 6
    assert leader.running.dropped["too many uncommitted updates"] == 3
    cluster.heal()
    cluster.run(0.2)
    assert [bool(cluster.committed(request_id)) for request_id in ids] == [True] * 5 + [False] * 3
    cluster.update(leader.id, b"data", ids[-1])
    cluster.run(0.1)
    assert cluster.committed(ids[-1]) == 7


@pytest.mark.parametrize(("count_max", "size"), [(16, 1), (1000, 100)], ids=["count", "size"])
def test_update_quota_per_client(
    cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch, count_max: int, size: int
) -> None:
    """Half of the capacity is shared. Beyond that, each client may use an eighth of the total."""
    monkeypatch.setattr(requests, "UNCOMMITTED_SIZE_MAX", 1600)
    cluster.run(1.0)  # The next disk check derives the limits from it.
    cluster.limits.uncommitted_count_max, cluster.limits.overload_count_min = count_max, count_max // 2
    leader, data = cluster.leader(), bytes(size)
    for _ in range(2):  # Committed updates release their quota.
        before = leader.running.dropped.copy()
        cluster.partition()
        greedy = [cluster.update(leader.id, data) for _ in range(14)]
        cluster.run(0.05)
        others = [cluster.update(leader.id, data, client=b"%d" % number) for number in (1, 1, 2, 2, 3, 3, 4, 4)]
        cluster.run(0.05)
        assert leader.running.dropped - before == {
            "too many uncommitted updates per client": 4,
            "too many uncommitted updates": 2,
        }
        cluster.heal()
        cluster.run(0.2)
        assert [bool(cluster.committed(each)) for each in greedy] == [True] * 10 + [False] * 4
        assert [bool(cluster.committed(each)) for each in others] == [True] * 6 + [False] * 2


def test_size_limit_counts_only_pending_updates(cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "UNCOMMITTED_SIZE_MAX", 1000)
    for _ in range(10):
        request_ids = [cluster.update(cluster.leader().id, bytes(400)) for _ in range(2)]
        cluster.run(0.1)
        assert all(map(cluster.committed, request_ids))
    assert "too many uncommitted updates" not in cluster.leader().running.dropped


# --- tickets ----------------------------------------------------------------------------------------------------------


def send_in_turn(
    cluster: VirtualCluster, previous: int, number: int, *ids: bytes, client_id: int = 2**63, client: bytes = b"client"
) -> list[bytes]:
    """Send an update with a ticket, or a batch with these request ids. Return the last reply."""
    message_id = new_request_id(cluster.wall)
    frames = [b"=", SECRET, b"data"]
    if ids:
        frames = [UPDATES, SECRET, *pack_updates((each, b"data") for each in ids)]
    cluster.request(cluster.leader().id, message_id, [*frames, TICKET.pack(client_id, previous, number)], client)
    cluster.run(0.05)
    return [*cluster.client_replies[message_id][-1]]


def resend(number: int, last_taken: int) -> list[bytes]:
    return Protocols.RESEND.encode_response(RESEND, number, last_taken)


def committed_at(index: int) -> list[bytes]:
    return Protocols.REQUEST_UPDATE.encode_response(True, index)


def test_ticket_needs_its_predecessor_and_no_later_transmission(cluster: VirtualCluster) -> None:
    assert send_in_turn(cluster, 0, 1) == committed_at(2)
    assert send_in_turn(cluster, 2, 3) == resend(3, 1)
    assert send_in_turn(cluster, 1, 5) == committed_at(3)
    assert send_in_turn(cluster, 3, 4) == resend(4, 5)


def test_batch_with_ticket_stops_at_a_rejected_update(cluster: VirtualCluster, leader: Peer) -> None:
    ids = [new_request_id(cluster.wall - age) for age in (0, 9 * HOUR, 0)]
    assert send_in_turn(cluster, 0, 1, *ids) == Protocols.UPDATES.encode_response(False)
    assert send_in_turn(cluster, 1, 2) == resend(2, 0)
    assert [entry.request_id for entry in leader.entries() if entry.is_state] == ids[:1]


def test_other_clients_cannot_advance_or_evict_a_ticket(cluster: VirtualCluster, leader: Peer) -> None:
    assert send_in_turn(cluster, 0, 1) == committed_at(2)
    assert send_in_turn(cluster, 0, 2, client=b"has the same id") == committed_at(3)
    for client_id in range(20_000):
        leader.running.clients.reader.record_ticket(b"invents ids", client_id, 1)
    assert send_in_turn(cluster, 2, 3) == resend(3, 1)
    # This client has the identity of a connection that is gone.
    assert send_in_turn(cluster, 1, 2, client_id=7) == resend(2, 0)


def test_forgotten_ticket_costs_one_resend(cluster: VirtualCluster, leader: Peer) -> None:
    assert send_in_turn(cluster, 0, 1) == committed_at(2)
    for connection in range(20_000):
        leader.running.clients.reader.record_ticket(b"%d" % connection, 7, 1)
    assert send_in_turn(cluster, 1, 2) == resend(2, 0)
    assert send_in_turn(cluster, 0, 3) == committed_at(3)
