"""Merges published and fetched entries into one sequence without gaps or duplicates."""

from __future__ import annotations

from collections import deque

from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk


class Splicer:
    """A reorder buffer for entries. ``position`` is the index of the last entry or complete snapshot returned.

    Published entries beyond a gap are buffered, up to ``buffer_size_max`` bytes or one larger message. Further
    entries are dropped, because they can be fetched later.
    """

    def __init__(self, position: int, buffer_size_max: int, term: int | None = None) -> None:
        self.position = position
        #: The term of the entry at ``position``, if known.
        self.term = term
        #: The highest index that any peer is known to have applied.
        self.known_index = position
        #: Published batches after ``position``, sorted by index, possibly with gaps.
        self._buffered: deque[EntryBatch] = deque()
        self._buffered_size = 0
        self._buffer_size_max = buffer_size_max

    @property
    def behind(self) -> bool:
        """Whether any applied entries have not been returned yet."""
        return self.position < self.known_index

    @property
    def gap(self) -> bool:
        """Whether entries must be fetched before any more can be returned."""
        return self.behind and not (self._buffered and self._buffered[0].first_index <= self.position + 1)

    @property
    def gap_end(self) -> int | None:
        """The last index before the buffered entries, or None if the buffer is empty."""
        return self._buffered[0].first_index - 1 if self._buffered else None

    def observe_index(self, index: int) -> None:
        """Record that a peer has applied the entry at ``index``."""
        self.known_index = max(self.known_index, index)

    def add_published(self, batch: EntryBatch) -> None:
        """Buffer published entries until `take` returns them."""
        self.observe_index(batch.last_index)
        # The last index that is already buffered or returned, or the one before the batch if there is a gap.
        end = self._buffered[-1].last_index if self._buffered else max(batch.first_index - 1, self.position)
        unseen = batch.slice(end + 1, batch.last_index)
        if unseen and (not self._buffered or self._buffered_size + unseen.size <= self._buffer_size_max):
            self._buffered.append(unseen)
            self._buffered_size += unseen.size

    def take(self) -> EntryBatch | None:
        """Return the next buffered entries, or None if there are none or a gap precedes them."""
        while self._buffered and self._buffered[0].first_index <= self.position + 1:
            batch = self._buffered.popleft()
            self._buffered_size -= batch.size
            unseen = batch.slice(self.position + 1, batch.last_index)
            if unseen:
                self._advance(unseen)
                return unseen
        return None

    def add_fetched(self, item: EntriesItem) -> EntriesItem | None:
        """Return the new part of a fetched item, or None. Fetched items come in order, starting at the position."""
        if isinstance(item, SnapshotChunk):
            if item.index <= self.position:
                return None
            if item.is_last:
                self.position = item.index
                self.term = item.term
            self.observe_index(item.index)
            return item
        unseen = item.slice(self.position + 1, item.last_index)
        if not unseen or unseen.first_index != self.position + 1:
            return None
        self._advance(unseen)
        self.observe_index(unseen.last_index)
        return unseen

    def _advance(self, batch: EntryBatch) -> None:
        self.position = batch.last_index
        self.term = batch.term(len(batch) - 1)
