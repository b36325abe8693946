"""A running peer: `ZmqRaft` is its interface, and `_PeerThread` runs the `HostLoop` with sockets and a clock.

The sockets and the engine belong to the peer's thread. Other threads must go through `ZmqRaft.call_soon`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, TypeVar, cast

import zmq

import zmqraft
from zmqraft._accel import EXTENSIONS, PURE_REASON, REFUSED
from zmqraft.api import LogBase, PersistenceBase, ReadyEmitter, SnapshotBase, StateMachineBase
from zmqraft.client.arguments import Bytes, check_integer
from zmqraft.constants import PEER_STATUS, REQUEST_BROADCAST_URL
from zmqraft.core.raft import Role
from zmqraft.errors import ClosedError, PeerFailedError, RemoteProtocolError, ZmqRaftError
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.connections import (
    accepting,
    cannot_bind,
    connected_hosts,
    cut,
    cut_client,
    cut_endless,
    cut_stalled,
    is_trusted,
    limit_connections,
    raise_descriptor_limit,
    source_of,
    trust,
)
from zmqraft.protocol.outgoing import DEAD_CONNECTION_TIMEOUTS, set_options
from zmqraft.protocol.url import is_loopback
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.clients.commit_loop import ReplyQueue
from zmqraft.server.engine.engine import Changes, Engine
from zmqraft.server.engine.leadership_transfer import TransferRequests
from zmqraft.server.engine.log_writer import BackgroundSync
from zmqraft.server.engine.loop import HostLoop
from zmqraft.server.engine.peers.catch_up import CatchUpProgress
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.runtime.applier import Applier, ViewHandler, restore_state
from zmqraft.server.runtime.background_thread import BackgroundThread
from zmqraft.server.runtime.compaction import Compactor
from zmqraft.server.runtime.local_updates import LocalUpdates
from zmqraft.server.runtime.skipped_entries import GuardedStateMachine
from zmqraft.server.transport.auth import Access, ZapAuthenticator, exposed_files
from zmqraft.server.transport.binding import bind
from zmqraft.server.transport.broadcast import BroadcastStateMachine
from zmqraft.server.transport.rpc_socket import ZmqRpcSocket
from zmqraft.server.transport.tracking import prepare_tracking, send_tracked
from zmqraft.storage import OS_FILE_SYSTEM

__all__ = ["PeerProperties", "ZmqRaft"]

logger = logging.getLogger(__name__)

#: At most this many messages are taken from one socket in a turn, so that a flood cannot hold up heartbeats.
_DRAIN_MAX = 4096
#: Once a client has sent this many malformed messages within `_CONNECTIONS_INTERVAL`, its connection is closed.
_MALFORMED_MAX = 16
#: At most this many replies wait for a slow client. Further ones are dropped, and the client asks again.
_ROUTER_SNDHWM = 16384
#: When a peer is closed, its last replies get this long to leave.
_CLOSE_LINGER_MS = 200
_POLL_MS_MAX = 60_000
#: How long a leader that is being closed waits for another peer to take over, in seconds.
_MAKING_WAY_TIMEOUT = 1.0
#: How long a peer that is being closed waits for the next chunk of a snapshot that is still being written, in seconds.
_COMPACTING_TIMEOUT = 30.0
#: What wakes the peer's thread: a byte that says whether a turn has something to do.
_TURN, _NO_TURN = b"\1", b"\0"
#: How often the peer checks whether there are too many connections and unread replies, in seconds, and how often it
#: looks for connections while it closes many.
_CONNECTIONS_INTERVAL = 0.2
_FLOOD_INTERVAL = 0.005
#: An idle peer checks what is not urgent only this often, in seconds, to save wake-ups.
_IDLE_INTERVAL = 1.0
#: With this many new entries in a turn, throughput counts more than the latency of a single update.
_BUSY_ENTRIES_MIN = 32
#: While turns follow each other closely, everything in `_PeerThread.tick` that can wait is done only this often, in
#: seconds.
_TICK_INTERVAL = 0.05
#: How often the peer checks which keys it accepts, in seconds.
_KEYS_INTERVAL = 1.0
#: How often the connections are counted at most, in seconds. With thousands of them, that takes some milliseconds.
_COUNT_INTERVAL = 10.0

_Result = TypeVar("_Result")


@functools.cache
def _tell_if_slow() -> None:
    """Log once that the compiled modules are missing, unless the user has refused them."""
    if not (EXTENSIONS or REFUSED):
        logger.warning(
            "zmqraft is running in pure Python, which is much slower: %s. Install a wheel for this platform, or "
            "install with a C compiler. If pure Python is intended, set ZMQRAFT_NO_EXTENSIONS=1.",
            PURE_REASON,
        )


class _IoThreads:
    """The threads of libzmq. While a peer handles many entries in each turn, they do not interrupt its own thread.

    Otherwise, Linux switches to them for every few replies that the peer sends, and back again. But while there is
    little to do, they must run at once, because clients wait for each message.
    """

    _numbers = itertools.count(1)

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        """Call this before the context opens its first socket. Only then do the names of its threads get the prefix."""
        self._prefix = next(self._numbers)
        context.set(zmq.THREAD_NAME_PREFIX, self._prefix)
        self._is_busy = False

    @functools.cached_property
    def ids(self) -> list[int]:
        """The ids of the threads, once they run. Empty if this is not Linux."""
        found = []
        for name in Path("/proc/self/task").glob("*/comm"):
            # Any other thread may have ended meanwhile.
            with contextlib.suppress(OSError):
                if name.read_text().startswith(f"{self._prefix}/"):
                    found.append(int(name.parent.name))
        return found

    def iteration_finished(self, entry_count: int) -> None:
        """Note how many entries a turn has added to the log. Turns that only commit add none, and change nothing."""
        is_busy = entry_count >= _BUSY_ENTRIES_MIN
        if not entry_count or is_busy is self._is_busy or not hasattr(os, "SCHED_BATCH"):
            return
        self._is_busy = is_busy
        for thread_id in self.ids:
            with contextlib.suppress(OSError):
                if os.sched_getscheduler(thread_id) in (os.SCHED_OTHER, os.SCHED_BATCH):
                    os.sched_setscheduler(thread_id, os.SCHED_BATCH if is_busy else os.SCHED_OTHER, os.sched_param(0))


class PeerProperties(ABC):
    """What `ZmqRaft` and `zmqraft.asyncio.ZmqRaft` tell about a peer, in any thread."""

    @abstractmethod
    def _running(self) -> ZmqRaft:
        """Return the peer itself. Raises ClosedError if there is none yet."""

    @property
    def id(self) -> str:
        """The id of the peer."""
        return self._running().settings.id

    @property
    def url(self) -> str:
        """The url at which clients and other peers reach this peer."""
        return self._running().settings.url

    @property
    def peers(self) -> dict[str, str]:
        """The urls of the members by id, as far as the peer knows. During a change, this includes old and new ones."""
        return dict(self._running().engine.raft.configuration.urls)

    @property
    def leader_id(self) -> str | None:
        """The id of the leader, as far as the peer knows."""
        return self._running().engine.raft.known_leader_id

    @property
    def is_admitted(self) -> bool:
        """False while a peer that has started without data may not vote yet. Its `status` says what it waits for."""
        return self._running().engine.raft.is_admitted

    @property
    def term(self) -> int:
        """The current term."""
        return self._running().engine.raft.current_term

    @property
    def commit_index(self) -> int:
        """The index of the last entry that the peer knows to be committed."""
        return self._running().engine.raft.commit_index

    @property
    def last_applied(self) -> int:
        """The index of the last entry that the state machine has applied."""
        return self._running()._host.local_updates.last_applied

    @property
    def prune_index(self) -> int:
        """The index up to which all request ids may be forgotten, so that a snapshot can replace the entries."""
        return self._running()._host.prune_index


class ZmqRaft(PeerProperties, ReadyEmitter):
    """One peer of a cluster, in a thread of its own.

    Use it in a ``with`` or ``async with`` block: the peer starts on entry and is closed on exit. `build_peer` creates
    one from settings. Register callbacks for these events with `on`; they run in the peer's thread:

    - ``state`` (role, term): the role or the term has changed; the role is "follower", "candidate", "leader" or
      "client"
    - ``leader`` (id, reason): another peer leads now, or the same one again, or none if the id is None
    - ``config`` (`ClusterConfiguration`): the peer uses another configuration now
    - ``snapshot`` (index): a snapshot from the leader has replaced the log up to this index
    - ``compact`` (index): a snapshot on this peer has replaced the log entries up to this index
    - ``error`` (exception): the peer has failed and is about to stop
    - ``close`` (): the peer has stopped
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
        """Create a peer. It owns ``log``, ``persistence``, ``state_machine`` and ``resources`` from now on.

        Raises ConfigurationError or CorruptionError if the data does not fit the settings. If the state machine has to
        be restored from the snapshot, its exceptions are passed on.
        """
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
        self._ended = threading.Event()
        self._error: BaseException | None = None

    # --- properties; from any thread --------------------------------------------------------------------------------

    def _running(self) -> ZmqRaft:
        return self

    @property
    def secret(self) -> bytes:
        """The secret of the cluster."""
        return self.settings.secret

    @property
    def state(self) -> str:
        """The role: "follower", "candidate", "leader" or "client". Before the start and after the end it is "closed",
        after an error "failed"."""
        if self._error is not None:
            return "failed"
        if self._ended.is_set() or self._thread is None:
            return "closed"
        return self.engine.raft.role.value

    @property
    def catch_up_progress(self) -> CatchUpProgress | None:
        """How much of the log a peer that is not a member yet has read; None for a member."""
        return self.engine.catch_up_progress

    @property
    def error(self) -> BaseException | None:
        """The exception that made the peer fail, or None."""
        return self._error

    # --- methods; from any thread -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Bind the sockets and start the thread. Raises ConfigurationError if the url cannot be bound."""
        _tell_if_slow()
        raise_descriptor_limit()
        prepare_tracking()
        with self._lifecycle:
            if self._thread is not None or self._ended.is_set():
                raise ClosedError("this peer was already started; create a new one")
            self._thread = threading.Thread(target=self._run, name=f"zmqraft {self.id}", daemon=True)
            self._thread.start()
        while not self.wait_ready(0.1):
            if self._ended.is_set():
                break
        if not self.is_ready and self._error is not None:
            if isinstance(self._error, ZmqRaftError):
                raise self._error
            raise PeerFailedError(f"the peer failed: {self._error}") from self._error

    def close(self) -> None:
        """Stop the peer and close its sockets and files. Returns when that is done. May be called twice.

        In a callback, which runs in the peer's own thread, this returns at once, and the peer stops soon after.
        """
        with self._lifecycle:
            self._host.is_closing = True
            thread = self._thread
        self._host.wake()
        if thread is None:
            self._end()
        elif thread is not threading.current_thread():
            thread.join()

    def wait_closed(self, timeout: float | None = None) -> bool:
        """Wait until the peer has stopped, for at most ``timeout`` seconds. Returns whether it has."""
        return self._ended.wait(timeout)

    def __enter__(self) -> ZmqRaft:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> ZmqRaft:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.close)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` in the peer's thread, unless the peer stops before. From any thread."""
        self._host.call_soon(callback)

    def send(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        """Answer a message that the state machine has received from a client. From any thread."""
        self._host.send_soon(route, frames)

    def update(self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None) -> Future[Any]:
        """Append ``data`` to the log through the leader, and have it applied here. From any thread.

        The future returns what this peer's state machine has returned for the entry (see
        `StateMachineBase.apply_entries`). It fails

        - like `ZmqRaftClient.request_update`,
        - with ResultForgottenError if the entry had already been applied here before this call,
        - with ClosedError if the peer stops.

        If you cancel the future, the update may still get into the log. Callbacks of the future run in the peer's
        threads, so they must not block or close the peer. While 8192 updates are in flight, this call blocks.
        """
        return self._started().local_updates.update(data, request_id, timeout)

    @property
    def accepts_proposals(self) -> bool:
        """Whether `propose` reaches the leader. That is not possible if it is a peer of zmq-raft."""
        return self.leader_id is None or self.engine.accepts_local_updates

    def propose(self, updates: Iterable[tuple[bytes, bytes]]) -> None:
        """Append updates to the log through the leader. Each is a request id and its data. From any thread.

        This is much faster than `update`, because no client is involved, but nobody hears of a failure. So repeat it
        after the next ``leader`` event. If the state machine still does not get an update within a moment, use `update`
        with the same request id.
        """
        self.call_soon(lambda: self.engine.receive_local_updates(updates, time.monotonic(), time.time()))

    def wait_applied(self, index: int) -> Future[int]:
        """Return a future that finishes when this peer has applied the entry at ``index``. From any thread.

        After that, reads from the state machine see this entry. The result of the future is the index of the last entry
        applied. It fails with ClosedError if the peer stops.
        """
        check_integer("index", index, 0)
        return self._started().local_updates.wait_applied(index)

    def read_index(self, *, timeout: float | None = None) -> Future[int]:
        """Make this peer's state machine fresh enough for a linearizable read. From any thread.

        The leader confirms that it still leads after this call (see `ZmqRaftClient.read_index`). The future returns an
        index as soon as everything that was committed by then is applied here. It fails with NotSupportedError if the
        leader is a peer of zmq-raft, with RequestTimeoutError, or with ClosedError.
        """
        return self._started().local_updates.read_index(timeout)

    def compact(self, *, force: bool = False) -> Future[int]:
        """Take a snapshot of the state machine, to replace the log entries up to there. From any thread.

        The future returns the index of the snapshot when it has replaced the entries.

        If a member may be a peer of zmq-raft, the future returns as soon as the snapshot is on disk. The snapshot then
        waits until all request ids up to its index may be forgotten (``requestIdTtl``), even after a restart, and no
        other one is taken meanwhile. Otherwise, a peer of zmq-raft could get the snapshot without these ids, and apply
        a repeated update twice. With ``force``, the snapshot does not wait.

        The future fails with ConfigurationError if the state machine does not support snapshots, with the exception
        that the state machine raised, with StorageFailedError if the snapshot could not be written (the peer goes on),
        or with ClosedError.
        """
        future = self._started().compactor.request(force=force, install=False)
        self._host.wake()
        return future

    def install_snapshot(self, *, force: bool = False) -> Future[int]:
        """Compact the log with the snapshot at ``data.compact.install``. From any thread.

        The future returns the index of the snapshot when the log is compacted and the file is gone from there. It fails
        like that of `compact`, and also with FileNotFoundError, with CorruptionError, or with ValueError. ValueError
        means that the file is not a snapshot of this log, that it contains entries that are not applied here yet, or
        that a consumer or a peer of zmq-raft still needs these entries (ignored with ``force``).
        """
        future = self._started().compactor.request(force=force, install=True)
        self._host.wake()
        return future

    def transfer_leadership(self, target_id: str | None = None) -> Future[None]:
        """Hand leadership over to ``target_id``, by default to the peer with the most entries. From any thread.

        The target starts an election at once (section 3.10 of Ongaro's thesis), and clients that wait meanwhile are
        sent to it. The future finishes when this peer no longer leads. It fails with

        - NotLeaderError if this peer does not lead,
        - ValueError if the target is not another member,
        - RequestTimeoutError if the target is a peer of zmq-raft, or cannot take over within an election timeout; this
          peer then goes on leading,
        - ClosedError if the peer stops.
        """
        future = self._started().transfers.request(target_id)
        self._host.wake()
        return future

    def status(self) -> Future[dict[str, Any]]:
        """Return what the peer knows about itself; see docs/monitoring.md, "Status". From any thread.

        While the peer hangs, for example in a sync, the future does not finish. It fails with ClosedError if the peer
        stops.
        """
        future: Future[dict[str, Any]] = Future()
        future.set_running_or_notify_cancel()

        def fail() -> None:
            # This thread and that of the peer may notice the end at the same time.
            with contextlib.suppress(InvalidStateError):
                future.set_exception(ClosedError("the peer is closed"))

        def answer() -> None:
            try:
                future.set_result(self._host.status())
            except Exception as error:
                future.set_exception(error)

        self.on("close", fail)
        future.add_done_callback(lambda _: self.off("close", fail))
        if self._thread is None or self._ended.is_set():
            fail()
        else:
            self.call_soon(answer)
        return future

    def _started(self) -> _PeerThread:
        """Return what runs the peer. Raises ClosedError before the start, because nothing would ever answer."""
        if self._thread is None and not self._ended.is_set():
            raise ClosedError("the peer is not started: use it in a `with` block, or call `start`")
        return self._host

    # --- the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._host.run()
        except BaseException as error:
            self._fail(error)
        finally:
            self._end()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        if isinstance(error, ZmqRaftError):
            # A PeerFailedError is caused by the state machine, whose author needs the traceback.
            cause = error.__cause__ if isinstance(error, PeerFailedError) else None
            logger.critical("%s: stopped: %s", self.id, error, exc_info=cause)
        else:
            logger.critical("%s: stopped by an unexpected error", self.id, exc_info=error)
        self.emit("error", error)

    def _end(self) -> None:
        if self._ended.is_set():
            return
        self._host.close()
        try:
            self._resources.close()
        except Exception as error:
            if self._error is None:
                self._fail(error)
        self._ended.set()
        self.emit("close")


class _PeerThread:
    """The sockets of a peer, and the threads that work for it: the `Host` of its loop.

    Use it in the peer's thread, except `call_soon`, `send_soon`, `wake`, and what `ZmqRaft` offers to all threads.
    """

    now = staticmethod(time.monotonic)
    wall_seconds = staticmethod(time.time)

    def __init__(self, peer: ZmqRaft, log: LogBase, persistence: PersistenceBase, random: Random) -> None:
        settings, machine = peer.settings, peer.state_machine
        self._peer = peer
        self._settings = settings
        self._state_machine = machine
        restore_state(machine, log.snapshot)
        self.engine = Engine(
            settings,
            log,
            persistence,
            last_applied=machine.last_applied,
            now=time.monotonic(),
            random=random,
            run_id=os.urandom(8),
            on_message=self._on_message,
        )
        # Who may do what, and who asks that for libzmq; None if connections are not protected.
        self._access: Access | None = None
        if settings.keys is not None:
            self._access = Access(settings.keys, takes_plain=settings.plain_url is not None)
            self._follow_members()
        self._doorkeeper: ZapAuthenticator | None = None
        self.compactor = Compactor(settings, self.engine, log)
        self.transfers = TransferRequests(self.engine.raft, self.engine.transfer)
        self.local_updates = LocalUpdates(settings, self.engine.last_applied, lambda: self.engine.cluster_id)
        #: Set this, and call `wake`, to end `run`.
        self.is_closing = False
        self._close_until: float | None = None
        self._calls: deque[Callable[[], None]] = deque()
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_reader, False)
        os.set_blocking(self._wake_writer, False)
        self._wake_lock = threading.Lock()
        self._has_ended = False
        # Replies of the state machine.
        self._messages: list[list[bytes]] = []
        self._router: zmq.Socket[bytes]
        self._links: dict[str, ZmqRpcSocket] = {}
        # The earliest deadline of a link, and whether the engine has yet to act on the loss of one.
        self._links_at = math.inf
        self._has_lost_link = False
        self._poller = zmq.Poller()
        # Without the links, for the time of `FastPath.idle_until`.
        self._resting_poller = zmq.Poller()
        self._applier: Applier
        self._guarded: GuardedStateMachine
        #: Publishes the log for subscribers, unless the state machine does. The entries wait until they are applied.
        self._publisher: BroadcastStateMachine | None = None
        if settings.broadcast.url is not None and not isinstance(machine, BroadcastStateMachine):
            self._publisher = BroadcastStateMachine.from_settings(settings)
        for each in (machine, self._publisher):
            if isinstance(each, BroadcastStateMachine):
                each.dropped = self.engine.dropped
        self._unpublished: deque[EntryBatch] = deque()
        #: Subscribers fetch the entries from before the start if they do not have them.
        self._published_index = log.last_index
        self._syncing: BackgroundThread
        self._compacting: BackgroundThread
        self._preparing: BackgroundThread
        self._is_preparing = False
        # The last index of the log at the end of the previous turn.
        self._turned_index = log.last_index
        # When to do everything in `tick` again.
        self._tick_at = -math.inf
        # Whether to look for a client that sends a message without an end.
        self._must_look = False
        self._limit_connections_at = 0.0
        self._is_flooded = False
        self._cut_stalled_at = 0.0
        self._check_keys_at = 0.0
        # The number of connections by address, and when to count them again.
        self._connections: dict[str, int] = {}
        self._count_at = -math.inf
        #: For other threads, which must not read the request index while this one changes it.
        self.prune_index = log.prune_index
        self._message_size_max = settings.message_size_max

    # --- from any thread --------------------------------------------------------------------------------------------

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._calls.append(callback)
        self.wake()

    def send_soon(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        message = [*route, *frames]
        self.engine.unread.count(route[0], sum(map(len, frames)))
        self.call_soon(lambda: self._messages.append(message))

    def wake(self, reason: bytes = _TURN) -> None:
        """Let the peer run the `call_soon` callbacks, and then take a turn."""
        # The lock is for `close`: once the pipe is closed, its number may belong to another file. On BlockingIOError
        # the pipe is full, so the thread wakes up anyway.
        with self._wake_lock, contextlib.suppress(BlockingIOError):
            if not self._has_ended:
                os.write(self._wake_writer, reason)

    # --- start and end ----------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve the sockets until the peer is closed."""
        machine, name = self._state_machine, f"zmqraft {self._settings.id}"
        with contextlib.ExitStack() as stack:
            self._open_sockets(stack)
            self._guarded = GuardedStateMachine(machine, self._settings.data.directory)
            self._applier = Applier(
                self._guarded,
                self.local_updates,
                self.engine.last_applied,
                self._applied if machine.inline else self._applied_elsewhere,
                self._state_machine_failed,
                "" if machine.inline else f"{name} applies",
            )
            stack.callback(self._applier.close)
            self._preparing = BackgroundThread(f"{name} prepares")
            stack.callback(self._preparing.close)
            self._syncing = BackgroundThread(f"{name} syncs")
            stack.callback(self._syncing.close)
            self._compacting = BackgroundThread(f"{name} compacts")
            stack.callback(self._stop_compacting)
            self.compactor.attach(self)
            machine.start(self._peer)
            if self._publisher is not None:
                stack.callback(self._publisher.close)
                self._publisher.start(self._peer)
            self._peer.set_ready()
            loop = HostLoop(self.engine, self)
            while not (self.is_closing and self._has_made_way()):
                if loop.begin():
                    loop.finish()
            # The last replies get some time to leave. After a failure, nothing more is sent.
            self._linger_ms = _CLOSE_LINGER_MS

    def _open_sockets(self, stack: contextlib.ExitStack) -> None:
        self._context = stack.enter_context(zmq.Context())
        self._io_threads = _IoThreads(self._context)
        if self._access is not None:
            self._doorkeeper = stack.enter_context(ZapAuthenticator(self._context, self._access, self._settings.id))
        self._router = self._context.socket(zmq.ROUTER)
        self._linger_ms = 0
        stack.callback(lambda: self._router.close(self._linger_ms))
        stack.callback(self._close_links)
        self._bind_router(stack)
        for poller in (self._poller, self._resting_poller):
            poller.register(self._router, zmq.POLLIN)
            poller.register(self._wake_reader, zmq.POLLIN)

    def _close_links(self) -> None:
        for link in self._links.values():
            link.close()

    def _bind_router(self, stack: contextlib.ExitStack) -> None:
        router, settings = self._router, self._settings
        # This limits single frames. The intake limits whole messages.
        router.setsockopt(zmq.MAXMSGSIZE, self._message_size_max)
        router.sndhwm = _ROUTER_SNDHWM
        set_options(router, DEAD_CONNECTION_TIMEOUTS)
        plain_url = settings.bind_url if settings.keys is None else settings.plain_url
        if plain_url is not None:
            forwarded_to = None
            if settings.keys is not None and settings.router_bind is not None:
                forwarded_to = settings.router_bind.rpartition(":")[0] + ":" + plain_url.rpartition(":")[2]
            plain_url = self._bind(plain_url, stack, forwarded_to)
        if settings.keys is not None:
            # This applies only to what is bound after it.
            settings.keys.protect_listener(router)
            self._bind(settings.bind_url, stack)
        if plain_url is not None and not is_loopback(plain_url):
            logger.warning(
                "%s: anyone who can reach %s can read what clients send, and control this cluster with it. To protect "
                "connections, see `zmqraft keys new --help`",
                settings.id,
                plain_url,
            )

    def _bind(self, url: str, stack: contextlib.ExitStack, forwarded_to: str | None = None) -> str:
        """Bind a url, or ``forwarded_to`` if the address is not one of this machine. Return the most exposed url."""
        settings = self._settings
        others = [] if settings.router_bind else [peer.url for peer in settings.peers if peer.id != settings.id]
        bound = []
        try:
            for each in bind(self._router, url, others, lambda: self.is_closing):
                bound.append(each)
                stack.enter_context(accepting(self._router, self.engine.dropped, self._memory_has_grown))
        except zmq.ZMQError as error:
            if error.errno == zmq.EADDRNOTAVAIL and forwarded_to is not None:
                return self._bind(forwarded_to, stack)
            raise cannot_bind(url, error) from error
        return min(bound, key=is_loopback)

    def _has_made_way(self) -> bool:
        """Return whether the peer may stop. A leader hands over first, so that nobody has to wait for an election."""
        engine, now = self.engine, time.monotonic()
        if self._close_until is None:
            self._close_until = now + _MAKING_WAY_TIMEOUT
            if len(engine.raft.configuration.peers) > 1:
                engine.transfer.begin(None, now, f"{engine.raft.id} is being closed", force=True)
        return not engine.transfer.in_progress or now >= self._close_until

    def _stop_compacting(self) -> None:
        self.compactor.close()
        if not self._compacting.close(_COMPACTING_TIMEOUT):
            logger.error(
                "%s: closing although a snapshot is still being written; the next start removes its file",
                self._settings.id,
            )

    def close(self) -> None:
        """End everything that waits for this peer. Call this after `run`."""
        self.compactor.close()
        self.transfers.close()
        self.local_updates.close(self._peer.error)
        with self._wake_lock:
            self._has_ended = True
            os.close(self._wake_writer)
            os.close(self._wake_reader)

    # --- messages ---------------------------------------------------------------------------------------------------

    def receive(self, deadline: float) -> bool:
        """Wait until a socket is readable or the deadline has come, and pass in what has arrived."""
        engine, has_work, began = self.engine, False, time.monotonic()
        poller, idle_until = self._poller, engine.fast_path.idle_until(began)
        if idle_until > began:
            poller, deadline = self._resting_poller, min(deadline, idle_until)
        if self._links_at < deadline:
            deadline = self._links_at
        wait_ms = min(math.ceil(max(deadline - began, 0.0) * 1000), _POLL_MS_MAX) if deadline > 0 else 0
        readable = dict(poller.poll(wait_ms))
        if self._wake_reader in readable:
            with contextlib.suppress(BlockingIOError):
                has_work = _TURN in os.read(self._wake_reader, 65536)
                self._tick_at = -math.inf
            for _ in range(len(self._calls)):
                self._calls.popleft()()
            has_work = has_work or engine.has_client_work
        for peer_id, link in self._links.items():
            if poller is self._resting_poller or link.socket in readable:
                if link.has_kept and link.flush():
                    self._watch(link)
                    has_work = True
                for frames in link.receive():
                    # An answer that has come during a rest must not seem newer than it is.
                    now = began if poller is self._resting_poller else time.monotonic()
                    has_work = engine.receive_reply(peer_id, frames, now) or has_work
            if link.monitor_fd in readable:
                self._links_at = -math.inf
        if self._links_at < math.inf and (now := time.monotonic()) >= self._links_at:
            has_work = self._maintain_links(now, began) or has_work
        return ((self._router in readable or self._must_look) and self._drain_router()) or has_work

    def _maintain_links(self, now: float, polled_at: float) -> bool:
        """Let the links connect and handle their events. Return whether one was lost."""
        has_lost, self._has_lost_link = self._has_lost_link, False
        for peer_id, link in self._links.items():
            if (responses := link.maintain(now)) is not None:
                for frames in responses:
                    self.engine.receive_reply(peer_id, frames, polled_at)
                self.engine.link_lost(peer_id, now)
                has_lost = True
            elif link.has_kept:
                link.flush()
                self._watch(link)
        self._links_at = min((link.deadline for link in self._links.values()), default=math.inf)
        return has_lost

    def watch(self, opened: zmq.Socket[bytes], monitor_fd: int) -> None:
        self._poller.register(opened, zmq.POLLIN)
        # Unlike the monitor socket itself, its descriptor adds no system call to a poll.
        self._poller.register(monitor_fd, zmq.POLLIN)
        self._resting_poller.register(monitor_fd, zmq.POLLIN)

    def unwatch(self, closing: zmq.Socket[bytes], monitor_fd: int) -> None:
        self._poller.unregister(closing)
        self._poller.unregister(monitor_fd)
        self._resting_poller.unregister(monitor_fd)

    def _drain_router(self) -> bool:
        """Pass in what has arrived on the ROUTER socket. Return whether a turn has something to do."""
        engine, access, malformed = self.engine, self._access, self.engine.malformed
        # The intake of a leader takes updates by itself.
        has_work = engine.raft.is_leader
        allows = None if access is None else access.allows
        while True:
            now, wall_seconds = time.monotonic(), time.time()
            intake = engine.open_intake(now, wall_seconds)
            others = intake.drain(self._router, _DRAIN_MAX, self._message_size_max, allows)
            for identity, descriptor in intake.newcomers:
                trust(descriptor, identity)
            if self._must_look and not cast(int, self._router.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
                self._must_look = False
                cut_endless(engine.dropped)
                intake.forget_connections()
            for frames, entries in others:
                if malformed and malformed[frames[0]] >= _MALFORMED_MAX:
                    engine.dropped["flood"] += 1
                    continue
                has_work = engine.receive_other(frames, entries, now) or has_work
                if malformed and malformed[frames[0]] >= _MALFORMED_MAX:
                    # That slows down the sender.
                    cut_client(frames[0])
            if access is not None:
                for key, count, frames in intake.denied:
                    has_work = True
                    engine.deny(frames, access.explain(key, frames[2], count))
            if intake.flood_count:
                engine.dropped["flood"] += intake.flood_count
                if not is_trusted(intake.flood_source):
                    cut(intake.flood_source)
            if not intake.is_skipping:
                return has_work
            # Only an attacker sends messages with so many frames.
            cut(source_of(self._router.recv(copy=False)))
            # The leader's heartbeats wait behind this message, so a follower reads on: a turn now could start an
            # election. A leader has to send its own heartbeats.
            if engine.raft.is_leader:
                return True

    def _memory_has_grown(self) -> None:
        """Look for clients that send a message without an end. Called in another thread."""
        self._must_look = True
        self.wake(_NO_TURN)

    def send(self, actions: list[LinkAction]) -> None:
        for action in actions:
            link = self._links.get(action.peer_id)
            if link is None:
                continue
            if action.message is None:
                link.reset(time.monotonic())
                self._links_at = -math.inf
            elif not link.send(*action.message, keep=action.keep) and link.has_kept:
                self._watch(link)

    def _watch(self, link: ZmqRpcSocket) -> None:
        """Poll a link for writing as long as it holds back a message."""
        self._poller.register(link.socket, zmq.POLLIN | zmq.POLLOUT if link.has_kept else zmq.POLLIN)

    def reply(self, replies: ReplyQueue) -> None:
        """Send replies, also those of the state machine."""
        if self._messages:
            replies.extend(self._messages)
            self._messages.clear()
        if len(replies):
            replies.flush(self._router, partial(send_tracked, self.engine.unread))

    def _on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        """Pass a message to the state machine, unless it asks for the status.

        Exceptions do not stop the peer, because anybody who knows the secret can send such messages.
        """
        if message_type == PEER_STATUS:
            try:
                self.send_soon(route, Protocols.PEER_STATUS.encode_response(self.status()))
            except Exception as error:
                raise RemoteProtocolError(f"the status is not available: {error!r}") from error
            return
        try:
            if self._publisher is not None and message_type == REQUEST_BROADCAST_URL:
                self._publisher.on_message(route, message_type, frames)
            else:
                self._state_machine.on_message(route, message_type, frames)
        except ZmqRaftError:
            raise
        except Exception as error:
            logger.warning("%s: the state machine failed on a message %r", self._peer.id, message_type, exc_info=error)
            raise RemoteProtocolError(f"the state machine failed on a message: {error!r}") from error

    def status(self) -> dict[str, Any]:
        """Return the status of the engine, and what only its host knows."""
        if (now := time.monotonic()) >= self._count_at:
            self._count_at = now + _COUNT_INTERVAL
            self._connections = dict(connected_hosts(self.engine.dropped))
        disk_free = None
        # A log that is not on a disk has no directory.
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
            "authorizedKeys": None if self._access is None else self._access.digest(),
            "connections": self._connections,
            "links": {peer_id: link.status(now) for peer_id, link in self._links.items()},
            "applySeconds": self._applier.seconds.to_value(),
            **self._guarded.status(),
        }

    # --- entries ----------------------------------------------------------------------------------------------------

    def sync(self, sync: BackgroundSync) -> None:
        def done() -> None:
            now = time.monotonic()
            self.engine.counters.sync_seconds.add(now - sync.began)
            self.engine.writer.finish_sync(sync, now)

        self._syncing.submit(sync.run, lambda: self.call_soon(done), self._fail_soon)

    def _fail_soon(self, error: BaseException) -> None:
        """Raise an exception in the peer's thread, which ends the peer."""

        def fail() -> None:
            raise error

        self.call_soon(fail)

    @property
    def has_capacity(self) -> bool:
        return self._applier.has_capacity

    def apply(self, batch: EntryBatch, term: int) -> None:
        if self._publisher is not None:
            self._unpublished.append(batch)
        self._applier.submit(batch, term)

    def _applied(self, index: int) -> None:
        self.engine.applied(index)
        if self._publisher is not None:
            self._publish(self._publisher, index)

    def _applied_elsewhere(self, index: int) -> None:
        """Note what the state machine has applied in its own thread.

        If that is everything, there may be no need for a turn: see `Engine.has_client_work`.
        """
        self._calls.append(lambda: self._applied(index))
        self.wake(_TURN if index < self.engine.raft.commit_index else _NO_TURN)

    def _publish(self, publisher: BroadcastStateMachine, index: int) -> None:
        """Publish the entries up to ``index``, if this peer leads."""
        while self._unpublished and self._unpublished[0].last_index <= index:
            batch = self._unpublished.popleft()
            if batch.last_index > self._published_index:
                new = batch.slice(self._published_index + 1, batch.last_index)
                publisher.apply_entries(new, self.engine.raft.current_term)
        publisher.skip(index)

    def _state_machine_failed(self, error: BaseException) -> None:
        if not isinstance(error, PeerFailedError):
            failure = PeerFailedError(f"the state machine failed to apply entries: {error!r}")
            failure.__cause__ = error
            error = failure
        self._fail_soon(error)

    def restore(self, snapshot: SnapshotBase) -> None:
        self._applier.restore(snapshot)
        self.compactor.snapshot_installed()
        self._peer.emit("snapshot", snapshot.index)

    # --- everything else --------------------------------------------------------------------------------------------

    def changed(self, changes: Changes) -> None:
        """Tell everybody who wants to know, and keep one DEALER socket to each other peer."""
        raft = self.engine.raft
        self._tick_at = -math.inf
        if changes.leader or changes.configuration or changes.links:
            self.local_updates.cluster_changed(raft.known_leader_id, self._settings.link_urls(self.engine.known_urls))
        if changes.leader:
            self._peer.emit("leader", raft.known_leader_id, raft.reason)
        if changes.links or changes.role:
            self._match_links()
        if changes.configuration or changes.links:
            self._follow_members()
        if changes.configuration:
            self._peer.emit("config", raft.configuration)
        if changes.role:
            self._state_machine.role_changed(raft.role.value, raft.current_term)
            if self._publisher is not None:
                self._publisher.role_changed(raft.role.value, raft.current_term)
            self._peer.emit("state", raft.role.value, raft.current_term)

    def _follow_members(self) -> None:
        """Admit the keys of all members, and that of this peer unless the cluster knows that it was replaced."""
        if self._access is not None:
            keys, members = self._access.keys, {*self.engine.members(time.monotonic())}
            is_member = any(peer_id == self._settings.id for peer_id, _ in members)
            keys.members = self._settings.keys_of(members) | (set() if is_member else {keys.public})
            keys.learners = self._settings.keys_of(self.engine.learners(time.monotonic()).items())
            self._access.follow_members()
            moved, configuration = self._settings.moved_urls, self.engine.raft.configuration
            if moved and not configuration.is_joint:
                # What the cluster knows by now is no longer replaced, because a member may move back.
                for old in [old for old, new in moved.items() if new in configuration.urls.values()]:
                    del moved[old]

    def _match_links(self) -> None:
        urls, reads_log = self._settings.link_urls(self.engine.link_urls), self.engine.raft.role is Role.LEARNER
        for peer_id, link in list(self._links.items()):
            if (urls.get(peer_id), reads_log) != (link.url, link.reads_log):
                link.close()
                del self._links[peer_id]
                if peer_id in urls:
                    self.engine.link_lost(peer_id, time.monotonic())
                    self._has_lost_link = True
        for peer_id, url in urls.items():
            if peer_id not in self._links:
                self._links[peer_id] = ZmqRpcSocket(
                    self._context,
                    url,
                    routing_id=functools.partial(self.engine.routing_id, peer_id),
                    keys=self._settings.keys,
                    reads_log=reads_log,
                    watcher=self,
                )
                self._links_at = -math.inf

    def tick(self, now: float) -> float:
        log, last_index = self.engine.log, self.engine.log.last_index
        self._io_threads.iteration_finished(last_index - self._turned_index)
        self._turned_index = last_index
        if log.needs_preparation and not self._is_preparing:
            self._is_preparing = True
            # Errors need no handling here: the next append fails in the same way.
            self._preparing.submit(log.prepare, self._prepared, lambda error: self._prepared())
        if now < self._tick_at:
            return self._tick_at
        self._tick_at = now + _TICK_INTERVAL
        self.prune_index = log.prune_index
        if now >= self._limit_connections_at:
            self._is_flooded = limit_connections()
            self._limit_connections_at = now + (_FLOOD_INTERVAL if self._is_flooded else _CONNECTIONS_INTERVAL)
        if now >= self._cut_stalled_at:
            self._cut_stalled_at = now + _CONNECTIONS_INTERVAL
            self.engine.malformed.clear()
            if self.engine.unread.is_full:
                cut_stalled()
        if self._doorkeeper is not None and now >= self._check_keys_at:
            self._check_keys_at = now + _KEYS_INTERVAL
            self._doorkeeper.check()
            self._follow_members()
            if self._doorkeeper.refused:
                self.engine.dropped["refused connection"] = self._doorkeeper.refused
        self.transfers.tick(now)
        deadlines = [self._state_machine.tick(now), self._publisher.tick(now) if self._publisher is not None else None]
        deadline = min(
            [
                self.compactor.tick(now),
                self._limit_connections_at if self._is_flooded else now + _IDLE_INTERVAL,
                *(deadline for deadline in deadlines if deadline is not None),
            ]
        )
        self._tick_at = min(self._tick_at, deadline)
        return deadline

    def _prepared(self) -> None:
        self._is_preparing = False

    # --- for the compactor (`CompactionHost`) -----------------------------------------------------------------------

    def take_view(self, on_view: ViewHandler) -> None:
        self._applier.take_view(lambda index, view: self.call_soon(lambda: on_view(index, view)))

    def in_background(
        self,
        work: Callable[[], _Result],
        on_done: Callable[[_Result], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        results: list[_Result] = []
        self._compacting.submit(
            lambda: results.append(work()),
            lambda: self.call_soon(lambda: on_done(results[0])),
            lambda error: self.call_soon(lambda: on_error(error)),
        )

    def compacted(self, index: int) -> None:
        self._peer.emit("compact", index)
