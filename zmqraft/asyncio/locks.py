"""`Lease` and `Lock` for asyncio.

If a lease or lock is lost, it cancels its *block*: the task that is running the body of the ``async with`` statement.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from random import SystemRandom
from typing import Any, Final, Self, TypeVar

from zmqraft._logging import get_logger
from zmqraft.errors import LeaseLostError
from zmqraft.replicated.locks import TTL, LeaseBase, LockBase, LockingBase, exit_method
from zmqraft.replicated.store.locks import LockInfo, LockRequest

logger = get_logger(__name__)

_T = TypeVar("_T")

#: The time that a cancelled block gets for cleanup before it is cancelled again, as a fraction of the ttl.
_CLEANUP_FRACTION: Final = 0.1
#: The minimum time for that cleanup, in seconds.
_CLEANUP_MIN: Final = 0.1
#: The number of cancellations after which an error is logged, if the block is still running.
_CANCELLATIONS_REPORTED: Final = 10


class Lease(LeaseBase):
    """A lease that is renewed in the background during an ``async with`` block. `Peer.lease` returns it.

    The lease is lost when the cluster reports that it has expired, or when the peer or client stops. The block is then
    cancelled, repeatedly if necessary, and the ``async with`` statement raises `~zmqraft.errors.LeaseLostError`.
    """

    async def __aenter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None
        await self._enter()
        self._task = task
        # How often the task had been cancelled before it entered the block.
        self._earlier_cancellations = task.cancelling()
        # How often `_cancel_when_lost` has cancelled the task.
        self._own_cancellations = 0
        self._canceller = asyncio.create_task(self._cancel_when_lost(task), name="zmqraft lease")
        return self

    @exit_method
    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._canceller.cancel()
        for _ in range(self._own_cancellations):
            self._task.uncancel()
        # If only the loss has cancelled the block, `_exit` raises LeaseLostError in place of the CancelledError. As
        # with `asyncio.timeout`, a cancellation from elsewhere must still propagate.
        has_other_cancellations = self._task.cancelling() > self._earlier_cancellations
        is_cancelled_by_loss = self._own_cancellations > 0 and not has_other_cancellations
        if is_cancelled_by_loss and isinstance(error, asyncio.CancelledError):
            await self._exit(None)
        else:
            await self._exit(error)

    async def _cancel_when_lost(self, task: asyncio.Task[Any]) -> None:
        """Wait until the lease is lost, and then cancel the task until it has left the block."""
        # The keeper renews the lease. It is "abandoned" once the holder is gone, so that there is no block to cancel.
        keeper = self._acquired()
        await keeper.wait_lost()
        if task.done() and not keeper.is_abandoned:
            logger.error("%s. Its user cannot be cancelled, because the task that entered it has ended", keeper.loss())
        # Cancel repeatedly, because code can swallow a cancellation. Before Python 3.12, even `asyncio.wait_for` does.
        while not keeper.is_abandoned:
            is_running = task.cancel()
            if not is_running:
                break
            self._own_cancellations += 1
            if self._own_cancellations == _CANCELLATIONS_REPORTED:
                logger.error("the block is still running, although it was cancelled: %r; %s", task, keeper.loss())
            # Give the block time to clean up, but cancel it again before anyone else can get the lock.
            cleanup_s = min(_CLEANUP_FRACTION * keeper.terms.ttl, keeper.expires_in / 2)
            cleanup_s = max(cleanup_s, _CLEANUP_MIN)
            # Vary the delay. With a fixed delay, a block that runs a periodic loop could be at the same line each time,
            # and swallow every cancellation.
            jitter = SystemRandom().uniform(1, 1.5)
            await asyncio.sleep(cleanup_s * jitter)


class Lock(LockBase, Lease):
    """A distributed lock that is held during an ``async with`` block. `Peer.lock` returns it.

    The block is cancelled before anyone else can get the lock: at the latest, once no renewal has succeeded for 80% of
    the ttl. The ``async with`` statement then raises `~zmqraft.errors.LeaseLostError`. Code that blocks the event loop
    delays both the renewals and the cancellation, so call `check` after such code.
    """

    async def acquire(self, *, timeout: float | timedelta | None = None) -> bool:
        """Wait for the lock, as an alternative to ``async with``.

        Nothing is cancelled if a lock from this method is lost, so call `check` before you rely on the lock.

        The argument and errors are those of `zmqraft.Lock.acquire`.

        Returns:
            True if the lock was acquired, and False if someone else still has it after the timeout.
        """
        return await self._acquire(timeout)

    async def release(self) -> None:
        """Release the lock after `acquire`. The errors are those of `zmqraft.Lock.release`."""
        await self._release()


class Locking(LockingBase):
    """The methods for leases and locks of the asyncio `Peer`, `Observer` and `Client`."""

    def lease(self, *, ttl: float | timedelta = TTL) -> Lease:
        """Return a context manager for a lease, which ties data to the life of this process.

        For example, to register a service::

            async with peer.lease(ttl=10) as lease:
                await peer.apply(kv.put, "services/api/1", url, lease=lease.id)
                await serve()

        The argument and errors are those of `zmqraft.Peer.lease`.
        """
        return Lease(self._channel, self._lease_terms(ttl))

    async def grant_lease(self, *, ttl: float | timedelta = TTL) -> int:
        """Return the id of a new lease that is not renewed.

        The argument and errors are those of `zmqraft.Peer.grant_lease`.
        """
        return await self._grant_lease(ttl)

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

            async with peer.lock("report", timeout=30) as lock:
                await write_report(fencing_token=lock.token)

        The arguments and errors are those of `zmqraft.Peer.lock`. A task that is cancelled while it waits gives up its
        place in the queue.
        """
        return Lock(self._channel, self._lock_terms(name, ttl, timeout, label))

    async def run_on_one(
        self,
        name: str,
        function: Callable[[], Awaitable[_T]],
        *,
        ttl: float | timedelta = TTL,
        label: str | None = None,
    ) -> _T:
        """Run a coroutine function in only one of the processes that call this, with failover.

        The process that holds the lock ``name`` runs the function, and the other processes wait for that lock. If this
        process loses the lock, the function is cancelled, and is called again once the lock is reacquired. If the
        function returns or raises, the next process gets its turn.

        Args:
            name: The name of the lock.
            function: The coroutine function.
            ttl: The time, in seconds or as a timedelta, after which another process takes over if this one dies.
            label: How `locks` shows this process. Defaults to ``host:pid``.

        Returns:
            The result of ``function``.

        Raises:
            ClosedError: The peer or client is closed. The function has been cancelled.
            PeerFailedError: The peer has stopped because of an error. The function has been cancelled.
            LeaseLostError: The function itself has raised this error, about another lease or lock.
        """
        while True:
            is_about_other_lease = False
            try:
                async with self.lock(name, ttl=ttl, label=label) as lock:
                    try:
                        return await function()
                    except LeaseLostError:
                        # If this lock is still held, the function has lost a lease of its own, which is not retried.
                        is_about_other_lease = lock.is_held
                        raise
            except LeaseLostError as error:
                if is_about_other_lease:
                    raise
                logger.warning("%s; waiting to reacquire it", error)

    async def locks(self, name: str | None = None) -> dict[str, LockInfo]:
        """Return the holders and waiters of the locks that are held, by name.

        The argument and errors are those of `zmqraft.Peer.locks`.
        """
        return await self._locks(name)

    async def break_lock(self, name: str, *, force: bool = False) -> LockRequest | None:
        """Take a lock away from its holder. The cluster refuses the holder's renewals from now on.

        The arguments and errors are those of `zmqraft.Peer.break_lock`.

        Returns:
            The holder, or None if the lock is free.
        """
        return await self._break_lock(name, force)
