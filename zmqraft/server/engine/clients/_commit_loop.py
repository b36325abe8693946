"""The hot path for updates on a leader, and for every message on the ROUTER socket. The pure twin of commit_loop.pyx.

See docs/protocol.md, "Updates". Updates that are new to the leader, which is nearly every update, are handled here:
from the frames to an entry in the batch of this turn, and later from the index of the entry to the reply. All other
messages are returned as frames. At most one client waits for an index, the last one that has asked.

Import this module through `zmqraft.server.engine.clients.commit_loop`.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable, Iterator, Sequence

import zmq

from zmqraft.constants import APPEND_ENTRIES, ENTRY_HEADER_SIZE, NOBODY, REQUEST_ID_SIZE, UPDATES
from zmqraft.errors import LocalProtocolError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.connections import key_of, source_of
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.protocol.schema import Protocols

#: Identity, message id, type, secret, leader id, term, previous index, previous term, commit index; then the entries.
_APPEND_FRAMES = 9
#: Identity, message id, type, secret.
_HEAD_FRAMES = 4
#: The same and the id of the sender, if that is a peer.
_STRANGER_FRAMES = 5
#: A message with many updates has a table of them and their data behind its head.
_UPDATES_FRAMES = 6
#: The table has this many bytes for each update.
_TABLE_ITEM_SIZE = 4
#: `Intake.drain` returns at most this many messages from senders that do not know the secret. It only counts further
#: ones, which are a flood.
_STRANGERS_MAX = 16
#: `Intake.drain` returns early once it has this many messages that it did not take, or this many bytes of them.
_OTHERS_MAX = 1024
_OTHERS_SIZE_MAX = 16 * 1024 * 1024
#: Every frame counts as at least this many bytes, the size of the smallest log entry, so that empty ones are not free.
_FRAME_SIZE_MIN = ENTRY_HEADER_SIZE + 1
#: `Intake.drain` skips at most this many frames (about 25 ms), so that a huge message cannot hold up heartbeats. The
#: compiled twin skips more in that time.
_SKIPPED_FRAMES_MAX = 16 * 1024
#: How many connections `Intake` knows.
_MET_MAX = 1024
_encode = Protocols.REQUEST_UPDATE.encode_response
_ACCEPTED = _encode(True)


class ReplyQueue:
    """Replies on their way to the ROUTER socket, in order."""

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
        """Send all replies, using ``send`` for those that are not about updates.

        ``send`` takes the arguments of `send_message`. Replies are dropped if the client is gone, or if there is no
        room for them because the client does not read.
        """
        for frames, entries in self._replies:
            send(socket, frames, entries)
        self._replies.clear()


class WaitingUpdates:
    """The clients that wait for their update to be applied, by the index of its entry."""

    def __init__(self) -> None:
        # By index: identity, request id, size.
        self._clients: dict[int, tuple[bytes, bytes, int]] = {}
        #: The total size that was given to `add` for the waiting updates, in bytes.
        self.size = 0

    def __len__(self) -> int:
        return len(self._clients)

    def add(self, index: int, identity: bytes, request_id: bytes, size: int) -> None:
        """Let a client wait for the entry at ``index``, which has ``size`` bytes.

        It replaces the client that waited for this index before, but the first size still counts.
        """
        if len(request_id) != REQUEST_ID_SIZE:
            raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {len(request_id)}")
        if index in self._clients:
            size = self._clients[index][2]
        else:
            self.size += size
        self._clients[index] = (identity, request_id, size)

    def applied(self, first: int, last: int, replies: ReplyQueue) -> None:
        """Answer the clients that wait for an index from ``first`` to ``last``, because these entries are applied."""
        for index in self._between(first, last):
            identity, request_id, size = self._clients.pop(index)
            self.size -= size
            if identity != NOBODY:
                replies.append([identity, request_id, *_encode(True, index)])

    def accepted(self, first: int, last: int, replies: ReplyQueue) -> None:
        """Tell the clients that wait for an index from ``first`` to ``last`` that their updates are accepted.

        They keep waiting for the final reply.
        """
        for index in self._between(first, last):
            if self._clients[index][0] != NOBODY:
                replies.append([*self._clients[index][:2], *_ACCEPTED])

    def _between(self, first: int, last: int) -> list[int]:
        """Return the indexes in a range for which a client waits, in ascending order."""
        if last - first < len(self._clients):
            return [index for index in range(first, last + 1) if index in self._clients]
        return sorted(index for index in self._clients if first <= index <= last)

    def refuse_all(self, refusal: Sequence[bytes], replies: ReplyQueue) -> None:
        """Send ``refusal`` to all waiting clients, in the order of their indexes, and forget them."""
        for _, (identity, request_id, _) in sorted(self._clients.items()):
            if identity != NOBODY:
                replies.append([identity, request_id, *refusal])
        self._clients.clear()
        self.size = 0


class Intake:
    """Reads the messages from the ROUTER socket, and collects a leader's new updates between `open` and `close`.

    Each new update becomes the next entry of a batch, and its client waits for it. `ClientRequests` decides which
    updates are new. To save time, the compiled twin also finds out by itself, for those that are certainly new.
    """

    def __init__(
        self,
        secret: bytes,
        data_size_max: int,
        waiting: WaitingUpdates,
        find_request: Callable[[bytes], int | None],
    ) -> None:
        """``find_request`` returns the log index of a request id, or None if the id is new."""
        self._secret = secret
        self._waiting = waiting
        self._builder = BatchBuilder()
        self._ids: dict[bytes, int] = {}
        self._term = 0
        self._first_index = 1
        #: Whether the last call of `drain` ended inside a message. The next call skips the rest of it.
        self.is_skipping = False
        #: How many messages of a flood the last call of `drain` has dropped, and the descriptor of a connection that
        #: they came from, or -1.
        self.flood_count = 0
        self.flood_source = -1
        #: The identities and descriptors of the connections from which the last call of `drain` has got the secret for
        #: the first time. Some may be here again.
        self.newcomers: list[tuple[bytes, int]] = []
        self._met: set[bytes] = set()
        #: The messages that the last call of `drain` has refused: the key of each sender, the number of frames, and the
        #: first three of them.
        self.denied: list[tuple[str, int, list[bytes]]] = []

    def open(
        self,
        term: int,
        first_index: int,
        *,
        after_seconds: float,
        before_seconds: float,
        room_count: int,
        room_size: int,
    ) -> None:
        """Collect updates as the leader of ``term``. The next entry gets ``first_index``.

        Earlier updates that `take` has not returned yet are kept if the term and the index still fit.

        The other arguments are for `offer`. An update is certainly new only if the time in its request id is between
        the two times, in seconds since the epoch, both excluded. At most ``room_count`` updates are taken, and none
        after their data has reached ``room_size`` bytes.
        """
        if (term, first_index) != (self._term, self._first_index):
            self.close()
        self._term, self._first_index = term, first_index

    def close(self) -> None:
        """Take no more updates, and drop those that `take` has not returned yet."""
        self.take()

    def find(self, request_id: bytes) -> int | None:
        """Return the index that an update of this turn will get, or None."""
        return self._ids.get(request_id)

    def offer(self, frames: Sequence[bytes]) -> bool:
        """Take a message if its updates are certainly new and there is room for them. Return whether it was taken.

        Only the compiled twin takes any. If it takes only some updates of a message, it returns False.
        """
        return False

    def add(self, identity: bytes, request_id: bytes, data: bytes) -> None:
        """Make a new update the next entry, and let its client wait.

        Raises LocalProtocolError, and changes nothing, if the id has the wrong size or there is no data.
        """
        if len(request_id) != REQUEST_ID_SIZE or not data:
            raise LocalProtocolError(
                f"an update needs an id of {REQUEST_ID_SIZE} bytes and some data, not {len(request_id)} and "
                f"{len(data)} bytes"
            )
        index = self._first_index + len(self._builder)
        self._builder.append_entry(request_id, EntryType.STATE, self._term, data)
        self._ids[request_id] = index
        self._waiting.add(index, identity, request_id, len(data))

    def take(self) -> EntryBatch | None:
        """Return the entries since the last call as a batch, or None. The next update gets the index after them."""
        if not len(self._builder):
            return None
        batch = self._builder.finish(self._first_index)
        self._first_index = batch.last_index + 1
        self._ids.clear()
        return batch

    def drain(
        self,
        socket: zmq.Socket[bytes],
        count_max: int,
        size_max: int,
        allows: Callable[[str, bytes, int], bool] | None = None,
    ) -> list[tuple[list[bytes], EntryBatch | None]]:
        """Read messages that have arrived, and `offer` each. Return those that were not taken.

        Stops after ``count_max`` messages, where one with many updates counts as many, or once 1024 were not taken, or
        16 MiB of them. The entries of an AppendEntries are returned as a batch with first index 0,
        after the other frames. If one of the entries is malformed, the message is returned as frames only.

        A message with a wrong secret is cut off after its fifth frame, and a message of more than ``size_max`` bytes
        after its identity. Each call skips only a limited number of frames, so skipping the rest of a message may take
        several calls (`is_skipping`). Of the messages without the secret, only the first 16 are returned; the others
        count as a flood.

        If connections have keys, ``allows`` returns whether a message is allowed, given the key of its sender, its type
        and the number of its frames (at most 9). The others are in `denied`.
        """
        others: list[tuple[list[bytes], EntryBatch | None]] = []
        others_size, skippable, strangers = 0, _SKIPPED_FRAMES_MAX, 0
        self.flood_count, self.flood_source = 0, -1
        self.denied, self.newcomers = [], []
        while count_max > 0 and len(others) < _OTHERS_MAX and others_size < _OTHERS_SIZE_MAX:
            while (is_skipping := bool(socket.getsockopt(zmq.RCVMORE))) and skippable > 0:
                socket.recv()
                skippable -= 1
            self.is_skipping = is_skipping
            if is_skipping:
                break
            try:
                first = socket.recv(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                break
            frames = [first.bytes]
            count_max -= 1
            while len(frames) < _APPEND_FRAMES and socket.getsockopt(zmq.RCVMORE):
                frames.append(socket.recv())
            knows_secret = len(frames) >= _HEAD_FRAMES and hmac.compare_digest(frames[3], self._secret)
            if not knows_secret:
                strangers += 1
                del frames[_STRANGER_FRAMES:]
                if strangers > _STRANGERS_MAX:
                    self.flood_count += 1
                    self.flood_source = source_of(first)
                    continue
            else:
                self._meet(first)
                if allows is not None and not allows(key := key_of(first), frames[2], len(frames)):
                    self.denied.append((key, len(frames), frames[:3]))
                    continue
            if knows_secret and frames[2] == UPDATES and len(frames) >= _UPDATES_FRAMES:
                count_max -= len(frames[_HEAD_FRAMES]) // _TABLE_ITEM_SIZE
            size = sum(map(_cost, frames))
            while knows_secret and size <= size_max and socket.getsockopt(zmq.RCVMORE):
                frames.append(socket.recv())
                size += _cost(frames[-1])
            others_size += size
            others.append(split_entries(frames) if size <= size_max else (frames[:1], None))
        return others

    def forget_connections(self) -> None:
        """Report each connection in `newcomers` again when it sends the next complete message."""
        self._met.clear()

    def _meet(self, identity: zmq.Frame) -> None:
        """Note the connection of a message with the secret in `newcomers`, unless it was noted before."""
        name = identity.bytes
        # libzmq's own names begin with a zero, and no other connection gets the same one.
        if name[:1] != b"\0" or name not in self._met:
            if len(self._met) == _MET_MAX:
                self._met.clear()
            self._met.add(name)
            self.newcomers.append((name, source_of(identity)))


def _cost(frame: bytes) -> int:
    return max(len(frame), _FRAME_SIZE_MIN)


def split_entries(frames: list[bytes]) -> tuple[list[bytes], EntryBatch | None]:
    """Separate the entries of an AppendEntries, as `Intake.drain` does."""
    if len(frames) <= _APPEND_FRAMES or frames[2] != APPEND_ENTRIES:
        return frames, None
    builder = BatchBuilder()
    try:
        for frame in frames[_APPEND_FRAMES:]:
            builder.append_frame(frame)
    except RemoteProtocolError:
        return frames, None
    return frames[:_APPEND_FRAMES], builder.finish(0)
