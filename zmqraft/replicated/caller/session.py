"""The caller's side of every request for replicated objects, whether from a `Peer`, an `Observer` or a `Client`.

`CallSession` is sans-I/O. Its base class finds the leader and retransmits. Within its one deadline, a `Call` is:

1. *queued*, until the next tick puts the calls of its kind into a batch;
2. *in flight* in an RPC, which is retried unchanged until a leader responds. A call that the leader has not run returns
   to step 1, after a delay if it was *postponed*;
3. *unapplied*, if this process has a replica, until that includes the call, so that the caller reads its own write.

A batch of commands carries the id and the next number of a *client session* (`SessionState`), by which the cluster
recognizes a retry. One `CallSession` opens several of those, to have several batches in flight.

Background work, such as renewing a lease, runs in the same thread, as the generator of a `Task`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

from zmqraft._logging import get_logger
from zmqraft.client.session.requests import ClusterInfo, Liveness, Request, RequestContext
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError, LeaseLostError, RemoteProtocolError
from zmqraft.replicated.caller.call_queue import COMMAND, QUERY, REPLICA_LAG, Call, CallKind, CallQueue
from zmqraft.replicated.messages import (
    POSTPONED,
    REFRESH,
    SKIPPED,
    Commands,
    Invocation,
    OpenSession,
    Operation,
    Position,
    Queries,
    Response,
    Status,
    Wait,
    WatchTable,
    decode_refusal,
    decode_response,
    encode_request,
)

logger = get_logger(__name__)

_T = TypeVar("_T")
#: An operation, or a function that returns one for each attempt.
_Message: TypeAlias = Operation | Callable[[], Operation]

#: The number of batches of one kind in flight. Each batch of commands needs a session of its own.
_BATCHES_MAX: Final = 4
#: Seconds after which an idle session is not used again. It may have expired, which would make a retry ambiguous.
_SESSION_IDLE_MAX: Final = 300.0
#: Seconds before a postponed call is submitted again.
_RETRY_DELAY: Final = 0.1
#: Minimum seconds between two sweeps for expired deadlines.
_SWEEP_INTERVAL: Final = 0.005
#: A sweep visits every pending call. To bound that cost, the interval is also at least this many seconds per call.
_SWEEP_INTERVAL_PER_CALL: Final = 10e-6
#: Cancelled calls are also swept whenever the queues have doubled, from this length on.
_SWEEP_COUNT_MIN: Final = 4096
#: Seconds for which a request waits for its response before it is retried.
_RPC_TIMEOUT: Final = 0.5
#: Seconds without a batch in flight after which the latency of the last one no longer extends the timeouts.
_LATENCY_TTL: Final = 2.0
#: The maximum latency to allow for, as a fraction of the timeout of an urgent call. A renewal that waits for a frozen
#: leader then looks for the next one after three times this fraction, well before its holder gives up.
_URGENT_LATENCY_RATIO: Final = 1 / 8
#: The ``grace_delay_s`` of `ClientSession`.
_GRACE_DELAY: Final = 0.1
#: The ``members_interval_s`` of `ClientSession`.
_MEMBERS_INTERVAL: Final = 10.0


#: Background work in the session's thread. It yields a call and receives its outcome, or yields the time until which it
#: sleeps, unless `Task.wake` is called earlier.
Routine: TypeAlias = Generator[Call | float, Any, _T]


class Routing(NamedTuple):
    """Where a member's process must send its requests."""

    leader_id: str | None
    #: Why the leader has changed.
    reason: str
    #: The URLs at which this process reaches the other members, by id.
    urls: dict[str, str]
    cluster_id: str | None
    #: Whether this peer is in the configuration.
    is_voter: bool
    #: Submits a request without a socket, if this peer is the leader. The callback gets the response in any thread.
    submit: Callable[[Operation, Callable[[bytes], None]], None] | None


class SessionDriver(Protocol):
    """Runs a session in some thread; see `Driver`."""

    def now(self) -> float: ...
    def boot_time(self) -> float: ...
    def check(self) -> None: ...
    def call(self, command: Callable[[float], object]) -> None: ...
    def post(self, command: Callable[[float], object]) -> None: ...
    def close(self) -> None: ...


class Task:
    """A running `Routine`. Use it only in the session's thread. An exception from the routine ends the session."""

    def __init__(self, session: CallSession, routine: Routine[None], is_urgent: bool) -> None:
        self._session = session
        self._is_urgent = is_urgent
        self._routine = routine
        self._is_done = False

    def done(self) -> bool:
        """Return whether the routine has ended or was cancelled."""
        return self._is_done

    def cancel(self) -> None:
        """End the routine where it waits."""
        self._is_done = True
        self._session.sleeping.pop(self, None)

    def wake(self) -> None:
        """End the current sleep, if any."""
        if self in self._session.sleeping:
            self._session.sleeping[self] = -math.inf

    def resume(self, result: Any = None, error: BaseException | None = None) -> None:
        """Run the routine until it waits again."""
        if self._is_done or self._session.closed:
            return
        try:
            if error is None:  # noqa: SIM108
                step = self._routine.send(result)
            else:
                step = self._routine.throw(error)
        except StopIteration:
            self._is_done = True
            return
        if isinstance(step, Call):
            step.sink = _TaskSink(self)
            step.is_urgent = self._is_urgent
            self._session.submit(step)
        elif not self._is_done:
            self._session.sleeping[self] = step


class _TaskSink:
    """The `Sink` of one call of a task. Each call has its own, so that a late response cannot resume the task again."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._is_done = False

    def done(self) -> bool:
        return self._is_done or self._task.done()

    def set_result(self, result: Any, /) -> None:
        self._is_done = True
        self._task.resume(result)

    def set_exception(self, exception: BaseException, /) -> None:
        self._is_done = True
        self._task.resume(error=exception)


@dataclass(slots=True)
class SessionState:
    """An open client session (Raft thesis, §6.3), which has at most one batch in flight."""

    id: bytes
    number: int
    used_at: float


class _Rpc(Request):
    """A request to the leader, and the calls that wait for its response."""

    __slots__ = (
        "_link",
        "_operation",
        "_session",
        "attempts",
        "calls",
        "is_local",
        "link_sent_at",
        "liveness",
        "queue",
        "session_state",
        "started_at",
    )

    def __init__(
        self, session: CallSession, operation: _Message, calls: list[Call], queue: CallQueue, now: float
    ) -> None:
        super().__init__([b""], sink=self)
        self._session = session
        self._operation = operation
        self.calls = calls
        self.queue = queue
        #: When it was first sent.
        self.started_at = now
        #: When it was first sent over the current connection, so that the latency excludes a failover.
        self.link_sent_at = now
        self._link = session.link
        self.session_state: SessionState | None = None
        #: The number of transmissions that a leader may have run.
        self.attempts = 0
        #: Whether the latest attempt has bypassed the session's connection, as to a leader in this process.
        self.is_local = False

    def operation(self) -> Operation:
        """Return what to send in the next attempt."""
        return self._operation() if callable(self._operation) else self._operation

    def prepare(self, session: RequestContext, now: float) -> bool:
        operation = self.operation()
        message_type, frames = encode_request(operation)
        # A long poll may outlast the RPC timeout. If its response is lost, the caller sends a new one.
        is_long_poll = isinstance(operation, Wait) or (isinstance(operation, WatchTable) and operation.wait)
        self.liveness = Liveness.LONG_POLL if is_long_poll else Liveness.REPLIES
        self.frames = [self.id, message_type, session.secret, *frames]
        self.attempts += 1
        if self._link != self._session.link:
            self._link = self._session.link
            self.link_sent_at = now
        return True

    def receive(self, frames: Sequence[bytes], session: RequestContext, now: float) -> None:
        self._session.on_response(self, decode_response(frames), now)

    def set_result(self, result: Any, /) -> None:
        raise AssertionError("responses go to CallSession.on_response")

    def set_exception(self, exception: BaseException, /) -> None:
        self._session.on_refusal(self, exception)


class CallSession(ClientSession):
    """Sends calls to the leader.

    Args:
        peers: Seed peers, as pairs of id (or None) and canonical URL.
        secret: The cluster secret.
        member_id: The id of the member that this process is or may become.
    """

    def __init__(self, peers: Sequence[tuple[str | None, str]], secret: bytes, member_id: str | None = None) -> None:
        super().__init__(
            peers, secret=secret, timeout=_RPC_TIMEOUT, grace_delay_s=_GRACE_DELAY, members_interval_s=_MEMBERS_INTERVAL
        )
        #: Runs a function in the session's thread, from any thread. Required for `set_routing`.
        self.post: Callable[[Callable[[float], object]], None]
        #: If set, a call only completes once this returns a position that covers it, so that local reads include it.
        self.applied: Callable[[], Position] | None = None
        #: If set, no call is sent until `release`. It returns the reason, for the calls that time out meanwhile.
        self.held_by: Callable[[], str] | None = None
        #: Why a call was last postponed, until one completes.
        self.postponement: str | None = None
        #: When each sleeping task wakes up.
        self.sleeping: dict[Task, float] = {}
        #: Called with an error by `close`, after which tasks are not resumed, and when the cluster is replaced.
        self.on_close: dict[Callable[[Exception], None], None] = {}
        #: The ids and URLs of the members, as last learned. Replaced when they change, so any thread may read it.
        self.members: tuple[tuple[str, str], ...] = ()
        #: The local member's view of the cluster, if there is one. Any thread may read it.
        self.routing: Routing | None = None
        #: Set while a caller on the direct path waits for the local replica. Call it in any thread after a change.
        self.wake_caller: Callable[[], None] | None = None
        # Completed calls and their results, which wait for the local replica to reach a position.
        self._unapplied: deque[tuple[Position, Sequence[Call], Sequence[Any]]] = deque()
        self._seeds = peers
        self._member_id = member_id
        self._queues = {kind: CallQueue() for kind in CallKind}
        self._postponed: deque[Call] = deque()
        self._rpcs: dict[_Rpc, None] = {}
        # The client sessions without a batch in flight.
        self._idle_sessions: list[SessionState] = []
        # The pending request for another client session.
        self._opening: _Rpc | None = None
        self._has_work = False
        # When the latency that the timeouts allow for was measured.
        self._measured_at = -math.inf
        self._sweep_at = math.inf
        self._sweep_count = _SWEEP_COUNT_MIN
        #: The error of the calls after `close`.
        self.close_error: Exception = ClosedError("the client is closed")

    # --- inputs -------------------------------------------------------------------------------------------------------

    def submit(self, call: Call, _now: float = 0.0) -> None:
        """Queue a call for the next `tick`."""
        if self.closed:
            call.fail(self.close_error)
            return
        if call.is_urgent:
            self._queues[call.kind].calls.appendleft(call)
        else:
            self._queues[call.kind].calls.append(call)
        self._has_work = True
        if call.deadline < self._sweep_at:
            self._sweep_at = call.deadline

    def spawn(self, routine: Routine[None], *, is_urgent: bool = False) -> Task:
        """Start a routine in the next `tick`. ``is_urgent`` becomes the `Call.is_urgent` of its calls."""
        task = Task(self, routine, is_urgent)
        self.sleeping[task] = -math.inf
        return task

    @property
    def is_waiting(self) -> bool:
        """Whether `on_applied` may have calls to complete. Thread-safe."""
        return bool(self._unapplied)

    def release(self) -> None:
        """Send the calls that `held_by` has held back, and all later ones."""
        self.held_by = None
        self._has_work = not self.closed

    def set_routing(self, routing: Routing | None, now: float) -> None:
        """Follow the local member's view of the cluster."""
        if routing is self.routing or routing is None or self.closed:
            return
        is_first = self.routing is None
        self.routing = routing
        if is_first:
            self.set_seeds([(peer_id, url) for peer_id, url in self._seeds if peer_id != self._member_id], now)
        self.cluster_id = routing.cluster_id
        if routing.submit is None:
            self.follow(routing.leader_id, [*routing.urls.items()], now)
            return
        for rpc in [rpc for rpc in self._rpcs if not rpc.is_local]:
            self.remove(rpc)
            self._send(rpc, now)

    def on_applied(self) -> None:
        """Complete the calls that local reads now include."""
        if self._unapplied and self.applied is not None:
            applied = self.applied()
            waiting = self._unapplied
            self._unapplied = deque((at, calls, results) for at, calls, results in waiting if not applied.covers(at))
            for position, calls, results in waiting:
                if applied.covers(position):
                    _resolve(zip(calls, results, strict=True))

    def tick(self, now: float) -> None:
        queues = self._queues
        if now >= self._sweep_at or len(queues[COMMAND].calls) + len(queues[QUERY].calls) > self._sweep_count:
            self._sweep(now)
        while self._postponed and self._postponed[0].retry_at <= now:
            self.submit(self._postponed.popleft())
        if self.sleeping:
            due = [task for task, wake_at in self.sleeping.items() if wake_at <= now]
            for task in due:
                # An earlier task may have cancelled this one.
                if self.sleeping.pop(task, None) is not None:
                    task.resume()
        if self._has_work:
            self._has_work = False
            if self.held_by is None:
                self._flush(now)
        super().tick(now)

    def next_time(self) -> float | None:
        if self._has_work:
            return -math.inf
        inherited = super().next_time()
        if inherited is None:
            inherited = math.inf
        retry_at = self._postponed[0].retry_at if self._postponed else math.inf
        earliest = min(self._sweep_at, retry_at, inherited, *self.sleeping.values())
        return None if earliest == math.inf else earliest

    def close(self, error: Exception | None = None) -> None:
        if self.closed:
            return
        # In this order, because another thread reads the error as soon as it sees the flag.
        self.close_error = error or self.close_error
        self.closed = True
        pending = self._remove_overdue(math.inf)
        self._has_work = False
        self.sleeping = {}
        super().close(error)
        for call, _ in pending:
            call.fail(self.close_error)
        for callback in [*self.on_close]:
            callback(self.close_error)

    # --- peers --------------------------------------------------------------------------------------------------------

    def learn(self, peers: Sequence[tuple[str, str]]) -> None:
        members = tuple(peers)
        if members and members != self.members:
            self.members = members
        # A peer never dials itself.
        super().learn([(each, url) for each, url in peers if self.routing is None or each != self._member_id])

    def is_other_cluster(self, info: ClusterInfo) -> bool:
        """Return whether to ignore a peer. If its cluster has replaced the known one, switch to that instead.

        Nothing carries over: the new leader knows neither the sessions nor the positions of watches.
        """
        is_new = self.routing is None and self.cluster_id not in (None, info.cluster_id)
        # Until its first commit, a peer could belong to any cluster, so neither its role nor its members count.
        if is_new and info.cluster_id is None:
            return True
        # A stray peer proves nothing. But once a majority of the members have moved on, the old cluster cannot commit.
        if is_new and info.leader_id is not None and 2 * len({*self.members} & {*info.peers}) > len(self.members):
            logger.warning("the cluster was replaced by %s; sessions, watches and leases end", info.cluster_id)
            self.cluster_id = info.cluster_id
            self._idle_sessions.clear()
            for callback in [*self.on_close]:
                callback(LeaseLostError("the cluster was recovered, restored from a backup, or created anew"))
        return super().is_other_cluster(info)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _flush(self, now: float) -> None:
        """Send the queued calls, as far as the limit of batches in flight allows."""
        commands = self._queues[COMMAND]
        queries = self._queues[QUERY]
        singles = self._queues[CallKind.OPERATION]
        while commands.calls and commands.batch_count < _BATCHES_MAX and self._idle_sessions:
            if now >= self._idle_sessions[-1].used_at + _SESSION_IDLE_MAX:
                self._idle_sessions.pop()
                continue
            if calls := self._take(commands, now):
                state = self._idle_sessions.pop()
                batch = self.next_batch(state, calls, now)
                self._send(self._new_rpc(batch, calls, now, state), now)
        if commands.calls and commands.batch_count < _BATCHES_MAX and self._opening is None:
            self._opening = self._new_rpc(OpenSession(), [], now)
            self._send(self._opening, now)
        while queries.calls and queries.batch_count < _BATCHES_MAX:
            if calls := self._take(queries, now):
                self._send(self._new_rpc(queries_for(calls, now), calls, now), now)
        while singles.calls:
            call = singles.calls.popleft()
            if not call.sink.done():
                self._send(self._new_rpc(call.operation, [call], now), now)

    def next_batch(self, state: SessionState, calls: list[Call], now: float) -> Commands:
        """Return the next batch of a client session. Any thread may call this for a session that it has borrowed."""
        state.number += 1
        member_id = None if self.routing is None else self._member_id
        return Commands(state.id, state.number, member_id, *_batch(calls, now))

    def _take(self, queue: CallQueue, now: float) -> list[Call]:
        calls, late = queue.take(now)
        for call in late:
            self._postpone(call, "this process has too many calls in flight", now)
        return calls

    def _postpone(self, call: Call, reason: str, now: float) -> None:
        call.reason = self.postponement = reason
        call.retry_at = now + _RETRY_DELAY
        self._postponed.append(call)

    def _new_rpc(self, operation: _Message, calls: list[Call], now: float, state: SessionState | None = None) -> _Rpc:
        self._limit_latency(calls, now)
        kind = calls[0].kind if calls else CallKind.OPERATION
        rpc = _Rpc(self, operation, calls, self._queues[kind], now)
        rpc.queue.batch_count += 1
        rpc.session_state = state
        self._rpcs[rpc] = None
        return rpc

    def _limit_latency(self, calls: list[Call], now: float) -> None:
        """Shorten the RPC timeout again after a slow batch has extended it, so that these calls fail over quickly."""
        queues = self._queues
        if now > self._measured_at + _LATENCY_TTL and not (queues[COMMAND].batch_count or queues[QUERY].batch_count):
            self.detector.limit_latency(0.0)
        elif calls and calls[0].is_urgent:
            self.detector.limit_latency(max(calls[0].deadline - now, 0.0) * _URGENT_LATENCY_RATIO)

    def _send(self, rpc: _Rpc, now: float) -> None:
        routing = self.routing
        rpc.is_local = routing is not None and routing.submit is not None
        if routing is not None and routing.submit is not None:
            rpc.attempts += 1
            routing.submit(rpc.operation(), lambda frame: self.post(partial(self._on_local_response, rpc, frame)))
            return
        was_idle = self.url is None
        self.start(rpc, now)
        if was_idle and routing is not None:
            self.follow(routing.leader_id, [*routing.urls.items()], now)

    # --- the direct path ----------------------------------------------------------------------------------------------

    # A caller that makes one call at a time borrows a client session, and sends by itself; see `DirectPath`.

    def is_sequential(self, kind: CallKind) -> bool:
        """Return whether calls of a kind have been coming one at a time, so batching gains nothing. Thread-safe."""
        queue = self._queues[kind]
        return queue.batch_length == 1 and not queue.batch_count

    def lend_session(self) -> SessionState | None:
        """Remove and return an idle client session, if there is one."""
        return self._idle_sessions.pop() if self._idle_sessions else None

    def return_session(self, state: SessionState, _now: float) -> None:
        """Take back the result of `lend_session`."""
        self._idle_sessions.insert(0, state)

    def adopt(
        self, call: Call, state: SessionState | None, batch: Commands | Queries, response: Response | None, now: float
    ) -> None:
        """Continue a call that was sent once on the direct path, and has got ``response`` instead of a result."""
        if self.closed:
            call.fail(self.close_error)
            return
        self._sweep_at = min(self._sweep_at, call.deadline)
        rpc = self._new_rpc(batch, [call], now, state)
        # Like a local response, this one says nothing about the session's own connection.
        rpc.attempts = 1
        rpc.is_local = True
        if response is not None:
            try:
                self.on_response(rpc, response, now)
                return
            except RemoteProtocolError:
                self.counters.malformed_replies += 1
        self._send(rpc, now)

    def complete(self, call: Call, position: Position, result: bytes, _now: float) -> None:
        """Complete a call that has got its result on the direct path, once the local replica includes it."""
        if self.closed:
            call.fail(self.close_error)
            return
        self._sweep_at = min(self._sweep_at, call.deadline)
        self._complete(position, [call], [result])

    # --- responses ----------------------------------------------------------------------------------------------------

    def _on_local_response(self, rpc: _Rpc, frame: bytes, now: float) -> None:
        if rpc in self._rpcs:
            self.on_response(rpc, decode_response([frame]), now)

    def on_response(self, rpc: _Rpc, response: Response, now: float) -> None:
        """Handle the response to a message. Raises RemoteProtocolError if it is malformed."""
        status, value, position = response
        if status is Status.OK and rpc.calls and rpc.calls[0].kind is not CallKind.OPERATION:
            self._on_results(rpc, value, position, now)
        elif status in (Status.NOT_LEADER, Status.LEADERSHIP_LOST):
            self._retry_with_leader(rpc, response, now)
        elif status is Status.REFUSED:
            self.on_refusal(rpc, decode_refusal(value))
        elif status is Status.POSTPONED:
            self._on_postponed(rpc, value, now)
        elif status is Status.SESSION_EXPIRED:
            self._on_session_expired(rpc)
        elif status is Status.PARTIAL:
            if rpc.queue is not self._queues[CallKind.OPERATION] or not rpc.calls:
                raise RemoteProtocolError("only a watch can have several responses")
            if not rpc.is_local:
                self.await_reply(rpc, now)
            self._complete(position, rpc.calls, [response])
        elif rpc is self._opening:
            self._on_session_opened(rpc, value, now)
        else:
            self._retire(rpc)
            self._complete(position, rpc.calls, [response])

    def _retry_with_leader(self, rpc: _Rpc, response: Response, now: float) -> None:
        # A peer that has lost its leadership may have run the attempt, unlike one that was not the leader.
        if response.status is Status.NOT_LEADER:
            rpc.attempts -= 1
        if rpc.is_local:
            self._send(rpc, now)
        else:
            leader_id = response.value if isinstance(response.value, str) else None
            self.on_not_leader(rpc, leader_id, now)

    def _on_postponed(self, rpc: _Rpc, reason: object, now: float) -> None:
        if rpc.session_state is not None or not isinstance(reason, str):
            raise RemoteProtocolError("only a request without a session can be postponed, and only with a reason")
        for call in self._withdraw(rpc):
            self._postpone(call, reason, now)

    def _on_session_expired(self, rpc: _Rpc) -> None:
        if rpc.session_state is None:
            raise RemoteProtocolError("a request without a session cannot find it expired")
        rpc.session_state = None
        if rpc.attempts > 1:
            # An earlier attempt may have run, and a new session would not recognize the retry.
            self.on_refusal(rpc, ClosedError("the client session expired during a retry"))
        else:
            self._retire(rpc)
            self._requeue(rpc, rpc.calls)

    def _on_session_opened(self, rpc: _Rpc, session_id: object, now: float) -> None:
        if not isinstance(session_id, bytes):
            raise RemoteProtocolError("the response does not have a session id")
        rpc.session_state = SessionState(session_id, 0, now)
        self._retire(rpc)

    def _on_results(self, rpc: _Rpc, results: Sequence[bytes], position: Position, now: float) -> None:
        if rpc.operation() is REFRESH and isinstance(results, tuple):
            results *= len(rpc.calls)
        if not isinstance(results, tuple) or len(results) != len(rpc.calls) or {*map(type, results)} != {bytes}:
            raise RemoteProtocolError("the response does not have one result per call")
        if rpc.session_state is not None:
            rpc.session_state.used_at = now
        rpc.queue.round_trip = now - rpc.started_at
        if not rpc.is_local:
            self._measured_at = now
            self.detector.allow_latency(now - rpc.link_sent_at)
        self._retire(rpc)
        calls = rpc.calls
        # `POSTPONED` and `SKIPPED` have the highest first bytes, so this finds any call that was not run.
        if max(results) >= POSTPONED:
            calls, results = self._resubmit(rpc, results, now)
        self._complete(position, calls, results)

    def _resubmit(self, rpc: _Rpc, results: Sequence[bytes], now: float) -> tuple[list[Call], list[bytes]]:
        """Queue the calls that were not run again. Return the others, and their results."""
        finished = []
        outcomes = []
        skipped = []
        for call, result in zip(rpc.calls, results, strict=True):
            if result == SKIPPED:
                skipped.append(call)
            elif result.startswith(POSTPONED):
                self._postpone(call, result[1:].decode(errors="replace"), now)
            else:
                finished.append(call)
                outcomes.append(result)
        self._requeue(rpc, skipped)
        return finished, outcomes

    def _requeue(self, rpc: _Rpc, calls: list[Call]) -> None:
        rpc.queue.requeue(calls)
        self._has_work = True

    def _complete(self, position: Position, calls: Sequence[Call], results: Sequence[Any]) -> None:
        outcomes = zip(calls, results, strict=True)
        self.postponement = None
        if self.applied is None or (not self._unapplied and self.applied().covers(position)):
            _resolve(outcomes)
        else:
            # Register before checking, because the replica's thread only reports to a session that is waiting.
            self._unapplied.append((position, calls, results))
            # Streams can queue thousands of responses behind a lagging replica, so do not scan them for each one.
            if self.applied().covers(position):
                self.on_applied()
            else:
                _resolve((call, result) for call, result in outcomes if not call.awaits_replica)

    def on_refusal(self, rpc: _Rpc, error: BaseException) -> None:
        """Fail the calls of a message whose latest attempt was not run."""
        if rpc not in self._rpcs:
            return
        was_sent = rpc is not self._opening
        for call in self._withdraw(rpc):
            if call.kind is COMMAND and was_sent and rpc.attempts > 1:
                call.fail(call.outcome_unknown(f"an earlier attempt got no response ({error})"))
            else:
                call.fail(error)

    def _withdraw(self, rpc: _Rpc) -> list[Call]:
        """Retire a message, and return the calls that were waiting for it."""
        calls = rpc.calls
        if rpc is self._opening:
            calls = [*self._queues[COMMAND].calls]
            self._queues[COMMAND].calls = deque()
        self._retire(rpc)
        return calls

    def _retire(self, rpc: _Rpc) -> None:
        self.remove(rpc)
        del self._rpcs[rpc]
        # As its own sink, the request would keep its calls in memory until the next garbage collection.
        del rpc.sink
        rpc.queue.batch_count -= 1
        if rpc is self._opening:
            self._opening = None
            self._has_work = True
        elif rpc.queue.calls:
            self._has_work = True
        if rpc.session_state is not None:
            self._idle_sessions.append(rpc.session_state)

    # --- deadlines ----------------------------------------------------------------------------------------------------

    def _sweep(self, now: float) -> None:
        """Fail the overdue calls. With equal timeouts, this runs about once per timeout."""
        # Remove them all first, because the sinks may submit new ones.
        overdue = self._remove_overdue(now)
        is_local_leader = self.routing is not None and self.routing.submit is not None
        problem = None
        if overdue and not is_local_leader:
            problem = self.explain()
        for call, waiting in overdue:
            call.time_out(waiting, problem if self.held_by is None else self.held_by())

    def _remove_overdue(self, now: float) -> list[tuple[Call, str | None]]:
        """Remove the overdue and cancelled calls. Return the former, each with its argument for `Call.time_out`."""
        overdue: list[tuple[Call, str | None]] = []
        deadlines: list[float] = []

        def live(calls: Collection[Call], waiting: str | None = None) -> list[Call]:
            """Return the calls to keep, and note the others. ``waiting`` is None if they have certainly not run."""
            kept = [call for call in calls if call.deadline > now and not call.sink.done()]
            if len(kept) < len(calls):
                overdue.extend([(call, waiting) for call in calls if call.deadline <= now and not call.sink.done()])
            deadlines.extend([call.deadline for call in kept])
            return kept

        for queue in self._queues.values():
            queue.calls = deque(live(queue.calls))
        self._postponed = deque(live(self._postponed))
        for rpc in [*self._rpcs]:
            calls = live(rpc.calls, "the leader did not respond in time" if rpc.attempts else None)
            is_needed = self._queues[COMMAND].calls if rpc is self._opening else calls
            # If the overdue calls are reported as not run, they must not be sent with the others.
            if not is_needed or (not rpc.attempts and len(calls) < len(rpc.calls)):
                self.cancel(rpc)
                self._retire(rpc)
                self._requeue(rpc, calls)
        self._unapplied = deque((at, each, results) for at, each, results in self._unapplied if live(each, REPLICA_LAG))
        interval = max(_SWEEP_INTERVAL, len(deadlines) * _SWEEP_INTERVAL_PER_CALL)
        self._sweep_at = max(min(deadlines, default=math.inf), now + interval)
        self._sweep_count = max(2 * len(deadlines), _SWEEP_COUNT_MIN)
        return overdue


def queries_for(calls: list[Call], now: float) -> Queries:
    """Return the request for a batch of queries. Any number of refreshes share one `REFRESH`."""
    if any([call.name for call in calls]):  # noqa: C419
        return Queries(*_batch(calls, now))
    return REFRESH


def _batch(calls: list[Call], now: float) -> tuple[list[Invocation], float]:
    """Return the last two fields of `Commands` and `Queries`."""
    # An overloaded leader must run only what can still succeed, so half of the time is left for the commit and reply.
    wait_max = (calls[0].deadline - now) / 2
    return [(call.name, call.key, call.arguments, call.code) for call in calls], wait_max


def _resolve(outcomes: Iterable[tuple[Call, Any]]) -> None:
    for call, result in outcomes:
        if not call.sink.done():
            call.sink.set_result(result)
