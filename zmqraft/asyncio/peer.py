"""A peer for asyncio programs, whose state machine may apply entries in a coroutine.

The peer itself runs in its own thread. Otherwise, a slow disk would block the event loop, and a busy event loop would
delay the peer's heartbeats. Starting and closing a peer also happen in threads. If you cancel them, the cancellation
takes effect when they are finished, so that nothing is left half done.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, TypeVar

import zmqraft.api
from zmqraft.api import LogBase, PeerHandle, PersistenceBase, SnapshotBase
from zmqraft.client.arguments import Bytes
from zmqraft.errors import ClosedError, ConfigurationError
from zmqraft.protocol import EntryBatch
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.builder import build_peer as build_threaded_peer
from zmqraft.server.runtime.builder import make_state_machine, open_log, open_persistence
from zmqraft.server.runtime.peer import PeerProperties
from zmqraft.server.runtime.peer import ZmqRaft as ThreadedPeer

_Result = TypeVar("_Result")


class StateMachineBase(ABC):
    """A state machine whose methods run in the event loop of its peer. Implement `apply_entries`.

    `zmqraft.api.StateMachineBase` describes the methods in detail. Any code in the event loop may read the state
    between two ``await``.
    """

    @property
    def last_applied(self) -> int:
        """The index of the last entry that a persistent state machine has stored, or 0 if it starts empty."""
        return 0

    @abstractmethod
    async def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        """Apply committed entries of all types. Return a list with one result for each, or None.

        The next entries come after this has returned. If it raises an exception or is cancelled, the peer stops.
        """

    async def snapshot(self) -> bytes | Iterable[bytes] | None:
        """Return a view of the current state. It is consumed in another thread, while more entries are applied."""
        return None

    async def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the state with a snapshot, at the start or instead of `apply_entries`.

        To keep the event loop free, read and decode a large snapshot with `asyncio.to_thread`, and replace the state
        afterwards in one step.
        """
        raise ConfigurationError(
            f"the log begins with a snapshot (index {snapshot.index}), but {type(self).__name__} does not implement "
            "restore()"
        )

    async def on_message(
        self, peer: PeerHandle, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]
    ) -> None:
        """Handle a message of a type that is not Raft's. Reply with ``peer.send``. An exception drops the message."""

    async def role_changed(self, role: str, term: int) -> None:
        """Called when the peer becomes "follower", "candidate", "leader" or "client" in ``term``."""


class _InLoop(zmqraft.api.StateMachineBase):
    """Forwards calls from a peer's threads to a state machine in an event loop."""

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
        """Run a coroutine in the event loop, and wait for it. Called in another thread."""
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
        except BaseException:
            coroutine.close()
            raise

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self._loop.call_soon_threadsafe(self._begin, self._machine.on_message, self._peer, route, message_type, frames)

    def role_changed(self, role: str, term: int) -> None:
        self._loop.call_soon_threadsafe(self._begin, self._machine.role_changed, role, term)

    def _begin(self, method: Callable[..., Any], *arguments: Any) -> None:
        task = self._loop.create_task(method(*arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def finish(self) -> None:
        """Wait for the messages that are still being handled."""
        while self._tasks:
            await asyncio.wait(self._tasks)


class ZmqRaft(PeerProperties):
    """One peer of a cluster. Create it with `build_peer`, and use it with ``async with``."""

    def __init__(self, make: Callable[[asyncio.AbstractEventLoop], tuple[ThreadedPeer, _InLoop | None]]) -> None:
        """Called by `build_peer`. ``make`` opens the data and builds the peer; it runs in a thread."""
        self._make = make
        self._peer: ThreadedPeer | None = None
        self._in_loop: _InLoop | None = None
        self._loop: asyncio.AbstractEventLoop
        self._ended: asyncio.Event

    @property
    def peer(self) -> ThreadedPeer:
        """The underlying `zmqraft.server.ZmqRaft`. Raises ClosedError before the start."""
        if self._peer is None:
            raise ClosedError("the peer is not started")
        return self._peer

    def _running(self) -> ThreadedPeer:
        return self.peer

    @property
    def state(self) -> str:
        """ "follower", "candidate", "leader" or "client"; "closed" before and after that, "failed" after an error."""
        return "closed" if self._peer is None else self._peer.state

    @property
    def error(self) -> BaseException | None:
        """The reason why the peer has failed, or None."""
        return None if self._peer is None else self._peer.error

    async def start(self) -> None:
        """Open the data, bind the sockets and run the peer.

        Raises the same errors as `zmqraft.server.build_peer` and `zmqraft.server.ZmqRaft.start`. If it is
        cancelled, the peer is closed again.
        """
        self._loop = asyncio.get_running_loop()
        self._ended = asyncio.Event()
        try:
            await uninterrupted(self._start)
        except BaseException:
            await self.close()
            raise

    def _start(self) -> None:
        peer, self._in_loop = self._make(self._loop)
        self._peer = peer
        peer.on("close", self._tell_end)
        peer.start()

    def _tell_end(self) -> None:
        # If the loop is closed, nothing waits in it.
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._ended.set)

    async def close(self) -> None:
        """Stop the peer. May be called twice. A cancellation takes effect after the peer has stopped."""
        if self._peer is not None:
            await uninterrupted(self._peer.close)
        if self._in_loop is not None:
            await self._in_loop.finish()

    async def wait_closed(self) -> None:
        """Wait until the peer has stopped, by itself or through `close`."""
        if self.peer.state not in ("closed", "failed"):
            await self._ended.wait()

    async def update(self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None) -> Any:
        """Append ``data`` to the log, and return what this peer's state machine has returned for the entry.

        This works on every peer, not only on the leader. See `zmqraft.server.ZmqRaft.update` for the errors. If it is
        cancelled, the update may or may not get into the log; repeat it with the same ``request_id``.
        """
        # In a thread, because this blocks while too many updates are in flight.
        future = await asyncio.to_thread(self.peer.update, data, request_id=request_id, timeout=timeout)
        return await asyncio.wrap_future(future)

    async def wait_applied(self, index: int) -> int:
        """Wait until this peer's state machine has applied the entry at ``index``, and return the last applied index.

        Raises ClosedError if the peer stops.
        """
        return await asyncio.wrap_future(self.peer.wait_applied(index))

    async def read_index(self, *, timeout: float | None = None) -> int:
        """Wait until this peer's state machine is up to date enough for a linearizable read.

        Return the index that it had to reach. This works like `zmqraft.server.ZmqRaft.read_index`, with the same
        errors.
        """
        return await asyncio.wrap_future(self.peer.read_index(timeout=timeout))

    async def compact(self, *, force: bool = False) -> int:
        """Take a snapshot of the state machine, which replaces the entries up to there, and return its index.

        This works like `zmqraft.server.ZmqRaft.compact`, with the same errors. A cancellation does not stop it.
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
    """Return a peer that is ready to start. Nothing is opened before the start.

    The arguments are those of `zmqraft.server.build_peer`. The state machine may be of either kind: with coroutines,
    or a `zmqraft.api.StateMachineBase`, which runs in threads.
    """

    def make(loop: asyncio.AbstractEventLoop) -> tuple[ThreadedPeer, _InLoop | None]:
        in_loop: list[_InLoop] = []

        def make_machine(settings: Settings) -> zmqraft.api.StateMachineBase:
            machine = state_machine(settings)
            if not isinstance(machine, StateMachineBase):
                return machine
            in_loop.append(_InLoop(machine, loop))
            return in_loop[0]

        peer = build_threaded_peer(settings, state_machine=make_machine, persistence=persistence, log=log)
        return peer, in_loop[0] if in_loop else None

    return ZmqRaft(make)


async def uninterrupted(function: Callable[[], _Result]) -> _Result:
    """Run a function in a thread, to its end. If this is cancelled meanwhile, it raises CancelledError afterwards."""
    running = asyncio.ensure_future(asyncio.to_thread(function))
    cancelled: asyncio.CancelledError | None = None
    while not running.done():
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        running.exception()  # otherwise asyncio reports that it was never retrieved
        raise cancelled
    return running.result()
