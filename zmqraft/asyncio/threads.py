"""Runs blocking calls for the asyncio classes, without the event loop's default executor.

That executor belongs to the application, where a few long jobs can fill it. A private `ThreadPoolExecutor` would not
do either: it refuses work once the main thread has returned, although an event loop may still run in another thread.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar

from zmqraft.errors import RequestTimeoutError

_Result = TypeVar("_Result")


class ThreadPool:
    """Runs functions in up to ``size`` threads. An idle thread ends, so the pool needs no shutdown."""

    def __init__(self, size: int) -> None:
        self._size = size
        # Protects `_jobs` and `_thread_count`.
        self._lock = threading.Lock()
        self._jobs: OrderedDict[Future[Any], Callable[[], None]] = OrderedDict()
        self._thread_count = 0

    def run(self, function: Callable[[], _Result], timeout: float = math.inf) -> asyncio.Future[_Result]:
        """Return a future of the function's result. Cancelling the future skips a function that has not begun.

        If the function has not begun within ``timeout`` seconds, the future fails with RequestTimeoutError.
        """
        future: Future[_Result] = Future()
        with self._lock:
            if self._thread_count < self._size:
                threading.Thread(target=self._work, name="zmqraft blocking call", daemon=True).start()
                self._thread_count += 1
            self._jobs[future] = partial(_run_job, function, contextvars.copy_context(), future)
        outcome = asyncio.wrap_future(future)
        if timeout < math.inf:
            timer = outcome.get_loop().call_later(timeout, self._expire, future)
            outcome.add_done_callback(lambda _: timer.cancel())
        return outcome

    def _expire(self, future: Future[Any]) -> None:
        with self._lock:
            job = self._jobs.pop(future, None)
        if job is not None and not future.cancelled():
            future.set_exception(RequestTimeoutError("the call was not sent: timed out behind earlier calls"))

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._jobs:
                    self._thread_count -= 1
                    return
                _, job = self._jobs.popitem(last=False)
            job()


def _run_job(function: Callable[[], _Result], context: contextvars.Context, future: Future[_Result]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = context.run(function)
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(result)


def run_in_thread(function: Callable[[], _Result]) -> asyncio.Future[_Result]:
    """Run a function in a new thread, so that no other call can delay it, and return a future of its result."""
    return ThreadPool(1).run(function)
