"""Fault schedules and partitions."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from chaos.faults import partition
from chaos.network import CLIENTS
from chaos.schedule import KINDS, draw_faults, draw_has_keys, draw_size, draw_workload


def test_schedule_is_deterministic() -> None:
    assert draw_faults(7, 120, KINDS) == draw_faults(7, 120, KINDS) != draw_faults(8, 120, KINDS)


def test_draws_exactly_the_supported_kinds() -> None:
    counts = Counter(fault.kind for seed in range(50) for fault in draw_faults(seed, 30, KINDS))
    assert set(counts) == set(KINDS)
    assert {fault.kind for seed in range(50) for fault in draw_faults(seed, 30, ["kill", "pause"])} == {"kill", "pause"}


@pytest.mark.parametrize("seconds", [10, 26, 116])
def test_faults_overlap(seconds: float) -> None:
    for seed in range(100):
        faults = draw_faults(seed, seconds, KINDS)
        assert len(faults) >= 2
        for fault in faults:
            assert fault.at >= 0
            assert fault.duration > 0.29
            assert fault.at + fault.duration <= seconds
            others = [other for other in faults if other is not fault]
            assert any(
                other.at < fault.at + fault.duration and fault.at < other.at + other.duration for other in others
            ), (seed, fault)


def test_cluster_size_is_three_or_five() -> None:
    assert Counter(draw_size(seed) for seed in range(10)) == {3: 5, 5: 5}


def test_one_of_the_two_runs_of_ci_has_keys() -> None:
    for first in range(1, 20, 2):
        assert draw_has_keys(first) != draw_has_keys(first + 1)


def test_keys_are_independent_of_size_and_workload() -> None:
    assert len({(draw_size(seed), draw_workload(seed), draw_has_keys(seed)) for seed in range(8)}) == 8


@pytest.mark.parametrize("size", [3, 4, 5])
def test_partitions_cover_all_shapes(size: int) -> None:
    peers = [str(number) for number in range(1, size + 1)]
    shapes = set()
    for number in range(300):
        description, routes = partition(Random(number), peers, "1")
        shapes.add(description.split(":")[0])
        assert routes
        assert all(source != target and {source, target} <= {*peers, *CLIENTS} for source, target in routes)
    expected = {
        "isolated peer",
        "half",
        "bridge",
        "no inbound",
        "no outbound",
        "one way",
        "all isolated",
        "isolated clients",
    }
    assert shapes == (expected | {"ring"} if size > 3 else expected)
