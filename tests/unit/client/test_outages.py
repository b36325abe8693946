"""A client that has needed a leader for 10 s logs the cause once, and later its recovery."""

from __future__ import annotations

import pytest

from support.command import WAIT_TIMEOUT_S
from support.virtual.session_driver import Driver, ready
from zmqraft._logging import LOG_QUEUE


def reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    LOG_QUEUE.flush(WAIT_TIMEOUT_S)
    return [message for message in caplog.messages if "available" in message]


def answer_probes(driver: Driver, seconds: int, *, is_leader: bool) -> None:
    for _ in range(10 * seconds):
        driver.advance(0.1)
        for message in driver.read():
            if message.type == b"^":
                driver.cluster_info(message, "1" if is_leader else None, is_leader=is_leader)


def test_each_outage_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    driver = ready()
    driver.update()
    for _ in range(2):
        caplog.clear()
        driver.session.reconnect(driver.now)
        answer_probes(driver, 9, is_leader=False)
        assert reports(caplog) == []
        answer_probes(driver, 3, is_leader=False)
        (report,) = reports(caplog)
        assert "has no leader" in report
        driver.advance(60)
        answer_probes(driver, 3, is_leader=True)
        assert reports(caplog) == [report, "the cluster is available again"]
        assert driver.session.connector.search_problem is None


def test_idle_or_paused_client_reports_nothing(caplog: pytest.LogCaptureFixture) -> None:
    driver = Driver.following()
    driver.update(timeout=2)
    driver.advance(60)
    driver.update()
    driver.now += 60
    driver.advance(1)
    assert reports(caplog) == []


def test_producer_reports_a_leader_that_confirms_nothing(caplog: pytest.LogCaptureFixture) -> None:
    driver = ready()
    driver.session.is_producer = True
    driver.update()
    update = driver.read_one(b"=")
    answer_probes(driver, 30, is_leader=True)
    (report,) = reports(caplog)
    assert "confirms no updates" in report
    driver.committed(update, 2)
    assert len(reports(caplog)) == 2
