"""Ordering and flow control for one RequestEntries stream (docs/protocol.md, "RequestEntries").

With RequestEntries, a client streams committed entries from the leader. If the leader has already compacted the first
entries, it sends its snapshot first, in chunks. The client acknowledges a response by repeating its request with the
new position, and each acknowledgement allows the leader to send one more response.

An `EntriesFlow` is the client's side of a stream. It yields entries and chunks without gaps or duplicates, whatever
the peers send, even after a failover.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias, TypeGuard

from zmqraft.constants import ENTRIES_LAST, ENTRIES_MORE, REQUEST_ENTRIES
from zmqraft.errors import OutOfOrderError, RemoteProtocolError, shown
from zmqraft.protocol.log_index import EntryBatch
from zmqraft.protocol.packing import unpack
from zmqraft.protocol.schema import Protocols


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """A chunk of the snapshot that replaces all entries up to ``index``.

    Chunks arrive in order. After a lost connection, the same or another snapshot may restart at offset 0; discard the
    earlier chunks in that case. Also discard an incomplete snapshot if an entry follows.

    Attributes:
        index: The index of the last entry that the snapshot covers.
        term: The term of that entry.
        offset: The position of ``data`` in the snapshot, in bytes.
        size: The size of the whole snapshot, in bytes.
        data: The content of the chunk.
    """

    index: int
    term: int
    offset: int
    size: int
    data: bytes

    @property
    def is_last(self) -> bool:
        """Whether this is the last chunk of the snapshot."""
        return self.offset + len(self.data) == self.size


EntriesItem: TypeAlias = "EntryBatch | SnapshotChunk"
#: The arguments of a request or an acknowledgement: the index after which the stream continues, the number of remaining
#: entries (None for no limit), and the byte offset at which a snapshot continues (None for no snapshot).
Position: TypeAlias = "tuple[int, int | None, int | None]"


def encode_position(secret: bytes, position: Position, *, is_zmqraft: bool) -> list[bytes]:
    """Encode a request or an acknowledgement. With ``is_zmqraft``, allow packed entries in the response."""
    index, count, offset = position
    if is_zmqraft:
        accepts_packed = True
        # Another frame follows the offset here, so the offset cannot be omitted. The peer treats 0 as missing.
        offset = offset or 0
        protocol = Protocols.REQUEST_PACKED_ENTRIES
        return protocol.encode_request(REQUEST_ENTRIES, secret, index, count, offset, accepts_packed)
    return Protocols.REQUEST_ENTRIES.encode_request(REQUEST_ENTRIES, secret, index, count, offset)


@dataclass(frozen=True, slots=True)
class Received:
    """The result of handling one response.

    Attributes:
        item: The new content, if any.
        acknowledgement: The position to send so that the peer sends one more response, or None.
        finished: Whether the stream is complete.
        restart: Whether the stream must be requested again from its current position.
        repeated: Whether the response was a duplicate, which means that the client and the peer are out of sync.
    """

    item: EntriesItem | None
    acknowledgement: Position | None = None
    finished: bool = False
    restart: bool = False
    repeated: bool = False


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """A snapshot whose chunks have arrived up to ``offset``. ``0 <= offset < size`` always holds."""

    index: int
    term: int
    size: int
    offset: int

    def matches(self, chunk: SnapshotChunk) -> bool:
        return (self.index, self.term, self.size) == (chunk.index, chunk.term, chunk.size)


class EntriesFlow:
    """Tracks a stream of up to ``count`` entries after ``previous_index``.

    If the stream needs a snapshot, it resumes at ``snapshot_offset``. ``previous_index`` advances with each entry and
    each complete snapshot.
    """

    def __init__(self, previous_index: int, count: int | None = None, snapshot_offset: int | None = None) -> None:
        self.previous_index = previous_index
        #: The number of remaining entries, or None for no limit.
        self.count = count
        #: The minimum index that the stream must reach, unless ``count`` ends it first.
        self.least_index = 0
        #: The id that came with the latest chunk, if any. Chunks with different ids may be from different snapshots.
        self.snapshot_id: object = None
        # The snapshot that is being received, if any.
        self._snapshot: _Snapshot | None = None
        # The offset at which the caller wants a snapshot to resume. It applies only until the stream has advanced.
        self._snapshot_offset = snapshot_offset
        # Whether the last response has announced further responses.
        self._more_follow = False
        # Whether the stream was restarted while further responses were announced, and no new entry has arrived since.
        self._expects_more = False

    @property
    def position(self) -> Position:
        """The arguments of the next request in this stream."""
        offset = self._snapshot.offset if self._snapshot else self._snapshot_offset
        return self.previous_index, self.count, offset

    def restart(self, same_peer: bool) -> None:
        """Prepare to request the stream again. ``same_peer`` says whether the request goes to the same peer."""
        if self._more_follow:
            self._expects_more = True
        self._more_follow = False
        # Another peer's snapshot may have different bytes, so it must be received from the start.
        if not same_peer and self._snapshot is not None:
            self._snapshot = None
            self._snapshot_offset = None

    def receive_probe(self, offset: object, index: int | None) -> Received:
        """Handle a response whose status is `ENTRIES_PROBE`. Its stream begins at ``index`` and ``offset``."""
        own_index, _, own_offset = self.position
        if self._more_follow and (index, offset) != (own_index, own_offset):
            # The peer has lost the stream, and has taken an earlier acknowledgement for a new request. Acknowledging
            # the probe out of turn would start yet another stream.
            return Received(None, restart=True)
        return Received(None, acknowledgement=self.position)

    def receive_entries(self, status: int, value: object, last_index: int | None, frames: Sequence[bytes]) -> Received:
        """Handle a response with entries, whose status is `ENTRIES_LAST` or `ENTRIES_MORE`.

        ``value`` is the response's JSON field. If it is True, the entries are packed into two frames; see ``packing``.

        Returns:
            The new entries and the next action.

        Raises:
            OutOfOrderError: There is a gap before the entries.
            RemoteProtocolError: The response is malformed.
        """
        is_packed = value is True and len(frames) == 2
        # The response has only the last index. So the batch starts at index 0 for now, and is renumbered below.
        batch = unpack(0, *frames) if is_packed else EntryBatch.from_frames(0, frames)
        if status not in (ENTRIES_MORE, ENTRIES_LAST) or last_index is None or last_index < len(batch):
            raise RemoteProtocolError(
                f"RequestEntries reply: status {status} with {len(batch)} entries up to {last_index}"
            )
        if not batch:
            return self._receive_no_entries(status)
        batch = batch.with_first_index(last_index - len(batch) + 1)
        if self._snapshot is not None:
            raise OutOfOrderError(f"entry {batch.first_index} arrived before the end of the snapshot")
        if batch.first_index > self.previous_index + 1:
            raise OutOfOrderError(
                f"gap in the stream: entry {batch.first_index} arrived after entry {self.previous_index}"
            )
        return self._receive_batch(status, batch)

    def receive_chunk(self, value: object, index: int | None, frames: Sequence[bytes]) -> Received:
        """Handle a response with a snapshot chunk. ``value`` is ``[byte offset, total size, snapshot term]``.

        A zmqraft peer may append an id, because snapshots with the same index, term and size can differ.

        Returns:
            The chunk and the next action.

        Raises:
            OutOfOrderError: There is a gap before the chunk.
            RemoteProtocolError: The response is malformed.
        """
        snapshot_id = None
        if isinstance(value, list) and len(value) > 3 and isinstance(value[3], str):
            *value, snapshot_id = value[:4]  # A later version may append further items.
        chunk = _decode_chunk(value, index, frames)
        if chunk.index <= self.previous_index:
            raise OutOfOrderError(f"a snapshot up to entry {chunk.index} arrived after entry {self.previous_index}")
        current = self._snapshot
        if current is None:
            self._check_first_offset(chunk)
        elif snapshot_id != self.snapshot_id or not current.matches(chunk):
            # The peer has switched to another snapshot, which is usable only from its start.
            if chunk.offset > 0:
                self.restart(same_peer=False)
                return Received(None, restart=True)
        elif chunk.offset > current.offset:
            raise OutOfOrderError(f"gap in the snapshot: expected offset {current.offset}, got {chunk.offset}")
        elif chunk.offset < current.offset:
            return Received(None, repeated=True)
        self.snapshot_id = snapshot_id
        return self._receive_next_chunk(chunk)

    def _receive_no_entries(self, status: int) -> Received:
        if status == ENTRIES_MORE:
            raise RemoteProtocolError(f"RequestEntries reply: status {status} requires at least one entry")
        # If the previous peer has announced more entries, the stream is not finished, and the request is retried. Those
        # entries are committed, so the current peer will have them soon.
        finished = not self._expects_more and self.previous_index >= self.least_index
        return Received(None, finished=finished)

    def _receive_batch(self, status: int, batch: EntryBatch) -> Received:
        new = batch.slice(self.previous_index + 1, batch.last_index)
        if self.count is not None:
            new = new.slice(new.first_index, new.first_index + self.count - 1)
        if not new:
            finished = status == ENTRIES_LAST and not self._expects_more and self.previous_index >= self.least_index
            return Received(None, finished=finished, repeated=True)
        self.previous_index = new.last_index
        self._snapshot_offset = None
        if self.count is not None:
            self.count -= len(new)
        needs_more = self.count != 0 and self.previous_index < self.least_index
        ended_early = status == ENTRIES_LAST and needs_more
        finished = status == ENTRIES_LAST or self.count == 0
        self._more_follow = not finished
        self._expects_more = False
        if ended_early:
            return Received(new, restart=True)
        if finished:
            return Received(new, finished=True)
        return Received(new, acknowledgement=(self.previous_index, self.count, None))

    def _receive_next_chunk(self, chunk: SnapshotChunk) -> Received:
        self._more_follow = True
        if chunk.is_last:
            self.previous_index = chunk.index
            self._snapshot = None
            self._snapshot_offset = None
            return Received(chunk, acknowledgement=(chunk.index, self.count, None))
        self._snapshot = _Snapshot(chunk.index, chunk.term, chunk.size, chunk.offset + len(chunk.data))
        return Received(chunk, acknowledgement=(self.previous_index, self.count, self._snapshot.offset))

    def _check_first_offset(self, chunk: SnapshotChunk) -> None:
        """Raise OutOfOrderError unless a snapshot starts at the requested offset, or at 0."""
        # If the requested offset is beyond the end, the peer sends one empty chunk at the end.
        expected = min(self._snapshot_offset or 0, chunk.size)
        if chunk.offset not in (expected, 0):
            raise OutOfOrderError(f"the snapshot begins at byte {chunk.offset} instead of {expected}")


def _is_three_uints(value: object) -> TypeGuard[list[int]]:
    if not isinstance(value, list) or len(value) != 3:
        return False
    return all(type(item) is int and item >= 0 for item in value)


def _decode_chunk(value: object, index: int | None, frames: Sequence[bytes]) -> SnapshotChunk:
    if not _is_three_uints(value):
        raise RemoteProtocolError(f"RequestEntries reply: a snapshot must be [offset, size, term], not {shown(value)}")
    offset, size, term = value
    if index is None or len(frames) != 1:
        raise RemoteProtocolError(f"RequestEntries reply: a chunk must have an index and one frame, not {len(frames)}")
    end = offset + len(frames[0])
    is_empty_before_end = end == offset and offset < size
    if end > size or is_empty_before_end:
        raise RemoteProtocolError(f"RequestEntries reply: bytes {offset} to {end} of a snapshot of {size}")
    return SnapshotChunk(index, term, offset, size, bytes(frames[0]))
