"""Tracks who is reading a leader's log, so that compaction keeps the entries that they need next.

A reader that is far behind first copies a snapshot, and then needs the entries after it. If compaction removed those
entries during the copy, the reader would need another snapshot, and might never catch up. So compaction waits for
readers. As with a replication slot in PostgreSQL, the amount of log that a reader can retain is limited.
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
#: Compaction does not wait if the snapshot is smaller than this many bytes. Sending such a snapshot to a reader costs
#: no more than one message of entries.
_SNAPSHOT_SIZE_MIN: Final = 64 * 1024


@dataclass(slots=True)
class _LogReader:
    name: str
    #: The reader needs the entries after this index.
    index: int
    seen_at: float
    #: Whether the reader is still copying the snapshot at `index`.
    is_copying: bool
    #: Why the reader is at risk of never catching up: "slow" or "disk". None if it is not at risk, or has caught up.
    cause: str | None


class LogReaders:
    """The readers of a leader's log: followers, joining peers, and clients that stream entries.

    ``margin`` is the number of bytes by which the log may always grow while compaction waits for a reader.
    """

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
        cause = None if previous is None else previous.cause
        self._readers[key] = _LogReader(name=name, index=index, seen_at=now, is_copying=is_copying, cause=cause)

    def tick(self, now: float) -> None:
        """Forget silent readers, and clear the `lagging` state of those that have caught up. Call this regularly."""
        if now < self._checked_at + _LAG_MAX:
            return
        self._refresh(now)
        for reader in self._readers.values():
            if reader.index >= self._checked_index and not reader.is_copying:
                reader.cause = None
        self._checked_at = now
        self._checked_index = self._raft.commit_index

    def _refresh(self, now: float) -> None:
        """Update the followers from Raft's state, and forget the readers that have gone silent."""
        if not self._raft.is_leader:
            self._readers = {}
            return
        for peer_id, progress in self._raft.progress.items():
            if not progress.has_lost_data:
                # While the leader probes, the match index is unknown, and may still be 0. Use the probed index instead.
                index = progress.next - 1 if progress.state is ProgressState.PROBE else progress.match
                self.record(peer_id, peer_id, index, progress.last_contact)
        self._readers = {key: each for key, each in self._readers.items() if now < each.seen_at + _READER_TTL}

    def is_needed(self, index: int) -> bool:
        """Return whether a reader has yet to receive the entry at ``index``."""
        return any(reader.index < index for reader in self._readers.values())

    def retention_reason(self, index: int, snapshot_size: int, *, has_space: bool) -> str | None:
        """Return why compaction up to ``index`` should wait, or None. Also notes which readers are `lagging`.

        The wait ends when the log has grown too much since it began, or at once if the disk is short of space.
        """
        self._refresh(self._checked_at)
        log = self._log
        behind = [each for each in self._readers.values() if each.index < index]
        if not behind or index < log.first_index or snapshot_size < _SNAPSHOT_SIZE_MIN:
            return None
        if self._waiting_index != index:
            self._waiting_index = index
            self._waiting_from = self._raft.commit_index
        growth = log.size_between(self._waiting_from + 1, log.last_index)
        # A reader must be faster than the writes to catch up. Allow for a reader that is twice as fast: while it copies
        # the snapshot and the entries, the log grows by half of their size.
        size_to_copy = snapshot_size + log.size_between(log.first_index, index)
        expected_growth = size_to_copy / 2 + self._margin
        if growth > expected_growth or not has_space:
            for reader in behind:
                reader.cause = "slow" if has_space else "disk"
        # Wait a little longer, because the reader must also load the snapshot. This allowance depends only on the
        # snapshot's size. The entries that pile up in one wait count toward the next limit, so a larger allowance for
        # entries could make each wait longer than the last.
        if growth > expected_growth + snapshot_size / 2 or not has_space:
            return None
        return f"{behind[0].name} is catching up, and needs the entries up to {index}"

    @property
    def lagging(self) -> dict[str, str]:
        """The names of the readers that may never catch up, each with the cause."""
        return {each.name: each.cause for each in self._readers.values() if each.cause is not None}
