"""Batches concurrent updates into one message. See docs/protocol.md, "Batched updates"."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from typing import Any, ClassVar, TypeAlias

from zmqraft.client.io.driver import Driver
from zmqraft.client.session.requests import BatchSink, BatchUpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.constants import UPDATES_MAX
from zmqraft.errors import ClosedError
from zmqraft.protocol.request_id import new_request_id, new_request_ids

#: Maximum data size of a batch, in bytes. A single update may be larger.
_SIZE_MAX = 256 * 1024
#: Maximum spread of the deadlines within a batch, in seconds. The batch uses the last update's deadline.
_DEADLINE_SPREAD_S = 0.01

#: Request id (or None), data, deadline, and a context for `UpdateQueue.sink_for`. Tuples are cheaper than objects.
Update: TypeAlias = "tuple[bytes | None, bytes, float, Any]"


class UpdateQueue(ABC):
    """Collects updates until the driver's next iteration, which sends them in batches of up to ``count_max``."""

    #: The request for a batch.
    batch_type: ClassVar[type[BatchUpdateRequest]] = BatchUpdateRequest

    def __init__(self, driver: Driver, session: ClientSession, count_max: int = UPDATES_MAX) -> None:
        self._driver = driver
        self._session = session
        self._count_max = min(count_max, UPDATES_MAX)
        self._updates: deque[Update] = deque()
        # One `_send` is scheduled while these are equal. A flag would have to be set before scheduling, and a signal
        # handler that ran in between would wait for an update that nobody sends.
        self._send_count = 0
        self._scheduled_at_count = -1

    @abstractmethod
    def sink_for(self, updates: Sequence[Update]) -> BatchSink | None:
        """Return the sink for a batch, or None to discard the batch."""

    def put(self, update: Update) -> None:
        """Queue an update. Thread-safe. Raises ClosedError."""
        # The driver counts and then drains the queue. Appending before reading the count ensures that no update is
        # missed.
        self._updates.append(update)
        count = self._send_count
        if self._scheduled_at_count == count:
            if len(self._updates) == self._count_max:
                self._driver.flush_early()
            return
        try:
            self._driver.call_soon(self._send)
        except ClosedError:
            with contextlib.suppress(ValueError):
                self._updates.remove(update)
            raise
        self._scheduled_at_count = count

    # --- in the driver's thread -------------------------------------------------------------------------------------

    def _send(self, now: float) -> None:
        self._send_count += 1
        while self._updates:
            updates = self._take()
            if not updates:
                continue
            sink = self.sink_for(updates)
            if sink is not None:
                self._start(updates, sink, now)

    def _take(self) -> list[Update]:
        """Remove and return the next batch."""
        waiting = self._updates
        batch = []
        with contextlib.suppress(IndexError):  # once the client is closed, `put` removes updates as well
            batch.append(waiting.popleft())
            _, data, deadline, _ = batch[0]
            size = len(data)
            while waiting and len(batch) < self._count_max:
                _, data, next_deadline, _ = waiting[0]
                size += len(data)
                if size > _SIZE_MAX or not deadline <= next_deadline <= deadline + _DEADLINE_SPREAD_S:
                    break
                batch.append(waiting.popleft())
        return batch

    def _start(self, updates: Sequence[Update], sink: BatchSink, now: float) -> None:
        _, _, deadline, _ = updates[-1]
        if len(updates) > 1:
            ids = new_request_ids(len(updates))
            pairs = [(own_id or new_id, data) for new_id, (own_id, data, _, _) in zip(ids, updates, strict=True)]
            request = self.batch_type(self._session.secret, pairs, sink, deadline)
            sink.begin(request)
            self._session.start(request, now)
            return
        ((request_id, data, _, _),) = updates
        request_id = request_id or new_request_id()
        single = self.batch_type.single_type(self._session.secret, request_id, data, deadline=deadline)
        for pending in sink.split([single]):
            self._session.start(pending, now)
