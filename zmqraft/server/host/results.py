"""The results of a state machine: their validation, and a cache from which any peer can answer a retry."""

from __future__ import annotations

import threading
import zlib
from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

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


class _Batch(NamedTuple):
    """The results of consecutive entries."""

    first_index: int
    last_index: int
    #: None if each result is None.
    results: Sequence[Result] | None
    #: The approximate bytes of memory.
    size: int


class ResultCache:
    """The results of the most recently applied entries. Only one thread may add them, but any may read them."""

    def __init__(self, size_max: int = CACHE_SIZE_MAX) -> None:
        self._size_max = size_max
        self._lock = threading.Lock()
        self._batches: list[_Batch] = []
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
        batches = self._batches
        with self._lock:
            if batches and batches[-1].last_index + 1 != first_index:
                self._gapless_from = first_index
            if results is None and batches:
                # Adjacent batches without results are merged, so they take no further memory.
                previous = batches[-1]
                if previous.results is None and previous.last_index + 1 == first_index:
                    batches[-1] = _Batch(previous.first_index, last_index, None, size)
                    return None
            if self._size + size > self._size_max:
                self._evict(size)
            batches.append(_Batch(first_index, last_index, results, size))
            self._size += size
            self.added_size += size
        return results

    def _evict(self, needed_size: int) -> None:
        """Drop the oldest batches. Free a sixteenth more than is needed, because each eviction moves the whole list."""
        target = self._size_max * 15 // 16 - needed_size
        count = 0
        while count < len(self._batches) and self._size > target:
            self._size -= self._batches[count].size
            count += 1
        del self._batches[:count]

    def indexes(self) -> range:
        """Return the indexes of the latest consecutive entries whose results are in the cache."""
        with self._lock:
            if not self._batches:
                return range(0)
            return range(max(self._batches[0].first_index, self._gapless_from), self._batches[-1].last_index + 1)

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
            batches = self._batches
            position = bisect_left(batches, first_index, key=attrgetter("last_index"))
            while position < len(batches) and index <= last_index:
                first, last, known, _ = batches[position]
                if first > last_index:
                    break
                start = max(first, index)
                stop = min(last, last_index) + 1
                results += [FORGOTTEN] * (start - index)
                if known is None:
                    results += [None] * (stop - start)
                else:
                    results += known[start - first : stop - first]
                index = stop
                position += 1
        results += [FORGOTTEN] * (last_index + 1 - index)
        return results


def _checked_batch(first_index: int, values: Sequence[Any]) -> tuple[list[Result], int]:
    """Return the results for the values of consecutive entries, and their total size."""
    # A fast path without a Python loop: all values are bytes or None, and even their total size is within the limit.
    if VALUE_TYPES.issuperset(map(type, values)):
        size = sum(map(len, filter(None, values)))
        if size <= RESULT_SIZE_MAX:
            return [*values], size
    results = [checked(value, f"entry {index} was applied") for index, value in enumerate(values, first_index)]
    return results, sum(map(size_of, results))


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
