"""Lets the concurrent calls of an asyncio peer's `read_index` share one request.

A call never joins a request that was already sent, whose index could miss an entry that was committed before the call.
A `BatchingQueue` has the same rule, but its calls count against the in-flight limit. Reads must not hold up updates.
"""

from __future__ import annotations

import asyncio
from typing import Final, cast

from zmqraft.asyncio.loop_driver import LoopDriver, Waiter
from zmqraft.errors import ClosedError, copy_for_call
from zmqraft.server.host.local_updates import LocalClient

#: The most seconds by which sharing a request may extend the deadline of a call.
_DEADLINE_SPREAD_S: Final = 0.01


class SharedReads:
    """Collects the calls of one iteration of the client's event loop, and sends their request in the next one."""

    def __init__(self, client: LocalClient) -> None:
        self._client = client
        self._driver = cast(LoopDriver, client.driver)
        self._latest: _Batch | None = None

    async def read_index(self, timeout: float | None) -> int:
        """See `ZmqRaft.read_index`."""
        deadline = self._client.requester.deadline(timeout)
        batch = self._latest
        if batch is None or not batch.accepts(deadline):
            batch = self._latest = _Batch(self._client, deadline)
            self._driver.loop.call_soon(batch.send)
        waiter = Waiter(self._driver)
        batch.join(waiter, deadline)
        try:
            index: int = await waiter
        except asyncio.CancelledError:
            batch.leave(waiter)
            raise
        return index


class _Batch:
    """The calls that share a request. It has the latest of their deadlines."""

    def __init__(self, client: LocalClient, deadline: float) -> None:
        self._client = client
        self._first_deadline = deadline
        self._deadline = deadline
        # An ordered set, so that the calls return in the order in which they began.
        self._waiters: dict[Waiter, None] = {}
        self._is_open = True
        self._request: asyncio.Future[int] | None = None

    def accepts(self, deadline: float) -> bool:
        """Return whether a call with this deadline may join."""
        return self._is_open and self._deadline <= deadline <= self._first_deadline + _DEADLINE_SPREAD_S

    def join(self, waiter: Waiter, deadline: float) -> None:
        """Add a call that the batch `accepts`."""
        self._waiters[waiter] = None
        self._deadline = deadline

    def leave(self, waiter: Waiter) -> None:
        """Remove a cancelled call. The request continues until all of its callers have left."""
        self._waiters.pop(waiter, None)
        if not self._waiters and self._request is not None:
            self._request.cancel()

    def send(self) -> None:
        """Close the batch, and request its read index."""
        self._is_open = False
        if not self._waiters:
            return
        try:
            request = self._client.read_index(self._deadline)
        except ClosedError as error:
            self._fail(self._client.local.explained(error))
            return
        request.add_done_callback(self._deliver)
        self._request = request

    def _deliver(self, request: asyncio.Future[int]) -> None:
        if request.cancelled():
            return
        if (error := request.exception()) is not None:
            self._fail(error)
            return
        index = request.result()
        for waiter in self._waiters:
            waiter.set_result(index)
        self._waiters.clear()

    def _fail(self, error: BaseException) -> None:
        for waiter in self._waiters:
            waiter.set_exception(copy_for_call(error, None))
        self._waiters.clear()
