"""The leader's clocks."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmqraft.errors import CommandError
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.store.records import Store

START = 1_000_000
STORE = Store({}, time_us=START * 10**6)


def read(clock: LeaderClock, now: float, errors: list[float | None]) -> float | None:
    """Return the cluster time since `START`. The clocks are off by ``errors``: the leader's first, None if silent."""
    own, *others = errors
    for number, error in enumerate(others, 1):
        if error is not None:
            clock.report(str(number), round((START + now + error) * 1e6), now)
    times = clock.read([*map(str, range(len(errors)))], now, START + now + (own or 0))
    return None if times is None else times[0] / 1e6 - START


@pytest.mark.parametrize("error", [-86_400, 86_400])
@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_one_wrong_clock_neither_advances_nor_delays_time(size: int, error: float) -> None:
    for wrong in range(size):
        for reporting in range(1, size + 1):
            errors = [None if number >= reporting else error * (number == wrong) for number in range(size)]
            clock = LeaderClock(STORE, 0)
            assert [read(clock, now, errors) for now in (3, 100)] == [3, 100]


@pytest.mark.parametrize("errors", [[0], [0, 0], [-9999, 0, 0], [9999, 0, None], [0, 9999, 0, None, None]])
def test_time_catches_up_after_an_outage(errors: list[float | None]) -> None:
    assert read(LeaderClock(STORE, 3600), 3600, errors) == 3600


def test_waits_briefly_for_majority_after_a_gap() -> None:
    clock = LeaderClock(STORE, 3600)
    assert [read(clock, now, [0, None, None]) for now in (3600, 3601, 3602)] == [None, None, 2]
    assert read(LeaderClock(STORE, 0.5), 0.5, [0, None, None]) == 0.5


def test_only_member_delays_a_large_leap() -> None:
    clock, year = LeaderClock(STORE, 0), 365 * 86_400
    readings = [(1, year), (300, year), (310, 0), (320, year), (619, year), (620, year)]
    assert [read(clock, now, [error]) for now, error in readings] == [1, 300, 310, 320, 619, 620 + year]


def test_time_is_set_back_only_if_majority_and_admin_agree() -> None:
    clock, past = LeaderClock(STORE, 0), START - 5000
    with pytest.raises(CommandError, match="too few members"):
        clock.set_back("abc", 0, past, past)
    clock.report("b", START * 10**6, 0)
    with pytest.raises(CommandError, match="this host differs"):
        clock.set_back("abc", 0, past, past)
    with pytest.raises(CommandError, match="not ahead"):
        clock.set_back("abc", 0, past, START)
    clock.report("c", past * 10**6, 0)
    assert clock.read("abc", 0, past) == (STORE.time_us, 0)
    assert (clock.set_back("abc", 0, past, past), clock.estimate(1)) == (past * 10**6, past + 1)
    clock.resume(STORE)
    assert clock.estimate(0) == START


def test_new_cluster_never_starts_with_one_clock() -> None:
    assert read(LeaderClock(Store({}), 0), 100, [0, None, None]) is None


def test_time_slows_down_until_clocks_catch_up() -> None:
    clock = LeaderClock(STORE, 0)
    assert [read(clock, now, [-10, -10, 0]) for now in (50, 100, 200)] == [45, 90, 190]


def test_ignores_stale_reports_and_former_members() -> None:
    clock = LeaderClock(STORE, 0)
    for member_id, now in (("stale", 0), ("removed", 10), ("b", 10)):
        clock.report(member_id, 0, now)
    assert clock.reachable(["stale", "b"], 13) == {"b": 3_000_000}


def test_member_is_asked_to_take_over_once_per_report() -> None:
    clock = LeaderClock(STORE, 0)
    clock.report("b", 0, 10)
    clock.mark_asked("b")
    assert ([*clock.candidates("bc", 11)], [*clock.awaited("bc", 11)]) == ([], ["b"])
    clock.report("b", 0, 15)
    assert [*clock.candidates("bc", 15)] == ["b"]


@given(st.lists(st.tuples(st.integers(0, 2000), st.lists(st.none() | st.floats(-1e4, 1e4), min_size=3, max_size=3))))
def test_time_is_monotonic_and_uptime_skips_stalls(steps: list[tuple[int, list[float | None]]]) -> None:
    clock, now, readings = LeaderClock(STORE, 0), 0.0, [(0.0, (STORE.time_us, 0))]
    for milliseconds, errors in steps:
        now += milliseconds / 1000
        if read(clock, now, errors) is not None:
            readings.append((now, clock.read("012", now, START + now + (errors[0] or 0)) or (0, 0)))
            clock.committed_uptime_us = readings[-1][1][1]
    for (before, (time_us, uptime_us)), (after, (next_time_us, next_uptime_us)) in pairwise(readings):
        assert time_us <= next_time_us
        assert next_uptime_us - uptime_us == int(min(after - before, 0.5) * 1e6)
