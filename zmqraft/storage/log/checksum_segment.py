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

- ``OPEN``: zmqraft opened the file for writing, and the prefix was durable at that point.
- ``CLOSED``: zmqraft finished the file. It held exactly this prefix, all of it durable.
- ``TRUNCATING``: zmqraft is removing the entries after the prefix. Earlier records no longer apply.
- A record that fails its own CRC was torn by a crash. Like ``TRUNCATING``, it guarantees nothing.

Sync ordering makes the record reliable. OPEN is durable before the first append, and TRUNCATING is durable before the
first offset is zeroed. CLOSED is written only after all entries are durable.

zmq-raft never modifies this segment, so a reader can determine who wrote an entry and whether it is intact:

- A matching checksum verifies the entry. With the mark ``DURABLE``, it also proves that all earlier entries were
  durable. With ``SYNCING``, it proves that all entries before the previous sync group were durable.
- A checksum of 0 proves nothing: zmq-raft wrote the entry, or a crash lost the checksum's sector.
- If the record is CLOSED but the table has a different count or end, zmq-raft wrote last, and mismatching entries at
  the end are attributed to zmq-raft.
- If the record is OPEN, or CLOSED with the same count and end, a mismatching entry is torn (see ``torn_tail``) or
  corrupt.

Some cases are ambiguous. Two legitimate zmq-raft actions are reported as corruption and prevent startup: replacing
zmqraft's entries after zmqraft crashed, and replacing the last entries of a closed file with the same number of entries
of the same total size. Conversely, corruption in the last entries of a file goes undetected if zmq-raft appends before
zmqraft reopens it, because those entries are then attributed to zmq-raft.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from zmqraft.storage._checksums import MARK_MASKS, POSITION
from zmqraft.storage.checksums import crc32c

CRCS: Final = b"CRCS"
MARK_NONE: Final = 0
MARK_DURABLE: Final = 1
MARK_SYNCING: Final = 2

_VERSION: Final = 1
#: The count of an unreadable record. No entry has this position.
_NO_POSITION: Final = 2**32 - 1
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
    """Decode a record. A torn record becomes a TRUNCATING record that matches no entry."""
    record = data[: _RECORD.size]
    if len(data) == RECORD_SIZE and _CRC.unpack_from(data, _RECORD.size)[0] == crc32c(record):
        version, state, count, end = _RECORD.unpack(record)
        if version == _VERSION and state in iter(FileState):
            return Record(FileState(state), count, end)
    return Record(FileState.TRUNCATING, _NO_POSITION)


def is_partial_checksum(data: bytes | memoryview, index: int, end: int, checksum: int) -> bool:
    """Return whether ``checksum`` is only a prefix of the correct value, left by an interrupted backfill."""
    expected = crc32c(POSITION.pack(index, end), crc32c(data)) & ~_MARK_BITS
    return any(checksum == expected & (1 << size) - 1 for size in (8, 16, 24))


def is_one_bit_off(data: bytes, index: int, end: int, checksum: int) -> bool:
    """Check whether a single bit flip, in the entry or in its ``checksum``, explains their mismatch.

    Returns:
        True if so. With a 30-bit checksum, a torn write of n bits is a false positive with probability n / 2**30.
    """
    crc = crc32c(POSITION.pack(index, end), crc32c(data))
    for mark, mask in enumerate(MARK_MASKS):
        expected = (crc ^ mask) & ~_MARK_BITS | mark
        if (expected ^ checksum).bit_count() == 1:
            return True
    if checksum & _MARK_BITS >= len(MARK_MASKS):
        return False
    difference = (crc ^ MARK_MASKS[checksum & _MARK_BITS] ^ checksum) & ~_MARK_BITS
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
