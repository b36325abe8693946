"""What the writes and the reads of a leader share during one term."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from zmqraft.protocol.keys import ANONYMOUS
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.worker import Steps, Worker
from zmqraft.replicated.messages import REFRESH, OpenSession, encode_request, header_start
from zmqraft.replicated.replica import Replica, State
from zmqraft.server.runtime.interface import MachineHost, QueueOptions

#: The limits for pending commands and their bytes. They also apply to each key's queries, other reads, and waits. All
#: keys together may have twice as much of those. Further requests are dropped and retried.
PENDING_COUNT_MAX: Final = 8192
PENDING_SIZE_MAX: Final = 64 * 1024 * 1024
#: The read worker builds no more responses while the peer's thread has yet to take this many bytes of them.
UNSENT_SIZE_MAX: Final = 4 * 1024 * 1024

#: Refreshes are frequent and all the same, so they are encoded only once.
ENCODED_REFRESH: Final = encode_request(REFRESH)
#: The `ReadQueue` recognizes a request by its header, without decoding it.
_, (_REFRESH_HEADER, _) = ENCODED_REFRESH
_QUERIES_START: Final = header_start(REFRESH)

StartWorker = Callable[[str, Steps[None]], Worker]


class Leadership:
    """One term as the leader: its clock, its members, and the pending requests of its own process.

    Methods run in the peer's thread, except where noted.
    """

    def __init__(
        self, services: Services, host: MachineHost, start_worker: StartWorker, replica: Replica, state: State
    ) -> None:
        self.services = services
        self.host = host
        self.start_worker = start_worker
        self.replica = replica
        self.term = state.position.term
        self.clock = LeaderClock(
            state.store, services.now(), is_frozen=services.is_time_frozen, is_local=host.settings.local
        )
        self.members = tuple(host.cluster().configuration.urls)
        options = QueueOptions(PENDING_COUNT_MAX, PENDING_SIZE_MAX, UNSENT_SIZE_MAX, _QUERIES_START, _REFRESH_HEADER)
        self.handle = host.open_queues(self.term, options)
        self.budget = self.handle.budget
        self.is_closed = False
        #: The pending commands and queries of this process, by message id. Whoever removes one must reply to it.
        self.local_requests: dict[bytes, PendingRequest] = {}

    def read_time(self) -> float:
        """Return the time for a read, in seconds. The local clock could disagree with commands. Runs in any thread."""
        return self.clock.estimate(self.services.now()) or self.services.wall_seconds()

    def requests_at(self, routes: list[tuple[bytes, bytes]]) -> list[PendingRequest]:
        """Return the requests that a queue has given up, so that they can be rejected."""
        requests = []
        for route in routes:
            routing_id, message_id = route
            if routing_id:
                # The queue has not decoded it, and any operation will do for a rejection.
                requests.append(PendingRequest(OpenSession(), ANONYMOUS, route, partial(self._send, route), 0))
            elif (request := self.local_requests.pop(message_id, None)) is not None:
                requests.append(request)
        return requests

    def _send(self, route: tuple[bytes, bytes], frame: bytes) -> None:
        self.host.send(route, [frame])

    def reply_locally(self, message_id: bytes, frame: bytes) -> None:
        """Reply to a request of this process, unless it already has a reply. Runs in any thread."""
        if (request := self.local_requests.pop(message_id, None)) is not None:
            request.reply(frame)

    def is_revoked(self, request: PendingRequest) -> bool:
        """Return whether the key of a pending read has been revoked since it arrived. Runs in any thread."""
        return request.route is not None and self.handle.identify(request.caller.key) is None

    def count_dropped_soon(self, reason: str) -> None:
        """Count a dropped message. Runs in any thread."""
        self.host.call_soon(partial(self.host.count_dropped, reason))

    def transfer(self, successor: str) -> None:
        """Hand over to a member whose code can run a call that this leader cannot."""
        cluster = self.host.cluster()
        if successor in dict(cluster.configuration.peers) and not cluster.is_transferring:
            # A failed transfer blocks writes for an election timeout, so do not repeat it until the member reports.
            self.clock.mark_asked(successor)
            reason = f"the code of {self.services.peer_id} cannot run a call"
            self.host.transfer_leadership(successor, self.services.now(), reason, is_planned=True)
