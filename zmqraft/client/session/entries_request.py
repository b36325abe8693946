"""Requests that read the log: a stream of entries that survives the loss of a leader, and linearizable reads."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from zmqraft.client.session.requests import NO_SINK, Request, ResultSink, decode_cluster_info, decode_leader_id
from zmqraft.constants import (
    CAPABILITIES,
    ENTRIES_LAST,
    ENTRIES_MORE,
    ENTRIES_NOT_LEADER,
    ENTRIES_SNAPSHOT,
    READ_INDEX,
    REQUEST_CONFIG,
    REQUEST_ENTRIES_TTL_MS,
)
from zmqraft.errors import NotSupportedError, OutOfOrderError, RemoteProtocolError
from zmqraft.protocol.entries_flow import (
    EntriesFlow,
    EntriesItem,
    Position,
    Received,
    SnapshotChunk,
    encode_position,
)
from zmqraft.protocol.schema import Protocols

if TYPE_CHECKING:
    from zmqraft.client.session.session import ClientSession

#: A peer drops a stream that is idle for REQUEST_ENTRIES_TTL_MS. After this time, the client requests a new one.
_IDLE_S = 0.8 * REQUEST_ENTRIES_TTL_MS / 1000
#: A peer that does not wait for acknowledgements is stopped at this many bytes. Five replies with the largest entries
#: are less.
_BUFFER_SIZE_MAX = 64 * 1024 * 1024
#: What an item needs in addition to its data, in bytes. It matters if there are many small ones.
ITEM_OVERHEAD = 256


class EntriesSink(ResultSink, Protocol):
    """Gets entries and chunks, and finally a call of `set_result` with None, or of `set_exception`."""

    def put(self, item: EntriesItem, /) -> None:
        """Take an item, and later call `EntriesRequest.consumed` once for it. Must not raise."""


class EntriesRequest(Request):
    """A stream of entries, and of chunks of the snapshot. The result is None when everything has arrived.

    ``deadline`` applies to the whole stream. The client acknowledges an item when the consumer has taken it. So a slow
    consumer slows the peer down, and the buffer stays as small as the peer's pipeline. After an interruption, the
    stream is requested again with a new id, but only when the consumer has taken everything that had arrived.
    """

    __slots__ = ("_active_at", "_buffered", "_buffered_size", "_flow", "_link", "_secret", "_streaming", "_url")

    sink: EntriesSink

    def __init__(
        self, secret: bytes, flow: EntriesFlow, sink: EntriesSink | None = None, deadline: float = math.inf
    ) -> None:
        super().__init__([b""], NO_SINK if sink is None else sink, deadline)
        self._secret = secret
        self._flow = flow
        #: Whether a peer is streaming, or has been asked to, with the current message id.
        self._streaming = False
        self._link = 0
        self._url: str | None = None
        self._active_at = -math.inf
        #: Size and acknowledgement of each item that the consumer has not taken yet. The last item needs none.
        self._buffered: deque[tuple[int, Position | None]] = deque()
        self._buffered_size = 0

    @property
    def flow(self) -> EntriesFlow:
        """The position of the stream."""
        return self._flow

    def prepare(self, session: ClientSession, now: float) -> bool:
        if session.link == self._link:
            self._stop(session)
        self._streaming = False
        if self._buffered:
            return False
        self._flow.restart(same_peer=session.url == self._url)
        self._streaming = True
        self._link = session.link
        self._url = session.url
        self._active_at = now
        session.change_id(self, self._encode(self._flow.position, session))
        return True

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        if not self._streaming:
            return
        status, value, index, parts = Protocols.REQUEST_ENTRIES.decode_response(frames)
        if status == ENTRIES_NOT_LEADER:
            leader_id = decode_leader_id(value)
            self._streaming = False
            session.not_leader(self, leader_id, now)
            return
        self._active_at = now
        try:
            received = self._receive(status, value, index, parts)
        except OutOfOrderError as error:
            session.fail(self, error)
            return
        self._act(received, status, session, now)

    def consumed(self, session: ClientSession, now: float) -> None:
        """Acknowledge the oldest item that was not consumed before."""
        size, acknowledgement = self._buffered.popleft()
        self._buffered_size -= size
        if not self.live:
            return
        if self._streaming and now - self._active_at > _IDLE_S:
            self._stop(session)
        if self._streaming and acknowledgement is not None:
            self._acknowledge(acknowledgement, session, now)
        elif not self._streaming and not self._buffered:
            session.send_again(self, now)
        if self._streaming and not self._buffered:
            session.await_reply(self, now)

    def ended(self, session: ClientSession) -> None:
        self._stop(session)

    def timeout_message(self) -> str:
        return f"the stream of entries did not end before its deadline; entry {self._flow.previous_index} was the last"

    def _receive(self, status: int, value: object, index: int | None, parts: list[bytes]) -> Received:
        if status in (ENTRIES_LAST, ENTRIES_MORE):
            return self._flow.receive_entries(status, value, index, parts)
        if status == ENTRIES_SNAPSHOT:
            return self._flow.receive_chunk(value, index, parts)
        raise RemoteProtocolError(f"RequestEntries reply: unknown status {status}")

    def _act(self, received: Received, status: int, session: ClientSession, now: float) -> None:
        if received.item is not None:
            size = item_size(received.item)
            self._buffered.append((size, received.acknowledgement))
            self._buffered_size += size
            session.await_nothing(self)
            self.sink.put(received.item)
        if received.finished:
            self._streaming = status != ENTRIES_LAST
            session.finish(self, None)
        elif received.repeated:
            # An acknowledgement might start yet another stream. If the reply that is due does not come, the session
            # repeats the request.
            self._stop(session)
        elif received.restart or self._buffered_size > _BUFFER_SIZE_MAX:
            self._stop(session)
            if not self._buffered:
                session.send_again(self, now)

    def _acknowledge(self, acknowledgement: Position, session: ClientSession, now: float) -> None:
        self._active_at = now
        session.send([self.id, *self._encode(acknowledgement, session)], self)

    def _stop(self, session: ClientSession) -> None:
        """Tell the peer to stop. What still arrives is dropped."""
        if self._streaming:
            self._streaming = False
            session.send([self.id, *self._encode((self._flow.previous_index, 0, None), session)])

    def _encode(self, position: Position, session: ClientSession) -> list[bytes]:
        return encode_position(self._secret, position, is_zmqraft=session.is_zmqraft)


def item_size(item: EntriesItem) -> int:
    """Return roughly how much memory entries or a chunk take, in bytes."""
    return ITEM_OVERHEAD + (len(item.data) if isinstance(item, SnapshotChunk) else item.size)


# --- linearizable reads ---------------------------------------------------------------------------------------------

#: The least number of frames in a reply to RequestConfig. A reply to Capabilities has fewer.
_CONFIG_FRAMES = 3


class ReadIndexRequest(Request):
    """READ_INDEX. The result is an index.

    State that includes all entries up to this index reflects everything that was committed before the request.
    """

    __slots__ = ()

    def __init__(self, sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        super().__init__([b""], sink, deadline)

    def prepare(self, session: ClientSession, now: float) -> bool:
        return _prepare_read(self, session, now)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        index = _receive_read_index(self, frames, session, now)
        if index is not None:
            session.finish(self, index)


class LinearizableEntriesRequest(EntriesRequest):
    """Asks for a read index first, and then streams entries at least up to it."""

    __slots__ = ()

    def prepare(self, session: ClientSession, now: float) -> bool:
        return super().prepare(session, now) if self.flow.least_index else _prepare_read(self, session, now)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        if self.flow.least_index:
            super().receive(frames, session, now)
        elif index := _receive_read_index(self, frames, session, now):
            self.flow.least_index = index
            session.send_again(self, now)


def _prepare_read(request: Request, session: ClientSession, now: float) -> bool:
    """Implement `Request.prepare` for requests that need a read index.

    Peers of zmq-raft do not know our own messages. They pass them to their state machine, which may never answer. So on
    each new connection, the client asks for the peer's capabilities, and right after that for its configuration. Every
    peer answers the second question, and answers come in order. So if the configuration arrives first, the peer does
    not support read indexes. Then the request fails; it never falls back to a read that could be stale.
    """
    if session.reads_link == session.link:
        session.change_id(request, Protocols.READ_INDEX.encode_request(READ_INDEX, session.secret))
        return True
    session.change_id(request, Protocols.CAPABILITIES.encode_request(CAPABILITIES, session.secret))
    session.send(request.frames, request)
    session.send([request.id, *Protocols.REQUEST_CONFIG.encode_request(REQUEST_CONFIG, session.secret)], request)
    session.await_reply(request, now)
    return False


def _receive_read_index(request: Request, frames: Sequence[bytes], session: ClientSession, now: float) -> int | None:
    """Handle a reply to what `_prepare_read` has sent. Return the read index, or None if it is not known yet."""
    if request.frames[1] == READ_INDEX:
        index, leader_id = Protocols.READ_INDEX.decode_response(frames)
        if index is None:
            session.not_leader(request, decode_leader_id(leader_id), now)
        return None if index is None else int(index)
    if len(frames) >= _CONFIG_FRAMES:
        info = decode_cluster_info(frames)
        if not info.is_leader:
            session.not_leader(request, info.leader_id, now)
            return None
    elif Protocols.CAPABILITIES.decode_response(frames)[1]:
        session.reads_link = session.link
        session.send_again(request, now)
        return None
    error = "linearizable reads are not available: the leader runs zmq-raft or an earlier version of zmqraft"
    session.fail(request, NotSupportedError(error))
    return None
