"""Waiting primitives shared by the blocking and asyncio clients.

Code that waits is written once, as coroutines that wait on a `Signal`. Asyncio clients await them. The signals of a
blocking client block the thread instead of suspending the coroutine, so `run` can call it like a function.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Generic, TypeVar, cast

from zmqraft.client.io.driver import Driver
from zmqraft.errors import ClosedError, RequestTimeoutError

_T = TypeVar("_T")


def run(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine of a blocking client, which never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(_T, end.value)
    raise AssertionError("a coroutine of a blocking client has suspended")


def next_item(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Return the next item of an iteration, or raise StopIteration."""
    try:
        return run(coroutine)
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


class _BlockedUpdate:
    """An update that is waiting for capacity."""

    def __init__(self, driver: Driver, size: int) -> None:
        self.size = size
        self.signal = driver.new_signal()
        self.is_admitted = False


class InFlightLimit:
    """Limits the number and total bytes of updates in flight. Waiters are admitted in FIFO order. Thread-safe.

    An oversized update is admitted when nothing else is in flight. Otherwise it would wait forever.

    Callers and the driver keep separate totals, so that the driver needs no lock. A signal handler can interrupt a
    caller that holds one, and then wait for the driver.
    """

    def __init__(self, driver: Driver, count_max: int, size_max: int) -> None:
        self._driver = driver
        self._count_max = count_max
        self._size_max = size_max
        self._closed = False
        #: Returns whether the calling thread may exceed the limit, because it would wait for itself.
        self.is_exempt: Callable[[], bool] = lambda: False
        # Callers append to it, and the driver removes from it.
        self._waiting: deque[_BlockedUpdate] = deque()
        self._callers_lock = threading.RLock()
        self._taken_count = 0
        self._taken_size = 0
        self._released_count = 0
        self._released_size = 0

    @property
    def count(self) -> int:
        """The number of updates in flight."""
        return self._taken_count - self._released_count

    @property
    def size(self) -> int:
        """The total size of the updates in flight, in bytes."""
        return self._taken_size - self._released_size

    def take(self, size: int) -> bool:
        """Try to reserve capacity for an update of ``size`` bytes, and return whether it worked. Raises ClosedError."""
        self._check_open()
        if not self._driver.can_wait():
            self._reserve(size)
            return True
        with self._callers_lock:
            if (self._waiting or not self._has_capacity(size)) and not self.is_exempt():
                return False
            self._taken_count += 1
            self._taken_size += size
            return True

    async def acquire(self, size: int, deadline: float) -> None:
        """Wait for capacity for an update of ``size`` bytes, and reserve it.

        Raises:
            RequestTimeoutError: No capacity became available before ``deadline``.
            ClosedError: The limit was closed.
        """
        if self.take(size):
            return
        waiter = _BlockedUpdate(self._driver, size)
        try:
            self._waiting.append(waiter)
            self._driver.call(lambda _: self._admit())
            while not waiter.is_admitted:
                self._check_open()
                if not await waiter.signal.wait(deadline) and not waiter.is_admitted:
                    raise RequestTimeoutError(
                        f"the update was not sent: timed out with {self.count} updates ({self.size} bytes) in flight"
                    )
        except BaseException:
            self._driver.call_if_open(lambda _: self._abandon(waiter))
            raise

    def close(self) -> None:
        """Fail all waiters with ClosedError."""
        self._closed = True
        for waiter in self._waiting.copy():
            waiter.signal.set()

    def _check_open(self) -> None:
        if self._closed:
            raise ClosedError("the client is closed")

    def _has_capacity(self, size: int) -> bool:
        count = self._taken_count - self._released_count
        if count == 0:
            return True
        return count < self._count_max and self._taken_size - self._released_size + size <= self._size_max

    # --- in the driver's thread -------------------------------------------------------------------------------------

    def release(self, size: int, count: int = 1) -> None:
        """Release the capacity of ``count`` finished updates with a total of ``size`` bytes."""
        self._released_count += count
        self._released_size += size
        self._admit()

    def _reserve(self, size: int) -> None:
        # Only callers may change the totals of what was taken, so the driver counts this as a negative release.
        self._released_count -= 1
        self._released_size -= size

    def _admit(self) -> None:
        while self._waiting and not self._closed and self._has_capacity(self._waiting[0].size):
            self._reserve(self._waiting[0].size)
            waiter = self._waiting.popleft()
            waiter.is_admitted = True
            waiter.signal.set()

    def _abandon(self, waiter: _BlockedUpdate) -> None:
        if waiter.is_admitted:
            self.release(waiter.size)
            return
        # Search a copy, because callers may append meanwhile.
        waiting = self._waiting.copy()
        if waiter in waiting:
            del self._waiting[waiting.index(waiter)]
            self._admit()


class ItemQueue(Generic[_T]):
    """A single-consumer queue that serves as the sink of a stream.

    An item is removed only when it is returned, so a cancelled read loses nothing.
    """

    def __init__(self, driver: Driver) -> None:
        #: Whether the producer has finished.
        self.ended = False
        #: Called with each item that is read, so that the producer can fetch more.
        self.on_consume: Callable[[_T], object] = lambda _: None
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
        """Discard unread items. Subsequent reads raise ClosedError."""
        self._error = ClosedError("the stream is closed")
        self.set_result(None)
        self._items.clear()

    async def get(self, timeout: float | None = None) -> _T:
        """Return the next item. Once the queue is drained, raise the error that ended it, if any.

        Raises:
            StopAsyncIteration: The queue has ended without an error.
            RequestTimeoutError: No item arrived within ``timeout`` seconds.
        """
        deadline = math.inf if timeout is None else self._driver.now() + timeout
        while True:
            ended = self.ended  # read this first, because the last item may arrive between the two checks
            if self._items:
                item = self._items.popleft()
                self.on_consume(item)
                return item
            if ended:
                raise self._error or StopAsyncIteration
            if not await self._signal.wait(deadline) and not self._items:
                raise RequestTimeoutError(f"nothing arrived within {timeout} s")
