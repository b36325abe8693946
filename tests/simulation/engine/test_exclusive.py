"""Clusters whose state machine is the only writer of the log (docs/protocol.md, "Exclusive state machines")."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar
from unittest.mock import patch

import pytest

from support.apps.exclusive import Appender
from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, append, entry, settled
from zmqraft.constants import ABSENT, CONFIG_BAD, OBJECT_CALL, OBJECT_QUERY, UNSUPPORTED, UPDATES
from zmqraft.errors import ConfigurationError, LocalProtocolError
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.protocol.packing import pack_updates
from zmqraft.protocol.peer_status import STATE_MACHINE_REMEDY
from zmqraft.server.host.interface import QueueOptions

_Result = TypeVar("_Result")


def make_exclusive(*peers: Peer) -> None:
    for peer in peers:
        peer._make_machine = Appender


def machine(peer: Peer) -> Appender:
    assert isinstance(peer.machine, Appender)
    return peer.machine


def exclusive(size: int = 3, **options: Any) -> tuple[VirtualCluster, list[Peer]]:
    """Bootstrap an idle cluster, and return it and its peers, leader first."""
    cluster = VirtualCluster(size, is_bootstrapped=False, **options)
    make_exclusive(*cluster.peers.values())
    cluster.start()
    leader = cluster.leader()
    cluster.run(1.0)
    return cluster, sorted(cluster.peers.values(), key=lambda peer: peer is not leader)


def in_peer(peer: Peer, function: Callable[[], _Result]) -> _Result:
    results: list[_Result] = []
    peer.call_soon(lambda: results.append(function()))
    peer.cluster.run_until(lambda: results)
    return results[0]


# --- appending ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 3])
def test_appends_at_the_returned_indexes(size: int) -> None:
    cluster, peers = exclusive(size)
    leader, last = peers[0], peers[0].log.last_index
    cluster.wall_step = -1e9
    assert in_peer(leader, lambda: [machine(leader).append(b"a", b"b"), machine(leader).append(b"a")]) == [
        last + 2,
        last + 3,
    ]
    cluster.run(0.02)
    for peer in peers:
        assert machine(peer).data == [b"a", b"b", b"a"]
        assert [(entry.term, entry.data) for entry in peer.entries()[last:]] == [
            (leader.term, data) for data in machine(peer).data
        ]
        assert (len(peer.log.request_index), peer.log.prune_index) == (0, last + 3)


@pytest.mark.parametrize("hook", ["after_apply", "on_tick"])
def test_iterates_promptly_after_work_queued_late_in_an_iteration(hook: str) -> None:
    # Without followers, no response or heartbeat triggers the next iteration.
    cluster, (leader,) = exclusive(1)
    reads: list[int | None] = []
    steps = [lambda: machine(leader).append(b"b"), lambda: leader.running.begin_read(reads.append)]
    machine(leader).ticks_after_apply = True
    setattr(machine(leader), hook, lambda: steps and steps.pop(0)())
    in_peer(leader, lambda: machine(leader).append(b"a"))
    cluster.run(0.0)
    assert machine(leader).data == [b"a", b"b"]
    assert reads in ([leader.log.last_index - 1], [leader.log.last_index])


def test_refuses_to_append_in_another_term_or_on_a_follower() -> None:
    cluster, (leader, follower, _) = exclusive()
    assert in_peer(leader, lambda: machine(leader).append(b"a", term=leader.term - 1)) is None
    assert in_peer(follower, lambda: machine(follower).append(b"a")) is None
    cluster.run(1.0)
    assert machine(leader).data == []


@pytest.mark.parametrize("payloads", [[], [b"a", b""], [b"a", bytes(101)]])
def test_appends_nothing_if_a_payload_is_invalid(payloads: list[bytes]) -> None:
    cluster, (leader,) = exclusive(1, max_log_entry_data_size=100)
    with pytest.raises(LocalProtocolError, match="1 to 100 bytes"):
        machine(leader).append(*payloads)
    cluster.run(2.0)
    assert machine(leader).data == []


def test_limits_uncommitted_entries_without_splitting_an_append() -> None:
    cluster, (leader, *_) = exclusive()
    cluster.limits.uncommitted_count_max = 2
    first, second = in_peer(leader, lambda: [machine(leader).append(b"a", b"b", b"c"), machine(leader).append(b"d")])
    assert (first is not None, second) == (True, None)
    cluster.run(0.1)
    assert in_peer(leader, lambda: machine(leader).append(b"e")) is not None
    cluster.run(0.1)
    assert machine(leader).data == [b"a", b"b", b"c", b"e"]


def test_refuses_to_append_while_the_disk_is_nearly_full() -> None:
    cluster, (leader,) = exclusive(1)
    assert leader.running.clients.shortage is None
    leader.log.shortage = lambda _: "1 KiB is free"  # type: ignore[method-assign]
    leader.log.spare_size = lambda: 0  # type: ignore[method-assign]
    cluster.run_until(lambda: leader.running.clients.shortage)
    assert "1 KiB is free" in str(leader.running.clients.shortage)
    assert in_peer(leader, lambda: machine(leader).append(b"a")) is None
    leader.log.shortage = lambda _: None  # type: ignore[method-assign]
    cluster.run_until(lambda: leader.running.clients.shortage is None)
    assert in_peer(leader, lambda: machine(leader).append(b"b")) is not None
    cluster.run(0.1)
    assert machine(leader).data == [b"b"]


def test_transfer_commits_accepted_entries_and_refuses_later_ones() -> None:
    cluster, (leader, target, _) = exclusive()

    def append_around_transfer() -> list[int | None]:
        before = machine(leader).append(b"before")
        leader.running.transfer.begin(target.id, leader.now(), "test", force=False)
        return [before, machine(leader).append(b"after")]

    last = leader.log.last_index
    assert in_peer(leader, append_around_transfer) == [last + 1, None]
    cluster.run(1.0)
    assert (target.role, machine(target).data) == ("leader", [b"before"])
    assert machine(leader).leaders[-1] == target.id


def test_configuration_entries_do_not_move_accepted_entries() -> None:
    cluster, (leader, kept, _) = exclusive()
    expected: dict[int | None, bytes] = {}

    def append_once() -> None:
        # Only after progress, or the peer would spin.
        if cluster.now not in times:
            times.add(cluster.now)
            data = b"%d" % len(expected)
            expected[machine(leader).append(data)] = data

    times: set[float] = set()
    machine(leader).on_tick = append_once
    cluster.change([leader.id, kept.id])
    machine(leader).on_tick = lambda: None
    cluster.run(0.1)
    assert {entry.index: entry.data for entry in kept.entries() if entry.is_state} == expected
    assert min(filter(None, expected)) < kept.log.config_indexes()[-1] < max(filter(None, expected))


@pytest.mark.parametrize("is_committed", [False, True])
def test_sends_a_requested_commit_notice_without_delay(is_committed: bool) -> None:
    cluster, (leader, follower, other) = exclusive(delay=0.0001)
    index = leader.log.last_index + 1

    def request() -> None:
        leader.running.raft.request_commit_notice(follower.id, index)

    in_peer(leader, lambda: machine(leader).append(b"a"))
    if is_committed:
        machine(leader).after_apply = request
    else:
        request()
    cluster.run(0.001)
    assert (machine(follower).data, machine(other).data) == ([b"a"], [])


# --- reads and requests -------------------------------------------------------------------------------------------


def test_read_waits_for_a_quorum() -> None:
    cluster, (leader, follower, _) = exclusive()
    reads: list[int | None] = []
    in_peer(follower, lambda: follower.running.begin_read(reads.append))
    in_peer(leader, lambda: leader.running.begin_read(reads.append))
    assert reads == [None]
    cluster.run(0.003)
    assert reads == [None, leader.log.last_index]
    cluster.partition()
    in_peer(leader, lambda: leader.running.begin_read(reads.append))
    cluster.run(2.0)
    assert reads[2:] == [None]


@pytest.mark.parametrize(
    ("message_type", "frames", "is_queued"),
    [
        (OBJECT_QUERY, [b"query", b"body"], True),
        (OBJECT_QUERY, [b"query"], False),
        (OBJECT_QUERY, [b"other", b"body"], False),
        (OBJECT_CALL, [b"call", b"body"], True),
        (OBJECT_CALL, [b"call"], False),
    ],
)
def test_machine_gets_the_requests_that_fit_no_queue(message_type: bytes, frames: list[bytes], is_queued: bool) -> None:
    cluster, (leader,) = exclusive(1)
    options = QueueOptions(10, 1000, 1000, b"query", b"refresh")
    in_peer(leader, lambda: leader.host.open_queues(leader.term, options))
    with patch.object(machine(leader), "on_request") as on_request:
        cluster.request(leader.id, b"id", [message_type, SECRET, *frames])
        cluster.run(0.1)
    assert on_request.called != is_queued
    assert not leader.running.dropped


@pytest.mark.parametrize("frames", [[], [b"a"] * 3])
def test_refuses_requests_with_a_wrong_frame_count(frames: list[bytes]) -> None:
    cluster, (leader,) = exclusive(1)
    cluster.request(leader.id, b"id", [OBJECT_QUERY, SECRET, *frames])
    cluster.run(0.1)
    assert [reply[0] for reply in cluster.client_replies[b"id"]] == [UNSUPPORTED]
    assert leader.running.dropped == {"malformed message": 1}


# --- compaction ---------------------------------------------------------------------------------------------------


def test_state_machine_triggers_and_defers_compaction() -> None:
    cluster, (leader, stopped, _) = exclusive()
    cluster.crash(stopped.id)
    index = in_peer(leader, lambda: machine(leader).append(b"a"))
    machine(leader).retention, machine(leader).is_snapshot_wanted = "history is retained", True
    cluster.run(3.0)
    assert (leader.log.snapshot.index, leader.running.status(0)["compactionWaitsFor"]) == (0, "history is retained")
    in_peer(leader, lambda: machine(leader).append(b"b"))
    machine(leader).retention, machine(leader).is_snapshot_wanted = None, False
    cluster.run(3.0)
    assert leader.log.snapshot.index == index
    stopped.start()
    cluster.run_until(lambda: machine(stopped).data == [b"a", b"b"])


# --- refusals -----------------------------------------------------------------------------------------------------


def test_refuses_raw_updates() -> None:
    cluster, (leader, follower, _) = exclusive()
    last, batch_id = leader.log.last_index, new_request_id(cluster.wall)
    updates = pack_updates([(new_request_id(cluster.wall), b"raw") for _ in range(2)])
    cluster.request(leader.id, batch_id, Protocols.UPDATES.encode_request(UPDATES, SECRET, *updates))
    request_ids = [batch_id, cluster.update(leader.id, b"raw"), cluster.update(follower.id, b"raw")]
    cluster.run(0.1)
    assert [*map(cluster.result, request_ids)] == [(False, ABSENT)] * 3
    assert leader.log.last_index == last
    assert leader.running.status(leader.now())["updatesRefused"]["raw update"] == 3


def make_different(peer: Peer, kind: str) -> None:
    """Make a peer that has an ordinary state machine differ from the others in one of three ways."""
    others = [other for other in peer.cluster.peers.values() if other is not peer]
    make_exclusive(*([peer] if kind == "exclusive" else others))
    if kind == "zmq-raft":
        peer.cluster.zmq_raft_ids.add(peer.id)
        peer.roll_back()


KINDS = ["exclusive", "ordinary", "zmq-raft"]


@pytest.mark.parametrize("kind", KINDS)
def test_different_kinds_do_not_bootstrap(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    cluster = VirtualCluster(3, is_bootstrapped=False)
    first, _, odd = cluster.peers.values()
    make_different(odd, kind)
    cluster.start()
    cluster.run(5.0)
    assert not cluster.leaders
    status = first.running.status(first.now())
    assert status["rejections"] == {"3": {"reason": "wrong state machine", "by": "3"}}
    assert status["admission"]["waitingFor"] == ["3"]
    served = "by 3, but not by 1" if kind == "exclusive" else "by 1, but not by 3"
    assert served in status["admission"]["message"]
    assert f"1: replicated objects are served {served}. {STATE_MACHINE_REMEDY}" in caplog.messages
    assert STATE_MACHINE_REMEDY in (first.running.admission.override(first.now()) or "")


def test_bootstraps_after_the_odd_peer_is_restarted() -> None:
    cluster = VirtualCluster(3, is_bootstrapped=False)
    odd = cluster.peers["3"]
    make_different(odd, "ordinary")
    cluster.start()
    cluster.run(2.0)
    cluster.crash(odd.id)
    make_exclusive(odd)
    odd.start()
    leader = cluster.leader()
    in_peer(leader, lambda: machine(leader).append(b"a"))
    cluster.run_until(lambda: machine(odd).data == [b"a"])


@pytest.mark.quick("exclusive")
@pytest.mark.parametrize("kind", KINDS)
def test_different_kind_does_not_join(kind: str) -> None:
    cluster = VirtualCluster(2, is_bootstrapped=False)
    odd = cluster.add("3", "123")
    make_different(odd, kind)
    cluster.start("1", "2")
    cluster.leader()
    cluster.crash("1", "2")
    for peer in cluster.peers.values():
        peer.configured = [*"123"]
    cluster.start()
    cluster.run(5.0)
    leader = cluster.leader()
    request_id = cluster.request_change(leader.id, "123")
    cluster.run(2.0)
    status, error = cluster.change_result(request_id) or (None, None)
    assert (status, STATE_MACHINE_REMEDY in str(error)) == (CONFIG_BAD, True)
    assert (leader.members, odd.log.last_index) == ("12", 0)


def test_same_kind_joins() -> None:
    cluster, (leader, *_) = exclusive(2)
    in_peer(leader, lambda: machine(leader).append(b"a"))
    new = cluster.add("3", "123")
    make_exclusive(new)
    new.start()
    cluster.change("123")
    cluster.run_until(lambda: new.role == "follower" and machine(new).data == [b"a"])


def test_ignores_a_zmq_raft_leader() -> None:
    cluster, (leader, follower, _) = exclusive()
    term, last = leader.term, leader.log.last_index
    cluster.inject(follower.id, 1, append(term + 1, last, term, last, entry(last + 1, term + 1), leader=leader.id))
    cluster.run(0.01)
    assert (follower.term, follower.log.last_index) == (term, last)
    assert follower.running.dropped["wrong state machine"] == 1


def test_refuses_the_log_of_an_ordinary_state_machine() -> None:
    cluster, (peer,) = settled(1)
    cluster.crash(peer.id)
    make_exclusive(peer)
    with pytest.raises(ConfigurationError, match="without replicated objects"):
        peer.start()
