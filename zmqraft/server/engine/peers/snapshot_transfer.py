"""Transfers a snapshot from a leader to a peer in chunks. After an interruption, the transfer continues where it was.

See section 7 of the paper, and InstallSnapshot in docs/protocol.md, "Messages". Between our own peers,
OwnInstallSnapshot also transfers what the data of the snapshot does not contain: its bytes are the context
(`zmqraft.storage.snapshot.context`), then the data.

A transfer is identified by its leader, term, index and size. A chunk of another transfer is accepted only at offset 0.
Otherwise the reply is offset 0.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from zmqraft import constants
from zmqraft.api import LogBase, SnapshotBase, SnapshotContext, SnapshotReceiver
from zmqraft.errors import InvariantError, RemoteProtocolError
from zmqraft.protocol import Protocols
from zmqraft.storage.snapshot.context import encode_context, parse_context

#: The context of a snapshot is kept in memory until it is complete. It has 20 bytes per request id, so 50 million fit.
_CONTEXT_SIZE_MAX = 1 << 30


def requests_up_to(log: LogBase, index: int, *, in_full: bool) -> tuple[int, bytes]:
    """Return what a snapshot of the entry at ``index`` says about request ids.

    The result is `SnapshotContext.requests_forgotten_until` and `SnapshotContext.request_ids`. If ``in_full`` is not
    set, the snapshot counts the ids as forgotten instead of listing them, which takes no room. Ids from the
    future are always listed, or the receiver would refuse every update until then.
    """
    requests = log.request_index
    if in_full:
        return requests.forgotten_until, requests.packed(index)
    forgotten_until = max(requests.forgotten_until, min(requests.latest_seconds(index), int(requests.clock())))
    return forgotten_until, requests.packed(index, forgotten_until)


class OutgoingSnapshot:
    """One snapshot that is being sent to one peer. Its chunks arrive in order or not at all."""

    def __init__(self, snapshot: SnapshotBase, *, is_extended: bool, requests_forgotten_until: int = 0) -> None:
        """``is_extended`` means that the peer is known to be ours. Such a peer learns that the request ids up to
        ``requests_forgotten_until`` may be forgotten, if the snapshot does not say so itself. Raises StorageError if
        the context cannot be read."""
        self._snapshot = snapshot
        #: Whether it is sent in OwnInstallSnapshot messages.
        self.is_extended = is_extended
        context = snapshot.context
        forgotten_until = max(context.requests_forgotten_until, requests_forgotten_until)
        self._context = (
            encode_context(replace(context, requests_forgotten_until=forgotten_until)) if is_extended else b""
        )
        # Four offsets: up to where the peer has acknowledged the data, where the next chunk begins, up to where data
        # was ever sent, and where each outstanding chunk ends.
        self._acknowledged = 0
        self._next = 0
        self._sent = 0
        self._ends: deque[int] = deque()
        # Whether the peer has data that this transfer has not sent.
        self._is_unknown = False
        #: How often the outstanding chunks were repeated.
        self.repeats = 0

    @property
    def index(self) -> int:
        """The index of the last entry in the snapshot."""
        return self._snapshot.index

    @property
    def is_in_flight(self) -> bool:
        """Whether a chunk is outstanding."""
        return len(self._ends) > 0

    @property
    def has_more(self) -> bool:
        """Whether there is a chunk to send: the first one, which may be empty, or data that was not sent yet."""
        return not self._ends or self._next < self._size

    @property
    def _size(self) -> int:
        return len(self._context) + self._snapshot.size

    def next_chunk(
        self, size_max: int, secret: bytes, leader_id: str, term: int, removed: Iterable[str] = ()
    ) -> list[bytes]:
        """Return the frames of the next request, beginning with the type. Its chunk has at most ``size_max`` bytes.

        Raises StorageError.
        """
        size, offset = self._size, self._next
        chunk = self._read(offset, size_max)
        if self._is_unknown:
            # This looks like the beginning of another snapshot, so that the peer drops what it has.
            size, chunk = size + 1, chunk[:1]
        self._next += len(chunk)
        self._sent = max(self._sent, self._next)
        self._ends.append(self._next)
        protocol = Protocols.EXTENDED_INSTALL_SNAPSHOT if self.is_extended else Protocols.INSTALL_SNAPSHOT
        own = (len(self._context), sorted(removed)) if self.is_extended else ()
        return protocol.encode_request(
            protocol.message_type,
            secret,
            leader_id,
            term,
            self._snapshot.index,
            self._snapshot.term,
            offset,
            size,
            chunk,
            *own,
        )

    def _read(self, offset: int, size_max: int) -> bytes:
        behind = offset - len(self._context)
        if behind >= 0:
            return self._snapshot.read(behind, size_max)
        chunk = self._context[offset : offset + size_max]
        return chunk + self._snapshot.read(0, size_max - len(chunk))

    def answered(self, count: int, offset: int | None) -> bool:
        """Handle the reply to the ``count`` oldest outstanding chunks. Returns whether the peer has the whole snapshot.

        ``offset`` is where to continue; None means after the last of these chunks.

        If a snapshot has the same index, term and size as one from another leader, a peer of zmq-raft continues that
        one, although the bytes may differ (docs/faults.md, row W5). So it is made to drop what it has. The same goes
        for one of our own peers if it has more than this transfer has sent.

        Raises InvariantError if fewer chunks are outstanding.
        """
        if not 1 <= count <= len(self._ends):
            raise InvariantError(
                f"the follower has acknowledged {count} chunks, but only {len(self._ends)} were outstanding"
            )
        self.repeats = 0
        for _ in range(count - 1):
            self._ends.popleft()
        end = self._ends.popleft()
        was_unknown, self._is_unknown = self._is_unknown, False
        if was_unknown:
            self._go_to(0)
        elif offset is None or offset == end:
            self._acknowledged = end
            return end >= self._size
        elif offset < end:
            # The chunks after this one are refused as well.
            self._go_to(offset)
        elif self.is_extended and offset >= self._size:
            self._ends.clear()
            return True
        elif not (self.is_extended and offset <= self._sent):
            self._go_to(0)
            self._is_unknown = True
        elif offset > self._next:
            # The chunks had arrived, and only the replies were lost.
            self._go_to(offset)
        return False

    def lost(self) -> None:
        """Give up the outstanding chunks, and continue after the data that the peer has acknowledged."""
        self._go_to(self._acknowledged)

    def _go_to(self, offset: int) -> None:
        self._acknowledged = self._next = offset
        self._ends.clear()


@dataclass(frozen=True, slots=True)
class Chunk:
    """A decoded InstallSnapshot or OwnInstallSnapshot request.

    InstallSnapshot has no `context_size`. A learner adds what it knows of the context.
    """

    leader_id: str
    term: int
    index: int
    index_term: int
    offset: int
    size: int
    data: bytes
    context_size: int | None = None
    #: See `Raft.removed`. The snapshot replaces the entries that tell of them.
    removed: Sequence[str] = ()
    configuration: tuple[int, Any] | None = None
    #: The result of `requests_up_to` for the snapshot, if it is known without a context.
    requests: tuple[int, bytes] | None = None

    @classmethod
    def decode(cls, frames: Sequence[bytes]) -> Chunk:
        """Decode a request, whose first frame is the type.

        Raises RemoteProtocolError if it does not decode, or if its numbers contradict each other.
        """
        is_extended = frames[0] == constants.EXTENDED_INSTALL_SNAPSHOT
        chunk = cls(
            *(Protocols.EXTENDED_INSTALL_SNAPSHOT if is_extended else Protocols.INSTALL_SNAPSHOT).decode_request(
                frames
            )[2:]
        )
        if not (chunk.index >= 1 and 1 <= chunk.index_term <= chunk.term):
            raise RemoteProtocolError(
                f"a snapshot cannot have index {chunk.index} and term {chunk.index_term} in a message of term "
                f"{chunk.term}"
            )
        context_size = chunk.context_size or 0
        if chunk.offset + len(chunk.data) > chunk.size or not context_size <= min(chunk.size, _CONTEXT_SIZE_MAX):
            raise RemoteProtocolError(
                f"a chunk of {len(chunk.data)} bytes at offset {chunk.offset} does not fit into a snapshot of "
                f"{chunk.size} bytes with {context_size} bytes of context"
            )
        return chunk

    @property
    def key(self) -> tuple[object, ...]:
        """What identifies a transfer."""
        return (self.leader_id, self.term, self.index, self.index_term, self.size, self.context_size)


class IncomingSnapshot:
    """The snapshot that this peer is receiving, if any."""

    def __init__(self, log: LogBase) -> None:
        self._log = log
        self._key: tuple[object, ...] = ()
        self._context = bytearray()
        self._receiver: SnapshotReceiver | None = None
        self._offset = 0

    @property
    def offset(self) -> int:
        """How many bytes of the current snapshot have arrived."""
        return self._offset

    def take(self, chunk: Chunk, now_seconds: int) -> int | SnapshotBase:
        """Take a chunk. Returns the offset at which to continue, or the complete snapshot.

        The complete snapshot is on disk, but does not belong to the log yet. ``now_seconds`` is the time since the
        epoch. Raises RemoteProtocolError if the context or the index is not valid, and StorageFailedError.
        """
        if chunk.key != self._key:
            self.abort()
            if chunk.offset:
                return 0
            self._key = chunk.key
        if chunk.offset != self._offset:
            return self._offset
        try:
            return self._take(chunk, now_seconds)
        except ValueError as error:
            self.abort()
            raise RemoteProtocolError(f"cannot receive the snapshot: {error}") from error

    def _take(self, chunk: Chunk, now_seconds: int) -> int | SnapshotBase:
        data, context_size = memoryview(chunk.data), chunk.context_size or 0
        missing = context_size - len(self._context)
        self._context += data[:missing]
        if self._receiver is None and len(self._context) == context_size:
            if chunk.context_size is not None:
                context = parse_context(bytes(self._context))
            else:
                context = self._context_without(chunk, now_seconds)
            self._receiver = self._log.begin_receive(chunk.index, chunk.index_term, chunk.size - context_size, context)
        self._offset += len(data)
        if self._receiver is None:
            return self._offset
        self._receiver.write(data[max(missing, 0) :])
        if self._offset < chunk.size:
            return self._offset
        snapshot = self._receiver.finish()
        self._forget()
        return snapshot

    def _context_without(self, chunk: Chunk, now_seconds: int) -> SnapshotContext:
        """Return what is known of the context of a snapshot that has arrived without one."""
        context = SnapshotContext.unknown(max(now_seconds, self._log.request_index.newest_seconds or 0))
        if chunk.requests is not None:
            forgotten_until, request_ids = chunk.requests
            # 0 would mean that the configuration is known.
            context = SnapshotContext(request_ids=request_ids, requests_forgotten_until=max(forgotten_until, 1))
        if chunk.configuration is not None:
            index, peers = chunk.configuration
            context = replace(context, peers=peers, peers_index=index)
        return context

    def abort(self) -> None:
        """Drop the current snapshot."""
        if self._receiver is not None:
            self._receiver.abort()
        self._forget()

    def _forget(self) -> None:
        self._key = ()
        self._context = bytearray()
        self._receiver = None
        self._offset = 0
