"""Keeps submitted updates from being lost in silence. See docs/log-clients.md, "Ending a producer".

A producer often ignores the futures of ``submit``, so it would notice neither a failure, nor that it has closed its
client too early. Only those futures are tracked. A call that waits for its own result never passes through here.
"""

from __future__ import annotations

import atexit
import functools
import itertools
import math
import os
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar, cast

from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft.client.arguments import deadline_after
from zmqraft.client.io.driver import Signal
from zmqraft.client.io.io_thread import (
    HANDLER_WAIT_S,
    SIGNAL_CHECK_INTERVAL_S,
    RequestFuture,
    ThreadSignal,
    check_process,
    in_signal_handler,
)
from zmqraft.client.io.waiting import run
from zmqraft.errors import ClosedError, RequestTimeoutError

_log = get_logger("zmqraft.client")

#: The end of a ``with`` block gives up if no update finishes for this many seconds.
_EXIT_IDLE_TIMEOUT_S: Final = 10.0
#: The minimum interval between warnings about errors that nobody has retrieved, in seconds.
_WARNING_INTERVAL_S: Final = 10.0
#: The number that all garbage-collected futures share, so that only one of their errors is kept.
_DROPPED: Final = -1

_T = TypeVar("_T")

_instances: Final[weakref.WeakValueDictionary[int, Submissions]] = weakref.WeakValueDictionary()


class Submitted(Protocol):
    """A future that calls `Submissions.on_done` and `Submissions.on_retrieve`."""

    submissions: Submissions
    #: The position of the update among those of `submissions`.
    number: int
    #: Whether the application has seen the error.
    is_retrieved: bool

    def done(self) -> bool:
        """Return whether the future has an outcome, or is cancelled."""

    def peek_error(self) -> BaseException | None:
        """Return the error of a finished future, without retrieving it. A cancellation is no error."""


class SubmittedFuture(RequestFuture[Any]):
    """The `Submitted` future of a blocking client or peer."""

    submissions: Submissions
    number: int
    is_retrieved = False

    def peek_error(self) -> BaseException | None:
        # The public methods would take the future's lock, twice for each update.
        return self._exception

    def result(self, timeout: float | None = None) -> Any:
        try:
            return super().result(timeout)
        except BaseException as error:
            if error is self.peek_error():  # Otherwise, only the wait has failed.
                self.submissions.on_retrieve(self)
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        self.submissions.on_retrieve(self)
        return error

    def _invoke_callbacks(self) -> None:
        # A callback of ours would end a flush before the application's callbacks, which may retrieve the error.
        super()._invoke_callbacks()  # type: ignore[misc]
        self.submissions.on_done(self)


class Submissions:
    """The submitted updates of one client or peer that are pending, or whose errors nobody has retrieved.

    Thread-safe without a lock, because signal handlers and the garbage collector can call it at any point.

    Args:
        owner_name: "client" or "peer".
    """

    def __init__(self, owner_name: str) -> None:
        self._owner_name = owner_name
        self._process_id = os.getpid()
        self._numbers = itertools.count()
        self._pending: dict[int, Submitted] = {}
        # The errors that nobody has retrieved, by the number of their update.
        self._errors: dict[int, BaseException] = {}
        # The number of the update for which each flush waits.
        self._flushes: dict[Signal, int] = {}
        # How many dropped errors have had no warning, because of the rate limit.
        self._unreported_count = 0
        self._next_warning_at = -math.inf
        self._is_closed = False
        _instances[id(self)] = self
        _watch_worker_exit(self._process_id)

    def track(self, future: _T, future_type: type[Submitted] = SubmittedFuture) -> _T:
        """Turn a new future into its subclass ``future_type``, and return it. It may finish at any time."""
        submitted = cast(Submitted, future)
        submitted.submissions = self
        submitted.number = next(self._numbers)
        # Changing the class here keeps all tracking out of the path that `submit` shares with `apply`.
        submitted.__class__ = future_type
        self._pending[submitted.number] = submitted
        if submitted.done():
            self.on_done(submitted)
        return future

    def on_done(self, future: Submitted) -> None:
        """Record the outcome of a future. Idempotent."""
        number = future.number
        if number not in self._pending:
            return
        if (error := future.peek_error()) is not None:
            # Add the error before the check, so that a concurrent `on_retrieve` either finds it or is noticed.
            self._errors[number] = error
            if future.is_retrieved:
                self._errors.pop(number, None)
            weakref.finalize(future, self._on_drop, number)
        self._pending.pop(number, None)
        if self._flushes:
            for signal, awaited in self._flushes.copy().items():
                if awaited == number:
                    signal.set()

    def on_retrieve(self, future: Submitted) -> None:
        """Record that the application has seen the outcome of a future."""
        future.is_retrieved = True
        self._errors.pop(future.number, None)

    def _on_drop(self, number: int) -> None:
        error = self._errors.get(number)
        if error is None or self._is_forked():
            return
        # Add before removing, so that a concurrent flush cannot miss the error.
        self._errors.setdefault(_DROPPED, error)
        self._errors.pop(number, None)
        if self._is_closed and isinstance(error, ClosedError):
            return  # The warning of `close` has counted it.
        now = time.monotonic()
        if now < self._next_warning_at:
            self._unreported_count += 1
            return
        self._next_warning_at = now + _WARNING_INTERVAL_S
        self._warn_of_unreported()
        _log.warning("a submitted update has failed, and nobody has retrieved its error: %r", error)

    def _warn_of_unreported(self) -> None:
        if count := self._unreported_count:
            self._unreported_count -= count
            _log.warning("%d more submitted update(s) have failed, and nobody has retrieved their errors", count)

    def flush_blocking(self, timeout: float | None = None, *, is_exit: bool = False) -> None:
        """Run `flush` in a thread that may block."""
        signal = ThreadSignal(check_can_wait=lambda: None)
        run(self.flush(signal, time.monotonic, timeout, is_exit=is_exit))

    async def flush(self, signal: Signal, now: Callable[[], float], timeout: float | None, *, is_exit: bool) -> None:
        """Wait for the updates that are pending now, and raise an error that nobody has retrieved, if any.

        Args:
            signal: A new signal for the caller.
            now: The clock of that signal.
            timeout: The time limit in seconds, or None for no limit.
            is_exit: Whether a ``with`` block is ending, which must not hang.
        """
        if is_exit and (self._is_forked() or sys.is_finalizing()):
            return
        check_process(self._process_id, self._owner_name)
        deadline = deadline_after(timeout, now())
        end = next(self._numbers)
        try:
            await self._wait(end, signal, now, deadline, _EXIT_IDLE_TIMEOUT_S if is_exit else math.inf)
        finally:
            self._flushes.pop(signal, None)
        self._raise_unretrieved(end)

    async def _wait(
        self, end: int, signal: Signal, now: Callable[[], float], deadline: float, idle_timeout_s: float
    ) -> None:
        """Wait until no update with a number below ``end`` is pending."""
        handler_deadline = now() + HANDLER_WAIT_S
        # This counts waits instead of reading the clock, so that a pause of this process is not taken for an outage.
        idle_s = 0.0
        previous_count = 0
        while numbers := [number for number in self._pending.copy() if number < end]:
            if len(numbers) != previous_count:
                previous_count = len(numbers)
                idle_s = 0.0
            problem = f"{len(numbers)} submitted update(s) are pending, and may or may not be committed"
            if now() >= deadline:
                raise RequestTimeoutError(f"flush() timed out: {problem}")
            if idle_s >= idle_timeout_s:
                raise RequestTimeoutError(
                    f"{problem}: none has finished for {idle_timeout_s:g} s. To wait longer, call flush() before the "
                    "`with` block ends"
                )
            if now() > handler_deadline and in_signal_handler():
                raise RuntimeError(
                    f"a signal handler cannot wait for more than {HANDLER_WAIT_S:g} s: {problem}. Call flush() after "
                    "the handler returns"
                )
            if not await self._wait_for(numbers[-1], signal, min(deadline, now() + SIGNAL_CHECK_INTERVAL_S)):
                idle_s += SIGNAL_CHECK_INTERVAL_S

    async def _wait_for(self, number: int, signal: Signal, deadline: float) -> bool:
        """Wait for one update. Return False at the deadline."""
        self._flushes[signal] = number
        future = self._pending.get(number)
        if future is None:
            return True
        was_done = future.done()
        if await signal.wait(deadline):
            return True
        if was_done:
            self.on_done(future)  # A KeyboardInterrupt in `track` or in a cancellation has skipped this call.
        return False

    def _raise_unretrieved(self, end: int) -> None:
        """Raise the first error of the updates below ``end``. It stands for the others, which are discarded."""
        numbers = sorted(number for number in self._errors.copy() if number < end)
        errors = [self._errors.pop(number, None) for number in numbers]
        errors.append(self._errors.pop(_DROPPED, None))  # One of those futures may have been dropped meanwhile.
        for error in errors:
            if error is not None:
                error.add_note("This is the error of an update that was submitted earlier. Others may have failed too.")
                raise error

    def close(self) -> None:
        """Warn of the pending updates, which the owner is about to abandon. Idempotent."""
        if self._is_forked():
            return
        self._warn_of_unreported()
        if self._is_closed:
            return
        self._is_closed = True
        if count := sum(not future.done() for future in self._pending.copy().values()):
            _log.warning(
                "the %s stops with %d submitted update(s) pending, which may be lost; call flush() first",
                self._owner_name,
                count,
            )

    def _is_forked(self) -> bool:
        """Return whether this is a copy in a child process. The updates then belong to the parent."""
        return os.getpid() != self._process_id

    def __del__(self) -> None:
        self.close()  # An asyncio client can be collected with pending updates, once its event loop has ended.


@functools.cache
def _watch_worker_exit(_process_id: int) -> None:
    """Once per process, arrange for the warning in a forked worker of `multiprocessing`, which skips `atexit`."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        multiprocessing.util.Finalize(None, _warn_in_worker, exitpriority=0)


def _warn_in_worker() -> None:
    _warn_at_exit()
    LOG_QUEUE.flush()


@atexit.register
def _warn_at_exit() -> None:
    for reference in _instances.valuerefs():
        if (submissions := reference()) is not None:
            submissions.close()
