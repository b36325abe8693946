"""Classify what a crash left at the end of a log: torn entries, corrupt entries and wrong offsets.

A torn entry provably was never acknowledged, so it is removed. A corrupt entry may have been acknowledged, so the log
does not open. The reasoning assumes a single fault: one crash, or corruption in one location.

An entry is acknowledged only after an fdatasync covers it. The writes between two syncs form a *sync group*, and a
crash may lose any of its 512-byte sectors. Each file is synced before the next file receives an entry, so only the
newest non-empty file can be torn. Within it, only the last group can be torn, plus the previous group if it was still
being synced.

**Files with checksums that zmqraft had open for writing** (see ``checksum_segment``):

- *Lost sector.* Before the write, the group's sectors held at most the end of the previous group. A lost sector
  therefore reads as zeros, possibly after that end. A torn entry fails its checksum, and either the file ends inside
  it, or it is zero from its own start or a sector's start to the end of that sector. It is removed along with all later
  entries, which belong to the same group.
- *Bit flip.* An intact entry can contain such zeros too. If a single bit flip in the entry or its checksum explains the
  mismatch (`is_one_bit_off`), the entry is corrupt. It may have been acknowledged, so the peer fetches it from other
  peers before it rejoins.
- *Lost term.* If an entry has no request id and its term is a power of two, a lost sector with only its header is also
  one bit off, and a cluster of one could not repair that. No term is 0, so the checksum restores it.
- *Proof of durability.* A verified entry that is marked as the first of a group proves that everything before it, or
  before the previous group, was durable. The entry count in the file's status record proves the same for the entries
  that it counts. A durable entry that fails its checksum is always corrupt.
- *No lost sector.* An entry that fails its checksum without a lost sector is corrupt.
- *No checksum.* An entry with neither a checksum nor a lost sector is complete: the checksum's sector was lost, or
  zmq-raft appended the entry. It is kept and its checksum is backfilled. The same applies to a checksum that a killed
  process backfilled only partially, and to trailing entries that zmq-raft overwrote. One exception: if zmqraft crashed
  with the file open, and an entry that zmq-raft appended later contains such zeros, it is indistinguishable from a torn
  write and is removed.
- *Wrong offset.* If an entry's checksum matches for a different end than the stored offset, the offset is corrected.
  Either a bit flipped, or a killed process wrote it partially. The entry is complete, and keeping a complete entry is
  always safe.
- *Partially zeroed offset.* A process may be killed while zeroing the first offset of a truncation. The record
  identifies that offset, and its entry is removed.
- *Zero offset.* An offset of 0 is corrupt if later checksums prove that the entry existed. The record of a closed file
  holds the last offset, which can therefore be restored.

**Files without checksums, and files that zmq-raft wrote last.** Here the evidence is the file size, which a completed
fdatasync makes durable:

- An entry beyond the end of its file was never acknowledged. This is common after a power failure: the offset table is
  in an existing block, which is written back before the data.
- But a corrupt offset of the *last* entry can also point beyond the end of the file, although the entry is intact. So
  entries are removed only if the file ends exactly at an entry boundary, or if more than one entry is incomplete
  (offsets increase, so one corrupt offset cannot cause that). If only the last entry is incomplete, a torn write is
  indistinguishable from a corrupt offset, and the log does not open.
- Trailing all-zero entries were never written: the file system persisted the new size but not the data. No real entry
  is all zeros, because terms start at 1.
- A lost data block between intact blocks is undetectable.
"""

from __future__ import annotations

import contextlib
from array import array

from zmqraft._logging import get_logger
from zmqraft.constants import ENTRY_HEADER_SIZE, INTEGER_MAX, REQUEST_ID_SIZE
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryType
from zmqraft.protocol.frames import encode_entry
from zmqraft.storage.checksums import count_matching, find_end
from zmqraft.storage.fs.failure import SECTOR_SIZE, has_lost_sector
from zmqraft.storage.fs.token_file import corruption_error
from zmqraft.storage.log.checksum_segment import (
    MARK_DURABLE,
    MARK_NONE,
    MARK_SYNCING,
    FileState,
    is_one_bit_off,
    mark_of,
)
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile

_log = get_logger(__name__)


class Findings:
    """Receives the problems found while opening a log. By default, repairs are logged and corruption is raised.

    `zmqraft.storage.recovery.verification` subclasses it to collect all findings and continue past corruption.
    """

    #: Whether any corruption has been found.
    is_corrupt = False

    def on_repair(self, path: str, repair: str, offset: int | None = None, index: int | None = None) -> None:
        """Report a repair, described like "removing ...", and its location."""
        location = {"file": path, "offset": offset, "index": index}
        _log.warning("%s: %s", path, repair, extra={key: value for key, value in location.items() if value is not None})

    def on_corruption(self, error: CorruptionError) -> None:
        """Report corruption that prevents the log from opening."""
        raise error

    def on_ignored(self, error: CorruptionError) -> None:
        """Report a corrupt entry below the snapshot."""
        _log.warning("%s; ignored, because the entry is below the snapshot", error, extra={"index": error.index})

    def file_context(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that attributes errors to the file at ``path``."""
        return contextlib.nullcontext()

    def on_checked(self, file: IndexFile, unverified: list[range]) -> None:
        """Report that a file was read completely. ``unverified`` are the indexes without a valid checksum."""
        if unverified and file.has_checksums:
            first, count = unverified[0].start, sum(map(len, unverified))
            message = f"adding the checksums of {count} entries, from {first} on, which had none"
            self.on_repair(file.path, message, index=first)


def check_table(file: IndexFile, findings: Findings) -> None:
    """Restore a corrupt offset that ends the table early, or raise CorruptionError if that is impossible."""
    record = file.record
    if record is None or record.state is FileState.TRUNCATING:
        return
    if record.state is FileState.CLOSED and not file.modified_by_zmq_raft:
        return
    if record.state is FileState.CLOSED and record.entry_count:
        _restore_last_end(file, record.entry_count - 1, record.end, findings)
    if file.count >= file.capacity:
        return
    table = file.read_table()
    next_position = file.count + 1
    if record.state is FileState.CLOSED:
        # A truncation never zeroes one offset while leaving later offsets intact.
        corrupt = file.count < record.entry_count - 1 and 0 not in table[next_position : record.entry_count]
        corrupt = corrupt and table[record.entry_count - 1] == record.end
    else:
        corrupt = file.count < record.entry_count or _is_next_entry_durable(file, table, next_position)
    if corrupt and not correct_end(file, findings):
        index, offset = file.last_index + 1, TABLE_OFFSET + 4 * file.count
        message = f"the offset of entry {index}, stored at {offset}, is 0, but the entry was durable"
        raise corruption_error(file.path, message, offset, index)


def _restore_last_end(file: IndexFile, position: int, end: int, findings: Findings) -> None:
    """Restore the offset of the last entry of a closed file, if the entry is still intact.

    If zmq-raft had removed that entry, it reappears. This is safe: the log is as it was before the truncation.
    """
    table = file.read_table()
    stored, start = table[position], table[position - 1] if position else 0
    if stored == end or file.count < position or not start < end:
        return
    (checksum,) = file.checksums(position, position + 1)
    data = file.read_bytes(start, end)
    if find_end(file.first_index + position, data, start, end, end + 1, 1, checksum) is not None:
        _store_end(file, position, stored, end, findings)


def _store_end(file: IndexFile, position: int, stored: int, end: int, findings: Findings) -> None:
    index = file.first_index + position
    message = f"correcting the offset of entry {index}, which is complete, from {stored} to {end}"
    findings.on_repair(file.path, message, TABLE_OFFSET + 4 * position, index)
    file.store_end(position, end)


def _is_next_entry_durable(file: IndexFile, table: array[int], next_position: int) -> bool:
    """Return whether the first entry without an offset exists, and later entries prove that it was durable."""
    if next_position >= file.capacity or not table[next_position] > file.data_size:
        return False
    position = next_position - 1
    stop = next((i for i in range(next_position, file.capacity) if not table[i]), file.capacity)
    checksums = file.checksums(position, stop)
    data = memoryview(file.read_bytes(file.data_size, max(table[next_position:stop])))
    index = file.first_index + position
    end = find_end(index, data, file.data_size, file.data_size + 1, table[next_position], 1, checksums[0])
    if end is None:
        return False
    table[position] = end
    in_flight = False
    for i in range(next_position, stop):
        mark = mark_of(checksums[i - position])
        if mark == MARK_NONE or not table[i - 1] < table[i]:
            continue
        checksum = checksums[i - position : i - position + 1]
        if count_matching(file.first_index, data[table[i - 1] - file.data_size :], table, checksum, i, i + 1):
            if mark == MARK_DURABLE or in_flight:
                return True
            in_flight = True
    return False


def newest_with_entries(files: list[IndexFile]) -> IndexFile | None:
    """Return the only file that a crash can have torn, or None. ``files`` must be in index order."""
    return next((file for file in reversed(files) if file.count or file.unordered_end is not None), None)


def trim_torn_tail(files: list[IndexFile], snapshot_index: int, findings: Findings) -> None:
    """Remove torn entries from the end of the log, as described in the module docstring.

    Corrupt entries up to ``snapshot_index`` are ignored, because they are no longer read.

    Raises:
        CorruptionError: An entry or offset is corrupt rather than torn.
    """
    file = newest_with_entries(files)
    for other in files:
        if other.unordered_end is not None and other is not file:
            findings.on_corruption(other.unordered_error(other.count, other.unordered_end, other.data_size))
    if file is None:
        return
    with findings.file_context(file.path):
        unmatched = None
        if file.may_be_torn:
            # Not in a closed file: zmq-raft may have removed its last entries since.
            unmatched = file.all_unmatched()
            if _restore_terms(file, findings, unmatched):
                unmatched = file.all_unmatched()
            if correct_end(file, findings, unmatched):
                unmatched = None
        kept = _count_untorn(file, snapshot_index, unmatched)
        first = file.first_index + kept
        if file.unordered_end is not None and kept == file.count:
            message = f"removing entry {first}, which was not written or removed completely"
            findings.on_repair(file.path, f"{message}, and never acknowledged", TABLE_OFFSET + 4 * kept, first)
        if kept < file.count:
            message = f"removing entries {first} to {file.last_index}, which were not written completely"
            findings.on_repair(file.path, f"{message} and never acknowledged", file.file_offset(first), first)
            file.truncate(kept)


def _restore_terms(file: IndexFile, findings: Findings, unmatched: list[tuple[int, int]]) -> bool:
    """Complete the entries that lack only the one set bit of their header, and return whether there were any."""
    has_restored = False
    for position, checksum in unmatched:
        index, start, end = file.first_index + position, file.start_of(position), file.ends[position]
        if not checksum or file.read_bytes(start, start + ENTRY_HEADER_SIZE) != bytes(ENTRY_HEADER_SIZE):
            continue
        data = file.entry_bytes(position)
        if len(data) <= ENTRY_HEADER_SIZE or not is_one_bit_off(data, index, end, checksum):
            continue
        for term in (1 << bit for bit in range(INTEGER_MAX.bit_length())):
            entry = encode_entry(bytes(REQUEST_ID_SIZE), EntryType.STATE, term, data[ENTRY_HEADER_SIZE:])
            if find_end(index, entry, start, end, end + 1, 1, checksum) is not None:
                message = f"restoring the term {term} of entry {index}, which is otherwise complete"
                findings.on_repair(file.path, message, file.file_offset(index), index)
                file.store_header(position, entry[:ENTRY_HEADER_SIZE])
                has_restored = True
                break
    return has_restored


def correct_end(file: IndexFile, findings: Findings, unmatched: list[tuple[int, int]] | None = None) -> bool:
    """Correct an offset if the entry's checksum reveals its true end.

    The only candidate is the first mismatching entry or, if all entries match, the first position without an offset.
    ``unmatched`` is the result of `IndexFile.all_unmatched`, if available.

    Returns:
        Whether an offset was corrected.
    """
    if file.record is None or file.record.state is FileState.TRUNCATING:
        return False
    unmatched = file.all_unmatched() if unmatched is None else unmatched
    position = unmatched[0][0] if unmatched else file.count
    if position == file.capacity:
        return False
    stored = file.read_table()[position]
    end = _find_true_end(file, position, stored)
    if end is None:
        return False
    _store_end(file, position, stored, end, findings)
    return True


def _find_true_end(file: IndexFile, position: int, stored: int) -> int | None:
    """Search the end offsets that differ from ``stored`` by one bit flip or by unwritten high bytes.

    Returns:
        The end at which the entry matches its checksum, or None.
    """
    start = file.start_of(position)
    (checksum,) = file.checksums(position, position + 1)
    if not checksum:
        return None
    data = file.read_bytes(start, file.file_size() - file.data_offset)
    stop = start + len(data)
    index = file.first_index + position
    for end in sorted(stored ^ 1 << bit for bit in range(32)):
        if start < end <= stop and find_end(index, data, start, end, end + 1, 1, checksum) is not None:
            return end
    step = 256
    first = max(stored + step, start + step - (start - stored) % step)
    if not stored or first > stop:
        return None
    return find_end(index, data, start, first, stop + 1, step, checksum)


def _count_untorn(file: IndexFile, snapshot_index: int, unmatched: list[tuple[int, int]] | None) -> int:
    """Find the first torn entry of the newest non-empty file, without modifying it.

    ``unmatched`` is the result of `IndexFile.all_unmatched`, if available.

    Returns:
        The number of entries to keep.

    Raises:
        CorruptionError: An entry is corrupt rather than torn.
    """
    if file.may_be_torn:
        kept = _count_before_torn(file, snapshot_index, file.all_unmatched() if unmatched is None else unmatched)
        end = file.unordered_end if kept == file.count else None
        if end is not None and not (_was_being_zeroed(file, kept, end) or _find_true_end(file, kept, end)):
            raise file.unordered_error(kept, end, file.data_size)
        return kept
    if file.has_checksums and not file.modified_by_zmq_raft:
        # Everything was durable when the file was closed, so anything missing is corruption.
        return file.count
    kept = _count_within_file(file)
    # No written entry is all zero.
    while kept and not any(file.entry_bytes(kept - 1)):
        kept -= 1
    return kept


def _count_before_torn(file: IndexFile, snapshot_index: int, unmatched: list[tuple[int, int]]) -> int:
    """Return how many entries precede the first torn entry."""
    record = file.record
    durable = record.entry_count if record is not None and record.state is FileState.OPEN else 0
    checksums = file.checksums(0, file.count)
    mismatched = {position for position, _ in unmatched}
    in_flight = False
    for position in range(file.count - 1, durable - 1, -1):
        mark = MARK_NONE if position in mismatched else mark_of(checksums[position])
        if mark == MARK_DURABLE or (mark == MARK_SYNCING and in_flight):
            durable = position
            break
        in_flight = in_flight or mark == MARK_SYNCING
    for position, checksum in unmatched:
        if position < durable:
            continue
        if _was_being_zeroed(file, position, file.ends[position]):
            return position
        data, end = file.entry_bytes(position), file.ends[position]
        is_flipped = checksum != 0 and is_one_bit_off(data, file.first_index + position, end, checksum)
        if not is_flipped and _has_lost_sector(file, position):
            return position
        if checksum and file.first_index + position > snapshot_index:
            raise file.checksum_error(position)
    return file.count


def _has_lost_sector(file: IndexFile, position: int) -> bool:
    """Return whether the file ends within an entry, or a sector of the entry was not written."""
    start, end = file.start_of(position), file.ends[position]
    # What follows the entry in its last sector was lost with it.
    data = file.read_bytes(start, end + -(file.data_offset + end) % SECTOR_SIZE)
    return len(data) < end - start or has_lost_sector(data, file.data_offset + start)


def _was_being_zeroed(file: IndexFile, position: int, end: int) -> bool:
    """Return whether a truncation was interrupted while zeroing this offset, leaving its low byte 0."""
    return file.was_truncating_at(position) and end & 0xFF == 0


def _count_within_file(file: IndexFile) -> int:
    """Return the number of complete entries in the file, or raise CorruptionError if it is ambiguous."""
    available = file.file_size() - file.data_offset
    if available >= file.data_size:
        return file.count
    kept = file.count_within(available)
    if kept == file.count - 1 and file.start_of(kept) != available:
        raise corruption_error(
            file.path,
            f"the file ends at {file.data_offset + available}, within its last entry {file.last_index}, "
            f"which spans the bytes from {file.file_offset(file.last_index)} to "
            f"{file.data_offset + file.data_size}: either a crash tore the entry, or its offset, stored at "
            f"{TABLE_OFFSET + 4 * (file.count - 1)}, is corrupt",
            file.data_offset + available,
            file.last_index,
        )
    return kept
