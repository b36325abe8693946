"""Loggers whose handlers run in a separate thread, so that a blocked handler cannot stop a peer or a client.

Records go through one bounded queue per process. They reach the same filters and handlers as without it, in order.
Queuing takes no lock, so it is safe in a signal handler and in a thread that is aborted.

Records may quote untrusted data, so their control characters are escaped before any handler sees them.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import logging
import math
import os
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

#: The number of queued records at which new ones are dropped. It is doubled for critical ones, as from a fail-stop.
_QUEUE_LENGTH_MAX: Final = 1000
#: Seconds for which the main thread waits for its own record, to keep that in order with the rest of its output.
_MAIN_THREAD_WAIT: Final = 0.1
#: Seconds to wait for queued records when a peer or client stops, or the process forks.
_CLOSE_WAIT: Final = 1.0
#: Seconds to wait for queued records when the process exits.
EXIT_WAIT: Final = 5.0
#: The C0 and C1 controls other than tab and newline, the Unicode line separators, and the bidirectional overrides.
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    """Escape the characters that a terminal would interpret, other than tab and newline. JSON remains valid."""
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _escape_record(record: logging.LogRecord) -> None:
    """Escape the message and the traceback. Indent continuation lines, so that a message cannot forge a record."""
    # If formatting fails, the handler reports that.
    with contextlib.suppress(Exception):
        message = record.getMessage()
        escaped = re.sub(r"\n(?=\S)", "\n  ", escape_controls(message))
        if escaped != message:
            record.msg = escaped
            record.args = ()
        if record.exc_info:
            text = logging.Formatter().formatException(record.exc_info)
            if _CONTROLS.search(text):
                record.exc_text = escape_controls(text)


class LogQueue:
    """The records that await their handlers. Its thread exists only while there are any."""

    def __init__(self) -> None:
        #: Whether every thread waits for its records, so that a test can inspect them at once.
        self.is_synchronous = False
        self.reset()

    def reset(self) -> None:
        """Start empty, as a forked child must."""
        #: The number of records that did not fit into the queue.
        self.dropped = 0
        self._reported = 0
        self._jobs: deque[Callable[[], object]] = deque()
        self._writer_lock = threading.Lock()
        self._writer_id: int | None = None
        self._paused_by: int | None = None
        self._busy_since = math.inf

    def defer(self, target: logging.Logger | logging.Handler, record: logging.LogRecord) -> bool:
        """Queue a record for the writer thread. This is a logging filter of ``target``.

        Returns:
            False in the thread that logs. The writer thread then hands the record to ``target`` again, and this time
            the result is True.
        """
        if not self._can_defer():
            _escape_record(record)
            return True
        length_max = _QUEUE_LENGTH_MAX
        if record.levelno >= logging.CRITICAL:
            length_max *= 2
        if len(self._jobs) >= length_max:
            self.dropped += 1
            return False
        if not all(isinstance(each, str | int | float | None) for each in record.args or ()):
            # The arguments may change meanwhile. If formatting fails, the handler reports that.
            with contextlib.suppress(Exception):
                record.msg = record.getMessage()
                record.args = ()
        self._submit(partial(contextvars.copy_context().run, target.handle, record))
        if self.is_synchronous:
            self.flush(EXIT_WAIT)
        elif threading.current_thread() is threading.main_thread() and running_loop() is None:
            # An event loop must not wait, because it may have leases to renew.
            self.flush(_MAIN_THREAD_WAIT)
        return False

    def flush(self, timeout: float = _CLOSE_WAIT) -> bool:
        """Return whether the queued records are handled, after waiting for that.

        The time for which a handler has already been blocked counts toward ``timeout``. A stuck handler therefore
        delays one flush, and later ones return at once.
        """
        if not self._can_defer() or not (self._jobs or self._writer_lock.locked()):
            return True
        remaining = self._remaining(timeout)
        if not remaining:
            return False
        done = threading.Lock()
        done.acquire()
        self._submit(done.release)
        return done.acquire(timeout=remaining)

    def pause(self) -> None:
        """Keep handlers from running during a fork.

        A running handler may hold a lock, such as that of its stream, which would never be released in the child.
        """
        if self._can_defer() and self._writer_lock.acquire(timeout=self._remaining(_CLOSE_WAIT)):
            self._paused_by = threading.get_ident()

    def resume(self) -> None:
        """End this thread's `pause`."""
        if self._paused_by == threading.get_ident():
            self._paused_by = None
            self._writer_lock.release()
            if self._jobs:
                self._start_writer()

    def _remaining(self, timeout: float) -> float:
        # While no handler runs, `_busy_since` is infinite, so the busy time is 0.
        busy_seconds = max(time.monotonic() - self._busy_since, 0)
        return max(timeout - busy_seconds, 0)

    def _can_defer(self) -> bool:
        return threading.get_ident() != self._writer_id and not sys.is_finalizing()

    def _submit(self, job: Callable[[], object]) -> None:
        self._jobs.append(job)
        self._start_writer()

    def _start_writer(self) -> None:
        if not self._writer_lock.locked():
            try:
                writer = threading.Thread(target=self._write, name="zmqraft logging", daemon=True)
                writer.start()
                if _is_multiprocessing_child():
                    # Such a child runs no atexit hooks, but it waits for threads that are not daemons.
                    threading.Thread(target=writer.join, args=[EXIT_WAIT], name="zmqraft flush", daemon=False).start()
            except RuntimeError:
                self._write()  # The interpreter is exiting, or the process is out of threads.

    def _write(self) -> None:
        while self._jobs and self._writer_lock.acquire(blocking=False):
            try:
                self._writer_id = threading.get_ident()
                while self._jobs:
                    self._busy_since = time.monotonic()
                    # An exception from a handler or filter has no caller to go to, and must not strand other records.
                    with contextlib.suppress(Exception):
                        self._jobs.popleft()()
                        self._report_drops()
            finally:
                self._writer_id = None
                self._busy_since = math.inf
                self._writer_lock.release()

    def _report_drops(self) -> None:
        # Wait until the queue has drained to half, so that an overload does not cause a warning per record.
        if len(self._jobs) >= _QUEUE_LENGTH_MAX // 2:
            return
        count = self.dropped - self._reported
        if count:
            self._reported += count
            logging.getLogger("zmqraft").warning("dropped %d log records: a log handler was blocked or slow", count)


def _is_multiprocessing_child() -> bool:
    """Return whether `multiprocessing` has started this process, without importing that module."""
    parent_process = getattr(sys.modules.get("multiprocessing"), "parent_process", None)
    return parent_process is not None and parent_process() is not None


def running_loop() -> object:
    """Return the event loop that runs in this thread, or None. This avoids the slow import of asyncio."""
    try:
        return sys.modules["asyncio"].get_running_loop()
    except (KeyError, AttributeError, RuntimeError):
        return None


LOG_QUEUE: Final = LogQueue()
atexit.register(LOG_QUEUE.flush, EXIT_WAIT)
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(before=LOG_QUEUE.pause, after_in_parent=LOG_QUEUE.resume, after_in_child=LOG_QUEUE.reset)


def get_logger(name: str) -> logging.Logger:
    """Return the standard logger of that name, with its records going through `LOG_QUEUE`."""
    logger = logging.getLogger(name)
    if not any(getattr(each, "func", None) == LOG_QUEUE.defer for each in logger.filters):
        # As the first filter, it keeps the others from running twice.
        logger.filters.insert(0, partial(LOG_QUEUE.defer, logger))
    return logger
