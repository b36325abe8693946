"""The worker thread and its time limit. The tests tell it the time, so no limit depends on their speed."""

from __future__ import annotations

import contextlib
import logging
import math
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.process import run_program
from zmqraft.replicated.leader.worker import Aborted, Steps, ThreadWorker, TimedCall

TIMEOUT = 60
LIMIT = 10_000


class Runner:
    """A worker that runs the functions that it is given."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], Any]] = []
        self.outcomes: SimpleQueue[Any] = SimpleQueue()
        self.started = threading.Event()
        self.release: SimpleQueue[None] = SimpleQueue()
        self.worker = ThreadWorker("test", self._steps(), self.outcomes.put)

    def _steps(self) -> Steps[None]:
        while True:
            while self.jobs:
                self.outcomes.put((yield TimedCall(self.jobs.pop(0), LIMIT)))
            yield math.inf

    def submit(self, *functions: Callable[[], Any]) -> None:
        self.jobs += functions
        self.worker.wake()

    def outcome(self) -> Any:
        return self.outcomes.get(timeout=TIMEOUT)

    def block(self) -> str:
        # Like a call into native code, this outlasts the interrupt.
        with contextlib.suppress(BaseException):
            self.started.set()
            self.release.get()
        self.release.get()
        return "late"

    def unblock(self) -> None:
        self.release.put(None)
        self.release.put(None)

    def start_blocking(self, *functions: Callable[[], Any]) -> float:
        """Return the deadline of the first function, once it runs."""
        self.submit(*functions)
        assert self.started.wait(TIMEOUT)
        deadline = self.worker.check(time.monotonic())
        assert deadline is not None
        assert deadline <= time.monotonic() + LIMIT
        return deadline


@pytest.fixture
def runner() -> Iterator[Runner]:
    yield (runner := Runner())
    runner.unblock()
    runner.worker.stop()
    wait_for(lambda: runner.worker.check(0) is None, "the worker to be idle")
    assert runner.outcomes.empty()


def test_finished_job_is_never_aborted(runner: Runner) -> None:
    for number in range(50):
        runner.submit(lambda number=number: number)
        assert runner.outcome() == number
        assert runner.worker.check(1e18) == math.inf


def test_endless_loop_is_interrupted(runner: Runner) -> None:
    def spin() -> None:
        runner.started.set()
        while True:
            pass

    runner.worker.check(runner.start_blocking(spin, lambda: "next"))
    aborted = runner.outcome()
    assert "in spin" in aborted.stack.splitlines()[0]
    assert runner.outcome() == "next"
    wait_for(lambda: runner.worker.check(0) and not runner.worker.abandoned_count, "the abandoned thread to end")


def test_blocked_thread_is_abandoned_and_its_result_dropped(runner: Runner) -> None:
    runner.worker.check(runner.start_blocking(runner.block, lambda: "next"))
    assert isinstance(runner.outcome(), Aborted)
    assert (runner.outcome(), runner.worker.abandoned_count) == ("next", 1)
    runner.unblock()
    wait_for(lambda: runner.worker.check(0) and not runner.worker.abandoned_count, "the abandoned thread to end")


def test_error_of_an_abandoned_thread_is_dropped(runner: Runner) -> None:
    """The interrupt can cause another exception, for example if it arrives within `threading.Event.wait`."""

    def fail_late() -> None:
        runner.block()
        raise RuntimeError("release unlocked lock")

    runner.worker.check(runner.start_blocking(fail_late, lambda: "next"))
    assert isinstance(runner.outcome(), Aborted)
    assert runner.outcome() == "next"
    runner.unblock()
    wait_for(lambda: runner.worker.check(0) and not runner.worker.abandoned_count, "the abandoned thread to end")
    assert runner.outcomes.empty()


@pytest.fixture
def handlers(monkeypatch: pytest.MonkeyPatch) -> list[logging.Handler]:
    handlers = [logging.Handler(), logging.Handler()]
    monkeypatch.setattr(logging.getLogger("application.commands"), "handlers", handlers)
    return handlers


@pytest.mark.parametrize("owner", ["handler", "last resort", "module"])
def test_abandoned_thread_releases_logging_locks(runner: Runner, handlers: list[logging.Handler], owner: str) -> None:
    lock = {"handler": handlers[1].lock, "last resort": logging.lastResort.lock, "module": logging._lock}[owner]

    def spin_with_lock() -> None:
        lock.acquire()
        lock.acquire()
        runner.started.set()
        while True:
            pass

    runner.worker.check(runner.start_blocking(spin_with_lock))
    assert isinstance(runner.outcome(), Aborted)
    assert lock.acquire(timeout=TIMEOUT / 2)
    lock.release()


def test_abandoned_thread_leaves_the_locks_of_other_threads(runner: Runner, handlers: list[logging.Handler]) -> None:
    reentrant, custom = handlers
    custom.lock = threading.Lock()
    # Leaving this block fails if a lock has been released.
    with reentrant.lock, custom.lock:
        runner.worker.check(runner.start_blocking(runner.block))
        assert isinstance(runner.outcome(), Aborted)
        runner.unblock()
        wait_for(lambda: runner.worker.check(0) and not runner.worker.abandoned_count, "the abandoned thread to end")


def test_error_of_a_running_call_is_reported(runner: Runner) -> None:
    runner.submit(lambda: 1 / 0)
    assert isinstance(runner.outcome(), ZeroDivisionError)
    assert runner.worker.check(1e18) == math.inf


TRACED_PROGRAM = """
import sys, threading, time
from zmqraft.replicated.leader.worker import ThreadWorker, TimedCall

started = threading.Event()
release = threading.Lock()
release.acquire()

def block():
    started.set()
    release.acquire()
    while True:
        pass

def steps():
    yield TimedCall(block, 0)
    yield float("inf")

def trace(*_):
    return trace

# The call keeps the GIL until it blocks.
sys.setswitchinterval(1000)
worker = ThreadWorker("test", steps(), print)
started.wait()
sys.settrace(trace)
worker.check(time.monotonic())
assert worker.abandoned_count == 1
release.release()
while worker.abandoned_count:
    time.sleep(0.001)
    worker.check(0)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="tests the workaround for CPython 3.11")
def test_blocked_thread_does_not_freeze_a_traced_process() -> None:
    """Debuggers and coverage.py set a trace function. The interrupt must still arrive once the thread wakes up."""
    subprocess.run([sys.executable, "-c", TRACED_PROGRAM], check=True, timeout=TIMEOUT)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="CPython 3.11 freezes, as docs/troubleshooting.md says")
def test_partial_read_does_not_freeze_a_traced_process(tmp_path: Path) -> None:
    done = run_program("traced_partial_read", cwd=tmp_path)
    assert done.returncode == 0, done.stderr


def test_stopped_worker_still_enforces_limit_but_does_not_resume(runner: Runner) -> None:
    deadline = runner.start_blocking(runner.block, lambda: "next")
    runner.worker.stop()
    assert runner.worker.check(deadline) is not None
    assert runner.worker.abandoned_count == 1


def test_reports_exception_of_generator() -> None:
    errors: SimpleQueue[BaseException] = SimpleQueue()
    ThreadWorker("test", (1 / number for number in [0]), errors.put)
    assert isinstance(errors.get(timeout=TIMEOUT), ZeroDivisionError)
