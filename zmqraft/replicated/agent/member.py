"""The state machine that the Raft peer of a voting member drives.

It has three duties:

1. It applies committed entries to the `LocalCopy`, and takes and restores its snapshots. If that copy fails, the log
   keeps delivering entries. `Agent` then *repairs* the local copy with a copy of the leader's state, which may be
   behind or ahead of the local log.
2. It creates a `Leader` when this peer can lead, and closes it when the term ends.
3. It passes requests to that leader, redirects them to another one, or *holds* them (keeps them waiting) during
   an election.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from zmqraft._logging import get_logger
from zmqraft.api import LogBase, SnapshotBase
from zmqraft.config.settings import ObjectLimits
from zmqraft.errors import (
    ConfigurationError,
    CorruptionError,
    NotSupportedError,
    PeerFailedError,
    RemoteProtocolError,
    ReplicaFailedError,
)
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import compatibility, manifests
from zmqraft.replicated.agent import jobs
from zmqraft.replicated.agent.history import History
from zmqraft.replicated.agent.restore import RESTORED, explain_split
from zmqraft.replicated.caller.session import Routing
from zmqraft.replicated.leader import migration, sessions
from zmqraft.replicated.leader.executor import Executor, PendingRequest
from zmqraft.replicated.leader.invoker import Invoker
from zmqraft.replicated.leader.leader import Leader
from zmqraft.replicated.leader.reads import POLL_TIMEOUT
from zmqraft.replicated.leader.round import describe_largest, state_size
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.worker import Steps, Worker
from zmqraft.replicated.local_copy import LocalCopy, State
from zmqraft.replicated.messages import (
    Commands,
    Operation,
    Position,
    Queries,
    Response,
    Status,
    decode_request,
    not_understood,
    refusal,
)
from zmqraft.replicated.store import formats, timers
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import QUEUE, SNAPSHOT_MAGIC, TABLE, SnapshotLoader, Store
from zmqraft.replicated.store.schema import Definition, Schema, read_schema
from zmqraft.server.host.host import HostedMachine
from zmqraft.server.host.interface import Changes, ClusterView, MachineHost, MachineKind, Shortage

logger = get_logger(__name__)

#: The limits for requests that wait for an election. Beyond them, callers are redirected at once.
_HELD_COUNT_MAX: Final = 4096
_HELD_SIZE_MAX: Final = 64 * 1024 * 1024
#: The bytes that each call adds to the size of a held request. So the size limit also bounds the time that the next
#: leader needs to run the held calls.
_CALL_SIZE: Final = 2048
#: Seconds between attempts of a leader with a failed local copy to transfer leadership.
_TRANSFER_INTERVAL: Final = 1.0
#: The bytes of missed entries that one iteration applies after a repair.
_MISSED_SIZE_MAX: Final = 64 * 1024
#: Seconds between checks of whether a restored cluster may serve requests.
_RESTORE_INTERVAL: Final = 0.05
#: The number of timers that the status describes in each problem state: retrying, waiting, and failed.
_TIMER_ERRORS_SHOWN: Final = 5
#: The approximate bytes that a snapshot adds to each record, for its framing and its place in the insertion order.
_RECORD_OVERHEAD: Final = 32


class _HeldRequest(NamedTuple):
    """A request that waits for the end of an election."""

    deadline: float
    request: PendingRequest
    #: The status with which the request is rejected. NOT_LEADER means that the request has never run, so this peer may
    #: serve it instead if it wins the election. With any other status, the request may have run, and is never served.
    status: Status


class Threads(Protocol):
    """The sources of concurrency, randomness and time, which the simulator and test peers replace."""

    random: Random
    #: Whether the cluster time is exactly `wall_seconds`, because a test controls it.
    is_time_frozen: bool
    #: See `Services.skip_idle_time`.
    skip_idle_time: Callable[[float], bool] | None

    def now(self) -> float:
        """Return the monotonic time."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def start_worker(self, name: str, steps: Steps[None], on_error: Callable[[BaseException], None]) -> Worker:
        """Start a `Worker`."""


class Member(HostedMachine):
    """The `HostedMachine` for replicated objects.

    ``on_change`` is called in any thread after the local copy or ``routing`` has changed.
    """

    kind = MachineKind.OBJECTS
    apply_delay = 0.008
    # Lower than the default, because a request for objects takes a hundred times as long as a plain log update.
    message_count_max = 256

    def __init__(
        self, peer_id: str, catalog: Catalog, limits: ObjectLimits, threads: Threads, on_change: Callable[[], None]
    ) -> None:
        self.local_copy = LocalCopy(peer_id, self._on_local_copy_change)
        self.manifest = manifests.encode(catalog)
        #: Where this process must send its requests. None until the peer has started.
        self.routing: Routing | None = None
        # The index of the last entry that the local log has delivered. A repaired local copy can be at another index.
        self._delivered_index = 0
        #: The stored names that this code lacks, for the status.
        self.orphans: list[str] = []
        #: Whether the code has passed the startup check against the stored data. The check is not repeated, so that
        #: later changes of the data cannot stop a process that is serving.
        self.is_verified = False
        #: Why this leader of a restored cluster serves no requests yet, or None.
        self.restore_wait: str | None = None
        #: The same as _host, but None until the peer has started.
        self.peer: MachineHost | None = None
        self._id = peer_id
        self._catalog = catalog
        self._limits = limits
        self._threads = threads
        self._on_change = on_change
        self._leader: Leader | None = None
        self._workers: list[Worker] = []
        self._held: deque[_HeldRequest] = deque()
        self._held_size = 0
        # When a leader whose local copy has failed may next try to transfer leadership.
        self._transfer_at = -math.inf
        # The attempts to transfer leadership since the local copy was last repaired.
        self._transfer_count = 0
        # The last result of `explain_split` that was logged.
        self._logged_split: str | None = None

    @property
    def last_applied(self) -> int:
        return self._delivered_index

    @property
    def has_failed(self) -> bool:
        """Whether the local copy needs a repair."""
        return self.local_copy.failure is not None

    @property
    def _can_snapshot(self) -> bool:
        """Whether the local copy is healthy, and at the index that the log has delivered. A repaired one may not be."""
        return not self.has_failed and self.local_copy.state.position.log_index == self._delivered_index

    @property
    def abandoned_threads(self) -> int:
        """The number of threads that still run an aborted command or query."""
        return sum(worker.abandoned_count for worker in self._workers)

    @property
    def executor(self) -> Executor | None:
        """The running executor, if this peer leads."""
        leader = self._leader
        return None if leader is None else leader.writes.executor

    def submit(self, operation: Operation, reply: Callable[[bytes], None]) -> None:
        """Handle a request from this process. Thread-safe."""
        request = PendingRequest(operation, self._own_caller, route=None, reply=reply, size=0)
        leader = self._leader
        # Commands and queries go straight into the leader's queues, without a detour through the peer's thread.
        is_queued = False
        if leader is not None and isinstance(operation, (Commands, Queries)):
            is_queued = leader.submit(request)
        if not is_queued:
            self._host.call_soon(partial(self._dispatch, request))

    def fail(self, error: BaseException) -> None:
        """Stop the peer. Thread-safe."""

        def raise_error() -> NoReturn:
            raise error

        self._host.call_soon(raise_error)

    def resume_from(self, state: State) -> None:
        """Repair the local copy with a copy of the leader's state. Thread-safe."""
        self.local_copy.replace(state, force=False)
        self._transfer_count = 0
        self._host.call_soon(self._apply_missed)

    def _apply_missed(self) -> None:
        """Apply the entries that the log has delivered during a repair, one batch per iteration.

        They come from the local log, because by now there may be no leader, or this peer may be the leader.
        """
        log = self._host.log
        index = self.local_copy.state.position.log_index
        last = self._delivered_index
        if self.has_failed or index >= last:
            return
        if index < log.snapshot.index:
            self.local_copy.fail("the copy from the leader is older than the local log")
        else:
            self.local_copy.apply(log.read(index + 1, last, _MISSED_SIZE_MAX))
            self._host.call_soon(self._apply_missed)

    # --- the log ------------------------------------------------------------------------------------------------------

    def check_log(self, log: LogBase) -> None:
        check_format(log, self._id)

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        # Set the index first. If a repair finishes while these entries are skipped, `_apply_missed` then applies them.
        self._delivered_index = entries.last_index
        leader = self._leader
        try:
            # A leader has already computed the store after each of its own entries.
            known_stores = {} if leader is None else leader.writes.collect_appended()
            self.local_copy.apply(entries, known_stores)
            if not self._can_snapshot:
                # The local copy has skipped these entries, so it has not checked their format. Check it here, because
                # the repair ends with a compaction that would delete entries of an unsupported format unnoticed.
                for offset in range(len(entries)):
                    formats.check(entries.payload(offset), "an entry of the log")
        except NotSupportedError as error:
            raise PeerFailedError(str(error)) from None

    def snapshot(self) -> Iterable[bytes]:
        position, store = self.local_copy.state
        if self.local_copy.failure is not None or position.log_index != self._delivered_index:
            raise ReplicaFailedError("the replica is being repaired")
        return itertools.chain([SNAPSHOT_MAGIC], store.parts())

    def restore(self, snapshot: SnapshotBase) -> None:
        self._delivered_index = snapshot.index
        try:
            state = _load(snapshot)
        except CorruptionError as error:
            self.local_copy.fail(f"cannot load the snapshot up to entry {snapshot.index}: {error}")
        except NotSupportedError as error:
            raise PeerFailedError(str(error)) from None
        else:
            self.local_copy.replace(state, force=False)

    def on_waiting_snapshot(self, snapshot: SnapshotBase) -> bool:
        """At startup, begin at a snapshot that is newer than the start of the log; see `History`."""
        _check_stored(_first_chunk(snapshot), self._id)
        try:
            state = _load(snapshot)
        except CorruptionError as error:
            logger.warning(
                "%s: replaying the log instead of the snapshot of entry %d: %s", self._id, snapshot.index, error
            )
            return False
        self._delivered_index = snapshot.index
        self.local_copy.replace(state, force=False)
        return True

    def log_fullness(self, wall_seconds: float) -> float:
        return self._history.fullness(self.local_copy.state, wall_seconds) if self._can_snapshot else 0.0

    def snapshot_size(self) -> int:
        spaces = self.local_copy.state.store.spaces.values()
        if not self._can_snapshot:
            return 0
        return sum(space.size + space.length * _RECORD_OVERHEAD for space in spaces)

    def retention_reason(self, index: int, wall_seconds: float) -> str | None:
        position, store = self.local_copy.state
        # After a repair, the local copy can be ahead of the local log.
        log_index = min(position.log_index, self._delivered_index)
        state = State(position._replace(log_index=log_index), store)
        if self._history.retains(index, state, wall_seconds):
            return f"the entries up to {index} are part of the retained history"
        return None

    # --- the peer's thread --------------------------------------------------------------------------------------------

    def start(self, host: MachineHost) -> None:
        settings = host.settings
        random = self._threads.random
        own_key = "" if settings.keys is None else settings.keys.public
        self._own_caller = Caller(own_key, self._id, KeyRole.PEER)
        self._invoker = Invoker(self._id, self._limits, self._threads.now)
        self._history = History(host.log, self._limits)
        self._services = Services(
            self._id,
            self._catalog,
            self.manifest,
            self._limits,
            self._invoker,
            random,
            self._threads.now,
            self._threads.wall_seconds,
            settings.max_log_entry_data_size,
            self._verify,
            self._threads.is_time_frozen,
            self._threads.skip_idle_time,
            starts_with_jump=not self._threads.is_time_frozen,
        )
        self._may_create_cluster = host.log.last_index == 0 and not settings.local
        self._host = host
        self.peer = host
        self._update_routing()

    def replace_code(self, catalog: Catalog) -> None:
        """Use other code in later terms. Only a test peer does this, and it starts a new term at once."""
        self.manifest = manifests.encode(catalog)
        self._catalog = catalog
        self._services = replace(self._services, catalog=catalog, manifest=self.manifest)

    def _verify(self, store: Store) -> None:
        """Run the startup check now, if this peer is elected before `Agent` has run it."""
        if not self.is_verified:
            compatibility.check(self._catalog, store).verify()
            self.is_verified = True

    def close(self) -> None:
        if self._leader is not None:
            self._leader.close()
        # Abort any running command or query now, as if its deadline had passed, because no later tick will do that.
        for worker in self._workers:
            worker.check(sys.float_info.max)

    def on_request(
        self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes], caller: Caller
    ) -> None:
        try:
            operation = decode_request(message_type, frames)
        except RemoteProtocolError as error:
            self._host.count_dropped("malformed message")
            self._host.send(route, [Response(Status.REFUSED, not_understood(error)).encode()])
            return
        size = sum(map(len, frames))
        if isinstance(operation, (Commands, Queries)):
            size += len(operation.calls) * _CALL_SIZE

        def reply(frame: bytes) -> None:
            self._host.send(route, [frame])

        self._dispatch(PendingRequest(operation, caller, route, reply, size))

    def on_refusal(self, shortage: Shortage | None) -> None:
        if self._leader is not None:
            self._leader.writes.on_refusal(shortage)

    def on_changes(self, changes: Changes) -> None:
        self._update_routing()

    def _update_routing(self) -> None:
        cluster = self._host.cluster()
        link_urls = self._host.survey(self._threads.now()).link_urls
        urls = {peer_id: url for peer_id, url in link_urls.items() if peer_id != self._id}
        self._log_new_cluster(cluster)
        submit = self.submit if cluster.is_leader else None
        is_voter = self._id in cluster.configuration
        self.routing = Routing(
            cluster.leader_id, cluster.leader_change_reason, urls, cluster.cluster_id, is_voter, submit
        )
        self._on_change()
        self._update()
        if self._leader is not None:
            self._leader.on_members()

    def _log_new_cluster(self, cluster: ClusterView) -> None:
        """Log once if this process has started without data, and has bootstrapped the cluster."""
        if self._may_create_cluster and cluster.is_founder:
            self._may_create_cluster = False
            # This may be the only sign that a service has lost its data. So it is a warning: servers hide lower levels.
            logger.warning(
                "%s: created a new, empty cluster, as is normal on the first start; its data is in %s",
                self._id,
                self._host.settings.data.directory,
            )

    def _on_local_copy_change(self) -> None:
        if self.peer is not None and self._notify_leader():
            self.peer.call_soon(self._update)
        # This comes last, because it may wake the application's thread. By then, the leader should have replied to that
        # thread's calls.
        self._on_change()

    def _notify_leader(self) -> bool:
        """Pass a new state to the `Leader`, if any, and return whether the peer's thread must run `_update`."""
        if (leader := self._leader) is not None:
            return leader.on_applied(self.local_copy.state) or self.local_copy.failure is not None
        # An elected peer may have waited for this state in order to create its `Leader`.
        return self._host.is_leader

    def _update(self) -> None:
        """Create or close the `Leader` as necessary, tell it about a new state, and release the held requests."""
        cluster = self._host.cluster()
        state = self.local_copy.state
        # Once an entry of this term is applied, the state includes everything that any earlier leader has committed.
        may_lead = cluster.is_leader and self.local_copy.failure is None and state.position.term == cluster.term
        if self._leader is not None and not (may_lead and self._leader.term == cluster.term):
            leader = self._leader
            self._leader = None
            for request in leader.close():
                self._hold(request, Status.LEADERSHIP_LOST)
        # After a restore, a majority must have left the old cluster before this one serves.
        reason = None
        if may_lead and self._leader is None and state.store.entry_id == RESTORED:
            reason = self._host.survey(self._threads.now()).missing_majority
        if reason is not None and reason != self.restore_wait:
            logger.warning("%s: %s", self._id, reason)
        self.restore_wait = reason
        if self._leader is not None:
            self._leader.reads.on_new_state()
        elif may_lead and reason is None:
            self._leader = Leader(self._services, self._host, self._start_worker, self.local_copy)
        if self._held and self._is_settled:
            self._release(now=math.inf)  # all of them

    def _start_worker(self, name: str, steps: Steps[None]) -> Worker:
        worker = self._threads.start_worker(f"zmqraft {self._id} {name}", steps, self.fail)
        self._workers.append(worker)
        return worker

    @property
    def _is_settled(self) -> bool:
        """Whether the election is over, so that a request can be served, postponed or redirected instead of held."""
        is_leading = self._leader is not None or self.restore_wait is not None
        return is_leading or self._host.cluster().leader_id not in (None, self._id)

    def _dispatch(self, request: PendingRequest) -> None:
        if self._leader is not None:
            self._leader.receive(request)
        elif self._is_settled:
            self._reject(request, Status.NOT_LEADER)
        else:
            self._hold(request, Status.NOT_LEADER)

    def _hold(self, request: PendingRequest, status: Status) -> None:
        """Keep a request until the next leader is known, so that the caller need not search for it."""
        is_full = len(self._held) >= _HELD_COUNT_MAX or self._held_size >= _HELD_SIZE_MAX
        # A request from this process has no route, and is exempt from the limits.
        if is_full and request.route is not None:
            self._reject(request, status)
        else:
            self._held.append(_HeldRequest(self._threads.now() + POLL_TIMEOUT, request, status))
            self._held_size += request.size

    def _release(self, now: float) -> None:
        """Serve or reject the held requests whose deadline is not after ``now``."""
        while self._held and self._held[0].deadline <= now:
            _, request, status = self._held.popleft()
            self._held_size -= request.size
            if self._leader is not None and status is Status.NOT_LEADER:
                self._leader.receive(request)
            else:
                self._reject(request, status)

    def _reject(self, request: PendingRequest, status: Status) -> None:
        cluster = self._host.cluster()
        failure = self.local_copy.failure
        leads_alone = cluster.is_leader and len(cluster.configuration.urls) == 1
        if status is Status.NOT_LEADER and leads_alone and failure is not None:
            error = ReplicaFailedError(
                f"the only member has failed: {failure}. Restart it. If it fails again, restore a backup"
            )
            request.reply(Response(Status.REFUSED, refusal(error)).encode())
        elif status is Status.NOT_LEADER and self.restore_wait is not None:
            # POSTPONED promises that a request has not run. That is not certain for commands: their session is from the
            # old cluster, which may have run them.
            status = Status.SESSION_EXPIRED if isinstance(request.operation, Commands) else Status.POSTPONED
            request.reply(Response(status, self.restore_wait).encode())
        else:
            request.reply(Response(status, cluster.leader_id).encode())

    def tick(self, now: float) -> float | None:
        deadline = math.inf
        if self.restore_wait is not None:
            self._update()
            deadline = now + _RESTORE_INTERVAL
        if self._leader is not None:
            deadline = self._leader.tick(now)
        else:
            self._tick_without_leader(now)
        # The workers of an earlier term stay in the list until their application code has ended or was aborted.
        for worker in self._workers:
            if (check_at := worker.check(now)) is None:
                self._workers = [each for each in self._workers if each is not worker]
            else:
                deadline = min(deadline, check_at)
        if self._held:
            self._release(now)
        if self._held:
            deadline = min(deadline, self._held[0].deadline)
        return deadline

    def _tick_without_leader(self, now: float) -> None:
        """Run the periodic work of a peer that has no `Leader`.

        If another cluster keeps this peer from being admitted as a voter (see `Admission`), log that. If this peer is
        elected but cannot lead, because its local copy has failed, transfer the leadership.
        """
        cluster = self._host.cluster()
        if not cluster.is_admitted:
            split = explain_split(self._host, now)
            if split is not None and split != self._logged_split:
                self._logged_split = split
                logger.warning("%s: %s", self._id, split)
        if cluster.is_leader and self.local_copy.failure is not None and now >= self._transfer_at:
            self._transfer_at = now + _TRANSFER_INTERVAL
            self._hand_over(cluster, now)

    def _hand_over(self, cluster: ClusterView, now: float) -> None:
        others = [peer_id for peer_id, _ in cluster.configuration.peers if peer_id != self._id]
        if not others:
            return
        target = None  # The first attempt lets the engine choose.
        if self._transfer_count:
            # The engine's choice may have a failed local copy too, and have handed back. So try each member in turn.
            target = others[(self._transfer_count - 1) % len(others)]
        self._transfer_count += 1
        self._host.transfer_leadership(target, now, f"the replica of {self._id} has failed", is_planned=False)

    def status(self) -> dict[str, Any]:
        """Return the fields in docs/status.md. They must not contain application data."""
        store = self.local_copy.state.store
        definitions = self._catalog.definitions
        schemas = {name: read_schema(store.spaces, name) for name in definitions}
        stored = [(definitions[name], schema) for name, schema in schemas.items() if schema is not None]
        executor = self.executor
        # The time in the store stands still while nothing is written.
        now_us = max(store.time_us, round(self._threads.wall_seconds() * 1e6))
        attribute_paths = [path for each in definitions.values() for path in each.attributes]
        return {
            "restoreWaitsFor": self.restore_wait,
            "objects": {
                "format": formats.FORMAT,
                "formatMin": formats.SUPPORTED[0],
                "formatMax": formats.SUPPORTED[-1],
                "memberFormats": {} if self._leader is None else self._leader.member_formats,
                "failure": self.local_copy.failure,
                "failures": self.local_copy.failure_count,
                "revision": store.revision,
                "timeOffsetSeconds": None if self._leader is None else self._leader.time_offset,
                "size": state_size(store.spaces),
                "sizeMax": self._limits.state_size,
                "largest": describe_largest(store.spaces),
                "jobs": {
                    path: jobs.summarize(store, path, self._threads.wall_seconds()) for path in jobs.queue_paths(store)
                },
                "tables": _table_sizes(store, attribute_paths),
                "versions": {
                    name: {"code": definitions[name].version, "data": None if schema is None else schema.version}
                    for name, schema in schemas.items()
                },
                "failedMigrations": {} if executor is None else executor.failure_summaries.copy(),
                "waitingMigrations": _waiting_migrations(stored),
                "outdated": [each.name for each, schema in stored if each.version < schema.version],
                "orphans": self.orphans,
                **self._invoker.status(),
                "abandonedThreads": self.abandoned_threads,
                "timers": store.space(timers.TIMERS).length,
                "retryingTimers": store.space(timers.RETRYING).length,
                "waitingTimers": store.space(timers.WAITING).length,
                "failedTimers": store.space(timers.FAILED).length,
                "evictedTimers": timers.evicted_count(store.space(timers.EVICTED)),
                "timerErrors": [
                    {"command": timer.name, "state": state, "attempts": timer.attempts, "error": timer.summary}
                    for state, name in timers.PROBLEMS.items()
                    for _, timer in itertools.islice(timers.list_timers(store.spaces, name), _TIMER_ERRORS_SHOWN)
                ],
                "leases": store.space(timers.LEASES).length,
                "sessions": store.space(sessions.SESSIONS).length,
                "idempotencySize": store.space(sessions.KEYS).size,
                "idempotencySizeMax": self._limits.idempotency_size,
                "idempotencyWindowSeconds": sessions.key_window(store.space(sessions.KEYS), now_us, self._limits),
                "idempotencyWindowMinSeconds": float(self._limits.idempotency_ttl_min),
            },
        }


def _waiting_migrations(stored: list[tuple[Definition, Schema]]) -> dict[str, list[str]]:
    """Return, for each object whose upgrade must wait, the members that do not have the new code yet."""
    waiting = {}
    for definition, schema in stored:
        if definition.version > schema.version:
            lagging = migration.lagging_members(schema, definition.version, schema.members)
            if lagging:
                waiting[definition.name] = lagging
    return waiting


def _table_sizes(store: Store, paths: list[str]) -> dict[str, dict[str, int]]:
    """Return the sizes of the attributes that are a `Table` or `Queue`. The code defines ``paths``, so they are few."""
    sizes = {}
    for path in paths:
        owner, _, name = path.rpartition(".")
        if store.space(owner).get(name.encode()) in (TABLE, QUEUE):
            sizes[path] = {"items": store.space(path).length, "size": store.space(path).size}
    return sizes


def check_format(log: LogBase, peer_id: str) -> None:
    """Raise ConfigurationError if the objects in a peer's log have an unsupported format."""
    # The format never decreases along a log, so checking its two ends covers the oldest and the newest format.
    indexes = range(log.first_index, log.last_index + 1)
    _check_stored(_first_chunk(log.snapshot), peer_id)
    _check_stored(_first_payload(log, indexes), peer_id)
    _check_stored(_first_payload(log, reversed(indexes)), peer_id)


def _check_stored(data: bytes, peer_id: str) -> None:
    try:
        formats.check(data, f"the data directory of {peer_id}")
    except NotSupportedError as error:
        raise ConfigurationError(str(error)) from None


def _first_chunk(snapshot: SnapshotBase) -> bytes:
    return next(iter(snapshot.chunks()), b"")


def _first_payload(log: LogBase, indexes: Iterable[int]) -> bytes:
    """Return the data of the first STATE entry in the order of ``indexes``, or empty bytes if there is none."""
    for index in indexes:
        batch = log.read(index, index, 0)  # One entry is read despite the size limit.
        if batch.type(0) == EntryType.STATE:
            return batch.payload(0)
    return b""


def _load(snapshot: SnapshotBase) -> State:
    """Return the state in a snapshot. Raises CorruptionError, or NotSupportedError for another format."""
    loader = SnapshotLoader()
    chunks = iter(snapshot.chunks())
    first = next(chunks, b"")
    if not first.startswith(SNAPSHOT_MAGIC):
        # This raises a more specific error if the snapshot has objects in another format.
        formats.check(first, f"the snapshot up to entry {snapshot.index}")
        raise CorruptionError("it does not contain replicated objects")
    loader.feed(first[len(SNAPSHOT_MAGIC) :])
    for chunk in chunks:
        loader.feed(chunk)
    store = loader.finish()
    return State(Position(store.origin, snapshot.term, snapshot.index), store)
