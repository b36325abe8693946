"""The status that a peer reports to operators."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import VirtualCluster
from zmqraft.protocol.peer_status import planned
from zmqraft.protocol.status import SECONDS
from zmqraft.server.engine.status import Histogram


def status(cluster: VirtualCluster, peer_id: str) -> dict[str, object]:
    return cluster.peers[peer_id].running.status(cluster.now)


def test_histogram_bounds_are_inclusive() -> None:
    histogram = Histogram([1, 10])
    for value in (0, 1, 2, 10, 11):
        histogram.add(value)
    assert histogram.to_value() == {"counts": [2, 2, 1], "sum": 24}


def test_leader_reports_commit_and_follower_metrics(cluster: VirtualCluster) -> None:
    leader = cluster.leader().id
    for _ in range(3):
        cluster.commit(b"data")
    cluster.run(0.2)
    report = cluster.peers[leader].running.status(cluster.now)
    assert (report["state"], report["leaderId"], report["updatesPending"]) == ("Leader", leader, 0)
    assert report["batchEntries"] == {"counts": [3, *[0] * 8], "sum": 3}
    # Each commit takes one round trip.
    assert report["commitSeconds"]["sum"] == pytest.approx(3 * 2 * cluster.delay)
    assert sum(report["commitSeconds"]["counts"]) == 3
    assert len(report["commitSeconds"]["counts"]) == len(SECONDS) + 1
    for follower in report["followers"].values():
        assert follower["matchIndex"] == report["lastIndex"]
        assert follower["roundTripSeconds"] == pytest.approx(2 * cluster.delay)


def test_uncommitted_batches_are_not_measured(cluster: VirtualCluster) -> None:
    old = cluster.leader()
    cluster.partition([peer_id for peer_id in cluster.ids if peer_id != old.id])
    cluster.update(old.id, b"lost")
    cluster.run(1.0)
    assert status(cluster, old.id)["updatesRefused"]["leadership lost"] == 1
    cluster.heal()
    cluster.commit(b"data")
    cluster.run(0.2)
    assert sum(status(cluster, old.id)["commitSeconds"]["counts"]) == 0  # type: ignore[index]


def test_all_peers_count_leader_change(cluster: VirtualCluster) -> None:
    before = {peer_id: status(cluster, peer_id)["leaderChanges"] for peer_id in cluster.ids}
    cluster.transfer(None)
    cluster.run(1.0)
    leader = cluster.leader().id
    for peer_id in cluster.ids:
        report = status(cluster, peer_id)
        assert (report["leaderId"], report["leaderChanges"]) == (leader, before[peer_id] + 1)  # type: ignore[operator]
        assert report["contactSeconds"] < 0.1  # type: ignore[operator]


def test_only_unplanned_leader_change_is_a_failover(cluster: VirtualCluster) -> None:
    old = cluster.leader()
    old.running.transfer.begin(None, old.now(), planned("any text"), force=False)
    cluster.run(1.0)
    assert cluster.leader() is not old
    assert status(cluster, old.id)["failovers"] == 0
    new = cluster.leader().id
    cluster.partition([new], {*cluster.ids} - {new})
    cluster.run(2.0)
    assert status(cluster, old.id)["failovers"] == 1


def test_reports_time_since_last_contact(cluster: VirtualCluster) -> None:
    follower = next(peer_id for peer_id in cluster.ids if peer_id != cluster.leader().id)
    cluster.partition()
    cluster.run(5.0)
    report = status(cluster, follower)
    assert report["leaderId"] is None
    assert report["contactSeconds"] == pytest.approx(5.0, abs=0.1)
    assert report["elections"] == 0  # Its pre-votes fail.
