"""A peer for asyncio applications, with a state machine that runs in the event loop.

Raft itself runs in its own thread, so that a slow disk cannot block the event loop and a busy event loop cannot delay
heartbeats. The lifecycle is that of `zmqraft.server.ZmqRaft`, whose blocking methods run in other threads here.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

import zmqraft.api
from zmqraft.api import LogBase, PeerHandle, PersistenceBase, SnapshotBase
from zmqraft.client.arguments import Bytes
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import EntryBatch
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.host import report_failed_message
from zmqraft.server.runtime.parts import make_state_machine, open_log, open_parts, open_persistence
from zmqraft.server.runtime.peer import PeerProperties
from zmqraft.server.runtime.peer import ZmqRaft as ThreadedPeer

_Result = TypeVar("_Result")


class StateMachineBase(ABC):
    """Base class for state machines whose methods are coroutines. Subclasses must implement `apply_entries`.

    The methods run in the peer's event loop, so other coroutines can read the state without locks. They can also
    see a partial update at any ``await``. `zmqraft.api.StateMachineBase` describes the contract in detail.
    """

    @property
    def last_applied(self) -> int:
        """The index of the last entry that a persistent state machine has stored, or 0 if it starts empty."""
        return 0

    @abstractmethod
    async def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        """Apply committed entries. Calls never overlap. If a call raises or is cancelled, the peer stops.

        Args:
            entries: Consecutive entries of all types.
            term: The peer's current term.

        Returns:
            One result per entry, for `ZmqRaft.update` to return, or None.
        """

    async def snapshot(self) -> bytes | Iterable[bytes] | None:
        """Return a point-in-time snapshot of the state, for log compaction.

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


class _LoopAdapter(zmqraft.api.StateMachineBase):
    """Forwards calls from the peer's threads to a state machine in an event loop."""

    def __init__(self, machine: StateMachineBase, loop: asyncio.AbstractEventLoop) -> None:
        self._machine = machine
        self._loop = loop
        self._peer: PeerHandle
        # The event loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def last_applied(self) -> int:
        return self._machine.last_applied

    def start(self, peer: PeerHandle) -> None:
        self._peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        return self._run(self._machine.apply_entries(entries, term))

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        return self._run(self._machine.snapshot())

    def restore(self, snapshot: SnapshotBase) -> None:
        self._run(self._machine.restore(snapshot))

    def _run(self, coroutine: Coroutine[Any, Any, _Result]) -> _Result:
        """Run a coroutine in the event loop from another thread, and return its result."""
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
        except BaseException:
            coroutine.close()
            raise

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self._loop.call_soon_threadsafe(self._spawn, self._handle_message, route, message_type, frames)

    async def _handle_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        try:
            await self._machine.on_message(self._peer, route, message_type, frames)
        except Exception as error:
            report_failed_message(self._peer, route, message_type, error)

    def on_role_change(self, role: str, term: int) -> None:
        self._loop.call_soon_threadsafe(self._spawn, self._machine.on_role_change, role, term)

    def _spawn(self, method: Callable[..., Any], *arguments: Any) -> None:
        task = self._loop.create_task(method(*arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def finish(self) -> None:
        """Wait for the handlers that are still running, unless the caller is one of them or has another loop."""
        while self._tasks and asyncio.get_running_loop() is self._loop and asyncio.current_task() not in self._tasks:
            await asyncio.wait(self._tasks)


class ZmqRaft(PeerProperties):
    """A Raft peer with an asyncio interface. Create it with `build_peer`, and use it with ``async with``."""

    def __init__(
        self,
        settings: Settings,
        state_machine: Callable[[Settings], StateMachineBase | zmqraft.api.StateMachineBase],
        persistence: Callable[[Settings], PersistenceBase],
        log: Callable[[Settings], LogBase],
    ) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._adapter: _LoopAdapter | None = None

        def make_machine(settings: Settings) -> zmqraft.api.StateMachineBase:
            if not isinstance(machine := state_machine(settings), StateMachineBase):
                return machine
            assert self._loop is not None
            self._adapter = _LoopAdapter(machine, self._loop)
            return self._adapter

        self._peer = ThreadedPeer(settings, partial(open_parts, settings, make_machine, persistence, log))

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
        """Stop the peer. Idempotent. Cancellation is deferred until the peer has stopped."""
        await uninterrupted(self.peer.close)
        if self._adapter is not None:
            await self._adapter.finish()

    async def wait_closed(self) -> None:
        """Wait until the peer has been closed or has failed."""
        closed = asyncio.Event()
        notify = self.peer.on("close", partial(asyncio.get_running_loop().call_soon_threadsafe, closed.set))
        try:
            if not self.peer.wait_closed(0):
                await closed.wait()
        finally:
            self.peer.off("close", notify)

    async def update(self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None) -> Any:
        """Append an entry to the log, and wait until this peer has applied it. This also works on a follower.

        See `zmqraft.server.ZmqRaft.update` for the errors. After a timeout or cancellation, the update may still be
        committed; retry it with the same ``request_id``.

        Args:
            data: The payload of the entry.
            request_id: The idempotency id, from `~zmqraft.protocol.new_request_id`. Generated if None.
            timeout: The time limit in seconds, or None for no limit.

        Returns:
            The state machine's result for the entry.
        """
        # Use a thread, because this blocks while the in-flight limit is reached.
        future = await asyncio.to_thread(self.peer.update, data, request_id=request_id, timeout=timeout)
        return await asyncio.wrap_future(future)

    async def wait_applied(self, index: int) -> int:
        """Wait until this peer's state machine has applied an entry.

        Args:
            index: The log index of the entry.

        Returns:
            The last applied index, which is at least ``index``.

        Raises:
            ClosedError: The peer has stopped.
        """
        return await asyncio.wrap_future(self.peer.wait_applied(index))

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
        return await asyncio.wrap_future(self.peer.read_index(timeout=timeout))

    async def compact(self, *, force: bool = False) -> int:
        """Snapshot the state machine and compact the log. Cancellation does not stop the compaction.

        See `zmqraft.server.ZmqRaft.compact` for the details and the errors.

        Args:
            force: Whether to compact even if a zmq-raft member may still need the request ids in the log.

        Returns:
            The index of the snapshot.
        """
        return await asyncio.wrap_future(self.peer.compact(force=force))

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
    log: Callable[[Settings], LogBase] = open_log,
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
    return ZmqRaft(settings, state_machine, persistence, log)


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
