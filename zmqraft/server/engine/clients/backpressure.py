"""Limits the memory that replies take until clients read them.

The limit of libzmq is not enough: it counts messages, whatever their size, and libzmq does not tell how many wait.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Sequence

import zmq

from zmqraft.constants import MAX_LOG_ENTRY_DATA_SIZE
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.zmq_io import send_message

#: A client with this many bytes of unread replies gets no more. No client does while all have the second limit, which
#: is higher if entries may be larger than by default.
CLIENT_SIZE_MAX = 16 * 1024 * 1024
TOTAL_SIZE_MAX = 48 * 1024 * 1024
#: Smaller replies do not count, because libzmq's limit on the number of messages is enough for them.
_COUNTED_SIZE_MIN = 512
#: libzmq can report when a message has left, but that costs about 30 µs. It is asked to once per this many bytes.
_MARK_SIZE = 512 * 1024
#: At most this many clients are remembered if little or nothing waits for them.
_CLIENTS_MAX = 4096
#: How often all clients are checked while the total is reached, in seconds.
_SETTLE_INTERVAL = 0.01


_preparing = threading.Lock()


def prepare_tracking() -> None:
    """Let pyzmq start the thread that tells when a message has left, once per process.

    Otherwise pyzmq starts it for the first large reply, when no file descriptor may be left for its sockets. If two
    threads did that at the same time, both would use one socket, and the process could hang or crash.
    """
    with _preparing:
        zmq.Frame(b"", track=True, copy=False, copy_threshold=0)


class _Client:
    """What libzmq holds for one client: ``size`` bytes, ``unmarked`` of them after the last message with a report."""

    __slots__ = ("marks", "size", "unmarked")

    def __init__(self) -> None:
        self.marks: deque[tuple[zmq.MessageTracker, int]] = deque()
        self.size = 0
        self.unmarked = 0


class UnreadReplies:
    """Counts the bytes of replies that clients have not read yet.

    A reply counts from `count` until the host takes it (`taken`), and from `send` until it has left for the client or
    the connection has ended.
    """

    def __init__(self, entry_size_max: int = MAX_LOG_ENTRY_DATA_SIZE) -> None:
        """``entry_size_max`` is the size of the largest entry. A few clients at once must have the time to read it."""
        self._total_factor = max(1, entry_size_max // MAX_LOG_ENTRY_DATA_SIZE)
        self._made: dict[bytes, int] = {}
        #: The size of the replies that wait for the host, in bytes.
        self.made_size = 0
        self._clients: dict[bytes, _Client] = {}
        self._sent_size = 0
        self._settled_at = 0.0

    def count(self, identity: bytes, size: int) -> None:
        """Count a reply of ``size`` bytes that waits for the host. From any thread."""
        self._made[identity] = self._made.get(identity, 0) + size
        self.made_size += size

    def taken(self) -> None:
        """Note that the host has taken all replies that were counted."""
        self._made.clear()
        self.made_size = 0

    def has_capacity(self, identity: bytes) -> bool:
        """Return whether a client may get another reply, of any size."""
        size = self._made.get(identity, 0)
        client = self._clients.get(identity)
        if client is not None:
            self._settle(client)
            size += client.size
        return size < CLIENT_SIZE_MAX and not self.is_full

    @property
    def is_full(self) -> bool:
        """Whether no client may get another reply, because too much waits for all of them together."""
        size_max = self._total_factor * TOTAL_SIZE_MAX
        if self.made_size + self._sent_size < size_max:
            return False
        if (now := time.monotonic()) >= self._settled_at + _SETTLE_INTERVAL:
            self._settled_at = now
            for client in self._clients.values():
                self._settle(client)
        return self.made_size + self._sent_size >= size_max

    def _settle(self, client: _Client) -> None:
        """Stop counting the replies that have left by now."""
        while client.marks and client.marks[0][0].done:
            _, size = client.marks.popleft()
            client.size -= size
            self._sent_size -= size

    def send(self, socket: zmq.Socket[bytes], frames: Sequence[bytes], entries: EntryBatch | None = None) -> None:
        """Send a reply, with a frame for each entry after ``frames``, and count it."""
        size = len(frames[-1]) if entries is None else entries.size
        if size < _COUNTED_SIZE_MIN:
            send_message(socket, frames, entries)
            return
        client = self._clients.get(frames[0])
        if client is None:
            if len(self._clients) >= _CLIENTS_MAX:
                self._forget_clients()
            client = self._clients[frames[0]] = _Client()
        client.size += size
        client.unmarked += size
        if client.unmarked < _MARK_SIZE:
            send_message(socket, frames, entries)
            return
        if entries is None:
            last = frames[-1]
            send_message(socket, frames[:-1], more=True)
        else:
            (last,) = entries.slice(entries.last_index, entries.last_index).frames()
            send_message(socket, frames, entries.slice(entries.first_index, entries.last_index - 1), more=True)
        marked = zmq.Frame(last, track=True, copy=False, copy_threshold=0)
        tracker = socket.send(marked, zmq.DONTWAIT, copy=False, track=True)
        client.marks.append((tracker, client.unmarked))
        self._sent_size += client.unmarked
        client.unmarked = 0

    def _forget_clients(self) -> None:
        for client in self._clients.values():
            self._settle(client)
        self._clients = {identity: client for identity, client in self._clients.items() if client.marks}
