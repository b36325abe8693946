"""The jump of the revisions after a recovery or a restore."""

from __future__ import annotations

from dataclasses import replace

import pytest

from support.virtual.executors import START_US, Leader, reloaded
from zmqraft import KeyValue
from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.replicated.store import gaps
from zmqraft.replicated.store.records import Store


@pytest.mark.parametrize(
    ("revision", "time_us", "expected"),
    [(7, START_US, START_US), (7, 0, 10**9 + 7), (START_US, START_US, START_US + 10**9), (7, 2**60, 2**52)],
)
def test_jumps_to_current_time_or_by_margin(revision: int, time_us: int, expected: int) -> None:
    assert gaps.jump(Store({}, revision=revision), time_us).revision == expected


def test_notices_recovery_by_term() -> None:
    store = Store({}, term=5)
    assert not gaps.is_recovered(store, 4 + RECOVERY_TERM_MARGIN)
    assert gaps.is_recovered(store, 5 + RECOVERY_TERM_MARGIN)


def test_young_cluster_does_not_jump_past_current_time() -> None:
    """Otherwise, a second restore of its backup, or a recreated cluster, could reuse revisions."""
    store = Store({}, revision=START_US + 7)
    assert gaps.jump(store, START_US + 10**6).revision == START_US + 10**6


def test_existing_data_keeps_its_numbers() -> None:
    leader = Leader(kv := KeyValue())
    revision = leader.apply(kv.put, "key", 1)
    leader.services = replace(leader.services, starts_with_jump=True)
    leader._start_executor(leader.store.term)
    assert leader.apply(kv.put, "key", 2) == revision + 1


def test_leader_jumps_once_and_timers_still_work() -> None:
    leader = Leader(kv := KeyValue())
    leader.apply(kv.put, "old", 1, ttl=10)
    # The term of a `Leader` is fixed.
    leader = Leader(kv := KeyValue(), reloaded(leader.store._replace(term=leader.store.term - RECOVERY_TERM_MARGIN)))
    assert leader.apply(kv.put, "expires", 1, ttl=10) == START_US + 1
    leader = Leader(kv := KeyValue(), reloaded(leader.store))
    assert leader.apply(kv.put, "stays", 1, ttl=10) == START_US + 2
    leader.apply(kv.put, "stays", 2)
    leader.pass_time(11)
    assert [kv.get(key) for key in ("old", "expires", "stays")] == [None, None, 2]
