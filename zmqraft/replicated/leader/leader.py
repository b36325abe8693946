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

`Leader` only routes. `writes` and `reads` do the work, and `leadership` is what they share.
"""

from __future__ import annotations

import itertools
from typing import Final

from zmqraft.errors import CommandError
from zmqraft.replicated import manifests
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.leader.leadership import ENCODED_REFRESH, Leadership, StartWorker
from zmqraft.replicated.leader.reads import Reads, ReadWorker
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.writes import Writes
from zmqraft.replicated.messages import (
    REFRESH,
    Announce,
    Commands,
    OpenSession,
    Queries,
    Response,
    Status,
    Undecodable,
    encode_request,
    refusal,
)
from zmqraft.replicated.replica import Replica, State
from zmqraft.server.runtime.interface import MachineHost

_OVERLOADED: Final = Response(
    Status.REFUSED, refusal(CommandError("the call was not run: too many are pending; retry it later"))
)


class Leader:
    """The leader's side of replicated objects, for one term. Methods run in the peer's thread, except where noted.

    Create it once the replica has applied an entry of that term, because only then is its state the end of the log.
    """

    def __init__(self, services: Services, host: MachineHost, start_worker: StartWorker, replica: Replica) -> None:
        state = replica.state
        self._services = services
        self._host = host
        self._leadership = Leadership(services, host, start_worker, replica, state)
        self.term = self._leadership.term
        # The lowest and the highest format that each member has announced in this term.
        self._formats: dict[str, tuple[int, int]] = {}
        self._local_ids = map(b"%d".__mod__, itertools.count())
        self._read_worker = ReadWorker(self._leadership)
        self.reads = Reads(self._leadership, self._read_worker, state)
        self.writes = Writes(self._leadership)

    @property
    def time_offset(self) -> float | None:
        """The seconds by which the cluster time is ahead of the local clock, or None while it is unknown."""
        time = self._leadership.clock.estimate(self._services.now())
        if time is None:
            return None
        return time - self._services.wall_seconds()

    @property
    def member_formats(self) -> dict[str, list[int]]:
        """The range of formats of each member that has announced itself to this leader."""
        members = self._leadership.members
        return {member_id: [*self._formats[member_id]] for member_id in members if member_id in self._formats}

    def close(self) -> list[PendingRequest]:
        """Stop, and return the requests without a response."""
        leadership = self._leadership
        leadership.is_closed = True
        leadership.handle.close()
        self.writes.stop()
        pending_reads = self.reads.close()
        self._read_worker.stop()
        routes = [*self.writes.queue.withdraw(keeps_accepted=False), *self._read_worker.queue.withdraw()]
        # A local request may be in neither queue: it is committed but not applied, or is just being submitted.
        routes += [(b"", message_id) for message_id in leadership.local_requests.copy()]
        queued = leadership.requests_at(routes)
        self.writes.forget_proposals()
        return queued + pending_reads

    def receive(self, request: PendingRequest) -> None:
        """Route a request that the commit loop has not put into a queue."""
        operation = request.operation
        assert not isinstance(operation, Undecodable)
        self.reads.on_new_state()
        if isinstance(operation, Announce) and self._maybe_answer_announce(request, operation):
            return
        if isinstance(operation, (Commands, Queries, OpenSession, Announce)):
            self._enqueue(request)
        else:
            self.reads.receive(request)
        # An entry that was applied meanwhile may not have seen that this request waits.
        self.reads.on_new_state()

    def _enqueue(self, request: PendingRequest) -> None:
        """Put a request that the host could not recognize, or has received before this term, into its queue."""
        if request.route is None:
            self.submit(request)
        else:
            message_type, frames = encode_request(request.operation)
            self._leadership.handle.enqueue(request.route, message_type, frames, request.caller)

    def submit(self, request: PendingRequest) -> bool:
        """Put a request from this process into its queue. Return False if this leader is closed.

        This runs in any thread, and takes no lock, because a signal may interrupt it anywhere.
        """
        leadership = self._leadership
        operation = request.operation
        now = self._services.now()
        message_id = next(self._local_ids)
        leadership.local_requests[message_id] = request
        self._host.hurry()
        if isinstance(operation, Queries):
            _, (header, body) = ENCODED_REFRESH if operation is REFRESH else encode_request(operation)
            self._read_worker.queue.add_local(message_id, header, body, now)
        elif not self.writes.queue.add_local(message_id, now):
            leadership.reply_locally(message_id, _OVERLOADED.encode())
            return True
        if not leadership.is_closed:
            return True
        # If the request is gone, `close` has returned it, so it gets a reply.
        return leadership.local_requests.pop(message_id, None) is None

    def on_members(self) -> None:
        """Handle a possible change of the configuration."""
        self._leadership.members = tuple(self._host.cluster().configuration.urls)
        self.writes.on_members()

    def on_applied(self, state: State) -> bool:
        """Handle a new state of the replica. Runs in any thread.

        Returns:
            Whether the peer's thread must call `Reads.on_new_state`.
        """
        if state.position.term != self.term:
            return True  # Entries of another term may have replaced those of this leader.
        clock = self._leadership.clock
        clock.committed_uptime_us = max(clock.committed_uptime_us, state.store.uptime_us)
        self._read_worker.on_applied()
        self.writes.on_applied(state)
        return self.reads.needs_state(state)

    def tick(self, now: float) -> float:
        """Run what is due, and return the next deadline."""
        return min(self.writes.tick(now), self.reads.tick(now))

    def _maybe_answer_announce(self, request: PendingRequest, announce: Announce) -> bool:
        """Record a member's clock. Respond and return True, unless the executor must store its code, or upgrade."""
        if announce.member_id != self._services.peer_id and announce.member_id in self._leadership.members:
            self._leadership.clock.report(announce.member_id, announce.wall_us, self._services.now())
        if announce.member_id in self._leadership.members:
            self._formats[announce.member_id] = (announce.format_min, announce.format_max)
        store = self.reads.state.store
        if manifests.stored(store.spaces, announce.member_id) != announce.manifest:
            return False
        # The fix for a failed upgrade has the same manifest. The member must not report ready before that has run.
        definitions = self._services.catalog.definitions.values()
        has_executor_committed = store.term == self.term
        if not has_executor_committed and any(each.version > each.data_version(store.spaces) for each in definitions):
            return False
        request.reply(Response(Status.OK, None, self.reads.state.position).encode())
        self.writes.wake()
        return True
