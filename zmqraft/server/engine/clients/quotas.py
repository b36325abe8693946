"""Keeps a single client from using all the room that a leader has for updates or reads."""

from __future__ import annotations

import math
from collections import Counter, deque


class ClientQuotas:
    """The updates or reads that each client has added while the leader was crowded, until they are done.

    A leader is hardly ever crowded. Otherwise nothing is counted, so the intake need not know about clients.
    """

    def __init__(self) -> None:
        # Index of the entry or number of the read, identity of the client, size in bytes.
        self._requests: deque[tuple[int, bytes, int]] = deque()
        self._counts: Counter[bytes] = Counter()
        self._sizes: Counter[bytes] = Counter()

    def has_capacity(self, identity: bytes, count_max: int, size_max: float = math.inf) -> bool:
        """Return whether a client may add a request, of any size."""
        return self._counts[identity] < count_max and self._sizes[identity] < size_max

    def add(self, number: int, identity: bytes, size: int = 0) -> None:
        """Count a request of ``size`` bytes until `passed` gets its ``number``. The numbers must ascend."""
        self._requests.append((number, identity, size))
        self._counts[identity] += 1
        self._sizes[identity] += size

    def passed(self, number: int) -> None:
        """Stop counting the requests up to ``number``."""
        while self._requests and self._requests[0][0] <= number:
            _, identity, size = self._requests.popleft()
            self._counts[identity] -= 1
            self._sizes[identity] -= size
            if not self._counts[identity]:
                del self._counts[identity], self._sizes[identity]
