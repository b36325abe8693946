"""The streams of clients: the entries of the log, and the indexes of many updates.

`EntriesStream` and `UpdatesStream` are those of `zmqraft.asyncio`. The blocking ones in `zmqraft.client.clients` run
them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Generic, TypeVar

from zmqraft.client.io.driver import Driver
from zmqraft.client.io.updates import Update, UpdateQueue
from zmqraft.client.io.waiting import InFlightLimit, ItemQueue
from zmqraft.client.session.entries_request import EntriesRequest
from zmqraft.client.session.requests import Request, UpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk

#: A stream of updates sends about so many messages before it waits for the first reply.
_MESSAGES = 4

_T = TypeVar("_T")
_Stream = TypeVar("_Stream", bound="Stream[Any]")


async def iterate(read: Callable[[], Awaitable[_T]]) -> AsyncIterator[_T]:
    """Yield what ``read`` returns, until it raises StopAsyncIteration."""
    while True:
        try:
            item = await read()
        except StopAsyncIteration:
            return
        yield item


class Stream(ABC, Generic[_T]):
    """An async iterator that closes itself at the end of an ``async with`` block."""

    def __aiter__(self: _Stream) -> _Stream:
        return self

    @abstractmethod
    async def __anext__(self) -> _T:
        """Return the next item."""

    @abstractmethod
    async def close(self) -> None:
        """End the stream, and what is under way for it. May be called twice."""

    async def __aenter__(self: _Stream) -> _Stream:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


# --- entries --------------------------------------------------------------------------------------------------------


class EntryReader:
    """Reads the items of a queue as single entries or as batches. The two can be mixed."""

    def __init__(self, queue: ItemQueue[EntriesItem], last_index: int) -> None:
        #: The index of the last entry that was returned, or of a snapshot whose last chunk was returned.
        self.last_index = last_index
        self._queue = queue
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

    async def entry(self, timeout: float | None = None) -> LogEntry | SnapshotChunk:
        """Return the next entry or chunk. For the errors, see `ItemQueue.get`."""
        while (entry := self.next_entry()) is None:
            if (chunk := await self._next_item(timeout)) is not None:
                return chunk
        return entry

    async def batch(self, timeout: float | None = None) -> EntryBatch | SnapshotChunk:
        """Return the rest of the current batch, or the next batch or chunk."""
        while self._position == len(self._batch):
            if (chunk := await self._next_item(timeout)) is not None:
                return chunk
        rest = self._batch.slice(self._batch.first_index + self._position, self._batch.last_index)
        self._position = len(self._batch)
        self.last_index = rest.last_index
        return rest

    async def _next_item(self, timeout: float | None) -> SnapshotChunk | None:
        """Continue with the next batch. If a chunk comes instead, return it."""
        item = await self._queue.get(timeout)
        if isinstance(item, SnapshotChunk):
            if item.is_last:
                self.last_index = item.index
            return item
        self._batch, self._position = item, 0
        return None


class _EntriesQueue(ItemQueue[EntriesItem]):
    """The sink of an `EntriesRequest`, which acknowledges an item when it was read."""

    def __init__(self, driver: Driver, session: ClientSession, request: EntriesRequest) -> None:
        super().__init__(driver)
        self._consumed = partial(request.consumed, session)

    def _taken(self, item: EntriesItem) -> None:
        self._driver.call_if_open(self._consumed)


class EntriesStream(Stream["LogEntry | SnapshotChunk"]):
    """An async iterator over log entries, and the chunks of a snapshot if one has to come first.

    It works like `zmqraft.client.EntriesStream`, with the same order and the same errors, for one reader at a time. You
    can cancel a read without losing anything. Close a stream that you do not read to its end, using ``async with`` or
    `close`.
    """

    def __init__(self, driver: Driver, session: ClientSession, request: EntriesRequest) -> None:
        """Start the request. Raises ClosedError."""
        self._driver = driver
        self._cancel = partial(_cancel, session, request)
        self._queue = request.sink = _EntriesQueue(driver, session, request)
        self._reader = EntryReader(self._queue, request.flow.previous_index)
        #: Returns the next entry of the current batch without waiting, or None.
        self.next_entry = self._reader.next_entry
        driver.call(partial(session.start, request))

    @property
    def last_index(self) -> int:
        """The index of the last entry that was returned, or of a snapshot whose last chunk was returned."""
        return self._reader.last_index

    async def __anext__(self) -> LogEntry | SnapshotChunk:
        return await self._reader.entry()

    async def next_batch(self) -> EntryBatch | SnapshotChunk:
        """Return the next entries that arrived together, or a chunk. Raises StopAsyncIteration at the end."""
        return await self._reader.batch()

    def batches(self) -> AsyncIterator[EntryBatch | SnapshotChunk]:
        """Iterate over batches of entries, and chunks, as they arrive. You may mix this with iterating over entries."""
        return iterate(self.next_batch)

    async def close(self) -> None:
        """End the stream at once, and tell the peer to stop. May be called twice."""
        self._queue.close()
        self._driver.call_if_open(self._cancel)

    def __del__(self) -> None:
        if hasattr(self, "next_entry") and not self._queue.ended:
            self._driver.call_from_collector(self._cancel)


def _cancel(session: ClientSession, request: Request, _now: float) -> None:
    session.cancel(request)


# --- updates --------------------------------------------------------------------------------------------------------


class _Batch:
    """Updates of a stream that were sent together, and the sink of their request."""

    __slots__ = ("_left", "_pipeline", "_requests", "count", "error", "indexes", "is_done", "size")

    def __init__(self, pipeline: _Pipeline, count: int, size: int) -> None:
        """``size`` is in bytes."""
        self.count = count
        self.size = size
        #: Whether all updates have ended, or those before the first that has failed. They have these indexes.
        self.is_done = False
        self.indexes: Any = ()
        #: Why an update has failed for good.
        self.error: BaseException | None = None
        self._pipeline = pipeline
        self._requests: Sequence[Request] = ()
        # How many updates have no index yet.
        self._left = 0

    def begin(self, request: Request, /) -> None:
        self._requests = (request,)

    def split(self, requests: Sequence[UpdateRequest], /) -> Sequence[UpdateRequest]:
        self._requests = requests
        self._left = len(requests)
        self.indexes = [0] * len(requests)
        for position, request in enumerate(requests):
            request.sink = _Part(self, position)
        return requests

    def set_result(self, result: int, /) -> None:
        self.indexes = range(result - self.count + 1, result + 1)
        self._pipeline.ended(self)

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = exception
        self._pipeline.ended(self)

    def part_ended(self, position: int, outcome: int | BaseException) -> None:
        """Record the outcome of an update that was sent by itself."""
        if position >= len(self.indexes):
            return  # An earlier one has failed. A session that is being closed reports to this one, too.
        if isinstance(outcome, int):
            self.indexes[position] = outcome
        else:
            self.error = outcome
            self.cancel(position + 1)
            del self.indexes[position:]
        self._left = self._left - 1 if isinstance(outcome, int) else self.indexes.count(0)
        if self.error is outcome or not self._left:
            self._pipeline.ended(self, is_done=not self._left)

    def cancel(self, position: int = 0) -> None:
        """Cancel the requests from a position on."""
        for request in self._requests[position:]:
            self._pipeline.session.cancel(request)


class _Part:
    """The sink of an update that was sent by itself."""

    __slots__ = ("_batch", "_position")

    def __init__(self, batch: _Batch, position: int) -> None:
        self._batch = batch
        self._position = position

    def set_result(self, result: int, /) -> None:
        self._batch.part_ended(self._position, result)

    def set_exception(self, exception: BaseException, /) -> None:
        self._batch.part_ended(self._position, exception)


class _Pipeline(UpdateQueue):
    """The updates of a stream that are under way. After one has failed for good, no later one is sent.

    Runs where the session does. The requests refer to this object and not to the stream, so a stream that the caller
    drops is garbage collected and ends.
    """

    def __init__(self, driver: Driver, session: ClientSession, limit: InFlightLimit, in_flight: int) -> None:
        # Several messages are under way at any time, so that nobody waits for anybody.
        super().__init__(driver, session, max(1, in_flight // _MESSAGES))
        self.session = session
        #: Wakes the consumer when updates have ended.
        self.signal = driver.new_signal()
        #: What was sent, in the order of the stream. The consumer removes what is done.
        self.batches: deque[_Batch] = deque()
        #: Whether an update has failed for good, or the stream has ended, so that nothing more is sent.
        self.has_ended = False
        self._limit = limit

    def sink_for(self, updates: Sequence[Update]) -> _Batch | None:
        size = sum([len(data) for _, data, _, _ in updates])
        if self.has_ended:
            self._limit.release(size, len(updates))
            return None
        batch = _Batch(self, len(updates), size)
        self.batches.append(batch)
        return batch

    def ended(self, batch: _Batch, *, is_done: bool = True) -> None:
        """Note that updates have ended, and cancel the later ones if one has failed."""
        if batch.error is not None:
            self._cancel_after(batch)
        if is_done and not batch.is_done:
            self._limit.release(batch.size, batch.count)
            batch.is_done = True
            self.signal.set()

    def finish(self, _now: float) -> None:
        """Cancel everything that is under way, and start nothing more."""
        self._cancel_after(None)

    def _cancel_after(self, batch: _Batch | None) -> None:
        self.has_ended = True
        batches = list(self.batches)
        for later in batches[batches.index(batch) + 1 if batch in batches else 0 :]:
            if not later.is_done:
                later.is_done = True
                later.cancel()
                self._limit.release(later.size, later.count)


#: Returned by a source whose next item is not there yet.
NONE_YET = object()


class Source:
    """The items that a caller passes to ``request_updates``."""

    def __init__(self, items: Iterator[object]) -> None:
        self.ended = False
        self._items = items
        self._given_back: list[object] = []

    def next(self, wake: Callable[[], None]) -> object:
        """Return the next item, or NONE_YET and call ``wake`` later. Raises StopIteration at the end."""
        if self._given_back:
            return self._given_back.pop()
        if self.ended:
            raise StopIteration
        try:
            return self._next(wake)
        except StopIteration:
            self.ended = True
            raise

    def _next(self, wake: Callable[[], None]) -> object:
        return next(self._items)

    def give_back(self, item: object) -> None:
        """Return an item that was not used, so that `next` returns it again."""
        self._given_back.append(item)

    async def close(self) -> None:
        """Take no more items."""
        self.ended = True


class UpdatesStream(Stream[int]):
    """An async iterator over the indexes of updates, in the order of the updates. Returned by ``request_updates``.

    Nothing is sent before the first index is requested. A stream has one reader at a time. You can cancel a read
    without losing anything. Close a stream that you do not read to its end, using ``async with`` or `close`. That
    cancels the updates under way, which may or may not get into the log.
    """

    def __init__(
        self,
        driver: Driver,
        session: ClientSession,
        limit: InFlightLimit,
        source: Source,
        make: Callable[[object], Update],
        in_flight: int,
    ) -> None:
        """``make`` checks an item. ``in_flight`` is the number of updates under way, at least 1."""
        self._driver = driver
        self._limit = limit
        self._source = source
        self._make = make
        self._in_flight = in_flight
        self._pipeline = _Pipeline(driver, session, limit, in_flight)
        # The number of updates whose indexes are not known yet, and the indexes that are returned next.
        self._count = 0
        self._indexes: Iterator[int] = iter(())
        # What to raise after these indexes, and what the source has raised.
        self._error: BaseException | None = None
        self._source_error: BaseException | None = None
        self._ended = False
        self._closed = False

    def next_index(self) -> int | None:
        """Return the next index if it is already known, or None."""
        return next(self._indexes, None)

    async def __anext__(self) -> int:
        batches = self._pipeline.batches
        while (index := next(self._indexes, None)) is None and not self._ended:
            if self._error is None:
                await self._fill()
            if self._closed:
                raise ClosedError("the stream is closed")
            if self._error is None and batches and batches[0].is_done:
                batch = batches.popleft()
                self._count -= batch.count
                self._indexes, self._error = iter(batch.indexes), batch.error
            elif self._error is None and (self._count or not self._source.ended):
                await self._pipeline.signal.wait()
            else:
                await self._finish()
                if (error := self._error or self._source_error) is not None:
                    raise error
        if index is None:
            raise StopAsyncIteration
        return index

    async def close(self) -> None:
        """End the stream, and cancel the updates under way. May be called twice."""
        if not self._closed:
            self._closed = True
            self._indexes = iter(())
            self._driver.call_if_open(self._pipeline.finish)
            self._pipeline.signal.set()
            await self._source.close()

    async def _fill(self) -> None:
        """Start the updates that are available, until enough of them are under way."""
        pipeline, source = self._pipeline, self._source
        while self._count < self._in_flight and not pipeline.has_ended and not self._closed:
            try:
                item = source.next(pipeline.signal.set)
                if item is NONE_YET:
                    return
                update = self._make(item)
                if not self._limit.take(len(update[1])):
                    await self._wait_for_room(update, item)
                pipeline.put(update)
            except StopIteration:
                return
            except Exception as error:
                # Return the indexes of earlier updates first.
                source.ended = True
                self._source_error = error
                return
            self._count += 1

    async def _wait_for_room(self, update: Update, item: object) -> None:
        try:
            await self._limit.acquire(len(update[1]), update[2])
        except BaseException as error:
            if not isinstance(error, Exception):  # the read was cancelled
                self._source.give_back(item)
            raise

    async def _finish(self) -> None:
        if not self._ended:
            self._ended = True
            self._driver.call_if_open(self._pipeline.finish)
            await self._source.close()

    def __del__(self) -> None:
        if not getattr(self, "_ended", True) and not self._closed:
            self._driver.call_from_collector(self._pipeline.finish)
