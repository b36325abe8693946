"""The work of a first start grows linearly with the number of objects."""

from __future__ import annotations

import cProfile
import pstats

import pytest

from support.virtual.executors import Leader
from zmqraft import Replicated, Table, command
from zmqraft.replicated import compatibility, manifests


class Shelf(Replicated):
    def __init__(self) -> None:
        self.items: Table[str, int] = Table()

    @command
    def put(self, key: str) -> None:
        self.items[key] = 1


def count_calls(object_count: int) -> int:
    """Return the number of function calls that a member needs to start a new cluster."""
    objects = {f"shelf{number}": Shelf() for number in range(object_count)}
    with cProfile.Profile() as profile:
        leader = Leader(objects)
        catalog = leader.services.catalog
        manifests.encode(catalog)
        compatibility.check(catalog, leader.store).verify()
        assert not [*compatibility.orphans(catalog, leader.store)]
    leader.apply(objects["shelf0"].put, "key")
    return pstats.Stats(profile).total_calls


@pytest.mark.slow
def test_each_object_adds_the_same_work() -> None:
    count_calls(1)  # This fills the caches.
    # All sizes exceed the caches of decoded schemas, so each object misses them equally often.
    small, medium, large = map(count_calls, (70, 140, 210))
    assert large - medium < 1.02 * (medium - small)
