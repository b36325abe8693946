"""Batches concurrent updates into one message. See docs/protocol.md, "Batched updates".

Callers queue their updates from any thread. The `Driver`, which runs the client's sockets, turns them into requests.
Each request has a *sink*, a future-like object that passes the outcome on to the callers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from zmqraft.client.io.driver import Driver
from zmqraft.client.session.requests import Request
from zmqraft.constants import UPDATES_MAX
from zmqraft.errors import ClosedError

#: Maximum data size of a batch, in bytes. A single update may be larger.
_SIZE_MAX = 256 * 1024
#: Maximum spread of the deadlines within a batch, in seconds. The batch uses the latest deadline.
_DEADLINE_SPREAD_S = 0.01

#: A queued update: (request id or None, data, deadline, the caller's future or None). It is a plain tuple, because
#: creating an object for each update would be slower.
Update: TypeAlias = "tuple[bytes | None, bytes, float, Any]"
#: Updates that share a request: (their request ids or None, their data, their futures, the deadline).
Batch: TypeAlias = tuple[Sequence[bytes | None], Sequence[bytes], Sequence[Any], float]
#: Returns the request for a batch. It receives the caller's request id, or None, and the data of each item.
RequestFactory: TypeAlias = Callable[[Sequence[bytes | None], Sequence[bytes]], Request]


class UpdateQueue(ABC):
    """Collects updates until the driver's next iteration, which sends them in batches of up to ``count_max``."""

    def __init__(self, driver: Driver, count_max: int = UPDATES_MAX) -> None:
        self.driver = driver
        self.queued: deque[Update] = deque()
        self._count_max = min(count_max, UPDATES_MAX)
        # `_send_count` counts the runs of `send_queued`. `put` copies that count to `_scheduled_at_count` after it has
        # scheduled a run, so a run is pending while the two are equal.
        #
        # A boolean flag would not work, because it would have to be set before the run is scheduled. A signal handler
        # could interrupt `put` between these two steps, see the flag, and wait forever for its own update.
        self._send_count = 0
        self._scheduled_at_count = -1

    def put(self, update: Update) -> None:
        """Queue an update. Thread-safe. Raises ClosedError."""
        # Append before reading the count. `send_queued` increments the count before it drains the queue, so either a
        # pending run finds this update, or this call sees the new count and schedules another run.
        self.queued.append(update)
        count = self._send_count
        if self._scheduled_at_count == count:
            # A run is already pending. If a batch is full, there is no reason to wait for it.
            if len(self.queued) == self._count_max:
                self.driver.flush_early()
            return
        try:
            self.driver.call_soon(self.send_queued)
        except ClosedError:
            try:
                self.queued.remove(update)
            except ValueError:
                return  # The driver has taken the update meanwhile, and reports whether it was sent.
            raise
        self._scheduled_at_count = count

    # --- in the driver's thread -------------------------------------------------------------------------------------

    @abstractmethod
    def start(self, batch: Batch, now: float) -> None:
        """Start the request for a batch."""

    def send_queued(self, now: float) -> None:
        """Send all queued updates."""
        self._send_count += 1
        while self.queued:
            updates: list[Update] = []
            # The queue can become empty at any time, because `put` takes its update back if the client is closed.
            try:
                for _ in range(min(len(self.queued), self._count_max)):
                    updates.append(self.queued.popleft())
            except IndexError:
                pass
            if updates:
                self._send(updates, now)

    def _send(self, updates: Sequence[Update], now: float) -> None:
        """Send updates as one batch, or in halves if they are too large or their deadlines differ."""
        own_ids, payloads, deadlines, futures = zip(*updates, strict=True)
        deadline = max(deadlines)
        half = len(updates) // 2
        if half and (sum(map(len, payloads)) > _SIZE_MAX or deadline > min(deadlines) + _DEADLINE_SPREAD_S):
            self._send(updates[:half], now)
            self._send(updates[half:], now)
        else:
            self.start((own_ids, payloads, futures, deadline), now)
