"""The advice in docs/sizing.md, "Zones and regions"."""

from __future__ import annotations

from functools import partial

import pytest

from support.virtual.virtual_cluster import VirtualCluster

ROUND_TRIP_S = 0.1


def start(size: int, delay: float) -> VirtualCluster:
    cluster = VirtualCluster(size, delay=delay, election_timeout_min=1.0, election_timeout_max=1.5)
    cluster.start()
    cluster.commit(b"first")
    cluster.run(1.0)
    return cluster


def write_duration(cluster: VirtualCluster) -> float:
    began = cluster.now
    cluster.commit(b"timed")
    return cluster.now - began


def test_write_on_the_leader_takes_one_round_trip() -> None:
    cluster = start(3, ROUND_TRIP_S / 2)
    assert write_duration(cluster) == pytest.approx(ROUND_TRIP_S, rel=0.1)


def test_write_waits_only_for_the_nearest_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start(3, 0.001)
    distant = next(each for each in cluster.ids if each != cluster.leader().id)
    deliver = cluster.deliver

    def deliver_later(source: str, target: str, frames: list[bytes]) -> None:
        delay = ROUND_TRIP_S if target == distant else 0.0
        cluster.call_at(cluster.now + delay, partial(deliver, source, target, frames))

    monkeypatch.setattr(cluster, "deliver", deliver_later)
    assert write_duration(cluster) < ROUND_TRIP_S / 10


def test_five_members_survive_the_loss_of_the_leaders_region() -> None:
    cluster = start(5, ROUND_TRIP_S / 2)
    leader = cluster.leader().id
    neighbor = next(each for each in cluster.ids if each != leader)
    cluster.crash(leader, neighbor)
    assert cluster.commit(b"after")
