"""Decides when a member takes a snapshot, and how many old entries it retains.

The *history* is the snapshot at the start of the Raft log, together with the entries since. All members keep one, up to
the age and the size in their `ObjectLimits`.

A member writes a new snapshot when its history is too old or too large. But it compacts the log to that snapshot only
once the entries after the snapshot reach one of those limits by themselves. Meanwhile, a restart already begins at the
new snapshot.
"""

from __future__ import annotations

import math
from typing import Final

from zmqraft.api import LogBase
from zmqraft.config.settings import ObjectLimits
from zmqraft.replicated.local_copy import State
from zmqraft.replicated.store import entries

#: The number of entries that are searched for a time. Only entries with transactions have one, in their header.
_SEARCH_MAX: Final = 16
#: For a large state, a snapshot is due once the log has grown by the state's size divided by this number. With rarer
#: snapshots, a restart would spend most of its time replaying entries. More frequent ones would keep the disk busy.
_STATE_RATIO: Final = 4


class History:
    """Decides when to compact a log."""

    def __init__(self, log: LogBase, limits: ObjectLimits) -> None:
        self._log = log
        self._limits = limits
        # The last index that `_time_from` looked up, and the time of its entry.
        self._cached_index = 0
        self._cached_time_us = 0

    def fullness(self, state: State, wall_seconds: float) -> float:
        """Return the size of the history as a fraction of its limit, or infinity if the history is too old."""
        first = self._log.first_index
        last = state.position.log_index
        if last < first:
            return 0.0
        if self._is_expired(first, state, wall_seconds):
            return math.inf  # An idle cluster would never reach this member's turn.
        size_max = max(self._limits.history_size, state.store.size / _STATE_RATIO)
        return self._log.size_between(first, last) / size_max

    def retains(self, index: int, state: State, wall_seconds: float) -> bool:
        """Return whether the history still needs the entries up to ``index``."""
        last = state.position.log_index
        size = 0
        if self._log.first_index <= index + 1 <= last:
            size = self._log.size_between(index + 1, last)
        return size < self._limits.history_size and not self._is_expired(index, state, wall_seconds)

    def _is_expired(self, index: int, state: State, wall_seconds: float) -> bool:
        """Return whether the entry at ``index`` is older than ``history_ttl``."""
        time_us = self._time_from(index, state)
        now_us = max(state.store.time_us, wall_seconds * 1e6)
        if time_us <= 0:
            return False  # There has been no transaction yet.
        return time_us <= now_us - self._limits.history_ttl * 1e6

    def _time_from(self, index: int, state: State) -> int:
        """Return the time of the first transaction at or after ``index``, or the time of ``state`` if none is near."""
        if index == self._cached_index:
            return self._cached_time_us
        first = max(index, self._log.first_index)
        last = min(index + _SEARCH_MAX, state.position.log_index)
        for each in range(first, last + 1):
            batch = self._log.read(each, each, 0)  # One entry is read despite the size limit.
            header = entries.read_header(batch.payload(0))
            if header is not None:
                self._cached_index = index
                self._cached_time_us = header.time_us
                return header.time_us
        return state.store.time_us
