"""When the failure detector gives up on a peer. test_session.py covers its probes, polls and retransmissions."""

from __future__ import annotations

import pytest

from zmqraft.client.session.failure_detector import Action, FailureDetector
from zmqraft.client.session.requests import Liveness, Request


def time_of(
    action: Action, detector: FailureDetector, *, url: str = "a", size: int = 0, setup_s: float = 0.0, busy_s: float = 0
) -> float:
    """Send a request over a new connection, which transfers data for ``busy_s``. Return when the action is due."""
    detector.reset()
    detector.start(url, 0.0)
    detector.on_connect(setup_s, 0.0)
    detector.await_reply(Request([b"id", bytes(size)]), 0.0)
    while True:
        now = detector.next_time()
        detector.on_progress(min(now, busy_s), is_first_connection=False)
        if detector.next_action(now, is_probing=action is not Action.PROBE) is action:
            return now


def test_timeout_allows_for_the_link() -> None:
    assert time_of(Action.DISCONNECT, FailureDetector(1.0)) == 1
    assert time_of(Action.DISCONNECT, FailureDetector(1.0), setup_s=0.5) == 1.5
    assert time_of(Action.DISCONNECT, FailureDetector(1.0), busy_s=30) == 31
    assert time_of(Action.DISCONNECT, FailureDetector(1.0), size=5_000_000) == pytest.approx(11, abs=0.01)


def test_allowances_do_not_delay_polling() -> None:
    assert time_of(Action.POLL, FailureDetector(1.0), size=5_000_000, busy_s=30) == 0.1


def test_backs_off_until_prompt_reply_or_other_peer() -> None:
    detector = FailureDetector(1.0)
    assert [time_of(Action.DISCONNECT, detector) for _ in range(6)] == [1, 2, 4, 8, 16, 16]
    assert time_of(Action.DISCONNECT, detector, url="b") == 1
    for request, latency_s, timeout_s in [(None, 0, 2), (Request([b"late"]), 1, 4), (Request([b"prompt"]), 0.9, 1)]:
        detector.on_reply(request, latency_s, -10.0)
        assert time_of(Action.DISCONNECT, detector, url="b") == timeout_s


@pytest.mark.parametrize(("latency_s", "limit_s", "timeout_s"), [(0.5, 9, 2), (9, 9, 5), (9, 1, 3)])
def test_allowance_for_busy_leader_is_bounded(latency_s: float, limit_s: float, timeout_s: float) -> None:
    detector = FailureDetector(1.0)
    detector.allow_latency(latency_s)
    detector.limit_latency(limit_s)
    assert time_of(Action.DISCONNECT, detector) == timeout_s


def test_long_poll_is_no_reason_for_early_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    assert time_of(Action.PROBE, FailureDetector(1.0)) == 0.1
    monkeypatch.setattr(Request, "liveness", Liveness.LONG_POLL)
    assert time_of(Action.PROBE, FailureDetector(1.0)) == 0.8
