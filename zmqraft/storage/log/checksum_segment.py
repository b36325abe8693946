"""The entry checksums of an index file, stored in a segment that zmq-raft skips.

On disk, between META and ITMZ (docs/protocol.md, "Checksums"; integers are little-endian)::

    CRCS  20 + 4 x capacity bytes:
          status record:  version 1, state, count, end, and the CRC32C of these 16 bytes; 4 bytes each
          then 4 bytes for each entry of the table: its checksum, or 0 if none was stored

An entry's checksum covers its bytes (including term and request id), its index, its end offset and a *sync mark*, a
2-bit flag; see `zmqraft.storage._checksums`. The entries written between two syncs form a *sync group*. The first entry
of a group has one of the following marks, and the other entries have the mark ``NONE``:

- ``DURABLE``: everything before this group was durable when the entry was written.
- ``SYNCING``: the previous group was still being synced. Only one sync runs at a time, so everything before the
  previous group was durable.

The *status record* says what zmqraft last did to the file. The record's count and end describe a prefix of the entries:
the number of entries in the prefix, and its end offset from the start of the data. The states are:

- ``OPEN``: zmqraft has the file open for writing, and the prefix is durable. A peer extends the prefix periodically.
- ``CLOSED``: zmqraft finished the file. The file held exactly this prefix, and all of it was durable.
- ``CONTINUED``: like CLOSED, and the next file existed. This state reveals the loss of a log's newest file.
- ``TRUNCATING``: zmqraft is removing the entries after the prefix. The prefix is durable.

A record is written only after the entries that it counts are durable. A new state is synced before the next append or
truncation. The record shares one disk sector with the token and length of its segment. A crash therefore cannot tear
the record, and if the sector is lost, the file does not open.

zmq-raft never modifies this segment. So an entry that zmq-raft appends has the checksum 0, and an entry that it
overwrites keeps the stale checksum of the old entry. If the offsets of a closed file disagree with the status record,
we assume that zmq-raft wrote the mismatching entries at the end of the file; see ``torn_tail``.

Four cases are ambiguous, and are judged wrongly:

- zmq-raft replaces zmqraft's entries after zmqraft has crashed. This is reported as corruption.
- zmq-raft replaces the last entries of a closed file with the same number of entries, of the same total size. This is
  reported as corruption, too.
- The last entries of a file are corrupt, and zmq-raft appends to the file before zmqraft reopens it. The corruption
  goes undetected.
- zmq-raft appends to an open file, and writes no record to the state file. If one of its entries has a sector of zeros,
  that entry looks torn.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from zmqraft.storage._checksums import MARK_MASKS, POSITION
from zmqraft.storage.checksums import crc32c, find_end

MARK_NONE: Final = 0
MARK_DURABLE: Final = 1
MARK_SYNCING: Final = 2

_VERSION: Final = 1
#: Version, state, count, end.
_RECORD: Final = struct.Struct("<IIII")
_CRC: Final = struct.Struct("<I")
RECORD_SIZE: Final = _RECORD.size + _CRC.size
#: The polynomial of CRC32C, with its bits reversed.
_POLYNOMIAL: Final = 0x82F63B78
#: Selects the sync mark of a checksum.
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
    """The status record of an index file; see the module docstring. ``end`` is in bytes from the start of the data."""

    state: FileState
    entry_count: int = 0
    end: int = 0

    def encode(self) -> bytes:
        """Encode the record with its CRC."""
        record = _RECORD.pack(_VERSION, self.state, self.entry_count, self.end)
        return record + _CRC.pack(crc32c(record))


def decode_record(data: bytes) -> Record:
    """Decode a status record.

    Returns:
        The record. If it fails its CRC, the result is the record of a new file, which counts no entry as durable.

    Raises:
        ValueError: The record is intact, but has another format.
    """
    record = data[: _RECORD.size]
    (stored_crc,) = _CRC.unpack_from(data, _RECORD.size)
    if stored_crc != crc32c(record):
        return Record(FileState.OPEN)
    version, state, count, end = _RECORD.unpack(record)
    if version != _VERSION or state not in list(FileState):
        raise ValueError(f"the checksums have version {version} and state {state} (known: version {_VERSION})")
    return Record(FileState(state), count, end)


def matches(data: bytes | bytearray | memoryview, index: int, end: int, checksum: int) -> bool:
    """Return whether ``data`` is the entry for which ``checksum`` was stored, at ``index`` and with this end offset."""
    start = end - len(data)
    # Search for the entry's end, with ``end`` as the only candidate.
    return find_end(index, data, start, end, end + 1, 1, checksum) is not None


def is_checksum_flipped(data: bytes, index: int, end: int, checksum: int) -> bool:
    """Return whether an entry would match its ``checksum`` if one bit of the checksum were flipped."""
    crc = crc32c(POSITION.pack(index, end), crc32c(data))
    # The flipped bit may belong to the mark, so compute the correct checksum for every mark.
    expected = [((crc ^ mask) & ~_MARK_BITS) | mark for mark, mask in enumerate(MARK_MASKS)]
    return any((value ^ checksum).bit_count() == 1 for value in expected)


def is_data_flipped(data: bytes, index: int, end: int, checksum: int) -> bool:
    """Check whether an entry would match its ``checksum`` if one bit of the entry were flipped.

    Returns:
        True if one flipped bit explains the mismatch. The checksum has 30 bits, so for an entry of n bits, other damage
        also gives True with probability n / 2**30.
    """
    if mark_of(checksum) >= len(MARK_MASKS):
        return False
    crc = crc32c(POSITION.pack(index, end), crc32c(data))
    difference = (crc ^ MARK_MASKS[mark_of(checksum)] ^ checksum) & ~_MARK_BITS
    bit_count = 8 * (len(data) + POSITION.size)
    # The mark has replaced the two lowest bits of the CRC, so try all four values of these bits.
    return any(_is_single_bit_error(difference | low_bits, bit_count) for low_bits in range(4))


def _is_single_bit_error(difference: int, bit_count: int) -> bool:
    """Check whether a CRC ``difference`` can result from a single bit flip in a message of ``bit_count`` bits.

    A flip n bits before the end changes the CRC by the result of applying `_step` n times to 1. Finding n is a
    discrete logarithm problem, which the baby-step giant-step algorithm solves in about sqrt(n) steps.

    Returns:
        True if such an n exists.
    """
    stride = int(bit_count**0.5) + 1
    # Baby steps: the number of steps from ``difference`` to each of the next ``stride`` values.
    baby_steps = {}
    value = difference
    for count in range(stride):
        baby_steps[value] = count
        value = _step(value)
    # `_step` is linear, so ``stride`` steps can be combined into one matrix. Start from the identity matrix.
    columns = [1 << bit for bit in range(32)]
    for _ in range(stride):
        columns = [_step(column) for column in columns]
    # Giant steps: advance from 1 by ``stride`` steps at a time, until a baby step is hit.
    value = 1
    for giant in range(1, stride + 2):
        value = _apply(columns, value)
        if value in baby_steps and 0 < giant * stride - baby_steps[value] <= bit_count:
            return True
    return False


def _step(value: int) -> int:
    """Advance a CRC difference by one bit."""
    return (value >> 1) ^ (_POLYNOMIAL if value & 1 else 0)


def _apply(columns: list[int], value: int) -> int:
    """Multiply a matrix over GF(2), given by its columns, by a bit vector."""
    result = 0
    for bit, column in enumerate(columns):
        if (value >> bit) & 1:
            result ^= column
    return result
