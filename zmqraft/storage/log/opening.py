"""Open a log: check everything once, and make the repairs that are safe.

Entries that provably were never acknowledged are removed, with a warning. Anything else that is wrong raises a
CorruptionError, and the peer does not start.

`torn_tail` decides what to remove from the end of the newest file. If the newest file has an incomplete header, and
neither its table nor anything behind it contains data, the whole file is removed: the header is durable before the
first entry is written. (Only zmq-raft leaves such files. Ours get their names when they are complete.)
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from zmqraft.api.snapshot import SnapshotBase
from zmqraft.constants import ENTRY_HEADER_SIZE, INDEX_FILE_CAPACITY_MAX, REQUEST_ID_SIZE
from zmqraft.errors import CorruptionError
from zmqraft.protocol.request_id import request_id_seconds
from zmqraft.storage.checksums import checksum_bytes
from zmqraft.storage.fs.token_file import REMEDY, IncompleteHeaderError, damage
from zmqraft.storage.log.checksum_segment import MARK_NONE
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile, Part
from zmqraft.storage.log.indexed_log import LogIndexes
from zmqraft.storage.log.torn_tail import Findings, check_table, correct_end, trim_torn_tail
from zmqraft.storage.request_index import RequestIndex
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile

#: The largest power of two that can be the capacity of a file.
_CAPACITY_MAX: Final = 1 << INDEX_FILE_CAPACITY_MAX.bit_length() - 1
#: A file without a complete header is not removed if more than this follows its table.
_HEADER_REST_MAX: Final = 1 << 20
#: The size of each record of `SnapshotContext.request_ids`: the id and the index.
_PACKED_SIZE: Final = REQUEST_ID_SIZE + 8


@dataclass
class LogContents(LogIndexes):
    """The files of a log, and what is known about their entries."""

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
    """Return the capacity of a file that starts at ``index``. It ends at the next multiple of the log's capacity."""
    return capacity - index % capacity


def log_capacity(first_index: int, first_file_capacity: int, wanted: int) -> int:
    """Return the capacity of an existing log: that of its first file, rounded up to a power of two.

    A first file that starts late is small, whatever the capacity of the log. So if the file fits a log with the
    ``wanted`` capacity, which comes from the settings, that one is returned.
    """
    if capacity_at(first_index, wanted) == first_file_capacity:
        return wanted
    return min(1 << (first_file_capacity - 1).bit_length(), _CAPACITY_MAX)


def open_log(
    directory: LogDirectory,
    files: list[tuple[int, str]],
    snapshot: SnapshotBase,
    capacity: int,
    requests: RequestIndex,
    findings: Findings,
) -> LogContents:
    """Open, check and repair the index files. On return, the newest one is durable.

    ``files`` are those of `LogDirectory.index_files`. ``requests`` must be empty, and gets the request ids.
    ``findings`` gets the repairs, and decides about damage.

    The returned contents have no files if there is no log yet, or if the log does not match the snapshot. In the second
    case a crash interrupted the installation of a leader's snapshot before the log was set aside, so that is done now.
    Raises CorruptionError, OSError.
    """
    contents = LogContents(requests=requests)
    try:
        _open_files(directory, files, contents, capacity, findings)
        trim_torn_tail(contents.files, snapshot.index, findings)
        _remove_empty_files(directory, contents, findings)
        # Other damage can look like a gap.
        for previous, file in pairwise(() if findings.is_damaged else contents.files):
            if previous.last_index + 1 != file.first_index:
                what = (
                    f"begins with entry {file.first_index}, but {previous.path} ends with entry {previous.last_index}"
                )
                what += ": entries are missing or duplicated"
                findings.damaged(damage(file.path, what, 16, file.first_index))
        first_index = contents.files[0].first_index if contents.files else snapshot.index + 1
        _add_requests(contents, snapshot, min(first_index - 1, snapshot.index))
        damaged = _scan(contents, snapshot, findings)
        if damaged or first_index > 1:
            _refuse_unread(contents.requests, snapshot, damaged)
        if findings.is_damaged:
            return contents
        matching = _match_snapshot(directory, contents, snapshot, findings)
        for file in matching.files[-1:]:
            _note_leftovers(file, findings)
            file.begin()
            directory.sync_path_of(file.path)
        return matching
    except BaseException:
        contents.close()
        raise


def _open_files(
    directory: LogDirectory, files: list[tuple[int, str]], contents: LogContents, capacity: int, findings: Findings
) -> None:
    for position, (first_index, path) in enumerate(files):
        with findings.checking(path):
            try:
                file = IndexFile.open(path, fs=directory.fs, tolerant=True)
            except IncompleteHeaderError as error:
                if position != len(files) - 1:
                    raise
                if contents.files:
                    first = contents.files[0]
                    capacity = log_capacity(first.first_index, first.capacity, capacity)
                if not _holds_nothing(directory, path, capacity_at(first_index, capacity)):
                    raise
                findings.repaired(path, f"removing an unfinished index file without entries ({error})")
                directory.remove_files([path])
                return
            contents.files.append(file)
            if file.table_error is not None:
                correct_end(file, findings)
            if file.table_error is not None:
                raise file.table_error
            if file.first_index != first_index:
                raise damage(
                    path, f"first index {file.first_index} at offset 16 contradicts the file name, {first_index}", 16
                )
            check_table(file, findings)
            if position < len(files) - 2:
                file.release()


def _holds_nothing(directory: LogDirectory, path: str, capacity: int) -> bool:
    """Return whether a file without a complete header has an empty table and no entries behind it."""
    fs = directory.fs
    handle = fs.open(path)
    try:
        table_end = TABLE_OFFSET + 4 * capacity
        table = fs.pread(handle, 4 * capacity, TABLE_OFFSET)
        rest = fs.pread(handle, _HEADER_REST_MAX + 1, table_end)
    finally:
        fs.close(handle)
    return not any(table) and len(rest) <= _HEADER_REST_MAX and not any(_behind_segments(rest))


def _behind_segments(rest: bytes) -> bytes:
    """Return what follows the segments at the beginning of ``rest``."""
    offset = 0
    while rest[offset : offset + 4].isalpha():
        token, length = rest[offset : offset + 4], int.from_bytes(rest[offset + 4 : offset + 8], "little")
        offset += 8 + length + -length % 4
        if token == b"ITMZ":
            break
    return rest[offset:]


def _remove_empty_files(directory: LogDirectory, contents: LogContents, findings: Findings) -> None:
    """Remove empty files at the end, except for one that is the place for the next entry."""
    files = contents.files
    while len(files) > 1 and not files[-1].count and files[-1].first_index != files[-2].last_index + 1:
        file = files.pop()
        file.close()
        findings.repaired(file.path, "removing an empty index file")
        directory.remove_files([file.path])


def _note_leftovers(file: IndexFile, findings: Findings) -> None:
    """Note what `IndexFile.begin` removes behind the last entry."""
    what = ""
    if file.leftover_count:
        what = f"zeroing {file.leftover_count} offsets after entry {file.last_index}"
        what += ", left by an interrupted write or truncation"
    elif file.may_be_torn and any(file.checksums(file.count, file.capacity)):
        what = f"removing checksums after entry {file.last_index}, whose entries were not written completely"
    if what:
        findings.repaired(file.path, what, TABLE_OFFSET + 4 * file.count, file.last_index + 1)


def _scan(contents: LogContents, snapshot: SnapshotBase, findings: Findings) -> set[int]:
    """Read and check every entry once, and collect the terms, request ids and CONFIG entries.

    Entries below the snapshot are only kept for their request ids, so damaged ones are skipped there. Returns their
    indexes.
    """
    damaged: set[int] = set()
    for file in contents.files:
        with findings.checking(file.path):
            _scan_file(file, contents, snapshot, damaged, findings)
            if file is not contents.files[-1]:
                file.finish()
        if file is not contents.files[-1]:
            file.release()
    return damaged


def _scan_file(
    file: IndexFile, contents: LogContents, snapshot: SnapshotBase, damaged: set[int], findings: Findings
) -> None:
    # Some entries have no checksum, or that of an entry of ours which zmq-raft has overwritten. These are their indexes
    # and new checksums, by position.
    unproved: list[range] = []
    checksums: dict[int, bytes] = {}
    # The position of the first entry that has the checksum of another one.
    replaced: int | None = None
    for found, slot in _corrected_parts(file, findings):
        if isinstance(found, CorruptionError):
            index = found.index or 0
            if index > snapshot.index:
                findings.damaged(found)
                continue
            findings.passed_over(found)
            damaged.add(index)
            if index == snapshot.index:
                # Its term decides whether the log matches the snapshot, and so whether the entries behind it count.
                runs = [(index, _term_of_damaged(file, index, contents.terms.last_term or 1, snapshot.term))]
                contents.terms.extend(_check_terms(file, contents, runs))
            continue
        position = found.first_index - file.first_index
        if slot is not None:
            unproved.append(range(found.first_index, found.last_index + 1))
            if file.has_checksums:
                checksums[position] = checksum_bytes(found, file.start_of(position), MARK_NONE)
            if slot and replaced is None:
                replaced = position
        elif replaced is not None:
            # zmq-raft replaces all entries from some index on. If one of ours follows, the entry is damaged instead.
            findings.damaged(file.checksum_error(replaced))
        contents.note(found, _check_terms(file, contents, found.term_runs()))
    findings.checked(file, unproved)
    if checksums:
        # From now on they count.
        file.store_checksums(checksums)


def _corrected_parts(file: IndexFile, findings: Findings) -> Iterator[Part]:
    """Yield all entries like `IndexFile.parts`. If only the offset of the first damaged one is wrong, correct that.

    Otherwise, the entry behind it would be damaged, too, and no peer could help if it is the first one that they have.
    """
    parts = file.parts(file.first_index, file.last_index)
    for part in parts:
        if isinstance(part.found, CorruptionError):
            index = part.found.index or 0
            if correct_end(file, findings, [(index - file.first_index, part.slot or 0)]):
                parts = file.parts(index, file.last_index)
            else:
                yield part
            break
        yield part
    yield from parts


def _check_terms(file: IndexFile, contents: LogContents, runs: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the runs of terms. Raises CorruptionError if the term of an entry is below that of the entry before."""
    last_term = contents.terms.last_term or 0
    for index, term in runs:
        if term < last_term:
            raise file.entry_error(index, f" has term {term}, below term {last_term} of the entry before it")
        last_term = term
    return runs


def _term_of_damaged(file: IndexFile, index: int, least: int, expected: int) -> int:
    """Return the term of a damaged entry, which is ``least`` or more.

    If the entry matches its checksum with the ``expected`` term, that is right. Otherwise, the term in the file counts.
    But if it is impossible, the offset of the entry is damaged, and ``expected`` is the best guess.
    """
    term_at = REQUEST_ID_SIZE + 1
    position = index - file.first_index
    data = file.entry_bytes(position)
    mended = data[:term_at] + expected.to_bytes(ENTRY_HEADER_SIZE - term_at, "little") + data[ENTRY_HEADER_SIZE:]
    if not file.unmatched(mended, position, position + 1):
        return expected
    term = int.from_bytes(data[term_at:ENTRY_HEADER_SIZE], "little")
    highest = max(least, expected)
    return term if least <= term <= highest else highest


def _add_requests(contents: LogContents, snapshot: SnapshotBase, last_index: int) -> None:
    """Remember the request ids that the snapshot holds for entries up to ``last_index``, which are in no file."""
    context = snapshot.context
    contents.requests.refuse_until(context.requests_forgotten_until)
    try:
        contents.requests.add_packed(context.request_ids, last_index)
    except ValueError as error:
        raise CorruptionError(f"the snapshot of index {snapshot.index}: {error}; {REMEDY}") from None


def _refuse_unread(requests: RequestIndex, snapshot: SnapshotBase, damaged: set[int]) -> None:
    """Refuse the request ids of entries that cannot be read, so that none of them passes for a new one.

    That concerns the ``damaged`` entries below the snapshot, and entries that are in no file.
    """
    if isinstance(snapshot, SnapshotFile):
        requests.refuse_until(snapshot.requests_unknown_until)
    # If our own snapshot lacks an id, the id had been forgotten when the snapshot was taken.
    known = snapshot.context.request_ids if damaged else b""
    for start in range(0, len(known), _PACKED_SIZE):
        if int.from_bytes(known[start + REQUEST_ID_SIZE : start + _PACKED_SIZE], "little") in damaged:
            requests.refuse_until(request_id_seconds(known[start : start + REQUEST_ID_SIZE]))


def give_way(directory: LogDirectory, contents: LogContents, snapshot: SnapshotBase, findings: Findings) -> LogContents:
    """Set the log aside, because a snapshot replaces it. Return the contents of the new log, which has no file yet.

    Raises CorruptionError, OSError.
    """
    contents.close()
    what = (
        f"replacing the log, which ends with entry {contents.last_index}, with the snapshot of entry {snapshot.index}"
    )
    what += f" (term {snapshot.term}); the old log is kept under a name with the date"
    findings.repaired(directory.path, what)
    directory.set_aside()
    old = contents.requests
    behind = LogContents(requests=RequestIndex(old.ttl_ms, old.count_max, old.clock))
    _add_requests(behind, snapshot, snapshot.index)
    return behind


def _match_snapshot(
    directory: LogDirectory, contents: LogContents, snapshot: SnapshotBase, findings: Findings
) -> LogContents:
    if not contents.files:
        return contents
    path, first_index, last_index = contents.files[0].path, contents.files[0].first_index, contents.last_index
    if first_index > snapshot.index + 1:
        raise damage(
            path,
            f"entries {snapshot.index + 1} to {first_index - 1} are missing: neither the snapshot nor a file has them",
            16,
            first_index,
        )
    if last_index < snapshot.index or _conflicts(contents, snapshot):
        return give_way(directory, contents, snapshot, findings)
    term = contents.terms.term_at(snapshot.index + 1)
    if last_index > snapshot.index and term is not None and term < snapshot.term:
        raise damage(
            path,
            f"entry {snapshot.index + 1} has term {term}, below term {snapshot.term} of the snapshot before it",
            index=snapshot.index + 1,
        )
    return contents


def _conflicts(contents: LogContents, snapshot: SnapshotBase) -> bool:
    """Return whether the log has another entry than the snapshot at the snapshot's index."""
    if not contents.files[0].first_index <= snapshot.index <= contents.last_index:
        return False
    return contents.terms.term_at(snapshot.index) != snapshot.term
