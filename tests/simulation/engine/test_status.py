"""What a peer tells operators, in virtual time."""

from __future__ import annotations

import pytest

from support.virtual_cluster import VirtualCluster
from zmqraft.server.engine.status import SECONDS, Histogram

DELAY = 0.001


@pytest.fixture
def cluster() -> VirtualCluster:
    cluster = VirtualCluster(3, delay=DELAY)
    cluster.start()
    cluster.leader()
    cluster.run(0.1)
    return cluster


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
    told = cluster.peers[leader].running.status(cluster.now)
    assert (told["state"], told["leaderId"], told["updatesPending"]) == ("Leader", leader, 0)
    assert told["batchEntries"] == {"counts": [3, *[0] * 8], "sum": 3}
    # The entries travel to a follower and back.
    assert told["commitSeconds"]["sum"] == pytest.approx(3 * 2 * DELAY)
    assert sum(told["commitSeconds"]["counts"]) == 3
    assert len(told["commitSeconds"]["counts"]) == len(SECONDS) + 1
    for follower in told["followers"].values():
        assert follower["matchIndex"] == told["lastIndex"]
        assert follower["roundTripSeconds"] == pytest.approx(2 * DELAY)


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
        told = status(cluster, peer_id)
        assert (told["leaderId"], told["leaderChanges"]) == (leader, before[peer_id] + 1)  # type: ignore[operator]
        assert told["contactSeconds"] < 0.1  # type: ignore[operator]


def test_reports_time_since_last_contact(cluster: VirtualCluster) -> None:
    follower = next(peer_id for peer_id in cluster.ids if peer_id != cluster.leader().id)
    cluster.partition()
    cluster.run(5.0)
    told = status(cluster, follower)
    assert told["leaderId"] is None
    assert told["contactSeconds"] == pytest.approx(5.0, abs=0.1)
    assert told["elections"] == 0  # nobody would vote for it
