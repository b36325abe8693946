"""The policy for the queries that wait on a leader, for state machines and replicated objects alike.

1. A query waits until its read index is applied.
2. The keys take turns, and a key that has used up its `ReadBudget` waits.
3. A query that has waited for longer than its request allows is skipped. If its caller still waits, it sends the query
   again, and so starts over at step 1. That is why the time in step 1 does not count for a state machine.
4. A revoked key gets no data, even from a query that was already running.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.server.engine.clients.read_budget import FairQueue, ReadBudget
from zmqraft.server.engine.queues import ReadQueue

_Job = TypeVar("_Job")

#: The caller of the queries of this process.
_SELF: Final = Caller(key="#self", name="", role=KeyRole.PEER)


class WaitingQuery(NamedTuple):
    """One request with queries, from `ReadQueue.take`."""

    serial: int
    read_index: int
    caller: Caller
    frames: tuple[bytes, bytes]
    #: The maximum wait counts from here. It is in the frames, so whoever decodes them must check it.
    received_at: float


class WaitingReads(Generic[_Job]):
    """Decides which query of a `ReadQueue` runs next. It belongs to the thread that runs the queries.

    Args:
        queue: Provides the queries, and takes their replies.
        budget: Is charged with the time that the queries take.
        identify: Returns the caller with a public key, or None if the key is revoked.
        revoked_reply: What a revoked key gets instead of its data.
    """

    def __init__(
        self, queue: ReadQueue, budget: ReadBudget, identify: Callable[[str], Caller | None], revoked_reply: bytes
    ) -> None:
        self._queue = queue
        self._budget = budget
        self._identify = identify
        self._revoked_reply = revoked_reply
        #: The queries that wait for their read index.
        self.unapplied: deque[WaitingQuery] = deque()
        #: The queries that wait for their turn. The owner may add other jobs, which then take turns with them.
        self.ready = FairQueue[WaitingQuery | _Job](budget)

    def collect(self) -> None:
        """Move the new queries to `unapplied`."""
        for serial, read_index, key, header, body, received_at in self._queue.take():
            # A query from this process has no key.
            caller = _SELF if key is None else self._identify(key.decode())
            if caller is None:
                self._queue.answer(serial, self._revoked_reply)
            else:
                # The constructor of a named tuple would add a Python call.
                fields = (serial, read_index, caller, (header, body), received_at)
                self.unapplied.append(tuple.__new__(WaitingQuery, fields))

    def advance(self, applied_index: int, applied_at: float = -math.inf) -> None:
        """Move the queries whose read index is applied to `ready`. Their maximum wait restarts at ``applied_at``."""
        while self.unapplied and self.unapplied[0].read_index <= applied_index:
            query = self.unapplied.popleft()
            if query.received_at < applied_at:
                query = query._replace(received_at=applied_at)
            self.ready.put(query.caller.key, query)

    def take(self, now: float) -> WaitingQuery | _Job | None:
        """Remove the next query or job, or return None if none may run before `FairQueue.ready_at`."""
        while True:
            read = self.ready.take(now)
            if not isinstance(read, WaitingQuery) or read.caller is _SELF or self._identify(read.caller.key):
                return read
            self._queue.answer(read.serial, self._revoked_reply)

    def answer(self, query: WaitingQuery, reply: bytes | None, started_at: float, now: float) -> None:
        """Reply to a query, or with None, drop it. Charge its key for the time since ``started_at``. Thread-safe."""
        if query.caller is not _SELF and self._identify(query.caller.key) is None:
            reply = self._revoked_reply
        self._queue.answer(query.serial, reply)
        self._budget.charge(query.caller, now - started_at, now)
