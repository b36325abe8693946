"""Runs commands, timers and migrations one at a time on the leader, and turns their writes into log entries.

The executor works in *rounds*. Each round produces at most one log entry, in these steps:

1. Run the next step of each migration, which adapts the data to the leader's code.
2. Run the batches of commands that callers have sent, unless it is the turn of overdue timers.
3. If it is due, do the *maintenance*: expire leases, run timers, and expire sessions.
4. *Seal* the round into a `Proposal`: one entry, and the responses to send once that entry is committed.

The `Round` collects the writes. The `Migrator` does step 1, and the `TimerRunner` handles leases and timers.

The executor does not wait for a commit before it starts the next round, so its state is *speculative*: it is ahead of
the committed log. Even an error or a result without writes may depend on that state, so every response waits for the
commit. If the log refuses a proposal, the leader discards the executor, and starts a new one.

While the disk is nearly full or the state exceeds its quota, a transaction runs as usual, but is discarded if it needs
more space. So commands that delete data keep working, and applications need not mark them. Migrations also keep
running, because the commands of an object, including its deletes, wait for the object's migration. Only an upgrade that
is too large for the remaining disk space is put off.

There are three clocks. Names that end in ``_at`` are monotonic seconds, ``time_us`` is the cluster time of timers, and
``uptime_us`` is the time of leases; see `zmqraft.replicated.leader.clock`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.errors import (
    AccessDeniedError,
    CommandError,
    DiskFullError,
    IdempotencyKeyError,
    QuotaExceededError,
    ResultDecodeError,
    SchemaError,
    shown,
)
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import manifests
from zmqraft.replicated.leader import sessions
from zmqraft.replicated.leader.clock import LEAP, LEAP_DELAY, UPTIME_STEP_MAX, LeaderClock
from zmqraft.replicated.leader.migrator import Migrator
from zmqraft.replicated.leader.round import Round, state_size
from zmqraft.replicated.leader.series import CommandSeries, state_after
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.timer_runner import TimerRunner
from zmqraft.replicated.leader.worker import Steps
from zmqraft.replicated.messages import (
    BATCH_SIZE,
    DROP,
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
from zmqraft.replicated.store import gaps, timers
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.records import EMPTY, Space, Store, WriteSet
from zmqraft.replicated.store.schema import (
    SCHEMAS,
)
from zmqraft.replicated.store.transaction import Transaction
from zmqraft.server.host.interface import Shortage

logger = get_logger(__name__)

#: An entry takes no more batches once it has this many bytes.
_ENTRY_SIZE: Final = 256 * 1024
#: An entry takes no more batches once its round has run for this many seconds.
_ENTRY_SECONDS: Final = 0.005
#: Seconds for which one batch may run. Its remaining calls are then skipped, so that other callers get their turn.
_SLICE_SECONDS: Final = 0.05
#: Overdue timers get this many seconds for each second in which commands have added to their work. One command can
#: create thousands of timers or expiring keys, which would otherwise pile up.
_TIMER_TIME_FACTOR: Final = 2
#: The most seconds that they get for each added record. So a command that is merely slow earns them nothing.
_TIMER_SECONDS_PER_RECORD: Final = 0.001
#: The most seconds that they get for one round. Commands, including the renewals of leases, wait meanwhile.
_TIMER_CREDIT_MAX: Final = 2.0
#: The least seconds that each run of the timers counts as, so that the credit ends even if the clock is coarse.
_TIMER_RUN_MIN: Final = 0.001
#: The maximum number of idempotency keys or sessions that expire in one round, or are evicted for one call.
_CHUNK: Final = 256
#: The executor pauses while its uncommitted entries exceed this many bytes.
_UNCOMMITTED_SIZE_MAX: Final = 16 * 1024 * 1024
#: Each entry counts as at least this many bytes, which also limits the number of uncommitted entries.
_ENTRY_SIZE_MIN: Final = 64 * 1024
#: While leases exist, the executor periodically writes a *tick*: an entry that only records the uptime. This is the
#: interval between ticks at the start of a term, in seconds. A new leader resumes from the last committed uptime, so if
#: the interval were long, frequent elections could stop the uptime, and leases would never expire.
_TICK_MIN: Final = 0.05
#: The interval between ticks grows with the age of the term, up to this many seconds.
_TICK_MAX: Final = 1.0
#: An idle cluster records its time weekly, so that a restart does not look like a leap of the clock.
_IDLE_MAX_US: Final = 7 * 86_400_000_000
#: Seconds between sweeps for expired sessions and idempotency keys.
_SWEEP_INTERVAL: Final = 60.0
#: Seconds for which the executor pauses after it has refused a call for lack of disk space. Even a refusal takes a log
#: entry, so callers that retry at once would otherwise use up the remaining space.
_SHORTAGE_PAUSE: Final = 0.02
#: The fraction of the quota up to which commands with `Trait.ADDS_WORK` may make the state grow. Such commands accept
#: work for later, like a new job. Their limit is lower, so that there is room to finish the work already accepted.
_NEW_WORK_USAGE_MAX: Final = 0.9
#: The same fraction for all other commands.
_COMMAND_USAGE_MAX: Final = 1.0
#: The spaces that determine when a timer or a lease is due.
_SCHEDULES: Final = (timers.SCHEDULE, timers.ENDED, timers.RETRYING, timers.EXPIRY)
#: These return the parts of an `Outcome`.
_record: Final = attrgetter("record")
_result: Final = attrgetter("result")


@dataclass(slots=True, eq=False)
class PendingRequest:
    """A request that awaits its response."""

    operation: Operation
    caller: Caller
    #: The routing id and message id, or None for a request from this process.
    route: tuple[bytes, bytes] | None
    #: Sends the encoded response.
    reply: Callable[[bytes], None]
    #: The bytes that count toward the limit for pending reads.
    size: int
    #: The monotonic time after which a batch is skipped instead of run, or a long poll ends.
    expires_at: float = math.inf
    #: The request's number in the `CommandQueue`.
    number: int | None = None


class Proposal(NamedTuple):
    """The output of one round."""

    #: The entry, in several fragments if it is too large for the log.
    payloads: list[bytes]
    #: The state after the entry.
    store: Store
    #: Each request, with the status and the value of its `Response`.
    responses: list[tuple[PendingRequest, Status, Any]]
    #: The member that should take over the leadership, because it can run a call that this leader's code cannot.
    successor: str | None
    #: The executor that has made this proposal.
    executor: Executor
    #: The bytes that count toward the executor's limit of uncommitted entries.
    cost: int


class ExecutorHost(NamedTuple):
    """The functions that an `Executor` needs from its owner. The executor calls them in its own thread."""

    #: Appends an entry to the log.
    propose: Callable[[Proposal], None]
    #: Moves the new requests into the given inbox, and returns whether the inbox has any requests.
    refill: Callable[[deque[PendingRequest]], bool]
    #: Returns the lack of disk space for which writes must be refused, or None.
    shortage: Callable[[], Shortage | None]
    #: Returns the bytes that the leader's own disk can still take if it is low on space, or else infinity.
    spare_size: Callable[[], float]
    #: Returns the bytes of uncommitted entries for which the disks have room.
    pending_size_max: Callable[[], float] = lambda: math.inf


def _added_timer_work(before: Mapping[str, Space], after: Mapping[str, Space], due_objects: Container[str]) -> int:
    """Return the number of new timers, and of new records in objects whose timers are due, such as expiring keys."""
    names = [name for name in after if name == timers.TIMERS or name.partition(".")[0] in due_objects]
    return sum(max(after[name].length - before.get(name, EMPTY).length, 0) for name in names)


class Executor:
    """The only writer of the state. It starts from ``store``, the state after the last entry in the leader's log.

    The main loop is the generator `steps`, which must run on a `Worker`. Another thread may append to ``inbox``, and
    assign ``members`` and ``committed_cost``. That thread must then wake the worker.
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
        #: The total `Proposal.cost` of the committed proposals.
        self.committed_cost = 0
        #: Whether the executor may be waiting for a commit.
        self.is_paused = False
        self._services = services
        self._term = term
        self._clock = clock
        self._host = host
        self._round = Round(services, term, store, clock, host.shortage, members)
        self._migrator = Migrator(services, clock, self._round, host.shortage, host.spare_size)
        self._timers = TimerRunner(services, self._round, self._migrator, host.shortage)
        #: See the attributes of `Migrator` with the same names.
        self.failures = self._migrator.failures
        self.failure_summaries = self._migrator.failure_summaries
        self.unconverted_timers = self._migrator.unconverted_timers
        # The responses that wait for the commit of the current round.
        self._responses: list[tuple[PendingRequest, Status, Any]] = []
        self._proposed_cost = 0
        # When to expire sessions and idempotency keys.
        self._sweep_at = -math.inf
        # When to record the uptime even if nothing else happens.
        self._tick_at = -math.inf
        # When the pause after a refusal for lack of disk space ends.
        self._resume_at = -math.inf
        # The seconds for which overdue timers run before the next command; see `_TIMER_TIME_FACTOR`.
        self._timer_credit = 0.0
        # The maintenance is due as soon as any of the three clocks reaches its value here.
        self._due_at = -math.inf
        self._due_time_us = -math.inf
        self._due_uptime_us = -math.inf
        # The spaces in `_SCHEDULES`, as they were after the last maintenance. If a command changes one of them, the
        # due times above may be outdated, so the maintenance is due as well.
        self._schedules: list[Space | None] = []

    @property
    def members(self) -> Sequence[str]:
        """The ids of the members."""
        return self._round.members

    @members.setter
    def members(self, members: Sequence[str]) -> None:
        self._round.members = members

    @property
    def next_timer_us(self) -> float:
        """The cluster time at which the next timer is due, or infinity. Paused and waiting timers do not count."""
        return self._timers.next_due_us()

    @property
    def has_backlog(self) -> bool:
        """Whether timers or lease expirations are due, because they did not fit into the last round."""
        return self._due_time_us <= self._round.time_us or self._due_uptime_us <= self._round.uptime_us

    @property
    def idle_until_us(self) -> float:
        """The cluster time until which no timer, migration or requested sweep is due. Any thread may read it."""
        is_maintenance_requested = self._due_at == -math.inf or self._sweep_at == -math.inf
        if self._migrator.running or is_maintenance_requested:
            return -math.inf
        return self._due_time_us

    def request_sweep(self) -> None:
        """Expire sessions and idempotency keys in the next round, after a test has advanced the cluster time."""
        self._sweep_at = -math.inf
        self._due_at = -math.inf

    def steps(self) -> Steps[None]:
        """Run rounds forever. If the code does not fit the data, raise SchemaError before writing anything."""
        services = self._services
        services.verify(self._round.store)
        self._clock.resume(self._round.store)
        # A new leader may not know the cluster time until other members have reported their clocks.
        while not self._round.read_clock(now := services.now()):
            yield now + _TICK_MIN
        self._maybe_jump()
        self._migrator.announce(services.peer_id, services.manifest)
        while True:
            now = services.now()
            # The thread that updates `committed_cost` only wakes the executor if `is_paused` is set. So set the flag
            # before reading `committed_cost`, or a wakeup could be missed.
            self.is_paused = True
            if self._proposed_cost - self.committed_cost > min(_UNCOMMITTED_SIZE_MAX, self._host.pending_size_max()):
                yield math.inf
                continue
            self.is_paused = False
            if now < self._resume_at:
                yield self._resume_at
                continue
            yield from self._run_round(now)
            if services.skip_idle_time is not None and services.skip_idle_time(self.idle_until_us):
                continue
            if not self.inbox and not self._migrator.running:
                yield self._idle_until(now)

    def _maybe_jump(self) -> None:
        """Skip the revisions that an earlier cluster may have used; see `gaps`."""
        store = self._round.store
        is_new = store.revision == 0 and self._services.starts_with_jump
        if is_new or gaps.is_recovered(store, self._term):
            time_us = self._round.time_us + self._clock.pending_leap_us
            self._round.add_writes(gaps.jump(store, time_us), name=gaps.JUMP)

    def _run_round(self, now: float) -> Steps[None]:
        """Run one round, which proposes at most one entry."""
        current = self._round
        migrator = self._migrator
        needs_plan = migrator.planned_members != current.members or now >= migrator.replan_at
        if migrator.running or needs_plan:
            current.read_clock(now)
            yield from self._migrate()

        self._host.refill(self.inbox)
        earlier_spaces = current.spaces
        commands_seconds = 0.0
        while self._timer_credit <= 0 and (self.inbox or self._host.refill(self.inbox)):
            request = self.inbox.popleft()
            # Read the clock for each request. With an older reading, a lease could start before it was requested, and
            # so expire earlier than its holder assumes.
            started_at = self._services.now()
            current.read_clock(started_at)
            status, value = yield from self._handle(request, started_at)
            self._responses.append((request, status, value))
            commands_seconds = self._services.now() - now
            if current.size >= _ENTRY_SIZE or commands_seconds >= _ENTRY_SECONDS:
                break
        if not self._responses:
            current.read_clock(self._services.now())

        needs_maintenance = (
            now >= self._due_at
            or current.time_us >= self._due_time_us
            or current.uptime_us >= self._due_uptime_us
            or self._schedules != [*map(current.spaces.get, _SCHEDULES)]
        )
        if needs_maintenance:
            yield from self._maintain(now, commands_seconds, earlier_spaces)

        needs_tick = now >= self._tick_at and current.space(timers.LEASES).length
        is_stale = current.time_us >= current.store.time_us + _IDLE_MAX_US
        has_output = current.records or self._responses or current.successor is not None
        if has_output or needs_tick or is_stale:
            self._propose()
            term_age = now - self._clock.started_at
            self._tick_at = now + min(max(term_age, _TICK_MIN), _TICK_MAX)
        # These come after the proposal, so that they do not delay the callers.
        current.log_quotas(now)
        if needs_maintenance:
            self._schedule_maintenance()
        if self._timer_credit and not self.has_backlog:
            self._timer_credit = 0.0

    def _maintain(self, now: float, commands_seconds: float, earlier_spaces: Mapping[str, Space]) -> Steps[None]:
        """Do the maintenance of a round whose commands have run for ``commands_seconds``, on ``earlier_spaces``."""
        spaces = self._round.spaces
        started_at = self._services.now()
        yield from self._timers.run(now)
        used = max(self._services.now() - started_at, _TIMER_RUN_MIN)
        earned = min(_TIMER_TIME_FACTOR * commands_seconds, _TIMER_CREDIT_MAX)
        if earned > used:
            added_count = _added_timer_work(earlier_spaces, spaces, self._timers.due_objects)
            earned = min(earned, added_count * _TIMER_SECONDS_PER_RECORD)
        self._timer_credit = max(self._timer_credit + earned - used, 0.0)
        if now >= self._sweep_at:
            self._sweep(now)

    def _migrate(self) -> Steps[None]:
        has_advanced = yield from self._migrator.run()
        if has_advanced:
            # Timers may have been paused for a migration.
            self._due_at = -math.inf

    def _sweep(self, now: float) -> None:
        """Record a pending leap of the clock, and expire sessions and idempotency keys."""
        if leap_us := self._clock.pending_leap_us:
            logger.warning(
                "%s: the system clock is %d days ahead of the cluster time, which follows it after %d s. "
                "If the clock is wrong, correct it or stop this peer now, or timers will fire early",
                self._services.peer_id,
                leap_us // 86_400_000_000,
                LEAP_DELAY,
            )
        writes = WriteSet(self._round.spaces)
        limits = self._services.limits
        is_recorded = self._round.space(LEAP).length > 0
        if leap_us and not is_recorded:
            wall_us = self._round.time_us + leap_us
            writes.put(LEAP, key=b"", data=wall_us.to_bytes(8))
        elif is_recorded and not leap_us:
            writes.put(LEAP, key=b"", data=None)
        is_done = sessions.expire(writes, self._round.time_us, limits, _CHUNK)
        # If more has expired than one round handles, the sweep stays due.
        if is_done:
            self._sweep_at = now + min(_SWEEP_INTERVAL, limits.idempotency_ttl)
        self._round.add_writes(writes)

    def _schedule_maintenance(self) -> None:
        self._schedules = [*map(self._round.spaces.get, _SCHEDULES)]
        poll_at = self._timers.next_poll_at()
        self._due_at = min(self._sweep_at, poll_at)
        self._due_time_us = self._timers.next_due_us()
        self._due_uptime_us = timers.next_expiry_us(self._round.space(timers.EXPIRY))

    def _idle_until(self, now: float) -> float:
        """Return the monotonic time at which the next round is due, unless a request arrives earlier."""
        timer_at = now + (self._due_time_us - self._round.time_us) / 1e6
        deadline = min(self._due_at, self._migrator.replan_at, timer_at)
        if self._due_uptime_us < math.inf:
            # There are leases. Read the clock often enough that the uptime does not mistake idle time for a stall.
            expires_at = now + (self._due_uptime_us - self._round.uptime_us) / 1e6
            deadline = min(deadline, expires_at, self._tick_at, now + UPTIME_STEP_MAX / 2)
        # Add 10 microseconds. The clocks count whole microseconds, so a very short wait might not advance them.
        return deadline + 1e-5

    def _propose(self) -> None:
        """Seal the round, and pass it to the log."""
        successor = self._round.successor
        payloads = self._round.seal()
        store = self._round.store
        cost = max(sum(map(len, payloads)), _ENTRY_SIZE_MIN)
        proposal = Proposal(payloads, store, self._responses, successor, self, cost)
        self._responses = []
        self._proposed_cost += cost
        self._host.propose(proposal)
        # This comes after the proposal, so that it does not delay the callers.
        self._round.state_size = state_size(store.spaces)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _handle(self, request: PendingRequest, now: float) -> Steps[tuple[Status, Any]]:
        """Run a request, and return the status and the value of its response."""
        operation = request.operation
        owner = request.caller.key
        if isinstance(operation, Announce):
            self._migrator.announce(operation.member_id, operation.manifest)
            # Migrate before responding. After the response, the member reports that it is ready, and its application
            # may then expect the upgraded data.
            yield from self._migrate()
            return Status.OK, None
        if isinstance(operation, Undecodable):
            return Status.REFUSED, operation.refusal
        if not isinstance(operation, Commands):  # The only other request is OpenSession.
            return Status.OK, self._open_session(owner)
        stored_owner, number, results = sessions.read_session(self._round.spaces, operation.session_id)
        # The owner is None if the session has expired. A batch with a lower number than the stored one is a delayed
        # duplicate, whose response nobody awaits.
        if stored_owner != owner or operation.number < number:
            return Status.SESSION_EXPIRED, None
        if operation.number == number:
            # This is a retry of the latest batch, so it gets the stored results.
            return Status.OK, results
        if now > request.expires_at:
            results = [SKIPPED] * len(operation.calls)
        else:
            results = yield from self._run_batch(operation.calls, request.caller, now + _SLICE_SECONDS)
        session = (owner, operation.number, tuple(results))
        writes = WriteSet(self._round.spaces)
        sessions.write_session(writes, operation.session_id, session, self._round.time_us, self._services.limits)
        self._round.add_writes(writes)
        return Status.OK, results

    def _open_session(self, owner: str) -> bytes:
        session_id = self._services.random.randbytes(SESSION_ID_SIZE)
        writes = WriteSet(self._round.spaces)
        session = (owner, 0, None)  # No batch has run yet: the number is 0, and there are no results.
        sessions.write_session(writes, session_id, session, self._round.time_us, self._services.limits)
        self._round.add_writes(writes)
        return session_id

    def _run_batch(self, batch: list[Invocation], caller: Caller, deadline: float) -> Steps[list[bytes]]:
        """Run the calls of a batch, and return a result for each.

        At least one call runs. Once the deadline or the size limit is reached, the remaining calls get the result
        `SKIPPED`, and the caller sends them again.
        """
        results: list[bytes] = []
        size_before = self._round.size
        results_size = 0
        while len(results) < len(batch):
            room = BATCH_SIZE - (self._round.size - size_before) - results_size
            if results and (room <= 0 or self._services.now() >= deadline):
                break
            name, sent_key, arguments, code = call = batch[len(results)]
            key = sessions.scoped(sent_key, caller) if sent_key else None
            admitted = self._admit(name, key, arguments, caller, code)
            if isinstance(admitted, bytes):
                new_results = [admitted]
            elif admitted.context.usage < _NEW_WORK_USAGE_MAX:
                series = CommandSeries(self._services, batch[len(results) :], caller, admitted, self._versioning)
                outcomes, last = yield from series.run(deadline, room)
                self._round.advance(*state_after(last, outcomes[-1]), b"".join(map(_record, outcomes)))
                new_results = [*map(_result, outcomes)]
            else:
                result = yield from self._run_near_quota(call, caller, admitted)
                if result == SKIPPED:
                    break
                new_results = [result]
            results += new_results
            results_size += sum(map(len, new_results))
        return results + [SKIPPED] * (len(batch) - len(results))

    def _run_near_quota(self, call: Invocation, caller: Caller, transaction: Transaction) -> Steps[bytes]:
        """Run one call while the quota or a disk is nearly full, and discard it if it needs too much space."""
        name, _, _, _ = call
        series = CommandSeries(self._services, [call], caller, transaction, self._versioning)
        (outcome,), _ = yield from series.run(math.inf, BATCH_SIZE)
        if outcome.error is not None:
            return outcome.result
        adds_work = self._services.catalog.commands[name].adds_work or transaction.adds_work
        usage_max = _NEW_WORK_USAGE_MAX if adds_work else _COMMAND_USAGE_MAX
        if (error := self._round.space_error(name, transaction, usage_max)) is not None:
            return self._refuse_for_space(error)
        self._round.add_transaction(transaction, outcome.record)
        return outcome.result

    def _refuse_for_space(self, error: DiskFullError) -> bytes:
        """Return the result of a call that does not fit: the error, or `SKIPPED` if another leader may accept it."""
        if isinstance(error, QuotaExceededError):
            return refusal(error)
        self._resume_at = self._services.now() + _SHORTAGE_PAUSE
        # The shortage may just have ended, with the leadership.
        shortage = self._host.shortage()
        return SKIPPED if shortage is None or shortage.awaits_successor else refusal(error)

    def _admit(
        self, name: str, key: bytes | None, arguments: bytes, caller: Caller, code: bytes
    ) -> Transaction | bytes:
        """Begin the transaction in which a call can run, or else return the call's encoded result.

        A call gets its result here if it repeats an idempotency key, is a built-in command, or cannot run now. ``code``
        is the caller's encoded `Code`, which describes its version and classes.
        """
        if key is not None:
            try:
                result = sessions.recall(self._round.spaces, key, name, code)
                if result is None and not self._round.make_room_for_key(name, _CHUNK):
                    return SKIPPED  # The caller sends it again, and the eviction continues.
            except (IdempotencyKeyError, ResultDecodeError, QuotaExceededError) as error:
                return refusal(error)
            if result is not None:
                return result
        if name == DROP:
            return self._drop(arguments.decode(errors="replace"), caller)
        if name == RESET_TIME:
            caller_seconds = int.from_bytes(arguments[:8])
            return self._reset_time(caller_seconds, caller)
        target = self._services.catalog.commands.get(name)
        if target is not None and (versioning := self._versioning(name, code)) is not None:
            return self._round.begin(target.definition, caller, versioning)
        return self._migrator.reject_or_hand_over(name, target, code if target is None or target.is_gated else None)

    def _versioning(self, name: str, code: bytes) -> Versioning | None:
        """Return how a command's code relates to the data, or None if it cannot run now. This changes nothing."""
        target = self._services.catalog.commands.get(name)
        if target is None or name not in self._migrator.runnable:
            return None
        try:
            # The caller's code must fit the stored schema. A command that is not *gated* accepts any version.
            return target.definition.versioning(self._round.spaces, code if target.is_gated else None)
        except SchemaError:
            return None  # The rejection checks the code again, and reports the error.

    def _drop(self, name: str, caller: Caller) -> bytes:
        if caller.role < KeyRole.ADMIN:
            return refusal(AccessDeniedError(f"the key {caller.name} needs the role admin to drop an object"))
        if self._round.space(SCHEMAS).get(name.encode()) is None:
            return refusal(CommandError(f"there is no stored object {shown(name)}"))
        users = [
            member_id
            for member_id in self._round.members
            if manifests.code_of(self._round.spaces, member_id, name) is not None
        ]
        if users:
            return refusal(CommandError(f"{name} cannot be dropped: the code of {', '.join(users)} still has it"))
        writes = WriteSet(self._round.spaces, self._round.revision + 1)
        writes.drop(name)
        writes.put(SCHEMAS, name.encode(), data=None)
        timers.remove_timers_of(writes, name)
        self._round.add_writes(writes, caller.name, DROP)
        return RETURNED

    def _reset_time(self, caller_seconds: int, caller: Caller) -> bytes:
        services = self._services
        if caller.role < KeyRole.ADMIN:
            return refusal(AccessDeniedError(f"the key {caller.name} needs the role admin to reset the cluster time"))
        if (shortage := self._host.shortage()) is not None and not shortage.awaits_successor:
            return refusal(DiskFullError(f"the cluster time was not reset: {shortage.reason}"))
        now = services.now()
        self._round.read_clock(now)
        try:
            time_us = self._clock.set_back(self._round.members, now, services.wall_seconds(), caller_seconds)
        except CommandError as error:
            return refusal(error)
        step_us = self._round.time_us - time_us
        self._round.time_us = time_us
        writes = WriteSet(self._round.spaces, self._round.revision + 1)
        # Move the stored times back by the same step, so that timers keep their delays, and records their ages.
        timers.shift(writes, step_us)
        for name in (sessions.SESSIONS, sessions.KEYS, manifests.MEMBERS):
            sessions.shift(writes, name, step_us)
        self._round.add_writes(writes, caller.name, RESET_TIME)
        logger.warning("%s: an admin has set the cluster time back by %d s", services.peer_id, step_us // 10**6)
        return RETURNED
