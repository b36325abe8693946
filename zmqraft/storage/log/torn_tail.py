"""Find out what a crash did to the end of a log: which entries are torn, which are damaged, which offsets are wrong.

A torn entry provably was never acknowledged, so it is removed. A damaged entry may have been acknowledged, so the log
does not open with it. The proofs assume that there was only one fault: a crash, or one damaged place.

An entry is acknowledged only after an fdatasync that covers it. Everything that is written between two syncs is one
*unit*, and a crash may lose any of its sectors (512 bytes). Each file is synced before the next one gets its first
entry, so only the newest file with entries can be torn. In that file, only the last unit can be torn, and the one
before it if that was still being synced.

**Files with checksums that we were writing to** (`checksum_segment` explains how we know that):

- *Lost sector.* Nothing was on the disk where the unit is, except for the end of the unit before. So a lost sector
  reads as zeros, or as the end of that unit and then zeros. A torn entry therefore does not match its checksum, and
  either the file ends within it, or it has zeros from its beginning, or from the beginning of a sector, to the end of
  that sector. It is removed with everything behind it, which belongs to the same unit.
- *Flipped bit.* An intact entry can contain such zeros, too. So if a single flipped bit in the entry or its checksum
  explains why they do not match (`flipped_bit`), the entry counts as damaged. It may have been acknowledged, and the
  peer asks the others for it before it takes part.
- *Proof of durability.* An entry that matches its checksum and is marked as the first of a unit proves that everything
  before it was durable, or everything before the previous unit. So does the count in the record. An entry that was
  durable and does not match is damaged, whatever it looks like.
- *No lost sector.* An entry that does not match although none of its sectors is lost is damaged.
- *No checksum.* An entry without a checksum and without a lost sector is complete. Either the sector of the checksum
  was lost, or zmq-raft wrote the entry behind ours. It is kept and gets a checksum. So does an entry that has only the
  first bytes of its checksum, because a process was killed while it added that, and so do entries at the end that
  zmq-raft wrote over ours. (There is one exception: if we crashed while writing to this file, and an entry that
  zmq-raft wrote afterwards contains such zeros, it is taken for a torn one, because our own last write could look the
  same.)
- *Wrong offset.* If the checksum of an entry matches for another end than its offset says, the offset is corrected.
  Either one of its bits flipped, or a killed process had written only a part of it. The entry is complete, and a
  complete entry may always be kept.
- *Half-zeroed offset.* A process may be killed while it zeroes the first offset of a truncation. The record says which
  offset that is, and its entry is removed.
- *Zero offset.* An offset that is 0, although the checksums behind it prove that it was not, is damaged. The record of
  a closed file contains the offset of its last entry, so that one is restored.

**Files without checksums, and files that zmq-raft wrote last.** Here the size of the file is the evidence, since a
completed fdatasync makes it durable:

- An entry beyond the end of its file was never acknowledged. This is usual after a power cut: the table of offsets is
  in a block that existed before, so it is written back ahead of the data.
- But if the offset of the *last* entry is damaged, it may point beyond the end of the file, too, and then the entry is
  good. So entries are removed only if the file ends exactly where an entry ends (nothing of the others is there), or if
  more than one entry misses bytes (offsets rise, so one damaged offset cannot cause that). If only the last entry is
  incomplete, nothing in the file can tell a torn write from a damaged offset, and the log does not open.
- Entries at the end of the log that are all zero were never written: the file system had stored the new size of the
  file, but not its data. No written entry is all zero, since terms start at 1.
- If a data block between good ones was not written back, nothing can detect that.
"""

from __future__ import annotations

import contextlib
import logging
from array import array

from zmqraft.errors import CorruptionError
from zmqraft.storage.checksums import count_matching, find_end
from zmqraft.storage.fs.failure import SECTOR_SIZE, has_lost_sector
from zmqraft.storage.fs.token_file import damage
from zmqraft.storage.log.checksum_segment import (
    MARK_DURABLE,
    MARK_NONE,
    MARK_SYNCING,
    FileState,
    is_one_bit_off,
    mark_of,
)
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile

_log = logging.getLogger(__name__)


class Findings:
    """Receives what is wrong in a log that is opened. Here, repairs are logged, and the first damage is raised.

    `zmqraft.storage.recovery.verification` collects all findings instead. So opening continues after damage.
    """

    #: Whether anything was damaged so far.
    is_damaged = False

    def repaired(self, path: str, repair: str, offset: int | None = None, index: int | None = None) -> None:
        """Note a repair that is being made: a text like "removing ...", and the place."""
        place = {"file": path, "offset": offset, "index": index}
        _log.warning("%s: %s", path, repair, extra={key: value for key, value in place.items() if value is not None})

    def damaged(self, error: CorruptionError) -> None:
        """Note damage with which a log does not open."""
        raise error

    def passed_over(self, error: CorruptionError) -> None:
        """Note a damaged entry below the snapshot."""
        _log.warning("%s; ignored, because the entry is below the snapshot", error, extra={"index": error.index})

    def checking(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which a file is checked. Errors in it are about this file."""
        return contextlib.nullcontext()

    def checked(self, file: IndexFile, unproved: list[range]) -> None:
        """Note that all entries of a file were read. Those with the indexes ``unproved`` match no checksum."""
        if unproved and file.has_checksums:
            first, count = unproved[0].start, sum(map(len, unproved))
            what = f"adding the checksums of {count} entries, from {first} on, which had none"
            self.repaired(file.path, what, index=first)


def check_table(file: IndexFile, findings: Findings) -> None:
    """Look for a damaged offset that makes the table end early, and restore it if it is known.

    Raises CorruptionError if it is not known, OSError.
    """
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
    behind = file.count + 1
    if record.state is FileState.CLOSED:
        # A truncation never zeroes one offset and leaves those behind it.
        damaged = file.count < record.entry_count - 1 and 0 not in table[behind : record.entry_count]
        damaged = damaged and table[record.entry_count - 1] == record.end
    else:
        damaged = file.count < record.entry_count or _proves_entry_before(file, table, behind)
    if damaged and not correct_end(file, findings):
        offset = TABLE_OFFSET + 4 * file.count
        raise damage(
            file.path,
            f"the offset of entry {file.last_index + 1}, stored at {offset}, is 0, but the entry was durable",
            offset,
            file.last_index + 1,
        )


def _restore_last_end(file: IndexFile, position: int, end: int, findings: Findings) -> None:
    """Restore the offset of the last entry of a closed file, if the entry is still intact.

    If zmq-raft had removed that entry, it comes back. That does no harm: the log is as it was before the truncation.
    """
    table = file.read_table()
    stored, before = table[position], table[position - 1] if position else 0
    if stored == end or file.count < position or not before < end:
        return
    (slot,) = file.checksums(position, position + 1)
    data = file.read_bytes(before, end)
    if find_end(file.first_index + position, data, before, end, end + 1, 1, slot) is not None:
        _store_end(file, position, stored, end, findings)


def _store_end(file: IndexFile, position: int, stored: int, end: int, findings: Findings) -> None:
    index = file.first_index + position
    what = f"correcting the offset of entry {index}, which is complete, from {stored} to {end}"
    findings.repaired(file.path, what, TABLE_OFFSET + 4 * position, index)
    file.store_end(position, end)


def _proves_entry_before(file: IndexFile, table: array[int], behind: int) -> bool:
    """Return whether the first entry without an offset exists, and the entries behind it prove that it was durable."""
    if behind >= file.capacity or not table[behind] > file.data_size:
        return False
    position = behind - 1
    stop = next((at for at in range(behind, file.capacity) if not table[at]), file.capacity)
    slots = file.checksums(position, stop)
    data = memoryview(file.read_bytes(file.data_size, max(table[behind:stop])))
    index = file.first_index + position
    end = find_end(index, data, file.data_size, file.data_size + 1, table[behind], 1, slots[0])
    if end is None:
        return False
    table[position] = end
    under_way = False
    for at in range(behind, stop):
        mark = mark_of(slots[at - position])
        if mark == MARK_NONE or not table[at - 1] < table[at]:
            continue
        own = slots[at - position : at - position + 1]
        if count_matching(file.first_index, data[table[at - 1] - file.data_size :], table, own, at, at + 1):
            if mark == MARK_DURABLE or under_way:
                return True
            under_way = True
    return False


def newest_with_entries(files: list[IndexFile]) -> IndexFile | None:
    """Return the only file whose end a crash can have torn, or None. ``files`` are in the order of their indexes."""
    return next((file for file in reversed(files) if file.count or file.unordered_end is not None), None)


def trim_torn_tail(files: list[IndexFile], snapshot_index: int, findings: Findings) -> None:
    """Remove torn entries from the end of the log; the module docstring explains how they are recognized.

    Damaged entries up to ``snapshot_index`` are left alone, since they are not read any more. Raises CorruptionError,
    OSError.
    """
    file = newest_with_entries(files)
    for other in files:
        if other.unordered_end is not None and other is not file:
            findings.damaged(other.unordered_error(other.count, other.unordered_end, other.data_size))
    if file is None:
        return
    with findings.checking(file.path):
        unmatched = None
        if file.may_be_torn:
            # Not in a closed file: zmq-raft may have removed its last entries since.
            unmatched = file.all_unmatched()
            if correct_end(file, findings, unmatched):
                unmatched = None
        kept = count_untorn(file, snapshot_index, unmatched)
        first = file.first_index + kept
        if file.unordered_end is not None and kept == file.count:
            what = f"removing entry {first}, which was not written or removed completely"
            findings.repaired(file.path, f"{what}, and never acknowledged", TABLE_OFFSET + 4 * kept, first)
        if kept < file.count:
            what = f"removing entries {first} to {file.last_index}, which were not written completely"
            findings.repaired(file.path, f"{what} and never acknowledged", file.file_offset(first), first)
            file.truncate(kept)


def correct_end(file: IndexFile, findings: Findings, unmatched: list[tuple[int, int]] | None = None) -> bool:
    """Correct an offset if the checksum of its entry shows where the entry really ends. Return whether it did.

    Only the first entry that does not match its checksum, or else the one behind the last, can have such an offset.
    ``unmatched`` is `IndexFile.all_unmatched` if that is known. Raises CorruptionError, OSError.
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
    """Return the end for which the checksum of an entry matches, or None.

    Tries ends that differ from the ``stored`` one in a single bit, or in the upper bytes, which were not written.
    """
    start = file.start_of(position)
    (slot,) = file.checksums(position, position + 1)
    if not slot:
        return None
    data = file.read_bytes(start, file.file_size() - file.data_offset)
    stop = start + len(data)
    index = file.first_index + position
    for end in sorted(stored ^ 1 << bit for bit in range(32)):
        if start < end <= stop and find_end(index, data, start, end, end + 1, 1, slot) is not None:
            return end
    step = 256
    first = max(stored + step, start + step - (start - stored) % step)
    if not stored or first > stop:
        return None
    return find_end(index, data, start, first, stop + 1, step, slot)


def count_untorn(file: IndexFile, snapshot_index: int = 0, unmatched: list[tuple[int, int]] | None = None) -> int:
    """Return how many entries remain in a file without those that a crash has torn. Changes nothing.

    ``file`` is the newest one with entries, and ``unmatched`` is its `IndexFile.all_unmatched` if that is known. Raises
    CorruptionError if an entry is damaged and not torn, OSError.
    """
    if file.may_be_torn:
        kept = _count_before_torn(file, snapshot_index, file.all_unmatched() if unmatched is None else unmatched)
        end = file.unordered_end if kept == file.count else None
        if end is not None and not (_was_being_zeroed(file, kept, end) or _find_true_end(file, kept, end)):
            raise file.unordered_error(kept, end, file.data_size)
        return kept
    if file.has_checksums and not file.modified_by_zmq_raft:
        # Everything was durable when we closed the file, so whatever is missing now is damaged.
        return file.count
    kept = _count_within_file(file)
    # No written entry is all zero.
    while kept and not any(file.entry_bytes(kept - 1)):
        kept -= 1
    return kept


def _count_before_torn(file: IndexFile, snapshot_index: int, unmatched: list[tuple[int, int]]) -> int:
    """Return how many entries precede the first torn one."""
    record = file.record
    durable = record.entry_count if record is not None and record.state is FileState.OPEN else 0
    slots = file.checksums(0, file.count)
    bad = {position for position, _ in unmatched}
    under_way = False
    for position in range(file.count - 1, durable - 1, -1):
        mark = MARK_NONE if position in bad else mark_of(slots[position])
        if mark == MARK_DURABLE or (mark == MARK_SYNCING and under_way):
            durable = position
            break
        under_way = under_way or mark == MARK_SYNCING
    for position, slot in unmatched:
        if position < durable:
            continue
        if _was_being_zeroed(file, position, file.ends[position]):
            return position
        data, end = file.entry_bytes(position), file.ends[position]
        is_damaged = slot != 0 and is_one_bit_off(data, file.first_index + position, end, slot)
        if not is_damaged and _has_lost_sector(file, position):
            return position
        if slot and file.first_index + position > snapshot_index:
            raise file.checksum_error(position)
    return file.count


def _has_lost_sector(file: IndexFile, position: int) -> bool:
    """Return whether the file ends within an entry, or a sector of the entry was not written."""
    start, end = file.start_of(position), file.ends[position]
    # What follows the entry in its last sector was lost with it.
    data = file.read_bytes(start, end + -(file.data_offset + end) % SECTOR_SIZE)
    return len(data) < end - start or has_lost_sector(data, file.data_offset + start)


def _was_being_zeroed(file: IndexFile, position: int, end: int) -> bool:
    """Return whether a truncation was interrupted while it zeroed this offset, so that the lowest byte is 0."""
    return file.was_being_cut_at(position) and end & 0xFF == 0


def _count_within_file(file: IndexFile) -> int:
    """Return how many entries are completely in the file. Raises CorruptionError if that cannot be told reliably."""
    available = file.file_size() - file.data_offset
    if available >= file.data_size:
        return file.count
    kept = file.count_within(available)
    if kept == file.count - 1 and file.start_of(kept) != available:
        raise damage(
            file.path,
            f"the file ends at {file.data_offset + available}, within its last entry {file.last_index}, "
            f"which takes the bytes from {file.file_offset(file.last_index)} to "
            f"{file.data_offset + file.data_size}: either a crash tore the entry, or its offset, stored at "
            f"{TABLE_OFFSET + 4 * (file.count - 1)}, is damaged",
            file.data_offset + available,
            file.last_index,
        )
    return kept
