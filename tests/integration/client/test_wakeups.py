"""The I/O thread never sleeps while it has work. A timer would hide a lost wakeup, so these tests inspect each poll."""

from __future__ import annotations

import itertools
import select
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft.client import ZmqRaftClient
from zmqraft.client.io import io_thread

pytestmark = pytest.mark.quick


class WatchedThread:
    """An idle I/O thread, whose blocking polls end only at a wakeup or with `nudge`."""

    def __init__(self, driver: Any) -> None:
        self.driver = driver
        self._is_asleep = threading.Event()
        self._poll = driver._poller.poll
        self.run(lambda: setattr(driver._poller, "poll", self._watched_poll))

    def _watched_poll(self, timeout_ms: int) -> Any:
        if timeout_ms > 0 and not self._has_wakeup(0):
            self._is_asleep.set()
            while self._is_asleep.is_set() and not self._has_wakeup(0.001):
                pass
            self._is_asleep.clear()
        return self._poll(0)

    def _has_wakeup(self, timeout: float) -> bool:
        readable, _, _ = select.select([self.driver._wakeup_fd], [], [], timeout)
        return bool(readable)

    def nudge(self) -> None:
        """End the current poll, as a message or a timer would."""
        self._is_asleep.clear()

    def run(self, function: Callable[[], object]) -> None:
        done = threading.Event()
        self.driver.call(lambda _: (function(), done.set()))
        assert done.wait(WAIT_TIMEOUT_S), "a wakeup was lost"

    def wait_until_asleep(self) -> None:
        assert self._is_asleep.wait(WAIT_TIMEOUT_S)


@pytest.fixture
def thread() -> Iterator[WatchedThread]:
    with ZmqRaftClient([free_url()]) as client:
        watched = WatchedThread(client._driver)
        yield watched
        del client._driver._poller.poll
        watched.nudge()


def at_line(number: int, action: Callable[[], object]) -> Callable[..., Any]:
    """Return a trace function that runs ``action`` before the given one of the next lines of io_thread.py."""
    numbers = itertools.count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and next(numbers) == number:
            action()
        return trace if frame.f_code.co_filename == io_thread.__file__ else None

    return trace


@pytest.mark.parametrize("released_count", [0, 2])
def test_command_at_any_point_of_an_iteration_runs(thread: WatchedThread, released_count: int) -> None:
    def try_line(number: int) -> bool:
        was_called, has_run = threading.Event(), threading.Event()

        def call() -> None:
            thread.driver.call(lambda _: has_run.set())
            was_called.set()

        def begin() -> None:
            for waiter in range(released_count):
                thread.driver.on_release(waiter)
            sys.settrace(at_line(number, call))

        thread.run(begin)
        thread.wait_until_asleep()
        if not was_called.is_set():
            thread.nudge()
            thread.wait_until_asleep()
        is_reached = was_called.is_set()
        assert not is_reached or has_run.wait(WAIT_TIMEOUT_S), "a wakeup was lost"
        thread.run(lambda: sys.settrace(None))
        return is_reached

    assert next(number for number in itertools.count() if not try_line(number)) > 20


def test_thread_that_falls_asleep_during_a_call_is_woken(thread: WatchedThread) -> None:
    def try_line(number: int) -> bool:
        is_busy, may_continue, has_run = threading.Event(), threading.Event(), threading.Event()

        def let_sleep() -> None:
            may_continue.set()
            thread.wait_until_asleep()

        thread.driver.call(lambda _: (is_busy.set(), may_continue.wait(WAIT_TIMEOUT_S)))
        assert is_busy.wait(WAIT_TIMEOUT_S)
        previous = sys.gettrace()
        sys.settrace(at_line(number, let_sleep))
        try:
            thread.driver.call(lambda _: has_run.set())
        finally:
            sys.settrace(previous)
        is_reached = may_continue.is_set()
        may_continue.set()
        assert has_run.wait(WAIT_TIMEOUT_S), "a wakeup was lost"
        return is_reached

    assert next(number for number in itertools.count() if not try_line(number)) > 5
