"""Lets blocking and asyncio clients share everything but the waiting.

Code that has to wait is written once, as coroutines that wait for a `Signal`. Asyncio clients await them. The signals
of a blocking client block its thread instead of suspending the coroutine, so `run` can run it like a function.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Generic, TypeVar, cast

from zmqraft.client.io.driver import Driver
from zmqraft.client.session.subscription import Feed
from zmqraft.errors import ClosedError, RequestTimeoutError

_T = TypeVar("_T")


def run(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine of a blocking client. It blocks the thread and never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(_T, end.value)
    raise AssertionError("a coroutine of a blocking client has suspended")


def next_item(reading: Coroutine[Any, Any, _T]) -> _T:
    """Return the next item of an iteration, or raise StopIteration."""
    try:
        return run(reading)
    except StopAsyncIteration:
        raise StopIteration from None


def iterate(read: Callable[[], Coroutine[Any, Any, _T]]) -> Iterator[_T]:
    """Yield items until ``read`` raises StopAsyncIteration."""
    while True:
        try:
            item = run(read())
        except StopAsyncIteration:
            return
        yield item


class _Place:
    """An update that waits for room."""

    def __init__(self, driver: Driver, size: int) -> None:
        self.size = size
        self.signal = driver.new_signal()
        self.is_admitted = False


class InFlightLimit:
    """Limits the updates in flight. Further ones wait, first come, first served. Thread-safe.

    A single update is always admitted, however large it is. Otherwise it would wait forever.
    """

    def __init__(self, driver: Driver, count_max: int, size_max: int) -> None:
        """``size_max`` is in bytes."""
        #: The updates in flight, and their size.
        self.count = 0
        self.size = 0
        self._driver = driver
        self._count_max = count_max
        self._size_max = size_max
        self._closed = False
        self._waiting: deque[_Place] = deque()
        # Not a Condition: KeyboardInterrupt can strike between acquiring one and entering its block.
        self._lock = threading.Lock()

    def take(self, size: int) -> bool:
        """Count an update of ``size`` bytes if there is room for it. Return False if not. Raises ClosedError."""
        with self._lock:
            self._check_open()
            if (self._waiting or not self._has_capacity(size)) and self._driver.can_wait():
                return False
            self.count += 1
            self.size += size
            return True

    async def acquire(self, size: int, deadline: float) -> None:
        """Wait until there is room for an update of ``size`` bytes, and count it.

        Raises RequestTimeoutError if there is no room before ``deadline``, and ClosedError after `close`.
        """
        if self.take(size):
            return
        place = _Place(self._driver, size)
        with self._lock:
            self._waiting.append(place)
            self._admit()
        try:
            while not place.is_admitted:
                self._check_open()
                if not await place.signal.wait(deadline) and not place.is_admitted:
                    raise RequestTimeoutError(
                        f"the update was not sent: {self.count} updates with {self.size} bytes were in flight until its"
                        " deadline"
                    )
        except BaseException:
            self._leave(place)
            raise

    def release(self, size: int, count: int = 1) -> None:
        """Make room after ``count`` updates have ended, which had ``size`` bytes together."""
        with self._lock:
            self.count -= count
            self.size -= size
            self._admit()

    def close(self) -> None:
        """Let all waiting updates fail with ClosedError."""
        with self._lock:
            self._closed = True
            for place in self._waiting:
                place.signal.set()

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedError("the client is closed")

    def _has_capacity(self, size: int) -> bool:
        return self.count == 0 or (self.count < self._count_max and self.size + size <= self._size_max)

    def _add(self, size: int) -> None:
        self.count += 1
        self.size += size

    def _admit(self) -> None:
        while self._waiting and self._has_capacity(self._waiting[0].size):
            place = self._waiting.popleft()
            self._add(place.size)
            place.is_admitted = True
            place.signal.set()

    def _leave(self, place: _Place) -> None:
        with self._lock:
            if not place.is_admitted:
                self._waiting.remove(place)
                self._admit()
                return
        self.release(place.size)


class ItemQueue(Generic[_T]):
    """Hands the items of a stream to its only consumer. The session uses it as a sink.

    An item is removed only when the consumer really gets it, so a cancelled read loses nothing.
    """

    def __init__(self, driver: Driver) -> None:
        #: Whether nothing more will come.
        self.ended = False
        self._driver = driver
        self._signal = driver.new_signal()
        self._items: deque[_T] = deque()
        self._error: BaseException | None = None

    def put(self, item: _T, /) -> None:
        """Add an item."""
        if not self.ended:
            self._items.append(item)
            self._signal.set()

    def set_result(self, result: None, /) -> None:
        """End the queue."""
        self.ended = True
        self._signal.set()

    def set_exception(self, exception: BaseException, /) -> None:
        """End the queue with an error."""
        if not self.ended:
            self._error = exception
            self.set_result(None)

    def close(self) -> None:
        """Drop all items that were not read. Reading raises ClosedError from now on."""
        self._error = ClosedError("the stream is closed")
        self.set_result(None)
        self._items.clear()

    async def get(self, timeout: float | None = None) -> _T:
        """Return the next item. Raises StopAsyncIteration at the end, or the error that ended the queue.

        Raises RequestTimeoutError after ``timeout``.
        """
        deadline = math.inf if timeout is None else self._driver.now() + timeout
        while True:
            ended = self.ended  # before looking for items, since the last one may arrive in between
            if self._items:
                item = self._items.popleft()
                self._taken(item)
                return item
            if ended:
                raise self._error or StopAsyncIteration
            if not await self._signal.wait(deadline) and not self._items:
                raise RequestTimeoutError(f"nothing arrived within {timeout} s")

    def _taken(self, item: _T) -> None:
        """Called when the consumer gets an item."""


class FeedQueue(ItemQueue[_T]):
    """The items of a feed, which must not run ahead of its consumer."""

    def __init__(self, driver: Driver, size_of: Callable[[_T], int], buffer_size_max: int) -> None:
        """``buffer_size_max`` is the feed's limit, in bytes."""
        super().__init__(driver)
        self.feed: Feed | None = None
        self._size_of = size_of
        # The feed is told after a quarter of its limit, before it has to wait, but not about every single item.
        self._report_size = max(buffer_size_max // 4, 1)
        self._taken_size = 0

    def _taken(self, item: _T) -> None:
        self._taken_size += self._size_of(item)
        if self._taken_size >= self._report_size and self.feed is not None:
            size, self._taken_size = self._taken_size, 0
            self._driver.call_if_open(partial(self.feed.consumed, size))
