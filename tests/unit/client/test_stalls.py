"""How long ``close()`` and the exit wait without a confirmation, in virtual time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from zmqraft.client.io.endings import STALL_TIMEOUT_S
from zmqraft.client.io.stalls import ApplyBacklog, Stall


def calls_of(seconds: float, count: int) -> Callable[[float], ApplyBacklog]:
    """Return the backlog, by time, of a state machine that applies ``count`` committed entries, and is then idle."""

    def backlog(now: float) -> ApplyBacklog:
        applied = min(int(now / seconds), count)
        return ApplyBacklog(applied, count, count, now % seconds if applied < count else 0.0)

    return backlog


@pytest.mark.parametrize("step_s", [0.01, 0.5])
@pytest.mark.parametrize(
    ("backlog_at", "expected_s"),
    [
        pytest.param(calls_of(0.25, 200), 50 + 10, id="backlog"),
        pytest.param(calls_of(9, 5), 36 + 10, id="slow calls"),
        pytest.param(calls_of(12, 5), 10, id="hang"),
        pytest.param(lambda now: ApplyBacklog(5, 5, 6, 0.0), 10, id="no quorum"),
        pytest.param(lambda now: ApplyBacklog(5, 5, 5, 0.0), 10, id="not accepted"),
        pytest.param(lambda now: ApplyBacklog(int(now), int(now) + 3, int(now) + 3, 0.0), 3 + 10, id="other writers"),
        pytest.param(lambda now: None, 10, id="no status"),
    ],
)
def test_wait_ends_10_s_after_the_last_progress(
    backlog_at: Callable[[float], ApplyBacklog | None], expected_s: float, step_s: float
) -> None:
    now = 0.0
    stall = Stall(lambda on_backlog: on_backlog(backlog_at(now)))
    while stall.seconds < STALL_TIMEOUT_S and now < 1000:
        now += step_s
        stall.add_wait(step_s)
    assert now == pytest.approx(expected_s, abs=1)


def test_unanswered_question_is_not_repeated() -> None:
    questions: list[object] = []
    stall = Stall(questions.append)
    for _ in range(20):
        stall.add_wait(0.5)
    assert (len(questions), stall.seconds) == (1, 10)
