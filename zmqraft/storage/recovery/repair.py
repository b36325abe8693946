"""Repair the corrupt entries of a log that does not open, with copies from other peers.

A copy that matches the stored checksum is the right entry, whoever sent it. If the copy equals the stored data instead,
the data is intact, and only the checksum was damaged. After a crash during a repair, the next start detects the
remaining corruption again.

File headers and entries without checksums (written by zmq-raft) cannot be repaired.
"""

from __future__ import annotations

import contextlib
from pathlib import PurePath
from typing import Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch
from zmqraft.storage.checksums import checksum_bytes
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.log.checksum_segment import MARK_NONE, is_data_flipped, matches
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile

logger = get_logger(__name__)

#: Maximum number of consecutive entries per repair.
_RUN_MAX: Final = 1024


class CorruptEntries(NamedTuple):
    """An inclusive range of corrupt entries in an index file."""

    path: str
    first: int
    last: int


def find_corrupt_entries(error: CorruptionError, *, fs: FileSystem = OS_FILE_SYSTEM) -> CorruptEntries | None:
    """Return the corrupt entries behind an error from opening a log, or None if it has another cause."""
    path = error.path
    index = error.index
    if path is None or index is None or not path.endswith(INDEX_FILE_SUFFIX):
        return None
    try:
        file = IndexFile.open(path, fs=fs, writable=False, tolerant=True)
    except CorruptionError:
        return None
    with contextlib.closing(file):
        # The position may equal ``file.count``, because a corrupt offset ends the table before its entry.
        position_max = min(file.count, file.capacity - 1)
        if not file.has_checksums or not 0 <= index - file.first_index <= position_max:
            return None
        # Extend the range from ``first`` to ``stop`` (exclusive) in both directions, over all corrupt neighbors.
        first = index
        stop = index
        # After zmq-raft wrote to the file, a mismatch is not necessarily corruption, so repair one entry at a time.
        run_max = 1 if file.modified_by_zmq_raft else _RUN_MAX
        while stop - index < run_max and _is_corrupt(file, stop):
            stop += 1
        # The error may be caused by a wrong end offset of the previous entry.
        first_min = max(file.first_index, index - _RUN_MAX)
        while first > first_min and _is_corrupt(file, first - 1):
            first -= 1
        if stop <= first:
            return None
        return CorruptEntries(path, first, stop - 1)


def _is_corrupt(file: IndexFile, index: int) -> bool:
    """Return whether an entry fails its checksum, or has a checksum but lies just past the end of the offset table."""
    position = index - file.first_index
    if position > file.count or position >= file.capacity:
        return False
    if position == file.count:
        return file.checksums(position, position + 1)[0] != 0
    mismatches = file.unmatched(file.entry_bytes(position), position, position + 1)
    # A stored 0 means that the entry has no checksum, which is not corruption.
    return any(checksum != 0 for _, checksum in mismatches)


def read_intact(
    log_path: str | PurePath, first: int, last: int, size_max: int, *, fs: FileSystem = OS_FILE_SYSTEM
) -> EntryBatch | None:
    """Read from a log that does not open, like `LogBase.read`. Return None if ``first`` is missing or corrupt."""
    with contextlib.suppress(CorruptionError):
        files = LogDirectory(fs, str(log_path)).index_files()
        # Only the last of these files can contain the entry.
        paths = [path for first_index, path in files if first_index <= first]
        if not paths:
            return None
        with contextlib.closing(IndexFile.open(paths[-1], fs=fs, writable=False, tolerant=True)) as file:
            if file.first_index <= first <= file.last_index:
                return file.read(first, min(last, file.last_index), size_max)
    return None


def restore_entries(
    path: str, copies: EntryBatch, *, are_committed: bool = False, fs: FileSystem = OS_FILE_SYSTEM
) -> int:
    """Durably overwrite corrupt entries in an index file with ``copies`` from another peer.

    This stops at the first copy that cannot be proven to be the entry that was stored. The entries before the first
    copy must be intact. ``are_committed`` says whether the copies are known to be committed.

    Returns:
        The number of restored entries.

    Raises:
        CorruptionError: An entry does not belong in this file.
    """
    with contextlib.closing(IndexFile.open(path, fs=fs, tolerant=True)) as file:
        position = copies.first_index - file.first_index
        if not 0 <= position <= file.count or copies.last_index >= file.next_file_index:
            message = f"{path}: entry {copies.first_index} belongs to another file"
            raise CorruptionError(message, path=path, index=copies.first_index)
        start = file.start_of(position)
        count = 0
        for index in range(copies.first_index, copies.last_index + 1):
            copy = copies.slice(index, index)
            if not _restore_entry(file, start, copy, is_committed=are_committed):
                break
            start += copy.size
            count += 1
        if count:
            file.sync()
        return count


def _restore_entry(file: IndexFile, start: int, copy: EntryBatch, *, is_committed: bool) -> bool:
    """Repair the entry at the data offset ``start`` if ``copy`` is the same entry, and return whether it is."""
    index = copy.first_index
    position = index - file.first_index
    end = start + copy.size
    data = bytes(copy.data)
    (checksum,) = file.checksums(position, position + 1)
    if matches(data, index, end, checksum):
        file.restore(position, end, data)
        return True
    # The copy does not match the checksum. If it equals the stored data, the checksum may be what is damaged.
    has_same_end = position < file.count and file.ends[position] == end
    if not has_same_end or file.read_bytes(start, end) != data:
        return False
    # Checkpoints of different leaders differ only in their terms. So one flipped bit can make the stored data equal to
    # the copy of a different entry. If a flipped bit explains the mismatch, only a committed copy is trusted.
    if not is_committed and is_data_flipped(data, index, end, checksum):
        return False
    file.store_checksums({position: checksum_bytes(copy, start, MARK_NONE)})
    return True


def restore_or_drop_entries(path: str, committed: EntryBatch, *, fs: FileSystem = OS_FILE_SYSTEM) -> bool:
    """Like `restore_entries`, but with copies that are known to be committed.

    A stored entry that differs from its copy was never committed, so the log is truncated before that entry.

    Returns:
        True if all entries were restored, and False if the log was truncated.
    """
    count = restore_entries(path, committed, are_committed=True, fs=fs)
    if count < len(committed):
        drop_uncommitted(path, committed.first_index + count, fs=fs)
    return count == len(committed)


def drop_uncommitted(path: str, index: int, *, fs: FileSystem = OS_FILE_SYSTEM) -> None:
    """Truncate a log before the corrupt entry ``index`` in the file ``path``, which provably was never committed."""
    message = "%s: the corrupt entry %d was never committed; removing it and the entries after it"
    logger.warning(message, path, index, extra={"file": path, "index": index})
    truncate_before(path, index, fs=fs)


def last_stored_index(log_path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> int:
    """Return the last index that has an offset or a checksum, in a log that does not open."""
    _, path = LogDirectory(fs, str(log_path)).index_files()[-1]
    with contextlib.closing(IndexFile.open(path, fs=fs, writable=False, tolerant=True)) as file:
        checksums = file.checksums(0, file.capacity) if file.has_checksums else ()
        indexes = [index for index, checksum in enumerate(checksums, file.first_index) if checksum]
        return max([file.last_index, *indexes])


def truncate_before(path: str, index: int, *, fs: FileSystem = OS_FILE_SYSTEM) -> None:
    """Remove the entry ``index`` in the file ``path``, and all later entries, from a log that does not open."""
    # An index file is three directories below the log directory.
    directory = LogDirectory(fs, str(PurePath(path).parents[3]))
    newer = [newer_path for first_index, newer_path in reversed(directory.index_files()) if first_index > index]
    # Empty the files from the newest backward, as `FileLog.truncate_after` does, so that a crash leaves no gap.
    for file_path in (*newer, path):
        with contextlib.closing(IndexFile.open(file_path, fs=fs, tolerant=True)) as file:
            file.truncate(max(index - file.first_index, 0))
            file.begin()
    directory.remove_files(newer)
