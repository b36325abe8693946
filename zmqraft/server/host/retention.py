"""Keeps the newest entries readable (``data.compact.keepBytes``).

If a compaction replaced the whole log, a subscriber or follower that is one entry behind would need the snapshot. So a
snapshot is written when it is due, but replaces its entries only once enough entries follow it.

A plain log has no state to save. With ``data.compact.discard``, its snapshot is a marker that only records the loss.
A marker can be written for any index, so it never has to wait.
"""

from __future__ import annotations

import math

from zmqraft.api import LogBase
from zmqraft.config.settings import CompactSettings, Settings
from zmqraft.storage import FileLog


class LogGrowth:
    """Counts the bytes of the applied entries that follow a snapshot.

    Each entry is measured only once per snapshot, because a custom log may have to read an entry to learn its size.
    """

    def __init__(self, log: LogBase) -> None:
        self._log = log
        self._snapshot_index = 0
        self._counted_index = 0
        self._size = 0

    def size(self, snapshot_index: int, applied: int) -> int:
        """Return the bytes of the entries after ``snapshot_index``, up to ``applied``."""
        if snapshot_index != self._snapshot_index:
            self._snapshot_index = snapshot_index
            self._counted_index = snapshot_index
            self._size = 0
        if applied > self._counted_index:
            self._size += self._log.size_between(self._counted_index + 1, applied)
            self._counted_index = applied
        return self._size


class Retention:
    """Decides which entries a compaction must leave in the log."""

    def __init__(self, log: LogBase, settings: CompactSettings) -> None:
        self._log = log
        self._settings = settings
        self._growth = LogGrowth(log)
        # A snapshot up to this index need not wait, because someone has asked for its compaction.
        self._released_index = 0

    def release(self, index: int) -> None:
        """Stop retaining the entries up to ``index``."""
        self._released_index = index

    def retains(self, index: int, applied: int, *, has_space: bool) -> bool:
        """Return whether too few applied entries follow the snapshot at ``index``."""
        settings = self._settings
        if index <= max(self._released_index, self._log.snapshot.index):
            return False
        size = self._growth.size(index, min(applied, self._log.last_index))
        if settings.promised_size is not None:
            return size < settings.promised_size
        if not has_space or not (settings.after_bytes or settings.after_entries):
            return False
        size_min = (settings.after_bytes or math.inf) / 2
        count_min = (settings.after_entries or math.inf) / 2
        return size < size_min and applied - index < count_min

    def first_to_reach(self, size: float, last: int) -> int:
        """Return the index at which the log reaches ``size`` bytes, or else ``last``."""
        low = self._log.snapshot.index
        high = last
        # A binary search, in which the entries up to `low` are counted already.
        while high > low + 1:
            middle = (low + high) // 2
            part_size = self._log.size_between(low + 1, middle)
            if part_size >= size:
                high = middle
            else:
                low = middle
                size -= part_size
        return high

    def last_to_discard(self, applied: int) -> int:
        """Return the highest index that ``keepBytes`` of applied entries follow, or else that of the log's snapshot."""
        missing_size = self._settings.promised_size or 0
        low = self._log.snapshot.index
        high = applied
        # A binary search, in which the entries after `high` are counted already.
        while missing_size and high > low + 1:
            middle = (low + high) // 2
            size = self._log.size_between(middle + 1, high)
            if size >= missing_size:
                low = middle
            else:
                high = middle
                missing_size -= size
        return low if missing_size else high


def why_discard_frees_nothing(log: LogBase, settings: Settings, applied: int) -> str | None:
    """Return why a plain log could delete no file by discarding entries, with the remedies, or None if it could."""
    if not isinstance(log, FileLog):
        return None
    files = log.index_files()
    kept_count = settings.old_files_max
    if kept_count is None or kept_count >= len(files):
        return "discarding frees no space, because old files are kept. Set data.compact.keepFiles to 0 and restart"
    _, _, last_index = files[kept_count]
    if last_index <= log.snapshot.index:
        return None
    later_size = log.size_between(last_index + 1, min(applied, log.last_index))
    missing_size = (settings.data.compact.promised_size or 0) - later_size
    if missing_size <= 0:
        return None
    problem = "discarding frees no space, because only whole files are deleted, and the next one has entries to keep"
    if applied < log.last_index or not later_size:
        # A size from a peer that is behind, or that has no later file, would discard far more than that file.
        return f"{problem}. Enlarge the disk, or delete unrelated files"
    return (
        f"{problem}. Enlarge the disk to fit {missing_size:,} more bytes of entries, or temporarily lower "
        f"data.compact.keepBytes to {later_size} and restart, which DELETES all but that many bytes of entries (now "
        f"those up to {last_index} of {applied})"
    )


def splits_large_file(log: LogBase, settings: Settings, index: int) -> bool:
    """Return whether ``index`` is inside the oldest file, and that is a large one from before ``keepBytes`` was set."""
    if not isinstance(log, FileLog):
        return False
    last_index = next((last for _, _, last in log.index_files() if last >= log.first_index), 0)
    return index < last_index and log.size_between(log.first_index, last_index) > settings.small_file_size
