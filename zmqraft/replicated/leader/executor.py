"""Runs commands, timers and migrations one at a time on the leader, and turns their writes into log entries.

The executor works in *rounds*. Each one has these steps:

1. Run the next step of each migration, which adapts the data to the leader's code.
2. Run the batches of commands that callers have sent.
3. If it is due, do the *maintenance*: expire leases, run timers, and expire sessions.
4. *Seal* the round into a `Proposal`: one entry, and the responses to send once that entry is committed.

It does not wait for that commit, so its state is *speculative*: ahead of the log. Even an error or a result without
writes may rest on that state, so every response waits. If the log refuses a proposal, the leader discards the executor.

While the disk or the quota is full, a transaction runs as usual, but is discarded if it needs more space. So
applications need not mark their deletes. Migrations run, too, because an object's deletes wait for them. Only an
upgrade that is too large for the remaining disk space is put off.

There are three clocks. Names that end in ``_at`` are monotonic seconds, ``time_us`` is the cluster time of timers, and
``uptime_us`` is the time of leases; see `zmqraft.replicated.leader.clock`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import attrgetter, itemgetter
from random import Random
from typing import Any, Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.constants import NO_SPACE
from zmqraft.errors import (
    AccessDeniedError,
    CommandError,
    DecodeError,
    DiskFullError,
    IdempotencyKeyError,
    QuotaExceededError,
    SchemaError,
    shown,
)
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import manifests
from zmqraft.replicated.leader import migration, sessions
from zmqraft.replicated.leader.clock import LEAP, LEAP_DELAY, UPTIME_STEP_MAX, LeaderClock
from zmqraft.replicated.leader.invoker import Invoker, Series
from zmqraft.replicated.leader.scheduler import Scheduler, TimerQueue
from zmqraft.replicated.leader.worker import Steps
from zmqraft.replicated.messages import (
    BATCH_SIZE,
    DROP,
    POSTPONED,
    RESET_TIME,
    RETURNED,
    SESSION_ID_SIZE,
    SKIPPED,
    Announce,
    Commands,
    Invocation,
    Operation,
    Status,
    Undecodable,
    refusal,
)
from zmqraft.replicated.store import entries, gaps, timers
from zmqraft.replicated.store.catalog import Catalog, Target
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.introspection import signature_of
from zmqraft.replicated.store.kernel import SIZE_MAX, pack_tuple
from zmqraft.replicated.store.records import EMPTY, Space, Store, WriteSet
from zmqraft.replicated.store.schema import (
    NO_SCHEMA,
    SCHEMAS,
    Definition,
    FailedUpgrade,
    UpgradePendingError,
    check_code,
    read_schema,
    write_schema,
)
from zmqraft.replicated.store.transaction import Context, Transaction
from zmqraft.server.config.settings import ObjectLimits

logger = get_logger(__name__)

#: An entry takes no more batches once it has this many bytes, or has taken this many seconds.
_ENTRY_SIZE: Final = 256 * 1024
_ENTRY_SECONDS: Final = 0.005
#: Seconds after which the rest of a batch, or of the due timers, must let others go first.
_SLICE_SECONDS: Final = 0.05
#: The number of timers or idempotency keys that one round handles, and of leases that expire in one step.
_CHUNK: Final = 256
#: The executor pauses while its uncommitted entries exceed this many bytes. Each one counts as at least the minimum.
_UNCOMMITTED_SIZE_MAX: Final = 16 * 1024 * 1024
_ENTRY_SIZE_MIN: Final = 64 * 1024
#: The range of seconds between entries while there are leases. A new leader can only resume from a committed uptime, so
#: the interval starts short. Otherwise, frequent elections would keep leases alive.
_TICK_MIN, _TICK_MAX = 0.05, 1.0
#: An idle cluster records its time weekly, so that a restart does not look like a leap of the clock.
_IDLE_MAX_US: Final = 7 * 86_400_000_000
#: Seconds between sweeps for expired sessions and idempotency keys.
_SWEEP_INTERVAL: Final = 60.0
#: Seconds between checks of whether the members that an upgrade waits for are still alive.
_REPLAN_INTERVAL: Final = 0.25
#: After a timer times out, other timers of that command get a short timeout for this multiple of the full one.
#: Otherwise, a dozen endless timers would leave no time for anything else.
_SUSPICION_FACTOR: Final = 10
#: Seconds between rounds after a refusal for lack of disk space. Each takes an entry, and callers may retry at once.
_SHORTAGE_PAUSE: Final = 0.02
#: The fractions of the quota up to which commands with `Trait.ADDS_WORK`, other commands, and timers may make the state
#: grow. So new work cannot stop the work that was already accepted.
_NEW_WORK_USAGE_MAX: Final = 0.9
_COMMAND_USAGE_MAX: Final = 1.0
_TIMER_USAGE_MAX: Final = 1.1
#: Seconds between checks of whether the timers that wait for space can run.
_SHORTAGE_INTERVAL: Final = 0.25
_ENTRY_ID_SIZE: Final = 8
_ERROR_LENGTH_MAX: Final = 2000
#: The caller of timers and migrations.
_CLUSTER: Final = Caller("", "", KeyRole.PEER)
#: The spaces that determine when a timer or a lease is due.
_SCHEDULES: Final = (timers.SCHEDULE, timers.ENDED, timers.RETRYING, timers.EXPIRY)
#: Fields of an `Invocation`. Consecutive calls form a `Series` if they differ only in their arguments.
_all_but_arguments, _arguments = itemgetter(0, 1, 3), itemgetter(2)


@dataclass(frozen=True, slots=True)
class Services:
    """What the leader's parts need from their member. Times are in seconds."""

    peer_id: str
    catalog: Catalog
    manifest: bytes
    limits: ObjectLimits
    invoker: Invoker
    random: Random
    now: Callable[[], float]
    wall_seconds: Callable[[], float]
    #: The size limit of a log entry, in bytes.
    entry_size_max: int
    #: Raises SchemaError if the code must not start on a state.
    verify: Callable[[Store], None] = lambda _: None
    is_time_frozen: bool = False
    #: For a test peer: may advance the wall clock up to a cluster time in microseconds, and returns whether it did.
    skip_idle_time: Callable[[float], bool] | None = None


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request that awaits its response."""

    operation: Operation
    caller: Caller
    #: The routing id and message id, or None for a request from this process.
    route: tuple[bytes, bytes] | None
    reply: Callable[[bytes], None]
    size: int
    #: The monotonic time after which a batch is skipped instead of run, or a long poll ends.
    expires_at: float = math.inf
    #: Its number in the `CommandQueue`.
    number: int | None = None


class Proposal(NamedTuple):
    """The output of one round."""

    #: The entry, in several fragments if it is too large for the log.
    payloads: list[bytes]
    #: The state after it.
    store: Store
    #: Each request, with the status and the value of its `Response`.
    responses: list[tuple[PendingRequest, Status, Any]]
    #: The member that should take over, because it can run a call that this code cannot.
    successor: str | None
    #: The executor that has made it, and the bytes that count toward its limit of uncommitted entries.
    executor: Executor
    cost: int


class ExecutorHost(NamedTuple):
    """What an `Executor` needs from its owner. It calls these functions in its worker's thread."""

    #: Appends an entry to the log.
    propose: Callable[[Proposal], None]
    #: Moves the new requests into the given inbox, and returns whether that has any.
    refill: Callable[[deque[PendingRequest]], bool]
    #: Returns why the cluster is low on disk space, or None.
    shortage: Callable[[], str | None]
    #: Returns the bytes that the leader's own disk can still take if it is low on space, or else infinity.
    spare_size: Callable[[], float]


class CallRejection(NamedTuple):
    """Why the leader does not run a command or query now."""

    #: The result for the caller: a refusal, or `POSTPONED`.
    result: bytes
    #: The member that should take over, because it can run the call.
    successor: str | None = None


def reject(
    services: Services,
    clock: LeaderClock,
    members: Collection[str],
    spaces: dict[str, Space],
    name: str,
    target: Target | None,
    code: bytes | None,
) -> CallRejection:
    """Decide what becomes of a call that this leader's code lacks, or that has not passed the gate.

    It is postponed if an upgrade or another leader may help, and refused otherwise. ``code`` is that of the caller, or
    None if it need not pass the gate, as for a timer.
    """
    root = name.partition(".")[0]
    leader = f"the leader, {services.peer_id},"
    schema = read_schema(spaces, root)
    try:
        if code is not None:
            check_code(schema, root, code, "the caller")
    except UpgradePendingError as error:
        return CallRejection(POSTPONED + str(error).encode())
    except SchemaError as error:
        return CallRejection(refusal(error))
    error_class = SchemaError
    try:
        if target is None:
            raise SchemaError(f"the code of {leader} has no {_describe_missing(services.catalog, name)}")
        check_code(schema, root, target.definition.code, leader)
        reason = f"the leader has not stored {root} yet"
        is_temporary = True
    except SchemaError as error:
        reason = str(error)
        is_temporary = isinstance(error, UpgradePendingError)
        error_class = type(error)
    find_successor = partial(manifests.successor, spaces, name, services.peer_id)
    now = services.now()
    successor = find_successor(clock.candidates(members, now))
    if is_temporary or successor is not None or find_successor(clock.awaited(members, now)) is not None:
        return CallRejection(POSTPONED + reason.encode(), successor)
    return CallRejection(refusal(error_class(f"the call was not run: {reason}")))


def _describe_missing(catalog: Catalog, name: str) -> str:
    if (root := name.partition(".")[0]) in catalog.definitions:
        return f"command or query {shown(name)}"
    for path in (path for path, each in catalog.instances.items() if type(each).__name__ == root):
        outer, _, attribute = path.partition(".")
        hint = (
            f"nested({type(catalog.instances[outer]).__name__}, {attribute!r})"
            if attribute
            else f"options(object={path!r})"
        )
        return f"object {shown(root)}; a client can name one with {hint}"
    return f"object {shown(root)}"


def state_size(spaces: dict[str, Space]) -> int:
    """Return the bytes that count toward `ObjectLimits.state_size`. Sessions and idempotency keys have other quotas."""
    total: int = sum(map(attrgetter("size"), spaces.values()))
    return total - spaces.get(sessions.SESSIONS, EMPTY).size - spaces.get(sessions.KEYS, EMPTY).size


def describe_largest(spaces: dict[str, Space]) -> str:
    """Name the three tables or objects that use the most of the quota."""
    names = sorted(sorted(spaces.keys() - {sessions.SESSIONS, sessions.KEYS}), key=lambda name: -spaces[name].size)
    return ", ".join(f"{name.lstrip('#')} ({spaces[name].size:,} bytes)" for name in names[:3])


def _fire(transaction: Transaction, timer_id: int, target: Target, arguments: bytes) -> Any:
    """Run a timer's command, and remove the timer in the same transaction, so that it takes effect once."""
    transaction.cancel_timer(timer_id)
    try:
        return transaction.invoke(target, arguments)
    except TypeError:
        try:
            signature_of(target.function).bind(None, **transaction.scope.decode(arguments))
        except TypeError as error:
            raise SchemaError(f"the parameters of the command have changed since the timer was set: {error}") from None
        raise


class Executor:
    """The only writer of the state. It starts from ``store``, the state after the last entry in the leader's log.

    Run `steps` on a `Worker`. Another thread may append to ``inbox`` and assign ``members`` and ``committed_cost``, and
    must then wake the worker.
    """

    def __init__(
        self,
        services: Services,
        term: int,
        store: Store,
        clock: LeaderClock,
        host: ExecutorHost,
        members: Sequence[str],
    ) -> None:
        self.inbox: deque[PendingRequest] = deque()
        #: The ids of the members.
        self.members = members
        #: The total `Proposal.cost` of the committed proposals.
        self.committed_cost = 0
        #: Whether the executor may be waiting for a commit.
        self.is_paused = False
        #: By object, why its migration has failed, with and without application data.
        self.failures: dict[str, str] = {}
        self.failure_summaries: dict[str, str] = {}
        #: For ``zmqraft check``: by command, the number of timers whose arguments an upgrade has not looked at.
        self.unconverted_timers: dict[str, int] = {}
        self._services = services
        self._term = term
        self._clock = clock
        self._host = host
        self._proposed_cost = 0
        # The system's generator would release the GIL for each entry.
        self._entry_ids = Random(services.random.getrandbits(128))
        # The state after the last proposal.
        self._store = store
        self._state_size = state_size(store.spaces)
        # The current round: its state so far, its encoded transactions and their bytes, and its responses.
        self._spaces, self._revision = store.spaces, store.revision
        self._time_us, self._uptime_us = store.time_us, store.uptime_us
        self._records: list[bytes] = []
        self._round_size = 0
        self._responses: list[tuple[PendingRequest, Status, Any]] = []
        self._successor: str | None = None
        # By object: its migration, and the next step.
        self._migrations: dict[str, tuple[migration.Migration, migration.Step]] = {}
        # The names of the commands whose object needs no migration, and lets this code pass the gate.
        self._runnable: set[str] = set()
        # The members for which the migrations were planned, or None after the code of one has changed.
        self._planned_members: Sequence[str] | None = None
        # The objects whose upgrade is in `failures` only until the disks have space again.
        self._oversized_upgrades: set[str] = set()
        # When to plan the upgrades that wait again.
        self._replan_at = math.inf
        self._scheduler = Scheduler(store.spaces, services.now())
        # By object: the id of a timer that waits for space. Its later timers wait too, so that all keep their order.
        self._awaiting_space: dict[str, int] = {}
        # The commands whose timers were logged, and what happened to them.
        self._reported_timers: set[tuple[str, str]] = set()
        # By command: until when its timers get a short time limit.
        self._suspect_until: dict[str, float] = {}
        # When to expire sessions, when to record the uptime even if nothing else happens, and when a pause ends.
        self._sweep_at = self._tick_at = self._resume_at = -math.inf
        # When `_maintain` is due, by each clock. It is also due once a command has changed one of the `_SCHEDULES`.
        self._due_at = self._due_time_us = self._due_uptime_us = -math.inf
        self._schedules: list[Space | None] = []

    @property
    def next_timer_us(self) -> float:
        """The cluster time at which the next timer is due, or infinity. Paused and waiting timers do not count."""
        return self._scheduler.next_due_us(self._spaces)

    @property
    def has_backlog(self) -> bool:
        """Whether the last round has left due timers or expired leases."""
        return self._due_time_us <= self._time_us or self._due_uptime_us <= self._uptime_us

    @property
    def idle_until_us(self) -> float:
        """The cluster time until which no timer, migration or requested sweep is due. Any thread may read it."""
        return -math.inf if self._migrations or -math.inf in (self._due_at, self._sweep_at) else self._due_time_us

    def request_sweep(self) -> None:
        """Expire sessions and idempotency keys in the next round, after a test has advanced the cluster time."""
        self._sweep_at = self._due_at = -math.inf

    def steps(self) -> Steps[None]:
        """Run forever. Raises SchemaError before code that does not fit the data has written anything."""
        services = self._services
        services.verify(self._store)
        self._clock.resume(self._store)
        while not self._read_clock(now := services.now()):
            yield now + _TICK_MIN
        # After a restore, skip the revisions that the old cluster may have used, since they serve as fencing tokens.
        if (jump := gaps.jump(self._store, self._term, self._time_us + self._clock.pending_leap_us)) is not None:
            self._add_writes(jump, name=gaps.JUMP)
        self._announce(services.peer_id, services.manifest)
        while True:
            now = services.now()
            # Set first, so that the other thread either sees the flag or has already reported its commit.
            self.is_paused = True
            if self._proposed_cost - self.committed_cost > _UNCOMMITTED_SIZE_MAX:
                yield math.inf
                continue
            self.is_paused = False
            if now < self._resume_at:
                yield self._resume_at
                continue
            yield from self._round(now)
            if services.skip_idle_time is not None and services.skip_idle_time(self.idle_until_us):
                continue
            if not self.inbox and not self._migrations:
                yield self._idle_until(now)

    def _round(self, now: float) -> Steps[None]:
        """Run one round, which proposes at most one entry."""
        services = self._services
        if self._migrations or self._planned_members != self.members or now >= self._replan_at:
            self._read_clock(now)
            yield from self._migrate()
        self._host.refill(self.inbox)
        while self.inbox or self._host.refill(self.inbox):
            request = self.inbox.popleft()
            # The request may be newer than the last reading, and a lease must not start before it was requested.
            self._read_clock(started_at := services.now())
            status, value = yield from self._handle(request, started_at)
            self._responses.append((request, status, value))
            if self._round_size >= _ENTRY_SIZE or services.now() >= now + _ENTRY_SECONDS:
                break
        if not self._responses:
            self._read_clock(services.now())
        is_due = now >= self._due_at or self._time_us >= self._due_time_us or self._uptime_us >= self._due_uptime_us
        if is_due := is_due or self._schedules != [*map(self._spaces.get, _SCHEDULES)]:
            yield from self._maintain(now)
        needs_tick = now >= self._tick_at and self._space(timers.LEASES).length
        is_stale = self._time_us >= self._store.time_us + _IDLE_MAX_US
        if self._records or self._responses or self._successor is not None or needs_tick or is_stale:
            self._seal()
            self._tick_at = now + min(max(now - self._clock.started_at, _TICK_MIN), _TICK_MAX)
        # Only now, because callers are waiting for the proposal.
        if is_due:
            self._schedule_maintenance()

    def _read_clock(self, now: float) -> bool:
        """Advance the clocks, and return whether the time is known. Once it is, it stays known."""
        if (times := self._clock.read(self.members, now, self._services.wall_seconds())) is not None:
            self._time_us, self._uptime_us = times
        return times is not None

    def _maintain(self, now: float) -> Steps[None]:
        """Expire leases, run timers, and sweep sessions and idempotency keys, as far as they are due."""
        self._expire_leases()
        if self._awaiting_space and self._may_resume_timers():
            # A new scheduler starts with the waiting timers.
            self._scheduler = Scheduler(self._spaces, now)
            self._awaiting_space.clear()
        yield from self._run_timers()
        if now >= self._sweep_at:
            if leap_us := self._clock.pending_leap_us:
                logger.warning(
                    "%s: the system clock is %d days ahead of the cluster time, which follows it after %d s. "
                    "If the clock is wrong, correct it or stop this peer now, or timers will fire early",
                    self._services.peer_id,
                    leap_us // 86_400_000_000,
                    LEAP_DELAY,
                )
            writes = WriteSet(self._spaces)
            limits = self._services.limits
            if bool(leap_us) != bool(self._space(LEAP).length):
                writes.put(LEAP, b"", (self._time_us + leap_us).to_bytes(8) if leap_us else None)
            if sessions.expire(writes, self._time_us, limits, _CHUNK):
                self._sweep_at = now + min(_SWEEP_INTERVAL, limits.idempotency_ttl)
            self._add_writes(writes)

    def _may_resume_timers(self) -> bool:
        """Return whether there is space for timers again, or one that has held up others was cancelled."""
        if self._host.shortage() is None and self._state_size < _TIMER_USAGE_MAX * self._services.limits.state_size:
            return True
        pending = self._space(timers.TIMERS)
        return any(timers.read_timer(pending, timer_id) is None for timer_id in self._awaiting_space.values())

    def _schedule_maintenance(self) -> None:
        self._schedules = [*map(self._spaces.get, _SCHEDULES)]
        self._due_at = min(self._sweep_at, self._scheduler.poll_at)
        if self._awaiting_space:
            self._due_at = min(self._due_at, self._services.now() + _SHORTAGE_INTERVAL)
        self._due_time_us, self._due_uptime_us = self.next_timer_us, timers.next_expiry_us(self._space(timers.EXPIRY))

    def _idle_until(self, now: float) -> float:
        deadline = min(self._due_at, self._replan_at, now + (self._due_time_us - self._time_us) / 1e6)
        if self._due_uptime_us < math.inf:
            expires_at = now + (self._due_uptime_us - self._uptime_us) / 1e6
            deadline = min(deadline, expires_at, self._tick_at, now + UPTIME_STEP_MAX / 2)
        # The clocks count whole microseconds, so a shorter wait might not advance them.
        return deadline + 1e-5

    # --- the speculative state ----------------------------------------------------------------------------------------

    def _space(self, name: str) -> Space:
        return self._spaces.get(name, EMPTY)

    def _begin(self, definition: Definition, caller: Caller, versioning: Versioning) -> Transaction:
        is_admin = caller.role >= KeyRole.ADMIN
        usage = self._state_size / self._services.limits.state_size if self._host.shortage() is None else math.inf
        context = Context(self._time_us, self._uptime_us, caller.key, caller.name, is_admin, versioning, usage)
        context.is_time_frozen = self._services.is_time_frozen
        return Transaction(definition, self._spaces, context, self._revision + 1)

    def _add_transaction(self, writes: WriteSet, record: bytes) -> None:
        """Add a transaction to the current round. ``record`` is its encoding for the log."""
        self._spaces, self._revision = writes.spaces, writes.revision or self._revision
        if record:
            self._records.append(record)
            self._round_size += len(record)

    def _space_error(self, name: str, transaction: Transaction, usage_max: float) -> DiskFullError | None:
        """Return why the transaction of a command must be discarded for lack of space, or None to keep it."""
        is_exempt = not transaction.writes or self._services.catalog.commands[name].ignores_shortage
        if is_exempt or transaction.context.usage < usage_max:
            return None
        growth = state_size(transaction.spaces) - state_size(self._spaces)
        quota = self._services.limits.state_size
        # On disk, even an overwrite takes space.
        if growth >= 0 and (shortage := self._host.shortage()) is not None:
            return DiskFullError(
                f"{name} changed nothing, because only commands that delete data are accepted: {shortage}"
            )
        if growth > 0 and self._state_size >= quota * usage_max:
            return QuotaExceededError(
                f"{name} changed nothing, because the state uses {self._state_size / quota:.0%} of its quota of "
                f"{quota:,} bytes. The largest parts are {describe_largest(self._spaces)}. Delete data until it is "
                f"below {usage_max:.0%}, or raise ObjectLimits.state_size on all members"
            )
        return None

    def _add_writes(self, writes: WriteSet, caller: str = "", name: str = "") -> None:
        """Add the library's own writes to the current round."""
        if writes.writes:
            self._add_transaction(writes, pack_tuple((writes.revision, caller, name, tuple(writes.writes))))

    def _seal(self) -> None:
        previous = self._store
        entry_id = self._entry_ids.getrandbits(8 * _ENTRY_ID_SIZE).to_bytes(_ENTRY_ID_SIZE, "little")
        origin = previous.origin or entry_id
        store = Store(self._spaces, origin, entry_id, self._revision, self._time_us, self._uptime_us, self._term)
        payloads = entries.encode(self._term, previous.entry_id, store, self._records, self._services.entry_size_max)
        cost = max(sum(map(len, payloads)), _ENTRY_SIZE_MIN)
        proposal = Proposal(payloads, store, self._responses, self._successor, self, cost)
        self._store = store
        self._records = []
        self._round_size = 0
        self._responses = []
        self._successor = None
        self._proposed_cost += cost
        self._host.propose(proposal)
        self._state_size = state_size(store.spaces)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _handle(self, request: PendingRequest, now: float) -> Steps[tuple[Status, Any]]:
        """Run a request, and return the status and the value of its response."""
        operation = request.operation
        owner = request.caller.key
        if isinstance(operation, Announce):
            self._announce(operation.member_id, operation.manifest)
            # The member reports ready after the response, and its application may then expect the upgraded data.
            yield from self._migrate()
            return Status.OK, None
        if isinstance(operation, Undecodable):
            return Status.REFUSED, operation.refusal
        if not isinstance(operation, Commands):  # OpenSession
            session_id = self._services.random.randbytes(SESSION_ID_SIZE)
            self._write_session(session_id, (owner, 0, None))
            return Status.OK, session_id
        stored_owner, number, results = sessions.read_session(self._spaces, operation.session_id)
        # A lower number is a delayed copy of a batch whose response nobody awaits.
        if stored_owner != owner or operation.number < number:
            return Status.SESSION_EXPIRED, None
        if operation.number == number:  # a retry
            return Status.OK, results
        if now > request.expires_at:
            results = [SKIPPED] * len(operation.calls)
        else:
            results = yield from self._run_batch(operation.calls, request.caller, now + _SLICE_SECONDS)
        self._write_session(operation.session_id, (owner, operation.number, tuple(results)))
        return Status.OK, results

    def _write_session(self, session_id: bytes, session: sessions.Session) -> None:
        writes = WriteSet(self._spaces)
        sessions.write_session(writes, session_id, session, self._time_us, self._services.limits)
        self._add_writes(writes)

    def _run_batch(self, batch: list[Invocation], caller: Caller, deadline: float) -> Steps[list[bytes]]:
        """Return a result for each call. Those beyond the deadline or the size limit are `SKIPPED`, and sent again."""
        results: list[bytes] = []
        services = self._services
        size_before = self._round_size
        results_size = 0
        for (name, sent_key, code), group in groupby(batch, _all_but_arguments):
            key = sent_key and sessions.scoped(sent_key, caller)
            calls = [*map(_arguments, group)]
            while calls:
                room = BATCH_SIZE - (self._round_size - size_before) - results_size
                if results and (room <= 0 or services.now() >= deadline):
                    return results + [SKIPPED] * (len(batch) - len(results))
                if isinstance(admitted := self._admit(name, key, calls[0], caller, code), bytes):
                    new_results = [admitted]
                else:
                    # Further calls with the same idempotency key are retries. And growth is checked call by call.
                    is_single = admitted.context.usage >= _NEW_WORK_USAGE_MAX or key is not None
                    target = services.catalog.commands[name]
                    series = Series(name, target, calls[:1] if is_single else calls)
                    steps = services.invoker.transact_series(series, admitted, deadline, room)
                    # The transaction has the state after the series. It is None if no call has succeeded.
                    new_results, record, transaction = yield from steps
                    usage_max = _NEW_WORK_USAGE_MAX if target.adds_work or admitted.adds_work else _COMMAND_USAGE_MAX
                    if transaction and is_single and (error := self._space_error(name, transaction, usage_max)):
                        new_results = [refusal(error)]
                        if not isinstance(error, QuotaExceededError):
                            self._resume_at = services.now() + _SHORTAGE_PAUSE
                    elif transaction:
                        self._add_transaction(transaction, record)
                        if key is not None:
                            self._remember(key, name, new_results[0])
                results += new_results
                results_size += sum(map(len, new_results))
                calls = calls[len(new_results) :]
        return results

    def _admit(
        self, name: str, key: bytes | None, arguments: bytes, caller: Caller, code: bytes
    ) -> Transaction | bytes:
        """Return the transaction for a call, or its result if no command must run. ``code`` describes the caller."""
        if key is not None:
            try:
                result = sessions.recall(self._spaces, key, name, code, self._services.limits)
            except (IdempotencyKeyError, DecodeError) as error:
                return refusal(error)
            if result is not None:
                return result
        if name == DROP:
            return self._drop(arguments.decode(errors="replace"), caller)
        if name == RESET_TIME:
            return self._reset_time(int.from_bytes(arguments[:8]), caller)
        target = self._services.catalog.commands.get(name)
        stated = code if target is None or target.is_gated else None
        if target is not None and name in self._runnable:
            try:
                return self._begin(target.definition, caller, target.definition.versioning(self._spaces, stated))
            except SchemaError:
                pass
        return self._reject_or_hand_over(name, target, stated)

    def _remember(self, key: bytes, name: str, result: bytes) -> None:
        writes = WriteSet(self._spaces)
        sessions.remember(writes, key, name, result, self._time_us)
        self._add_writes(writes)

    def _reject_or_hand_over(self, name: str, target: Target | None, code: bytes | None) -> bytes:
        """Return the result of a command that must not run now, and hand over if another member can run it."""
        if (root := name.partition(".")[0]) in self._migrations:
            return POSTPONED + f"{root} is being migrated".encode()
        result, successor = reject(self._services, self._clock, self.members, self._spaces, name, target, code)
        self._successor = successor or self._successor
        if root in self._oversized_upgrades and successor is None:
            return refusal(DiskFullError(f"{name} was not run: {self.failures[root]}"))
        return result

    def _drop(self, name: str, caller: Caller) -> bytes:
        if caller.role < KeyRole.ADMIN:
            return refusal(AccessDeniedError(f"the key {caller.name} needs the role admin to drop an object"))
        if self._space(SCHEMAS).get(name.encode()) is None:
            return refusal(CommandError(f"there is no stored object {shown(name)}"))
        if users := [each for each in self.members if manifests.code_of(self._spaces, each, name) is not None]:
            return refusal(CommandError(f"{name} cannot be dropped: the code of {', '.join(users)} still has it"))
        writes = WriteSet(self._spaces, self._revision + 1)
        writes.drop(name)
        writes.put(SCHEMAS, name.encode(), None)
        timers.remove_timers_of(writes, name)
        self._add_writes(writes, caller.name, DROP)
        return RETURNED

    def _reset_time(self, caller_seconds: int, caller: Caller) -> bytes:
        services = self._services
        if caller.role < KeyRole.ADMIN:
            return refusal(AccessDeniedError(f"the key {caller.name} needs the role admin to reset the cluster time"))
        if (shortage := self._host.shortage()) is not None:
            return refusal(DiskFullError(f"the cluster time was not reset: {shortage}"))
        self._read_clock(now := services.now())
        try:
            time_us = self._clock.set_back(self.members, now, services.wall_seconds(), caller_seconds)
        except CommandError as error:
            return refusal(error)
        step_us = self._time_us - time_us
        self._time_us = time_us
        writes = WriteSet(self._spaces, self._revision + 1)
        timers.shift(writes, step_us)
        for name in (sessions.SESSIONS, sessions.KEYS, manifests.MEMBERS):
            sessions.shift(writes, name, step_us)
        self._add_writes(writes, caller.name, RESET_TIME)
        logger.warning("%s: an admin has set the cluster time back by %d s", services.peer_id, step_us // 10**6)
        return RETURNED

    # --- timers and migrations ----------------------------------------------------------------------------------------

    def _expire_leases(self) -> None:
        now = self._services.now
        deadline = now() + _SLICE_SECONDS
        capacity = self._round_size + BATCH_SIZE
        while timers.next_expiry_us(self._space(timers.EXPIRY)) <= self._uptime_us:
            writes = WriteSet(self._spaces)
            timers.expire_leases(writes, self._uptime_us, _CHUNK)
            self._add_writes(writes)
            if self._round_size >= capacity or now() >= deadline:
                return

    def _run_timers(self) -> Steps[None]:
        """Give each due queue an equal share of the round, so that no backlog delays the timers of another queue."""
        queues = self._scheduler.due_queues(self._spaces, self._time_us, self._services.now(), self._runnable)
        for queue in queues:
            yield from self._run_timer_queue(queue, 1 / len(queues))

    def _run_timer_queue(self, queue: TimerQueue, share: float) -> Steps[None]:
        """Run the due timers of a queue, for a fraction of the round."""
        scheduler = self._scheduler
        now = self._services.now
        deadline = now() + share * _SLICE_SECONDS
        capacity = self._round_size + share * BATCH_SIZE
        count = 0
        # The commands that no member has. Their timers are set aside.
        missing: set[str] = set()
        while (item := scheduler.peek(queue, self._spaces, self._time_us)) is not None:
            timer = timers.read_timer(self._space(timers.TIMERS), item.timer_id)
            assert timer is not None
            name = timer.name
            target = self._services.catalog.commands.get(timer.name)
            if name not in self._runnable and name not in missing:
                is_postponed = self._reject_or_hand_over(name, target, None).startswith(POSTPONED)
                # After a handover or a deploy, it can run. Until then, the object's timers wait in their order.
                if is_postponed or target is not None:
                    scheduler.pause(queue, name, now())
                    return
                missing.add(name)
            has_failed = True
            if name not in missing:
                count += 1
                has_failed = yield from self._run_timer(item.timer_id, timer)
            elif not timer.is_waiting:
                reason = f"the code of the leader has no command {shown(name)}"
                self._keep_waiting(item.timer_id, name, reason, reason)
            scheduler.advance(queue, item, name, has_failed)
            if count >= share * _CHUNK or self._round_size >= capacity or now() >= deadline:
                return

    def _run_timer(self, timer_id: int, timer: timers.TimerRecord) -> Steps[bool]:
        """Try a timer, and return whether it has failed. Either way, it leaves its queue, unless it keeps waiting."""
        services = self._services
        name = timer.name
        target = services.catalog.commands[name]
        is_suspect = services.now() < self._suspect_until.get(name, -math.inf)
        if timer.object_name in self._awaiting_space and not target.ignores_shortage:
            self._keep_waiting(timer_id, name, NO_SPACE, NO_SPACE)
            return False
        transaction = self._begin(target.definition, _CLUSTER, target.definition.versioning(self._spaces))
        args = (timer_id, target, timer.arguments)
        outcome = yield from services.invoker.transact(name, transaction, _fire, args, is_suspect=is_suspect)
        if outcome.error is None:
            if self._space_error(name, transaction, _TIMER_USAGE_MAX) is None:
                self._add_transaction(transaction, outcome.record)
            else:
                self._awaiting_space[timer.object_name] = timer_id
                self._keep_waiting(timer_id, name, NO_SPACE, NO_SPACE)
            return False
        if outcome.is_aborted and not is_suspect:
            self._suspect_until[name] = services.now() + _SUSPICION_FACTOR * services.limits.command_timeout
        if outcome.is_mismatch:
            self._keep_waiting(timer_id, timer.name, outcome.error, outcome.summary)
            return True
        writes = WriteSet(self._spaces)
        # With the full timeout, a timer that was aborted early might succeed.
        if timer.attempts + 1 < timers.ATTEMPTS_MAX * (2 if is_suspect and outcome.is_aborted else 1):
            timers.retry_later(writes, timer_id, self._time_us, outcome.error, outcome.summary)
            self._report_timer(timer.name, "failed and will be retried", outcome.error)
        else:
            evicted = timers.give_up(writes, timer_id, self._time_us, outcome.error, outcome.summary)
            self._report_timer(timer.name, "failed and is no longer retried (see zmqraft timers list)", outcome.error)
            for evicted_id, each in evicted.items():
                message = "%s: evicted the failed timer %d for %s, because the list of failed timers is full: %s"
                logger.warning(message, self._services.peer_id, evicted_id, each.name, each.error)
        self._add_writes(writes)
        return True

    def _keep_waiting(self, timer_id: int, name: str, error: str, summary: str) -> None:
        writes = WriteSet(self._spaces)
        timers.keep_waiting(writes, timer_id, self._time_us, error, summary)
        self._add_writes(writes)
        self._report_timer(name, "waits for space" if error == NO_SPACE else "waits for code that can run it", error)

    def _report_timer(self, name: str, event: str, error: str) -> None:
        if (name, event) not in self._reported_timers:
            self._reported_timers.add((name, event))
            logger.error("%s: a timer for %s %s: %s", self._services.peer_id, name, event, error)

    def _announce(self, member_id: str, manifest: bytes) -> None:
        if manifests.stored(self._spaces, member_id) != manifest:
            writes = WriteSet(self._spaces)
            manifests.record(writes, member_id, manifest, self.members, self._time_us)
            self._add_writes(writes)
            self._planned_members = None

    def _migrate(self) -> Steps[None]:
        """Run the next step of each migration. Plan them again if the members, their code or their liveness changes."""
        services = self._services
        definitions = self._services.catalog.definitions
        if self._planned_members != (members := self.members):
            self._planned_members = members
            self._update_schemas()
            self._plan([name for name in definitions if name not in self._migrations], members)
        elif services.now() >= self._replan_at:
            self._plan(self._waiting_upgrades(), members)
        upgrades = [name for name, (_, step) in sorted(self._migrations.items()) if step.is_upgrade]
        others = [[name] for name in sorted(self._migrations) if name not in upgrades]
        # If only some objects were upgraded, neither this release nor the previous one could serve them all.
        for names in [upgrades, *others] if upgrades else others:
            is_ok = yield from self._run_steps(names)
            for name in names:
                steps, _ = self._migrations[name]
                self._advance_migration(name, steps, is_ok)

    def _run_steps(self, names: list[str]) -> Steps[bool]:
        """Run the next steps of some migrations, all or nothing, and return whether they have succeeded."""
        services = self._services
        definitions = self._services.catalog.definitions
        before = self._spaces, self._revision, [*self._records], self._round_size
        size = 0
        for name in names:
            (_, step), schema = self._migrations[name], read_schema(self._spaces, name) or NO_SCHEMA
            versioning = Versioning(schema.defaults, is_upgrade=step.is_upgrade)
            transaction = self._begin(definitions[name], _CLUSTER, versioning)
            outcome = yield from services.invoker.transact(step.name, transaction, step.function, is_bulk=True)
            if outcome.error is not None:
                break
            size += len(outcome.record)
            if step.is_upgrade and size > (size_max := self._upgrade_size_max()):
                self._spaces, self._revision, self._records, self._round_size = before
                self._put_off_upgrades(names, size, size_max)
                return False
            self._add_transaction(transaction, outcome.record)
        else:
            self._update_schemas()
            return True
        self._spaces, self._revision, self._records, self._round_size = before
        writes = WriteSet(self._spaces)
        text = f"{step.name} failed, and changed nothing"
        logger.error("%s: %s: %s", services.peer_id, text, outcome.error)
        for name in names:
            self.failures[name], self.failure_summaries[name] = f"{text}: {outcome.error}", f"{text}: {outcome.summary}"
            if step.is_upgrade and (stored := read_schema(self._spaces, name)) is not None:
                definition = definitions[name]
                error = self.failures[name][:_ERROR_LENGTH_MAX]
                write_schema(
                    writes, name, stored._replace(failure=FailedUpgrade(definition.version, definition.digest, error))
                )
        self._add_writes(writes)
        return False

    def _upgrade_size_max(self) -> float:
        """Return the bytes that an upgrade may write without filling a disk, or infinity if none is low on space."""
        # A new leader knows about its own disk before it reports a shortage.
        spare_size = self._host.spare_size()
        if spare_size == math.inf and self._host.shortage() is None:
            return math.inf
        # The other half is for deletes. The leader does not know what the followers have left, but they must be able to
        # take any one command.
        return min(spare_size / 2, SIZE_MAX)

    def _put_off_upgrades(self, names: list[str], size: int, size_max: float) -> None:
        """Report that upgrades lack disk space. The schema records no failure, because this same code may succeed."""
        reason = (
            f"the upgrade of {', '.join(names)} would write {size:,} bytes, but the limit is {size_max:,.0f} while a "
            "disk is nearly full. It runs once there is space. Enlarge the disk or remove other files; or roll back, "
            "delete data, and deploy again"
        )
        logger.error("%s: %s", self._services.peer_id, reason)
        for name in names:
            self.failures[name] = reason
            self.failure_summaries[name] = reason
        self._oversized_upgrades.update(names)
        self._replan_at = self._services.now() + _REPLAN_INTERVAL

    def _update_schemas(self) -> None:
        manifests.update_schemas(writes := WriteSet(self._spaces), self.members)
        self._add_writes(writes)

    def _plan(self, names: list[str], members: Sequence[str]) -> None:
        """Start the migrations that some objects need, if any."""
        services = self._services
        now = self._services.now()
        alive = {*self._clock.alive(members, now), services.peer_id} & {*members}
        for name in names:
            self.failures.pop(name, None)
            self.failure_summaries.pop(name, None)
            self._oversized_upgrades.discard(name)
            steps = migration.migrate(services.catalog, name, lambda: self._spaces, alive, self.unconverted_timers)
            self._advance_migration(name, steps)
        self._replan_at = now + _REPLAN_INTERVAL if self._waiting_upgrades() or self._oversized_upgrades else math.inf

    def _waiting_upgrades(self) -> list[str]:
        """Return the objects whose upgrade is worth planning again. One that has failed needs other code instead."""
        blocked = {*self._migrations, *self.failures}
        if self._upgrade_size_max() == math.inf:
            blocked -= self._oversized_upgrades
        definitions = self._services.catalog.definitions
        newer = [name for name, each in definitions.items() if each.version > each.data_version(self._spaces)]
        return [name for name in newer if name not in blocked]

    def _advance_migration(self, name: str, steps: migration.Migration, is_ok: Any = None) -> None:
        """Tell a migration how its last step went, and get the next. After the final one, the commands may run."""
        definition = self._services.catalog.definitions[name]
        try:
            self._migrations[name] = (steps, steps.send(is_ok))
        except StopIteration:
            self._migrations.pop(name, None)
        commands = {key for key, target in self._services.catalog.commands.items() if target.definition is definition}
        is_ready = name not in self._migrations and definition.may_access(self._spaces)
        self._runnable = self._runnable | commands if is_ready else self._runnable - commands
        # Timers may have been paused for this.
        self._due_at = -math.inf
