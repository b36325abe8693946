"""Decide where the entries of an index file end, after a crash or damage. Dropping an entry needs proof.

An entry is *torn* if a crash left it partly written. An entry is acknowledged only after a sync, and a crash can lose
any sector that was written since the last sync. Files are zero-filled, so a lost sector reads as zeros, or lies beyond
the end of the file. The rules below assume a single fault: one crash, or damage to one sector or file. They rely on the
*status record* and the *sync marks* of a file, which ``checksum_segment`` describes.

1. **Checksums restore offsets** (`rebuild_offsets`). A checksum covers the entry's end offset, so a lost offset can be
   found again. Keeping a complete entry is always safe. Even if zmq-raft had removed the entry, keeping it only returns
   the log to an earlier state.
2. **Durable entries are never dropped** (`_count_durable`). The status record and the sync marks say which entries were
   synced. If one of these entries is missing, the log is corrupt.
3. **Any other entry is torn if a lost sector explains its damage** (`_count_before_torn`). A torn entry was never
   acknowledged, and neither were the entries after it, so they are all dropped. If a single flipped bit explains the
   damage too, only other peers can tell which happened: see `SuspectEntryError`. An entry that lacks only its checksum
   is kept.
4. **A closed file counts as changed by zmq-raft only if it ends with an entry of zmq-raft**
   (`_ends_with_foreign_entry`). zmq-raft truncates a file only to write other entries, and it stores no checksums. So
   the size of the file must show whether its entries are complete (`_count_written`). In an open file, zmq-raft's
   entries look like entries whose checksums a crash has lost. There, they count as zmq-raft's only if zmq-raft also
   wrote the last record of the state file (`Findings.follows_zmq_raft`).

Rule 3 has a price. Suppose that after a crash, damage zeroes a sector with data or checksums of the last entries, which
were synced but are not yet recorded as durable. This damage looks exactly like a torn write.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.constants import CHECKPOINT_DATA, ENTRY_HEADER_SIZE, INTEGER_MAX, REQUEST_ID_SIZE
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryType
from zmqraft.storage.checksums import find_end
from zmqraft.storage.fs.failure import SECTOR_SIZE, lost_sectors
from zmqraft.storage.fs.token_file import corruption_detail, corruption_error
from zmqraft.storage.log.checksum_segment import (
    MARK_DURABLE,
    MARK_SYNCING,
    FileState,
    is_checksum_flipped,
    is_data_flipped,
    mark_of,
    matches,
)
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile

logger = get_logger(__name__)

#: `_restore_lost_bit` searches only lost parts of at most this many bytes. Each candidate matches by chance with
#: probability 2**-30, so the number of candidates must be small.
_LOST_SIZE_MAX: Final = 32
#: The last entry may end with zero bytes, which look like unwritten space. `_search_end` tries up to this many of them.
#: The limit is small for the same reason.
_TRAILING_ZEROS_MAX: Final = 64


class SuspectEntryError(CorruptionError):
    """Either a crash tore an entry before it was acknowledged, or a bit has flipped since.

    A peer treats the entry as corrupt, and asks the other peers for a copy. If the cluster has only one member, there
    is nobody to ask, so the entry counts as torn.
    """


class Findings:
    """Receives the problems found while opening a log. By default, repairs are logged and corruption is raised.

    `zmqraft.storage.recovery.verification` subclasses it to collect all findings and continue past corruption.

    Args:
        follows_zmq_raft: Whether the state file shows that zmq-raft has run since the log was last open here.
        is_only_member: Whether no other peer has a copy of the log; see `SuspectEntryError`.
    """

    def __init__(self, *, follows_zmq_raft: bool = False, is_only_member: bool = False) -> None:
        self.follows_zmq_raft = follows_zmq_raft
        self.is_only_member = is_only_member
        #: Whether any corruption has been found.
        self.is_corrupt = False
        #: Whether only some files of the log are opened, so that gaps between the files are expected.
        self.is_partial = False

    def on_repair(self, path: str, repair: str, offset: int | None = None, index: int | None = None) -> None:
        """Report a repair, described like "removing ...", and its location."""
        location = {"file": path, "offset": offset, "index": index}
        extra = {key: value for key, value in location.items() if value is not None}
        logger.warning("%s: %s", path, repair, extra=extra)

    def on_corruption(self, error: CorruptionError) -> None:
        """Report corruption that prevents the log from opening."""
        raise error

    def on_ignored(self, error: CorruptionError) -> None:
        """Report a corrupt entry below the snapshot."""
        detail = corruption_detail(error)
        message = "%s: %s; ignored, because the entry is below the snapshot"
        logger.warning(message, error.path, detail, extra={"index": error.index})

    def file_context(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that attributes errors to the file at ``path``."""
        return contextlib.nullcontext()

    def on_checked(self, file: IndexFile, unverified: list[range]) -> None:
        """Report that a file was read completely. ``unverified`` are the indexes without a valid checksum."""
        if unverified and file.has_checksums:
            count = sum(map(len, unverified))
            first = unverified[0].start
            message = f"adding the checksums of {count} entries, from {first} on, which had none"
            self.on_repair(file.path, message, index=first)


# --- rule 1: lost offsets ---------------------------------------------------------------------------------------------


def rebuild_offsets(file: IndexFile, findings: Findings) -> bool:
    """Restore the offsets of intact entries, and return whether any was wrong."""
    has_changed = False
    while file.has_checksums and _rebuild_next_run(file, findings):
        has_changed = True
    return has_changed


def _rebuild_next_run(file: IndexFile, findings: Findings) -> bool:
    """Repair the first run of offsets that can be restored, and return whether there was such a run."""
    for run in _unverified_runs(file):
        ends = _find_ends(file, run)
        if ends:
            first = file.first_index + run.start
            message = f"restoring the offsets of entries {first} to {first + len(ends) - 1}, which are complete"
            findings.on_repair(file.path, message, TABLE_OFFSET + 4 * run.start, first)
            file.store_ends(run.start, ends)
            return True
    return False


def _unverified_runs(file: IndexFile) -> Iterator[range]:
    """Yield each range of consecutive positions that fail their checksums, or that have no offset."""
    assert file.record is not None
    stop = file.capacity
    if file.record.state is FileState.TRUNCATING:
        # The offsets that a truncation has zeroed must stay zero.
        stop = file.record.entry_count
    positions = [position for position, _ in file.all_unmatched()]
    # The first position without an offset stands for all of them.
    positions.append(file.count)
    for run in _consecutive_ranges(positions):
        if run.start >= stop:
            continue
        if run[-1] == file.count:
            yield range(run.start, stop)
        else:
            yield run


def _consecutive_ranges(positions: list[int]) -> list[range]:
    """Group ascending positions into ranges. For example, 1, 2, 5 gives ``[range(1, 3), range(5, 6)]``."""
    ranges: list[range] = []
    for position in positions:
        if ranges and ranges[-1].stop == position:
            ranges[-1] = range(ranges[-1].start, position + 1)
        else:
            ranges.append(range(position, position + 1))
    return ranges


def _find_ends(file: IndexFile, run: range) -> list[int]:
    """Return the true end offsets of the leading entries of a run, as far as they match their checksums.

    A long search can find a match by chance. So an end counts only with further evidence: the next entry matches too,
    the offset table or the status record has the same end, or the written data stops there.
    """
    assert file.record is not None
    checksums = file.checksums(run.start, run.stop)
    if not checksums[0]:
        return []
    table = file.read_table()
    base = file.start_of(run.start)
    # If a verified entry follows the run, the run ends where that entry starts. If not, the file's size is the limit.
    limit = table[run.stop - 1] if run.stop < file.count else file.file_size() - file.data_offset
    content = file.read_bytes(base, limit)
    # Only zeros follow this offset.
    written_end = base + len(content.rstrip(b"\0"))
    data = memoryview(content)
    ends: list[int] = []
    start = base
    for position, checksum in zip(run, checksums, strict=True):
        known_ends = [table[position]]
        if position + 1 == file.record.entry_count:
            known_ends.append(file.record.end)
        index = file.first_index + position
        rest = data[start - base :]
        for end in known_ends:
            if start < end <= limit and matches(rest[: end - start], index, end, checksum):
                return [*ends, end]
        found = _search_end(index, rest, start, written_end, checksum)
        if found is None:
            break
        ends.append(found)
        if found >= written_end:
            return ends
        start = found
    # No matching entry follows the last end, so it may have matched by chance.
    return ends[:-1]


def _search_end(index: int, data: memoryview, start: int, written_end: int, checksum: int) -> int | None:
    """Return the end at which an entry matches its checksum, and is followed by another entry or by nothing."""
    low = start + ENTRY_HEADER_SIZE
    high = written_end + _TRAILING_ZEROS_MAX
    step = 1
    while (end := find_end(index, data, start, low, high, step, checksum)) is not None:
        next_header = data[end - start : end - start + ENTRY_HEADER_SIZE]
        if end >= written_end or _is_header(next_header):
            return end
        low = end + 1
    return None


def _is_header(data: bytes | memoryview) -> bool:
    """Return whether ``data`` begins like an entry."""
    if len(data) < ENTRY_HEADER_SIZE:
        return False
    entry_type = data[REQUEST_ID_SIZE]
    term = int.from_bytes(data[REQUEST_ID_SIZE + 1 : ENTRY_HEADER_SIZE], "little")
    return entry_type <= max(EntryType) and 0 < term <= INTEGER_MAX


# --- rules 2 to 4: the end of a file ----------------------------------------------------------------------------------


def newest_with_entries(files: list[IndexFile]) -> IndexFile | None:
    """Return the only file that a crash can have torn, or None. ``files`` must be in index order.

    Each file is synced before the next one receives an entry.
    """
    return next((file for file in reversed(files) if file.count), None)


def check_end(file: IndexFile, snapshot_index: int, findings: Findings, *, is_newest: bool) -> None:
    """Drop the torn entries of a file, or raise CorruptionError if a durable entry is missing.

    Call `rebuild_offsets` first. ``is_newest`` says whether this is the result of `newest_with_entries`. Corrupt
    entries up to ``snapshot_index`` are ignored, because they are no longer read.
    """  # noqa: DOC501
    # An out-of-order offset is harmless if it is only junk in an unused slot of the table.
    if file.table_error is not None and not _is_unused(file, file.count):
        raise file.table_error
    if file.is_as_closed:
        return
    # ``durable`` and ``kept`` are numbers of entries, counted from the start of the file.
    durable = _count_durable(file)
    if not is_newest:
        kept = file.count
    elif file.may_be_torn:
        kept = _count_before_torn(file, durable, snapshot_index, findings)
    else:
        kept = _count_written(file)
    while kept > durable and _is_unused(file, kept - 1):
        kept -= 1
    if kept < durable and not _ends_with_foreign_entry(file, kept):
        index = file.first_index + kept
        problem = f"entry {index} is missing, although the entries up to {file.first_index + durable - 1} were durable"
        raise corruption_error(file.path, problem, TABLE_OFFSET + 4 * kept, index)
    if kept < file.count:
        first = file.first_index + kept
        message = f"removing entries {first} to {file.last_index}, which were not written completely"
        findings.on_repair(file.path, f"{message} and never acknowledged", file.file_offset(first), first)
        file.truncate(kept)


def _is_unused(file: IndexFile, position: int) -> bool:
    """Return whether nothing but its offset suggests that there is an entry at ``position``."""
    if not file.has_checksums or any(file.checksums(position, position + 1)):
        return False
    start = file.start_of(position)
    return not any(file.read_bytes(start, start + ENTRY_HEADER_SIZE))


def _count_durable(file: IndexFile) -> int:
    """Return the number of leading entries that provably were synced.

    A sync mark describes the entries before its own entry, so it counts even if the data of its own entry was lost. But
    a mark counts only if its entry has an offset, because junk in an unused checksum slot could look like a mark.
    """
    record = file.record
    if record is None:
        return 0
    if record.state is not FileState.OPEN:
        return record.entry_count
    table = file.read_table()
    checksums = file.checksums(0, file.capacity)
    # Search backward. A DURABLE mark proves that all entries before it were synced. A SYNCING mark proves the same for
    # the entries before the previous mark.
    has_later_syncing = False
    for position in reversed(range(record.entry_count, file.capacity)):
        if not table[position]:
            continue
        mark = mark_of(checksums[position])
        if mark == MARK_DURABLE or (mark == MARK_SYNCING and has_later_syncing):
            return position
        if mark == MARK_SYNCING:
            has_later_syncing = True
    return record.entry_count


def _count_before_torn(file: IndexFile, durable: int, snapshot_index: int, findings: Findings) -> int:
    """Return how many entries of an open file precede the first torn one, or raise CorruptionError."""
    kept = file.count
    if findings.follows_zmq_raft:
        kept = _count_written(file)
    for position, checksum in file.all_unmatched():
        # A missing checksum is normal for an entry of zmq-raft. The zeros in a checkpoint are not a lost sector.
        if not checksum and (findings.follows_zmq_raft or _is_checkpoint(file, position)):
            continue
        # A crash cannot lose any part of a durable entry.
        lost = _lost_parts(file, position) if position >= durable else []
        # Entries that the snapshot covers are never read again.
        is_needed = file.first_index + position > snapshot_index
        if not lost:
            # A crash cannot explain this mismatch, so the file is damaged. Report that even after an entry that looked
            # torn, because the zeros in that entry may be damage too.
            if checksum and is_needed:
                raise file.checksum_error(position)
        elif position < kept and _is_torn(file, position, checksum, lost, findings, is_needed=is_needed):
            kept = position
    return kept


def _is_torn(
    file: IndexFile, position: int, checksum: int, lost: list[range], findings: Findings, *, is_needed: bool
) -> bool:
    """Return whether to drop an entry with ``lost`` parts. If only one bit is wrong, try to restore that bit instead.

    Raises `SuspectEntryError` if a bit flip explains the damage too, and other peers may have a copy of the entry.
    """  # noqa: DOC501
    if not _is_one_bit_off(file, position, checksum):
        return True
    if not is_needed:
        return False
    if _restore_lost_bit(file, position, checksum, lost, findings):
        return False
    if not findings.is_only_member:
        raise _suspect_error(file, position)
    return True


def _is_checkpoint(file: IndexFile, position: int) -> bool:
    """Return whether an entry is a complete checkpoint, whose request id is all zeros by design."""
    start = file.start_of(position)
    if file.ends[position] - start != ENTRY_HEADER_SIZE + len(CHECKPOINT_DATA):
        return False
    data = file.entry_bytes(position)
    is_complete = _is_header(data) and data[ENTRY_HEADER_SIZE:] == CHECKPOINT_DATA
    return is_complete and data[REQUEST_ID_SIZE] == EntryType.CHECKPOINT


def _lost_parts(file: IndexFile, position: int) -> list[range]:
    """Return the parts of an entry that a crash may have lost, as offsets within the entry."""
    start = file.start_of(position)
    size = file.ends[position] - start
    # A sector is lost as a whole, so the bytes after the entry must be zeros too. Read on to the next sector boundary.
    file_end = file.data_offset + start + size
    padding = (SECTOR_SIZE - file_end % SECTOR_SIZE) % SECTOR_SIZE
    data = file.read_bytes(start, start + size + padding)
    if len(data) < size:
        return [range(len(data), size)]
    parts = lost_sectors(data, file.data_offset + start)
    return [range(part.start, min(part.stop, size)) for part in parts]


def _is_one_bit_off(file: IndexFile, position: int, checksum: int) -> bool:
    """Return whether flipping one bit, in the entry or in its checksum, would make the two match."""
    data = file.entry_bytes(position)
    index = file.first_index + position
    end = file.ends[position]
    if not checksum or len(data) < end - file.start_of(position):
        return False
    return is_checksum_flipped(data, index, end, checksum) or is_data_flipped(data, index, end, checksum)


def _restore_lost_bit(file: IndexFile, position: int, checksum: int, lost: list[range], findings: Findings) -> bool:
    """Complete an entry whose lost sector held a single set bit.

    This is common: a header without a request id has one set bit if its term is a power of two. Such an entry would
    raise `SuspectEntryError`. If all members lose power at once, each could then wait for a copy that no member has.

    Returns:
        Whether the entry is complete now.
    """
    data = bytearray(file.entry_bytes(position))
    index = file.first_index + position
    end = file.ends[position]
    offsets: list[int] = []
    for part in lost:
        if len(part) <= _LOST_SIZE_MAX:
            offsets.extend(part)
    for offset in offsets:
        for bit in range(8):
            data[offset] = 1 << bit
            if matches(data, index, end, checksum):
                message = f"restoring one bit of entry {index}, which is otherwise complete"
                findings.on_repair(file.path, message, file.file_offset(index) + offset, index)
                file.restore(position, end, bytes(data))
                file.sync()
                return True
        data[offset] = 0
    return False


def _suspect_error(file: IndexFile, position: int) -> CorruptionError:
    index = file.first_index + position
    offset = file.file_offset(index)
    problem = f"entry {index} at offset {offset} is torn, or has a flipped bit; start the peer to resolve that"
    return corruption_error(file.path, problem, offset, index, kind=SuspectEntryError)


def _ends_with_foreign_entry(file: IndexFile, count: int) -> bool:
    """Return whether zmq-raft has written the last of the first ``count`` entries."""
    if not count or not file.modified_by_zmq_raft:
        return False
    data = file.entry_bytes(count - 1)
    return _is_header(data) and bool(file.unmatched(data, count - 1, count))


def _count_written(file: IndexFile) -> int:
    """Return how many entries precede a torn write of zmq-raft, or raise CorruptionError if that is ambiguous."""
    # A sync makes the size of the file durable, so an entry that extends beyond the end of the file was not synced. But
    # the last entry would look the same if its offset were corrupt. So entries count as torn only if the file ends
    # exactly between two entries, or if several entries are incomplete.
    available = file.file_size() - file.data_offset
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
    # The new size of a file can reach the disk before its data, which then reads as zeros. A real entry is never all
    # zeros, because terms start at 1.
    while kept and not any(file.entry_bytes(kept - 1)):
        kept -= 1
    return kept
