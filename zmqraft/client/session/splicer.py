"""Merges a subscriber's two sources of entries into one sequence without gaps or duplicates.

*Published* entries come from the leader's broadcast, which can lose messages. *Fetched* entries come from the
RequestEntries streams with which the subscriber fills the gaps.
"""

from __future__ import annotations

from collections import deque

from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk


class Splicer:
    """A reorder buffer for entries. ``position`` is the index of the last entry or complete snapshot returned.

    Published entries are buffered until the entries before them have been returned. The buffer holds at most
    ``buffer_size_max`` bytes, or a single batch of any size. Entries that do not fit are dropped, because they can be
    fetched later.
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
        if self._buffered and self._buffered[0].first_index <= self.position + 1:
            return False
        return self.behind

    @property
    def gap_end(self) -> int | None:
        """The last index before the buffered entries, or None if the buffer is empty."""
        return self._buffered[0].first_index - 1 if self._buffered else None

    def observe_index(self, index: int) -> None:
        """Record that a peer has applied the entry at ``index``."""
        self.known_index = max(self.known_index, index)

    def add_published(self, batch: EntryBatch) -> bool:
        """Buffer published entries until `take` returns them. Return False if they do not fit."""
        self.observe_index(batch.last_index)
        # Skip the entries that are already buffered or returned.
        if self._buffered:
            first_unseen = self._buffered[-1].last_index + 1
        else:
            first_unseen = max(batch.first_index, self.position + 1)
        unseen = batch.slice(first_unseen, batch.last_index)
        if not unseen:
            return True
        fits = self._buffered_size + unseen.size <= self._buffer_size_max
        if self._buffered and not fits:
            return False
        self._buffered.append(unseen)
        self._buffered_size += unseen.size
        return True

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
        """Return the part of a fetched item that follows ``position``, or None. Items must be added in log order."""
        if isinstance(item, SnapshotChunk):
            if item.index <= self.position:
                return None
            if item.is_last:
                self.skip_to(item.index, item.term)
            self.observe_index(item.index)
            return item
        unseen = item.slice(self.position + 1, item.last_index)
        if not unseen or unseen.first_index != self.position + 1:
            return None
        self._advance(unseen)
        self.observe_index(unseen.last_index)
        return unseen

    def skip_to(self, index: int, term: int) -> None:
        """Continue after the last entry that a snapshot covers."""
        self.position = index
        self.term = term
        self.observe_index(index)

    def _advance(self, batch: EntryBatch) -> None:
        self.position = batch.last_index
        self.term = batch.term(len(batch) - 1)
