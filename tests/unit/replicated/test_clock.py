"""The time of the log follows the leader's clock, and no other."""

from __future__ import annotations

import pytest

from zmqraft.errors import ClosedError
from zmqraft.replicated.clock import LogClock, reached_by_majority

SECOND = 1_000_000


def test_time_passes_after_the_leader_has_told_it() -> None:
    clock = LogClock()
    with pytest.raises(ClosedError, match="has not heard from a leader"):
        clock.time_us(0.0)
    clock.set(1000 * SECOND, now=5.0)
    assert clock.time_us(7.5) == 1002.5 * SECOND


def test_an_entry_that_comes_late_does_not_set_the_clock_back() -> None:
    """A peer was cut off when the leader told the time. It goes back no faster than a leader corrects the time."""
    clock = LogClock()
    clock.set(1000 * SECOND, now=0.0)
    clock.set(1002 * SECOND, now=10.0)
    assert clock.time_us(10.0) == 1009 * SECOND


def test_the_first_leader_uses_its_clock() -> None:
    assert LogClock().leader_time_us(0.0, wall_s=1000.0) == 1000 * SECOND


@pytest.mark.parametrize(("wall_s", "expected_s"), [(1010.0, 1010), (1000.0 + 14 * 60, 1011), (0.0, 1009)])
def test_a_new_leader_with_another_clock_corrects_the_time_slowly(wall_s: float, expected_s: int) -> None:
    clock = LogClock()
    clock.set(1000 * SECOND, now=0.0)
    assert clock.leader_time_us(10.0, wall_s) == expected_s * SECOND


@pytest.mark.parametrize(
    ("clocks", "members", "expected"),
    [
        ([10], 1, 10),
        ([10, 0], 3, 0),
        ([10, 0, 1], 3, 1),
        ([10, 9, 0], 3, 9),
        ([10], 3, None),
        ([10, 0], 1, 0),  # the other program has not introduced itself yet
    ],
)
def test_a_wrong_clock_does_not_count(clocks: list[int], members: int, expected: int | None) -> None:
    assert reached_by_majority(clocks, members) == expected
