"""The requests that return results of the state machine. See docs/protocol.md, "Results and queries".

An *outcome* is what one caller receives: a value to return, or an exception to raise. A *sink* is the future-like
object to which a request passes its outcome. The leader limits the size of a reply, so the reply to a batch may have
outcomes for only its first items. The client then sends the remaining items again.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Protocol

from zmqraft.client.session.requests import (
    BatchSink,
    BatchUpdateRequest,
    Request,
    RequestContext,
    UpdateRequest,
    assign_ids,
    decode_leader_id,
)
from zmqraft.constants import APPLY, QUERY, REQUEST_UPDATE
from zmqraft.errors import NotSupportedError, RemoteProtocolError
from zmqraft.protocol import results
from zmqraft.protocol.packing import pack_updates
from zmqraft.protocol.results import Outcome


class OutcomesSink(BatchSink, Protocol):
    """A `BatchSink` that can receive its outcomes in parts."""

    def deliver(self, outcomes: Sequence[Outcome], /) -> None:
        """Complete the next items of the batch with these outcomes. Later calls concern only the other items."""


def _unsupported(method: str) -> NotSupportedError:
    return NotSupportedError(f"{method}() needs a zmqraft leader, but the leader runs zmq-raft; nothing was sent")


class ApplyRequest(UpdateRequest):
    """Apply (an extension) with one update. The result is its outcome."""

    __slots__ = ()

    def __init__(self, request_id: bytes, data: bytes) -> None:
        # This skips the encoding in `UpdateRequest`. The frames depend on the leader, so `prepare` builds them.
        Request.__init__(self, [request_id])
        self.data = data

    def prepare(self, session: RequestContext, now: float) -> bool:
        if session.link.is_zmqraft:
            self.frames = [self.id, APPLY, session.secret, *pack_updates([(self.id, self.data)])]
        elif self.sent_at:
            # The leader runs zmq-raft, but the update was already sent to an earlier leader, which may have appended
            # it. Failing would leave its fate unknown, so commit it as a plain update, which has no result.
            self.frames = [self.id, REQUEST_UPDATE, session.secret, self.data]
        else:
            session.fail(self, _unsupported("apply"))
            return False
        return True

    def on_commit(self, index: int, rest: Sequence[bytes], session: RequestContext, now: float) -> None:
        # The reply to a plain update has no frame with results.
        decoded = results.decode(rest[0]) if rest else [results.FORGOTTEN]
        (outcome,) = results.to_outcomes(decoded, count_max=1, first_index=index, request_ids=self.request_ids)
        session.record_commit(self, index, now)
        session.finish(self, outcome)


class BatchApplyRequest(BatchUpdateRequest):
    """Apply (an extension) with several updates. The result is their outcomes."""

    __slots__ = ()

    message_type = APPLY
    sink: OutcomesSink

    def new_single(self, secret: bytes, request_id: bytes, data: bytes) -> UpdateRequest:
        return ApplyRequest(request_id, data)

    def on_commit(self, index: int, rest: Sequence[bytes], session: RequestContext, now: float) -> None:
        count = len(self.request_ids)
        first_index = index - count + 1  # The reply has the index of the batch's last entry.
        decoded = results.decode(rest[0] if rest else b"")
        outcomes = results.to_outcomes(decoded, count, first_index, self.request_ids)
        session.record_commit(self, index, now)
        if len(outcomes) == count:
            session.finish(self, outcomes)
        else:
            # The reply is partial. Each remaining update is sent again on its own, to fetch its result.
            self.sink.deliver(outcomes)
            session.split(self, now)


def apply_request(secret: bytes, own_ids: Sequence[bytes | None], payloads: Sequence[bytes]) -> Request:
    """Return the request for one or more updates whose callers get the results of the leader's state machine."""
    request_ids = assign_ids(own_ids)
    if len(payloads) == 1:
        return ApplyRequest(request_ids[0], payloads[0])
    return BatchApplyRequest(secret, request_ids, payloads)


class QueryRequest(Request):
    """Query (an extension) with one or more queries. The result is their outcomes."""

    __slots__ = ("_first_sent_at", "_queries")

    is_batch = True
    sink: OutcomesSink

    def __init__(self, secret: bytes, queries: Sequence[bytes]) -> None:
        super().__init__([b"", QUERY, secret, *results.pack_queries(queries)])
        # The queries that have no result yet.
        self._queries = queries
        self._first_sent_at = math.inf

    def prepare(self, session: RequestContext, now: float) -> bool:
        self._first_sent_at = min(self._first_sent_at, now)
        if not session.link.is_zmqraft:
            session.fail(self, _unsupported("query"))
        return session.link.is_zmqraft

    def receive(self, frames: Sequence[bytes], session: RequestContext, now: float) -> None:
        if not frames:
            raise RemoteProtocolError("Query reply: expected a frame, but there is none")
        if frames[0] == results.SKIPPED:
            # The wait grows, or a busy leader could skip the queries forever. It grows only as far as the caller has
            # proved patient, because the leader does not learn of a caller that cancels or dies.
            waited = max(now - self._first_sent_at, results.FIRST_WAIT_MAX)
            wait_max = min(waited, max(self.deadline - now, 0))
            self.frames = [self.id, QUERY, session.secret, *results.pack_queries(self._queries, wait_max)]
            session.resend(self, now)
            return
        value = results.decode(frames[0])
        # The leader replies with an array of results. Any other peer replies with the leader's id, or nil.
        if isinstance(value, tuple):
            self._finish(results.to_outcomes(value, len(self._queries)), session, now)
        else:
            session.on_not_leader(self, decode_leader_id(value), now)

    def _finish(self, outcomes: Sequence[Outcome], session: RequestContext, now: float) -> None:
        self._queries = self._queries[len(outcomes) :]
        if not self._queries:
            session.finish(self, outcomes)
            return
        # The reply is partial. The remaining queries are sent again as one batch, because a message for each query
        # could overflow the leader's queue. Its id is new, so that a repeated reply cannot pass for their results.
        self._first_sent_at = math.inf
        session.change_id(self, [QUERY, session.secret, *results.pack_queries(self._queries)])
        session.resend(self, now)
        self.sink.deliver(outcomes)

    def unbatch(self) -> Sequence[Request]:
        _, _, secret, *_ = self.frames
        return self.sink.split([QueryRequest(secret, [query]) for query in self._queries])


def query_request(secret: bytes, _own_ids: Sequence[bytes | None], queries: Sequence[bytes]) -> Request:
    """Return the request for one or more queries of the leader's state machine."""
    return QueryRequest(secret, queries)
