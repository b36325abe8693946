"""The jump of the revisions after a recovery or a restore."""

from __future__ import annotations

import pytest

from support.executors import START_US, Leader, reloaded
from zmqraft import KeyValue
from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.replicated.store import gaps
from zmqraft.replicated.store.records import Store


@pytest.mark.parametrize(
    ("revision", "time_us", "expected"),
    [(7, START_US, START_US), (7, 0, 10**9 + 7), (START_US, START_US, START_US + 10**9), (7, 2**60, 2**52)],
)
def test_jumps_by_margin_and_to_current_time(revision: int, time_us: int, expected: int) -> None:
    store = Store({}, revision=revision, term=5)
    assert gaps.jump(store, 4 + RECOVERY_TERM_MARGIN, time_us) is None
    assert (writes := gaps.jump(store, 5 + RECOVERY_TERM_MARGIN, time_us)) is not None
    assert writes.revision == expected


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
