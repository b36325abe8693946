"""Per-client quotas, which keep one client from using the leader's whole capacity for updates or reads."""

from __future__ import annotations

import math
from collections import Counter, deque


class ClientQuotas:
    """Counts each client's pending requests that were accepted while the leader was overloaded.

    Requests are counted only under overload, which is rare. So the fast path, `RequestReader`, needs no state per
    client.
    """

    def __init__(self) -> None:
        # (entry index or read number, client identity, size in bytes)
        self._requests: deque[tuple[int, bytes, int]] = deque()
        self._counts: Counter[bytes] = Counter()
        self._sizes: Counter[bytes] = Counter()

    def has_capacity(self, identity: bytes, count_max: int, size_max: float = math.inf) -> bool:
        """Return whether a client is below both limits. Its next request may then have any size."""
        return self._counts[identity] < count_max and self._sizes[identity] < size_max

    def add(self, number: int, identity: bytes, size: int = 0) -> None:
        """Count a request of ``size`` bytes until `release` reaches its ``number``.

        The number is the log index of an update, or the sequence number of a read. Numbers must be ascending.
        """
        self._requests.append((number, identity, size))
        self._counts[identity] += 1
        self._sizes[identity] += size

    def release(self, number: int) -> None:
        """Stop counting the requests up to and including ``number``."""
        while self._requests:
            oldest_number, identity, size = self._requests[0]
            if oldest_number > number:
                break
            self._requests.popleft()
            self._counts[identity] -= 1
            self._sizes[identity] -= size
            if not self._counts[identity]:
                del self._counts[identity]
                del self._sizes[identity]
