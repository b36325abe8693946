"""A peer for asyncio applications, with a state machine that runs in the event loop.

Raft itself runs in its own thread, so that a slow disk cannot block the event loop and a busy event loop cannot delay
heartbeats. The lifecycle is that of `zmqraft.server.ZmqRaft`, whose blocking methods run in other threads here.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import zmqraft.api
from zmqraft._logging import running_loop
from zmqraft.api import LogBase, LogStore, PeerHandle, PersistenceBase, SnapshotBase
from zmqraft.asyncio.clients import ZmqRaftClient
from zmqraft.client.arguments import Bytes
from zmqraft.errors import ClosedError, CommandError, ConfigurationError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.adapter import MachineAdapter, QueryBatch, overrides, primed
from zmqraft.server.runtime.local_updates import InternalClientBase, own_machine_error
from zmqraft.server.runtime.parts import make_state_machine, open_log, open_parts, open_persistence, peer_settings
from zmqraft.server.runtime.peer import PeerProperties, begin_close, local_updates_of, peer_from_parts
from zmqraft.server.runtime.peer import ZmqRaft as ThreadedPeer

#: Seconds for which one call of the state machine may run while a task that it has created waits for the peer.
_CHILD_WAIT = 3.0

_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Method:
    """A method of the state machine that the peer has called."""

    machine: LoopMachine | None = None
    #: None once it has returned.
    task: asyncio.Task[Any] | None = None
    #: Counts the entries or queries of its batch.
    step: int = 0


#: The method that is running in the current task, or in which that was created.
_METHOD: ContextVar[_Method | None] = ContextVar("zmqraft method", default=None)


class StateMachineBase:
    """Base class for state machines whose methods are coroutines. `zmqraft.api.StateMachineBase` has the contract.

    The methods run in the peer's event loop, one at a time: while one awaits, no other begins. So a method must not
    await its own peer. It can create a task for that, and must then return: the task gets RuntimeError if
    one call of a method takes 3 seconds. Other coroutines can read the state without locks, but see a partial update
    if `apply` awaits in the middle of one.
    """

    @property
    def last_applied(self) -> int:
        """The index of the last entry that a persistent state machine has stored, or 0 if it starts empty."""
        return 0

    async def apply(self, entry: LogEntry) -> bytes | None:
        """Apply one committed update. Any exception other than `~zmqraft.errors.CommandError` stops the peer.

        Args:
            entry: The entry. Its ``data`` is what the caller has passed.

        Returns:
            The result for the caller.

        Raises:
            CommandError: The caller gets this error. Nothing is rolled back.
        """
        raise NotImplementedError

    async def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes | CommandError | None] | None:
        """Apply a batch of committed entries. By default, this calls `apply` for each update.

        Args:
            entries: Consecutive entries of all types.
            term: The peer's current term.

        Returns:
            One result or error per entry, or None if all results are None.
        """
        results: list[bytes | CommandError | None] = []
        method = _METHOD.get() or _Method()
        for entry in entries:
            method.step += 1
            try:
                results.append(await self.apply(entry) if entry.is_state else None)
            except CommandError as error:
                results.append(error)
            except Exception as error:
                error.add_note(f"while applying entry {entry.index}")
                raise
        return results

    async def query(self, data: bytes) -> bytes | None:
        """Answer a linearizable query, on the leader. An exception fails only this query.

        Args:
            data: What the caller has passed.

        Returns:
            The result for the caller.

        Raises:
            CommandError: The caller gets this error.
        """
        raise CommandError(f"{type(self).__name__} does not implement query()")

    async def snapshot(self) -> bytes | Iterable[bytes] | None:
        """Capture the state after the last applied entry, for log compaction.

        This may also be a generator or an async generator. Either runs without interruption by other methods up to its
        first ``yield``, so it must copy the state before that. An async generator continues in the event loop.

        Returns:
            The state as bytes or as an iterable of chunks, or None if snapshots are not supported. An iterable is
            consumed in another thread while further entries are applied.
        """
        return None

    async def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the state with a snapshot, at startup or when the peer has fallen behind the leader's log.

        To keep the event loop responsive, read and decode a large snapshot with `asyncio.to_thread`, then swap the
        state in one step.

        Args:
            snapshot: The snapshot to read.

        Raises:
            ConfigurationError: The subclass does not override this method.
        """
        raise ConfigurationError(
            f"the log begins with a snapshot (index {snapshot.index}), but {type(self).__name__} does not implement "
            "restore()"
        )

    async def on_message(
        self, peer: PeerHandle, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]
    ) -> None:
        """Handle a custom message from a client. If this raises, a zmqraft client gets a `RequestError`.

        Args:
            peer: The peer. Reply with ``peer.send(route, frames)``.
            route: Identifies the client and its request.
            message_type: The message type.
            frames: The payload.
        """

    async def on_role_change(self, role: str, term: int) -> None:
        """Handle a change of the peer's role.

        Args:
            role: ``"follower"``, ``"candidate"``, ``"leader"`` or ``"client"``.
            term: The term in which the peer has this role.
        """


class LoopMachine(zmqraft.api.StateMachineBase):
    """Runs each call in the event loop, and blocks the applier thread until it has finished."""

    def __init__(self, machine: StateMachineBase, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._peer: PeerHandle

    def call(self, method: Callable[..., Any], *arguments: object) -> Any:
        """Call a method, which may be a coroutine function, and return its result."""

        async def run() -> Any:
            running = _Method(self, asyncio.current_task())
            _METHOD.set(running)
            try:
                result = method(*arguments)
                if inspect.isawaitable(result):
                    return await result
                return result
            except SystemExit as error:
                # It would end the event loop.
                raise RuntimeError(f"the state machine raised {error!r}") from error
            finally:
                running.task = None

        return self._wait(run())

    def _wait(self, coroutine: Coroutine[Any, Any, _Result]) -> _Result:
        try:
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except BaseException:
            coroutine.close()
            raise
        return future.result()

    @property
    def last_applied(self) -> int:
        index: int = self.call(lambda: self._machine.last_applied)
        return index

    def start(self, peer: PeerHandle) -> None:
        self._peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> Any:
        return self.call(self._machine.apply_entries, entries, term)

    def snapshot(self) -> Any:
        return self.call(self._capture)

    async def _capture(self) -> bytes | Iterable[bytes] | None:
        state: Any = self._machine.snapshot()
        if inspect.isawaitable(state):
            state = await state
        if isinstance(state, AsyncIterator):
            return self._chunks(await anext(state, b""), state)
        return primed(state)

    def _chunks(self, first: bytes, rest: AsyncIterator[bytes]) -> Iterator[bytes]:
        async def fetch() -> list[bytes]:
            async for chunk in rest:
                return [chunk]
            return []

        yield first
        while chunks := self._wait(fetch()):
            yield from chunks

    def restore(self, snapshot: SnapshotBase) -> None:
        self.call(self._machine.restore, snapshot)

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.call(self._machine.on_message, self._peer, route, message_type, frames)

    def on_role_change(self, role: str, term: int) -> None:
        self.call(self._machine.on_role_change, role, term)


class _LoopAdapter(MachineAdapter):
    """Fits a state machine in an event loop to the host. A batch of queries takes only one switch to the loop."""

    def __init__(self, machine: StateMachineBase, loop: asyncio.AbstractEventLoop) -> None:
        has = partial(overrides, machine, StateMachineBase)
        if not (has("apply") or has("apply_entries")):
            raise ConfigurationError(f"{type(machine).__name__} must implement apply() or apply_entries()")
        self.caller = LoopMachine(machine, loop)
        super().__init__(self.caller)
        self.has_snapshots = has("snapshot") and has("restore")
        self._query = machine.query
        self._loop = loop

    def in_machine_thread(self) -> bool:
        return running_loop() is self._loop

    def run_queries(self, batch: QueryBatch) -> None:
        self.caller.call(self._run_queries, batch)

    async def _run_queries(self, batch: QueryBatch) -> None:
        method = _METHOD.get() or _Method()
        for data in batch:
            method.step += 1
            try:
                batch.add(await self._query(data))
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                batch.fail(error)

    def call_soon(self, callback: Callable[[], None]) -> None:
        super().call_soon(partial(self.caller.call, callback))


class _InternalClient(InternalClientBase, ZmqRaftClient):
    """The asyncio kind of `InternalClientBase`."""

    def stop(self) -> None:
        self._driver.post(lambda _: self._close())


class ZmqRaft(PeerProperties):
    """A Raft peer with an asyncio interface. Use it with ``async with``. Calls are fastest in the loop that started it.

    The arguments and errors are those of `zmqraft.server.ZmqRaft`. The state machine may be a `StateMachineBase`, which
    runs in the event loop, or a `zmqraft.api.StateMachineBase`, which runs in a thread. For a configuration file or
    other settings, create the peer with `build_peer` instead.
    """

    def __init__(
        self,
        me: str,
        peers: Mapping[str, str],
        state_machine: StateMachineBase | zmqraft.api.StateMachineBase,
        *,
        data_dir: str | Path,
        secret: bytes | str | None = None,
        keys: str | Path | None = None,
        bind: str | None = None,
        pub: str | None = None,
        log: Callable[[Settings], LogBase | LogStore] = open_log,
        persistence: Callable[[Settings], PersistenceBase] = open_persistence,
    ) -> None:
        settings = peer_settings(me, peers, data_dir, secret=secret, keys=keys, bind=bind, pub=pub)
        self._prepare(settings, lambda _: state_machine, persistence, log)

    def _prepare(
        self,
        settings: Settings,
        state_machine: Callable[[Settings], StateMachineBase | zmqraft.api.StateMachineBase],
        persistence: Callable[[Settings], PersistenceBase],
        log: Callable[[Settings], LogBase | LogStore],
    ) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._adapter: _LoopAdapter | None = None
        self._client: _InternalClient | None = None

        def make_machine(settings: Settings) -> zmqraft.api.StateMachineBase | _LoopAdapter:
            machine = state_machine(settings)
            if not isinstance(machine, StateMachineBase):
                return machine
            assert self._loop is not None
            self._adapter = _LoopAdapter(machine, self._loop)
            return self._adapter

        self._peer = peer_from_parts(settings, partial(open_parts, settings, make_machine, persistence, log))

    @property
    def peer(self) -> ThreadedPeer:
        """The underlying `zmqraft.server.ZmqRaft`, for registering event callbacks, for example."""
        return self._peer

    def _threaded(self) -> ThreadedPeer:
        return self._peer

    async def start(self) -> None:
        """Open the data directory, bind the sockets and start the peer. If this is cancelled, the peer is closed.

        Raises:
            ConfigurationError: An address or the data directory cannot be used.
            StorageError: The stored data cannot be used.
            ClosedError: The peer was already started, or is closed.
            PeerFailedError: Startup failed for another reason, such as an exception in the state machine.
        """  # noqa: DOC501
        self._loop = self._loop or asyncio.get_running_loop()
        try:
            await asyncio.to_thread(self.peer.start)
        except asyncio.CancelledError:
            await self.close()
            raise

    async def close(self) -> None:
        """Stop the peer. Idempotent. Cancellation is deferred until the peer has stopped.

        In a method of the state machine, this returns immediately, and the peer stops after that method.
        """
        method = self._calling_method()
        if method is not None and method.task is asyncio.current_task():
            begin_close(self.peer)
            return
        await uninterrupted(self.peer.close)
        if self._client is not None:
            # The peer has asked the client's event loop to close it, but that loop may have stopped.
            await self._client.close()

    def _calling_method(self) -> _Method | None:
        """Return the method of this peer's state machine that is the caller or has created it, while that runs."""
        method = _METHOD.get()
        if method is None or method.task is None or self._adapter is None or method.machine is not self._adapter.caller:
            return None
        return method

    async def _guarded(self, call: Callable[[], Awaitable[_Result]]) -> _Result:
        """Return the result of a call that waits for the state machine, unless the state machine waits for it.

        Only time can tell a task that a method awaits from one that it leaves behind.

        Raises:
            RuntimeError: The caller is a method of the state machine, or a task whose creator makes no progress.
        """  # noqa: DOC501
        method = self._calling_method()
        if method is None:
            return await call()
        if method.task is asyncio.current_task():
            raise own_machine_error()
        loop = asyncio.get_running_loop()
        timeout = asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def check(step: int) -> None:
            nonlocal timer
            if method.step != step:
                timer = loop.call_later(_CHILD_WAIT, check, method.step)
            elif method.task is not None:
                timeout.reschedule(loop.time())

        timer = loop.call_later(_CHILD_WAIT, check, method.step)
        try:
            async with timeout:
                return await call()
        except TimeoutError:
            if not timeout.expired():
                raise
            raise RuntimeError(
                f"the method of the state machine that created this task has made no progress for {_CHILD_WAIT:g} s; "
                "it must not await the task. An update may still be committed"
            ) from None
        finally:
            timer.cancel()

    def _open_client(self) -> _InternalClient:
        if self._client is None:
            self._client = local_updates_of(self.peer).client(_InternalClient)
        return self._client

    async def wait_closed(self) -> None:
        """Wait until the peer has been closed or has failed."""
        closed = asyncio.Event()
        notify = self.peer.on("close", partial(asyncio.get_running_loop().call_soon_threadsafe, closed.set))
        try:
            if not self.peer.wait_closed(0):
                await self._guarded(closed.wait)
        finally:
            self.peer.off("close", notify)

    async def apply(
        self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None
    ) -> bytes | None:
        """Append an entry through the leader, and return the result once this peer's state machine has applied it.

        The arguments and errors are those of `zmqraft.server.ZmqRaft.apply`. After a timeout or cancellation, the
        entry may still be committed; retry it with the same ``request_id``.

        Returns:
            What the state machine has returned.
        """
        if asyncio.get_running_loop() is not self._loop:
            future = await asyncio.to_thread(self.peer.submit, data, request_id=request_id, timeout=timeout)
            return await asyncio.wrap_future(future)
        try:
            call = partial(self._open_client().apply, data, request_id=request_id, timeout=timeout)
            if _METHOD.get() is None:
                return await call()
            return await self._guarded(call)
        except ClosedError as error:
            raise local_updates_of(self.peer).explained(error) from None

    async def query(self, data: Bytes, *, timeout: float | None = None) -> bytes | None:
        """Run a linearizable query on the leader's state machine, and return its result.

        The arguments and errors are those of `zmqraft.server.ZmqRaft.query`.

        Returns:
            What the state machine has returned.
        """
        if asyncio.get_running_loop() is not self._loop:
            future = await asyncio.to_thread(local_updates_of(self.peer).submit_query, data, timeout)
            return await asyncio.wrap_future(future)
        try:
            call = partial(self._open_client().query, data, timeout=timeout)
            if _METHOD.get() is None:
                return await call()
            return await self._guarded(call)
        except ClosedError as error:
            raise local_updates_of(self.peer).explained(error) from None

    async def wait_applied(self, index: int) -> int:
        """Wait until this peer's state machine has applied an entry.

        Args:
            index: The log index of the entry.

        Returns:
            The last applied index, which is at least ``index``.

        Raises:
            ClosedError: The peer has stopped.
        """
        future = self.peer.wait_applied(index)
        if future.done():
            return future.result()
        return await self._guarded(lambda: asyncio.wrap_future(future))

    async def read_index(self, *, timeout: float | None = None) -> int:
        """Wait until this peer's state machine has applied every entry committed before this call.

        Args:
            timeout: The time limit in seconds, or None for no limit.

        Returns:
            The read index, which the state machine has reached.

        Raises:
            NotSupportedError: The leader runs zmq-raft.
            RequestTimeoutError: The timeout expired.
            ClosedError: The peer has stopped.
        """
        return await self._guarded(lambda: asyncio.wrap_future(self.peer.read_index(timeout=timeout)))

    async def compact(self, *, force: bool = False) -> int:
        """Snapshot the state machine and compact the log. Cancellation does not stop the compaction.

        See `zmqraft.server.ZmqRaft.compact` for the details and the errors.

        Args:
            force: Whether to compact even if a zmq-raft member may still need the request ids in the log.

        Returns:
            The index of the snapshot.
        """
        return await self._guarded(lambda: asyncio.wrap_future(self.peer.compact(force=force)))

    async def __aenter__(self) -> ZmqRaft:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def build_peer(
    settings: Settings,
    *,
    state_machine: Callable[[Settings], StateMachineBase | zmqraft.api.StateMachineBase] = make_state_machine,
    persistence: Callable[[Settings], PersistenceBase] = open_persistence,
    log: Callable[[Settings], LogBase | LogStore] = open_log,
) -> ZmqRaft:
    """Create a peer without starting it. No files or sockets are opened until `ZmqRaft.start`.

    Args:
        settings: The peer's settings, which are also passed to each factory.
        state_machine: A factory for the state machine. It may return a `StateMachineBase`, which runs in the event
            loop, or a `zmqraft.api.StateMachineBase`, which runs in threads.
        persistence: A factory for the persistent Raft state.
        log: A factory for the log.

    Returns:
        The peer. It owns the objects that the factories return.
    """
    peer = ZmqRaft.__new__(ZmqRaft)
    peer._prepare(settings, state_machine, persistence, log)
    return peer


async def uninterrupted(function: Callable[[], _Result]) -> _Result:
    """Return the result of a function that runs in a thread, deferring cancellation until it has finished."""
    task = asyncio.ensure_future(asyncio.to_thread(function))
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        task.exception()  # otherwise asyncio reports that it was never retrieved
        raise cancelled
    return task.result()
