"""A running peer: `ZmqRaft` is the public interface, and `_PeerThread` runs the loop with real sockets and clocks.

The sockets and the engine are confined to the peer's thread. Other threads must use `ZmqRaft.call_soon`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from random import Random
from typing import Any, TypeVar

import zmqraft
from zmqraft._accel import EXTENSIONS, EXTENSIONS_DISABLED, PURE_REASON
from zmqraft.api import LogBase, PersistenceBase, ReadyEmitter, SnapshotBase, StateMachineBase
from zmqraft.client.arguments import Bytes, check_integer
from zmqraft.client.io.io_thread import check_native_threads
from zmqraft.constants import PEER_STATUS, REQUEST_BROADCAST_URL
from zmqraft.errors import ClosedError, PeerFailedError, RemoteProtocolError, ZmqRaftError
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.keys import Caller
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.clients.commit_loop import ReplyQueue
from zmqraft.server.engine.engine import Changes, Engine
from zmqraft.server.engine.exclusive import ExclusiveStateMachine, check_data
from zmqraft.server.engine.leadership_transfer import TransferRequests
from zmqraft.server.engine.log_writer import BackgroundSync
from zmqraft.server.engine.loop import HostLoop
from zmqraft.server.engine.peers.catch_up import CatchUpProgress
from zmqraft.server.runtime.applier import Applier, CapturedState, CaptureHandler, restore_at_startup
from zmqraft.server.runtime.background_thread import BackgroundThread
from zmqraft.server.runtime.compaction import Compactor
from zmqraft.server.runtime.local_updates import LocalUpdates
from zmqraft.server.transport.auth import Access, exposed_files
from zmqraft.server.transport.broadcast import BroadcastStateMachine
from zmqraft.server.transport.connection_limits import raise_descriptor_limit
from zmqraft.server.transport.sockets import PeerSockets
from zmqraft.server.transport.tracking import prepare_tracking, send_tracked
from zmqraft.storage import OS_FILE_SYSTEM

logger = logging.getLogger(__name__)

#: Milliseconds that a clean shutdown waits for the last replies to be sent.
_CLOSE_LINGER_MS = 200
#: Seconds that a closing leader waits for the leadership transfer.
_TRANSFER_TIMEOUT = 1.0
#: Seconds that a closing peer waits for the next chunk of a snapshot that is still being written.
_COMPACTION_TIMEOUT = 30.0
#: Seconds between maintenance runs on an idle peer. A long interval saves wake-ups.
_IDLE_INTERVAL = 1.0
#: Seconds between maintenance runs on a busy peer.
_TICK_INTERVAL = 0.05
#: Seconds between updates of the accepted keys.
_KEYS_INTERVAL = 1.0

_Result = TypeVar("_Result")


@functools.cache
def _warn_if_pure_python() -> None:
    """Warn once if the compiled modules are missing, unless they were disabled explicitly."""
    if not (EXTENSIONS or EXTENSIONS_DISABLED):
        logger.warning(
            "zmqraft is running in pure Python, which is much slower: %s. Install a wheel for this platform, or "
            "install with a C compiler. If pure Python is intended, set ZMQRAFT_NO_EXTENSIONS=1.",
            PURE_REASON,
        )


class PeerProperties(ABC):
    """The thread-safe properties shared by `ZmqRaft` and `zmqraft.asyncio.ZmqRaft`."""

    @abstractmethod
    def _running(self) -> ZmqRaft:
        """Return the threaded peer, or raise ClosedError if it has not been created yet."""

    @property
    def id(self) -> str:
        """The peer id."""
        return self._running().settings.id

    @property
    def url(self) -> str:
        """The URL at which clients and other peers reach this peer."""
        return self._running().settings.url

    @property
    def peers(self) -> dict[str, str]:
        """The member URLs by id, in this peer's latest configuration. A joint configuration includes both sets."""
        return dict(self._running().engine.raft.configuration.urls)

    @property
    def leader_id(self) -> str | None:
        """The leader's id, or None if it is unknown."""
        return self._running().engine.raft.known_leader_id

    @property
    def is_admitted(self) -> bool:
        """False while a peer that started without data is not yet allowed to vote. Its status gives the reason."""
        return self._running().engine.raft.is_admitted

    @property
    def term(self) -> int:
        """The current term."""
        return self._running().engine.raft.current_term

    @property
    def commit_index(self) -> int:
        """The index of the last entry known to be committed."""
        return self._running().engine.raft.commit_index

    @property
    def last_applied(self) -> int:
        """The index of the last entry that the state machine has applied."""
        return self._running()._host.local_updates.last_applied

    @property
    def prune_index(self) -> int:
        """The index up to which all request ids have expired, so that a snapshot can replace the entries."""
        return self._running()._host.prune_index


class ZmqRaft(PeerProperties, ReadyEmitter):
    """One peer of a cluster, running in its own thread.

    Create it with `build_peer`, and use it as a synchronous or asynchronous context manager, which starts and closes
    it. All methods and properties are thread-safe.

    Register callbacks for these events with `on`. They run in the peer's thread.

    - ``state(role, term)``: The role or term changed. The role is "follower", "candidate", "leader" or "client".
    - ``leader(id, reason)``: A leader was elected or re-elected. The id is None if there is no leader.
    - ``config(configuration)``: The peer switched to a new `ClusterConfiguration`.
    - ``snapshot(index)``: A snapshot from the leader replaced the log up to this index.
    - ``compact(index)``: A local snapshot replaced the log up to this index.
    - ``error(exception)``: The peer failed and is about to stop.
    - ``close()``: The peer has stopped.

    The peer takes ownership of ``log``, ``persistence``, ``state_machine`` and ``resources``, and closes them. If the
    state machine must be restored from the snapshot, the constructor propagates its exceptions.

    Args:
        settings: The peer settings.
        log: The log and its snapshot.
        persistence: Storage for the term, vote and configuration.
        state_machine: Applies the committed entries.
        random: The random generator, used for election timeouts, for example.
        resources: Additional cleanup, run after the other components are closed.

    Attributes:
        settings: The peer settings.
        state_machine: The state machine passed to the constructor.

    Raises:
        ConfigurationError: The stored data does not match the settings.
        CorruptionError: The stored data is inconsistent.
    """

    def __init__(
        self,
        settings: Settings,
        log: LogBase,
        persistence: PersistenceBase,
        state_machine: StateMachineBase,
        *,
        random: Random | None = None,
        resources: contextlib.ExitStack | None = None,
    ) -> None:
        super().__init__()
        self.settings = settings
        self.state_machine = state_machine
        self._resources = resources or contextlib.ExitStack()
        self._resources.callback(log.close)
        self._resources.callback(persistence.close)
        self._resources.callback(state_machine.close)
        self._host = _PeerThread(self, log, persistence, random or Random())
        self.engine = self._host.engine
        self._lifecycle = threading.Lock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._error: BaseException | None = None

    def _running(self) -> ZmqRaft:
        return self

    @property
    def secret(self) -> bytes:
        """The cluster secret."""
        return self.settings.secret

    @property
    def state(self) -> str:
        """The role, or the lifecycle state of a peer that is not running.

        The roles are "follower", "candidate", "leader" and "client". The state is "closed" before the start and after a
        shutdown, and "failed" after an error.
        """
        if self._error is not None:
            return "failed"
        if self._stopped.is_set() or self._thread is None:
            return "closed"
        return self.engine.raft.role.value

    @property
    def catch_up_progress(self) -> CatchUpProgress | None:
        """A learner's progress in fetching the log, or None for a member."""
        return self.engine.catch_up_progress

    @property
    def error(self) -> BaseException | None:
        """The exception that stopped the peer, or None."""
        return self._error

    def start(self) -> None:
        """Start the peer's thread, and wait until its sockets are bound. If this fails, the peer is closed.

        Raises:
            ConfigurationError: The URL cannot be bound, or the platform is not supported.
            ClosedError: The peer was already started or closed.
            PeerFailedError: Startup failed for another reason, such as an exception in the state machine.
        """
        check_native_threads()
        _warn_if_pure_python()
        raise_descriptor_limit()
        prepare_tracking()
        with self._lifecycle:
            if self._thread is not None or self._host.is_closing:
                raise ClosedError("this peer was already started or closed; create a new one")
            self._thread = threading.Thread(target=self._run, name=f"zmqraft {self.id}", daemon=True)
            self._thread.start()
        try:
            while not self.wait_ready(0.1) and not self._stopped.is_set():
                pass
        except BaseException:
            self.close()
            raise
        if not self.is_ready and self._error is not None:
            if isinstance(self._error, ZmqRaftError):
                raise self._error
            raise PeerFailedError(f"the peer failed: {self._error}") from self._error

    def close(self) -> None:
        """Stop the peer, and wait until its sockets and files are closed. Idempotent.

        In one of the peer's own threads, as in a callback, this returns immediately and the peer stops soon after.
        """
        with self._lifecycle:
            is_first, self._host.is_closing = not self._host.is_closing, True
            thread = self._thread
        self._host.wake()
        if thread is None and is_first:
            self._finalize()
        elif thread is None:
            self._stopped.wait()
        elif thread is not threading.current_thread() and not self._host.in_helper_thread():
            thread.join()

    def wait_closed(self, timeout: float | None = None) -> bool:
        """Wait until the peer has stopped.

        Args:
            timeout: The maximum wait in seconds, or None for no limit.

        Returns:
            Whether the peer has stopped.
        """
        return self._stopped.wait(timeout)

    def __enter__(self) -> ZmqRaft:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> ZmqRaft:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.close)

    def now(self) -> float:
        """Return the peer's monotonic time, in seconds."""
        return time.monotonic()

    def wall_seconds(self) -> float:
        """Return the peer's Unix time."""
        return time.time()

    def in_peer_thread(self) -> bool:
        """Return whether the caller runs in the peer's thread."""
        return threading.current_thread() is self._thread

    def call_soon(self, callback: Callable[[], None], *, iterate: bool = True) -> None:
        """Schedule ``callback`` in the peer's thread. It is dropped if the peer stops first.

        Args:
            callback: The function to call.
            iterate: Whether a loop iteration must follow, including the maintenance of the peer.
        """
        self._host.call_soon(callback, iterate)

    def send(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        """Reply to a client message that the state machine received.

        Args:
            route: The route passed to `StateMachineBase.on_message`.
            frames: The frames of the reply, after the message id.
        """
        self._host.send_soon(route, frames)

    def update(self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None) -> Future[Any]:
        """Append an update through the leader, and apply it on this peer.

        Blocks while 8192 updates are in flight. Cancelling the future does not prevent the update from being committed.
        Callbacks of the future run in the peer's threads, so they must not block.

        Args:
            data: The payload of the entry.
            request_id: The 12-byte id that deduplicates retries. Generated by default.
            timeout: The time limit in seconds, until this peer has applied the update.

        Returns:
            A future for the result of `StateMachineBase.apply_entries` for this entry. It fails with the errors of
            `ZmqRaftClient.request_update`, with `ResultForgottenError` if this peer applied the entry before the call,
            or with `ClosedError` if the peer stops.

        Raises:
            ClosedError: The peer is not running.
        """
        return self._started().local_updates.update(data, request_id, timeout)

    def wait_applied(self, index: int) -> Future[int]:
        """Wait until this peer has applied an entry, so that local reads include it.

        Args:
            index: The index of the entry.

        Returns:
            A future for the last applied index. It fails with `ClosedError` if the peer stops.

        Raises:
            LocalProtocolError: ``index`` is not a non-negative integer.
            ClosedError: The peer is not running.
        """
        check_integer("index", index, 0)
        return self._started().local_updates.wait_applied(index)

    def read_index(self, *, timeout: float | None = None) -> Future[int]:
        """Wait until a read from the local state machine is linearizable.

        Uses the ReadIndex protocol (Raft thesis, §6.4); see `ZmqRaftClient.read_index`.

        Args:
            timeout: The timeout for the leader's response, in seconds.

        Returns:
            A future for the last applied index, which completes once everything committed before this call is applied.
            It fails with `NotSupportedError` if the leader is a zmq-raft peer, with `RequestTimeoutError`, or with
            `ClosedError`.

        Raises:
            ClosedError: The peer is not running.
        """
        return self._started().local_updates.read_index(timeout)

    def compact(self, *, force: bool = False) -> Future[int]:
        """Snapshot the state machine, and replace the log up to the last applied entry with the snapshot.

        If any member may be a zmq-raft peer, the future completes as soon as the snapshot is on disk, and the
        compaction is deferred until all request ids up to its index have expired (``requestIdTtl``). Otherwise that
        peer could receive the snapshot without the ids, and apply a retried update twice. A deferred snapshot survives
        restarts, and no other snapshot is taken in the meantime.

        Args:
            force: Do not defer the compaction.

        Returns:
            A future for the index of the snapshot. It fails with `ConfigurationError` if the state machine does not
            support snapshots, with the state machine's own exception, with `StorageFailedError` if the snapshot could
            not be written (the peer keeps running), or with `ClosedError`.

        Raises:
            ClosedError: The peer has not been started.
        """
        return self._wake_for(self._started().compactor.request(force=force, install=False))

    def install_snapshot(self, *, force: bool = False) -> Future[int]:
        """Compact the log with the snapshot file at ``data.compact.install``, and delete that file.

        Args:
            force: Compact even if a zmq-raft peer still needs the entries.

        Returns:
            A future for the index of the snapshot. In addition to the errors of `compact`, it fails with
            `FileNotFoundError`, `CorruptionError` or `ValueError`. `ValueError` means that the snapshot belongs to
            another log, covers entries that this peer has not applied, or covers entries that are still needed.

        Raises:
            ClosedError: The peer has not been started.
        """
        return self._wake_for(self._started().compactor.request(force=force, install=True))

    def transfer_leadership(self, target_id: str | None = None) -> Future[None]:
        """Transfer leadership to another member (Raft thesis, §3.10).

        The target starts an election immediately, and waiting clients are redirected to it.

        Args:
            target_id: The new leader. Defaults to the member with the most entries.

        Returns:
            A future that completes when this peer has stepped down. It fails with `NotLeaderError` if this peer is not
            the leader, with `ValueError` if the target is not another member, or with `ClosedError` if the peer stops.
            If the target is a zmq-raft peer or does not take over within an election timeout, it fails with
            `RequestTimeoutError`, and this peer remains the leader.

        Raises:
            ClosedError: The peer has not been started.
        """
        return self._wake_for(self._started().transfers.request(target_id))

    def status(self) -> Future[dict[str, Any]]:
        """Collect the peer status.

        Returns:
            A future for the fields described in docs/monitoring.md, "Status". It stays pending while the peer is
            stalled, for example in a sync, and fails with `ClosedError` if the peer stops.
        """
        future: Future[dict[str, Any]] = Future()
        future.set_running_or_notify_cancel()

        def fail() -> None:
            # The caller and the peer's thread may both detect the shutdown.
            with contextlib.suppress(InvalidStateError):
                future.set_exception(ClosedError("the peer is closed"))

        def collect() -> None:
            try:
                future.set_result(self._host.status())
            except Exception as error:
                future.set_exception(error)

        self.on("close", fail)
        future.add_done_callback(lambda _: self.off("close", fail))
        if self._thread is None or self._stopped.is_set():
            fail()
        else:
            self.call_soon(collect)
        return future

    def _started(self) -> _PeerThread:
        """Return the `_PeerThread`. Raise ClosedError before `start`, because a request would never complete."""
        if self._thread is None and not self._stopped.is_set():
            raise ClosedError("the peer is not started: use it in a `with` block, or call `start`")
        return self._host

    def _wake_for(self, request: Future[_Result]) -> Future[_Result]:
        self._host.wake()
        return request

    def _run(self) -> None:
        try:
            self._host.run()
        except BaseException as error:
            self._fail(error)
        finally:
            self._finalize()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        if isinstance(error, ZmqRaftError):
            # A PeerFailedError wraps an exception from the state machine, whose author needs the traceback.
            cause = error.__cause__ if isinstance(error, PeerFailedError) else None
            logger.critical("%s: stopped: %s", self.id, error, exc_info=cause)
        else:
            logger.critical("%s: stopped by an unexpected error", self.id, exc_info=error)
        self.emit("error", error)

    def _finalize(self) -> None:
        if self._stopped.is_set():
            return
        self._host.close()
        try:
            self._resources.close()
        except Exception as error:
            if self._error is None:
                self._fail(error)
        self._stopped.set()
        self.emit("close")


class _PeerThread:
    """The `Host` of a real peer, which connects the loop to the sockets, the state machine and the worker threads.

    Only `call_soon`, `send_soon`, `wake` and the attributes that `ZmqRaft` exposes may be used from other threads.
    """

    now = staticmethod(time.monotonic)
    wall_seconds = staticmethod(time.time)

    def __init__(self, peer: ZmqRaft, log: LogBase, persistence: PersistenceBase, random: Random) -> None:
        settings, machine = peer.settings, peer.state_machine
        self._peer = peer
        self._settings = settings
        self._state_machine = machine
        self._exclusive = exclusive = machine if isinstance(machine, ExclusiveStateMachine) else None
        check_data(settings, machine, log, persistence)
        restored = restore_at_startup(machine, log)
        self.engine = Engine(
            settings,
            log,
            persistence,
            last_applied=max(machine.last_applied, restored.index),
            now=time.monotonic(),
            random=random,
            run_id=os.urandom(8),
            on_message=self._on_message,
            on_request=None if exclusive is None else self._on_message,
        )
        self._access: Access | None = None
        if settings.keys is not None:
            self._access = Access(settings.keys, allow_plaintext=settings.plain_url is not None)
            self._update_member_keys()
        self.compactor = Compactor(settings, self.engine, log, exclusive, restored)
        self.transfers = TransferRequests(self.engine.raft, self.engine.transfer)
        self.local_updates = LocalUpdates(settings, self.engine.last_applied, lambda: self.engine.cluster_id)
        self._sockets = sockets = PeerSockets(settings, self.engine, self._access, self._run_callbacks)
        # Bound directly, because delegating methods would add a call to the hot path.
        self.receive, self.send, self.wake = sockets.receive, sockets.send, sockets.wake
        self._send_tracked = functools.partial(send_tracked, self.engine.unread)
        #: To end `run`, set this and call `wake`.
        self.is_closing = False
        self._close_deadline: float | None = None
        self._calls: deque[Callable[[], None]] = deque()
        # Unsent replies from the state machine.
        self._messages: list[list[bytes]] = []
        self._applier: Applier
        #: Publishes entries once they are applied, unless the state machine is itself the publisher.
        self._publisher: BroadcastStateMachine | None = None
        if settings.broadcast.url is not None and not isinstance(machine, BroadcastStateMachine):
            self._publisher = BroadcastStateMachine.from_settings(settings)
        for component in (machine, self._publisher):
            if isinstance(component, BroadcastStateMachine):
                component.dropped = self.engine.dropped
        self._unpublished: deque[EntryBatch] = deque()
        #: Entries that predate the start are not published. Subscribers fetch them if necessary.
        self._published_index = log.last_index
        self._is_preallocating = False
        # Whether the applier thread has been asked for a snapshot, and has not delivered it yet.
        self._is_capturing = False
        # The last log index at the end of the previous iteration.
        self._previous_index = log.last_index
        # Deadlines for the periodic work in `tick`.
        self._next_tick = self._next_key_check = -math.inf
        #: A copy for other threads, which must not read the request index concurrently.
        self.prune_index = log.prune_index

    def call_soon(self, callback: Callable[[], None], iterate: bool = True) -> None:
        self._calls.append(callback)
        self.wake(iterate)

    def in_helper_thread(self) -> bool:
        """Return whether the caller runs in a thread that calls the application, and that the shutdown joins."""
        is_applier = self._peer.is_ready and self._applier.in_applier_thread()
        return is_applier or self.local_updates.in_client_thread()

    def send_soon(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        message = [*route, *frames]
        self.engine.unread.add_pending(route[0], sum(map(len, frames)))
        if self._peer.in_peer_thread():
            self._messages.append(message)
        else:
            self.call_soon(lambda: self._messages.append(message))

    def _run_callbacks(self, iterate: bool) -> bool:
        """Run the scheduled callbacks. Return whether clients now require a full iteration."""
        if iterate or self._exclusive is None:
            self._next_tick = -math.inf
        for _ in range(len(self._calls)):
            self._calls.popleft()()
        return self.engine.has_client_work or len(self._messages) > 0

    # --- lifecycle --------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the loop until the peer is closed."""
        machine, name = self._state_machine, f"zmqraft {self._settings.id}"
        with contextlib.ExitStack() as stack:
            self._sockets.open(stack, lambda: self.is_closing)
            self._applier = Applier(
                machine,
                self.local_updates,
                self.engine.last_applied,
                self._on_applied if machine.inline else self._on_applied_in_thread,
                self._on_state_machine_error,
                "" if machine.inline else f"{name} applier",
            )
            stack.callback(self._applier.close)
            self._prealloc_thread = stack.enter_context(contextlib.closing(BackgroundThread(f"{name} preallocation")))
            self._sync_thread = stack.enter_context(contextlib.closing(BackgroundThread(f"{name} sync")))
            self._compaction_thread = BackgroundThread(f"{name} compaction")
            stack.callback(self._stop_compaction)
            self.compactor.attach(self)
            machine.start(self._peer)
            if self._publisher is not None:
                stack.callback(self._publisher.close)
                self._publisher.start(self._peer)
            self._peer.set_ready()
            loop = HostLoop(self.engine, self)
            while not (self.is_closing and self._may_stop()):
                if loop.begin():
                    loop.finish()
            # Only a clean shutdown flushes the last replies. After a failure, nothing more may be sent.
            self._sockets.linger_ms = _CLOSE_LINGER_MS

    def _may_stop(self) -> bool:
        """Return whether the loop may end. A leader first transfers leadership, to avoid an election timeout."""
        engine, now = self.engine, time.monotonic()
        if self._close_deadline is None:
            self._close_deadline = now + _TRANSFER_TIMEOUT
            if len(engine.raft.configuration.peers) > 1:
                engine.transfer.begin(None, now, f"{engine.raft.id} is shutting down", force=True)
        return not engine.transfer.in_progress or now >= self._close_deadline

    def _stop_compaction(self) -> None:
        self.compactor.close()
        if not self._compaction_thread.close(_COMPACTION_TIMEOUT):
            logger.error(
                "%s: closing although a snapshot is still being written; the next start removes its file",
                self._settings.id,
            )

    def close(self) -> None:
        """Fail all pending requests. Call this after `run`."""
        self.compactor.close()
        self._calls.clear()  # They may hold a snapshot's file.
        self.transfers.close()
        self.local_updates.close(self._peer.error)
        self._sockets.close()

    # --- messages ---------------------------------------------------------------------------------------------------

    def reply(self, replies: ReplyQueue) -> None:
        """Send the replies of the engine and the state machine."""
        if self._messages:
            replies.extend(self._messages)
            self._messages.clear()
        if len(replies):
            replies.flush(self._sockets.router, self._send_tracked)

    def _on_message(
        self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes], caller: Caller | None = None
    ) -> bool | None:
        """Respond to a status request, or pass a message to the state machine. Only object requests have a ``caller``.

        Unexpected exceptions do not stop the peer, because any client with the secret could trigger them.

        Returns:
            The result of `ExclusiveStateMachine.on_request`, or None.

        Raises:
            RemoteProtocolError: The message must be dropped.
            ZmqRaftError: The state machine raised it, to stop the peer.
        """
        if message_type == PEER_STATUS:
            try:
                self.send_soon(route, Protocols.PEER_STATUS.encode_response(self.status()))
            except Exception as error:
                raise RemoteProtocolError(f"the status is not available: {error!r}") from error
            return None
        try:
            if self._exclusive is not None and caller is not None:
                return self._exclusive.on_request(route, message_type, frames, caller)
            if self._publisher is not None and message_type == REQUEST_BROADCAST_URL:
                self._publisher.on_message(route, message_type, frames)
            else:
                self._state_machine.on_message(route, message_type, frames)
        except ZmqRaftError:
            raise
        except Exception as error:
            logger.warning("%s: the state machine failed on a message %r", self._peer.id, message_type, exc_info=error)
            raise RemoteProtocolError(f"the state machine failed on a message: {error!r}") from error
        return None

    def status(self) -> dict[str, Any]:
        """Return the status of the engine, the transport and the state machine."""
        now, disk_free = time.monotonic(), None
        # An in-memory log has no directory.
        with contextlib.suppress(OSError):
            disk_free, _ = OS_FILE_SYSTEM.free_space(str(self._settings.data.log_path))
        return {
            **self.engine.status(now),
            "url": self._settings.url,
            "label": self._settings.label,
            "version": zmqraft.__version__,
            "clock": time.time(),
            "diskFree": disk_free,
            "exposed": exposed_files(self._settings),
            **self._sockets.status(now),
            "applySeconds": self._applier.seconds.to_value(),
            **self._state_machine.status(),
        }

    # --- entries ----------------------------------------------------------------------------------------------------

    def sync(self, sync: BackgroundSync) -> None:
        def on_synced() -> None:
            now = time.monotonic()
            self.engine.counters.sync_seconds.add(now - sync.started_at)
            self.engine.writer.finish_sync(sync, now)

        self._sync_thread.submit(sync.run, lambda _: self.call_soon(on_synced), self._fail_soon)

    def _fail_soon(self, error: BaseException) -> None:
        """Stop the peer by raising an exception in its thread."""

        def fail() -> None:
            raise error

        self.call_soon(fail)

    @property
    def has_capacity(self) -> bool:
        return self._applier.has_capacity

    def apply(self, batch: EntryBatch, term: int) -> None:
        if self._publisher is not None:
            self._unpublished.append(batch)
        # The applier thread is idle once this thread has received the results of all its work.
        inline = (
            self._exclusive is not None
            and batch.size <= self._exclusive.inline_size_max
            and batch.first_index == self.engine.last_applied + 1
            and not self._is_capturing
        )
        self._applier.submit(batch, term, inline=inline)

    def _on_applied(self, index: int) -> None:
        self.engine.on_apply(index)
        if self._publisher is not None:
            self._publish(self._publisher, index)

    def _on_applied_in_thread(self, index: int) -> None:
        """Report progress from the applier thread, or from a batch that was applied inline.

        Once everything is applied, a full iteration may be unnecessary; see `Engine.has_client_work`. An exclusive
        state machine always gets one, for its tick.
        """
        if self._peer.in_peer_thread():
            self._on_applied(index)
        else:
            self._calls.append(lambda: self._on_applied(index))
            self.wake(index < self.engine.raft.commit_index or self._exclusive is not None)

    def _publish(self, publisher: BroadcastStateMachine, index: int) -> None:
        """Publish the entries up to ``index`` if this peer is the leader."""
        while self._unpublished and self._unpublished[0].last_index <= index:
            batch = self._unpublished.popleft()
            if batch.last_index > self._published_index:
                entries = batch.slice(self._published_index + 1, batch.last_index)
                publisher.apply_entries(entries, self.engine.raft.current_term)
        publisher.skip(index)

    def _on_state_machine_error(self, error: BaseException) -> None:
        if not isinstance(error, PeerFailedError):
            failure = PeerFailedError(f"the state machine failed to apply entries: {error!r}")
            failure.__cause__ = error
            error = failure
        self._fail_soon(error)

    def restore(self, snapshot: SnapshotBase) -> None:
        self._applier.restore(snapshot)
        self.compactor.on_snapshot_installed()
        self._peer.emit("snapshot", snapshot.index)

    # --- changes and maintenance ------------------------------------------------------------------------------------

    def on_changes(self, changes: Changes) -> None:
        """Propagate changes to the links, the keys, the state machine and the event callbacks."""
        raft = self.engine.raft
        self._next_tick = -math.inf
        if changes.leader or changes.configuration or changes.links:
            self.local_updates.on_cluster_change(raft.known_leader_id, self._settings.link_urls(self.engine.known_urls))
        if changes.leader:
            self._peer.emit("leader", raft.known_leader_id, raft.leader_change_reason)
        if changes.links or changes.role:
            self._sockets.update_links()
        if changes.configuration or changes.links:
            self._update_member_keys()
        if changes.configuration:
            self._peer.emit("config", raft.configuration)
        if changes.role:
            self._state_machine.on_role_change(raft.role.value, raft.current_term)
            if self._publisher is not None:
                self._publisher.on_role_change(raft.role.value, raft.current_term)
            self._peer.emit("state", raft.role.value, raft.current_term)
        if self._exclusive is not None:
            self._exclusive.on_leader_change()

    def _update_member_keys(self) -> None:
        """Accept the keys of all members, and this peer's own key unless the cluster has replaced it."""
        if self._access is not None:
            keys, members = self._access.keys, {*self.engine.members(time.monotonic())}
            is_member = any(peer_id == self._settings.id for peer_id, _ in members)
            keys.members = self._settings.keys_of(members) | (set() if is_member else {keys.public})
            learners = self.engine.learners(time.monotonic()).items()
            keys.learners = self._settings.keys_of(learners)
            self._access.peer_ids = {keys.public: self._settings.id} | {
                key: peer[0] for peer in [*learners, *members] for key in self._settings.keys_of([peer])
            }
            self._access.update_roles()
            moved, configuration = self._settings.moved_urls, self.engine.raft.configuration
            if moved and not configuration.is_joint:
                # Drop the overrides that the cluster has adopted, because a member may move back.
                for old_url in [
                    old_url for old_url, new_url in moved.items() if new_url in configuration.urls.values()
                ]:
                    del moved[old_url]

    def tick(self, now: float) -> float:
        log, last_index = self.engine.log, self.engine.log.last_index
        self._sockets.io_threads.update_policy(last_index - self._previous_index)
        self._previous_index = last_index
        if log.needs_preallocation and not self._is_preallocating:
            self._is_preallocating = True
            # An error can be ignored here, because the next append raises it too.
            self._prealloc_thread.submit(log.preallocate, self._on_preallocated, self._on_preallocated)
        deadline = self._next_tick if now < self._next_tick else self._maintain(now)
        if self._exclusive is not None and (due := self._exclusive.tick(now)) is not None:
            deadline = min(deadline, due)
        if self._messages:
            self.reply(ReplyQueue())
        return deadline

    def _maintain(self, now: float) -> float:
        """Run the periodic work, and return the deadline for the next run."""
        self._next_tick = now + _TICK_INTERVAL
        self.prune_index = self.engine.log.prune_index
        limits_deadline = self._sockets.enforce_limits(now)
        if (authenticator := self._sockets.authenticator) is not None and now >= self._next_key_check:
            self._next_key_check = now + _KEYS_INTERVAL
            authenticator.check()
            self._update_member_keys()
            if authenticator.rejected:
                self.engine.dropped["refused connection"] = authenticator.rejected
        self.transfers.tick(now)
        deadlines = [self._state_machine.tick(now) if self._exclusive is None else None]
        deadlines += [self._publisher.tick(now) if self._publisher is not None else None]
        deadlines += [self.compactor.tick(now), limits_deadline, now + _IDLE_INTERVAL]
        deadline = min(due for due in deadlines if due is not None)
        self._next_tick = min(self._next_tick, deadline)
        return deadline

    def _on_preallocated(self, _: object) -> None:
        self._is_preallocating = False

    # --- CompactionHost ---------------------------------------------------------------------------------------------

    def capture_snapshot(self, on_captured: CaptureHandler) -> None:
        def deliver(index: int, state: CapturedState | BaseException) -> None:
            self._is_capturing = False
            on_captured(index, state)

        self._is_capturing = True
        self._applier.capture_snapshot(lambda index, state: self.call_soon(lambda: deliver(index, state)))

    def in_background(
        self, work: Callable[[], _Result], on_done: Callable[[_Result], None], on_error: Callable[[BaseException], None]
    ) -> None:
        self._compaction_thread.submit(
            work,
            lambda result: self.call_soon(lambda: on_done(result)),
            lambda error: self.call_soon(lambda: on_error(error)),
        )

    def on_compacted(self, index: int) -> None:
        self._peer.emit("compact", index)
