"""The blocking `Lease` and `Lock`, and the base classes that they share with their asyncio versions."""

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
from zmqraft.replicated.caller.keeper import LeaseKeeper, Terms, acquire, locks_codec
from zmqraft.replicated.messages import decode_result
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
    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function

    def __get__(self, lease: LeaseBase | None, _owner: object = None) -> Callable[..., object]:
        if lease is None:
            return self._function
        # Unlike a bound method, a partial object stays alive while it is called.
        method = partial(self._function, lease)
        lease._exit_method = weakref.ref(method)
        return method


def exit_method(function: _F) -> _F:
    """Return an ``__exit__`` or ``__aexit__`` method through which a lease notices the end of its ``with`` statement.

    A signal handler can raise between the acquisition and the block, or on the first line of the exit method, where no
    ``try`` can catch it. The lease object may live on, in a variable or a traceback. But only the statement refers to
    the exit method that it has looked up, and drops it however it ends.
    """
    return cast(_F, _ExitMethod(function))


class LeaseBase:
    """Base class of the blocking and asyncio `Lease`."""

    def __init__(self, channel: Channel, terms: Terms) -> None:
        self._channel = channel
        self._terms = terms
        self._is_used = False
        self._keeper: LeaseKeeper | None = None
        self._exit_method: Callable[[], object] = lambda: None

    @property
    def id(self) -> int:
        """The id of the lease, for `KeyValue.put` and `Replicated.call_on_lease_end`."""
        return self._acquired().id

    @property
    def is_held(self) -> bool:
        """Whether it has been acquired, and neither lost nor released since. Once lost, it stays lost."""
        return self._keeper is not None and self._keeper.loss() is None

    def check(self) -> None:
        """Raise an exception unless it `is_held`. This makes no request.

        Raises:
            LeaseLostError: It was lost or released. The message says why.
            RuntimeError: It has not been acquired.
        """
        if (error := self._acquired().loss()) is not None:
            raise error

    def _acquired(self) -> LeaseKeeper:
        if self._keeper is None:
            raise RuntimeError(f"this {type(self).__name__} is not acquired; use it in a `with` or `async with` block")
        return self._keeper

    async def _enter(self, timeout: float | timedelta | None = None, *, is_manual: bool = False) -> None:
        was_used = self._is_used
        self._is_used = True
        if was_used:
            name = type(self).__name__
            raise RuntimeError(f"a {name} can only be used once; call {name.lower()}() again for each use")
        holder: Callable[[], object]
        if is_manual:
            # `if peer.lock(name).acquire():` keeps no reference, but relies on the lock. So this never returns None.
            holder = object
        elif self._exit_method() is None:
            # Without a `with` statement, as in an ExitStack, whoever refers to this object is the holder.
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
        """The fencing token, which is greater than that of every earlier holder.

        Send it with each write to an external resource, and let the resource reject tokens below the highest one that
        it has seen. That also stops a holder that was paused between checking the lock and writing.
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
        await self._exit(None)


def process_label() -> str:
    """Return the default label of a lock holder or a worker."""
    return f"{socket.gethostname()}:{os.getpid()}"


def _wait_seconds(timeout: object) -> float:
    seconds = math.inf if timeout is None else as_seconds(timeout)
    if not isinstance(seconds, (int, float)) or not seconds >= 0:
        raise ValueError(f"timeout must be None or a number of seconds from 0 on, not {shown(timeout)}")
    return seconds


class Lease(LeaseBase):
    """A lease that is renewed in the background during a ``with`` block. `Peer.lease` returns it.

    It is held until the cluster reports that it has expired, or the peer or client stops. The block is not interrupted
    then, so use `is_held`, `check` or `wait_lost`. If the lease was lost, leaving the block raises
    `~zmqraft.errors.LeaseLostError`, unless another exception is propagating.
    """

    def __enter__(self) -> Self:
        run(self._enter())
        return self

    @exit_method
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        run(self._exit(error))

    def wait_lost(self, timeout: float | timedelta | None = None) -> bool:
        """Block until it is no longer held. Use this instead of `time.sleep`, or in a thread that stops the work.

        Args:
            timeout: The time limit, in seconds or as a timedelta, or None for no limit.

        Returns:
            True if it was lost or released, and False if it is still held after the timeout.
        """
        return run(self._acquired().wait_lost(math.inf if timeout is None else as_seconds(timeout)))


class Lock(LockBase, Lease):
    """A distributed lock, held during a ``with`` block or from `acquire` to `release`. `Peer.lock` returns it.

    `is_held` turns False before anyone else can get the lock: at the latest, once no renewal has succeeded for 80% of
    the ttl. The block is not interrupted then, so call `check` before each step. If the lock was lost, leaving the
    block raises `~zmqraft.errors.LeaseLostError`, unless another exception is propagating.
    """

    def acquire(self, *, timeout: float | timedelta | None = None) -> bool:
        """Wait for the lock, where a ``with`` block does not fit. It is renewed until `release`.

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
        """Release the lock after `acquire`. If the cluster is unavailable, it expires after its ttl instead.

        Raises:
            LeaseLostError: The lock was already lost or released.
            RuntimeError: It has not been acquired, or belongs to a ``with`` block.
        """
        run(self._release())


class LockingBase(CallerBase):
    """What the blocking and asyncio methods for leases and locks share. They ignore the idempotency key."""

    def _lease_terms(self, ttl: float | timedelta) -> Terms:
        ttl = as_seconds(ttl)
        check_ttl(ttl)
        return Terms(float(ttl), self._timeout)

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
        return Terms(float(ttl), self._timeout, str(name), str(label), _wait_seconds(timeout))

    async def _locks(self, name: str | None) -> dict[str, LockInfo]:
        if name is not None:
            check_text("name", name)
        return cast("dict[str, LockInfo]", await self._call_locks(CallKind.QUERY, "describe", name=name))

    async def _break_lock(self, name: str, force: bool) -> LockRequest | None:
        check_text("name", name)
        holder = await self._call_locks(CallKind.COMMAND, "break_lock", name=name, force=force)
        return cast("LockRequest | None", holder)

    async def _call_locks(self, kind: CallKind, method: str, **arguments: Any) -> Any:
        codec = locks_codec()
        invocation = (f"{LOCKS}.{method}", None, codec.encode(arguments), b"")
        return decode_result(codec, await self._channel.request(kind, invocation, self._timeout))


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

        It ends no earlier than ``ttl`` seconds after this call began, whatever the wall clocks do. Use it for a
        heartbeat that must stop when your own loop hangs, whereas `lease` is renewed while the process lives::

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

        Waiters get the lock in FIFO order, and it is not reentrant::

            with peer.lock("report", timeout=30) as lock:
                for page in pages:
                    lock.check()
                    write(page, fencing_token=lock.token)

        Entering the block raises a `TimeoutError` after ``timeout``: a `~zmqraft.errors.LockTimeoutError` if someone
        else has the lock, or a `~zmqraft.errors.RequestTimeoutError` if the cluster is unavailable. It can also raise
        the other errors of ``apply``.

        Args:
            name: The name of the lock.
            ttl: The time, in seconds or as a timedelta, after which the lock of a dead holder is released, from 0.1 to
                600 s. A live holder keeps it through an outage of about half this time.
            timeout: How long to wait for the lock, in seconds or as a timedelta: 0 to try once, or None for no limit.
            label: How `locks` shows this caller. Defaults to ``host:pid``.

        Raises:
            ValueError: An argument is invalid.
        """
        return Lock(self._channel, self._lock_terms(name, ttl, timeout, label))

    def locks(self, name: str | None = None) -> dict[str, LockInfo]:
        """Return the holders and waiters of the locks that are held, by name. The read is linearizable.

        Args:
            name: The only lock to include, or None for all.

        Raises:
            RequestTimeoutError: No leader responded within the timeout.
        """
        return run(self._locks(name))

    def break_lock(self, name: str, *, force: bool = False) -> LockRequest | None:
        """Take a lock away from its holder, whose renewals are refused from now on.

        The next waiter gets the lock once the holder has released it or its lease has expired, so there are never two
        holders. That takes at most its ttl. This can raise the same errors as ``apply``.

        Args:
            name: The name of the lock.
            force: Pass the lock on now. **A holder that is still running then overlaps with the next one**, and only
                fencing tokens protect your resources. Waiters with the holder's key lose their place in the queue.

        Returns:
            The holder, or None if the lock is free.

        Raises:
            AccessDeniedError: The caller's key lacks the role ``admin``.
        """
        return run(self._break_lock(name, force))
