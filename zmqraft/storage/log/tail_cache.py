"""An in-memory cache of the newest entries, so that replicating and applying them needs no disk reads.

The cache always mirrors a contiguous suffix of the log: every append and truncation updates it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import attrgetter
from typing import Final

from zmqraft.protocol import EntryBatch

#: Default cache size in bytes, enough for a few hundred AppendEntries messages. Followers that lag further are served
#: from the files.
TAIL_CACHE_SIZE_MAX: Final = 8 << 20
#: Approximate memory overhead per batch and per entry, in bytes.
_BATCH_OVERHEAD: Final = 400
_ENTRY_OVERHEAD: Final = 8
#: The maximum number of batches that `TailCache.suffix` returns.
_SUFFIX_COUNT_MAX: Final = 64
_FIRST_INDEX: Final = attrgetter("first_index")


class TailCache:
    """The last batches of a log. ``size`` is their approximate memory usage in bytes."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        # Contiguous, non-empty batches.
        self._batches: deque[EntryBatch] = deque()
        self.size = 0

    def append(self, batch: EntryBatch) -> None:
        """Append entries, evicting the oldest batches if the cache exceeds its limit."""
        self._batches.append(batch)
        self.size += _cost(batch)
        while self.size > self._size_max:
            self.size -= _cost(self._batches.popleft())

    def truncate_after(self, index: int) -> None:
        """Drop the entries above ``index``."""
        batches = self._batches
        while batches and batches[-1].last_index > index:
            batch = batches.pop()
            self.size -= _cost(batch)
            if batch.first_index <= index:
                self.append(batch.slice(batch.first_index, index))

    def suffix(self, first: int, size_max: int) -> list[EntryBatch] | None:
        """Return all entries from ``first`` on, for the commit loop (the leader's fast path for writes).

        Returns:
            The batches in order. None if some of the entries were evicted, or if they exceed ``size_max`` bytes or
            `_SUFFIX_COUNT_MAX` batches.
        """
        batches = self._batches
        if not batches:
            return None
        # While a follower lags, the commit loop calls this before every iteration. So refuse in constant time.
        count_max = min(len(batches), _SUFFIX_COUNT_MAX)
        if first < batches[-count_max].first_index:
            return None
        found = []
        for batch in reversed(batches):
            part = batch
            if batch.first_index < first:
                part = batch.slice(first, batch.last_index)
            found.append(part)
            size_max -= part.size
            if size_max < 0:
                return None
            if batch.first_index <= first:
                break
        return found[::-1]

    def read(self, first: int, last: int, size_max: int) -> EntryBatch | None:
        """Read the entries from ``first`` to ``last``. ``first`` must not be after the last cached entry.

        Returns:
            At least one entry and as many as fit in ``size_max`` bytes, or None if ``first`` was evicted. To avoid a
            copy, the result may stop at a batch boundary once it fills half of ``size_max``.
        """
        batches = self._batches
        if not batches or first < batches[0].first_index:
            return None
        position = len(batches) - 1
        if first < batches[position].first_index:
            position = bisect_right(batches, first, key=_FIRST_INDEX) - 1
        part = batches[position].slice(first, last).prefix_of_size(size_max)
        is_at_size_limit = part.last_index < min(last, batches[position].last_index)
        if is_at_size_limit or 2 * part.size >= size_max:
            return part
        parts = [part]
        size = part.size
        # Access the batches by position, because an iterator would have to walk the deque from its start.
        for next_position in range(position + 1, len(batches)):
            batch = batches[next_position]
            if batch.first_index > last:
                break
            candidate = batch.slice(batch.first_index, last)
            count = candidate.count_within(size_max - size)
            if not count:
                break
            parts.append(candidate.slice(candidate.first_index, candidate.first_index + count - 1))
            size += parts[-1].size
            if count < len(candidate):
                break
        return EntryBatch.join(parts)


def _cost(batch: EntryBatch) -> int:
    """Return the approximate memory usage of a batch, in bytes."""
    return batch.size + len(batch) * _ENTRY_OVERHEAD + _BATCH_OVERHEAD
