"""Routes the requests for replicated objects during one term as the leader, and holds them until their responses.

================================  ======================  ==================================================
request                           runs on                 is answered
================================  ======================  ==================================================
Commands, OpenSession, Announce   the `Executor`          once the resulting entry is committed
Queries, ReadTable, ReadState     the read worker         once a quorum has confirmed this leader (ReadIndex)
WatchTable                        the `Watches` worker    when the table changes
ReadEntries, Wait                 the peer's thread       when there is a new entry, or an item in the queue
================================  ======================  ==================================================

Commands and queries are the hot path, so they rarely pass through `Leader.receive`. The commit loop puts them into the
`CommandQueue` and the `ReadQueue`, the workers take them from there and put the replies back, and the loop sends those.
A *local* request, from the leader's own process, uses the same queues, but gets its reply through a callback.

Methods run in the peer's thread, except where noted.
"""

from __future__ import annotations

import itertools
import math
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

from zmqraft.constants import OBJECT_ANNOUNCE, OBJECT_CALL, OBJECT_QUERY
from zmqraft.errors import AccessDeniedError, CommandError, DiskFullError
from zmqraft.protocol.keys import ANONYMOUS, Caller, KeyRole
from zmqraft.protocol.packing import pack
from zmqraft.replicated import manifests
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import Executor, ExecutorHost, PendingRequest, Proposal, Services, reject
from zmqraft.replicated.leader.invoker import Series
from zmqraft.replicated.leader.waiters import Waiters
from zmqraft.replicated.leader.watches import Watches, read_table
from zmqraft.replicated.leader.worker import Steps, Worker
from zmqraft.replicated.messages import (
    BATCH_SIZE,
    REFRESH,
    RETURNED,
    SKIPPED,
    Announce,
    Commands,
    OpenSession,
    Position,
    Queries,
    ReadEntries,
    ReadState,
    ReadTable,
    Response,
    Status,
    Undecodable,
    Wait,
    WatchTable,
    decode_request,
    encode_request,
    encode_without_index,
    header_start,
    not_understood,
    refusal,
)
from zmqraft.replicated.replica import Replica, State
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.view import QueryView
from zmqraft.server.engine.clients.read_budget import FairQueue, ReadBudget, transfer_seconds
from zmqraft.server.engine.queues import CommandQueue, ReadQueue
from zmqraft.server.engine.status import planned
from zmqraft.server.runtime.host import Host

#: Seconds for which a request for entries waits for new ones. Clients retransmit after 0.5 s.
POLL_TIMEOUT: Final = 0.4

#: The limits for pending commands and their bytes. They also apply to each key's queries, other reads, and waits. All
#: keys together may have twice as much of those. Further requests are dropped and retried.
_PENDING_COUNT_MAX: Final = 8192
_PENDING_SIZE_MAX: Final = 64 * 1024 * 1024
#: Seconds before a new executor starts after the log has refused a proposal.
_RESTART_DELAY: Final = 0.02
#: Seconds after which the rest of a batch of queries must let others go first.
_SLICE_SECONDS: Final = 0.05
#: Seconds after which the peer's thread leaves the remaining requests for entries to its next iteration.
_POLL_SLICE_SECONDS: Final = 0.005
#: The worker builds no more responses while the peer's thread has yet to take this many bytes of them.
_UNSENT_SIZE_MAX: Final = 4 * 1024 * 1024
#: After a job of this many seconds, the worker pauses for that many. While it runs, the peer's thread must wait for the
#: GIL after every system call, so consecutive long jobs could delay the heartbeats until the followers time out.
_LONG_JOB_SECONDS, _JOB_PAUSE = 0.02, 0.003
#: The estimated seconds by which confirming the leadership for a read delays the replication of writes.
_CONFIRMATION_SECONDS: Final = 0.0004
#: The number of states that are kept for replicas that are copying them, and for how many idle seconds.
_TRANSFERS_MAX: Final = 4
_TRANSFER_TTL: Final = 30.0
#: The idle seconds after the last part, which may have to be sent again. Meanwhile, the state keeps replaced records.
_FINISHED_TRANSFER_TTL: Final = 2.0
#: Seconds after which the reads see a newer state even if none is waiting, so that the old one is freed.
_STATE_RELEASE_INTERVAL: Final = 0.25

_REVOKED: Final = Response(
    Status.REFUSED, refusal(AccessDeniedError("the key of this client was removed from the authorized keys"))
)

_OVERLOADED: Final = Response(
    Status.REFUSED, refusal(CommandError("the call was not run: too many are pending; retry it later"))
)

#: The queues recognize a request by the start of its header, without decoding it.
_ENCODED_REFRESH: Final = encode_request(REFRESH)
_, (_REFRESH_HEADER, _) = _ENCODED_REFRESH
_QUERIES_START: Final = header_start(REFRESH)
_ANNOUNCE_START: Final = header_start(Announce("", 0, b""))

#: The caller of the queries of this process.
_SELF: Final = Caller("#self", "", KeyRole.PEER)
#: Stands in for the route of a remote command. The `CommandQueue` has the real one, and sends the reply.
_IN_QUEUE: Final = (b"", b"")

#: Consecutive queries form a `Series` if these fields of their `Invocation` are equal.
_name_and_code = itemgetter(0, 3)

StartWorker = Callable[[str, Steps[None]], Worker]


class _ReadJob(NamedTuple):
    """Work for the read worker. It takes the state when it starts, because an old state would pin deleted records."""

    caller: Caller
    #: Returns the encoded response.
    run: Callable[[], Steps[bytes]]
    finish: Callable[[bytes], None]
    #: The index that must be applied first.
    read_index: int = 0


@dataclass(slots=True)
class _StateCopy:
    """A state that is kept while replicas copy it, part by part."""

    state: State
    expires_at: float = math.inf


class _PendingTable:
    """Requests that await a response, with a limit for each key. Commands and queries are in their queues instead."""

    def __init__(self) -> None:
        self.requests: dict[object, PendingRequest] = {}
        self._size = 0
        # By key.
        self._counts, self._sizes = defaultdict[str, int](int), defaultdict[str, int](int)

    def add(self, request: PendingRequest) -> str | None:
        """Add a request, or return why it must be dropped. A retransmission gets the response of the original."""
        key = request.caller.key
        if request.route is not None:
            if request.route in self.requests:
                return "retransmitted call"
            count = max(self._counts[key], len(self.requests) // 2)
            size = max(self._sizes[key], self._size // 2)
            if count >= _PENDING_COUNT_MAX or size >= _PENDING_SIZE_MAX:
                return "too many pending calls"
        self.requests[request.route or request] = request
        self._size += request.size
        self._counts[key] += 1
        self._sizes[key] += request.size
        return None

    def __contains__(self, request: PendingRequest) -> bool:
        return self.requests.get(request.route or request) is request

    def remove(self, request: PendingRequest) -> None:
        """Remove a pending request."""
        del self.requests[request.route or request]
        self._size -= request.size
        self._counts[request.caller.key] -= 1
        self._sizes[request.caller.key] -= request.size


class Leader:
    """The leader's side of replicated objects, for one term.

    Create it once the replica has applied an entry of that term, because only then is its state the end of the log.
    """

    def __init__(self, services: Services, peer: Host, start_worker: StartWorker, replica: Replica) -> None:
        self._replica, state = replica, replica.state
        self.term = state.position.term
        self._services = services
        self._peer = peer
        self._engine = peer.engine
        self._start_worker = start_worker
        # The replica's state as the peer's thread has last seen it; see `on_new_state`.
        self._state = state
        self._clock = LeaderClock(
            state.store, services.now(), is_frozen=services.is_time_frozen, is_local=peer.settings.local
        )
        self._members = tuple(peer.engine.raft.configuration.urls)
        # The lowest and the highest format that each member has announced in this term.
        self._formats: dict[str, tuple[int, int]] = {}
        # `Wait` requests have limits of their own, so that idle workers leave room for reads.
        self._reads, self._waits = _PendingTable(), _PendingTable()
        self._waiters = Waiters(
            self.term, lambda request, value: self._respond(request, Response(Status.OK, value, self._state.position))
        )
        self._is_closed = False
        self._release_state_at = -math.inf
        self._commands = peer.engine.commands = CommandQueue(
            self.term, peer.wakeup, _PENDING_COUNT_MAX, _PENDING_SIZE_MAX
        )
        # Protects _proposed, _appended and _speculative. Application threads never take it.
        self._lock = threading.Lock()
        # A proposal is in _proposed until the log has given it an index, and then in _appended until it is applied.
        self._proposed: deque[Proposal] = deque()
        self._appended: dict[int, Proposal] = {}
        self._speculative: dict[tuple[int, int], Store] = {}
        # The pending commands and queries of this process, by message id. Whoever removes one must reply to it.
        self._local: dict[bytes, PendingRequest] = {}
        self._local_ids = map(b"%d".__mod__, itertools.count())
        #: None from a refused proposal until _restart_at.
        self.executor: Executor | None = None
        self._restart_at = math.inf
        # Confirmed reads that wait for their index to be applied.
        self._confirmed: deque[tuple[int, Callable[[], None]]] = deque()
        # The `ReadEntries` requests that wait for a new entry.
        self._polls: deque[PendingRequest] = deque()
        # By log index.
        self._transfers: dict[int, _StateCopy] = {}
        self._budget = ReadBudget(peer.engine.written_at)
        # The read worker moves its jobs to _jobs: queries from _unapplied, and the peer's thread's from _new_jobs.
        self._unapplied: deque[_ReadJob] = deque()
        self._new_jobs: deque[_ReadJob] = deque()
        self._jobs = FairQueue[_ReadJob](self._budget)
        # The total bytes of the responses that the worker has built, and that the peer's thread has taken.
        self._built_size = self._taken_size = 0
        limits = _PENDING_COUNT_MAX, _PENDING_SIZE_MAX, _UNSENT_SIZE_MAX
        self._queries = peer.engine.reads = ReadQueue(self.term, peer.wakeup, (_QUERIES_START, _REFRESH_HEADER), limits)
        self._read_worker = start_worker("queries", self._run_read_jobs())
        self._queries.worker, self._queries.on_local_reply = self._read_worker.wakeup, self._reply_locally
        self._answer_refreshes()
        self._watches = Watches(
            self._engine.log, state, self._budget, services.now, peer.call_soon, self._respond, start_worker
        )
        self._start_executor()

    @property
    def time_offset(self) -> float | None:
        """The seconds by which the cluster time is ahead of the local clock, or None while it is unknown."""
        time = self._clock.estimate(self._services.now())
        return None if time is None else time - self._services.wall_seconds()

    @property
    def member_formats(self) -> dict[str, list[int]]:
        """The range of formats of each member that has announced itself to this leader."""
        return {member_id: [*self._formats[member_id]] for member_id in self._members if member_id in self._formats}

    def _read_time(self) -> float:
        """Return the time for a read, in seconds. With the local clock, it could disagree with the commands."""
        return self._clock.estimate(self._services.now()) or self._services.wall_seconds()

    def close(self) -> list[PendingRequest]:
        """Stop, and return the requests without a response."""
        self._is_closed = True
        self._engine.commands = None
        self._engine.reads = None
        self._commands.refuse()
        self._stop_executor()
        self._watches.close()
        self._read_worker.stop()
        routes = [*self._commands.withdraw(keeps_accepted=False), *self._queries.withdraw()]
        requests = self._requests_at([*routes, *((b"", message_id) for message_id in self._local.copy())])
        requests += [*self._reads.requests.values(), *self._waits.requests.values()]
        self._reads, self._waits = _PendingTable(), _PendingTable()
        # Break the reference cycles, or this leader would pin its state until the next full garbage collection.
        self._waiters, self._queries.on_local_reply = Waiters(self.term, lambda *_: None), lambda *_: None
        self._confirmed.clear()
        self.collect_appended()
        with self._lock:
            self._proposed.clear()
            self._appended.clear()
        return requests

    def _requests_at(self, routes: list[tuple[bytes, bytes]]) -> list[PendingRequest]:
        """Return the requests that a queue has given up, so that they can be rejected."""
        requests = []
        for route in routes:
            routing_id, message_id = route
            if routing_id:
                # The queue has not decoded it, and any operation will do for a rejection.
                requests.append(PendingRequest(OpenSession(), ANONYMOUS, route, partial(self._send, route), 0))
            elif (request := self._local.pop(message_id, None)) is not None:
                requests.append(request)
        return requests

    def _reply_locally(self, message_id: bytes, frame: bytes) -> None:
        if (request := self._local.pop(message_id, None)) is not None:
            request.reply(frame)

    def _send(self, route: tuple[bytes, bytes], frame: bytes) -> None:
        self._peer.send(route, [frame])

    # --- events -------------------------------------------------------------------------------------------------------

    def receive(self, request: PendingRequest) -> None:
        """Route a request that the commit loop has not put into a queue."""
        operation = request.operation
        assert not isinstance(operation, Undecodable)
        self.on_new_state()
        if isinstance(operation, Announce) and self._maybe_answer_announce(request, operation):
            return
        if isinstance(operation, (Commands, Queries, OpenSession, Announce)):
            self._enqueue(request)
        elif (reason := self._table_of(request).add(request)) is not None:
            self._engine.dropped[reason] += 1
        elif isinstance(operation, ReadState):
            self._when_confirmed(request, partial(self._send_state, request, operation))
        elif isinstance(operation, ReadTable):
            self._when_confirmed(request, partial(self._send_page, request, operation))
        elif isinstance(operation, Wait):
            self._wait(request, operation)
        elif isinstance(operation, WatchTable):
            watch = partial(self._watches.add, request, operation)
            if self._watches.is_ahead(operation):
                self._when_confirmed(request, watch)
            else:
                watch()
        elif operation.log_index > self._state.position.log_index:  # ReadEntries
            # Either this leader is deposed, or the cluster was recovered and has lost those entries.
            self._when_confirmed(request, partial(self._poll, request))
        else:
            self._poll(request)
        # An entry that was applied meanwhile may not have seen that this request waits.
        self.on_new_state()

    def _enqueue(self, request: PendingRequest) -> None:
        """Put a request that the engine could not recognize, or has received before this term, into its queue."""
        if request.route is None:
            self.submit(request)
        else:
            add = self._engine.queue_read if isinstance(request.operation, Queries) else self._engine.queue_call
            add(request.route, *encode_request(request.operation), request.caller, self._services.now())
            self._engine.needs_iteration = True

    def submit(self, request: PendingRequest) -> bool:
        """Put a request from this process into its queue. Return False if this leader is closed.

        This runs in any thread, and takes no lock, because a signal may interrupt it anywhere.
        """
        operation = request.operation
        now = self._services.now()
        self._local[message_id := next(self._local_ids)] = request
        self._peer.hurry()
        if isinstance(operation, Queries):
            _, (header, body) = _ENCODED_REFRESH if operation is REFRESH else encode_request(operation)
            self._queries.add_local(message_id, header, body, now)
        elif not self._commands.add_local(message_id, now):
            self._reply_locally(message_id, _OVERLOADED.encode())
            return True
        # If the request is gone, `close` has returned it.
        return not self._is_closed or self._local.pop(message_id, None) is None

    def on_members(self) -> None:
        """Handle a possible change of the configuration."""
        self._members = tuple(self._engine.raft.configuration.urls)
        if self.executor is not None:
            self.executor.members = self._members
            self._command_worker.wake()

    def collect_appended(self) -> dict[tuple[int, int], Store]:
        """Match proposals with their new log indexes. Runs in any thread.

        Returns:
            The store after each entry that is not applied yet, by term and index, so the replica need not compute it.
        """
        with self._lock:
            for index in self._commands.take_indexes():
                self._appended[index] = proposal = self._proposed.popleft()
                self._speculative[self.term, index] = proposal.store
        return self._speculative

    def on_applied(self, state: State) -> bool:
        """Reply to local commands once they are applied. The `CommandQueue` replies to remote ones at commit.

        Runs in any thread.

        Returns:
            Whether the peer's thread must call `on_new_state`.
        """
        if state.position.term != self.term:
            return True  # Entries of another term may have replaced those of this leader.
        self._clock.committed_uptime_us = max(self._clock.committed_uptime_us, state.store.uptime_us)
        responses = []
        executor = self.executor
        with self._lock:
            while self._appended and (index := next(iter(self._appended))) <= state.position.log_index:
                proposal = self._appended.pop(index)
                del self._speculative[self.term, index]
                proposal.executor.committed_cost += proposal.cost
                for request, status, value in proposal.responses:
                    if request.route is None:
                        position = Position(proposal.store.origin, self.term, index)
                        responses.append((request, Response(status, value, position)))
        if self._unapplied:
            self._read_worker.wake()
        if executor is not None and executor.is_paused:
            self._command_worker.wake()
        for request, response in responses:
            request.reply(response.encode())
        if self._reads.requests or self._confirmed or self._waiters.has_items(state.store):
            self._peer.hurry()
            return True
        return self._services.now() >= self._release_state_at

    def on_new_state(self) -> None:
        """Take over the replica's latest state, if it is new, and serve the requests that have waited for it."""
        state = self._replica.state
        if state.position.term != self.term or state is self._state or self._is_closed:
            return
        before, self._state, applied = self._state, state, state.position.log_index
        self._release_state_at = self._services.now() + _STATE_RELEASE_INTERVAL
        self._watches.on_applied(state)
        if not before.store.origin:
            self._answer_refreshes()
        while self._confirmed and state.store.origin:
            read_index, serve = self._confirmed[0]
            if read_index > applied:
                break
            self._confirmed.popleft()
            serve()
        self._waiters.serve(state.store, self._services.now())
        if self._polls:
            polls = self._polls
            self._polls = deque()
            self._serve_polls(polls)

    def tick(self, now: float) -> float:
        """Run what is due, and return the next deadline."""
        if now >= self._restart_at:
            self._start_executor()
        while self._polls and self._polls[0].expires_at <= now:
            self._poll(self._polls.popleft(), may_wait=False)
        if self._transfers:
            self._transfers = {key: each for key, each in self._transfers.items() if now < each.expires_at}
        if self._waiters.has_items(self._state.store):
            self.on_new_state()  # In a newer state, those items may be gone.
        waiters_at = self._waiters.serve(self._state.store, now)
        return min(self._restart_at, waiters_at, self._polls[0].expires_at if self._polls else math.inf)

    def _table_of(self, read: PendingRequest) -> _PendingTable:
        return self._waits if isinstance(read.operation, Wait) else self._reads

    def _respond(self, request: PendingRequest, response: Response | bytes, is_last: bool = True) -> None:
        """Respond to a request in _reads or _waits. Without ``is_last``, it stays pending, as a stream does."""
        if request not in (table := self._table_of(request)):
            return
        if self._is_revoked(request):
            response = _REVOKED
            is_last = True
        if is_last:
            table.remove(request)
        frame = response if isinstance(response, bytes) else response.encode()
        if table is self._reads:
            self._budget.charge(request.caller, transfer_seconds(len(frame)), self._services.now())
        if request.route is None or self._engine.unread.has_capacity(request.route[0], len(frame)):
            request.reply(frame)
        else:
            self._engine.dropped["too many unread replies"] += 1

    def _is_revoked(self, request: PendingRequest) -> bool:
        """Return whether the key of a pending read has been revoked since it arrived. Runs in any thread."""
        return request.route is not None and self._peer.identify(request.caller.key) is None

    def _transfer_leadership(self, successor: str) -> None:
        if successor in dict(self._engine.raft.configuration.peers) and not self._engine.transfer.in_progress:
            # A failed transfer blocks writes for an election timeout, so do not repeat it until the member reports.
            self._clock.mark_asked(successor)
            reason = planned(f"the code of {self._services.peer_id} cannot run a call")
            self._engine.transfer.begin(successor, self._services.now(), reason, force=False)

    # --- writes -------------------------------------------------------------------------------------------------------

    def _start_executor(self) -> None:
        """Start an executor on the state after the last log entry. It runs all requests that are not in the log yet."""
        self.collect_appended()
        with self._lock:
            proposals = [*self._appended.values()]
            store = proposals[-1].store if proposals else self._replica.state.store
        # The queue ignores an earlier executor, whose thread may still be running, by its generation.
        generation = self._commands.generation
        host = ExecutorHost(
            propose=partial(self._propose, generation),
            refill=partial(self._refill, generation),
            shortage=partial(getattr, self._engine.clients, "rejection_reason"),
            spare_size=partial(getattr, self._engine, "spare_size"),
        )
        executor = Executor(self._services, self.term, store, self._clock, host, self._members)
        worker = self._command_worker = self._start_worker("commands", executor.steps())
        self.executor, self._commands.executor, self._restart_at = executor, worker.wakeup, math.inf
        worker.wake()

    def _stop_executor(self) -> None:
        self._command_worker.stop()
        self.executor = self._commands.executor = None

    def _refill(self, generation: int, inbox: deque[PendingRequest]) -> bool:
        """Move the new requests into the inbox, and return whether there were any. Runs in the executor's thread."""
        for number, key, header, body, received_at in self._commands.take(generation):
            if key is not None:
                request = self._decode_write(number, key, header, body)
            elif (local := self._local.get(body)) is not None:  # The body of a local request is its message id.
                request = PendingRequest(local.operation, local.caller, None, partial(self._reply_locally, body), 0)
            else:
                self._commands.discard(number)
                continue
            if request is not None:
                request.number, self._budget.written_at[request.caller.key] = number, self._services.now()
                if isinstance(request.operation, Commands):
                    request.expires_at = received_at + request.operation.wait_max
                inbox.append(request)
        return bool(inbox)

    def _decode_write(self, number: int, key: bytes, header: bytes, body: bytes) -> PendingRequest | None:
        """Return a remote request, or drop it."""
        caller = self._peer.identify(key.decode())
        is_announce = header.startswith(_ANNOUNCE_START)
        if caller is None or caller.role < (KeyRole.PEER if is_announce else KeyRole.WRITER):
            self._commands.discard(number)
            self._count_dropped("not allowed")
            return None
        try:
            operation = decode_request(OBJECT_ANNOUNCE if is_announce else OBJECT_CALL, (header, body))
        # Any client with the secret could otherwise stop each leader in turn.
        except Exception as error:
            self._count_dropped("malformed message")
            operation = Undecodable(not_understood(error))
        return PendingRequest(operation, caller, _IN_QUEUE, lambda _: None, 0)

    def _count_dropped(self, reason: str) -> None:
        self._peer.call_soon(partial(self._engine.dropped.update, [reason]))

    def _propose(self, generation: int, proposal: Proposal) -> None:
        """Queue a proposal for the log. Runs in the executor's thread."""
        replies = []
        member_ids = []
        origin = proposal.store.origin
        for request, status, value in proposal.responses:
            assert request.number is not None
            reply = b"" if request.route is None else encode_without_index(status, value, origin, self.term)
            replies.append((request.number, reply))
            if isinstance(request.operation, Commands) and request.operation.member_id is not None:
                member_ids.append(request.operation.member_id.encode())
        with self._lock:
            if not self._commands.propose(generation, proposal.payloads, member_ids, replies):
                return
            self._proposed.append(proposal)
        if proposal.successor is not None:
            self._peer.call_soon(partial(self._hand_over, generation, proposal.successor))

    def _hand_over(self, generation: int, successor: str) -> None:
        # The log would refuse the proposal once the transfer has begun.
        self._peer.accept_proposals()
        if generation == self._commands.generation:
            self._transfer_leadership(successor)

    def _maybe_answer_announce(self, request: PendingRequest, announce: Announce) -> bool:
        """Record a member's clock. Respond and return True, unless the executor must store its code, or upgrade."""
        if announce.member_id != self._services.peer_id and announce.member_id in self._members:
            self._clock.report(announce.member_id, announce.wall_us, self._services.now())
        if announce.member_id in self._members:
            self._formats[announce.member_id] = (announce.format_min, announce.format_max)
        store = self._state.store
        if manifests.stored(store.spaces, announce.member_id) != announce.manifest:
            return False
        # The fix for a failed upgrade has the same manifest. The member must not report ready before that has run.
        definitions = self._services.catalog.definitions.values()
        has_executor_committed = store.term == self.term
        if not has_executor_committed and any(each.version > each.data_version(store.spaces) for each in definitions):
            return False
        request.reply(Response(Status.OK, None, self._state.position).encode())
        self._command_worker.wake()
        return True

    def on_refusal(self) -> None:
        """Handle a proposal that the log has refused, as during a leadership transfer or on a full disk.

        All later proposals were computed from its state. So they are discarded too, and a new executor runs the calls.
        """
        self._stop_executor()
        self._restart_at = self._services.now() + _RESTART_DELAY
        self.collect_appended()
        with self._lock:
            self._proposed.clear()
        if (reason := self._engine.append_refusal) is not None:
            response = Response(Status.REFUSED, refusal(DiskFullError(f"the leader refused the call: {reason}")))
            for request in self._requests_at(self._commands.withdraw(keeps_accepted=True)):
                request.reply(response.encode())

    # --- reads --------------------------------------------------------------------------------------------------------

    def _when_confirmed(self, request: PendingRequest, serve: Callable[[], None]) -> None:
        """Call ``serve`` once the state includes everything that was committed before now."""

        def on_confirmed(index: int | None) -> None:
            if self._is_closed:
                return
            if index is None:
                self._respond(request, Response(Status.NOT_LEADER))
            else:
                self._when_applied(index, serve)

        self._budget.charge(request.caller, _CONFIRMATION_SECONDS, self._services.now())
        self._engine.begin_read(on_confirmed)

    def _when_applied(self, index: int, serve: Callable[[], None]) -> None:
        if index <= self._state.position.log_index and self._state.store.origin:
            serve()
        else:
            self._confirmed.append((index, serve))
            self._peer.hurry()
            self.on_new_state()

    def _wait(self, request: PendingRequest, wait: Wait) -> None:
        if request.caller.role < KeyRole.WRITER:
            # A reader cannot take an item, so waking it would only delay the others.
            error = AccessDeniedError(f"the key {request.caller.name} needs the role writer to wait for a queue")
            self._respond(request, Response(Status.REFUSED, refusal(error)))
        else:
            # An older state could still have the item that the caller has just taken or missed.
            index = self._engine.raft.commit_index
            now = self._services.now
            self._when_applied(index, lambda: self._waiters.add(request, wait, self._state.store, now()))

    def _in_background(self, request: PendingRequest, build: Callable[[], Response]) -> None:
        """Let the read worker build a large response."""

        def run() -> Steps[bytes]:
            yield from ()  # Unlike a query, this runs no application code.
            return (_REVOKED if self._is_revoked(request) else build()).encode()

        def finish(frame: bytes) -> None:
            self._built_size += len(frame)
            self._peer.call_soon(partial(self._send_built, request, frame))

        self._new_jobs.append(_ReadJob(request.caller, run, finish))
        self._read_worker.wake()

    def _send_built(self, request: PendingRequest, frame: bytes) -> None:
        self._respond(request, frame)
        self._taken_size += len(frame)
        if self._jobs.by_key:
            self._read_worker.wake()

    def _answer_refreshes(self) -> None:
        """Let the queue answer each `REFRESH`. That needs the origin, which a new cluster gets with an entry."""
        if origin := self._state.store.origin:
            self._queries.answer_refreshes(encode_without_index(Status.OK, [RETURNED], origin, self.term))

    def _run_read_jobs(self) -> Steps[None]:
        """The main loop of the read worker."""
        jobs = self._jobs
        budget = self._budget
        now = self._services.now
        while True:
            self._take_queries()
            while self._new_jobs:
                jobs.put(self._new_jobs[0].caller.key, self._new_jobs.popleft())
            started_at = now()
            if not jobs.by_key or self._built_size - self._taken_size >= _UNSENT_SIZE_MAX or self._queries.is_full:
                yield math.inf
            elif (job := jobs.take(started_at)) is None:
                yield jobs.ready_at()
            else:
                job.finish((yield from job.run()))
                ended_at = now()
                budget.charge(job.caller, ended_at - started_at, ended_at)
                del job  # Its request may be large.
                while ended_at >= started_at + _LONG_JOB_SECONDS and now() < ended_at + _JOB_PAUSE:
                    yield ended_at + _JOB_PAUSE

    def _take_queries(self) -> None:
        """Turn the new queries into jobs, once their read index is applied. Runs in the worker's thread."""
        for serial, index, key, header, body, received_at in self._queries.take():
            if (caller := _SELF if key is None else self._peer.identify(key.decode())) is None:
                self._queries.answer(serial, _REVOKED.encode())
            else:
                run = partial(self._serve_queries, caller, (header, body), received_at)
                self._unapplied.append(_ReadJob(caller, run, partial(self._queries.answer, serial), index))
        # Read the position after filling _unapplied. An entry is then either seen here, or `on_applied` wakes us.
        position = self._replica.state.position
        while self._unapplied and self._unapplied[0].read_index <= position.log_index and position.origin:
            self._new_jobs.append(self._unapplied.popleft())
        if self._unapplied:
            self._peer.hurry()

    def _serve_queries(self, caller: Caller, frames: tuple[bytes, bytes], received_at: float) -> Steps[bytes]:
        try:
            queries = decode_request(OBJECT_QUERY, frames)
        # Any client with the secret could otherwise stop each leader in turn.
        except Exception as error:
            self._count_dropped("malformed message")
            return Response(Status.REFUSED, not_understood(error)).encode()
        assert isinstance(queries, Queries)
        response = _REVOKED
        if caller is _SELF or self._peer.identify(caller.key) is not None:
            response = yield from self._run_queries(queries, self._replica.state, received_at + queries.wait_max)
        frame = response.encode()
        self._budget.charge(caller, _CONFIRMATION_SECONDS + transfer_seconds(len(frame)), self._services.now())
        # The key may have been revoked while the queries ran.
        return frame if caller is _SELF or self._peer.identify(caller.key) is not None else _REVOKED.encode()

    def _run_queries(self, queries: Queries, state: State, expires_at: float) -> Steps[Response]:
        services = self._services
        size = 0
        now = self._services.now()
        if now > expires_at:
            return Response(Status.OK, [SKIPPED] * len(queries.calls), state.position)
        results: list[bytes] = []
        deadline = now + _SLICE_SECONDS
        time = self._read_time()
        spaces = state.store.spaces
        for (name, code), group in groupby(queries.calls, _name_and_code):
            calls = [arguments for _, _, arguments, _ in group]
            target = services.catalog.queries.get(name)
            while calls:
                if not name:  # a refresh
                    new = [RETURNED] * len(calls)
                elif results and (size >= BATCH_SIZE or services.now() >= deadline):
                    new = [SKIPPED] * len(calls)
                elif target is None or not target.definition.may_access(spaces, code):
                    result, successor = reject(services, self._clock, self._members, spaces, name, target, code)
                    if successor is not None:
                        self._peer.call_soon(partial(self._transfer_leadership, successor))
                    new = [result] * len(calls)
                else:
                    series = Series(name, target, calls)
                    view = QueryView(services.catalog, state.store, lambda: time, code)
                    new = yield from services.invoker.query_series(series, view, deadline, BATCH_SIZE - size)
                results += new
                size += sum(map(len, new))
                calls = calls[len(new) :]
        return Response(Status.OK, results or [RETURNED], state.position)

    def _send_page(self, request: PendingRequest, operation: ReadTable) -> None:
        self._in_background(request, lambda: read_table(self._state, operation, self._read_time()))

    def _send_state(self, request: PendingRequest, operation: ReadState) -> None:
        """Send the next part of a state to a replica that is copying it. A request without a cursor begins a copy."""
        index = operation.log_index
        transfers = self._transfers
        if operation.cursor is None:
            # Each state that is kept pins old records, so replicas share the newest one when there are many.
            index = max(transfers, default=0)
            oldest_usable = max(operation.log_index, self._engine.log.snapshot.index)
            if len(transfers) < _TRANSFERS_MAX or index < oldest_usable:
                if len(transfers) >= _TRANSFERS_MAX:
                    del transfers[min(transfers)]
                index = self._state.position.log_index
                transfers[index] = _StateCopy(self._state)
        if index in transfers:
            transfers[index].expires_at = self._services.now() + _TRANSFER_TTL
            self._retain_log(request, index)
        self._in_background(request, partial(self._read_state, index, operation.cursor))

    def _read_state(self, index: int, cursor: tuple[str, bytes] | None) -> Response:
        if (copy := self._transfers.get(index)) is None:
            return Response(Status.OK, None)  # It has expired, so the replica starts over.
        data = bytearray()
        for part in copy.state.store.parts(cursor):
            data += part
            if len(data) >= BATCH_SIZE:
                return Response(Status.OK, (data, False), copy.state.position)
        copy.expires_at = self._services.now() + _FINISHED_TRANSFER_TTL
        return Response(Status.OK, (data, True), copy.state.position)

    def _retain_log(self, request: PendingRequest, index: int) -> None:
        if request.route is not None:
            now = self._services.now()
            is_copying = isinstance(request.operation, ReadState)
            self._engine.clients.log_readers.record(request.route[0], "an observer", index, now, is_copying=is_copying)

    def _serve_polls(self, polls: deque[PendingRequest]) -> None:
        """Respond to requests that have waited for entries. Thousands at once would delay the heartbeats."""
        end = self._services.now() + _POLL_SLICE_SECONDS
        while polls and not self._is_closed:
            self._poll(polls.popleft())
            if polls and self._services.now() >= end:
                self._peer.call_soon(partial(self._serve_polls, polls))
                return

    def _poll(self, request: PendingRequest, *, may_wait: bool = True) -> None:
        """Respond with the entries that a replica lacks. If there are none, wait for some."""
        assert isinstance(request.operation, ReadEntries)
        (index, term), position, log = request.operation, self._state.position, self._engine.log
        value: Any = ()  # no new entries
        self._retain_log(request, index)
        # The terms differ if a recovery has discarded the replica's last entry.
        if index > position.log_index or log.term_at(index) != term:
            value = None  # The replica must copy the state again.
        elif index < position.log_index:
            if request.route is not None and not self._engine.unread.has_capacity(request.route[0]):
                self._reads.remove(request)
                self._engine.dropped["too many unread replies"] += 1
                return
            value = pack(log.read(index + 1, position.log_index, BATCH_SIZE))
        elif may_wait:
            request.expires_at = min(request.expires_at, self._services.now() + POLL_TIMEOUT)
            self._polls.append(request)
            return
        self._respond(request, Response(Status.OK, value, position))
