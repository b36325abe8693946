"""`Writes`, which connects the leader's `Executor` with the peer's `CommandQueue`.

Requests go from the queue to the executor, which runs them in its own thread. The executor returns a `Proposal`: a log
entry, and the responses to send once that entry is committed. `Writes` tracks each proposal until it is applied.

A request is *local* if it comes from the leader's own process, and *remote* otherwise.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from functools import partial
from typing import Final

from zmqraft.constants import OBJECT_ANNOUNCE, OBJECT_CALL
from zmqraft.errors import DiskFullError
from zmqraft.protocol.keys import KeyRole
from zmqraft.replicated.leader.executor import Executor, ExecutorHost, PendingRequest, Proposal
from zmqraft.replicated.leader.leadership import Leadership
from zmqraft.replicated.local_copy import State
from zmqraft.replicated.messages import (
    Announce,
    Commands,
    Position,
    Response,
    Status,
    Undecodable,
    decode_request,
    encode_without_index,
    header_start,
    not_understood,
    refusal,
)
from zmqraft.replicated.store.records import Store
from zmqraft.server.host.interface import Shortage

#: Seconds before a new executor starts after the log has refused a proposal.
_RESTART_DELAY: Final = 0.02
#: The `CommandQueue` keeps no message types, so an `Announce` is recognized by the start of its header.
_ANNOUNCE_START: Final = header_start(Announce(member_id="", wall_us=0, manifest=b""))
#: A placeholder for the route of a remote request. The `CommandQueue` keeps the real route, and sends the reply.
_IN_QUEUE: Final = (b"", b"")


class Writes:
    """Runs the executor of one term. Methods run in the peer's thread, except where noted."""

    def __init__(self, leadership: Leadership) -> None:
        self._leadership = leadership
        self.queue = leadership.handle.commands
        # Protects _proposed, _appended and _speculative. Application threads never take it.
        self._lock = threading.Lock()
        # A proposal is in _proposed until the log has given it an index, and then in _appended until it is applied.
        self._proposed: deque[Proposal] = deque()
        self._appended: dict[int, Proposal] = {}
        # The store that results from each proposal in _appended, by term and log index.
        self._speculative: dict[tuple[int, int], Store] = {}
        #: The current executor. After the log has refused a proposal, this is None until `_restart_at`.
        self.executor: Executor | None = None
        self._restart_at = math.inf
        self._start_executor()

    def stop(self) -> None:
        """Stop the executor, and discard the proposals that are not in the log."""
        self.queue.refuse()
        self._stop_executor()

    def forget_proposals(self) -> None:
        """Free the proposals after `stop`."""
        self.collect_appended()
        with self._lock:
            self._proposed.clear()
            self._appended.clear()

    def wake(self) -> None:
        """Let the executor look for work."""
        self._command_worker.wake()

    def on_members(self) -> None:
        """Tell the executor about a possible change of the members."""
        if self.executor is not None:
            self.executor.members = self._leadership.members
            self._command_worker.wake()

    def tick(self, now: float) -> float:
        """Start a new executor if that is due, and return the next deadline."""
        if now >= self._restart_at:
            self._start_executor()
        return self._restart_at

    def collect_appended(self) -> dict[tuple[int, int], Store]:
        """Move the proposals that the log has accepted to `_appended`, under their indexes. Runs in any thread.

        Returns:
            The store after each entry that is not applied yet, by term and index. The local copy can use these stores
            instead of applying the entries again.
        """
        with self._lock:
            for index in self.queue.take_indexes():
                proposal = self._proposed.popleft()
                self._appended[index] = proposal
                self._speculative[self._leadership.term, index] = proposal.store
        return self._speculative

    def on_applied(self, state: State) -> None:
        """Reply to local commands once they are applied. The `CommandQueue` replies to remote ones at commit.

        Runs in any thread.
        """
        responses = []
        executor = self.executor
        with self._lock:
            while self._appended:
                index = next(iter(self._appended))
                if index > state.position.log_index:
                    break
                proposal = self._appended.pop(index)
                del self._speculative[self._leadership.term, index]
                proposal.executor.committed_cost += proposal.cost
                for request, status, value in proposal.responses:
                    if request.route is None:
                        position = Position(proposal.store.origin, self._leadership.term, index)
                        responses.append((request, Response(status, value, position)))
        if executor is not None and executor.is_paused:
            self._command_worker.wake()
        for request, response in responses:
            request.reply(response.encode())

    def on_refusal(self, shortage: Shortage | None) -> None:
        """Handle a proposal that the log has refused, as during a leadership transfer or on a full disk.

        All later proposals were computed from the state after the refused one. So they are discarded too, and a new
        executor runs their calls again. If the ``shortage`` does not even allow deletes, and no other member may take
        over, the calls are refused instead.
        """
        self._stop_executor()
        self._restart_at = self._leadership.services.now() + _RESTART_DELAY
        self.collect_appended()
        with self._lock:
            self._proposed.clear()
        if shortage is not None and not (shortage.allows_deletes or shortage.awaits_successor):
            error = DiskFullError(f"the leader refused the call: {shortage.reason}")
            response = Response(Status.REFUSED, refusal(error))
            for request in self._leadership.requests_at(self.queue.withdraw(keeps_accepted=True)):
                request.reply(response.encode())

    def _start_executor(self) -> None:
        """Start an executor on the state after the last log entry. It runs all requests that are not in the log yet."""
        self.collect_appended()
        with self._lock:
            proposals = [*self._appended.values()]
            store = proposals[-1].store if proposals else self._leadership.local_copy.state.store
        # The thread of an earlier executor may still be running. The queue increments its generation at each refusal,
        # and ignores an executor that passes an older generation.
        generation = self.queue.generation
        host = ExecutorHost(
            propose=partial(self._propose, generation),
            refill=partial(self._refill, generation),
            shortage=self._leadership.handle.disk_shortage,
            spare_size=self._leadership.handle.spare_size,
            pending_size_max=self._leadership.handle.pending_size_max,
        )
        leadership = self._leadership
        executor = Executor(leadership.services, leadership.term, store, leadership.clock, host, leadership.members)
        self._command_worker = leadership.start_worker("commands", executor.steps())
        self.executor = executor
        self.queue.executor = self._command_worker.wakeup
        self._restart_at = math.inf
        self._command_worker.wake()

    def _stop_executor(self) -> None:
        self._command_worker.stop()
        self.executor = None
        self.queue.executor = None

    def _hand_over(self, generation: int, successor: str) -> None:
        """Transfer the leadership to the successor that a proposal names, unless the log refuses that proposal."""
        # Append the proposal first, because the log accepts no entries once the transfer has begun.
        self._leadership.handle.accept_proposals()
        if generation == self.queue.generation:
            self._leadership.transfer(successor)

    # --- the executor's thread ----------------------------------------------------------------------------------------

    def _refill(self, generation: int, inbox: deque[PendingRequest]) -> bool:
        """Move the new requests into the executor's inbox, and return whether the inbox has any requests."""
        for number, key, header, body, received_at in self.queue.take(generation):
            if key is not None:
                request = self._decode_write(number, key, header, body)
            else:
                # A local request has no caller key. It is not encoded, and its body is only its message id.
                local = self._leadership.local_requests.get(body)
                if local is None:  # The request already has a reply.
                    self.queue.discard(number)
                    continue
                reply = partial(self._leadership.reply_locally, body)
                request = PendingRequest(local.operation, local.caller, route=None, reply=reply, size=0)
            if request is not None:
                request.number = number
                self._leadership.budget.written_at[request.caller.key] = self._leadership.services.now()
                if isinstance(request.operation, Commands):
                    request.expires_at = received_at + request.operation.wait_max
                inbox.append(request)
        return bool(inbox)

    def _decode_write(self, number: int, key: bytes, header: bytes, body: bytes) -> PendingRequest | None:
        """Decode a remote request. If the caller's key does not permit it, drop the request and return None."""
        caller = self._leadership.handle.identify(key.decode())
        is_announce = header.startswith(_ANNOUNCE_START)
        role_min = KeyRole.PEER if is_announce else KeyRole.WRITER
        if caller is None or caller.role < role_min:
            self.queue.discard(number)
            self._leadership.count_dropped_soon("not allowed")
            return None
        try:
            operation = decode_request(OBJECT_ANNOUNCE if is_announce else OBJECT_CALL, (header, body))
        except Exception as error:
            # Catch everything. An uncaught error stops the peer, so a crafted request could stop each leader in turn.
            self._leadership.count_dropped_soon("malformed message")
            operation = Undecodable(not_understood(error))
        return PendingRequest(operation, caller, route=_IN_QUEUE, reply=lambda _: None, size=0)

    def _propose(self, generation: int, proposal: Proposal) -> None:
        """Queue a proposal for the log."""
        replies = []
        # The members whose calls are in this proposal. The leader tells them about the commit without delay.
        member_ids = []
        origin = proposal.store.origin
        for request, status, value in proposal.responses:
            assert request.number is not None
            reply = b""  # `on_applied` replies to local requests.
            if request.route is not None:
                reply = encode_without_index(status, value, origin, self._leadership.term)
            replies.append((request.number, reply))
            if isinstance(request.operation, Commands) and request.operation.member_id is not None:
                member_ids.append(request.operation.member_id.encode())
        with self._lock:
            is_queued = self.queue.propose(generation, proposal.payloads, member_ids, replies)
            if not is_queued:  # This executor has been replaced.
                return
            self._proposed.append(proposal)
        if proposal.successor is not None:
            self._leadership.host.call_soon(partial(self._hand_over, generation, proposal.successor))
