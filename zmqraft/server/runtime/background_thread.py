"""A thread for slow work, so that the peer's own thread can go on serving the sockets."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue


class BackgroundThread:
    """Runs functions one after the other until `close`."""

    def __init__(self, name: str) -> None:
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def waiting_count(self) -> int:
        """How many functions have not begun yet."""
        return self._queue.qsize()

    def submit(
        self,
        work: Callable[[], None],
        on_done: Callable[[], None] = lambda: None,
        on_error: Callable[[BaseException], None] = lambda error: None,
    ) -> None:
        """Run ``work`` in the thread, then one of the two callbacks, also in the thread."""

        def run() -> None:
            try:
                work()
            except BaseException as error:
                on_error(error)
            else:
                on_done()

        self._queue.put(run)

    def _run(self) -> None:
        while (run := self._queue.get()) is not None:
            run()

    def close(self, timeout: float | None = None) -> bool:
        """Run what was submitted before, then stop. May be called twice, and in the thread itself.

        If this takes longer than ``timeout`` seconds, the thread is left behind. Returns whether it has stopped.
        """
        self._queue.put(None)
        if self._thread is threading.current_thread():
            return True
        self._thread.join(timeout)
        return not self._thread.is_alive()
