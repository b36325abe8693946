"""A peer remembers which members run zmqraft, so that a dead member does not stop compaction."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import Peer, VirtualCluster, started


def suspects_after_restart(cluster: VirtualCluster, peer: Peer) -> list[str]:
    cluster.crash(peer.id)
    cluster.start(peer.id)
    return peer.running.zmq_raft_members()


def test_confirmations_survive_a_restart() -> None:
    cluster, peers = started()
    cluster.run(1.0)
    assert [suspects_after_restart(cluster, peer) for peer in peers] == [[], [], []]


def test_followers_confirm_an_added_member() -> None:
    cluster, peers = started()
    cluster.start(cluster.add("4", "123").id)
    cluster.change("1234")
    cluster.run(1.0)
    assert [suspects_after_restart(cluster, peer) for peer in peers] == [[], [], []]


@pytest.mark.parametrize("is_new", [False, True], ids=["wiped", "new"])
def test_peer_without_data_adopts_the_confirmations_of_the_leader(is_new: bool) -> None:
    cluster, (_, dead, peer, *_) = started(5)
    cluster.run(1.0)
    cluster.crash(dead.id)
    if is_new:
        peer = cluster.add("6", "12345")
    else:
        cluster.crash(peer.id)
    peer.wipe()
    cluster.start(peer.id)
    cluster.run_until(lambda: peer.running.raft.is_admitted)
    assert suspects_after_restart(cluster, peer) == []


def test_member_that_returns_to_zmq_raft_loses_its_confirmation() -> None:
    cluster, (leader, changed, _) = started()
    cluster.run(1.0)
    cluster.crash(changed.id)
    cluster.run(3.0)
    cluster.zmq_raft_ids = {changed.id}
    cluster.start(changed.id)
    cluster.run(5.0)
    assert suspects_after_restart(cluster, leader) == [changed.id]
