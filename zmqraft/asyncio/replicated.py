"""`Peer` and `Client` for asyncio.

The commands of a peer run in the event loop, so coroutines see the objects only between two commands.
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

__all__ = ["Client", "Observer", "Peer"]

_P = ParamSpec("_P")
_R = TypeVar("_R")
_T = TypeVar("_T")

logger = logging.getLogger(__name__)

#: Commands run for this long, in seconds, before other coroutines get their turn.
_SLICE_S: Final = 0.005
#: While commands run, new calls wait up to this long, in seconds, so that they leave together. Their entries would have
#: to wait for the same commands anyway.
_GATHER_S: Final = 0.05
#: How often to check whether the event loop still exists, in seconds.
_LOOP_CHECK_S: Final = 1.0
#: While no more than this many entries of this size are under way, handing over another one does not block.
_IN_FLIGHT_MAX: Final = 4000
_SMALL_SIZE: Final = 16 * 1024


class _EventLoop(Runner):
    """Runs commands in the event loop, in short slices."""

    loop: asyncio.AbstractEventLoop
    #: Whether commands go on after the coroutines that are ready.
    _has_commands = False

    def run(self, steps: Iterator[None]) -> None:
        """Exhaust an iterator in the event loop. Called in another thread."""
        # This is not a task, because programs may cancel all tasks when they end. Waiting for a future instead of a
        # queue would take three times as long, which matters to calls that are made one at a time.
        outcomes: SimpleQueue[BaseException | None] = SimpleQueue()

        def advance() -> None:
            until = time.monotonic() + _SLICE_S
            try:
                for _ in steps:
                    if time.monotonic() > until:
                        self._has_commands = True
                        self.loop.call_soon(advance)
                        return
            except BaseException as error:
                outcomes.put(error)
                if isinstance(error.__cause__, KeyboardInterrupt):
                    raise error.__cause__ from None  # ends the program, as everywhere else in the event loop
            else:
                outcomes.put(None)
            if self._has_commands:
                self.loop.call_soon(end)

        def end() -> None:
            """Called after the coroutines that have waited for these commands."""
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
        with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing waits in it
            self.loop.call_soon_threadsafe(function)

    def after_ready(self, function: Callable[[], None]) -> None:
        """Call a function after the coroutines that are ready, and after the commands that are running."""
        if asyncio._get_running_loop() is not self.loop:
            function()
            return
        until = time.monotonic() + _GATHER_S

        def call() -> None:
            if self._has_commands and time.monotonic() < until:
                self.loop.call_soon(call)
            else:
                function()

        self.loop.call_soon(call)


#: Futures of peers that start in the main thread, and the program's own handlers of the signals that cancel them.
_starting: Final[set[asyncio.Future[None]]] = set()
_handlers: Final[dict[int, Callable[[int, FrameType | None], object]]] = {}


def _handle_signal(number: int, frame: FrameType | None) -> None:
    for future in _starting:
        future.get_loop().call_soon_threadsafe(future.cancel)
    _handlers[number](number, frame)


@contextlib.contextmanager
def _cancelled_by_signals(future: asyncio.Future[None]) -> Iterator[None]:
    """Cancel a future before the program handles SIGINT or SIGTERM."""
    if current_thread() is not main_thread():
        yield  # only the main thread can handle signals
        return
    is_first = not _starting
    _starting.add(future)
    try:
        for number in (signal.SIGINT, signal.SIGTERM) if is_first else ():
            if callable(handler := signal.getsignal(number)):  # otherwise, the signal ends the program at once
                _handlers[number] = handler
                signal.signal(number, _handle_signal)
        yield
    finally:
        _starting.remove(future)
        if not _starting:
            for each, handler in _handlers.items():
                if signal.getsignal(each) is _handle_signal:  # otherwise, the program has set another one meanwhile
                    signal.signal(each, handler)
            _handlers.clear()


class Peer(PeerBase):
    """One peer of a cluster, with objects that have the same state on every peer. Use it with ``async with``.

    Commands run in the event loop, and never while a coroutine reads the objects.
    """

    _runner_type = _EventLoop
    _runner: _EventLoop

    async def start(self) -> None:
        """Run the peer until `close` is called. An ``async with`` block does both."""
        self._node.check_new()  # otherwise, the next lines would change and close a running peer
        self._runner.loop = asyncio.get_running_loop()
        try:
            await uninterrupted(self._node.start)
            if self._wait:
                await self._until_ready()
        except BaseException:
            await self.close()
            raise

    async def _until_ready(self) -> None:
        """Wait until the peer can serve, or a signal asks the program to end.

        Otherwise, Ctrl-C would do nothing: uvicorn looks at signals only after the application has started.
        """
        ready = asyncio.wrap_future(self._node.started)
        try:
            with _cancelled_by_signals(ready):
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
        """Run the peer as long as a web application runs: ``FastAPI(lifespan=peer.lifespan)``."""
        async with self:
            yield

    def _new_signal(self) -> LoopSignal:
        return LoopSignal(asyncio.get_running_loop())

    async def close(self) -> None:
        """Stop the peer. May be called twice. A cancellation takes effect after the peer has stopped."""
        await uninterrupted(self._node.close)

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _R]:
        """Run a command on every peer, and return its result: ``await peer.apply(counter.add, 5)``.

        This works like `zmqraft.Peer.apply`, with the same errors. If it is cancelled, the command may still take
        effect.
        """
        return self._apply(command, args, kwargs)

    async def _result(self, future: Future[_T], timeout: float | None = None) -> _T:
        return await asyncio.wait_for(asyncio.wrap_future(future), timeout)

    def _submit(self, data: bytes) -> Awaitable[bytes]:
        # This is not a coroutine function, because each coroutine costs time.
        node, loop = self._node, self._runner.loop
        if asyncio._get_running_loop() is not loop:

            async def submit_there() -> bytes:
                return await self._submit(data)

            return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(submit_there(), loop))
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
        """Delete the state of an object that no program of the cluster has any more. Until then, snapshots keep it.

        Raises CommandError if a peer still has the object, and the same errors as `apply`.
        """
        await self._drop(name)

    async def refresh(self) -> None:
        """Wait until this peer's objects contain everything that was confirmed to any program before this call.

        Raises RequestTimeoutError or ClosedError.
        """
        await self._refresh()

    def changes(self, target: Replicated) -> AsyncGenerator[int]:
        """Yield at once, and then after each change of an object, the index of its last command.

        Changes that happen while the caller is busy are merged. A command counts as a change even if it has changed
        nothing, so a loop that always calls one never rests. Raises ClosedError or ReplicaFailedError.
        """
        return self._changes(target)

    @contextlib.asynccontextmanager
    async def lock(self, name: str, *, ttl: float = 5.0) -> AsyncIterator[Lease]:
        """Wait for a lock that one program in the cluster can hold: ``async with peer.lock("report") as lease:``.

        The lease is renewed automatically. If that fails for ``ttl`` seconds, for example because the network is
        down, the block is cancelled and raises LeaseLostError, because another program may get the lock.
        """
        lease = await self._acquire(name, ttl)
        block = asyncio.current_task()
        assert block is not None
        cancelled_before = block.cancelling()

        async def renew() -> None:
            await self._renew(lease, ttl, asyncio.sleep)
            block.cancel()

        renewing = asyncio.create_task(renew())
        try:
            yield lease
        except asyncio.CancelledError:
            # The task that renews the lease ends only after it has cancelled the block. Others may do so, too.
            if not renewing.done() or block.uncancel() > cancelled_before:
                raise
            raise LeaseLostError(f"the lease of the lock {name!r} has ended, so another program may hold it") from None
        finally:
            renewing.cancel()
            await self._release(lease)

    async def run_on_one(self, name: str, function: Callable[[], Awaitable[_T]], *, ttl: float = 5.0) -> _T:
        """Run a coroutine function on one of the programs that call this, and return its result.

        The others wait. If the program ends or loses its connection, the next one runs the function. So after a loss,
        two of them can overlap for a moment; see `lock`.
        """
        while True:
            try:
                async with self.lock(name, ttl=ttl):
                    return await function()
            except LeaseLostError as error:
                logger.warning("%s: %s; waiting for it again", self.id, error)


class Observer(ObserverBase, Peer):
    """Has the same objects and methods as a `Peer`, but no vote, and no data on disk. Use it with ``async with``.

    Any number of programs can observe a cluster. They may come and go, and do not slow down its commands.
    """


class Client(ClientBase):
    """Calls the objects of a cluster. Create it in a running event loop, with ``async with``, or close it."""

    def _connect(self, urls: Urls) -> None:
        self._client = ZmqRaftClient(urls, self._options)

    async def apply(self, command: ClassCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on every peer, and return its result: ``await client.apply(Counter.add, 5)``.

        This works like `zmqraft.Client.apply`, with the same errors. If it is cancelled, the command may still take
        effect.
        """
        return cast(_R, await self._apply(command, args, kwargs))

    async def query(self, query: ClassQuery[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Return the result of a method with `query`: ``await client.query(Counter.top, 10)``.

        This works like `zmqraft.Client.query`, with the same errors.
        """
        return cast(_R, await self._query(query, args, kwargs))

    async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
        if url is None:
            return await getattr(self._client, name)(*arguments, timeout=timeout)
        async with ZmqRaftPeerClient(url, self._options) as client:
            return await getattr(client, name)(*arguments, timeout=timeout)

    async def close(self) -> None:
        """Close the connections. May be called twice."""
        await self._client.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
