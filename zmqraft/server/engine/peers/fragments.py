"""Fragmentation and reassembly of large requests to followers.

A large message on a slow link causes head-of-line blocking: the follower receives no heartbeats and the leader no
responses. So a large request is sent in small fragments. Each fragment counts as a heartbeat and is acknowledged. Only
two fragments are in flight at a time, so network queues stay short. See docs/protocol.md, "Slow links".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from zmqraft.errors import RemoteProtocolError

#: Maximum number of fragments in flight.
_WINDOW = 2
#: Size in bytes of the length prefix of each frame in the serialized request.
_LENGTH_SIZE = 4
#: Maximum number of frames in a reassembled request.
_FRAMES_MAX = 65536


class OutgoingFragments:
    """A request that is being sent in fragments. The first fragment is empty and measures the link's latency."""

    def __init__(self, message_id: bytes, frames: Sequence[bytes | memoryview]) -> None:
        self.message_id = message_id
        parts: list[bytes | memoryview] = []
        for frame in frames:
            parts.append(len(frame).to_bytes(_LENGTH_SIZE, "little"))
            parts.append(frame)
        self._data = b"".join(parts)
        self.size = len(self._data)
        # The start offset of the next fragment, or None until the empty one is sent.
        self._next: int | None = None
        # Start offset, end offset and send time of each fragment in flight.
        self._in_flight: deque[tuple[int, int, float]] = deque()

    def next_fragment(self, size_max: int, now: float) -> tuple[int, bytes] | None:
        """Return the offset and data of the next fragment, or None if the window is full or all were sent."""
        if self._next == self.size or len(self._in_flight) >= _WINDOW:
            return None
        if self._next is None:
            start = 0
            end = 0
        else:
            start = self._next
            end = min(start + size_max, self.size)
        self._next = end
        self._in_flight.append((start, end, now))
        return start, self._data[start:end]

    def acknowledge(self, offset: int) -> tuple[int, float] | None:
        """Acknowledge all data before ``offset``. Return the size and send time of the last fragment covered.

        Returns None if the acknowledgment covers no fragment in flight.
        """
        last = None
        while self._in_flight:
            start, end, sent_at = self._in_flight[0]
            if end > offset:
                break
            self._in_flight.popleft()
            last = (end - start, sent_at)
        return last


class IncomingFragments:
    """Reassembly buffer for one request from the leader. The first fragment of another request resets it."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._key: object = None
        self._data = bytearray()

    def add(self, key: object, offset: int, size: int, data: bytes) -> bool:
        """Add a fragment of the request that ``key`` identifies. Return False if it is not the next one.

        Raises:
            RemoteProtocolError: The fragment exceeds the request, or the request exceeds the limit.
        """
        if not offset + len(data) <= size <= self._size_max:
            raise RemoteProtocolError(
                f"invalid fragment: end offset {offset + len(data)}, request size {size}, limit {self._size_max}"
            )
        if offset == 0:
            self._key = (key, size)
            self._data = bytearray()
        if (key, size) != self._key or offset != len(self._data):
            return False
        self._data += data
        return True

    def finish(self) -> list[bytes]:
        """Return the frames of the complete request, beginning with its type.

        Raises:
            RemoteProtocolError: The data is not a list of frames.
        """
        data = memoryview(self._data)
        self._key = None
        self._data = bytearray()
        frames: list[bytes] = []
        end = 0
        while end < len(data) and len(frames) < _FRAMES_MAX:
            start = end + _LENGTH_SIZE
            end = start + int.from_bytes(data[end:start], "little")
            frames.append(bytes(data[start:end]))
        if not frames or end != len(data):
            raise RemoteProtocolError("the fragments do not form a valid request")
        return frames
