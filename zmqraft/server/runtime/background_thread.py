"""A worker thread for blocking operations, which would otherwise stall the peer's loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, TypeVar

_Result = TypeVar("_Result")


class BackgroundThread:
    """Runs submitted functions in order until it is closed."""

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def queued_count(self) -> int:
        """The number of functions that have not started yet."""
        return self._queue.qsize()

    def is_current(self) -> bool:
        """Return whether the caller runs in this thread."""
        return self._thread is threading.current_thread()

    def submit(
        self,
        work: Callable[[], _Result],
        on_done: Callable[[_Result], Any] = lambda result: None,
        on_error: Callable[[BaseException], None] = lambda error: None,
    ) -> None:
        """Run ``work`` and then one of the callbacks, both in the worker thread."""

        def run() -> None:
            try:
                result = work()
            except BaseException as error:
                on_error(error)
            else:
                on_done(result)

        self._queue.put(run)

    def _run(self) -> None:
        while (run := self._queue.get()) is not None:
            run()

    def close(self, timeout: float | None = None) -> bool:
        """Finish the submitted work and stop. Idempotent, and safe to call from the worker thread.

        Returns:
            False if the thread was abandoned because it was still running after ``timeout`` seconds.
        """
        self._queue.put(None)
        if self.is_current():
            return True
        self._thread.join(timeout)
        return not self._thread.is_alive()
