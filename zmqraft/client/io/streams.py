"""Async iterators over log entries.

`zmqraft.asyncio` exports `EntriesStream`. The blocking stream in `zmqraft.client` wraps it.

The application that reads a stream is its *consumer*. The stream's requests run in the thread of the client's `Driver`,
and each request reports its outcome to a *sink*, a future-like object.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Generic, Never, Self, TypeVar, cast

from zmqraft._process import AFTER_FORK
from zmqraft.client.io.driver import Driver
from zmqraft.client.io.waiting import ItemQueue
from zmqraft.client.session.entries_request import EntriesRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk

_T = TypeVar("_T")

# What a reader yields besides entries: `SnapshotChunk` with ``snapshots=True``, and otherwise nothing.
if TYPE_CHECKING:
    import typing_extensions

    ChunkT = typing_extensions.TypeVar("ChunkT", bound=SnapshotChunk, default=Never)
else:
    ChunkT = TypeVar("ChunkT")


class Reads(AsyncIterator[_T]):
    """Iterates until ``read`` raises StopAsyncIteration. A generator would also end after a cancellation."""

    def __init__(self, read: Callable[[], Awaitable[_T]]) -> None:
        self._read = read

    async def __anext__(self) -> _T:
        return await self._read()


class EntryReader(Generic[ChunkT]):
    """Reads a queue of entry batches and snapshot chunks. Entries can be read singly, in batches, or in both ways."""

    def __init__(self, queue: ItemQueue[EntriesItem], last_index: int) -> None:
        #: The index of the last entry returned, or of the snapshot once its last chunk has been returned.
        self.last_index = last_index
        #: The term of that entry or snapshot, or None if none has been returned.
        self.last_term: int | None = None
        #: Any thread may set this, so that reads raise ClosedError even if entries are buffered.
        self.is_closed = False
        self._queue = queue
        # The current batch, and the position of its first unread entry.
        self._batch = EntryBatch.empty(1)
        self._position = 0
        self.time_slice = queue.time_slice
        AFTER_FORK.add(self, EntryReader._discard_batch)

    def _discard_batch(self) -> None:
        """Make the first read of a forked child go to the queue, which refuses it."""
        self._position = len(self._batch)

    def next_entry(self) -> LogEntry | None:
        """Return the next entry of the current batch, or None at its end."""
        if self._position == len(self._batch) or self.is_closed:
            return None
        entry = self._batch.entry(self._position)
        self._position += 1
        self.last_index = entry.index
        self.last_term = entry.term
        return entry

    async def entry(self, timeout: float | None = None) -> LogEntry | ChunkT:
        """Return the next entry or chunk. For the errors, see `ItemQueue.get`."""
        if monotonic() >= self.time_slice.ends_at:
            await self.time_slice
        while (entry := self.next_entry()) is None:
            chunk = await self._next_item(timeout)
            if chunk is not None:
                return chunk
        return entry

    async def batch(self, timeout: float | None = None) -> EntryBatch | ChunkT:
        """Return the rest of the current batch, or the next batch or chunk."""
        while self._position == len(self._batch) or self.is_closed:
            chunk = await self._next_item(timeout)
            if chunk is not None:
                return chunk
        rest = self._batch.slice(self._batch.first_index + self._position, self._batch.last_index)
        self._position = len(self._batch)
        self.last_index = rest.last_index
        self.last_term = rest.term(len(rest) - 1)
        return rest

    async def _next_item(self, timeout: float | None) -> ChunkT | None:
        """Advance to the next batch. If the next item is a snapshot chunk, return it instead."""
        if self.is_closed:
            raise ClosedError(f"the reader was closed after entry {self.last_index}, before the end of the log")
        item = await self._queue.get(timeout)
        if isinstance(item, SnapshotChunk):
            if item.is_last:
                self.last_index = item.index
                self.last_term = item.term
            return cast(ChunkT, item)
        self._batch = item
        self._position = 0
        return None


class EntriesStream(Generic[ChunkT]):
    """An async iterator over log entries, as returned by `ZmqRaftClient.request_entries`.

    It has the same ordering guarantees and raises the same errors as `zmqraft.client.EntriesStream`. Only one task may
    read at a time, and a cancelled read loses nothing. If you may stop before the end, use ``async with`` or call
    `close`.
    """

    def __init__(self, driver: Driver, session: ClientSession, request: EntriesRequest) -> None:
        self._driver = driver
        self._cancel = lambda _now: session.cancel(request)
        self._queue = ItemQueue[EntriesItem](driver)
        request.sink = self._queue
        # The peer sends more only when the request acknowledges an item that the consumer has read.
        acknowledge = partial(request.consumed, session)
        self._queue.on_consume = lambda _: driver.call_if_open(acknowledge)
        self._reader: EntryReader[ChunkT] = EntryReader(self._queue, request.flow.previous_index)
        #: Returns the next entry of the current batch without waiting, or None.
        self.next_entry = self._reader.next_entry
        driver.call(partial(session.start, request))

    @property
    def last_index(self) -> int:
        """The index of the last entry returned, or of the snapshot once its last chunk has been returned."""
        return self._reader.last_index

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LogEntry | ChunkT:
        # Most entries come from a batch that has already arrived, which needs no further coroutine.
        if monotonic() < self._reader.time_slice.ends_at and (entry := self._reader.next_entry()) is not None:
            return entry
        return await self._reader.entry()

    async def next_batch(self) -> EntryBatch | ChunkT:
        """Return the next entry batch or snapshot chunk, or raise `StopAsyncIteration` at the end."""
        return await self._reader.batch()

    def batches(self) -> AsyncIterator[EntryBatch | ChunkT]:
        """Iterate over entry batches and snapshot chunks. This can be mixed with iterating over single entries."""
        return Reads(self.next_batch)

    async def close(self) -> None:
        """Close the stream and stop the transfer. Idempotent."""
        self._queue.close()
        self._driver.call_if_open(self._cancel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def __del__(self) -> None:
        is_initialized = hasattr(self, "next_entry")  # The constructor may have failed.
        if is_initialized and not self._queue.ended:
            self._driver.call_from_finalizer(self._cancel)
