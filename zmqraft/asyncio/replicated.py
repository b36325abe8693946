"""`Peer` and `Observer` for asyncio.

Each has a *channel* (`Channel`), through which it sends calls to the leader. The channel runs in the application's
event loop. The commands themselves run in a thread on the leader. A peer or observer also has an *agent*, which keeps
its replica of the objects up to date in other threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncIterator, Coroutine
from datetime import timedelta
from functools import partial
from typing import Any, ParamSpec, Self, TypeVar

from zmqraft._logging import get_logger
from zmqraft.asyncio.direct import CallDriver
from zmqraft.asyncio.lifespan import cancel_on_signal, shut_down_server
from zmqraft.asyncio.locks import Locking
from zmqraft.asyncio.object_client import close_channel
from zmqraft.asyncio.peer import uninterrupted
from zmqraft.client.arguments import as_seconds, check_timeout
from zmqraft.replicated.peer import ObserverBase, PeerBase, RevisionIterator
from zmqraft.replicated.store.objects import BoundCommand, Replicated

logger = get_logger(__name__)

_P = ParamSpec("_P")
_R = TypeVar("_R")


class Peer(PeerBase, Locking):
    """A cluster member that replicates Python objects, for asyncio applications.

    The objects change only while a coroutine awaits, so coroutines can read them without locks. Use it with
    ``async with``::

        async with Peer("a", PEERS, counter, data_dir="data", secret="demo") as peer:
            total = await peer.apply(counter.add, 5)

    The arguments and errors are those of `zmqraft.Peer`. With ``wait=False``, reads raise
    `~zmqraft.errors.RequestTimeoutError` until the replica has caught up. Await `refresh` to wait for that.
    """

    # The objects show a new state only when the event loop advances them, so they never change between two awaits.
    _is_stepwise = True

    async def start(self, *, timeout: float | timedelta | None = None) -> None:
        """Start the peer and, unless ``wait=False``, wait until it is `ready`. ``async with`` calls this.

        Args:
            timeout: The longest wait for the cluster, in seconds or as a timedelta, or None for no limit. With a
                timeout, this method waits even if the peer has ``wait=False``.

        Raises:
            RequestTimeoutError: The peer was not ready in time, and is now closed. The message says why.
            ConfigurationError: An address or the data directory cannot be used, or this process already runs the peer
                with an earlier definition of a class.
            StorageError: The stored data cannot be used.
            ClosedError: The peer was already started or closed.
        """
        seconds = check_timeout(as_seconds(timeout))
        self._channel.check_process()
        # This raises on a second start(). It is outside the ``try``, so that the error does not close the running peer.
        self._agent.claim_start()
        try:
            self._channel.open(CallDriver(self._channel.session, self._options))
            await uninterrupted(self._agent.start)
            if self._wait or timeout is not None:
                await self._wait_ready(seconds)
            self._channel.advance()  # Let the objects show the latest state.
        except BaseException:
            await self.close()
            raise

    async def _wait_ready(self, seconds: float) -> None:
        """Wait until the peer is ready, or until SIGINT or SIGTERM.

        A signal must end the wait, because uvicorn acts on signals only after the application has started. Ctrl-C would
        have no effect while the peer waits for its cluster.
        """
        ready = asyncio.wrap_future(self._agent.started)
        try:
            with cancel_on_signal(ready):
                await asyncio.wait([ready], timeout=None if seconds == math.inf else seconds)
            if not ready.done():
                raise self._channel.start_timeout_error(seconds)
        finally:
            ready.cancel()
        # After a signal, the future is cancelled, and this returns normally so that the server can shut down.
        if not ready.cancelled():
            ready.result()  # This raises if the start has failed.

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @contextlib.asynccontextmanager
    async def lifespan(self, _: object) -> AsyncIterator[None]:
        """Run the peer for the lifetime of an ASGI application: ``FastAPI(lifespan=peer.lifespan)``.

        If the peer fails, as after a disk error, this sends SIGTERM to its own process. The server then shuts down
        gracefully, and its supervisor can restart it. To keep running instead, use ``async with peer``.

        Args:
            _: The application. Ignored.
        """
        async with self:
            self._channel.check()  # The peer may have failed already, before the callback is registered.
            self.on("error", partial(shut_down_server, self.id))
            yield

    async def close(self) -> None:
        """Stop the peer. Idempotent. Cancellation is deferred until the peer has stopped."""
        if self._channel.process_id == os.getpid():  # A forked child must leave its parent's peer alone.
            try:
                await uninterrupted(self._agent.close)
            finally:
                await close_channel(self._channel)

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _R]:
        """Run a command on the leader, as a transaction: ``await peer.apply(counter.add, 5)``.

        The arguments and errors are those of `zmqraft.Peer.apply`. If the call is cancelled, the command may still take
        effect.

        Returns:
            A coroutine that returns a copy of the command's result.
        """
        return self._apply(command, args, kwargs)

    async def drop(self, name: str) -> None:
        """Delete the stored state of an object that has been removed from the application.

        The argument and errors are those of `zmqraft.Peer.drop`.
        """
        await self._drop(name)

    async def refresh(self) -> None:
        """Wait until local reads include every write acknowledged before this call.

        Uses the ReadIndex protocol (Raft thesis, §6.4): one round trip to a quorum, and no disk write.

        Raises:
            RequestTimeoutError: The peer did not catch up with a leader within the timeout.
            ClosedError: The peer is closed.
        """
        await self._refresh()

    def changes(self, target: Replicated, *, timeout: float | timedelta | None = None) -> AsyncIterator[int]:
        """Iterate over the changes of an object. Changes that happen while the caller is busy are coalesced.

        Args:
            target: One of this peer's objects.
            timeout: The longest wait for each change, in seconds or as a timedelta, or None for no limit.

        Returns:
            An iterator that yields the revision of the last write to the object. It yields once when the peer has
            caught up, and then after each change. It raises `~zmqraft.errors.ClosedError` when the peer closes, and
            `~zmqraft.errors.RequestTimeoutError` after the timeout. After a timeout, it can be iterated further.
        """
        return RevisionIterator(self, target, timeout)


class Observer(ObserverBase, Peer):
    """A non-voting, in-memory replica with the same interface as `Peer`. Use it with ``async with``.

    Any number of observers can join and leave without a membership change. A commit never waits for them.

    The arguments and errors are those of `zmqraft.Observer`. With ``wait=False``, reads raise
    `~zmqraft.errors.RequestTimeoutError` until the replica has caught up. Await `refresh` to wait for that.
    """
