"""Merges published and fetched entries into one log without gaps or duplicates."""

from __future__ import annotations

from collections import deque

from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk


class Splicer:
    """Returns entries in order. ``position`` is the index of the last one, or of the last complete snapshot.

    Published entries that come too early are kept aside while there is room. Otherwise they are dropped, because they
    can be fetched.
    """

    def __init__(self, position: int, aside_size_max: int) -> None:
        """Up to ``aside_size_max`` bytes of entries are kept aside, or one larger message."""
        self.position = position
        #: The highest index that any peer is known to have applied.
        self.known_index = position
        #: Sorted by index, all after the position, possibly with gaps.
        self._aside: deque[EntryBatch] = deque()
        self._aside_size = 0
        self._aside_size_max = aside_size_max

    @property
    def behind(self) -> bool:
        """Whether there are entries that were not returned yet."""
        return self.position < self.known_index

    @property
    def gap(self) -> bool:
        """Whether entries have to be fetched before anything else can be returned."""
        return self.behind and not (self._aside and self._aside[0].first_index <= self.position + 1)

    @property
    def gap_end(self) -> int | None:
        """The last index that has to be fetched before the entries kept aside, or None if there are no such entries."""
        return self._aside[0].first_index - 1 if self._aside else None

    def heard_of(self, index: int) -> None:
        """Note that a peer has applied the entry at ``index``."""
        self.known_index = max(self.known_index, index)

    def published(self, batch: EntryBatch) -> None:
        """Keep published entries until `take` returns them."""
        self.heard_of(batch.last_index)
        end = self._aside[-1].last_index if self._aside else max(batch.first_index - 1, self.position)
        new = batch.slice(end + 1, batch.last_index)
        if new and (not self._aside or self._aside_size + new.size <= self._aside_size_max):
            self._aside.append(new)
            self._aside_size += new.size

    def take(self) -> EntryBatch | None:
        """Return the next published entries, or None if others have to come first."""
        while self._aside and self._aside[0].first_index <= self.position + 1:
            batch = self._aside.popleft()
            self._aside_size -= batch.size
            new = batch.slice(self.position + 1, batch.last_index)
            if new:
                self.position = new.last_index
                return new
        return None

    def fetched(self, item: EntriesItem) -> EntriesItem | None:
        """Return the new part of a fetched item, or None. Fetched items come in order, starting at the position."""
        if isinstance(item, SnapshotChunk):
            if item.index <= self.position:
                return None
            if item.is_last:
                self.position = item.index
            self.heard_of(item.index)
            return item
        new = item.slice(self.position + 1, item.last_index)
        if not new or new.first_index != self.position + 1:
            return None
        self.position = new.last_index
        self.heard_of(new.last_index)
        return new
