"""Acquires, renews and releases one lease, with or without a lock. Sans-I/O.

The requests are routines of the `CallSession`, so they continue while the application is busy or being cancelled. The
application only waits for signals.

The cluster counts a lease from when it *runs* a renewal, on a clock that is never faster than real time. The holder
of a lock counts from when it *sent* that renewal, and gives up early. So the holder always knows first.
"""

from __future__ import annotations

import contextlib
import functools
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
from zmqraft.replicated.caller.call_queue import Call, CallKind
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.caller.session import Routine, Task
from zmqraft.replicated.messages import WATCH_WAIT, WatchTable, decode_result
from zmqraft.replicated.store.catalog import codec_for
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.keys import encode_key
from zmqraft.replicated.store.locks import LEASE_ID_LIMIT, LOCKS, LockRequest, Locks

logger = get_logger(__name__)

#: The next renewal is sent at this fraction of the ttl, counted from when the last successful one was sent.
_RENEW_AT: Final = 0.25
#: Until this fraction, a waiter may enter the lock. Later, it must renew first.
_ENTER_UNTIL: Final = 0.5
#: At this fraction, a holder gives up. The rest is for it to stop, and for clocks that run at different rates.
_GIVE_UP_AT: Final = 0.8
#: The maximum seconds between the renewals of a lock, because they also report a break. A watch for each holder would
#: use up the pending reads of its key.
_LOCK_RENEWAL_INTERVAL_MAX: Final = 2.5
#: Seconds before a failed request is retried.
_RETRY_DELAY: Final = 0.05
#: Seconds between looks at the clock while waiting for a loss. Timers do not count the time of a suspend.
_CLOCK_CHECK_INTERVAL: Final = 0.1
#: Seconds for which a release may delay a cancellation or a timeout. It then continues in the background.
_ABORT_WAIT: Final = 0.5


@functools.cache
def locks_codec() -> Codec:
    """Return the codec for calls of `Locks`."""
    return codec_for([Locks], ())


class Terms(NamedTuple):
    """What to acquire. Times are in seconds."""

    ttl: float
    #: The time limit of each call.
    call_timeout: float
    #: The lock, or None for a plain lease.
    name: str | None = None
    label: str = ""
    #: How long to wait for the lock. With 0, there is only one attempt.
    timeout: float = 0.0


async def acquire(channel: Channel, terms: Terms, holder: Callable[[], object]) -> LeaseKeeper:
    """Return the keeper of a lease that is held. After any exception, the attempt is withdrawn.

    ``holder`` is a weak reference. Once it is dead, the lease is released instead of renewed.
    """
    channel.check()
    # A single attempt outlasts its call, so that it normally ends with the error of that call, which says more.
    timeout = terms.timeout or (terms.call_timeout + _ABORT_WAIT)
    deadline = channel.driver.now() + timeout
    while True:
        keeper = LeaseKeeper(channel, terms, holder)
        try:
            await keeper.enter(deadline)
        except LeaseLostError:
            # The lease has ended before it was used, so nothing is lost but the place in the queue.
            keeper.stop()
        except BaseException as error:
            await keeper.release(error)
            raise
        else:
            return keeper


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
        self._signals: dict[Signal, None] = {}
        # Why the lease cannot be used. It is never reset, so that a late renewal cannot revive a lock.
        self._error: BaseException | None = None
        self._last_failure: ZmqRaftError | None = None
        # When the last successful renewal was sent, by `SessionDriver.boot_time`.
        self._renewed_at = -math.inf
        # The revision at which that renewal ran.
        self._revision = 0
        # Whether a request for the lease is in flight.
        self._is_opening = False
        # Whether the cluster may have granted the lease, so that it needs a release.
        self._may_exist = False
        self._is_acquired = False
        self._is_stopped = False
        self._is_released = False
        self._tasks: list[Task] = []

    @property
    def expires_in(self) -> float:
        """The seconds for which the cluster will at least keep the lease, unless it is released."""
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
        cause = self._error
        if cause is None:
            return None
        error = LeaseLostError(f"{self._subject} is no longer held: {cause}")
        error.__cause__ = self._last_failure if isinstance(cause, LeaseLostError) else cause
        return error

    async def enter(self, deadline: float) -> None:
        """Acquire the lease. Raises LeaseLostError if it ends before that."""
        # In this order, a concurrent `CallSession.close` cannot be missed.
        self._session.on_close[self._on_close] = None
        if self._session.closed:
            self._on_close(self._session.close_error)
        self._driver.post(self._start)
        if not await self._wait(lambda: self._is_acquired or self._error is not None, deadline):
            if self._is_queued:
                raise LockTimeoutError(f"{self._subject} is still held by someone else after {self.terms.timeout:g} s")
            cause = self._last_failure or "no response from a leader"
            raise RequestTimeoutError(f"{self._subject} was not acquired in time: {cause}")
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
            # Rounding must not make the wait empty.
            await self._wait(lambda: self._error is not None, min(now + seconds + 1e-6, deadline))
        return True

    def stop(self) -> None:
        """Stop using the lease, and release it in the background."""
        self._fail(LeaseLostError("it was released"))
        self._driver.post(self._stop)

    async def release(self, error: BaseException | None = None) -> None:
        """Like `stop`, but wait for the release. A failure is not raised, since the lease then expires.

        ``error`` is the exception that the caller is handling, if any.
        """
        if self._is_inherited:
            return
        is_orderly = self._is_acquired and self._error is None and isinstance(error, Exception | None)
        self.stop()
        if not isinstance(error, GeneratorExit):
            seconds = min(self.terms.call_timeout, self.terms.ttl) if is_orderly else _ABORT_WAIT
            await self._wait(lambda: self._is_released, self._driver.now() + seconds)

    @property
    def _is_inherited(self) -> bool:
        """Whether this is a forked child, in which no thread would report a loss."""
        return os.getpid() != self._process_id

    @property
    def _is_queued(self) -> bool:
        """Whether the request waits for another holder of the lock."""
        return self.request is not None and not self.request.is_held

    @property
    def _subject(self) -> str:
        return f"lease {self.id}" if self.terms.name is None else f"the lock {self.terms.name!r}"

    def _hold_seconds(self) -> float:
        if self.terms.name is None or not self._is_acquired:
            return math.inf
        return self.expires_in - (1 - _GIVE_UP_AT) * self.terms.ttl

    async def _wait(self, condition: Callable[[], bool], deadline: float) -> bool:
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
        # A release that overtook the request for the lease would leave that in place.
        if not self._is_opening:
            self._session.spawn(self._release(), is_urgent=True)

    def _call(self, method: str, timeout: float, **arguments: Any) -> Routine[Any]:
        codec = locks_codec()
        deadline = self._driver.now() + timeout
        data = codec.encode({"lease": self.id, **arguments})
        call = Call(CallKind.COMMAND, f"{LOCKS}.{method}", data, None, deadline)
        # Local reads must include the handoff. After that, a lagging replica must not make the renewals late.
        call.awaits_replica = method != "renew" or self._is_queued
        return decode_result(codec, (yield call))

    def _open(self) -> Routine[None]:
        while self._error is None:
            try:
                yield from self._request_lease()
                break
            except (RequestTimeoutError, DiskFullError) as error:
                self._last_failure = error
                self._may_exist = True
                if self.terms.timeout:
                    yield self._driver.now() + _RETRY_DELAY
                else:
                    self._fail(error)
            except Exception as error:
                self._fail(error)
        self._is_opening = False
        if self._is_stopped:
            self._stop(0.0)
        elif self._error is None:
            self._tasks.append(self._session.spawn(self._renew(is_queued=self._is_queued), is_urgent=True))
            if self._is_queued:
                self._tasks.append(self._session.spawn(self._await_turn()))

    def _request_lease(self) -> Routine[None]:
        ttl, call_timeout, name, label, timeout = self.terms
        sent_at = self._driver.boot_time()
        revision = 0
        request = None
        if name is None:
            yield from self._call("grant", call_timeout, ttl=ttl)
        else:
            arguments = {"ttl": ttl, "name": name, "label": label, "wait": timeout > 0}
            revision, request = yield from self._call("acquire", call_timeout, **arguments)
            if not revision:
                raise LockTimeoutError(f"{self._subject} is held by {request.label}")
        self._may_exist = True
        self._on_renewed(sent_at, revision, request)

    def _on_renewed(self, sent_at: float, revision: int, request: LockRequest | None) -> None:
        if self.loss() is None and sent_at >= self._renewed_at:
            self._renewed_at = sent_at
            self._revision = revision
            self._last_failure = None
            self._on_request(request)

    def _on_request(self, request: LockRequest | None) -> None:
        if self._is_queued and request is not None and request.is_held:
            # The holder gets its own routine, because the waiter's last renewal may be stuck behind a lagging replica.
            self._tasks.append(self._session.spawn(self._renew(is_queued=False), is_urgent=True))
        # The response to a renewal can be older than a change that the watch has reported.
        if self.request is None or not self.request.is_held:
            self.request = request
        if request is not None and request.is_broken:
            self._fail(LeaseLostError("an admin has broken the lock"))
        is_fresh = self.expires_in >= (1 - _ENTER_UNTIL) * self.terms.ttl
        if not self._is_acquired and (self.request is None or (self.request.is_held and is_fresh)):
            self._is_acquired = True
            self._notify()

    def _renew(self, *, is_queued: bool) -> Routine[None]:
        """Renew the lease, either while it waits for the lock, or while it is held."""
        driver = self._driver
        ttl = self.terms.ttl
        interval = _RENEW_AT * ttl
        if self.terms.name is not None:
            interval = min(interval, _LOCK_RENEWAL_INTERVAL_MAX)
        while True:
            yield driver.now() + max(self.expires_in - (ttl - interval), 0)
            if self.is_abandoned and not self._is_stopped:
                logger.warning(
                    "releasing %s: its `with` statement was interrupted, or nothing refers to it any more",
                    self._subject,
                )
                self.stop()
            if self.loss() is not None or self._is_queued != is_queued:
                return
            sent_at = driver.boot_time()
            try:
                revision, request = yield from self._call("renew", ttl)
                self._on_renewed(sent_at, revision, request)
            except (LeaseLostError, AccessDeniedError) as error:
                self._fail(error)
                return
            except ZmqRaftError as error:
                self._last_failure = error
                yield driver.now() + _RETRY_DELAY

    def _await_turn(self) -> Routine[None]:
        """Watch the request. Renewals report it too, so this only has to be fast, and can leave errors to them."""
        key = encode_key(self.id)
        codec = locks_codec()
        renewer = self._tasks[0]
        revision = self._revision
        position = None
        while self._error is None and self._is_queued:
            watch = partial(WatchTable, f"{LOCKS}.requests", key, key + b"\0", revision, position)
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
            _, revision, changes, _ = response.value
            position = response.position
            if not changes:
                continue
            _, _, record = changes[-1]
            if record is not None:
                self._on_request(codec.decode(record))
            if not self._is_acquired:
                renewer.wake()

    def _release(self) -> Routine[None]:
        if self._may_exist:
            with contextlib.suppress(ZmqRaftError):
                yield from self._call("release", self.terms.ttl)
        self._finish()
