"""Peers with nearly full disks, in virtual time: who leads, and what clients are told."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from support.virtual_cluster import Peer, VirtualCluster
from zmqraft.protocol import Protocols


def started(size: int) -> tuple[VirtualCluster, Peer]:
    cluster = VirtualCluster(size, 1)
    cluster.start()
    cluster.commit(b"before")
    return cluster, cluster.leader()


def set_room(peers: Iterable[Peer], *, is_there: bool) -> None:
    for peer in peers:
        peer.log.shortage = lambda: None if is_there else "1 KiB is free"  # type: ignore[method-assign]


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
    cluster, leader = started(3)
    set_room([leader], is_there=False)
    cluster.run_until(lambda: leader.role == "follower")
    for number in range(30):
        cluster.commit(b"%d" % number)
        cluster.run(0.2)
        assert leader.role == "follower"
    # It still stores the new leader's entries.
    last = cluster.leader().log.last_index
    cluster.run_until(lambda: leader.log.last_index == last)


@pytest.mark.parametrize("size", [1, 3, 5])
def test_full_cluster_rejects_updates_until_space_is_freed(size: int, caplog: pytest.LogCaptureFixture) -> None:
    cluster, _ = started(size)
    set_room(cluster.peers.values(), is_there=False)
    assert "1 KiB is free" in refused(cluster)
    term, last = cluster.leader().term, cluster.leader().log.last_index
    for _ in range(30):
        assert "1 KiB is free" in refused(cluster)
    # Nobody hands over to a peer that has no room either.
    assert (cluster.leader().term, cluster.leader().log.last_index) == (term, last)
    set_room(cluster.peers.values(), is_there=True)
    cluster.run(2.0)
    cluster.commit(b"after")
    for peer_id in cluster.ids:
        said = [
            text for text in caplog.messages if text.startswith((f"{peer_id}: the disk is", f"{peer_id}: the disk has"))
        ]
        assert said == [
            f"{peer_id}: the disk is nearly full, so this peer rejects updates: 1 KiB is free",
            f"{peer_id}: the disk has free space again",
        ]


def test_updates_require_majority_with_free_space() -> None:
    cluster, leader = started(3)
    one, other = (peer for peer in cluster.peers.values() if peer is not leader)
    set_room([one], is_there=False)
    cluster.run(2.0)
    cluster.commit(b"two have room")
    set_room([other], is_there=False)
    assert f"nearly full are those of {', '.join(sorted((one.id, other.id)))}" in refused(cluster)
    set_room([one], is_there=True)
    cluster.run(2.0)
    cluster.commit(b"two have room again")
    assert cluster.leader() is leader
