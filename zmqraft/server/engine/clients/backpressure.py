"""Limits the memory used by replies that clients have not read yet.

libzmq's high-water mark is not enough: it counts messages regardless of size, and libzmq does not expose the queue
length. This module does the accounting, and `zmqraft.server.transport.tracking` feeds it from the socket.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from zmqraft.constants import MAX_LOG_ENTRY_DATA_SIZE

if TYPE_CHECKING:
    from zmq import MessageTracker

#: Limits on unread replies in bytes, per client and in total. The total scales with the maximum entry size.
CLIENT_SIZE_MAX = 16 * 1024 * 1024
TOTAL_SIZE_MAX = 48 * 1024 * 1024
#: Smaller replies are not counted, because the high-water mark bounds them well enough.
_COUNTED_SIZE_MIN = 512
#: Tracking a message costs about 30 µs, so only one is tracked per this many bytes.
_TRACK_INTERVAL_SIZE = 512 * 1024
#: At this many clients, those without tracked messages are evicted.
_CLIENTS_MAX = 4096
#: Seconds between polls of all trackers while the total limit is reached.
_POLL_INTERVAL = 0.01


@dataclass(slots=True)
class _Backlog:
    """The bytes queued in libzmq for one client."""

    size: int = 0
    #: The part of `size` that was sent after the last tracked message.
    untracked_size: int = 0
    #: Each tracker, with the number of bytes that it covers.
    trackers: deque[tuple[MessageTracker, int]] = field(default_factory=deque)


class UnreadReplies:
    """Byte counts of the replies that clients have not read yet.

    A reply is counted in two stages: from `add_pending` until `clear_pending`, and from `add_sent` until
    libzmq has transmitted it or the connection has closed.

    Args:
        entry_size_max: Maximum entry size in bytes. Several clients must be able to read such an entry concurrently.
    """

    def __init__(self, entry_size_max: int = MAX_LOG_ENTRY_DATA_SIZE) -> None:
        self._total_factor = max(1, entry_size_max // MAX_LOG_ENTRY_DATA_SIZE)
        self._pending: dict[bytes, int] = {}
        #: Bytes of replies that the host has not collected yet.
        self.pending_size = 0
        self._backlogs: dict[bytes, _Backlog] = {}
        self._sent_size = 0
        self._polled_at = 0.0

    def add_pending(self, identity: bytes, size: int) -> None:
        """Count a reply of ``size`` bytes until the host collects it. May be called from any thread."""
        self._pending[identity] = self._pending.get(identity, 0) + size
        self.pending_size += size

    def clear_pending(self) -> None:
        """Record that the host has collected all counted replies."""
        self._pending.clear()
        self.pending_size = 0

    def add_sent(self, identity: bytes, size: int) -> bool:
        """Count a reply that is about to be sent. If this returns True, pass its tracker to `track`."""
        if size < _COUNTED_SIZE_MIN:
            return False
        backlog = self._backlogs.get(identity)
        if backlog is None:
            if len(self._backlogs) >= _CLIENTS_MAX:
                self._poll_all()
                self._backlogs = {key: each for key, each in self._backlogs.items() if each.trackers}
            backlog = self._backlogs[identity] = _Backlog()
        backlog.size += size
        backlog.untracked_size += size
        return backlog.untracked_size >= _TRACK_INTERVAL_SIZE

    def track(self, identity: bytes, tracker: MessageTracker) -> None:
        """Count a client's untracked replies until ``tracker`` is done."""
        backlog = self._backlogs[identity]
        backlog.trackers.append((tracker, backlog.untracked_size))
        self._sent_size += backlog.untracked_size
        backlog.untracked_size = 0

    def has_capacity(self, identity: bytes) -> bool:
        """Return whether a client may be sent another reply, of any size."""
        size = self._pending.get(identity, 0)
        if (backlog := self._backlogs.get(identity)) is not None:
            self._poll(backlog)
            size += backlog.size
        return size < CLIENT_SIZE_MAX and not self.is_full

    @property
    def is_full(self) -> bool:
        """Whether the total limit is reached, which blocks replies to all clients."""
        size_max = self._total_factor * TOTAL_SIZE_MAX
        if self.pending_size + self._sent_size < size_max:
            return False
        if (now := time.monotonic()) >= self._polled_at + _POLL_INTERVAL:
            self._polled_at = now
            self._poll_all()
        return self.pending_size + self._sent_size >= size_max

    def _poll_all(self) -> None:
        for backlog in self._backlogs.values():
            self._poll(backlog)

    def _poll(self, backlog: _Backlog) -> None:
        """Stop counting the replies that libzmq has released."""
        while backlog.trackers and backlog.trackers[0][0].done:
            _, size = backlog.trackers.popleft()
            backlog.size -= size
            self._sent_size -= size
