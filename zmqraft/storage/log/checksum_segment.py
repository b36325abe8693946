"""The entry checksums of an index file, stored in a segment that zmq-raft skips.

On disk, between META and ITMZ (docs/protocol.md, "Checksums"; integers are little-endian)::

    CRCS  20 + 4 x capacity bytes:
          status record:  version 1, state, count, end, and the CRC32C of these 16 bytes; 4 bytes each
          then 4 bytes for each entry of the table: its checksum, or 0 if none was stored

An entry's checksum covers its bytes (including term and request id), its index, its end offset and a *sync mark*, a
2-bit flag; see `zmqraft.storage._checksums`. The entries written between two syncs form a *sync group*. Its first entry
has one of these marks, and the other entries have ``NONE``:

- ``DURABLE``: everything before this group was durable when the entry was written.
- ``SYNCING``: the previous group was still being synced. Only one sync runs at a time, so everything before that group
  was durable.

The *status record* identifies the last writer. Its count and end describe a prefix of the entries: their number, and
their end offset from the start of the data.

- ``OPEN``: zmqraft has the file open for writing, and the prefix is durable. A peer advances it periodically.
- ``CLOSED``: zmqraft finished the file. It held exactly this prefix, all of it durable.
- ``CONTINUED``: like CLOSED, and the next file existed. Without this, the loss of the newest file would go unnoticed.
- ``TRUNCATING``: zmqraft is removing the entries after the prefix, which is durable.

A record is written only once its claims are durable, and a new state is itself durable before the next append or
truncation. It shares one sector with the head of its segment. So it is never torn, and if that sector is lost, the file
does not open.

zmq-raft never modifies this segment. The entries that it appends have the checksum 0, and those that it overwrites keep
a stale one. If the offsets of a closed file disagree with its record, mismatching entries at the end are attributed to
zmq-raft; see ``torn_tail``.

Some cases are ambiguous. Two actions of zmq-raft are reported as corruption: replacing zmqraft's entries after zmqraft
crashed, and replacing the last entries of a closed file with the same number of entries of the same total size.
Conversely, corruption in the last entries of a file goes undetected if zmq-raft appends before zmqraft reopens it. And
if zmq-raft appends to an open file without writing a state record, an entry with a sector of zeros looks torn.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from zmqraft.storage._checksums import MARK_MASKS, POSITION
from zmqraft.storage.checksums import crc32c, find_end

CRCS: Final = b"CRCS"
MARK_NONE: Final = 0
MARK_DURABLE: Final = 1
MARK_SYNCING: Final = 2

_VERSION: Final = 1
#: Version, state, count, end.
_RECORD: Final = struct.Struct("<IIII")
_CRC: Final = struct.Struct("<I")
RECORD_SIZE: Final = _RECORD.size + _CRC.size
_POLYNOMIAL: Final = 0x82F63B78
_MARK_BITS: Final = 3


def mark_of(checksum: int) -> int:
    """Return the sync mark of a checksum."""
    return checksum & _MARK_BITS


class FileState(IntEnum):
    """The last operation that zmqraft performed on an index file; see the module docstring."""

    OPEN = 1
    CLOSED = 2
    TRUNCATING = 3
    CONTINUED = 4


class Record(NamedTuple):
    """A file's state, entry count, and the end of those entries in bytes from the start of the data."""

    state: FileState
    entry_count: int = 0
    end: int = 0

    def encode(self) -> bytes:
        """Encode the record with its CRC."""
        record = _RECORD.pack(_VERSION, self.state, self.entry_count, self.end)
        return record + _CRC.pack(crc32c(record))


def decode_record(data: bytes) -> Record:
    """Decode a record. One that fails its CRC claims nothing, like that of a new file.

    Returns:
        The record.

    Raises:
        ValueError: The record is intact, but has another format.
    """
    record = data[: _RECORD.size]
    if _CRC.unpack_from(data, _RECORD.size)[0] != crc32c(record):
        return Record(FileState.OPEN)
    version, state, count, end = _RECORD.unpack(record)
    if version != _VERSION or state not in iter(FileState):
        raise ValueError(f"the checksums have version {version} and state {state} (known: version {_VERSION})")
    return Record(FileState(state), count, end)


def matches(data: bytes | bytearray | memoryview, index: int, end: int, checksum: int) -> bool:
    """Return whether ``data`` is the entry for which ``checksum`` was stored, at ``index`` and with this end offset."""
    return find_end(index, data, end - len(data), end, end + 1, 1, checksum) is not None


def is_checksum_flipped(data: bytes, index: int, end: int, checksum: int) -> bool:
    """Return whether an entry would match its ``checksum`` if one bit of the checksum were flipped."""
    crc = crc32c(POSITION.pack(index, end), crc32c(data))
    expected = [(crc ^ mask) & ~_MARK_BITS | mark for mark, mask in enumerate(MARK_MASKS)]
    return any((value ^ checksum).bit_count() == 1 for value in expected)


def is_data_flipped(data: bytes, index: int, end: int, checksum: int) -> bool:
    """Check whether an entry would match its ``checksum`` if one bit of the entry were flipped.

    Returns:
        True if so. With a 30-bit checksum, any other mismatch of n bits is a false positive with probability n / 2**30.
    """
    if mark_of(checksum) >= len(MARK_MASKS):
        return False
    crc = crc32c(POSITION.pack(index, end), crc32c(data))
    difference = (crc ^ MARK_MASKS[mark_of(checksum)] ^ checksum) & ~_MARK_BITS
    # The mark has replaced the two lowest bits, so try all their values.
    return any(_is_single_bit_error(difference | low, 8 * (len(data) + POSITION.size)) for low in range(4))


def _is_single_bit_error(difference: int, bit_count: int) -> bool:
    """Check whether a CRC ``difference`` can result from a single bit flip in a message of ``bit_count`` bits.

    A flip n bits before the end changes the CRC by ``step**n(1)``. Finding n is a discrete logarithm, solved here by
    baby-step giant-step in about sqrt(n) steps.

    Returns:
        True if such an n exists.
    """
    stride = int(bit_count**0.5) + 1
    baby_steps = {}
    value = difference
    for count in range(stride):
        baby_steps[value] = count
        value = _step(value)
    columns = [1 << bit for bit in range(32)]
    for _ in range(stride):
        columns = [_step(column) for column in columns]
    value = 1
    for giant in range(1, stride + 2):
        value = _apply(columns, value)
        if value in baby_steps and 0 < giant * stride - baby_steps[value] <= bit_count:
            return True
    return False


def _step(value: int) -> int:
    """Advance a CRC difference by one bit."""
    return value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)


def _apply(columns: list[int], value: int) -> int:
    """Multiply a matrix over GF(2), given by its columns, by a bit vector."""
    result = 0
    for bit, column in enumerate(columns):
        if value >> bit & 1:
            result ^= column
    return result
