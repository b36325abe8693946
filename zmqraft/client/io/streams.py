"""Async iterators over log entries and over the indexes of pipelined updates.

`zmqraft.asyncio` exports `EntriesStream` and `UpdatesStream`. The blocking streams in `zmqraft.client` wrap them.

The application that reads a stream is its *consumer*. The stream's requests run in the thread of the client's `Driver`,
and each request reports its outcome to a *sink*, a future-like object.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Never, Self, TypeVar, cast

from zmqraft._logging import get_logger
from zmqraft.client.io.driver import Driver
from zmqraft.client.io.updates import Batch, Update, UpdateQueue
from zmqraft.client.io.waiting import InFlightLimit, ItemQueue
from zmqraft.client.session.entries_request import EntriesRequest
from zmqraft.client.session.requests import Request, update_request
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError, attach_request_id, copy_for_call
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk

_log = get_logger("zmqraft.client")

#: Approximate number of batches that an update stream keeps in flight.
_PIPELINE_DEPTH = 4

#: Stands for the index of an update that has not finished yet. Log indexes start at 1.
_NO_INDEX = 0

_T = TypeVar("_T")

# What a reader yields besides entries: `SnapshotChunk` with ``snapshots=True``, and otherwise nothing.
if TYPE_CHECKING:
    import typing_extensions

    ChunkT = typing_extensions.TypeVar("ChunkT", bound=SnapshotChunk, default=Never)
else:
    ChunkT = TypeVar("ChunkT")


async def iterate(read: Callable[[], Awaitable[_T]]) -> AsyncIterator[_T]:
    """Yield the results of ``read`` until it raises StopAsyncIteration."""
    while True:
        try:
            item = await read()
        except StopAsyncIteration:
            return
        yield item


class Stream(ABC, Generic[_T]):
    """An async iterator that closes itself at the end of an ``async with`` block."""

    def __aiter__(self) -> Self:
        return self

    @abstractmethod
    async def __anext__(self) -> _T:
        """Return the next item."""

    @abstractmethod
    async def close(self) -> None:
        """Close the stream and cancel its pending requests. Idempotent."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


# --- entries --------------------------------------------------------------------------------------------------------


class EntryReader(Generic[ChunkT]):
    """Reads a queue of entry batches and snapshot chunks. Entries can be read singly, in batches, or in both ways."""

    def __init__(self, queue: ItemQueue[EntriesItem], last_index: int) -> None:
        #: The index of the last entry returned, or of the snapshot once its last chunk has been returned.
        self.last_index = last_index
        self._queue = queue
        # The current batch, and the position of its first unread entry.
        self._batch = EntryBatch.empty(1)
        self._position = 0

    def next_entry(self) -> LogEntry | None:
        """Return the next entry of the current batch, or None at its end."""
        if self._position == len(self._batch):
            return None
        entry = self._batch.entry(self._position)
        self._position += 1
        self.last_index = entry.index
        return entry

    async def entry(self, timeout: float | None = None) -> LogEntry | ChunkT:
        """Return the next entry or chunk. For the errors, see `ItemQueue.get`."""
        while (entry := self.next_entry()) is None:
            chunk = await self._next_item(timeout)
            if chunk is not None:
                return chunk
        return entry

    async def batch(self, timeout: float | None = None) -> EntryBatch | ChunkT:
        """Return the rest of the current batch, or the next batch or chunk."""
        while self._position == len(self._batch):
            chunk = await self._next_item(timeout)
            if chunk is not None:
                return chunk
        rest = self._batch.slice(self._batch.first_index + self._position, self._batch.last_index)
        self._position = len(self._batch)
        self.last_index = rest.last_index
        return rest

    async def _next_item(self, timeout: float | None) -> ChunkT | None:
        """Advance to the next batch. If the next item is a snapshot chunk, return it instead."""
        item = await self._queue.get(timeout)
        if isinstance(item, SnapshotChunk):
            if item.is_last:
                self.last_index = item.index
            return cast(ChunkT, item)
        self._batch = item
        self._position = 0
        return None


class EntriesStream(Stream["LogEntry | ChunkT"], Generic[ChunkT]):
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

    async def __anext__(self) -> LogEntry | ChunkT:
        return await self._reader.entry()

    async def next_batch(self) -> EntryBatch | ChunkT:
        """Return the next entry batch or snapshot chunk, or raise `StopAsyncIteration` at the end."""
        return await self._reader.batch()

    def batches(self) -> AsyncIterator[EntryBatch | ChunkT]:
        """Iterate over entry batches and snapshot chunks. This can be mixed with iterating over single entries."""
        return iterate(self.next_batch)

    async def close(self) -> None:
        """Close the stream and stop the transfer. Idempotent."""
        self._queue.close()
        self._driver.call_if_open(self._cancel)

    def __del__(self) -> None:
        is_initialized = hasattr(self, "next_entry")  # The constructor may have failed.
        if is_initialized and not self._queue.ended:
            self._driver.call_from_finalizer(self._cancel)


# --- updates --------------------------------------------------------------------------------------------------------


class _Batch:
    """One batch of an update stream, and the sink of its request. ``size`` is in bytes.

    The session may *split* the batch into one request per update; see `BatchUpdateRequest`. Each of those requests then
    reports to `on_part_done`.
    """

    __slots__ = ("_own_ids", "_pending_count", "_pipeline", "_requests", "count", "error", "indexes", "is_done", "size")

    def __init__(self, pipeline: _Pipeline, request: Request, own_ids: Sequence[bytes | None], size: int) -> None:
        self._own_ids = own_ids
        self.count = len(own_ids)
        self.size = size
        #: Whether all updates have finished, or, after a failure, all updates before the failed one.
        self.is_done = False
        #: The log indexes of those updates, in order.
        self.indexes: Any = ()
        #: The error of the first update that failed.
        self.error: BaseException | None = None
        self._pipeline = pipeline
        self._requests: Sequence[Request] = (request,)
        # After a split: the number of items in `indexes` that are still `_NO_INDEX`.
        self._pending_count = 0

    def split(self, requests: Sequence[Request], /) -> Sequence[Request]:
        self._requests = requests
        self._pending_count = len(requests)
        self.indexes = [_NO_INDEX] * len(requests)
        for position, request in enumerate(requests):
            request.sink = _SplitSink(self, position)
        return requests

    def set_result(self, result: Any, /) -> None:
        (request,) = self._requests
        self.indexes = result if request.is_batch else [result]
        self._pipeline.on_batch_outcome(self)

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = copy_for_call(exception, self._own_ids[0])
        self._pipeline.on_batch_outcome(self)

    def on_part_done(self, position: int, outcome: int | BaseException) -> None:
        """Record the outcome of one update of a batch that was split."""
        if position >= len(self.indexes):
            return  # An earlier update has failed, but a closing session still reports later updates.
        if isinstance(outcome, int):
            self.indexes[position] = outcome
            self._pending_count -= 1
        else:
            # The stream ends at this update. Cancel the later updates, and wait only for the earlier ones.
            self.error = copy_for_call(outcome, self._own_ids[position])
            self.cancel(position + 1)
            del self.indexes[position:]
            self._pending_count = self.indexes.count(_NO_INDEX)
        # A failure is reported at once, even if the batch is not done, so that the pipeline stops sending.
        has_just_failed = not isinstance(outcome, int)
        is_done = self._pending_count == 0
        if has_just_failed or is_done:
            self._pipeline.on_batch_outcome(self, is_done=is_done)

    def cancel(self, position: int = 0) -> None:
        """Cancel the requests from ``position`` on."""
        for request in self._requests[position:]:
            self._pipeline.session.cancel(request)


class _SplitSink:
    """The sink of one update of a batch that was split."""

    __slots__ = ("_batch", "_position")

    def __init__(self, batch: _Batch, position: int) -> None:
        self._batch = batch
        self._position = position

    def set_result(self, result: int, /) -> None:
        self._batch.on_part_done(self._position, result)

    def set_exception(self, exception: BaseException, /) -> None:
        self._batch.on_part_done(self._position, exception)


class _Pipeline(UpdateQueue):
    """The in-flight updates of a stream. Once an update fails, no later update is sent.

    The pipeline runs in the driver's thread. It is separate from `UpdatesStream`, so that pending requests hold no
    reference to the stream. A stream that the consumer drops can then be garbage-collected, which closes it.
    """

    def __init__(self, driver: Driver, session: ClientSession, limit: InFlightLimit, in_flight: int) -> None:
        # Keep several batches in flight, so that the client and the leader work in parallel.
        super().__init__(driver, count_max=max(1, in_flight // _PIPELINE_DEPTH))
        self.session = session
        #: Wakes the consumer when a batch is done.
        self.signal = driver.new_signal()
        #: Batches in stream order. The consumer removes finished batches.
        self.batches: deque[_Batch] = deque()
        #: Whether sending has stopped, because an update failed or the stream was closed.
        self.is_stopped = False
        self._limit = limit

    def start(self, batch: Batch, now: float) -> None:
        own_ids, payloads, _, deadline = batch
        size = sum(map(len, payloads))
        if self.is_stopped:
            self._limit.release(size, len(payloads))
            return
        request = update_request(self.session.secret, own_ids, payloads)
        request.known_ids = set(own_ids)
        request.deadline = deadline
        request.sink = _Batch(self, request, own_ids, size)
        self.batches.append(request.sink)
        self.session.start(request, now)

    def on_batch_outcome(self, batch: _Batch, *, is_done: bool = True) -> None:
        """Record the outcome of a batch. If it has failed, cancel all later batches."""
        if batch.error is not None:
            self._cancel_after(batch)
        if is_done and not batch.is_done:
            self._limit.release(batch.size, batch.count)
            batch.is_done = True
            self.signal.set()

    def finish(self, _now: float) -> None:
        """Cancel all in-flight updates, and stop sending."""
        self._cancel_after(batch=None)

    def _cancel_after(self, batch: _Batch | None) -> None:
        """Stop sending, and cancel the batches after ``batch``. With None, cancel all batches."""
        self.is_stopped = True
        batches = list(self.batches)  # a copy, because the consumer may remove finished batches meanwhile
        start = batches.index(batch) + 1 if batch in batches else 0
        for later_batch in batches[start:]:
            if not later_batch.is_done:
                later_batch.is_done = True
                later_batch.cancel()
                self._limit.release(later_batch.size, later_batch.count)


#: Returned by `UpdateInput.next` if the next item is not available yet. Only an async iterable can cause this.
NOT_READY = object()


class UpdateInput:
    """Wraps the iterable that a caller passes to ``request_updates``. A subclass handles async iterables."""

    def __init__(self, items: Iterator[object]) -> None:
        self.ended = False
        self._items = items
        # The items from `put_back`.
        self._unused: list[object] = []

    def next(self, wake: Callable[[], None]) -> object:
        """Return the next item, or return NOT_READY and call ``wake`` later. Raises StopIteration at the end."""
        if self._unused:
            return self._unused.pop()
        if self.ended:
            raise StopIteration
        try:
            return self._next(wake)
        except StopIteration:
            self.ended = True
            raise

    def _next(self, wake: Callable[[], None]) -> object:
        return next(self._items)

    def put_back(self, item: object) -> None:
        """Push back an unused item, so that `next` returns it again."""
        self._unused.append(item)

    async def close(self) -> None:
        """Stop reading from the iterable."""
        self.ended = True


class UpdatesStream(Stream[int]):
    """An async iterator over the log indexes of updates, as returned by `ZmqRaftClient.request_updates`.

    Indexes are in the order of the updates. Nothing is sent until iteration starts. Only one task may read at a time,
    and a cancelled read loses nothing. If you may stop before the end, use ``async with`` or call `close`.
    """

    def __init__(
        self,
        driver: Driver,
        session: ClientSession,
        limit: InFlightLimit,
        source: UpdateInput,
        make_update: Callable[[bytes | None, object], Update],
        in_flight: int,
    ) -> None:
        self._driver = driver
        self._limit = limit
        self._source = source
        self._make_update = make_update
        self._in_flight = in_flight
        self._pipeline = _Pipeline(driver, session, limit, in_flight)
        # Number of updates in flight.
        self._count = 0
        # The indexes that are ready to be returned.
        self._indexes: Iterator[int] = iter(())
        # The error of a failed update. It is raised after the ready indexes have been returned.
        self._error: BaseException | None = None
        # An error from the caller's iterable, or about one of its items. It is raised after all earlier updates have
        # finished.
        self._source_error: BaseException | None = None
        self._started = False
        # Whether the iteration has reached its end or an error.
        self._ended = False
        # Whether `close` has been called.
        self._closed = False

    def next_index(self) -> int | None:
        """Return the next index if it is available without waiting, or None."""
        return next(self._indexes, None)

    async def __anext__(self) -> int:
        self._started = True
        batches = self._pipeline.batches
        while True:
            index = next(self._indexes, None)
            if index is not None:
                return index
            if self._ended:
                raise StopAsyncIteration
            if self._error is None:
                await self._fill()
            if self._closed:
                raise ClosedError("the stream is closed")
            if self._error is not None:
                await self._finish()
                raise self._error
            if batches and batches[0].is_done:
                batch = batches.popleft()
                self._count -= batch.count
                self._indexes = iter(batch.indexes)
                self._error = batch.error
            elif self._count or not self._source.ended:
                # Wait for a batch to finish, or for the source to produce an item.
                await self._pipeline.signal.wait()
            else:
                await self._finish()
                if self._source_error is not None:
                    raise self._source_error

    async def close(self) -> None:
        """Close the stream and cancel the updates in flight, which may still be committed. Idempotent."""
        if not self._closed:
            self._closed = True
            self._indexes = iter(())
            self._driver.call_if_open(self._pipeline.finish)
            self._pipeline.signal.set()
            await self._source.close()

    async def _fill(self) -> None:
        """Send available updates until ``in_flight`` updates are pending."""
        pipeline = self._pipeline
        source = self._source
        while self._count < self._in_flight and not pipeline.is_stopped and not self._closed:
            request_id = None
            try:
                item = source.next(pipeline.signal.set)
                if item is NOT_READY:
                    return
                request_id, payload = item if isinstance(item, tuple) and len(item) == 2 else (None, item)
                update = self._make_update(request_id, payload)
                _, data, _, _ = update
                if not self._limit.take(len(data)):
                    await self._acquire_capacity(update, item)
                pipeline.put(update)
            except StopIteration:
                return
            except Exception as error:
                attach_request_id(error, request_id)
                # Keep the error for later, because the indexes of the earlier updates must be returned first.
                source.ended = True
                self._source_error = error
                return
            self._count += 1

    async def _acquire_capacity(self, update: Update, item: object) -> None:
        """Wait for capacity for an update. ``item`` is the source's item from which the update was made."""
        _, data, deadline, _ = update
        try:
            await self._limit.acquire(len(data), deadline)
        except BaseException as error:
            if not isinstance(error, Exception):  # The read was cancelled, so keep the item for the next read.
                self._source.put_back(item)
            raise

    async def _finish(self) -> None:
        if not self._ended:
            self._ended = True
            self._driver.call_if_open(self._pipeline.finish)
            await self._source.close()

    def __del__(self) -> None:
        if not hasattr(self, "_closed"):
            return  # The constructor has failed.
        if not self._started:
            _log.warning("request_updates() has submitted nothing, because its result was never iterated; loop over it")
        if not (self._ended or self._closed):
            self._driver.call_from_finalizer(self._pipeline.finish)
