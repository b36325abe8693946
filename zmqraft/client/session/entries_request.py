"""Requests that read the log: entry streams that survive failover, and linearizable reads.

The *items* of a stream are entry batches and snapshot chunks. The peer sends only a window of replies ahead, and
more as the client acknowledges them. `EntriesFlow` checks the order of the items and tracks the position.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Any, Protocol

from zmqraft.client.session.requests import (
    NO_SINK,
    Request,
    RequestContext,
    ResultSink,
    decode_cluster_info,
    decode_leader_id,
)
from zmqraft.constants import (
    CAPABILITIES,
    DISCARD_MARKER,
    ENTRIES_LAST,
    ENTRIES_MORE,
    ENTRIES_NOT_LEADER,
    ENTRIES_PROBE,
    ENTRIES_SNAPSHOT,
    READ_INDEX,
    REQUEST_CONFIG,
    REQUEST_ENTRIES_TTL,
)
from zmqraft.errors import (
    EntriesCompactedError,
    HistoryLostError,
    NotSupportedError,
    OutOfOrderError,
    RemoteProtocolError,
)
from zmqraft.protocol.entries_flow import EntriesFlow, EntriesItem, Position, Received, SnapshotChunk, encode_position
from zmqraft.protocol.schema import Protocols

#: The client restarts a stream that has been idle for this many seconds, because the peer is about to drop the stream.
_IDLE_S = 0.8 * REQUEST_ENTRIES_TTL
#: Maximum buffered bytes, in case a peer ignores flow control. Large enough for five replies of maximum size.
_BUFFER_SIZE_MAX = 64 * 1024 * 1024
#: Memory overhead per item, in bytes. It dominates when items are small.
ITEM_OVERHEAD = 256
#: The remedy in the messages of HistoryLostError.
START_OVER = "discard what you have derived from the log, and read it from the start"


class StreamSink(ResultSink, Protocol):
    """Receives the items of an `EntriesRequest` or a `Receiver`, then ``set_result(None)`` or ``set_exception``."""

    def put(self, item: Any, /) -> None:
        """Receive an item, without raising. Once the item has been read, call the producer's ``consumed`` method."""


class Snapshots(Enum):
    """The snapshots that a reader accepts in place of entries. Any other snapshot is an `EntriesCompactedError`."""

    NONE = auto()
    #: All except the marker of a plain log that has discarded entries.
    WITH_STATE = auto()
    ALL = auto()


class EntriesRequest(Request):
    """RequestEntries: a stream of snapshot chunks and entries. The result is None once the stream is complete.

    ``deadline`` applies to the whole stream. An item is acknowledged only when it is consumed, so a slow consumer
    applies backpressure, and the buffer is bounded by the peer's window. An interrupted stream is restarted
    under a new message id once the buffer has drained.
    """

    __slots__ = (
        "_active_at",
        "_buffered",
        "_buffered_size",
        "_held",
        "_link_number",
        "_secret",
        "_snapshots",
        "_streaming",
        "_url",
        "flow",
    )

    sink: StreamSink

    def __init__(
        self, secret: bytes, flow: EntriesFlow, sink: StreamSink | None = None, snapshots: Snapshots = Snapshots.ALL
    ) -> None:
        super().__init__([b""], NO_SINK if sink is None else sink)
        self._secret = secret
        self.flow = flow
        self._snapshots = snapshots
        #: The bytes so far of a snapshot that may turn out to be the marker.
        self._held = b""
        #: Whether a stream is open under the current message id.
        self._streaming = False
        #: The number and URL of the `Link` on which the stream was last opened.
        self._link_number = 0
        self._url: str | None = None
        #: When the stream was last opened, received a reply or sent an acknowledgement.
        self._active_at = -math.inf
        #: Size and acknowledgement of each unconsumed item. The final item of a stream needs no acknowledgement.
        self._buffered: deque[tuple[int, Position | None]] = deque()
        self._buffered_size = 0

    def prepare(self, session: RequestContext, now: float) -> bool:
        # A stream that is still open on this connection must be stopped before it is opened again.
        if session.link.number == self._link_number:
            self._stop(session)
        self._streaming = False
        if self._buffered:
            return False  # `consumed` restarts the stream once the buffer has drained.
        self.flow.restart(same_peer=session.link.url == self._url)
        self._streaming = True
        self._link_number = session.link.number
        self._url = session.link.url
        self._active_at = now
        session.change_id(self, self._encode(self.flow.position, session))
        return True

    def receive(self, frames: Sequence[bytes], session: RequestContext, now: float) -> None:
        if not self._streaming:
            return
        status, value, index, parts = Protocols.REQUEST_ENTRIES.decode_response(frames)
        if status == ENTRIES_NOT_LEADER:
            leader_id = decode_leader_id(value)
            self._streaming = False
            session.on_not_leader(self, leader_id, now)
            return
        self._active_at = now
        try:
            received = self._receive(status, value, index, parts)
        except (OutOfOrderError, EntriesCompactedError) as error:
            session.fail(self, error)
            return
        self._handle_received(received, status, session, now)

    def consumed(self, session: RequestContext, now: float) -> None:
        """Acknowledge the oldest unconsumed item."""
        size, acknowledgement = self._buffered.popleft()
        self._buffered_size -= size
        if not self.live:
            return
        if self._streaming and now - self._active_at > _IDLE_S:
            self._stop(session)
        if self._streaming and acknowledgement is not None:
            self._active_at = now
            session.send([self.id, *self._encode(acknowledgement, session)], self)
        elif not self._streaming and not self._buffered:
            session.resend(self, now)
        # The RPC timeout runs only while the buffer is empty, because a slow consumer is what holds the peer back.
        if self._streaming and not self._buffered:
            session.await_reply(self, now)

    def on_remove(self, session: RequestContext) -> None:
        self._stop(session)

    def timeout_message(self) -> str:
        return f"the entry stream timed out after entry {self.flow.previous_index}"

    def _receive(self, status: int, value: object, index: int | None, parts: list[bytes]) -> Received:
        if status in (ENTRIES_LAST, ENTRIES_MORE):
            return self.flow.receive_entries(status, value, index, parts)
        if status == ENTRIES_PROBE:
            return self.flow.receive_probe(value, index)
        if status == ENTRIES_SNAPSHOT:
            return self._receive_chunk(value, index, parts)
        raise RemoteProtocolError(f"RequestEntries reply: unknown status {status}")

    def _receive_chunk(self, value: object, index: int | None, parts: list[bytes]) -> Received:
        """Handle a chunk. One that may be part of the marker is held back until its snapshot is complete.

        Raises:
            EntriesCompactedError: The reader does not accept this snapshot.
        """
        first_index = self.flow.previous_index + 1
        received = self.flow.receive_chunk(value, index, parts)
        chunk = received.item
        if not isinstance(chunk, SnapshotChunk) or self._snapshots is Snapshots.ALL:
            return received
        if self._snapshots is Snapshots.NONE:
            raise EntriesCompactedError(first_index, chunk.index, chunk.term)
        if chunk.size != len(DISCARD_MARKER):
            return received
        if chunk.offset == 0:
            self._held = b""
        self._held += chunk.data
        if not chunk.is_last:
            return replace(received, item=None)
        # With a ``snapshot_offset``, only the end of the snapshot has arrived.
        if DISCARD_MARKER.endswith(self._held):
            raise EntriesCompactedError(first_index, chunk.index, chunk.term)
        joined = replace(chunk, offset=chunk.size - len(self._held), data=self._held)
        return replace(received, item=joined)

    def _handle_received(self, received: Received, status: int, session: RequestContext, now: float) -> None:
        if received.item is not None:
            size = item_size(received.item)
            self._buffered.append((size, received.acknowledgement))
            self._buffered_size += size
            session.stop_waiting(self)
            self.sink.put(received.item)
        elif received.acknowledgement is not None:
            # The consumer cannot acknowledge a probe, or a chunk that is held back.
            session.send([self.id, *self._encode(received.acknowledgement, session)], self)
            session.await_reply(self, now)
        if received.finished:
            # `on_remove` must stop a stream that the peer still holds, because a connection may have only a few. That
            # includes a stream that has sent its last reply, but waits for acknowledgements.
            owes_acknowledgements = any(acknowledgement for _, acknowledgement in self._buffered)
            self._streaming = status != ENTRIES_LAST or owes_acknowledgements
            session.finish(self, None)
        elif received.repeated:
            # The reply is a duplicate, and acknowledging it could make the peer start yet another stream. So stop the
            # stream. The request still awaits a reply, so the session will retransmit it.
            self._stop(session)
        elif received.restart or self._buffered_size > _BUFFER_SIZE_MAX:
            self._stop(session)
            if not self._buffered:
                session.resend(self, now)

    def _stop(self, session: RequestContext) -> None:
        """Tell the peer to stop the stream, if it is open. Replies that are still in flight will be dropped."""
        if self._streaming:
            self._streaming = False
            # A stop message is a position with a count of 0, and no snapshot offset.
            stop_position = (self.flow.previous_index, 0, None)
            session.send([self.id, *self._encode(stop_position, session)])

    def _encode(self, position: Position, session: RequestContext) -> list[bytes]:
        return encode_position(self._secret, position, is_zmqraft=session.link.is_zmqraft)


def item_size(item: EntriesItem) -> int:
    """Return the approximate memory size of an entry batch or snapshot chunk, in bytes."""
    return ITEM_OVERHEAD + (len(item.data) if isinstance(item, SnapshotChunk) else item.size)


# --- linearizable reads ---------------------------------------------------------------------------------------------

#: Minimum number of frames in a RequestConfig reply. A Capabilities reply has fewer.
_CONFIG_FRAMES = 3


class ReadIndexRequest(Request):
    """ReadIndex (an extension). The result is an index that covers every entry committed before the request."""

    __slots__ = ()

    def __init__(self, sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        super().__init__([b""], sink, deadline)

    def prepare(self, session: RequestContext, now: float) -> bool:
        return _prepare_read(self, session, now)

    def receive(self, frames: Sequence[bytes], session: RequestContext, now: float) -> None:
        index = _receive_read_index(self, frames, session, now)
        if index is not None:
            self.on_index(index, session)

    def on_index(self, index: int, session: RequestContext) -> None:
        """Handle the read index, which a quorum has confirmed."""
        session.finish(self, index)


class LinearizableEntriesRequest(EntriesRequest):
    """An entry stream that first obtains a read index, and then continues at least up to that index.

    The read index is stored in ``flow.least_index``, which is 0 until the index is known.
    """

    __slots__ = ()

    def _needs_read_index(self, session: RequestContext) -> bool:
        return not self.flow.least_index

    def prepare(self, session: RequestContext, now: float) -> bool:
        if not self._needs_read_index(session):
            return super().prepare(session, now)
        self._streaming = False
        return _prepare_read(self, session, now)

    def receive(self, frames: Sequence[bytes], session: RequestContext, now: float) -> None:
        if self._streaming or not self._needs_read_index(session):
            super().receive(frames, session, now)
            return
        index = _receive_read_index(self, frames, session, now)
        if not index:
            return
        if session.follows_leader and index < self.flow.previous_index:
            session.fail(self, missing_entry_error(self.flow.previous_index, None, f"it ends at entry {index}"))
            return
        self.flow.least_index = index
        session.resend(self, now)


class ClusterEntriesRequest(LinearizableEntriesRequest):
    """An entry stream that is linearizable unless the leader runs zmq-raft.

    Without a read index, a stream ends at the leader's commit index, which can be far too low after an election.
    """

    __slots__ = ()

    def _needs_read_index(self, session: RequestContext) -> bool:
        return session.link.is_zmqraft and super()._needs_read_index(session)


def missing_entry_error(index: int, term: int | None, reason: str) -> HistoryLostError:
    """Return the error for a reader whose last entry is not in the log."""
    entry = f"entry {index}" if term is None else f"entry {index} of term {term}"
    return HistoryLostError(
        f"the cluster's log does not contain {entry}: {reason}. If you have read that entry, the cluster was "
        f"recovered, restored or replaced, so {START_OVER}"
    )


def _prepare_read(request: Request, session: RequestContext, now: float) -> bool:
    """Implement `Request.prepare` for requests that need a read index.

    ReadIndex is an extension, and a zmq-raft peer passes unknown messages to its state machine, which may never reply.
    So unless the search for the leader has identified the peer, the client sends Capabilities, and then RequestConfig.
    Every peer replies to RequestConfig, and replies arrive in order. If the configuration arrives first, the peer has
    ignored Capabilities, and the request fails. The request never falls back to a read that could be stale.
    """
    if session.link.is_zmqraft or session.link.has_read_index:
        session.change_id(request, Protocols.READ_INDEX.encode_request(READ_INDEX, session.secret))
        return True
    session.change_id(request, Protocols.CAPABILITIES.encode_request(CAPABILITIES, session.secret))
    session.send(request.frames, request)
    session.send([request.id, *Protocols.REQUEST_CONFIG.encode_request(REQUEST_CONFIG, session.secret)], request)
    session.await_reply(request, now)
    return False  # Both messages are already queued, in this order.


def _receive_read_index(request: Request, frames: Sequence[bytes], session: RequestContext, now: float) -> int | None:
    """Handle a reply to a message from `_prepare_read`. Return the read index, or None if it is not known yet."""
    sent_type = request.frames[1]
    if sent_type == READ_INDEX:
        index, leader_id = Protocols.READ_INDEX.decode_response(frames)
        if index is None:
            session.on_not_leader(request, decode_leader_id(leader_id), now)
            return None
        return int(index)
    if len(frames) < _CONFIG_FRAMES:
        Protocols.CAPABILITIES.decode_response(frames)
        session.link.has_read_index = True
        session.resend(request, now)
        return None
    info = decode_cluster_info(frames)
    if info.is_leader:
        session.fail(request, NotSupportedError("linearizable reads are not available: the leader runs zmq-raft"))
    else:
        session.on_not_leader(request, info.leader_id, now)
    return None
