"""`Peer`, `Observer` and `Client` for asyncio.

Commands run in the event loop, so coroutines never observe an object in the middle of a command.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from threading import current_thread, main_thread
from types import FrameType
from typing import Any, Final, ParamSpec, Self, TypeVar, cast

from zmqraft.asyncio.clients import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.asyncio.loop_driver import LoopSignal
from zmqraft.asyncio.peer import uninterrupted
from zmqraft.client.arguments import Urls
from zmqraft.errors import LeaseLostError
from zmqraft.protocol import new_request_id
from zmqraft.replicated.client import ClientBase
from zmqraft.replicated.locks import Lease
from zmqraft.replicated.objects import BoundCommand, ClassCommand, ClassQuery, Replicated
from zmqraft.replicated.peer import ObserverBase, PeerBase
from zmqraft.replicated.runner import Runner

_P = ParamSpec("_P")
_R = TypeVar("_R")
_T = TypeVar("_T")

logger = logging.getLogger(__name__)

#: Time slice for running commands before yielding to other coroutines, in seconds.
_SLICE_S: Final = 0.005
#: Maximum batching delay for new calls while commands are running, in seconds. The new entries would queue behind
#: the running commands anyway.
_BATCH_DELAY_S: Final = 0.05
#: Interval between checks for a closed event loop, in seconds.
_LOOP_CHECK_S: Final = 1.0
#: Maximum number of small entries in flight for which submitting cannot block.
_IN_FLIGHT_MAX: Final = 4000
#: Maximum size of a small entry, in bytes.
_SMALL_SIZE: Final = 16 * 1024


class _EventLoop(Runner):
    """Runs commands in the event loop, in short time slices."""

    loop: asyncio.AbstractEventLoop
    #: Whether another time slice is scheduled.
    _has_commands = False

    def run(self, steps: Iterator[None]) -> None:
        """Exhaust an iterator in the event loop. Called in another thread."""
        # Not a task, because applications may cancel all tasks at shutdown. Waiting on a queue is three times faster
        # than on a future, which matters for sequential calls.
        outcomes: SimpleQueue[BaseException | None] = SimpleQueue()

        def advance() -> None:
            deadline = time.monotonic() + _SLICE_S
            try:
                for _ in steps:
                    if time.monotonic() > deadline:
                        self._has_commands = True
                        self.loop.call_soon(advance)
                        return
            except BaseException as error:
                outcomes.put(error)
                if isinstance(error.__cause__, KeyboardInterrupt):
                    raise error.__cause__ from None  # propagate it like any other callback would
            else:
                outcomes.put(None)
            if self._has_commands:
                self.loop.call_soon(end)

        def end() -> None:
            """Clear the flag once the coroutines that awaited these commands have run."""
            self._has_commands = False

        self.loop.call_soon_threadsafe(advance)
        while True:
            try:
                outcome = outcomes.get(timeout=_LOOP_CHECK_S)
                break
            except Empty:
                if self.loop.is_closed():
                    raise RuntimeError("the event loop was closed before the peer") from None
        if outcome is not None:
            raise outcome

    def call_soon(self, function: Callable[[], None]) -> None:
        """Call a function in the event loop."""
        with contextlib.suppress(RuntimeError):  # a closed loop has no waiters
            self.loop.call_soon_threadsafe(function)

    def after_ready(self, function: Callable[[], None]) -> None:
        """Call a function after the ready coroutines and the running commands."""
        if asyncio._get_running_loop() is not self.loop:
            function()
            return
        deadline = time.monotonic() + _BATCH_DELAY_S

        def call() -> None:
            if self._has_commands and time.monotonic() < deadline:
                self.loop.call_soon(call)
            else:
                function()

        self.loop.call_soon(call)


#: The futures of peers starting in the main thread.
_starting: Final[set[asyncio.Future[None]]] = set()
#: The application's SIGINT and SIGTERM handlers, saved while peers are starting.
_handlers: Final[dict[int, Callable[[int, FrameType | None], object]]] = {}


def _handle_signal(number: int, frame: FrameType | None) -> None:
    for future in _starting:
        future.get_loop().call_soon_threadsafe(future.cancel)
    _handlers[number](number, frame)


@contextlib.contextmanager
def _cancel_on_signal(future: asyncio.Future[None]) -> Iterator[None]:
    """Cancel a future on SIGINT or SIGTERM, before the application's handler runs."""
    if current_thread() is not main_thread():
        yield  # only the main thread can handle signals
        return
    is_first = not _starting
    _starting.add(future)
    try:
        for number in (signal.SIGINT, signal.SIGTERM) if is_first else ():
            if callable(handler := signal.getsignal(number)):  # otherwise, the signal terminates the process
                _handlers[number] = handler
                signal.signal(number, _handle_signal)
        yield
    finally:
        _starting.remove(future)
        if not _starting:
            for signum, handler in _handlers.items():
                if signal.getsignal(signum) is _handle_signal:  # unless the application has replaced it
                    signal.signal(signum, handler)
            _handlers.clear()


class Peer(PeerBase):
    """A cluster member that replicates Python objects, for asyncio applications.

    Commands run in the event loop, so coroutines can read the objects without locks. Use it with ``async with``::

        async with Peer("a", PEERS, counter, data_dir="data", secret="demo") as peer:
            total = await peer.apply(counter.add, 5)

    Args:
        me: The id of this peer.
        peers: The initial members, as a mapping from id to ``host:port``. With ``keys``, each address ends with that
            peer's public key: ``host:port?key=...``.
        objects: The objects to replicate: one, an iterable, or a mapping from name to object. The default name is the
            class name.
        data_dir: The parent of the data directory. The peer stores its data in the subdirectory named ``me``.
        secret: A string that all members and clients share. It separates clusters, but provides no security. Required
            unless ``keys`` is given.
        keys: The path of this process's key file; see ``zmqraft keys --help``. Enables encryption and authentication on
            all connections.
        bind: The ``host:port`` to listen on. Required for a new peer that is not in ``peers`` yet.
        pub: The ``host:port`` on which to publish the log for `~zmqraft.client.ZmqRaftSubscriber`.
        plain: Unencrypted addresses by peer id, for processes that have no keys yet during a migration to ``keys``.
        wait: Whether `start` waits until the peer is `ready`. If False, the first calls wait instead.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or the data directory is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given, or an object cannot be replicated.
        ValueError: Another argument is invalid.
    """

    _runner_type = _EventLoop
    _runner: _EventLoop

    async def start(self) -> None:
        """Start the peer and, unless ``wait=False``, wait until it is `ready`. ``async with`` calls this.

        Raises:
            ConfigurationError: An address or the data directory cannot be used.
            StorageError: The stored data cannot be used.
        """
        self._node.check_new()  # first, so that a second start() cannot close a running peer
        self._runner.loop = asyncio.get_running_loop()
        try:
            await uninterrupted(self._node.start)
            if self._wait:
                await self._wait_ready()
        except BaseException:
            await self.close()
            raise

    async def _wait_ready(self) -> None:
        """Wait until the peer is ready, or until SIGINT or SIGTERM.

        uvicorn acts on signals only after application startup, so Ctrl-C would otherwise have no effect.
        """
        ready = asyncio.wrap_future(self._node.started)
        try:
            with _cancel_on_signal(ready):
                await asyncio.wait([ready])
        finally:
            ready.cancel()
        if not ready.cancelled():
            ready.result()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @contextlib.asynccontextmanager
    async def lifespan(self, _: object) -> AsyncIterator[None]:
        """Run the peer for the lifetime of an ASGI application: ``FastAPI(lifespan=peer.lifespan)``.

        Args:
            _: The application. Ignored.
        """
        async with self:
            yield

    def _new_signal(self) -> LoopSignal:
        return LoopSignal(asyncio.get_running_loop())

    async def close(self) -> None:
        """Stop the peer. Idempotent. Cancellation is deferred until the peer has stopped."""
        await uninterrupted(self._node.close)

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _R]:
        """Run a command on every peer: ``await peer.apply(counter.add, 5)``.

        The arguments and errors are those of `zmqraft.Peer.apply`. If the call is cancelled, the command may still take
        effect.

        Returns:
            A coroutine that returns the command's result.
        """
        return self._apply(command, args, kwargs)

    async def _result(self, future: Future[_T], timeout: float | None = None) -> _T:
        return await asyncio.wait_for(asyncio.wrap_future(future), timeout)

    def _submit(self, data: bytes) -> Awaitable[bytes]:
        # Not a coroutine function, to avoid the cost of a coroutine per call.
        node, loop = self._node, self._runner.loop
        if asyncio._get_running_loop() is not loop:

            async def submit_in_peer_loop() -> bytes:
                return await self._submit(data)

            return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(submit_in_peer_loop(), loop))
        result: asyncio.Future[bytes] = loop.create_future()
        request_id = self._request_id or new_request_id()
        if node.in_flight < _IN_FLIGHT_MAX and len(data) <= _SMALL_SIZE:
            node.submit(data, request_id, self._timeout, result)
            return result

        async def submit() -> bytes:
            await asyncio.to_thread(node.submit, data, request_id, self._timeout, result)
            return await result

        return submit()

    async def drop(self, name: str) -> None:
        """Delete the stored state of an object that has been removed from the application.

        Until it is dropped, the state stays in snapshots. This can raise the same errors as `apply`.

        Args:
            name: The name of the object. By default, that is its class name.

        Raises:
            CommandError: A peer still has the object.
        """
        await self._drop(name)

    async def refresh(self) -> None:
        """Wait until local reads include every write acknowledged before this call.

        Uses the ReadIndex protocol (Raft thesis, §6.4): one round trip to a quorum, and no disk write.

        Raises:
            RequestTimeoutError: The peer did not catch up with a leader within the timeout.
            ReplicaFailedError: This peer's objects are unusable.
            ClosedError: The peer is closed.
        """
        await self._refresh()

    def changes(self, target: Replicated) -> AsyncGenerator[int]:
        """Iterate over the changes of an object.

        Changes that happen while the caller is busy are coalesced. Every command counts as a change, even if it
        modifies nothing, so a loop that applies a command on each iteration never becomes idle.

        Args:
            target: One of this peer's objects.

        Returns:
            An iterator that yields the log index of the object's last command, once immediately and then after each
            change. It raises `~zmqraft.errors.ClosedError` when the peer closes, and
            `~zmqraft.errors.ReplicaFailedError` if its objects become unusable.
        """
        return self._changes(target)

    @contextlib.asynccontextmanager
    async def lock(self, name: str, *, ttl: float = 5.0) -> AsyncIterator[Lease]:
        """Acquire a distributed lock for the duration of a block: ``async with peer.lock("report") as lease:``.

        This waits until the lock is free. The lease is renewed in the background. If renewal fails for ``ttl`` seconds,
        for example during a network partition, the block is cancelled.

        Args:
            name: The name of the lock.
            ttl: The duration of the lease, in seconds.

        Yields:
            The lease, which carries a fencing token.

        Raises:
            LeaseLostError: The lease expired, so another process may hold the lock.
            asyncio.CancelledError: The task was cancelled for another reason.
        """
        lease = await self._acquire(name, ttl)
        block = asyncio.current_task()
        assert block is not None
        cancelled_before = block.cancelling()

        async def renew() -> None:
            await self._renew(lease, ttl, asyncio.sleep)
            block.cancel()

        renewal = asyncio.create_task(renew())
        try:
            yield lease
        except asyncio.CancelledError:
            # The renewal task finishes only after it has cancelled the block, but the cancellation may also come from
            # elsewhere.
            if not renewal.done() or block.uncancel() > cancelled_before:
                raise
            raise LeaseLostError(f"the lease on lock {name!r} has expired, so another process may hold it") from None
        finally:
            renewal.cancel()
            await self._release(lease)

    async def run_on_one(self, name: str, function: Callable[[], Awaitable[_T]], *, ttl: float = 5.0) -> _T:
        """Run a coroutine function in only one of the processes that call this, with failover.

        The other processes wait. If the active process exits or loses its lease, a waiting process starts the function.
        During a failover, the two runs can overlap briefly; see `lock`.

        Args:
            name: The name of the lock.
            function: The coroutine function. It is cancelled if the lease is lost, and called again once the lock is
                reacquired.
            ttl: The duration of the lease, in seconds.

        Returns:
            The result of ``function``.
        """
        while True:
            try:
                async with self.lock(name, ttl=ttl):
                    return await function()
            except LeaseLostError as error:
                logger.warning("%s: %s; waiting to reacquire it", self.id, error)


class Observer(ObserverBase, Peer):
    """A non-voting, in-memory replica with the same interface as `Peer`. Use it with ``async with``.

    Any number of observers can join and leave without a membership change. They do not affect commit latency.

    Args:
        peers: The members, as a mapping from id to ``host:port``.
        objects: The objects to replicate, as for `Peer`.
        secret: The cluster secret. Required unless ``keys`` is given.
        keys: The path of this process's key file. The ``reader`` role is sufficient if the observer never writes.
        wait: Whether `start` waits until the observer has caught up.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or ``timeout`` is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given.
    """


class Client(ClientBase):
    """A client that calls the commands and queries of replicated objects without holding a replica.

    Create it in a running event loop. Use it with ``async with``, or await `close`::

        async with Client(PEERS, secret="demo") as client:
            total = await client.apply(Counter.add, 5)

    Args:
        peers: One or more members: a mapping from id to ``host:port``, or an iterable of addresses.
        secret: The cluster secret. Required unless ``keys`` is given.
        keys: The path of this process's own key file; see ``zmqraft keys --help``.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or ``timeout`` is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given.
        RuntimeError: No event loop is running.
    """

    def _connect(self, urls: Urls) -> None:
        self._client = ZmqRaftClient(urls, self._options)

    async def apply(self, command: ClassCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on every peer: ``await client.apply(Counter.add, 5)``.

        The arguments and errors are those of `zmqraft.Client.apply`. If the call is cancelled, the command may still
        take effect.

        Returns:
            The command's result.
        """
        return cast(_R, await self._apply(command, args, kwargs))

    async def query(self, query: ClassQuery[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a linearizable query on a peer: ``await client.query(Counter.top, 10)``.

        The arguments and errors are those of `zmqraft.Client.query`.

        Returns:
            The query's result.
        """
        return cast(_R, await self._query(query, args, kwargs))

    async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
        if url is not None and url not in self._peer_clients and not self._client.closed:
            self._peer_clients[url] = ZmqRaftPeerClient(url, self._options)
        return await getattr(self._peer_clients.get(url or "", self._client), name)(*arguments, timeout=timeout)

    async def close(self) -> None:
        """Close the connections. Idempotent."""
        for client in (self._client, *self._peer_clients.values()):
            await client.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
