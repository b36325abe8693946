"""The host: one peer's event loop, which connects the engine to the state machine, the compactor and the application.

The host does no I/O and starts no threads. It gets both from a `Platform`, so a real peer and the simulator run the
same host. It knows one kind of state machine, `HostedMachine`; a `StateMachineBase` is adapted to that.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, Literal, NoReturn, Protocol, TypeVar

from zmqraft.api import LogBase, PersistenceBase, SnapshotBase, StateMachineBase
from zmqraft.errors import ConfigurationError, PeerFailedError, RemoteProtocolError, StorageError, ZmqRaftError, shown
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.keys import Caller
from zmqraft.protocol.request_id import request_id_to_base64
from zmqraft.server.config.settings import Limits, Settings
from zmqraft.server.engine.clients.commit_loop import ReplyQueue
from zmqraft.server.engine.engine import Changes, Engine
from zmqraft.server.engine.leadership_transfer import TransferRequests
from zmqraft.server.engine.log_writer import BackgroundSync
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.status import SECONDS, Histogram
from zmqraft.server.runtime.compaction import CapturedState, Compactor
from zmqraft.server.runtime.local_updates import InternalClient, LocalUpdates

logger = logging.getLogger(__name__)

#: Maximum number of jobs in the applier thread. The peer then stops submitting entries, but keeps replicating.
_APPLIER_JOBS_MAX = 16
#: Minimum delay of an iteration, in seconds, that counts as a stall of the application, the disk or the machine.
_STALL_THRESHOLD = 0.05
#: Seconds between maintenance runs on a busy peer, and on an idle one. The long interval saves wake-ups.
_BUSY_INTERVAL, _IDLE_INTERVAL = 0.05, 1.0
#: Seconds that a closing leader waits for the leadership transfer.
_TRANSFER_TIMEOUT = 1.0

#: The address of a reply: the client's routing id, and the message id.
Route = tuple[bytes, bytes]
#: The threads that a host has besides the peer's own.
ThreadName = Literal["applier", "preallocation", "sync", "compaction"]
_Result = TypeVar("_Result")


class Platform(Protocol):
    """The clocks, sockets and threads of a host, which the simulator replaces. Times are in seconds."""

    random: Random
    #: A random id of this process, by which other peers detect two processes with the same data.
    run_id: bytes

    def now(self) -> float:
        """Return the monotonic time."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def in_peer_thread(self) -> bool:
        """Return whether the caller runs in the thread of the loop."""

    def submit(
        self,
        thread: ThreadName,
        work: Callable[[], _Result],
        on_done: Callable[[_Result], object],
        on_error: Callable[[BaseException], object],
    ) -> None:
        """Run ``work`` and then one of the callbacks in a background thread, after that thread's earlier work."""

    def wake(self, iterate: bool = True) -> None:
        """Make `receive` call `Host.on_wake` and return. Thread-safe."""

    def receive(self, deadline: float) -> bool:
        """Wait for messages until ``deadline``, and pass them to the engine. Return whether an iteration is needed."""

    def send(self, actions: list[LinkAction]) -> None:
        """Send messages to other peers, and reset links."""

    def reply(self, replies: ReplyQueue) -> None:
        """Send replies to clients and other peers."""

    def connect(self, peers: list[tuple[str, str]]) -> InternalClient:
        """Return a client of this cluster, which asks the ``(id, url)`` pairs for the leader. Thread-safe."""

    def emit(self, event: str, *values: Any) -> object:
        """Report one of the events of `ZmqRaft` to the application."""

    def on_changes(self, changes: Changes) -> None:
        """Update the links and the keys. Called before any message is sent to a new peer."""

    def on_applied(self, index: int, batch: EntryBatch | None) -> None:
        """Publish the progress of the state machine. Without a batch, it has restored a snapshot."""

    def on_message(self, route: Route, message_type: bytes) -> bool:
        """Respond to a message if it is about the platform. Return whether it was."""

    def maintain(self, now: float) -> float:
        """Run periodic work, and return the deadline for the next call, or math.inf."""


class HostedMachine(ABC):
    """A state machine as the host sees it. `StateMachineBase` describes the methods that have the same name there.

    `apply_entries`, `snapshot` and `restore` never overlap, and may run in the applier thread. `check_log`,
    `on_deferred_snapshot` and the first `restore` precede `start`. All other methods run in the peer's thread.
    """

    #: Whether this is the only writer of its log. Its entries are valid only after those from which they were computed,
    #: so it appends them with `Engine.append_local`, and the peer refuses all other updates. See docs/protocol.md,
    #: "Exclusive state machines".
    is_exclusive = True
    #: Batches up to this many bytes are applied in the peer's thread if the applier thread is idle. Snapshots count as
    #: infinitely large.
    inline_size_max: float = 0
    #: The number of messages that a leader reads per iteration, so that a flood cannot delay heartbeats.
    message_count_max = 4096

    @property
    def last_applied(self) -> int:
        """The index of the last entry that the state includes."""
        return 0

    def check_log(self, log: LogBase) -> None:
        """Raise ConfigurationError if the log holds data that this state machine cannot use."""

    def on_deferred_snapshot(self, snapshot: SnapshotBase) -> bool:
        """Optionally restore a snapshot that has not replaced its entries yet. Return False if it is unusable."""
        return True

    @abstractmethod
    def start(self, host: Host) -> None:
        """Initialize the state machine before the loop runs."""

    @abstractmethod
    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        """Apply committed entries, and return their results, if any."""

    @abstractmethod
    def snapshot(self) -> CapturedState:
        """Capture the state after the last applied entry."""

    @abstractmethod
    def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the state with a snapshot."""

    def wants_snapshot(self) -> bool:
        """Return whether a snapshot is due, regardless of the thresholds. Not called while a snapshot is deferred."""
        return False

    def retention_reason(self, index: int) -> str | None:
        """Return why the log must not be compacted up to ``index`` yet, or None. A forced compaction ignores it."""
        return None

    def on_message(self, route: Route, message_type: bytes, frames: Sequence[bytes]) -> None:
        """Handle a client message of an application-defined type."""

    def on_request(self, route: Route, message_type: bytes, frames: Sequence[bytes], caller: Caller) -> bool | None:
        """Handle a message of `constants.OBJECT_TYPES`, if `is_exclusive`. There are one or two ``frames``.

        Returns:
            True if the request was only handed to another thread. The peer then skips its iteration and `tick`, which
            would compete with that thread for the GIL.
        """
        return None

    def on_changes(self, changes: Changes) -> None:
        """Handle a change of the role, the term, the known leader, the configuration or the links."""

    def tick(self, now: float) -> float | None:
        """Run due work at the end of every iteration, and return the next deadline, if any."""
        return None

    def status(self) -> Mapping[str, Any]:
        """Return fields for the peer's status."""
        return {}

    def close(self) -> None:
        """Release resources after the peer has stopped."""


class _Adapter(HostedMachine):
    """Fits an application's `StateMachineBase` to the host."""

    is_exclusive = False

    def __init__(self, machine: StateMachineBase) -> None:
        self._machine = machine
        self.inline_size_max = math.inf if machine.inline else 0

    @property
    def last_applied(self) -> int:
        return self._machine.last_applied

    def start(self, host: Host) -> None:
        self._raft = host.engine.raft
        self._machine.start(host)

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        results = self._machine.apply_entries(entries, term)
        if results is not None and len(results) != len(entries):
            raise ValueError(f"the state machine returned {len(results)} results for {len(entries)} entries")
        return results

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        return self._machine.snapshot()

    def restore(self, snapshot: SnapshotBase) -> None:
        self._machine.restore(snapshot)

    def on_message(self, route: Route, message_type: bytes, frames: Sequence[bytes]) -> None:
        self._machine.on_message(route, message_type, frames)

    def on_changes(self, changes: Changes) -> None:
        if changes.role:
            self._machine.on_role_change(self._raft.role.value, self._raft.current_term)

    def tick(self, now: float) -> float | None:
        return self._machine.tick(now)

    def status(self) -> Mapping[str, Any]:
        return self._machine.status()


class Host:
    """Runs one peer. It is also the `PeerHandle` of its state machine.

    Call `start`, and then run iterations. An iteration is a call of `begin` and, if that returns True, of `finish`. It
    is split so that the simulator can advance time in between, to model a slow disk.

    Other threads may use only `call_soon`, `send`, `fail`, `local_updates`, and the ``request`` methods of `compactor`
    and `transfers`, which need a `Platform.wake`. The caller closes the log, the persistence and the state machine.

    Raises:
        ConfigurationError: The stored data does not match the settings or the state machine.
        CorruptionError: The stored data is inconsistent.
    """

    def __init__(
        self,
        settings: Settings,
        log: LogBase,
        persistence: PersistenceBase,
        state_machine: HostedMachine | StateMachineBase,
        platform: Platform,
        limits: Limits | None = None,
    ) -> None:
        self.settings, self.id, self.secret = settings, settings.id, settings.secret
        self.now, self.wall_seconds, self.in_peer_thread = platform.now, platform.wall_seconds, platform.in_peer_thread
        self._platform = platform
        self.machine = machine = state_machine if isinstance(state_machine, HostedMachine) else _Adapter(state_machine)
        machine.check_log(log)
        check_data(settings, log, persistence, is_exclusive=machine.is_exclusive)
        deferred = self._find_deferred(log)
        if machine.last_applied < log.snapshot.index:
            machine.restore(log.snapshot)
        self.engine = engine = Engine(
            settings,
            log,
            persistence,
            last_applied=max(machine.last_applied, log.snapshot.index),
            now=platform.now(),
            random=platform.random,
            run_id=platform.run_id,
            on_message=self._on_message,
            on_request=self._on_message if machine.is_exclusive else None,
            limits=limits,
        )
        self.compactor = Compactor(engine, self, deferred, machine.wants_snapshot, machine.retention_reason)
        self.transfers = TransferRequests(engine.raft, engine.transfer)
        self.local_updates = LocalUpdates(settings, engine.last_applied, platform.connect)
        #: The deadline for the next iteration if no message arrives first.
        self.deadline = -math.inf
        #: A copy for other threads, which must not read the request index concurrently.
        self.prune_index = log.prune_index
        self._calls: deque[Callable[[], object]] = deque()
        # Unsent replies from the state machine.
        self._messages: list[list[bytes]] = []
        # The jobs of the applier thread whose outcome has not reached the peer's thread yet.
        self._applier_jobs = 0
        self._has_applier_failed = self._is_preallocating = False
        self._apply_seconds = Histogram(SECONDS)
        # When the current iteration began, and the deadlines of `_tick` and `_maintain`.
        self._started_at = self._tick_at = self._maintain_at = -math.inf
        self._stop_deadline: float | None = None

    def _find_deferred(self, log: LogBase) -> SnapshotBase | None:
        """Return the snapshot whose compaction was deferred before the restart, if it is usable.

        The log still has every entry after its own snapshot, so nothing depends on the deferred one.
        """
        try:
            deferred = log.find_snapshot()
            # With the same term, the log has the same entries up to there (Log Matching Property).
            if deferred is not None and log.term_at(deferred.index) == deferred.term:
                return deferred if self.machine.on_deferred_snapshot(deferred) else None
        except StorageError as error:
            logger.warning("%s: replaying the log, because its newest snapshot is unreadable: %s", self.id, error)
        return None

    def start(self) -> None:
        """Start the state machine."""
        self.machine.start(self)

    def may_stop(self) -> bool:
        """Return whether the loop may end. A leader first transfers leadership, to avoid an election timeout."""
        engine, now = self.engine, self.now()
        if self._stop_deadline is None:
            self._stop_deadline = now + _TRANSFER_TIMEOUT
            if len(engine.raft.configuration.peers) > 1:
                engine.transfer.begin(None, now, f"{self.id} is shutting down", force=True)
        return not engine.transfer.in_progress or now >= self._stop_deadline

    def close(self, error: BaseException | None) -> None:
        """Fail all pending requests after the loop has ended. ``error`` is what has stopped the peer, if anything."""
        self.compactor.close()
        self._calls.clear()  # They may hold a snapshot's file.
        self.transfers.close()
        self.local_updates.close(error)

    def status(self) -> dict[str, Any]:
        """Return the status of the engine and the state machine."""
        seconds = self._apply_seconds.to_value()
        return {**self.engine.status(self.now()), "applySeconds": seconds, **self.machine.status()}

    # --- the loop -----------------------------------------------------------------------------------------------------

    def begin(self) -> bool:
        """Receive messages, and begin an iteration if necessary. Return whether an iteration has begun."""
        engine, platform = self.engine, self._platform
        has_work = platform.receive(self.deadline) or engine.needs_iteration
        self._started_at = now = platform.now()
        is_due = now >= self.deadline
        if is_due and not has_work and now < min(self._tick_at, self.deadline + _STALL_THRESHOLD):
            heartbeats = engine.take_heartbeats(now)
            if heartbeats is not None:
                platform.send(heartbeats)
                is_due = False
        if not has_work and not is_due:
            if engine.has_replies:
                self._reply(engine.take_heartbeat_replies())
            self.deadline = min(engine.next_deadline(now), self._tick_at)
            return False
        if now > self.deadline + _STALL_THRESHOLD:
            engine.raft.record_stall(now)
        if actions := engine.begin_iteration(now, platform.wall_seconds()):
            platform.send(actions)
        return True

    def finish(self) -> None:
        """Write and sync, then reply, apply committed entries, and send messages to other peers."""
        engine, platform, raft = self.engine, self._platform, self.engine.raft
        synced_index, sync_start = raft.synced_index, platform.now()
        if sync_start > self._started_at + _STALL_THRESHOLD and not raft.is_leader:
            # The delay probably came from persisting the vote. Allow for it before a candidate requests votes.
            raft.record_write(sync_start - self._started_at, sync_start)
        actions = engine.finish_iteration(sync_start)
        sync_end = platform.now()
        if (sync := engine.writer.take_sync()) is not None:
            platform.submit("sync", sync.run, lambda _: self.call_soon(partial(self._on_synced, sync)), self.fail)
        # Replies go first, because leaders and clients are waiting for them. The rest is mostly commit notices.
        self._reply(engine.take_replies())
        if self._apply_committed():
            self._reply(engine.take_replies())
        if raft.synced_index > synced_index:
            engine.counters.sync_seconds.add(sync_end - sync_start)
            raft.record_write(sync_end - self._started_at, sync_end)
        engine.counters.record_commit(raft.commit_index, sync_end)
        if (changes := engine.take_changes()) is not None:
            self._on_changes(changes, sync_end)
        if actions:
            platform.send(actions)
        now = platform.now()
        self._tick_at = self._tick(now)
        self.deadline = min(engine.next_deadline(now), self._tick_at)

    def _on_synced(self, sync: BackgroundSync) -> None:
        now = self.now()
        self.engine.counters.sync_seconds.add(now - sync.started_at)
        self.engine.writer.finish_sync(sync, now)

    def _on_changes(self, changes: Changes, now: float) -> None:
        """Propagate changes to the platform, the state machine and the application."""
        engine, platform, raft = self.engine, self._platform, self.engine.raft
        leader_id, term, reason = raft.known_leader_id, raft.current_term, raft.leader_change_reason
        self._maintain_at = -math.inf
        # A learner's leader hint has no term.
        if changes.leader and leader_id == raft.leader_id:
            engine.counters.record_leader_change(leader_id, term, reason, now, platform.wall_seconds())
            extra = {"event": "leader", "leader": leader_id, "term": term, "reason": reason}
            news = "no leader" if leader_id is None else f"{leader_id} is the leader"
            logger.info("%s: %s in term %d: %s", self.id, news, term, reason, extra=extra)
        if changes.leader or changes.configuration or changes.links:
            self.local_updates.on_cluster_change(leader_id, self.settings.link_urls(engine.known_urls))
        platform.on_changes(changes)
        self.machine.on_changes(changes)
        if changes.leader:
            platform.emit("leader", leader_id, reason)
        if changes.configuration:
            platform.emit("config", raft.configuration)
        if changes.role:
            platform.emit("state", raft.role.value, term)

    def _tick(self, now: float) -> float:
        """Run the work that ends an iteration, and return the deadline for the next call."""
        log = self.engine.log
        if log.needs_preallocation and not self._is_preallocating:
            self._is_preallocating = True
            # An error can be ignored here, because the next append raises it too.
            self._platform.submit("preallocation", log.preallocate, self._on_preallocated, self._on_preallocated)
        deadline = self._maintain_at if now < self._maintain_at else self._maintain(now)
        if (due := self.machine.tick(now)) is not None and due < deadline:
            deadline = due
        if self._messages:
            self._send_messages()
        return deadline

    def _on_preallocated(self, _: object) -> None:
        self._is_preallocating = False

    def _maintain(self, now: float) -> float:
        """Run the periodic work, and return the deadline for the next run."""
        self.prune_index = self.engine.log.prune_index
        self.transfers.tick(now)
        deadline = min(self._platform.maintain(now), self.compactor.tick(now), now + _IDLE_INTERVAL)
        self._maintain_at = min(now + _BUSY_INTERVAL, deadline)
        return deadline

    # --- calls from other threads -------------------------------------------------------------------------------------

    def call_soon(self, callback: Callable[[], object], *, iterate: bool = True) -> None:
        """Schedule ``callback`` in the peer's thread. It is dropped if the peer stops first.

        Without ``iterate``, an iteration follows only if the callback sends a reply or sets `Engine.needs_iteration`.
        """
        self._calls.append(callback)
        self._platform.wake(iterate)

    def fail(self, error: BaseException) -> None:
        """Stop the peer by raising an exception in its thread."""
        self.call_soon(partial(_raise, error))

    def on_wake(self, iterate: bool) -> bool:
        """Run the scheduled callbacks. Return whether an iteration is needed."""
        if iterate:
            self._maintain_at = -math.inf
        for _ in range(len(self._calls)):
            self._calls.popleft()()
        return iterate or self.engine.has_client_work or len(self._messages) > 0

    # --- messages -----------------------------------------------------------------------------------------------------

    def send(self, route: Route, frames: Sequence[bytes]) -> None:
        """Reply to a message that the state machine has received. In the peer's thread, this needs no wake-up."""
        message = [*route, *frames]
        self.engine.unread.add_pending(route[0], sum(map(len, frames)))
        if self.in_peer_thread():
            self._messages.append(message)
        else:
            self.call_soon(lambda: self._messages.append(message))

    def _reply(self, replies: ReplyQueue) -> None:
        """Send the replies of the engine and the state machine."""
        if len(replies):
            self._platform.reply(replies)
        if self._messages:
            self._send_messages()

    def _send_messages(self) -> None:
        replies = ReplyQueue()
        replies.extend(self._messages)
        self._messages.clear()
        self._platform.reply(replies)

    def _on_message(
        self, route: Route, message_type: bytes, frames: Sequence[bytes], caller: Caller | None = None
    ) -> bool | None:
        """Pass on a message that the engine does not handle. Only object requests have a ``caller``.

        Unexpected exceptions do not stop the peer, because any client with the secret could trigger them.

        Returns:
            The result of `HostedMachine.on_request`, or None.

        Raises:
            RemoteProtocolError: The message must be dropped.
            ZmqRaftError: The state machine raised it, to stop the peer.
        """
        try:
            if caller is not None:
                return self.machine.on_request(route, message_type, frames, caller)
            if not self._platform.on_message(route, message_type):
                self.machine.on_message(route, message_type, frames)
        except ZmqRaftError:
            raise
        except Exception as error:
            logger.warning("%s: the state machine failed on a message %r", self.id, message_type, exc_info=error)
            raise RemoteProtocolError(f"the state machine failed on a message: {error!r}") from error
        return None

    # --- the applier --------------------------------------------------------------------------------------------------

    def _apply_committed(self) -> bool:
        """Pass an installed snapshot and committed entries to the state machine. Return whether there were any."""
        engine, raft, has_applied = self.engine, self.engine.raft, False
        if (snapshot := engine.take_restore()) is not None:
            self._run_applier(math.inf, partial(self._restore, snapshot), self._on_applied, snapshot.index, None)
            self.compactor.on_snapshot_installed()
            self._platform.emit("snapshot", snapshot.index)
            has_applied = True
        while engine.submitted_index < raft.commit_index and self._applier_jobs < _APPLIER_JOBS_MAX:
            if (batch := engine.take_committed(engine.limits.apply_size_max)) is None:
                break
            apply = partial(self._apply, batch, raft.current_term)
            self._run_applier(batch.size, apply, self._on_applied, batch.last_index, batch)
            has_applied = True
        return has_applied

    def _run_applier(self, size: float, job: Callable[[], None], on_done: Callable[..., None], *values: Any) -> None:
        """Run a job on the state machine, and then ``on_done(*values)`` in the peer's thread.

        Jobs run in order, and none runs after a failure.
        """
        if not self._applier_jobs and size <= self.machine.inline_size_max:
            job()
            on_done(*values)
            return

        def run() -> None:
            if not self._has_applier_failed:
                job()
                # A follower that has caught up usually needs no iteration; see `Engine.has_client_work`.
                self.call_soon(finish, iterate=self.local_updates.last_applied < self.engine.raft.commit_index)

        def finish() -> None:
            self._applier_jobs -= 1
            on_done(*values)

        self._applier_jobs += 1
        self._platform.submit("applier", run, lambda _: None, self._on_applier_error)

    def _on_applier_error(self, error: BaseException) -> None:
        self._has_applier_failed = True
        if not isinstance(error, (PeerFailedError, StorageError)):
            cause, error = error, PeerFailedError(f"the state machine failed: {error!r}")
            error.__cause__ = cause
        self.fail(error)

    def _apply(self, batch: EntryBatch, term: int) -> None:
        started_at = self.now()
        try:
            results = self.machine.apply_entries(batch, term)
        except StorageError:
            raise
        except Exception as error:
            raise PeerFailedError(_explain_failure(error, batch)) from error
        self._apply_seconds.add(self.now() - started_at)
        self.local_updates.on_apply(batch, results)

    def _restore(self, snapshot: SnapshotBase) -> None:
        if self.machine.last_applied < snapshot.index:
            self.machine.restore(snapshot)
        self.local_updates.on_restore(snapshot.index)

    def _on_applied(self, index: int, batch: EntryBatch | None) -> None:
        self.engine.on_apply(index)
        self._platform.on_applied(index, batch)

    # --- `CompactionHost` ---------------------------------------------------------------------------------------------

    def capture_snapshot(self, on_captured: Callable[[int, CapturedState | Exception], None]) -> None:
        """See `CompactionHost.capture_snapshot`."""

        def capture() -> None:
            state: CapturedState | Exception
            try:
                state = self.machine.snapshot()
            except Exception as error:
                state = error
            self.call_soon(partial(on_captured, self.local_updates.last_applied, state))

        self._run_applier(math.inf, capture, lambda: None)

    def in_background(
        self, work: Callable[[], _Result], on_done: Callable[[_Result], None], on_error: Callable[[BaseException], None]
    ) -> None:
        """See `CompactionHost.in_background`."""
        self._platform.submit(
            "compaction",
            work,
            lambda result: self.call_soon(partial(on_done, result)),
            lambda error: self.call_soon(partial(on_error, error)),
        )

    def on_compacted(self, index: int) -> None:
        """See `CompactionHost.on_compacted`."""
        self._platform.emit("compact", index)


def _raise(error: BaseException) -> NoReturn:
    raise error


def check_data(settings: Settings, log: LogBase, persistence: PersistenceBase, *, is_exclusive: bool) -> None:
    """Check that a state machine may use a peer's data. Call this before it sees the snapshot or any entry.

    Raises:
        ConfigurationError: The log was written with the other kind of state machine.
    """
    if log.last_index == 0 or AdmissionRecord.decode(persistence.admission).is_exclusive == is_exclusive:
        return
    directory = settings.data.directory
    if is_exclusive:
        raise ConfigurationError(
            f"{directory} holds the log of a cluster without replicated objects; start the peer without objects, or "
            "use an empty data directory"
        )
    raise ConfigurationError(
        f"{directory} holds replicated objects, which another state machine would corrupt; start the peer with its "
        "objects (zmqraft run --object), or use an empty data directory"
    )


def _explain_failure(error: Exception, batch: EntryBatch) -> str:
    """Describe an exception that the state machine has raised on a batch."""
    if len(batch) > 1:
        return (
            f"the state machine failed on the entries {batch.first_index} to {batch.last_index}: {shown(error)}. To "
            "identify the entry, restart the peer with the environment variable ZMQRAFT_APPLY_SINGLY=1"
        )
    entry = batch.entry(0)
    return (
        f"the state machine failed on entry {entry.index} (type {entry.type.name}, request id "
        f"{request_id_to_base64(entry.request_id)}): {shown(error)}. If this recurs, fix the state machine"
    )
