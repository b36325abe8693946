"""One file of the log: a table with the end offset of each entry, then the entries themselves.

On disk (docs/protocol.md, "Index files"; integers least significant byte first)::

    RLOG  16 + 4 x capacity bytes: version 1, capacity, first index (8 bytes), then 4 bytes for each entry:
          the offset of its end, counted from the start of the data; 0 if there is no entry
    META  MessagePack map: created, hostname
    CRCS  our checksums of the entries, see `checksum_segment`; not in files that zmq-raft or an early version made
    ...   segments that this version does not know
    ITMZ  length 0; the entries follow, one after the other. While the file is in use, zeros follow the last entry, as
          far as the file is allocated. A closed file ends with its last entry.

An entry exists if neither its offset nor any offset before it is 0. So an append writes the data first, then the
checksums, then the table. Nothing is durable before `IndexFile.sync`. One sync is enough for all three, because the
checksums show what a crash has lost.

Nothing may be left behind the last entry when the next one is written there: old bytes and checksums are removed
first, durably. So whatever a crash loses of a write reads as zeros, and never as older data.
"""

from __future__ import annotations

import errno
import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from operator import lt
from typing import Final, NamedTuple

from zmqraft.constants import INDEX_FILE_CAPACITY_MAX, INTEGER_MAX
from zmqraft.errors import CorruptionError, RemoteProtocolError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.log_index import table_bytes
from zmqraft.protocol.packing import table_of
from zmqraft.storage.checksums import checksum_bytes, count_matching
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.token_file import (
    IncompleteHeaderError,
    damage,
    encode_meta,
    encode_segment,
    read_meta,
    read_segments,
)
from zmqraft.storage.log.checksum_segment import (
    CRCS,
    MARK_DURABLE,
    RECORD_SIZE,
    FileState,
    Record,
    decode_record,
    is_begun,
)

INDEX_FILE_SUFFIX: Final = ".rlog"

_RLOG: Final = b"RLOG"
_ITMZ: Final = b"ITMZ"
_VERSION: Final = 1
#: Token, length, version, capacity, first index.
_HEAD: Final = struct.Struct("<4sIIIQ")
#: Where the table of offsets begins in every index file.
TABLE_OFFSET: Final = _HEAD.size
_SLOT_SIZE: Final = 4
#: Entries are read in pieces of this size: few calls, but little memory.
_READ_SIZE: Final = 1 << 20
#: Zeros are written in pieces of this size, because each piece delays the syncs of other files.
_FILL_SIZE: Final = 256 << 10
#: The value of `IndexFile.allocated` for a file that grows as it is written.
_UNBOUNDED: Final = 1 << 62
#: The value of `IndexFile.allocated` after a partial allocation that the next call of `IndexFile.allocate` gives back.
_TO_GIVE_BACK: Final = -1
#: Errors of a disk that is full or cannot allocate. Files then grow as they are written.
_NO_ALLOCATION: Final = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP}
)


def index_file_name(first_index: int) -> str:
    """Return the path of an index file, relative to the log directory."""
    digits = f"{first_index:014x}"
    return f"{digits[:5]}/{digits[5:7]}/{digits[7:9]}/{digits}{INDEX_FILE_SUFFIX}"


class Part(NamedTuple):
    """Consecutive entries of an index file, or the error about a damaged one."""

    found: EntryBatch | CorruptionError
    #: None if the entries match their checksums. Otherwise the stored checksum, which is 0 if there is none.
    slot: int | None


class IndexFile:
    """An index file on disk. Use `create` or `open` to get one.

    `release` closes the file and frees its table. Both are loaded again when they are needed.

    Always: ``first_index - 1 <= last_index < next_file_index`` and ``count <= capacity``.
    """

    def __init__(self, fs: FileSystem, path: str, handle: int, writable: bool = True) -> None:
        """Use `create` or `open` instead."""
        self._fs = fs
        self.path = path
        self._handle: int | None = handle
        self._writable = writable
        segments = read_segments(fs, handle, path, _RLOG, _ITMZ)
        head = fs.pread(handle, _HEAD.size, 0)
        if len(head) < _HEAD.size:
            raise damage(path, f"the header breaks off at offset {len(head)}", len(head), kind=IncompleteHeaderError)
        _, length, version, capacity, first_index = _HEAD.unpack(head)
        if version != _VERSION:
            raise damage(path, f"unknown version {version} at offset 8 (known: {_VERSION})", 8)
        if not 1 <= capacity <= INDEX_FILE_CAPACITY_MAX or length != 16 + _SLOT_SIZE * capacity:
            raise damage(path, f"capacity {capacity} at offset 12 contradicts the length {length} at offset 4", 12)
        if not 1 <= first_index <= INTEGER_MAX - capacity:
            raise damage(path, f"first index {first_index} at offset 16 is out of range", 16)
        #: The index of the first entry that is, or will be, in the file.
        self.first_index: int = first_index
        #: The number of entries that fit into the table.
        self.capacity: int = capacity
        #: Where the entries begin, in bytes from the start of the file.
        self.data_offset = segments[_ITMZ].offset
        self.meta = read_meta(fs, handle, segments)
        # Where the checksums begin in the file; 0 if it has none.
        self._slots_offset = 0
        #: The last record that we wrote about the file; None if the file has no checksums.
        self.record: Record | None = None
        checksums = segments.get(CRCS)
        if checksums is not None and checksums.length == RECORD_SIZE + _SLOT_SIZE * capacity:
            self._slots_offset = checksums.offset + RECORD_SIZE
            self.record = decode_record(fs.pread(handle, RECORD_SIZE, checksums.offset))
        #: How many bytes of data the file has room for. Call `allocate` before writing more.
        self.allocated = _UNBOUNDED
        #: The number of entries stored.
        self.count = 0
        #: The size of these entries in bytes.
        self.data_size = 0
        #: How many offsets behind the first 0 are not 0. An unfinished truncation leaves them.
        self.leftover_count = 0
        #: The offset that follows the last entry's but is not higher. Perhaps only a part of it was written.
        self.unordered_end: int | None = None
        #: What is wrong with that offset, unless a crash explains it.
        self.table_error: CorruptionError | None = None
        self._ends: array[int] | None = None
        self._read_table()

    # --- opening ------------------------------------------------------------------------------------------------

    @classmethod
    def create(cls, path: str, first_index: int, capacity: int, *, fs: FileSystem = OS_FILE_SYSTEM) -> IndexFile:
        """Write a new, empty file and sync its content. The caller has to sync the directory.

        Raises FileExistsError if the file exists, OSError.
        """
        if not (1 <= capacity <= INDEX_FILE_CAPACITY_MAX and 1 <= first_index <= INTEGER_MAX):
            raise ValueError(f"{path}: an index file cannot have first index {first_index} and capacity {capacity}")
        head = _HEAD.pack(_RLOG, 16 + _SLOT_SIZE * capacity, _VERSION, capacity, first_index)
        checksums = Record(FileState.OPEN).encode() + bytes(_SLOT_SIZE * capacity)
        segments = encode_meta(fs), encode_segment(CRCS, checksums), encode_segment(_ITMZ)
        handle = fs.open(path, write=True, create=True)
        try:
            fs.pwrite(handle, b"".join((head, bytes(_SLOT_SIZE * capacity), *segments)), 0)
            fs.fdatasync(handle)
            file = cls(fs, path, handle)
        except BaseException:
            fs.close(handle)
            raise
        file.allocated = 0
        return file

    @classmethod
    def open(
        cls, path: str, *, fs: FileSystem = OS_FILE_SYSTEM, writable: bool = True, tolerant: bool = False
    ) -> IndexFile:
        """Open a file and check its header and table, but not its entries.

        If the offsets in the table do not rise, ``tolerant`` lets the entries end there and puts the error into
        `table_error` instead of raising it. Raises CorruptionError, or IncompleteHeaderError if the header was not
        written completely; OSError.
        """
        handle = fs.open(path, write=writable)
        try:
            file = cls(fs, path, handle, writable)
            if file.table_error is not None and not tolerant:
                raise file.table_error
        except BaseException:
            fs.close(handle)
            raise
        return file

    def read_table(self) -> array[int]:
        """Return the whole table as it is on disk. Raises OSError."""
        return table_of(self._fs.pread(self.handle, _SLOT_SIZE * self.capacity, TABLE_OFFSET))

    def _read_table(self) -> None:
        table = self.read_table()
        count = table.index(0) if 0 in table else len(table)
        ends = table[:count]
        if not all(map(lt, ends, ends[1:])):
            position = next(p for p in range(1, count) if ends[p - 1] >= ends[p])
            if not (self.may_be_torn and (position == count - 1 or self.was_being_cut_at(position))):
                self.table_error = self.unordered_error(position, ends[position], ends[position - 1])
            self.unordered_end = ends[position]
            del ends[position:]
        self._ends = ends
        self.count = len(ends)
        self.data_size = ends[-1] if ends else 0
        self.leftover_count = len(table) - self.count - table[self.count :].count(0)

    def unordered_error(self, position: int, end: int, before: int) -> CorruptionError:
        """Return the error for an offset that is not higher than the one before it."""
        index, offset = self.first_index + position, TABLE_OFFSET + _SLOT_SIZE * position
        return damage(
            self.path,
            f"offset {end} of entry {index}, stored at {offset}, is not above the one before it, {before}",
            offset,
            index,
        )

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def last_index(self) -> int:
        """The index of the last entry; ``first_index - 1`` if there is none."""
        return self.first_index + self.count - 1

    @property
    def next_file_index(self) -> int:
        """The index that follows the last one that fits into the table."""
        return self.first_index + self.capacity

    @property
    def has_checksums(self) -> bool:
        """Whether the file stores checksums of its entries."""
        return self._slots_offset > 0

    @property
    def may_be_torn(self) -> bool:
        """Whether we were still writing to the file, which has checksums, when it was last used."""
        return self.record is not None and self.record.state is not FileState.CLOSED

    def was_being_cut_at(self, position: int) -> bool:
        """Return whether we were interrupted while we removed the entries from ``position`` on."""
        record = self.record
        return record is not None and record.state is FileState.TRUNCATING and record.entry_count == position

    @property
    def modified_by_zmq_raft(self) -> bool:
        """Whether zmq-raft wrote to the file after we closed it: the table no longer fits our record."""
        record = self.record
        if record is None or record.state is not FileState.CLOSED:
            return False
        return (record.entry_count, record.end) != (self.count, self.data_size)

    @property
    def handle(self) -> int:
        """The open file. It is opened again after `release`."""
        if self._handle is None:
            self._handle = self._fs.open(self.path, write=self._writable)
        return self._handle

    @property
    def ends(self) -> array[int]:
        """The end offsets of the entries, from the start of the data. They are read again after `release`."""
        if self._ends is None:
            ends = table_of(self._fs.pread(self.handle, _SLOT_SIZE * self.count, TABLE_OFFSET))
            if len(ends) != self.count or (self.count and ends[-1] != self.data_size):
                raise damage(self.path, "the table of offsets has changed while in use")
            self._ends = ends
        return self._ends

    def file_offset(self, index: int) -> int:
        """Return where an entry begins, in bytes from the start of the file. ``last_index + 1`` gives the end."""
        return self.data_offset + self.start_of(index - self.first_index)

    def slot_ranges(self, index: int) -> tuple[range, range]:
        """Return where the end offset and the checksum of an entry are, in bytes from the start of the file."""
        position = _SLOT_SIZE * (index - self.first_index)
        offset, slot = TABLE_OFFSET + position, self._slots_offset + position
        return range(offset, offset + _SLOT_SIZE), range(slot, slot + _SLOT_SIZE)

    def file_size(self) -> int:
        """Return the size of the file in bytes, whatever its table says. Raises OSError."""
        return self._fs.size(self.handle)

    def start_of(self, position: int) -> int:
        """Return where the entry at a position begins, in bytes from the start of the data."""
        return self.ends[position - 1] if position else 0

    def count_within(self, size: int) -> int:
        """Return how many entries end within the first ``size`` bytes of the data."""
        return bisect_right(self.ends, size)

    def read_bytes(self, start: int, stop: int) -> bytes:
        """Return the data from ``start`` up to ``stop`` (exclusive), or up to the end of the file. Raises OSError."""
        return self._fs.pread(self.handle, max(stop - start, 0), self.data_offset + start)

    def entry_bytes(self, position: int) -> bytes:
        """Return the bytes of the entry at a position, unchecked. Raises OSError."""
        return self.read_bytes(self.start_of(position), self.ends[position])

    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        """Return the entries from ``first`` to ``last``: as many as fit in ``size_max`` bytes, but at least one.

        Both indexes must be in the file. The entries end before a damaged one. Raises CorruptionError if ``first`` is
        damaged, OSError.
        """
        found = next(self.parts(first, last, size_max)).found
        if isinstance(found, CorruptionError):
            raise found
        return found

    def parts(self, first: int, last: int, size_max: int = _READ_SIZE) -> Iterator[Part]:
        """Yield all entries from ``first`` to ``last`` in order, with an error in place of each damaged one.

        Both indexes must be in the file. It is read in pieces of ``size_max`` bytes, or of one entry if that is larger.
        Raises OSError.
        """
        for low, high, data in self._pieces(first - self.first_index, last - self.first_index + 1, size_max):
            base = self.start_of(low)
            # The entries from here on are not completely in the file.
            whole = min(max(self.count_within(base + len(data)), low), high)
            unmatched = self.unmatched(data, low, whole)
            if not unmatched and whole == high:
                yield from self._batches(data, low, high, None)
                continue
            for slot, run in groupby(range(low, whole), dict(unmatched).get):
                positions = list(run)
                if slot and not self.modified_by_zmq_raft:
                    yield from (Part(self.checksum_error(position), slot) for position in positions)
                    continue
                start, stop = positions[0], positions[-1] + 1
                piece = data[self.start_of(start) - base : self.start_of(stop) - base]
                yield from self._batches(piece, start, stop, slot)
            for position in range(whole, high):
                end = self.data_offset + self.ends[position]
                problem = f" should end at {end}, but the file ends at {self.file_size()}"
                yield Part(self.entry_error(self.first_index + position, problem), 0)

    def _pieces(self, low: int, stop: int, size_max: int) -> Iterator[tuple[int, int, bytes]]:
        """Yield ``(low, stop, data)`` for pieces of the entries at the positions ``low`` to ``stop`` (exclusive).

        The data is shorter if the file ends early.
        """
        while low < stop:
            start = self.start_of(low)
            high = min(max(self.count_within(start + size_max), low + 1), stop)
            yield low, high, self.read_bytes(start, self.ends[high - 1])
            low = high

    def _batches(self, data: bytes, low: int, high: int, slot: int | None) -> Iterator[Part]:
        """Yield entries whose bytes are all there. Malformed ones are separated from the others."""
        first = self.first_index + low
        found: EntryBatch | CorruptionError
        try:
            found = EntryBatch.from_table(first, data, self.ends, low, high)
        except RemoteProtocolError as error:
            if high - low > 1:
                for at in range(low, high):
                    piece = data[self.start_of(at) - self.start_of(low) : self.ends[at] - self.start_of(low)]
                    yield from self._batches(piece, at, at + 1, slot)
                return
            found = self.entry_error(first, f": {error}")
        yield Part(found, slot)

    def all_unmatched(self) -> list[tuple[int, int]]:
        """Return ``(position, stored checksum)`` of each entry that does not match its checksum. Raises OSError."""
        pieces = self._pieces(0, self.count, _READ_SIZE)
        return [found for low, high, data in pieces for found in self.unmatched(data, low, high)]

    def unmatched(self, data: bytes, low: int, high: int) -> list[tuple[int, int]]:
        """Return ``(position, stored checksum)`` of each entry that does not match its checksum; 0 if none is stored.

        Compares the entries at the positions from ``low`` up to ``high`` (exclusive). ``data`` holds their bytes, or
        the first part of them. Raises OSError.
        """
        if not self.has_checksums:
            return [(position, 0) for position in range(low, high)]
        ends, slots = self.ends, self.checksums(low, high)
        found: list[tuple[int, int]] = []
        view = memoryview(data)
        base = self.start_of(low)
        position = low
        while True:
            rest = slots[position - low :] if position > low else slots
            data_left = view[self.start_of(position) - base :]
            position += count_matching(self.first_index, data_left, ends, rest, position, high)
            if position == high:
                return found
            slot = slots[position - low]
            entry = view[self.start_of(position) - base : ends[position] - base]
            if slot >> 24 == 0 and is_begun(entry, self.first_index + position, ends[position], slot):
                slot = 0
            found.append((position, slot))
            position += 1
            while not slot and position < high and not slots[position - low]:
                found.append((position, 0))
                position += 1

    def checksums(self, low: int, high: int) -> array[int]:
        """Return the stored checksums at the positions from ``low`` up to ``high`` (exclusive). Raises OSError."""
        data = self._fs.pread(self.handle, _SLOT_SIZE * (high - low), self._slots_offset + _SLOT_SIZE * low)
        return table_of(data)

    def checksum_error(self, position: int) -> CorruptionError:
        """Return the error for a damaged entry."""
        index = self.first_index + position
        return self.entry_error(
            index, f" does not match its checksum, stored at {self._slots_offset + _SLOT_SIZE * position}"
        )

    def entry_error(self, index: int, problem: str) -> CorruptionError:
        """Return an error about an entry. ``problem`` is the text that follows its place."""
        offset = self.file_offset(index)
        return damage(self.path, f"entry {index} at offset {offset}{problem}", offset, index)

    # --- writing --------------------------------------------------------------------------------------------------

    def allocate(self, size: int, *, is_idle: bool = True) -> None:
        """Reserve room for ``size`` bytes of data, so that writing them does not change the size of the file.

        If the disk is full, the file grows as it is written from then on. The part that could be allocated is given
        back, since others need it: at once if the file ``is_idle``, which means that no other thread writes to it, or
        else with the next call. Raises OSError.
        """
        if self.allocated == _TO_GIVE_BACK:
            self._cut(always=True)
            self.allocated = _UNBOUNDED
        start = self.allocated
        if size <= start:
            return
        try:
            self._fs.allocate(self.handle, self.data_offset + start, size - start)
            self.allocated = size
        except OSError as error:
            if error.errno not in _NO_ALLOCATION:
                raise
            if is_idle:
                self._cut(always=True)
            self.allocated = _UNBOUNDED if is_idle else _TO_GIVE_BACK

    def fill(self, size: int, is_awaited: Callable[[], bool] = lambda: False) -> None:
        """Like `allocate`, but also write zeros into the new room, durably, until ``is_awaited`` returns True.

        Without the zeros, the first sync of each part of the room would wait for the file system's journal. Nobody else
        may write to the file meanwhile. Raises OSError.
        """
        start = self.allocated
        self.allocate(size)
        if self.allocated == size:
            for offset in range(start, size, _FILL_SIZE):
                if is_awaited():
                    break
                self._fs.pwrite(self.handle, bytes(min(_FILL_SIZE, size - offset)), self.data_offset + offset)
                self._fs.fdatasync(self.handle)

    def write(self, batch: EntryBatch, mark: int = MARK_DURABLE) -> None:
        """Append the entries of a batch, without a sync. There must be at least one entry, and room for all of them.

        ``mark`` says what is known to be durable; see `checksum_segment`. Raises OSError.
        """
        ends, count, data_size, handle = self.ends, self.count, self.data_size, self.handle
        table = table_bytes(batch, data_size)
        pwrite = self._fs.pwrite
        pwrite(handle, batch.data, self.data_offset + data_size)
        if self._slots_offset:
            pwrite(handle, checksum_bytes(batch, data_size, mark), self._slots_offset + _SLOT_SIZE * count)
        pwrite(handle, table, TABLE_OFFSET + _SLOT_SIZE * count)
        ends += table_of(table)
        self.count = count + len(batch)
        self.data_size = data_size + batch.size

    def begin(self) -> None:
        """Prepare an opened file for appending: sync its content and remove anything behind the last entry. Raises
        OSError."""
        if self.leftover_count or self.unordered_end is not None:
            self._zero_table(self.count, self.capacity)
        if self._slots_offset:
            self._clear_behind()
        self._write_anew()
        self._fs.fdatasync(self.handle)
        self.leftover_count, self.unordered_end = 0, None
        if self._slots_offset:
            # After the sync, because the record vouches for the entries.
            self._write_record(Record(FileState.OPEN, self.count, self.data_size))
            self._fs.fdatasync(self.handle)

    def _write_anew(self) -> None:
        """Write all data again. If a sync failed in an earlier process, the page cache may hold pages that the kernel
        takes for clean: they can be read, but are never written to the disk."""
        end = self.data_offset + self.data_size
        for offset in range(0, end, _FILL_SIZE):
            self._fs.pwrite(self.handle, self._fs.pread(self.handle, min(_FILL_SIZE, end - offset), offset), offset)

    def finish(self) -> None:
        """Record durably that the file is done, and which entries it has. Give back the room behind the last one.

        All entries must be synced. Raises OSError.
        """
        if self._slots_offset and (self.may_be_torn or self.modified_by_zmq_raft):
            self._clear_behind()
            self._write_record(Record(FileState.CLOSED, self.count, self.data_size))
            self._fs.fdatasync(self.handle)

    def truncate(self, count: int) -> None:
        """Keep the first ``count`` entries and remove the others, durably.

        The offsets go first. Without its offset an entry no longer exists, whatever a crash leaves of its bytes. Raises
        OSError.
        """
        if count < self.count:
            # zmq-raft's entries do not match our checksums, so the record must not claim that we wrote them.
            own = self._slots_offset > 0 and not self.modified_by_zmq_raft
            if own:
                self._write_record(Record(FileState.TRUNCATING, count, self.ends[count - 1] if count else 0))
                self._fs.fdatasync(self.handle)
            ends = self.ends
            self._zero_table(count, self.count)
            self._fs.fdatasync(self.handle)
            removed = self.count
            del ends[count:]
            self.count = count
            self.data_size = ends[-1] if count else 0
            if own:
                self._zero_checksums(count, removed)
                self._cut()
                self._write_record(Record(FileState.OPEN, self.count, self.data_size))
                self._fs.fdatasync(self.handle)

    def store_checksums(self, checksums: Mapping[int, bytes]) -> None:
        """Store checksums, durably: for each position, those of the entry there and of the next ones. Raises
        OSError."""
        for position, data in checksums.items():
            self._fs.pwrite(self.handle, data, self._slots_offset + _SLOT_SIZE * position)
        self._fs.fdatasync(self.handle)

    def restore(self, position: int, end: int, data: bytes | memoryview) -> None:
        """Write back the bytes of the entry at a position, and ``end``, the offset of its end, without a sync.

        Only for a file that is not in use otherwise, because `count` and the like are not updated. Raises OSError.
        """
        self._fs.pwrite(self.handle, data, self.data_offset + end - len(data))
        self._fs.pwrite(self.handle, end.to_bytes(4, "little"), TABLE_OFFSET + _SLOT_SIZE * position)

    def store_end(self, position: int, end: int) -> None:
        """Store the offset at a position, durably, and read the table again. Raises CorruptionError, OSError."""
        self._fs.pwrite(self.handle, end.to_bytes(4, "little"), TABLE_OFFSET + _SLOT_SIZE * position)
        self._fs.fdatasync(self.handle)
        self.unordered_end = self.table_error = None
        self._read_table()
        if self.table_error is not None:
            raise self.table_error

    def _write_record(self, record: Record) -> None:
        self._fs.pwrite(self.handle, record.encode(), self._slots_offset - RECORD_SIZE)
        self.record = record

    def _clear_behind(self) -> None:
        """Remove any bytes and checksums behind the last entry."""
        if self.count < self.capacity:
            slots = self.checksums(self.count, self.capacity)
            if slots.count(0) != len(slots):
                self._zero_checksums(self.count, self.capacity)
        self._cut()

    def _cut(self, *, always: bool = False) -> None:
        # Blocks may be allocated beyond the end of the file, too.
        end = self.data_offset + self.data_size
        if always or self._fs.size(self.handle) > end:
            self._fs.truncate(self.handle, end)
        self.allocated = self.data_size

    def _zero_checksums(self, first: int, stop: int) -> None:
        self._fs.pwrite(self.handle, bytes(_SLOT_SIZE * (stop - first)), self._slots_offset + _SLOT_SIZE * first)

    def _zero_table(self, first: int, stop: int) -> None:
        self._fs.pwrite(self.handle, bytes(_SLOT_SIZE * (stop - first)), TABLE_OFFSET + _SLOT_SIZE * first)

    def sync(self) -> None:
        """Make everything written durable. Raises OSError, also if the file was deleted."""
        self._fs.fdatasync(self.handle)
        if self._fs.is_deleted(self.handle, self.path):
            self.check_in_place()

    def check_in_place(self) -> None:
        """Raise FileNotFoundError if the file was deleted or replaced."""
        self._fs.check_at(self.handle, self.path)

    def release(self) -> None:
        """Close the file and free its table until they are needed again. All entries must be synced."""
        self._ends = None
        self.close()

    def close(self) -> None:
        """Close the file, without a sync. May be called twice."""
        handle, self._handle = self._handle, None
        if handle is not None:
            self._fs.close(handle)

    def __repr__(self) -> str:
        return f"<IndexFile {self.path} with entries {self.first_index} to {self.last_index} of {self.capacity}>"
