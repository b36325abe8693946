"""Crash recovery on opening a log: verify everything once, and apply the repairs that are safe.

Entries that provably were never acknowledged are removed with a warning. Any other problem raises CorruptionError, and
the peer does not start.

``torn_tail`` decides what to remove from the end of the newest file. The newest file is deleted if its header is
incomplete, and it has no data in or after its offset table. Such a file never had an entry, because a header is durable
before the first entry is written. Only zmq-raft leaves such files: zmqraft completes a file before it renames the file
into the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from zmqraft.api.snapshot import SnapshotBase
from zmqraft.constants import ENTRY_HEADER_SIZE, INDEX_FILE_CAPACITY_MAX, REQUEST_ID_SIZE
from zmqraft.errors import RESYNC_REMEDY, CorruptionError
from zmqraft.protocol.request_id import request_id_seconds
from zmqraft.storage._request_index import unpack_runs
from zmqraft.storage.checksums import checksum_bytes
from zmqraft.storage.fs.token_file import IncompleteHeaderError, corruption_error, padding_size
from zmqraft.storage.log.checksum_segment import MARK_NONE, FileState
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile, Part
from zmqraft.storage.log.indexed_log import LogIndexes
from zmqraft.storage.log.torn_tail import Findings, check_end, newest_with_entries, rebuild_offsets
from zmqraft.storage.request_index import RequestIndex
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile

#: The largest power of two that can be the capacity of a file.
_CAPACITY_MAX: Final = 1 << (INDEX_FILE_CAPACITY_MAX.bit_length() - 1)
#: A file with an incomplete header counts as empty only if at most this many bytes follow its offset table.
_HEADER_REST_MAX: Final = 1 << 20


@dataclass
class LogContents(LogIndexes):
    """The open files of a log and the metadata of their entries."""

    files: list[IndexFile] = field(default_factory=list)

    @property
    def last_index(self) -> int:
        """The index of the last entry in the files."""
        return self.files[-1].last_index

    def close(self) -> None:
        """Close the files."""
        for file in self.files:
            file.close()


def capacity_at(index: int, capacity: int) -> int:
    """Return the capacity of a file that starts at ``index``. Files end before each multiple of ``capacity``."""
    return capacity - index % capacity


def log_capacity(first_index: int, first_file_capacity: int, configured: int) -> int:
    """Infer the capacity of an existing log.

    Returns:
        The capacity of the first file, rounded up to a power of two. But a first file that starts at an unaligned index
        can be arbitrarily small, so the ``configured`` capacity wins if it is consistent with the file.
    """
    if capacity_at(first_index, configured) == first_file_capacity:
        return configured
    return min(1 << (first_file_capacity - 1).bit_length(), _CAPACITY_MAX)


def open_log(
    directory: LogDirectory,
    files: list[tuple[int, str]],
    snapshot: SnapshotBase,
    capacity: int,
    requests: RequestIndex,
    findings: Findings,
) -> LogContents:
    """Open, verify and repair the index files. On return, the content of the newest file is durable.

    Args:
        directory: The log directory.
        files: The result of `LogDirectory.index_files`.
        snapshot: The current snapshot.
        capacity: The configured capacity of index files.
        requests: An empty index that receives the request ids.
        findings: Receives repairs, and decides whether corruption is fatal.

    Returns:
        The log contents. They have no files if the log is new, or if it does not match the snapshot. A mismatch means
        that a crash interrupted a snapshot installation, so the old log is archived.

    Raises:
        CorruptionError: The log is corrupt.
    """
    contents = LogContents(requests=requests)
    try:
        _open_files(directory, files, contents, capacity, findings)
        newest = newest_with_entries(contents.files)
        for file in contents.files:
            with findings.file_context(file.path):
                check_end(file, snapshot.index, findings, is_newest=file is newest)
        # A corrupt file can look like a gap in the log, so gaps are checked only if nothing else is wrong.
        if not findings.is_corrupt and not findings.is_partial:
            _remove_empty_files(directory, contents, findings)
            _check_gaps(contents.files, findings)
        first_index = snapshot.index + 1
        if contents.files:
            first_index = contents.files[0].first_index
        # The snapshot supplies the request ids of the entries before the first file. `_scan` adds all later ids.
        _add_requests(contents, snapshot, min(first_index - 1, snapshot.index))
        corrupt = _scan(contents, snapshot, findings)
        if corrupt or first_index > 1:
            _expire_unreadable(contents.requests, snapshot, corrupt)
        if findings.is_corrupt:
            return contents
        matching = _match_snapshot(directory, contents, snapshot, findings)
        if matching.files:
            last_file = matching.files[-1]
            _report_leftovers(last_file, findings)
            last_file.begin()
        for file in matching.files[:-1]:
            file.finish(FileState.CONTINUED)
            file.release()
        return matching
    except BaseException:
        contents.close()
        raise


def _open_files(
    directory: LogDirectory, files: list[tuple[int, str]], contents: LogContents, capacity: int, findings: Findings
) -> None:
    """Open the files, and add them to ``contents``. Delete the newest file if it is unfinished and has no entries."""
    for position, (first_index, path) in enumerate(files):
        with findings.file_context(path):
            try:
                file = IndexFile.open(path, fs=directory.fs, tolerant=True)
            except IncompleteHeaderError as error:
                # Only the newest file can be unfinished. If the previous file is marked as continued, the header of
                # this file was complete once, so it has been damaged since.
                was_complete = bool(contents.files) and contents.files[-1].is_continued
                if position != len(files) - 1 or was_complete:
                    raise
                if contents.files:
                    first = contents.files[0]
                    capacity = log_capacity(first.first_index, first.capacity, capacity)
                if not _is_empty(directory, path, capacity_at(first_index, capacity)):
                    raise
                findings.on_repair(path, f"removing an unfinished index file without entries ({error})")
                directory.remove_files([path])
                return
            contents.files.append(file)
            if file.first_index != first_index:
                raise corruption_error(
                    path,
                    f"first index {file.first_index} at offset 16 contradicts the file name, {first_index}",
                    offset=16,
                )
            if not file.is_as_closed:
                rebuild_offsets(file, findings)
            # A log can have very many files, so only the last two stay open.
            if position < len(files) - 2:
                file.release()


def _is_empty(directory: LogDirectory, path: str, capacity: int) -> bool:
    """Return whether a file with an incomplete header has an empty table and no entries."""
    fs = directory.fs
    with fs.open_scoped(path) as handle:
        table = fs.pread(handle, 4 * capacity, TABLE_OFFSET)
        rest = fs.pread(handle, _HEADER_REST_MAX + 1, TABLE_OFFSET + 4 * capacity)
    if any(table) or len(rest) > _HEADER_REST_MAX:
        return False
    return not any(_after_segments(rest))


def _after_segments(rest: bytes) -> bytes:
    """Return what follows the segments at the beginning of ``rest``."""
    offset = 0
    # A segment has a token of 4 letters, a 4-byte length, its data, and padding.
    while rest[offset : offset + 4].isalpha():
        token = rest[offset : offset + 4]
        length = int.from_bytes(rest[offset + 4 : offset + 8], "little")
        offset += 8 + length + padding_size(length)
        if token == b"ITMZ":
            break
    return rest[offset:]


def _remove_empty_files(directory: LogDirectory, contents: LogContents, findings: Findings) -> None:
    """Remove trailing empty files, except a file that starts right after the last entry of the file before it."""
    files = contents.files
    while len(files) > 1 and not files[-1].count:
        if files[-1].first_index == files[-2].last_index + 1:
            return
        file = files.pop()
        file.close()
        findings.on_repair(file.path, "removing an empty index file")
        directory.remove_files([file.path])


def _check_gaps(files: list[IndexFile], findings: Findings) -> None:
    """Report the files that are missing between the others, or after them."""
    for previous, file in pairwise(files):
        if previous.last_index + 1 != file.first_index:
            message = f"begins with entry {file.first_index}, but {previous.path} ends with entry"
            message += f" {previous.last_index}: entries are missing or duplicated"
            findings.on_corruption(corruption_error(file.path, message, offset=16))
    # zmq-raft does not update status records, so if it has run, it may have deleted the next file on purpose.
    if files and files[-1].is_continued and not findings.follows_zmq_raft:
        message = f"the next file of the log, which begins with entry {files[-1].last_index + 1}, is missing"
        findings.on_corruption(corruption_error(files[-1].path, message))


def _report_leftovers(file: IndexFile, findings: Findings) -> None:
    """Report what `IndexFile.begin` is about to clear after the last entry."""
    message = ""
    if file.leftover_count:
        message = f"zeroing {file.leftover_count} offsets after entry {file.last_index}"
        message += ", left by an interrupted write or truncation"
    elif file.may_be_torn and any(file.checksums(file.count, file.capacity)):
        message = f"removing checksums after entry {file.last_index}, whose entries were not written completely"
    if message:
        findings.on_repair(file.path, message, TABLE_OFFSET + 4 * file.count, file.last_index + 1)


def _scan(contents: LogContents, snapshot: SnapshotBase, findings: Findings) -> set[int]:
    """Verify and index every entry.

    Returns:
        The indexes of the corrupt entries that the snapshot covers. They do not prevent the start, because the log
        keeps such entries only for their request ids.
    """
    corrupt: set[int] = set()
    for file in contents.files:
        with findings.file_context(file.path):
            _scan_file(file, contents, snapshot, corrupt, findings)
        if file is not contents.files[-1]:
            file.release()
    return corrupt


def _scan_file(
    file: IndexFile, contents: LogContents, snapshot: SnapshotBase, corrupt: set[int], findings: Findings
) -> None:
    """Verify and index the entries of one file, and add the checksums that zmq-raft's entries lack."""
    # Indexes of entries with no checksum, or with the stale checksum of an entry that zmq-raft overwrote.
    unverified: list[range] = []
    # New checksums for those entries, by position.
    checksums: dict[int, bytes] = {}
    # Position of the first entry with a stale checksum.
    first_stale: int | None = None
    for result, checksum in _corrected_parts(file, findings):
        if isinstance(result, CorruptionError):
            _handle_corrupt_entry(file, result, contents, snapshot, corrupt, findings)
            continue
        position = result.first_index - file.first_index
        # ``checksum`` is None for verified entries, 0 if none is stored, and otherwise stale.
        if checksum is not None:
            unverified.append(range(result.first_index, result.last_index + 1))
            if file.has_checksums:
                checksums[position] = checksum_bytes(result, file.start_of(position), MARK_NONE)
            if checksum and first_stale is None:
                first_stale = position
        elif first_stale is not None:
            # zmq-raft overwrites a whole suffix. If a verified entry follows, the mismatch is corruption.
            findings.on_corruption(file.checksum_error(first_stale))
        runs = result.term_runs()
        _check_terms(file, contents, runs)
        contents.add(result, runs)
    findings.on_checked(file, unverified)
    if findings.is_corrupt:
        return
    if file.modified_by_zmq_raft:
        file.adopt_foreign_entries(file.count if first_stale is None else first_stale)
    if checksums:
        # Backfill, so that these entries are verified from now on.
        file.store_checksums(checksums)
        file.sync()


def _handle_corrupt_entry(
    file: IndexFile,
    error: CorruptionError,
    contents: LogContents,
    snapshot: SnapshotBase,
    corrupt: set[int],
    findings: Findings,
) -> None:
    """Report a corrupt entry. If the snapshot covers it, add its index to ``corrupt``, and carry on without it."""
    index = error.index or 0
    if index > snapshot.index:
        findings.on_corruption(error)
        return
    findings.on_ignored(error)
    corrupt.add(index)
    if index == snapshot.index:
        # The term of this entry is still needed. It decides whether the log matches the snapshot, and so whether the
        # later entries are kept.
        term = _infer_term(file, index, term_min=contents.terms.last_term or 1, expected=snapshot.term)
        runs = [(index, term)]
        _check_terms(file, contents, runs)
        contents.terms.extend(runs)


def _corrected_parts(file: IndexFile, findings: Findings) -> Iterator[Part]:
    """Read all entries. At the first corrupt entry, try to rebuild the offsets, and read it again if any has changed.

    Yields:
        The same as `IndexFile.parts`.
    """
    parts = file.parts(file.first_index, file.last_index)
    for part in parts:
        if isinstance(part.result, CorruptionError):
            index = part.result.index or 0
            if rebuild_offsets(file, findings):
                parts = file.parts(index, file.last_index)
            else:
                yield part
            break
        yield part
    yield from parts


def _check_terms(file: IndexFile, contents: LogContents, runs: list[tuple[int, int]]) -> None:
    """Raise CorruptionError if the term decreases in ``runs``, the ``(index, term)`` pairs that follow ``contents``."""
    last_term = contents.terms.last_term or 0
    for index, term in runs:
        if term < last_term:
            raise file.entry_error(index, f" has term {term}, below term {last_term} of the entry before it")
        last_term = term


def _infer_term(file: IndexFile, index: int, term_min: int, expected: int) -> int:
    """Infer the term of a corrupt entry. The term is known to be at least ``term_min``.

    Returns:
        ``expected`` if the entry matches its checksum with that term, and otherwise the stored term. If the stored term
        is impossible, the entry's offset is corrupt and ``expected`` is the best guess.
    """
    term_offset = REQUEST_ID_SIZE + 1
    position = index - file.first_index
    data = file.entry_bytes(position)
    expected_bytes = expected.to_bytes(ENTRY_HEADER_SIZE - term_offset, "little")
    patched = data[:term_offset] + expected_bytes + data[ENTRY_HEADER_SIZE:]
    if not file.unmatched(patched, position, position + 1):
        return expected
    term = int.from_bytes(data[term_offset:ENTRY_HEADER_SIZE], "little")
    term_max = max(term_min, expected)
    return term if term_min <= term <= term_max else term_max


def _add_requests(contents: LogContents, snapshot: SnapshotBase, last_index: int) -> None:
    """Index the snapshot's request ids for the entries up to ``last_index``, which are in no file."""
    context = snapshot.context
    contents.requests.expire_until(context.requests_expired_until)
    try:
        contents.requests.add_packed(context.request_ids, last_index)
    except ValueError as error:
        raise CorruptionError(f"the snapshot of index {snapshot.index}: {error}", remedy=RESYNC_REMEDY) from None


def _expire_unreadable(requests: RequestIndex, snapshot: SnapshotBase, corrupt: set[int]) -> None:
    """Advance the expiry watermark past unreadable request ids, so that a retry is not accepted as new.

    A leader rejects an unknown id whose timestamp is at or below the watermark; see `RequestIndex`. An id is unreadable
    if its entry is in ``corrupt``, or if the entry is in no file and the snapshot lacks the id.
    """
    if isinstance(snapshot, SnapshotFile):
        requests.expire_until(snapshot.requests_unknown_until)
    if not corrupt:
        return
    # Look up the ids of the corrupt entries in the snapshot. If a zmqraft snapshot lacks an id, that id had already
    # expired when the snapshot was taken.
    for first_id, index, count in unpack_runs(snapshot.context.request_ids):
        if not corrupt.isdisjoint(range(index, index + count)):
            requests.expire_until(request_id_seconds(first_id))


def discard_log(
    directory: LogDirectory, contents: LogContents, snapshot: SnapshotBase, findings: Findings
) -> LogContents:
    """Archive a log that a snapshot replaces, and return the contents of the new log, which has no file yet."""
    contents.close()
    # Every new peer starts with an empty log, so replacing that is not worth a warning.
    if contents.last_index:
        message = f"replacing the log, which ends with entry {contents.last_index}, with the snapshot of entry"
        message += f" {snapshot.index} (term {snapshot.term}); the old log gets a timestamped name, see keepSnapshots"
        findings.on_repair(directory.path, message)
    directory.archive()
    old = contents.requests
    empty = LogContents(requests=RequestIndex(old.ttl_s, old.count_max, old.clock))
    _add_requests(empty, snapshot, snapshot.index)
    return empty


def _match_snapshot(
    directory: LogDirectory, contents: LogContents, snapshot: SnapshotBase, findings: Findings
) -> LogContents:
    """Return ``contents`` if the log continues the snapshot. If not, archive the log, and return empty contents."""
    if not contents.files:
        return contents
    path = contents.files[0].path
    first_index = contents.files[0].first_index
    last_index = contents.last_index
    if first_index > snapshot.index + 1:
        message = f"entries {snapshot.index + 1} to {first_index - 1} are missing from both the snapshot and the log"
        raise corruption_error(path, message, offset=16, index=first_index)
    if last_index < snapshot.index or _conflicts(contents, snapshot):
        return discard_log(directory, contents, snapshot, findings)
    term = contents.terms.term_at(snapshot.index + 1)
    if term is not None and term < snapshot.term:
        message = f"entry {snapshot.index + 1} has term {term}, below term {snapshot.term} of the snapshot before it"
        raise corruption_error(path, message, index=snapshot.index + 1)
    return contents


def _conflicts(contents: LogContents, snapshot: SnapshotBase) -> bool:
    """Return whether the log has a different term than the snapshot at the snapshot's index."""
    if not contents.files[0].first_index <= snapshot.index <= contents.last_index:
        return False
    return contents.terms.term_at(snapshot.index) != snapshot.term
