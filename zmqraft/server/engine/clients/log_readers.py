"""Tracks who is reading a leader's log, so that compaction keeps the entries that they need next.

Otherwise, the entries after a large snapshot would be gone by the time it has arrived, again and again. Like a
replication slot in PostgreSQL, a reader retains only a limited amount of log.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from zmqraft.api import LogBase
from zmqraft.core.progress import ProgressState
from zmqraft.core.raft import Raft

#: Seconds after which a silent reader is forgotten. This leaves it time to install a snapshot, or to reconnect.
_READER_TTL: Final = 10.0
#: A reader has caught up if it lags by less than about this many seconds.
_LAG_MAX: Final = 1.0
#: A snapshot of fewer bytes costs no more than one message of entries, so nothing is retained to avoid it.
_SNAPSHOT_SIZE_MIN: Final = 64 * 1024


@dataclass(slots=True)
class _LogReader:
    name: str
    #: It needs the entries after this index.
    index: int
    seen_at: float
    #: Whether it is still copying the state at `index`.
    is_copying: bool
    #: Why it may never catch up, until it does. See ``laggingReaders`` in docs/monitoring.md.
    cause: str | None


class LogReaders:
    """The followers, learners, observers and subscribers of a leader. ``margin`` is `Limits.catch_up_margin`."""

    def __init__(self, raft: Raft, log: LogBase, margin: int) -> None:
        self._raft = raft
        self._log = log
        self._margin = margin
        # Followers by id, and all others by routing id.
        self._readers: dict[str | bytes, _LogReader] = {}
        # The time of the last periodic check, and the commit index then.
        self._checked_at = -math.inf
        self._checked_index = 0
        # The index of the snapshot that waits for readers.
        self._waiting_index = 0
        # The commit index when that snapshot began to wait.
        self._waiting_from = 0

    def record(self, key: str | bytes, name: str, index: int, now: float, *, is_copying: bool = False) -> None:
        """Record that a reader needs the entries after ``index``. Operators see its ``name``."""
        previous = self._readers.get(key)
        self._readers[key] = _LogReader(name, index, now, is_copying, None if previous is None else previous.cause)

    def tick(self, now: float) -> None:
        """Notice the readers that have caught up or gone. Call this regularly."""
        if now < self._checked_at + _LAG_MAX:
            return
        self._refresh(now)
        for reader in self._readers.values():
            if reader.index >= self._checked_index and not reader.is_copying:
                reader.cause = None
        self._checked_at = now
        self._checked_index = self._raft.commit_index

    def _refresh(self, now: float) -> None:
        for peer_id, progress in self._raft.progress.items():
            if not progress.has_lost_data:
                index = progress.next - 1 if progress.state is ProgressState.PROBE else progress.match
                self.record(peer_id, peer_id, index, progress.last_contact)
        readers = self._readers if self._raft.is_leader else {}
        self._readers = {key: each for key, each in readers.items() if now < each.seen_at + _READER_TTL}

    def retention_reason(self, index: int, snapshot_size: int, *, has_space: bool) -> str | None:
        """Return why compaction up to ``index`` should wait, or None. Also notes which readers are `lagging`."""
        self._refresh(self._checked_at)
        log = self._log
        behind = [each for each in self._readers.values() if each.index < index]
        if not behind or index < log.first_index or snapshot_size < _SNAPSHOT_SIZE_MIN:
            return None
        if self._waiting_index != index:
            self._waiting_index = index
            self._waiting_from = self._raft.commit_index
        growth = log.size_between(self._waiting_from + 1, log.last_index)
        # If a reader is twice as fast as the writes, the log grows by half of what it has to copy.
        expected_growth = (snapshot_size + log.size_between(log.first_index, index)) / 2 + self._margin
        if growth > expected_growth or not has_space:
            for reader in behind:
                reader.cause = "slow" if has_space else "disk"
        # Allow time to load the snapshot. More time for the entries could make each wait longer than the last.
        if growth > expected_growth + snapshot_size / 2 or not has_space:
            return None
        return f"{behind[0].name} is catching up, and needs the entries up to {index}"

    @property
    def lagging(self) -> dict[str, str]:
        """The names of the readers that may never catch up, each with the cause."""
        return {each.name: each.cause for each in self._readers.values() if each.cause is not None}
