"""Keeps the newest entries in memory, so that replicating and applying them never has to read a file.

The cache always mirrors the tail of the log, without a gap: every change of the log also changes the cache.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import attrgetter
from typing import Final

from zmqraft.protocol import EntryBatch

#: Enough for some hundred messages to a follower. Followers that are further behind get their entries from the files.
TAIL_CACHE_SIZE_MAX: Final = 8 << 20
#: Roughly how many bytes of memory a batch and an entry use in addition to the entry's bytes.
_BATCH_OVERHEAD: Final = 400
_ENTRY_OVERHEAD: Final = 8
_FIRST_INDEX: Final = attrgetter("first_index")


class TailCache:
    """The last batches of a log. `size` is roughly the memory that they use, in bytes."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        # Each batch follows the one before, and none is empty.
        self._batches: deque[EntryBatch] = deque()
        self.size = 0

    def append(self, batch: EntryBatch) -> None:
        """Add entries that follow the cached ones. Drop the oldest ones if the cache becomes too large."""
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

    def read(self, first: int, last: int, size_max: int) -> EntryBatch | None:
        """Return entries from ``first`` to ``last`` at most, or None if ``first`` is no longer cached.

        ``first`` must not be above the last entry. Returns as many entries as fit in ``size_max`` bytes, but at least
        one. It may return fewer if they already fill half of that, to avoid copying another batch.
        """
        batches = self._batches
        if not batches or first < batches[0].first_index:
            return None
        position = len(batches) - 1
        if first < batches[position].first_index:
            position = bisect_right(batches, first, key=_FIRST_INDEX) - 1
        part = batches[position].slice(first, last).prefix_of_size(size_max)
        if part.last_index < min(last, batches[position].last_index) or 2 * part.size >= size_max:
            return part
        parts = [part]
        size = part.size
        # Not with an iterator: that would walk through the deque from its beginning.
        for behind in range(position + 1, len(batches)):
            batch = batches[behind]
            if batch.first_index > last:
                break
            wanted = batch.slice(batch.first_index, last)
            count = wanted.count_within(size_max - size)
            if not count:
                break
            parts.append(wanted.slice(wanted.first_index, wanted.first_index + count - 1))
            size += parts[-1].size
            if count < len(wanted):
                break
        return EntryBatch.join(parts)


def _cost(batch: EntryBatch) -> int:
    return batch.size + len(batch) * _ENTRY_OVERHEAD + _BATCH_OVERHEAD
