"""Nearly full disks: leadership transfer and rejection of updates."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from support.virtual.virtual_cluster import Peer, VirtualCluster, settled, started
from zmqraft.protocol import Protocols


def set_free_space(peers: Iterable[Peer], *, available: bool) -> None:
    for peer in peers:
        peer.log.shortage = lambda _: None if available else "1 KiB is free"  # type: ignore[method-assign]


def refusal(cluster: VirtualCluster, request_id: bytes) -> str | None:
    """Return the reason in the last reply to an update, or None."""
    replies = cluster.client_replies.get(request_id)
    return Protocols.REQUEST_UPDATE.decode_response(replies[-1])[2] if replies else None


def refused(cluster: VirtualCluster) -> str:
    """Send updates to the leader until one is refused, and return the reason."""
    reasons: list[str] = []

    def is_refused() -> bool:
        request_id = cluster.update(cluster.leader().id, b"refused")
        cluster.run(0.05)
        reasons.append(refusal(cluster, request_id) or "")
        return reasons[-1] != ""

    cluster.run_until(is_refused)
    return reasons[-1]


def test_leader_low_on_space_transfers_leadership() -> None:
    cluster, (leader, *_) = settled()
    set_free_space([leader], available=False)
    cluster.run_until(lambda: leader.role == "follower")
    for number in range(30):
        cluster.commit(b"%d" % number)
        cluster.run(0.2)
        assert leader.role == "follower"
    # It still stores the new leader's entries.
    last = cluster.leader().log.last_index
    cluster.run_until(lambda: leader.log.last_index == last)


def test_handover_for_a_full_disk_is_no_failover() -> None:
    cluster, peers = settled()
    set_free_space(peers[:1], available=False)
    cluster.run_until(lambda: peers[0].role == "follower")
    cluster.commit(b"after")
    for peer in peers:
        status = peer.running.status(cluster.now)
        *_, reason = status["leaders"][-1]
        assert (status["failovers"], reason) == (0, f"planned: the disk of {peers[0].id} is nearly full")


@pytest.mark.parametrize("size", [1, 3, 5])
def test_full_cluster_rejects_updates_until_space_is_freed(size: int, caplog: pytest.LogCaptureFixture) -> None:
    cluster, _ = settled(size)
    set_free_space(cluster.peers.values(), available=False)
    assert "1 KiB is free" in refused(cluster)
    term, last = cluster.leader().term, cluster.leader().log.last_index
    for _ in range(30):
        assert "1 KiB is free" in refused(cluster)
    # Leadership is not transferred to a peer that is also low on space.
    assert (cluster.leader().term, cluster.leader().log.last_index) == (term, last)
    set_free_space(cluster.peers.values(), available=True)
    cluster.run(2.0)
    cluster.commit(b"after")
    for peer_id in cluster.ids:
        logged = [
            text for text in caplog.messages if text.startswith((f"{peer_id}: the disk is", f"{peer_id}: the disk has"))
        ]
        assert logged == [
            f"{peer_id}: the disk is nearly full, so this peer rejects updates: 1 KiB is free",
            f"{peer_id}: the disk has free space again",
        ]


def test_updates_require_majority_with_free_space() -> None:
    cluster, (leader, one, other) = settled()
    set_free_space([one], available=False)
    cluster.run(2.0)
    cluster.commit(b"two have space")
    set_free_space([other], available=False)
    assert f"the disk is nearly full on {', '.join(sorted((one.id, other.id)))}" in refused(cluster)
    set_free_space([one], available=True)
    cluster.run(2.0)
    cluster.commit(b"two have space again")
    assert cluster.leader() is leader


def test_new_leader_without_space_lets_clients_retry() -> None:
    cluster, (_, short, _) = settled()
    set_free_space([short], available=False)
    cluster.run(1.0)
    cluster.transfer(short.id)
    cluster.run_until(lambda: short.role == "leader")
    request_id = cluster.update(short.id, b"early")
    cluster.run_until(lambda: short.role != "leader")
    cluster.commit(b"later")
    assert refusal(cluster, request_id) is None
    assert b"early" not in cluster.leader().data


def test_failing_handover_ends_in_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, (leader, *_) = settled()
    monkeypatch.setattr(leader.running.transfer, "_is_ready", lambda _: False)
    cluster.run(10.0)
    set_free_space([leader], available=False)
    cluster.run_until(lambda: leader.running.clients.shortage)
    began_at, last = cluster.now, leader.log.last_index
    assert "1 KiB is free" in refused(cluster)
    assert cluster.now > began_at + 3
    assert leader.log.last_index == last


def test_leader_of_node_peers_refuses_at_once() -> None:
    cluster, (leader, *_) = started(zmq_raft=True)
    cluster.run(5.0)
    set_free_space([leader], available=False)
    cluster.run_until(lambda: leader.running.clients.shortage)
    request_id = cluster.update(leader.id, b"refused")
    cluster.run(0.05)
    assert refusal(cluster, request_id)


def test_update_beyond_the_room_is_refused_and_smaller_ones_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, (leader, *_) = settled()
    monkeypatch.setattr(leader.running.disk, "room", lambda _: 1000)
    cluster.run(1.0)
    too_large, first, second = (cluster.update(leader.id, bytes(size)) for size in (1001, 100, 1000))
    cluster.run_until(lambda: cluster.committed(first))
    assert "with room for 1,000" in (refusal(cluster, too_large) or "")
    assert cluster.result(second) is None
    cluster.commit(bytes(1000))
