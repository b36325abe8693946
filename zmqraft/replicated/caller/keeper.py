"""Acquires, renews and releases one lease, with or without a lock. Sans-I/O.

The requests are made by *routines*: generators that the `CallSession` runs in its own thread. A routine yields a call
to get its result, or yields a time to sleep until then. So the requests continue while the application is busy or being
cancelled. The application only waits for a `Signal` from the routines.

The holder of a lock always learns of its loss before the cluster passes the lock on. The cluster counts the ttl from
when it *runs* a renewal, on a clock that is never faster than real time. The holder counts from when it *sent* that
renewal, and gives up before the ttl is over.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.client.io.driver import Signal
from zmqraft.errors import (
    AccessDeniedError,
    DiskFullError,
    LeaseLostError,
    LockTimeoutError,
    RequestTimeoutError,
    ZmqRaftError,
)
from zmqraft.replicated.caller.call_queue import LOCAL_COPY_LAG, Call, CallKind
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.caller.session import Routine, Task
from zmqraft.replicated.messages import WATCH_WAIT, WatchTable, decode_result
from zmqraft.replicated.store.catalog import locks_codec
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.locks import LEASE_ID_LIMIT, LOCKS, LockRequest

logger = get_logger(__name__)

#: The next renewal is sent at this fraction of the ttl, counted from when the last successful one was sent.
_RENEW_AT: Final = 0.25
#: A waiter that gets the lock must renew its lease before using the lock, if more than this fraction of the ttl has
#: passed since the last successful renewal was sent.
_ENTER_UNTIL: Final = 0.5
#: At this fraction of the ttl, a holder considers its lock lost. The remaining time lets the holder stop its work, and
#: allows for clocks that run at different rates.
_GIVE_UP_AT: Final = 0.8
#: The maximum seconds between the renewals of a lock. A renewal is also how a holder learns that an admin has broken
#: its lock. Holders do not watch for that, because many watches would use up the caller's quota of pending reads.
_LOCK_RENEWAL_INTERVAL_MAX: Final = 2.5
#: A waiter renews early by up to this fraction of its interval, so that the renewals of many waiters share a batch.
_RENEWAL_GRID: Final = 1 / 8
#: Seconds before a failed request is retried.
_RETRY_DELAY: Final = 0.05
#: Seconds between two checks of the clock in `LeaseKeeper.wait_lost`. One long sleep could end too late, because timers
#: do not advance while the machine is suspended.
_CLOCK_CHECK_INTERVAL: Final = 0.1
#: Seconds to wait for the release after a cancellation, a timeout or a loss. The release then continues in the
#: background.
_ABORT_WAIT: Final = 0.5


class Terms(NamedTuple):
    """The parameters of a lease or a lock. Times are in seconds."""

    ttl: float
    #: The time limit of each call.
    call_timeout: float
    #: The name of the lock, or None for a plain lease.
    name: str | None = None
    label: str = ""
    #: How long to wait for the lock. With 0, there is only one attempt.
    timeout: float = 0.0


async def acquire(channel: Channel, terms: Terms, holder: Callable[[], object]) -> LeaseKeeper:
    """Acquire a lease, and return its keeper. If this raises an exception, it releases whatever it has requested.

    ``holder`` is a weak reference to the user of the lease. Once it returns None, the lease is released, not renewed.
    """
    channel.check()
    timeout = terms.timeout
    if timeout == 0:
        # There is only one attempt. Wait a little longer than its call can take, so that a failure is normally reported
        # with the error of that call, which is more specific than a timeout here.
        timeout = terms.call_timeout + _ABORT_WAIT
    deadline = channel.driver.now() + timeout
    while True:
        keeper = LeaseKeeper(channel, terms, holder)
        try:
            await keeper.enter(deadline)
        except LeaseLostError:
            # The lease has ended before it was used. Try again with a new lease, at the end of the lock's queue.
            keeper.stop()
        except BaseException as error:
            await keeper.release(error)
            raise
        else:
            return keeper


def _is_local_copy_lag(error: ZmqRaftError) -> bool:
    return isinstance(error, RequestTimeoutError) and error.problem == LOCAL_COPY_LAG


class LeaseKeeper:
    """One lease, from the request for it to its release. The public methods are thread-safe."""

    def __init__(self, channel: Channel, terms: Terms, holder: Callable[[], object]) -> None:
        self.id = channel.random.randrange(1, LEASE_ID_LIMIT)
        self.terms = terms
        #: What the cluster has last reported about the request for the lock.
        self.request: LockRequest | None = None
        self._session = channel.session
        self._driver = channel.driver
        self._process_id = os.getpid()
        self._holder = holder
        # The signals of the callers that are in `_wait`. The dict serves as an ordered set.
        self._signals: dict[Signal, None] = {}
        # Why the lease cannot be used. It is never reset, so that a late renewal cannot revive a lock.
        self._error: BaseException | None = None
        # The error of the last failed request, for error messages. A successful renewal clears it.
        self._last_failure: ZmqRaftError | None = None
        # When the last successful renewal was sent. The clock is `SessionDriver.boot_time`, which includes suspends.
        self._renewed_at = -math.inf
        # The revision at which that renewal ran.
        self._revision = 0
        # Whether a request for the lease is in flight.
        self._is_opening = False
        # Whether the cluster may have granted the lease, so that it needs a release.
        self._may_exist = False
        # Whether `_await_local_copy` has succeeded. That wait may have used up the timeout, which then proves no stall.
        self._has_caught_up = False
        self._is_acquired = False
        # Whether the session's thread has handled `stop`.
        self._is_stopped = False
        # Whether the release has ended, successfully or not.
        self._is_released = False
        # The routines that renew the lease, and the routine that watches the lock's queue.
        self._tasks: list[Task] = []

    @property
    def expires_in(self) -> float:
        """The minimum number of seconds until the cluster expires the lease."""
        return self._renewed_at + self.terms.ttl - self._driver.boot_time()

    @property
    def is_abandoned(self) -> bool:
        """Whether the holder is gone, so that nobody will release the lease."""
        return self._holder() is None

    def loss(self) -> LeaseLostError | None:
        """Return why an acquired lease is no longer held, or None if it is."""
        if self._is_inherited:
            return LeaseLostError(f"{self._subject} is not held after a fork: it belongs to the parent process")
        if self._error is None and self._hold_seconds() <= 0:
            self._fail(LeaseLostError(f"no renewal has succeeded for {_GIVE_UP_AT * self.terms.ttl:g} s"))
        reason = self._error
        if reason is None:
            return None
        error = LeaseLostError(f"{self._subject} is no longer held: {reason}")
        if isinstance(reason, LeaseLostError):
            # The message already says all that `reason` does. The last failed request may explain the loss.
            error.__cause__ = self._last_failure
        else:
            error.__cause__ = reason
        return error

    async def enter(self, deadline: float) -> None:
        """Acquire the lease. Raises LeaseLostError if it ends before that."""
        # Register the callback before checking `closed`, so that a concurrent `CallSession.close` cannot be missed.
        # `on_close` is a dict that serves as an ordered set.
        self._session.on_close[self._on_close] = None
        if self._session.closed:
            self._on_close(self._session.close_error)
        self._driver.post(self._start)
        has_outcome = await self._wait(lambda: self._is_acquired or self._error is not None, deadline)
        if not has_outcome:
            if self._is_queued:
                message = f"{self._subject} is still held by someone else after {self.terms.timeout:g} s"
                if outage := self._session.connector.search_problem:
                    message += f", and cannot be handed over while the cluster is unavailable ({outage})"
                raise LockTimeoutError(message)
            problem = self._session.connector.search_problem or getattr(self._last_failure, "problem", None)
            if problem is None and self._session.is_waiting:
                problem = LOCAL_COPY_LAG
            cause = problem or self._last_failure or "no response from a leader"
            error = RequestTimeoutError(f"{self._subject} was not acquired in time: {cause}")
            error.problem = problem
            raise error
        # `loss` also notices overdue renewals, and records that in `_error`. Raise the recorded error, which keeps its
        # class: `acquire` retries after a LeaseLostError, but must not retry after a LockTimeoutError, for example.
        if self.loss() is not None:
            assert self._error is not None
            raise self._error

    async def wait_lost(self, timeout: float = math.inf) -> bool:
        """Wait until the lease is no longer held, and return True. Return False after ``timeout`` seconds."""
        deadline = self._driver.now() + timeout
        while self.loss() is None:
            now = self._driver.now()
            if now >= deadline:
                return False
            seconds = math.inf
            if self.terms.name is not None:
                seconds = min(self._hold_seconds(), _CLOCK_CHECK_INTERVAL)
            # Add a microsecond, because `now + seconds` may round to `now`, and this loop would then spin.
            check_at = now + seconds + 1e-6
            await self._wait(lambda: self._error is not None, min(check_at, deadline))
        return True

    def stop(self) -> None:
        """Stop using the lease, and release it in the background."""
        self._fail(LeaseLostError("it was released"))
        self._driver.post(self._stop)

    async def release(self, error: BaseException | None = None) -> None:
        """Like `stop`, but wait for the release. A failed release raises nothing, because the lease expires anyway.

        ``error`` is the exception that the caller is handling, if any.
        """
        if self._is_inherited:
            return
        # An exception such as KeyboardInterrupt or CancelledError should not be delayed for long.
        is_interrupted = error is not None and not isinstance(error, Exception)
        is_orderly = self._is_acquired and self._error is None and not is_interrupted
        self.stop()
        # A coroutine that is being closed must not suspend again.
        if not isinstance(error, GeneratorExit):
            seconds = min(self.terms.call_timeout, self.terms.ttl) if is_orderly else _ABORT_WAIT
            await self._wait(lambda: self._is_released, self._driver.now() + seconds)

    @property
    def _is_inherited(self) -> bool:
        """Whether this process is a forked child. The child has no thread that renews the lease or reports its loss."""
        return os.getpid() != self._process_id

    @property
    def _is_queued(self) -> bool:
        """Whether this lease is waiting in the lock's queue, because someone else holds the lock."""
        return self.request is not None and not self.request.is_held

    @property
    def _subject(self) -> str:
        return f"lease {self.id}" if self.terms.name is None else f"the lock {self.terms.name!r}"

    def _hold_seconds(self) -> float:
        """Return the seconds until the holder must give up its lock, or infinity if no lock was acquired."""
        if self.terms.name is None or not self._is_acquired:
            return math.inf
        return self.expires_in - (1 - _GIVE_UP_AT) * self.terms.ttl

    async def _wait(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Wait until the condition is true or the deadline has passed, and return whether the condition is true."""
        signal = self._driver.new_signal()
        self._signals[signal] = None
        try:
            while not condition() and self._driver.now() < deadline:
                await signal.wait(deadline)
            return condition()
        finally:
            del self._signals[signal]

    def _notify(self) -> None:
        for signal in [*self._signals]:
            signal.set()

    def _fail(self, error: BaseException) -> None:
        """Mark the lease as unusable. Only the first error is kept."""
        self._error = self._error or error
        self._notify()

    def _on_close(self, error: Exception) -> None:
        self._fail(error)
        self._finish()

    def _finish(self) -> None:
        self._session.on_close.pop(self._on_close, None)
        self._is_released = True
        self._notify()

    # --- in the session's thread --------------------------------------------------------------------------------------

    def _start(self, _now: float) -> None:
        self._is_opening = True
        self._session.spawn(self._open())

    def _stop(self, _now: float) -> None:
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        # While the request for the lease is in flight, a release could overtake it, and the lease would then remain.
        # In that case, `_open` calls this method again once the request has ended.
        if not self._is_opening:
            self._session.spawn(self._release(), is_urgent=True)
        elif self._session.is_waiting and not self._has_caught_up:
            self._session.is_lagging = True

    def _call(self, method: str, timeout: float, **arguments: Any) -> Routine[Any]:
        """Run a command of `Locks` for this lease, and return its result."""
        codec = locks_codec()
        deadline = self._driver.now() + timeout
        data = codec.encode({"lease": self.id, **arguments})
        call = Call(CallKind.COMMAND, f"{LOCKS}.{method}", data, key=None, deadline=deadline)
        # A new holder must be able to read what the previous holder wrote. So any call that can report the handoff of
        # the lock waits for the local copy. A holder's renewals do not wait, because a lagging local copy must not make
        # them late.
        call.awaits_local_copy = method != "renew" or self._is_queued
        result = yield call
        return decode_result(codec, result)

    def _await_local_copy(self) -> Routine[None]:
        """Clear `CallSession.is_lagging` if the local copy catches up within the time limit of a call.

        Until then, this process neither requests a lock nor renews a place in its queue. It could not enter the lock,
        and would only keep it from all others.
        """
        deadline = self._driver.now() + self.terms.call_timeout
        refresh = Call(CallKind.QUERY, name="", arguments=b"", key=None, deadline=deadline)
        try:
            yield refresh
        except RequestTimeoutError as error:
            self._last_failure = error
            yield self._driver.now() + _RETRY_DELAY
        else:
            self._session.is_lagging = False
            self._has_caught_up = True

    def _open(self) -> Routine[None]:
        """Request the lease. Then start renewing it and, if someone else holds the lock, watching the queue."""
        while self._error is None:
            try:
                if self.terms.name is not None and self._session.is_lagging:
                    yield from self._await_local_copy()
                    continue
                yield from self._request_lease()
                break
            except (RequestTimeoutError, DiskFullError) as error:
                self._last_failure = error
                self._may_exist = True
                self._session.is_lagging |= _is_local_copy_lag(error)
                if not self.terms.timeout:
                    self._fail(error)
                elif _is_local_copy_lag(error):
                    # This lease may have the lock, so let `acquire` release it and start over.
                    self._fail(LeaseLostError(LOCAL_COPY_LAG))
                else:
                    yield self._driver.now() + _RETRY_DELAY
            except Exception as error:
                self._fail(error)
        self._is_opening = False
        if self._is_stopped:
            self._stop(_now=0.0)
        elif self._error is None:
            self._spawn(self._renew(is_queued=self._is_queued), is_urgent=True)
            if self._is_queued:
                self._spawn(self._await_turn(), is_urgent=False)

    def _spawn(self, routine: Routine[None], *, is_urgent: bool) -> None:
        """Start a routine that `_stop` cancels."""
        task = self._session.spawn(routine, is_urgent=is_urgent)
        self._tasks.append(task)

    def _request_lease(self) -> Routine[None]:
        terms = self.terms
        sent_at = self._driver.boot_time()
        revision = 0
        request = None
        if terms.name is None:
            yield from self._call("grant", terms.call_timeout, ttl=terms.ttl)
        else:
            arguments = {"ttl": terms.ttl, "name": terms.name, "label": terms.label, "wait": terms.timeout > 0}
            revision, request = yield from self._call("acquire", terms.call_timeout, **arguments)
            if revision == 0:
                # The lock is taken and this caller does not wait. The command has returned the holder's request.
                raise LockTimeoutError(f"{self._subject} is held by {request.label}")
        self._may_exist = True
        self._on_renewed(sent_at, revision, request)

    def _on_renewed(self, sent_at: float, revision: int, request: LockRequest | None) -> None:
        # Two routines may be renewing around a handoff, so ignore a renewal that is older than the last one recorded.
        if self.loss() is None and sent_at >= self._renewed_at:
            self._renewed_at = sent_at
            self._revision = revision
            self._last_failure = None
            self._on_request(request)

    def _on_request(self, request: LockRequest | None) -> None:
        """Handle the state of the request for the lock, as reported by the cluster. It is None for a plain lease."""
        is_handoff = self._is_queued and request is not None and request.is_held
        if is_handoff:
            # Start a new routine for the renewals, because the old one may be stuck waiting for a lagging local copy.
            self._spawn(self._renew(is_queued=False), is_urgent=True)
        # Never replace a request that holds the lock. The response to a renewal can be older than the handoff that the
        # watch has already reported.
        if self.request is None or not self.request.is_held:
            self.request = request
        if request is not None and request.is_broken:
            self._fail(LeaseLostError("an admin has broken the lock"))
        # To use the lock, the waiter needs the part of the ttl that comes after `_ENTER_UNTIL`.
        seconds_needed = (1 - _ENTER_UNTIL) * self.terms.ttl
        is_fresh = self.expires_in >= seconds_needed
        is_usable = self.request is None or (self.request.is_held and is_fresh)
        if is_usable and not self._is_acquired:
            self._is_acquired = True
            self._notify()

    def _renew(self, *, is_queued: bool) -> Routine[None]:
        """Renew the lease periodically.

        With ``is_queued``, this routine serves a waiter, and ends once the waiter has the lock. Otherwise, it serves a
        holder or a plain lease.
        """
        driver = self._driver
        ttl = self.terms.ttl
        interval = _RENEW_AT * ttl
        if self.terms.name is not None:
            interval = min(interval, _LOCK_RENEWAL_INTERVAL_MAX)
        # A renewal is due `interval` seconds after the last successful one was sent. The lease then has this long left.
        left_when_due = ttl - interval
        while True:
            # Sleep until the next renewal is due.
            due_at = driver.now() + max(self.expires_in - left_when_due, 0)
            if is_queued:
                due_at -= due_at % (_RENEWAL_GRID * interval)
            yield due_at
            if self.is_abandoned and not self._is_stopped:
                # After a release, the holder may be gone before this thread runs `_stop`.
                if self._error is None:
                    logger.warning(
                        "releasing %s: its `with` statement was interrupted, or nothing refers to it any more",
                        self._subject,
                    )
                self.stop()
            if self.loss() is not None or self._is_queued != is_queued:
                return
            sent_at = driver.boot_time()
            try:
                if is_queued and self._session.is_lagging:
                    yield from self._await_local_copy()
                    continue
                revision, request = yield from self._call("renew", ttl)
                self._on_renewed(sent_at, revision, request)
            except (LeaseLostError, AccessDeniedError) as error:
                self._fail(error)
                return
            except ZmqRaftError as error:
                self._last_failure = error
                self._session.is_lagging |= _is_local_copy_lag(error)
                yield driver.now() + _RETRY_DELAY

    def _await_turn(self) -> Routine[None]:
        """Watch this lease's item in `Locks.requests`, to learn at once when the lock is handed to it.

        Each renewal also reports that item, so the watch only makes the handoff faster. After an error, this routine
        triggers a renewal, which finds out whether the lease is lost.
        """
        # The table is stored as a *space*, a sorted map of encoded records; see `zmqraft.replicated.store.records`.
        key = encode_key(self.id)
        next_key = key + b"\0"  # The range from `key` to `next_key` contains only `key`.
        codec = locks_codec()
        renewer = self._tasks[0]  # `_open` starts the renewals first.
        revision = self._revision
        # `revision` says which changes have been seen. `position` is the place in the log that the leader has reported
        # with that revision, if any. It spares the leader a search.
        position = None
        while self._error is None and self._is_queued:
            # `Call.of` takes a function that builds the request.
            watch = partial(
                WatchTable, space=f"{LOCKS}.requests", start=key, stop=next_key, revision=revision, position=position
            )
            try:
                response = yield Call.of(watch, self._driver.now() + 2 * WATCH_WAIT)
            except RequestTimeoutError:
                continue
            except ZmqRaftError:
                renewer.wake()
                yield self._driver.now() + _RENEW_AT * self.terms.ttl
                revision = self._revision
                position = None
                continue
            # See `WatchTable` for the layout of the value.
            _after, revision, changes, _defaults = response.value
            position = response.position
            if not changes:
                continue
            # Only the latest `RecordChange` matters. Its last field is the new record, or None after a deletion.
            _, _, record = changes[-1]
            if record is not None:
                self._on_request(codec.decode(record))
            if not self._is_acquired:
                # The item was deleted, or the lease is too old to use the lock. A renewal settles either case.
                renewer.wake()

    def _release(self) -> Routine[None]:
        if self._may_exist:
            with contextlib.suppress(ZmqRaftError):
                yield from self._call("release", self.terms.ttl)
        self._finish()
