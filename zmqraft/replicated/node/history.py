"""The retained history: the snapshot at the start of the Raft log, and the entries since. All members keep it.

A member writes a new snapshot when the history is too old or too large. The log is only compacted to that snapshot once
the entries after it are a full history by themselves. A restart begins at the new snapshot, without waiting for that.
"""

from __future__ import annotations

from typing import Final

from zmqraft.api import LogBase
from zmqraft.replicated.replica import State
from zmqraft.replicated.store import entries
from zmqraft.server.config.settings import ObjectLimits

#: The number of entries to search for one that has a header.
_SEARCH_MAX: Final = 16
#: A large state is saved after entries of this fraction of its size. Less often, restarts would be spent mostly on
#: replaying them. More often, the disk would be busy with snapshots.
_STATE_RATIO: Final = 4


class History:
    """Decides when to compact a log. ``jitter``, from 0 to 1, keeps the members from all doing so at once."""

    def __init__(self, log: LogBase, limits: ObjectLimits, jitter: float) -> None:
        self._log = log
        self._limits = limits
        self._size_factor = 1 + jitter / 4
        # The last index that `_time_from` looked up, and the time of its entry.
        self._cached_index = 0
        self._cached_time_us = 0

    def wants_snapshot(self, state: State, wall_seconds: float) -> bool:
        """Return whether to take a snapshot of ``state``."""
        first = self._log.first_index
        last = state.position.log_index
        if last < first:
            return False
        size_max = self._size_factor * max(self._limits.history_size, state.store.size / _STATE_RATIO)
        return self._log.size_between(first, last) >= size_max or self._is_expired(first, state, wall_seconds)

    def retains(self, index: int, state: State, wall_seconds: float) -> bool:
        """Return whether the history still needs the entries up to ``index``."""
        last = state.position.log_index
        size = 0
        if self._log.first_index <= index + 1 <= last:
            size = self._log.size_between(index + 1, last)
        return size < self._limits.history_size and not self._is_expired(index, state, wall_seconds)

    def _is_expired(self, index: int, state: State, wall_seconds: float) -> bool:
        time_us = self._time_from(index, state)
        now_us = max(state.store.time_us, wall_seconds * 1e6)
        # The time is 0 before the first transaction.
        return 0 < time_us <= now_us - self._limits.history_ttl * 1e6

    def _time_from(self, index: int, state: State) -> int:
        """Return the time of the first entry from ``index`` on that has one."""
        if index == self._cached_index:
            return self._cached_time_us
        first = max(index, self._log.first_index)
        last = min(index + _SEARCH_MAX, state.position.log_index)
        for each in range(first, last + 1):
            header = entries.read_header(self._log.read(each, each, 0).payload(0))
            if header is not None:
                self._cached_index = index
                self._cached_time_us = header.time_us
                return header.time_us
        return state.store.time_us
