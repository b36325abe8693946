"""Ordering and flow control for one RequestEntries stream (docs/protocol.md, "RequestEntries").

An `EntriesFlow` yields items without gaps or duplicates, whatever the peers send, even after a failover.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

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
#: The previous index, count and snapshot offset of a request or an acknowledgement.
Position: TypeAlias = "tuple[int, int | None, int | None]"


def encode_position(secret: bytes, position: Position, *, is_zmqraft: bool) -> list[bytes]:
    """Encode a request or an acknowledgement. With ``is_zmqraft``, allow packed entries in the response."""
    index, count, offset = position
    if is_zmqraft:
        return Protocols.REQUEST_PACKED_ENTRIES.encode_request(REQUEST_ENTRIES, secret, index, count, offset or 0, True)
    return Protocols.REQUEST_ENTRIES.encode_request(REQUEST_ENTRIES, secret, index, count, offset)


@dataclass(frozen=True, slots=True)
class Received:
    """The result of handling one response.

    Attributes:
        item: The new content, if any.
        acknowledgement: The position to send so that the peer sends one more response, or None.
        finished: Whether the stream is complete.
        restart: Whether the stream must be requested again from its current position.
        repeated: Whether the response was a duplicate, which means that both sides are out of sync.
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
        self._snapshot: _Snapshot | None = None
        self._snapshot_offset = snapshot_offset
        self._more_follow = False
        self._expects_more = False

    @property
    def position(self) -> Position:
        """The arguments of the next request in this stream."""
        offset = self._snapshot.offset if self._snapshot else self._snapshot_offset
        return self.previous_index, self.count, offset

    def restart(self, same_peer: bool) -> None:
        """Prepare to request the stream again. On another peer, a snapshot restarts, as its bytes may differ."""
        if self._more_follow:
            self._expects_more = True
        self._more_follow = False
        if not same_peer and self._snapshot is not None:
            self._snapshot = None
            self._snapshot_offset = None

    def receive_entries(self, status: int, value: object, last_index: int | None, frames: Sequence[bytes]) -> Received:
        """Handle a response with status 1 or 2, whose entries are packed if ``value`` is True.

        Returns:
            The new entries and the next action.

        Raises:
            OutOfOrderError: There is a gap before the entries.
            RemoteProtocolError: The response is malformed.
        """
        is_packed = value is True and len(frames) == 2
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
        """Handle a response with status 3, whose ``value`` is ``[byte offset, total size, snapshot term]``.

        Returns:
            The chunk and the next action.

        Raises:
            OutOfOrderError: There is a gap before the chunk.
            RemoteProtocolError: The response is malformed.
        """
        chunk = _decode_chunk(value, index, frames)
        if chunk.index <= self.previous_index:
            raise OutOfOrderError(f"a snapshot up to entry {chunk.index} arrived after entry {self.previous_index}")
        current = self._snapshot
        if current is None:
            self._check_first_offset(chunk)
        elif (current.index, current.term, current.size) != (chunk.index, chunk.term, chunk.size):
            if chunk.offset > 0:
                self.restart(same_peer=False)
                return Received(None, restart=True)
        elif chunk.offset > current.offset:
            raise OutOfOrderError(f"gap in the snapshot: expected offset {current.offset}, got {chunk.offset}")
        elif chunk.offset < current.offset:
            return Received(None, repeated=True)
        return self._receive_next_chunk(chunk)

    def _receive_no_entries(self, status: int) -> Received:
        if status == ENTRIES_MORE:
            raise RemoteProtocolError(f"RequestEntries reply: status {status} requires at least one entry")
        # If the previous peer had more entries, retry: they are committed, so this peer will apply them too.
        return Received(None, finished=not self._expects_more and self.previous_index >= self.least_index)

    def _receive_batch(self, status: int, batch: EntryBatch) -> Received:
        new = batch.slice(self.previous_index + 1, batch.last_index)
        if self.count is not None:
            new = new.slice(new.first_index, new.first_index + self.count - 1)
        if not new:
            return Received(None, finished=status == ENTRIES_LAST and not self._expects_more, repeated=True)
        self.previous_index = new.last_index
        self._snapshot_offset = None
        if self.count is not None:
            self.count -= len(new)
        ended_early = status == ENTRIES_LAST and self.count != 0 and self.previous_index < self.least_index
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
            return Received(chunk, (chunk.index, self.count, None))
        self._snapshot = _Snapshot(chunk.index, chunk.term, chunk.size, chunk.offset + len(chunk.data))
        return Received(chunk, (self.previous_index, self.count, self._snapshot.offset))

    def _check_first_offset(self, chunk: SnapshotChunk) -> None:
        expected = min(self._snapshot_offset or 0, chunk.size)
        if chunk.offset not in (expected, 0):
            raise OutOfOrderError(f"the snapshot begins at byte {chunk.offset} instead of {expected}")


def _decode_chunk(value: object, index: int | None, frames: Sequence[bytes]) -> SnapshotChunk:
    if not (isinstance(value, list) and len(value) == 3 and all(type(v) is int and v >= 0 for v in value)):
        raise RemoteProtocolError(f"RequestEntries reply: a snapshot must be [offset, size, term], not {shown(value)}")
    offset, size, term = value
    if index is None or len(frames) != 1:
        raise RemoteProtocolError(f"RequestEntries reply: a chunk must have an index and one frame, not {len(frames)}")
    end = offset + len(frames[0])
    if end > size or (end == offset and offset < size):
        raise RemoteProtocolError(f"RequestEntries reply: bytes {offset} to {end} of a snapshot of {size}")
    return SnapshotChunk(index, term, offset, size, bytes(frames[0]))
