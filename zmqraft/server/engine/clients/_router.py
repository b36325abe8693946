"""The hot path for updates on the leader and for all messages on the ROUTER socket. Fallback for router.pyx.

`RequestReader` reads the socket, and collects new updates in a batch. All other messages are returned as frames.
`WaitingUpdates` remembers the client of each update until its entry is applied. If an update is retried on another
connection, only the latest connection gets the reply. `ReplyQueue` holds the replies until they may be sent. See
docs/protocol.md, "Updates".

A message is *authenticated* if it has the cluster's secret. ``identity`` is the socket identity of a connection. A
message is *consumed* if the reader adds its updates to the batch itself, instead of returning the message.

Import this module through `zmqraft.server.engine.clients.router`.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable, Iterator, Sequence

import zmq

from zmqraft.constants import APPEND_ENTRIES, APPLY, ENTRY_HEADER_SIZE, LOCAL_IDENTITY, REQUEST_ID_SIZE, UPDATES
from zmqraft.errors import LocalProtocolError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.connections import key_of, source_of
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.protocol.schema import Protocols

#: The number of frames before the entries of an AppendEntries: identity, message id, type, secret, leader id, term,
#: previous index, previous term and commit index.
_APPEND_FRAMES = 9
#: The number of frames that begin every message: identity, message id, type and secret.
_HEAD_FRAMES = 4
#: The number of frames kept of an unauthenticated message. The fifth is the sender's id if the sender is a peer.
_UNAUTHENTICATED_FRAMES = 5
#: The number of frames in a batch of updates: the first four, a table of offsets, and the data.
_UPDATES_FRAMES = 6
#: Bytes per update in the offset table.
_TABLE_ITEM_SIZE = 4
#: Maximum number of unauthenticated messages that `RequestReader.drain` returns. The excess is dropped and counted.
_UNAUTHENTICATED_MAX = 16
#: Maximum number of unconsumed messages per `RequestReader.drain`.
_UNCONSUMED_MAX = 1024
#: Maximum total size of those messages, in bytes.
_UNCONSUMED_SIZE_MAX = 16 * 1024 * 1024
#: The minimum accounted size of a frame (the smallest log entry), so that empty frames count towards the limits.
_FRAME_SIZE_MIN = ENTRY_HEADER_SIZE + 1
#: Maximum frames skipped per `RequestReader.drain` (about 25 ms), so that a huge message cannot delay heartbeats. The
#: compiled module skips more in the same time.
_SKIPPED_FRAMES_MAX = 16 * 1024
#: Capacity of the cache of authenticated connections.
_SEEN_MAX = 16384
#: The number of connections whose last ticket is remembered.
_TICKETS_MAX = 8192
_encode = Protocols.REQUEST_UPDATE.encode_response
#: The interim reply to an update that is not applied yet.
_ACCEPTED = _encode(True)


class ReplyQueue:
    """A FIFO queue of replies for the ROUTER socket."""

    def __init__(self) -> None:
        self._replies: list[tuple[Sequence[bytes], EntryBatch | None]] = []

    def append(self, frames: Sequence[bytes], entries: EntryBatch | None = None) -> None:
        """Add a reply: socket identity, message id and other frames, then a frame for each of ``entries``."""
        self._replies.append((frames, entries))

    def extend(self, replies: Iterable[Sequence[bytes]]) -> None:
        """Add several replies without entries."""
        for frames in replies:
            self.append(frames)

    def __len__(self) -> int:
        return len(self._replies)

    def __iter__(self) -> Iterator[Sequence[bytes]]:
        for frames, entries in self._replies:
            yield frames if entries is None else [*frames, *entries.frames()]

    def flush(
        self,
        socket: zmq.Socket[bytes],
        send: Callable[[zmq.Socket[bytes], Sequence[bytes], EntryBatch | None], object],
    ) -> None:
        """Send all replies. Those that are not update acknowledgments go through ``send``.

        ``send`` has the signature of `send_message`. A reply is dropped if its client has disconnected or has reached
        the high-water mark.
        """
        for frames, entries in self._replies:
            send(socket, frames, entries)
        self._replies.clear()


class WaitingUpdates:
    """The clients that wait for their update to be applied, by entry index."""

    def __init__(self) -> None:
        # By index: identity, request id, size, result count.
        self._clients: dict[int, tuple[bytes, bytes, int, int]] = {}
        # The clients for the next `take_due`.
        self._due: list[tuple[bytes, bytes, int, int]] = []
        #: The total size of the pending updates, in bytes.
        self.size = 0

    def __len__(self) -> int:
        return len(self._clients)

    def add(self, index: int, identity: bytes, request_id: bytes, size: int, result_count: int = 0) -> None:
        """Register a client for the entry at ``index``, which has ``size`` bytes.

        The client replaces any earlier client for this index, but the original size is kept.

        With a ``result_count``, the client wants the results of that many entries up to ``index``. Such a client gets
        no acknowledgment. Instead, `take_due` returns the client once the entry is applied.
        """
        if len(request_id) != REQUEST_ID_SIZE:
            raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {len(request_id)}")
        if index in self._clients:
            _, _, size, _ = self._clients[index]
        else:
            self.size += size
        self._clients[index] = (identity, request_id, size, result_count)

    @property
    def has_due(self) -> bool:
        """Whether `take_due` would return any client."""
        return bool(self._due)

    def take_due(self) -> list[tuple[bytes, bytes, int, int]]:
        """Remove the clients that can get their results, and return each as (identity, message id, index, count)."""
        due = self._due
        self._due = []
        return due

    def applied(self, first: int, last: int, replies: ReplyQueue) -> None:
        """Acknowledge the applied entries from ``first`` to ``last``, and remove their clients."""
        for index in self._between(first, last):
            identity, request_id, size, result_count = self._clients.pop(index)
            self.size -= size
            if result_count:
                self._due.append((identity, request_id, index, result_count))
            elif identity != LOCAL_IDENTITY:
                replies.append([identity, request_id, *_encode(True, index)])

    def accepted(self, first: int, last: int, replies: ReplyQueue) -> None:
        """Send "accepted" to the clients of the entries from ``first`` to ``last``, which keep waiting."""
        for index in self._between(first, last):
            identity, request_id, _, _ = self._clients[index]
            if identity != LOCAL_IDENTITY:
                replies.append([identity, request_id, *_ACCEPTED])

    def _between(self, first: int, last: int) -> list[int]:
        """Return the indexes in a range for which a client waits, in ascending order."""
        # Iterate over the range or over the clients, whichever is shorter.
        if last - first < len(self._clients):
            return [index for index in range(first, last + 1) if index in self._clients]
        return sorted(index for index in self._clients if first <= index <= last)

    def refuse_all(self, refusal: Sequence[bytes], replies: ReplyQueue) -> None:
        """Send ``refusal`` to all waiting clients in index order, and remove them."""
        for index in sorted(self._clients):
            identity, request_id, _, _ = self._clients[index]
            if identity != LOCAL_IDENTITY:
                replies.append([identity, request_id, *refusal])
        self._clients.clear()
        self.size = 0


class RequestReader:
    """Reads messages from the ROUTER socket, and batches the leader's new updates between `open` and `close`.

    Each new update becomes the next entry of the batch, and its client is registered in ``waiting``. `ClientRequests`
    decides which updates are new. As an optimization, the compiled module directly consumes updates that cannot
    be duplicates. It uses ``find_request``, which returns the log index of a request id or None.
    """

    #: The number of frames that the compiled commit loop has read and left for the next `drain`. It is always 0 here,
    #: because there is no commit loop in pure Python.
    held_count = 0

    def __init__(
        self,
        secret: bytes,
        data_size_max: int,
        waiting: WaitingUpdates,
        find_request: Callable[[bytes], int | None],
    ) -> None:
        self._secret = secret
        self._waiting = waiting
        self._builder = BatchBuilder()
        self._ids: dict[bytes, int] = {}
        self._payloads: dict[int, bytes] = {}
        # The client id and the number of the last ticket, by connection. A client that invents ids uses only one item.
        self._tickets: dict[bytes, tuple[int, int]] = {}
        self._term = 0
        self._first_index = 1
        #: Whether the last call of `drain` ended inside a message. The next call skips the rest of it.
        self.is_skipping = False
        #: The number of unauthenticated messages over the limit that the last `drain` dropped.
        self.flood_count = 0
        #: The file descriptor of a connection that has sent such a dropped message, or -1 if there was none.
        self.flood_source = -1
        #: The identity and file descriptor of each connection that first authenticated in the last `drain`. A
        #: connection may be reported more than once.
        self.new_connections: list[tuple[bytes, int]] = []
        self._seen: set[bytes] = set()
        #: The messages that the last `drain` denied: (sender's key, frame count, first three frames).
        self.denied: list[tuple[str, int, list[bytes]]] = []
        #: The sender's key for each message that the last `drain` returned, if it was given ``allows``.
        self.sender_keys: list[str] = []
        #: Whether Apply requests are left to the caller, which has no results for them.
        self.declines_apply = False

    def open(
        self,
        term: int,
        first_index: int,
        *,
        after_seconds: float,
        before_seconds: float,
        count_max: int,
        size_max: int,
    ) -> None:
        """Start collecting updates as the leader of ``term``. The next entry gets ``first_index``.

        Updates that `take` has not returned yet are kept if the term and index are unchanged.

        The remaining arguments bound what `offer` accepts. The timestamp of a request id must be strictly between the
        two Unix times. At most ``count_max`` updates are consumed, and none once their data has reached ``size_max``
        bytes.
        """
        if (term, first_index) != (self._term, self._first_index):
            self.close()
        if term != self._term:
            self._tickets.clear()
        self._term = term
        self._first_index = first_index

    def close(self) -> None:
        """Stop collecting updates, and drop those that `take` has not returned yet."""
        if self.take() is not None:
            self._tickets.clear()

    def last_ticket(self, identity: bytes, client_id: int) -> int:
        """Return the number of the last ticket that this term has taken from a client's connection, or 0."""
        stored_id, number = self._tickets.get(identity, (0, 0))
        return number if stored_id == client_id else 0

    def record_ticket(self, identity: bytes, client_id: int, number: int) -> None:
        """Set `last_ticket`. If too many connections have one, forget the others, which only makes them resend."""
        if identity not in self._tickets and len(self._tickets) >= _TICKETS_MAX:
            self._tickets.clear()
        self._tickets[identity] = (client_id, number)

    def find(self, request_id: bytes) -> int | None:
        """Return the index of an update in the current batch, or None."""
        return self._ids.get(request_id)

    def payload(self, index: int) -> bytes:
        """Return the data of an update in the current batch. Raises IndexError."""
        if index not in self._payloads:
            raise IndexError(f"entry {index} is not in the current batch")
        return self._payloads[index]

    def offer(self, frames: Sequence[bytes]) -> bool:
        """Add the updates of a message to the batch, if they are certainly new and within the limits.

        Returns True if the whole message was consumed, and False if none or only some of its updates were. The fallback
        never consumes any.
        """
        return False

    def add(self, identity: bytes, request_id: bytes, data: bytes) -> None:
        """Append a new update to the batch, and register its client.

        Raises:
            LocalProtocolError: The id has the wrong size, or the data is empty. No state has changed.
        """
        if len(request_id) != REQUEST_ID_SIZE or not data:
            raise LocalProtocolError(
                f"an update needs an id of {REQUEST_ID_SIZE} bytes and some data, not {len(request_id)} and "
                f"{len(data)} bytes"
            )
        index = self._first_index + len(self._builder)
        self._builder.append_entry(request_id, EntryType.STATE, self._term, data)
        self._ids[request_id] = index
        self._payloads[index] = data
        self._waiting.add(index, identity, request_id, len(data))

    def take(self) -> EntryBatch | None:
        """Return the entries since the last call as a batch, or None. The next update gets the index after them."""
        if not len(self._builder):
            return None
        batch = self._builder.finish(self._first_index)
        self._first_index = batch.last_index + 1
        self._ids.clear()
        self._payloads.clear()
        return batch

    def drain(
        self,
        socket: zmq.Socket[bytes],
        count_max: int,
        size_max: int,
        allows: Callable[[str, bytes, int], bool] | None = None,
    ) -> list[tuple[list[bytes], EntryBatch | None]]:
        """Read the available messages and `offer` each. Return those that were not consumed.

        Stops after ``count_max`` messages, counting each update of a batch, or after 1024 unconsumed messages or 16 MiB
        of them. The entries of an AppendEntries are returned separately, as a batch with first index 0. If an entry is
        malformed, the whole message is returned as frames.

        A message with a wrong secret is truncated to five frames. A message larger than ``size_max`` bytes is truncated
        to its identity frame. Each call skips a limited number of frames, so discarding the rest may take several calls
        (`is_skipping`). Only the first 16 unauthenticated messages are returned; the rest count as a flood.

        If connections have keys, ``allows`` authorizes each message, given the sender's key, the message type and the
        frame count (at most 9). Rejected messages are listed in `denied`.
        """
        unconsumed: list[tuple[list[bytes], EntryBatch | None]] = []
        unconsumed_size = 0
        skip_budget = _SKIPPED_FRAMES_MAX
        unauthenticated = 0
        self.flood_count = 0
        self.flood_source = -1
        self.denied = []
        self.sender_keys = []
        self.new_connections = []
        while True:
            skip_budget = self._skip_rest(socket, skip_budget)
            if (
                self.is_skipping
                or count_max <= 0
                or len(unconsumed) >= _UNCONSUMED_MAX
                or unconsumed_size >= _UNCONSUMED_SIZE_MAX
            ):
                break
            try:
                first = socket.recv(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                break
            frames = _read_header(socket, first)
            count_max -= 1
            has_secret = len(frames) >= _HEAD_FRAMES and hmac.compare_digest(frames[3], self._secret)
            if not has_secret:
                unauthenticated += 1
                del frames[_UNAUTHENTICATED_FRAMES:]
                if unauthenticated > _UNAUTHENTICATED_MAX:
                    self.flood_count += 1
                    self.flood_source = source_of(first)
                    continue
            elif not self._authorize(first, frames, allows):
                continue
            if has_secret and frames[2] in (UPDATES, APPLY) and len(frames) >= _UPDATES_FRAMES:
                # Count each update of the batch. The frame after the secret has one offset per update.
                count_max -= len(frames[_HEAD_FRAMES]) // _TABLE_ITEM_SIZE
            size = sum(map(_cost, frames))
            while has_secret and size <= size_max and socket.getsockopt(zmq.RCVMORE):
                frames.append(socket.recv())
                size += _cost(frames[-1])
            unconsumed_size += size
            # Of an oversized message, only the identity is returned, without entries.
            unconsumed.append(split_entries(frames) if size <= size_max else (frames[:1], None))
            if allows is not None:
                self.sender_keys.append(key_of(first))
        return unconsumed

    def forget_connections(self) -> None:
        """Clear the connection cache, so that each connection is reported in `new_connections` again."""
        self._seen.clear()

    def _skip_rest(self, socket: zmq.Socket[bytes], budget: int) -> int:
        """Discard at most ``budget`` unread frames of the previous message, and return the remaining budget."""
        while socket.getsockopt(zmq.RCVMORE) and budget > 0:
            socket.recv()
            budget -= 1
        self.is_skipping = bool(socket.getsockopt(zmq.RCVMORE))
        return budget

    def _authorize(
        self, identity: zmq.Frame, frames: list[bytes], allows: Callable[[str, bytes, int], bool] | None
    ) -> bool:
        """Return whether the sender's key allows a message that has the secret. If not, list it in `denied`."""
        self._note_connection(identity)
        if allows is None:
            return True
        key = key_of(identity)
        if allows(key, frames[2], len(frames)):
            return True
        self.denied.append((key, len(frames), frames[:3]))
        return False

    def _note_connection(self, identity: zmq.Frame) -> None:
        """Report an authenticated connection in `new_connections`, unless it is cached."""
        name = identity.bytes
        # Only the identities that libzmq generates, which start with a zero byte, are never reused. Any other identity
        # may belong to a new connection, so it is always reported.
        is_generated = name[:1] == b"\0"
        if not is_generated or name not in self._seen:
            if len(self._seen) == _SEEN_MAX:
                self._seen.clear()
            self._seen.add(name)
            self.new_connections.append((name, source_of(identity)))


def _read_header(socket: zmq.Socket[bytes], identity: zmq.Frame) -> list[bytes]:
    """Return the first frames of a message, at most as many as the header of an AppendEntries has."""
    frames = [identity.bytes]
    while len(frames) < _APPEND_FRAMES and socket.getsockopt(zmq.RCVMORE):
        frames.append(socket.recv())
    return frames


def _cost(frame: bytes) -> int:
    """Return the bytes that a frame counts toward the size limits."""
    return max(len(frame), _FRAME_SIZE_MIN)


def split_entries(frames: list[bytes]) -> tuple[list[bytes], EntryBatch | None]:
    """Separate the entries of an AppendEntries, as `RequestReader.drain` does."""
    if len(frames) <= _APPEND_FRAMES or frames[2] != APPEND_ENTRIES:
        return frames, None
    builder = BatchBuilder()
    try:
        for frame in frames[_APPEND_FRAMES:]:
            builder.append_frame(frame)
    except RemoteProtocolError:
        return frames, None
    return frames[:_APPEND_FRAMES], builder.finish(0)
