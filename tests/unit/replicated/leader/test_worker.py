"""The worker thread and its time limit. The tests tell it the time, so no limit depends on their speed."""

from __future__ import annotations

import contextlib
import io
import logging
import math
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from queue import Queue, SimpleQueue
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.process import run_program
from zmqraft._process import stack_of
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

    def abort(self, function: Callable[[], Any], once_in: str | None = None) -> None:
        """Run a function, and abort it. ``once_in`` names the function that its thread must have reached."""
        self.started.clear()
        deadline = self.start_blocking(function)
        if once_in is not None:
            wait_for(lambda: stack_of(self.worker._thread)[-1].f_code.co_name == once_in, "the call to block")
        self.worker.check(deadline)
        assert isinstance(self.outcome(), Aborted)

    def wait_for_abandoned_threads(self) -> None:
        wait_for(lambda: self.worker.check(0) and not self.worker.abandoned_count, "the abandoned thread to end")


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
    runner.wait_for_abandoned_threads()


def test_blocked_thread_is_abandoned_and_its_result_dropped(runner: Runner) -> None:
    runner.worker.check(runner.start_blocking(runner.block, lambda: "next"))
    assert isinstance(runner.outcome(), Aborted)
    assert (runner.outcome(), runner.worker.abandoned_count) == ("next", 1)
    runner.unblock()
    runner.wait_for_abandoned_threads()


def test_error_of_an_abandoned_thread_is_dropped(runner: Runner) -> None:
    """The interrupt can cause another exception, for example in a ``finally`` block."""

    def fail_late() -> None:
        runner.block()
        raise RuntimeError("release unlocked lock")

    runner.worker.check(runner.start_blocking(fail_late, lambda: "next"))
    assert isinstance(runner.outcome(), Aborted)
    assert runner.outcome() == "next"
    runner.unblock()
    runner.wait_for_abandoned_threads()
    assert runner.outcomes.empty()


def is_free(lock: Any) -> bool:
    if is_acquired := lock.acquire(False):
        lock.release()
    return is_acquired


def use_queue() -> tuple[Callable[[], object], Any]:
    queue: Queue[int] = Queue()
    return lambda: (queue.put(1), queue.get()), queue.mutex


def use_event() -> tuple[Callable[[], object], Any]:
    event = threading.Event()
    return event.set, event._cond


def use_future() -> tuple[Callable[[], object], Any]:
    future: Future[None] = Future()
    return future.done, future._condition


def use_handler() -> tuple[Callable[[], object], Any]:
    handler = logging.StreamHandler(io.StringIO())
    return partial(handler.handle, logging.makeLogRecord({})), handler.lock


def use_log_level() -> tuple[Callable[[], object], Any]:
    return partial(logging.getLogger("application").setLevel, logging.NOTSET), logging._lock


def use_process_lock() -> tuple[Callable[[], object], Any]:
    lock = multiprocessing.get_context("fork").Lock()

    def use() -> None:
        with lock:
            pass

    return use, lock


@pytest.mark.slow
@pytest.mark.parametrize("make", [use_queue, use_event, use_future, use_handler, use_log_level, use_process_lock])
def test_aborted_call_leaves_no_lock_held(
    runner: Runner, make: Callable[[], tuple[Callable[[], object], Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each abort hits a random line. The short switch interval also lets the call move on during the abort."""
    monkeypatch.setattr("zmqraft.replicated.leader.interrupt._RETRY_INTERVAL", 0)

    def repeat(use: Callable[[], object]) -> None:
        runner.started.set()
        while True:
            use()

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(1e-6)
        for _ in range(30):
            use, lock = make()
            runner.abort(partial(repeat, use))
            runner.wait_for_abandoned_threads()
            assert is_free(lock)


def test_call_that_waits_for_a_lock_gets_to_release_it(runner: Runner) -> None:
    lock = threading.Lock()

    def spin_with_lock() -> None:
        runner.started.set()
        lock.acquire()
        try:
            while True:
                time.sleep(0)
        finally:
            lock.release()

    with lock:
        runner.abort(spin_with_lock, once_in="spin_with_lock")
        runner.submit(lambda: "next")
        assert (runner.outcome(), runner.worker.abandoned_count) == ("next", 1)
    runner.wait_for_abandoned_threads()
    assert is_free(lock)


def test_call_that_waits_for_a_queue_ends_when_it_wakes_up(runner: Runner) -> None:
    queue: Queue[str] = Queue()

    def consume() -> None:
        runner.started.set()
        while True:
            queue.get()

    runner.abort(consume, once_in="wait")
    runner.submit(lambda: "next")
    assert (runner.outcome(), runner.worker.abandoned_count) == ("next", 1)
    queue.put("item")
    runner.wait_for_abandoned_threads()
    assert is_free(queue.mutex)


@pytest.mark.parametrize("kind", ["polling", "logging"])
def test_loop_that_blocks_in_the_standard_library_is_interrupted(runner: Runner, kind: str) -> None:
    """Such a thread never gives up the GIL in its own code, so no other thread ever finds it there."""
    event = threading.Event()
    handler = logging.FileHandler(os.devnull)

    def repeat() -> None:
        runner.started.set()
        while not event.is_set():
            if kind == "polling":
                event.wait(0.02)
            else:
                handler.handle(logging.makeLogRecord({"msg": "text"}))

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(handler.close)
        cleanup.callback(event.set)
        runner.abort(repeat)
        runner.wait_for_abandoned_threads()


def test_error_of_a_running_call_is_reported(runner: Runner) -> None:
    runner.submit(lambda: 1 / 0)
    assert isinstance(runner.outcome(), ZeroDivisionError)
    assert runner.worker.check(1e18) == math.inf


TRACED_PROGRAM = """
import queue, sys, threading, time
from zmqraft.replicated.leader.worker import ThreadWorker, TimedCall

started = threading.Event()
release = queue.SimpleQueue()

def block():
    started.set()
    release.get()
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
release.put(None)
while worker.abandoned_count:
    time.sleep(0.001)
    worker.check(0)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="tests the workaround for CPython 3.11")
def test_blocked_thread_does_not_freeze_a_traced_process() -> None:
    """Debuggers and coverage.py set a trace function. The interrupt must still arrive once the thread wakes up."""
    subprocess.run([sys.executable, "-c", TRACED_PROGRAM], check=True, timeout=TIMEOUT)


@pytest.mark.skipif(sys.version_info < (3, 12), reason="CPython 3.11 freezes, as docs/process.md says")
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
