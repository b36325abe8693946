"""Mend damaged entries of an index file with the committed entries of other peers.

A committed entry is written back only if it matches the checksum that was stored here, or if it is the checksum that is
damaged. Otherwise the cluster has committed another entry at that index. Then the damaged one was never committed, and
neither was anything behind it, so the log ends there. A crash halfway leaves the damage to be found again.

Entries without checksums, which zmq-raft wrote, and file headers cannot be mended.
"""

from __future__ import annotations

import contextlib
import logging
from array import array
from pathlib import PurePath
from typing import Final, NamedTuple

from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch
from zmqraft.storage.checksums import checksum_bytes, find_end
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.log.checksum_segment import MARK_NONE
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile

_log = logging.getLogger(__name__)

#: How many damaged entries in a row are mended at a time.
_RUN_MAX: Final = 1024


class CorruptEntries(NamedTuple):
    """A range of damaged entries in an index file, including ``last``."""

    path: str
    first: int
    last: int


def find_corrupt_entries(error: CorruptionError, *, fs: FileSystem = OS_FILE_SYSTEM) -> CorruptEntries | None:
    """Return the damaged entries that keep a log from opening, or None if the error has another cause. Raises
    OSError."""
    path, index = error.path, error.index
    if path is None or index is None or not path.endswith(INDEX_FILE_SUFFIX):
        return None
    try:
        file = IndexFile.open(path, fs=fs, writable=False, tolerant=True)
    except CorruptionError:
        return None
    with contextlib.closing(file):
        if not file.has_checksums or not 0 <= index - file.first_index <= min(file.count, file.capacity - 1):
            return None
        first = stop = index
        # If zmq-raft may have written to the file, a mismatch need not be damage. So take one entry at a time.
        run_max = 1 if file.modified_by_zmq_raft else _RUN_MAX
        while stop - index < run_max and _is_damaged(file, stop):
            stop += 1
        # If the offset of the entry before is wrong, the error may be about this one.
        while first > file.first_index and stop - first < _RUN_MAX and _is_damaged(file, first - 1):
            first -= 1
        return CorruptEntries(path, first, stop - 1) if stop > first else None


def _is_damaged(file: IndexFile, index: int) -> bool:
    """Return whether an entry does not match its stored checksum. The entry may be the one after the last, if the table
    ends there because its offset is damaged."""
    position = index - file.first_index
    if position >= file.count:
        return position == file.count < file.capacity and file.checksums(position, position + 1)[0] != 0
    return any(slot for _, slot in file.unmatched(file.entry_bytes(position), position, position + 1))


def term_on_disk(log_path: str | PurePath, index: int, *, fs: FileSystem = OS_FILE_SYSTEM) -> int | None:
    """Return the term of an entry in a log that does not open, or None if the entry is missing or damaged."""
    with contextlib.suppress(CorruptionError):
        files = LogDirectory(fs, str(PurePath(log_path))).index_files()
        for _, path in [file for file in files if file[0] <= index][-1:]:
            with contextlib.closing(IndexFile.open(path, fs=fs, writable=False, tolerant=True)) as file:
                if file.first_index <= index <= file.last_index:
                    return file.read(index, index, 0).term_runs()[0][1]
    return None


def repair_entries(path: str, entries: EntryBatch, *, fs: FileSystem = OS_FILE_SYSTEM) -> bool:
    """Write committed entries back into an index file, durably. All entries before them must be good.

    Returns False if the file had other entries there. Then the log was cut before the first of them. Raises
    CorruptionError if an index is not in the file, OSError.
    """
    file = IndexFile.open(path, fs=fs, tolerant=True)
    with contextlib.closing(file):
        table = file.read_table()
        try:
            for index in range(entries.first_index, entries.last_index + 1):
                if not 0 <= index - file.first_index < file.capacity:
                    raise CorruptionError(f"{path}: entry {index} belongs to another file", path=path, index=index)
                if not _mend_entry(file, table, entries.slice(index, index)):
                    _cut_before(file, index, fs)
                    return False
        finally:
            file.sync()
    return True


def _cut_before(file: IndexFile, index: int, fs: FileSystem) -> None:
    """End the log before an entry that was never committed."""
    _log.warning(
        "%s: the damaged entry %d was never committed; removing it and the entries after it",
        file.path,
        index,
        extra={"file": file.path, "index": index},
    )
    directory = LogDirectory(fs, str(PurePath(file.path).parents[3]))
    newer = [path for first_index, path in directory.index_files() if first_index > file.first_index]
    # Remove the newest file first, so that a crash leaves no gap.
    for path in reversed(newer):
        directory.remove_files([path])
    if file.first_index + file.count > index:
        file.truncate(index - file.first_index)
    file.begin()


def _mend_entry(file: IndexFile, table: array[int], entry: EntryBatch) -> bool:
    position = entry.first_index - file.first_index
    start = table[position - 1] if position else 0
    end = start + entry.size
    (slot,) = file.checksums(position, position + 1)
    if find_end(entry.first_index, entry.data, start, end, end + 1, 1, slot) == end:
        file.restore(position, end, entry.data)
        table[position] = end
        return True
    if table[position] == end and file.read_bytes(start, end) == bytes(entry.data):
        file.store_checksums({position: checksum_bytes(entry, start, MARK_NONE)})
        return True
    return False
