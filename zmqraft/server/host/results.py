"""The results of a state machine: their validation, and a cache from which any peer can answer a retry."""

from __future__ import annotations

import threading
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from typing import Any, Final

from zmqraft.constants import RESULT_SIZE_MAX
from zmqraft.errors import CommandError, RequestError
from zmqraft.protocol.results import FORGOTTEN, VALUE_TYPES, Result, encode_for_digest, failure, size_of

#: A response takes no further results once it holds this many bytes of them.
REPLY_SIZE: Final = 4 * 1024 * 1024
#: The memory for recent results, in bytes.
CACHE_SIZE_MAX: Final = 32 * 1024 * 1024
#: The approximate bytes of memory that a result takes in addition to its content.
_RESULT_OVERHEAD: Final = 64
#: The approximate bytes of memory that a batch takes in addition to its results.
_BATCH_OVERHEAD: Final = 256


def checked(value: object, what: str) -> Result:
    """Return the result for a value from the state machine. An invalid value becomes a failure.

    ``what`` begins the message of that failure, as in "entry 7 was applied".
    """
    if isinstance(value, CommandError):
        return failure(CommandError, str(value))
    if value is None:
        return None
    if not isinstance(value, bytes):
        return failure(RequestError, f"{what}, but its result must be bytes or None, not {type(value).__name__}")
    if len(value) > RESULT_SIZE_MAX:
        return failure(RequestError, f"{what}, but its result has {len(value)} bytes; the limit is {RESULT_SIZE_MAX}")
    return bytes(value)


class ResultCache:
    """The results of the most recently applied entries. Only one thread may add them, but any may read them."""

    def __init__(self, size_max: int = CACHE_SIZE_MAX) -> None:
        self._size_max = size_max
        self._lock = threading.Lock()
        # Each of these columns has one item per batch of consecutive entries. With an object for each of 100,000
        # batches, a full garbage collection would take tens of milliseconds. The collector ignores tuples of bytes.
        self._first_indexes = array("q")
        self._last_indexes = array("q")
        # The approximate bytes of memory.
        self._sizes = array("q")
        # None if each result is None.
        self._results: list[tuple[Result, ...] | None] = []
        self._size = 0
        # The first entry after the latest gap, which a snapshot leaves.
        self._gapless_from = 0
        #: The approximate bytes of all results that were ever added.
        self.added_size = 0

    def add(self, first_index: int, last_index: int, values: Sequence[Any] | None) -> Sequence[Result] | None:
        """Store what the state machine has returned for some entries, and return it as results."""
        results = None
        size = _BATCH_OVERHEAD
        if values is not None:
            results, content_size = _checked_batch(first_index, values)
            size += content_size + _RESULT_OVERHEAD * len(results)
        with self._lock:
            if self._results:
                if self._last_indexes[-1] + 1 != first_index:
                    self._gapless_from = first_index
                elif results is None and self._results[-1] is None:
                    # Adjacent batches without results are merged, so they take no further memory.
                    self._last_indexes[-1] = last_index
                    return None
            if self._size + size > self._size_max:
                self._evict(size)
            self._first_indexes.append(first_index)
            self._last_indexes.append(last_index)
            self._sizes.append(size)
            self._results.append(results)
            self._size += size
            self.added_size += size
        return results

    def _evict(self, needed_size: int) -> None:
        """Drop the oldest batches. Free a sixteenth more than is needed, because each eviction moves the columns."""
        target = self._size_max * 15 // 16 - needed_size
        count = 0
        while count < len(self._sizes) and self._size > target:
            self._size -= self._sizes[count]
            count += 1
        for column in (self._first_indexes, self._last_indexes, self._sizes, self._results):
            del column[:count]

    def indexes(self) -> range:
        """Return the indexes of the latest consecutive entries whose results are in the cache."""
        with self._lock:
            if not self._results:
                return range(0)
            return range(max(self._first_indexes[0], self._gapless_from), self._last_indexes[-1] + 1)

    def checksum(self, first_index: int, last_index: int) -> int | None:
        """Return the checksum of the results of a range of applied entries, or None unless all are in `indexes`."""
        results = self.get(first_index, last_index)
        # This check comes second, because the applier thread can evict results at any time.
        cached = self.indexes()
        if first_index not in cached or last_index not in cached:
            return None
        return zlib.crc32(encode_for_digest(results))

    def get(self, first_index: int, last_index: int) -> list[Result]:
        """Return the results of a range of applied entries, with FORGOTTEN for each one that is not in the cache."""
        results: list[Result] = []
        index = first_index  # The first entry that is not in `results` yet.
        with self._lock:
            position = bisect_left(self._last_indexes, first_index)
            while position < len(self._results) and index <= last_index:
                first = self._first_indexes[position]
                known = self._results[position]
                if first > last_index:
                    break
                start = max(first, index)
                stop = min(self._last_indexes[position], last_index) + 1
                results += [FORGOTTEN] * (start - index)
                if known is None:
                    results += [None] * (stop - start)
                else:
                    results += known[start - first : stop - first]
                index = stop
                position += 1
        results += [FORGOTTEN] * (last_index + 1 - index)
        return results


def _checked_batch(first_index: int, values: Sequence[Any]) -> tuple[tuple[Result, ...], int]:
    """Return the results for the values of consecutive entries, and their total size."""
    # A fast path without a Python loop: all values are bytes or None, and even their total size is within the limit.
    if VALUE_TYPES.issuperset(map(type, values)):
        size = sum(map(len, filter(None, values)))
        if size <= RESULT_SIZE_MAX:
            return tuple(values), size
    results = [checked(value, f"entry {index} was applied") for index, value in enumerate(values, first_index)]
    return tuple(results), sum(map(size_of, results))


def fitting(results: list[Result]) -> list[Result]:
    """Return the first results, as many as fit into one response."""
    # A fast path without a Python loop, for the usual case that all of them fit.
    if sum(map(len, filter(None, results))) < REPLY_SIZE:  # type: ignore[arg-type]
        return results
    size = 0
    for count, result in enumerate(results, 1):
        size += size_of(result)
        if size >= REPLY_SIZE:
            return results[:count]
    return results
