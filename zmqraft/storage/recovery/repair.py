"""Repair corrupt entries of an index file using committed entries from other peers.

If the committed entry matches the stored checksum, it is written back. If it matches the stored data instead, only the
checksum is rewritten. Otherwise the cluster committed a different entry at that index: neither the corrupt entry nor
any later entry was committed, so the log is truncated there. After a crash during a repair, the remaining corruption is
detected again.

File headers and entries without checksums (written by zmq-raft) cannot be repaired.
"""

from __future__ import annotations

import contextlib
from array import array
from pathlib import PurePath
from typing import Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch
from zmqraft.storage.checksums import checksum_bytes, find_end
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.log.checksum_segment import MARK_NONE
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile

_log = get_logger(__name__)

#: Maximum number of consecutive entries per repair.
_RUN_MAX: Final = 1024


class CorruptEntries(NamedTuple):
    """An inclusive range of corrupt entries in an index file."""

    path: str
    first: int
    last: int


def find_corrupt_entries(error: CorruptionError, *, fs: FileSystem = OS_FILE_SYSTEM) -> CorruptEntries | None:
    """Return the corrupt entries behind an error from opening a log, or None if it has another cause."""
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
        # After zmq-raft wrote to the file, a mismatch is not necessarily corruption, so repair one entry at a time.
        run_max = 1 if file.modified_by_zmq_raft else _RUN_MAX
        while stop - index < run_max and _is_corrupt(file, stop):
            stop += 1
        # The error may be caused by a wrong end offset of the previous entry.
        while first > file.first_index and stop - first < _RUN_MAX and _is_corrupt(file, first - 1):
            first -= 1
        return CorruptEntries(path, first, stop - 1) if stop > first else None


def _is_corrupt(file: IndexFile, index: int) -> bool:
    """Return whether an entry fails its checksum, or has a checksum but lies just past the end of the offset table."""
    position = index - file.first_index
    if position >= file.count:
        return position == file.count < file.capacity and file.checksums(position, position + 1)[0] != 0
    return any(checksum for _, checksum in file.unmatched(file.entry_bytes(position), position, position + 1))


def term_on_disk(log_path: str | PurePath, index: int, *, fs: FileSystem = OS_FILE_SYSTEM) -> int | None:
    """Read an entry's term from a log that cannot be opened. Return None if the entry is missing or corrupt."""
    with contextlib.suppress(CorruptionError):
        files = LogDirectory(fs, str(PurePath(log_path))).index_files()
        for _, path in [file for file in files if file[0] <= index][-1:]:
            with contextlib.closing(IndexFile.open(path, fs=fs, writable=False, tolerant=True)) as file:
                if file.first_index <= index <= file.last_index:
                    return file.read(index, index, 0).term_runs()[0][1]
    return None


def repair_entries(path: str, entries: EntryBatch, *, fs: FileSystem = OS_FILE_SYSTEM) -> bool:
    """Durably write committed entries back into an index file. All earlier entries must be intact.

    Returns:
        False if the file held different entries. The log is then truncated before the first mismatch.

    Raises:
        CorruptionError: An entry does not belong in this file.
    """
    file = IndexFile.open(path, fs=fs, tolerant=True)
    with contextlib.closing(file):
        table = file.read_table()
        try:
            for index in range(entries.first_index, entries.last_index + 1):
                if not 0 <= index - file.first_index < file.capacity:
                    raise CorruptionError(f"{path}: entry {index} belongs to another file", path=path, index=index)
                if not _repair_entry(file, table, entries.slice(index, index)):
                    _truncate_before(file, index, fs)
                    return False
        finally:
            file.sync()
    return True


def _truncate_before(file: IndexFile, index: int, fs: FileSystem) -> None:
    """Truncate the log before an entry that was never committed."""
    _log.warning(
        "%s: the corrupt entry %d was never committed; removing it and the entries after it",
        file.path,
        index,
        extra={"file": file.path, "index": index},
    )
    directory = LogDirectory(fs, str(PurePath(file.path).parents[3]))
    newer = [path for first_index, path in directory.index_files() if first_index > file.first_index]
    # Remove the newest file first, so that a crash leaves no gap.
    directory.remove_files(newer[::-1])
    if file.first_index + file.count > index:
        file.truncate(index - file.first_index)
    file.begin()


def _repair_entry(file: IndexFile, table: array[int], entry: EntryBatch) -> bool:
    position = entry.first_index - file.first_index
    start = table[position - 1] if position else 0
    end = start + entry.size
    (checksum,) = file.checksums(position, position + 1)
    if find_end(entry.first_index, entry.data, start, end, end + 1, 1, checksum) == end:
        file.restore(position, end, entry.data)
        table[position] = end
        return True
    if table[position] == end and file.read_bytes(start, end) == bytes(entry.data):
        file.store_checksums({position: checksum_bytes(entry, start, MARK_NONE)})
        return True
    return False
