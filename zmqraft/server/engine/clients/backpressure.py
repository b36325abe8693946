"""Limits the memory used by replies that clients have not read yet.

libzmq's high-water mark is not enough: it counts messages regardless of size, and libzmq does not expose the queue
length. This module does the accounting, and `zmqraft.server.transport.tracking` reports sent replies to it.

Clients are identified by their socket identity. Now and then, a reply is sent with a *tracker* (`zmq.MessageTracker`),
which tells when libzmq has released that reply, and thus all earlier replies to the same client.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from zmqraft._logging import get_logger
from zmqraft.constants import MAX_LOG_ENTRY_DATA_SIZE
from zmqraft.errors import LocalProtocolError

if TYPE_CHECKING:
    from zmq import MessageTracker

logger = get_logger(__name__)

#: Maximum bytes of unread replies per client.
CLIENT_SIZE_MAX = 16 * 1024 * 1024
#: Maximum bytes of unread replies for all clients together. The limit grows with the maximum entry size.
TOTAL_SIZE_MAX = 48 * 1024 * 1024
#: Minimum size of a counted reply, in bytes. For smaller replies, the high-water mark is a sufficient bound. So the
#: compiled commit loop may send them without any accounting.
COUNTED_SIZE_MIN = 1024
#: Bytes sent between tracked messages. Tracking a message costs about 30 µs.
_TRACK_INTERVAL_SIZE = 512 * 1024
#: Maximum number of clients before clients with no tracked messages are evicted.
_CLIENTS_MAX = 4096
#: Seconds between polls of all trackers while the total limit is reached.
_POLL_INTERVAL = 0.01


@dataclass(slots=True)
class _UnreadBytes:
    """The bytes queued in libzmq for one client."""

    size: int = 0
    #: The part of `size` that was sent after the last tracked message.
    untracked_size: int = 0
    #: Each tracker, with the number of bytes that it covers.
    trackers: deque[tuple[MessageTracker, int]] = field(default_factory=deque)


class UnreadReplies:
    """Byte counts of the replies that clients have not read yet.

    A reply is *pending* from `add_pending` until the event loop dequeues it and calls `clear_pending`. It is *sent*
    from `add_sent` until libzmq has transmitted it or the connection has closed.

    Args:
        entry_size_max: Maximum entry size in bytes. Several clients must be able to read such an entry concurrently.
    """

    def __init__(self, entry_size_max: int = MAX_LOG_ENTRY_DATA_SIZE) -> None:
        self._total_factor = max(1, entry_size_max // MAX_LOG_ENTRY_DATA_SIZE)
        self._pending: dict[bytes, int] = {}
        #: Bytes of replies that the event loop has not dequeued yet.
        self.pending_size = 0
        self._backlogs: dict[bytes, _UnreadBytes] = {}
        self._sent_size = 0
        self._polled_at = 0.0

    def add_pending(self, identity: bytes, size: int) -> None:
        """Count a reply of ``size`` bytes until the event loop dequeues it.

        Other threads may call this, but it takes no lock, so the counts are then approximate: concurrent updates can be
        lost. `clear_pending` resets the counts, so errors do not accumulate.
        """
        self._pending[identity] = self._pending.get(identity, 0) + size
        self.pending_size += size

    def clear_pending(self) -> None:
        """Record that the event loop has dequeued all pending replies."""
        self._pending.clear()
        self.pending_size = 0

    def add_sent(self, identity: bytes, size: int) -> bool:
        """Count a reply that is about to be sent. If this returns True, pass its tracker to `track`."""
        if size < COUNTED_SIZE_MIN:
            return False
        backlog = self._backlogs.get(identity)
        if backlog is None:
            if len(self._backlogs) >= _CLIENTS_MAX:
                self._poll_all()
                self._backlogs = {key: tracked for key, tracked in self._backlogs.items() if tracked.trackers}
            backlog = _UnreadBytes()
            self._backlogs[identity] = backlog
        backlog.size += size
        backlog.untracked_size += size
        return backlog.untracked_size >= _TRACK_INTERVAL_SIZE

    def track(self, identity: bytes, tracker: MessageTracker) -> None:
        """Count a client's untracked replies until ``tracker`` is done."""
        backlog = self._backlogs[identity]
        backlog.trackers.append((tracker, backlog.untracked_size))
        self._sent_size += backlog.untracked_size
        backlog.untracked_size = 0

    def has_capacity(self, identity: bytes, reply_size: int = COUNTED_SIZE_MIN) -> bool:
        """Return whether a client may be sent another reply. Only large replies are subject to the total limit."""
        size = self._pending.get(identity, 0)
        if (backlog := self._backlogs.get(identity)) is not None:
            self._poll(backlog)
            size += backlog.size
        if size >= CLIENT_SIZE_MAX:
            return False
        return reply_size < COUNTED_SIZE_MIN or not self.is_full

    @property
    def is_low(self) -> bool:
        """Whether so few bytes are unread in total that `has_capacity` is true for every client."""
        # The total omits up to `_TRACK_INTERVAL_SIZE` untracked bytes of each client.
        return not self._exceeds(CLIENT_SIZE_MAX - _TRACK_INTERVAL_SIZE) and not self.is_full

    @property
    def is_full(self) -> bool:
        """Whether the total limit is reached, which blocks large replies to all clients."""
        return self._exceeds(self._total_factor * TOTAL_SIZE_MAX)

    def _exceeds(self, size_max: int) -> bool:
        """Return whether the total has reached ``size_max``. If it seems so, first update it from the trackers."""
        if self.pending_size + self._sent_size < size_max:
            return False
        if (now := time.monotonic()) >= self._polled_at + _POLL_INTERVAL:
            self._polled_at = now
            self._poll_all()
        return self.pending_size + self._sent_size >= size_max

    def _poll_all(self) -> None:
        for backlog in self._backlogs.values():
            self._poll(backlog)

    def _poll(self, backlog: _UnreadBytes) -> None:
        """Stop counting the replies that libzmq has released."""
        while backlog.trackers:
            tracker, _ = backlog.trackers[0]
            if not tracker.done:
                break
            _, size = backlog.trackers.popleft()
            backlog.size -= size
            self._sent_size -= size


def drop_unencodable(peer_id: str, dropped: Counter[str], error: LocalProtocolError) -> None:
    """Count and log a request whose reply cannot be encoded. Stopping instead would let a client stop every peer."""
    dropped["unencodable reply"] += 1
    count = dropped["unencodable reply"]
    # Log only at powers of two, because the client can repeat its request.
    if count.bit_count() == 1:
        logger.error("%s: dropped a request whose reply cannot be encoded (%d so far)", peer_id, count, exc_info=error)
