"""The blocking `Lease` and `Lock`, and the base classes that they share with their asyncio versions.

These classes are the public interface. A `LeaseKeeper` does the work: it acquires, renews and releases one lease. A
lock is a lease that also has a place in the lock's queue.
"""

from __future__ import annotations

import math
import os
import socket
import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final, Self, TypeVar, cast

from zmqraft.client.arguments import as_seconds
from zmqraft.client.io.waiting import run
from zmqraft.errors import LockTimeoutError, shown
from zmqraft.replicated.caller.call_queue import CallKind
from zmqraft.replicated.caller.calls import CallerBase, Channel
from zmqraft.replicated.caller.keeper import LeaseKeeper, Terms, acquire
from zmqraft.replicated.messages import builtin_invocation, decode_result
from zmqraft.replicated.store.catalog import locks_codec
from zmqraft.replicated.store.locks import (
    LEASE_ID_LIMIT,
    LOCK_TTL_MAX,
    LOCKS,
    LockInfo,
    LockRequest,
    check_text,
    check_ttl,
)

#: The default duration of a lease, in seconds.
TTL: Final = 10.0

_F = TypeVar("_F", bound=Callable[..., object])


class _ExitMethod:
    """The descriptor behind `exit_method`. It gives the lease a weak reference to the method that it returns."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function

    def __get__(self, lease: LeaseBase | None, _owner: object = None) -> Callable[..., object]:
        if lease is None:
            return self._function
        # The weak reference must stay valid until the method returns. So this is a partial object, because Python may
        # free a bound method as soon as the call begins.
        method = partial(self._function, lease)
        lease._exit_method = weakref.ref(method)
        return method


def exit_method(function: _F) -> _F:
    """Decorate ``__exit__`` or ``__aexit__``, so that a lease notices when its ``with`` statement ends in any way.

    A signal handler can raise an exception between the acquisition and the block, or on the first line of the exit
    method. No ``try`` can catch it there, so the lease is not released. A finalizer would not help, because a variable
    or a traceback may keep the lease object alive.

    However, a ``with`` statement looks up the exit method before it enters the block, and holds the only reference to
    that method until the statement ends. So the lease watches the method through a weak reference. Once the method is
    gone, the lease is released instead of renewed.

    Returns:
        A descriptor that behaves like the method.
    """
    return cast(_F, _ExitMethod(function))


class LeaseBase:
    """Base class of the blocking and asyncio `Lease`."""

    def __init__(self, channel: Channel, terms: Terms) -> None:
        self._channel = channel
        self._terms = terms
        self._is_used = False
        self._keeper: LeaseKeeper | None = None
        # A weak reference that returns None unless a `with` statement is using this lease; see `exit_method`.
        self._exit_method: Callable[[], object] = lambda: None

    @property
    def id(self) -> int:
        """The id of the lease, for `KeyValue.put` and `Replicated.call_on_lease_end`."""
        return self._acquired().id

    @property
    def is_held(self) -> bool:
        """Whether the lease has been acquired, and neither lost nor released since. A lost lease stays lost."""
        return self._keeper is not None and self._keeper.loss() is None

    def check(self) -> None:
        """Raise an exception unless the lease `is_held`. This makes no request.

        Raises:
            LeaseLostError: The lease was lost or released. The message says why.
            RuntimeError: The lease has not been acquired.
        """
        if (error := self._acquired().loss()) is not None:
            raise error

    def _acquired(self) -> LeaseKeeper:
        if self._keeper is None:
            raise RuntimeError(f"this {type(self).__name__} is not acquired; use it in a `with` or `async with` block")
        return self._keeper

    async def _enter(self, timeout: float | timedelta | None = None, *, is_manual: bool = False) -> None:
        """Acquire the lease. ``is_manual`` is true for `Lock.acquire`, and false for ``__enter__``."""
        was_used = self._is_used
        self._is_used = True
        if was_used:
            name = type(self).__name__
            raise RuntimeError(f"a {name} can only be used once; call {name.lower()}() again for each use")
        # The keeper renews the lease only while `holder()` returns something other than None.
        holder: Callable[[], object]
        if is_manual:
            # Code such as `if peer.lock(name).acquire():` relies on the lock without keeping a reference to it. So the
            # lock must be renewed until it is released. `object()` never returns None.
            holder = object
        elif self._exit_method() is None:
            # There is no `with` statement, as with an ExitStack. Renew the lease while anything refers to this object.
            holder = weakref.ref(self)
        else:
            holder = self._exit_method
        try:
            terms = self._terms
            if timeout is not None:
                terms = terms._replace(timeout=_wait_seconds(timeout))
            self._keeper = await acquire(self._channel, terms, holder)
        except BaseException:
            self._is_used = False
            self._exit_method = lambda: None
            raise

    async def _exit(self, error: BaseException | None) -> None:
        keeper = self._acquired()
        loss = keeper.loss()
        await keeper.release(error)
        if loss is not None and error is None:
            raise loss


class LockBase(LeaseBase):
    """Base class of the blocking and asyncio `Lock`."""

    @property
    def token(self) -> int:
        """The fencing token, which is greater than the token of every earlier holder of the lock.

        Send the token with each write to an external resource, and let the resource reject tokens below the highest one
        that it has seen. This even stops a former holder that was paused between checking the lock and writing.
        """
        return cast(LockRequest, self._acquired().request).token

    async def _acquire(self, timeout: float | timedelta | None) -> bool:
        try:
            await self._enter(timeout, is_manual=True)
        except LockTimeoutError:
            return False
        return True

    async def _release(self) -> None:
        if self._exit_method() is not None:
            raise RuntimeError("release() belongs to acquire(); to release this lock, leave the block")
        await self._exit(error=None)


def process_label() -> str:
    """Return the default label of a lock holder or a worker."""
    return f"{socket.gethostname()}:{os.getpid()}"


def _wait_seconds(timeout: object) -> float:
    """Validate how long to wait for a lock, and return that time in seconds. Raises ValueError."""
    seconds = math.inf if timeout is None else as_seconds(timeout)
    # Unlike `seconds < 0`, `not seconds >= 0` also rejects NaN.
    if not isinstance(seconds, (int, float)) or not seconds >= 0:
        raise ValueError(f"timeout must be None or a number of seconds from 0 on, not {shown(timeout)}")
    return seconds


class Lease(LeaseBase):
    """A lease that is renewed in the background during a ``with`` block. `Peer.lease` returns it.

    The lease is lost if the cluster reports that it has expired, or if the peer or client stops. A loss does not
    interrupt the block, so use `is_held`, `check` or `wait_lost` to notice it. After a loss, leaving the block raises
    `~zmqraft.errors.LeaseLostError`, unless another exception is propagating.
    """

    def __enter__(self) -> Self:
        run(self._enter())
        return self

    @exit_method
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        run(self._exit(error))

    def wait_lost(self, timeout: float | timedelta | None = None) -> bool:
        """Block until the lease is no longer held.

        Use this instead of `time.sleep`, or call it in a separate thread that then stops the work.

        Args:
            timeout: The time limit, in seconds or as a timedelta, or None for no limit.

        Returns:
            True if the lease was lost or released, and False if it is still held after the timeout.
        """
        keeper = self._acquired()
        seconds = math.inf if timeout is None else as_seconds(timeout)
        return run(keeper.wait_lost(seconds))


class Lock(LockBase, Lease):
    """A distributed lock, held during a ``with`` block or from `acquire` to `release`. `Peer.lock` returns it.

    `is_held` turns False before anyone else can get the lock: at the latest, once no renewal has succeeded for 80% of
    the ttl. A loss does not interrupt the block, so call `check` before each step. If the lock was lost, leaving the
    block raises `~zmqraft.errors.LeaseLostError`, unless another exception is propagating.
    """

    def acquire(self, *, timeout: float | timedelta | None = None) -> bool:
        """Acquire the lock without a ``with`` block. The lock is renewed until `release` is called.

        This can also raise the errors of ``apply``. After a failed attempt, it can be called again.

        Args:
            timeout: How long to wait, in seconds or as a timedelta, or 0 to try once. Defaults to the ``timeout`` of
                `Peer.lock`.

        Returns:
            True if the lock was acquired, and False if someone else still has it after the timeout.

        Raises:
            RequestTimeoutError: The cluster was unavailable until the timeout.
            RuntimeError: This object has been acquired before.
        """
        return run(self._acquire(timeout))

    def release(self) -> None:
        """Release the lock after `acquire`. If the cluster is unavailable, the lock expires after its ttl instead.

        Raises:
            LeaseLostError: The lock was already lost or released.
            RuntimeError: The lock has not been acquired, or belongs to a ``with`` block.
        """
        run(self._release())


class LockingBase(CallerBase):
    """Base class of the blocking and asyncio `Locking`. Calls for leases and locks ignore the idempotency key."""

    def _lease_terms(self, ttl: float | timedelta) -> Terms:
        ttl = as_seconds(ttl)
        check_ttl(ttl)
        return Terms(ttl=float(ttl), call_timeout=self._timeout)

    async def _grant_lease(self, ttl: float | timedelta) -> int:
        ttl = as_seconds(ttl)
        check_ttl(ttl)
        lease = self._channel.random.randrange(1, LEASE_ID_LIMIT)
        await self._call_locks(CallKind.COMMAND, "grant", lease=lease, ttl=float(ttl))
        return lease

    def _lock_terms(
        self, name: str, ttl: float | timedelta, timeout: float | timedelta | None, label: str | None
    ) -> Terms:
        if label is None:
            label = process_label()
        check_text("name", name)
        check_text("label", label)
        ttl = as_seconds(ttl)
        check_ttl(ttl, LOCK_TTL_MAX)
        return Terms(
            ttl=float(ttl), call_timeout=self._timeout, name=str(name), label=str(label), timeout=_wait_seconds(timeout)
        )

    async def _locks(self, name: str | None) -> dict[str, LockInfo]:
        if name is not None:
            check_text("name", name)
        return cast("dict[str, LockInfo]", await self._call_locks(CallKind.QUERY, "describe", name=name))

    async def _break_lock(self, name: str, force: bool) -> LockRequest | None:
        check_text("name", name)
        holder = await self._call_locks(CallKind.COMMAND, "break_lock", name=name, force=force)
        return cast("LockRequest | None", holder)

    async def _call_locks(self, kind: CallKind, method: str, **arguments: Any) -> Any:
        """Call a method of `Locks`, the built-in replicated object that manages all leases and locks."""
        codec = locks_codec()
        invocation = builtin_invocation(f"{LOCKS}.{method}", codec.encode(arguments))
        result = await self._channel.request(kind, invocation, self._timeout)
        return decode_result(codec, result, is_query=kind is CallKind.QUERY)


class Locking(LockingBase):
    """The methods for leases and locks of the blocking `Peer`, `Observer` and `Client`."""

    def lease(self, *, ttl: float | timedelta = TTL) -> Lease:
        """Return a context manager for a lease, which ties data to the life of this process.

        For example, to register a service::

            with peer.lease(ttl=10) as lease:
                peer.apply(kv.put, "services/api/1", url, lease=lease.id)
                serve()

        The lease ends with the block, or ``ttl`` seconds after its last renewal. Time without a leader does not count.
        Entering the block can raise the same errors as ``apply``.

        Args:
            ttl: The duration of the lease, in seconds or as a timedelta, at least 0.1 s. It is renewed four times per
                ``ttl``.

        Raises:
            ValueError: ``ttl`` is invalid.
        """
        return Lease(self._channel, self._lease_terms(ttl))

    def grant_lease(self, *, ttl: float | timedelta = TTL) -> int:
        """Return the id of a new lease that is not renewed.

        The lease ends no earlier than ``ttl`` seconds after this call began, whatever the wall clocks do. Use it for a
        heartbeat that must stop when your own loop hangs. In contrast, `lease` keeps renewing while the process lives::

            while is_healthy():
                peer.apply(kv.put, "workers/1", "ok", lease=peer.grant_lease(ttl=10))
                time.sleep(2)

        This can raise the same errors as ``apply``.

        Args:
            ttl: The duration of the lease, in seconds or as a timedelta, at least 0.1 s. Time without a leader does not
                count.

        Raises:
            ValueError: ``ttl`` is invalid.
        """
        return run(self._grant_lease(ttl))

    def lock(
        self,
        name: str,
        *,
        ttl: float | timedelta = TTL,
        timeout: float | timedelta | None = None,
        label: str | None = None,
    ) -> Lock:
        """Return a context manager for a distributed lock.

        Waiters get the lock in FIFO order, and the lock is not reentrant::

            with peer.lock("report", timeout=30) as lock:
                for page in pages:
                    lock.check()
                    write(page, fencing_token=lock.token)

        Entering the block raises a `TimeoutError` after ``timeout``: a `~zmqraft.errors.LockTimeoutError` if someone
        else has the lock, or a `~zmqraft.errors.RequestTimeoutError` if the cluster is unavailable. It can also raise
        the other errors of ``apply``.

        An attempt that times out or is cancelled leaves the queue, or expires after ``ttl`` if it cannot reach the
        cluster. A lock is also released if you abandon it, such as by Ctrl-C, or by dropping it after ``__enter__``.

        Args:
            name: The name of the lock.
            ttl: The time, in seconds or as a timedelta, after which the lock of a dead holder is released, from 0.1 to
                600 s. A live holder keeps it through an outage of about half this time.
            timeout: How long to wait for the lock, in seconds or as a timedelta: 0 to try once, or None for no limit.
            label: The text that identifies this caller in the result of `locks`. Defaults to ``host:pid``.

        Raises:
            ValueError: An argument is invalid.
        """
        return Lock(self._channel, self._lock_terms(name, ttl, timeout, label))

    def locks(self, name: str | None = None) -> dict[str, LockInfo]:
        """Return the holder and waiters of each held lock, by the lock's name. The read is linearizable.

        Args:
            name: The only lock to include, or None for all.

        Raises:
            RequestTimeoutError: No leader responded within the timeout.
        """
        return run(self._locks(name))

    def break_lock(self, name: str, *, force: bool = False) -> LockRequest | None:
        """Take a lock away from its holder, whose renewals are refused from now on.

        The next waiter gets the lock once the holder has released it or the holder's lease has expired, so there are
        never two holders. That takes at most the lock's ttl. This can raise the same errors as ``apply``.

        Args:
            name: The name of the lock.
            force: Pass the lock on now. **A holder that is still running then overlaps with the next one**, and only
                fencing tokens protect your resources. Waiters that authenticate with the same key as the holder lose
                their place in the queue.

        Returns:
            The holder, or None if the lock is free.

        Raises:
            AccessDeniedError: The caller's key lacks the role ``admin``.
        """
        return run(self._break_lock(name, force))
