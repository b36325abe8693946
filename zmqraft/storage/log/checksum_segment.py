"""The checksums of the entries in an index file, stored in a segment that zmq-raft skips.

On disk, between META and ITMZ (docs/protocol.md, "Checksums"; integers least significant byte first)::

    CRCS  20 + 4 x capacity bytes:
          the record:  version 1, state, count, end, and the CRC32C of these 16 bytes; 4 bytes each
          then 4 bytes for each entry of the table: its checksum, or 0 if none was stored

The checksum of an entry covers its bytes (including its term and request id), its index, the offset of its end, and a
mark. `zmqraft.storage._checksums` computes it. Everything that is written between two syncs is a *unit*, and the first
entry of each unit gets one of these marks:

- ``DURABLE``: everything before this unit was durable when the entry was written.
- ``SYNCING``: the unit before was still being synced. Only one sync runs at a time, so everything before that unit was
  durable.

The record says who wrote to the file last. Its count and end describe the first entries of the file: how many, and
where the last of them ends, counted from the start of the data.

- ``OPEN``: we opened the file for writing, and these entries were durable then.
- ``CLOSED``: we were done with the file. It held exactly these entries, and they were durable.
- ``TRUNCATING``: we are removing the entries after these. Whatever earlier records said no longer counts.
- A record that does not match its own CRC was being written during a crash. It says as little as ``TRUNCATING``.

The order of the syncs makes the record reliable. OPEN is durable before the first append, and TRUNCATING before
the first offset is zeroed. CLOSED is written only when everything that it vouches for is durable.

zmq-raft never changes this segment, so a reader can tell who wrote an entry, and whether it is intact:

- A checksum that matches proves the entry. With the mark ``DURABLE``, it also proves that everything before was
  durable. With ``SYNCING``, it proves that for everything before the previous marked entry.
- A checksum of 0 says nothing: zmq-raft wrote the entry, or a crash lost the sector of the checksum.
- The record is CLOSED, but the table has another count or end: zmq-raft wrote last. Entries at the end that do not
  match are its own.
- The record is CLOSED with the same count and end, or it is OPEN: an entry that does not match is torn (see
  `torn_tail`) or damaged.

Some cases look alike. Two things that zmq-raft may do count as damage, so the peer does not start: after a crash of
ours, it removes some of our entries from the file and writes others; or it replaces the last entries of a closed file
by as many others with the same total size. In turn, damage to the last entries of a file is missed if zmq-raft appends
to the file before we open it again, because then the entries are taken for zmq-raft's.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from zmqraft.storage._checksums import MARKED, PLACE
from zmqraft.storage.checksums import crc32c

CRCS: Final = b"CRCS"
MARK_NONE: Final = 0
MARK_DURABLE: Final = 1
MARK_SYNCING: Final = 2

_VERSION: Final = 1
#: The count in a record that could not be read. No entry has this position.
_NOWHERE: Final = 2**32 - 1
#: Version, state, count, end.
_RECORD: Final = struct.Struct("<IIII")
_CRC: Final = struct.Struct("<I")
RECORD_SIZE: Final = _RECORD.size + _CRC.size
_POLYNOMIAL: Final = 0x82F63B78
_MARK_BITS: Final = 3


def mark_of(slot: int) -> int:
    """Return the mark in a checksum."""
    return slot & _MARK_BITS


class FileState(IntEnum):
    """What we last did with an index file; see the module docstring."""

    OPEN = 1
    CLOSED = 2
    TRUNCATING = 3


class Record(NamedTuple):
    """The state of a file with ``entry_count`` entries that end at ``end``, in bytes from the start of the data."""

    state: FileState
    entry_count: int = 0
    end: int = 0

    def encode(self) -> bytes:
        """Return the bytes of the record."""
        record = _RECORD.pack(_VERSION, self.state, self.entry_count, self.end)
        return record + _CRC.pack(crc32c(record))


def decode_record(data: bytes) -> Record:
    """Decode a record. One that was not written completely becomes a TRUNCATING record that matches no entry."""
    record = data[: _RECORD.size]
    if len(data) == RECORD_SIZE and _CRC.unpack_from(data, _RECORD.size)[0] == crc32c(record):
        version, state, count, end = _RECORD.unpack(record)
        if version == _VERSION and state in iter(FileState):
            return Record(FileState(state), count, end)
    return Record(FileState.TRUNCATING, _NOWHERE)


def is_begun(data: bytes | memoryview, index: int, end: int, slot: int) -> bool:
    """Return whether ``slot`` has only the first bytes of an entry's checksum.

    A process may be killed while it adds the missing checksum of an entry.
    """
    checksum = crc32c(PLACE.pack(index, end), crc32c(data)) & ~_MARK_BITS
    return any(slot == checksum & (1 << size) - 1 for size in (8, 16, 24))


def is_one_bit_off(data: bytes, index: int, end: int, slot: int) -> bool:
    """Return whether flipping a single bit, of the entry or of its checksum ``slot``, would make the two match.

    A torn write of n bits looks like this with a probability of n / 2**30, since the checksum has 30 bits.
    """
    crc = crc32c(PLACE.pack(index, end), crc32c(data))
    for mark, mask in enumerate(MARKED):
        expected = (crc ^ mask) & ~_MARK_BITS | mark
        if (expected ^ slot).bit_count() == 1:
            return True
    if slot & _MARK_BITS >= len(MARKED):
        return False
    difference = (crc ^ MARKED[slot & _MARK_BITS] ^ slot) & ~_MARK_BITS
    # The mark has replaced the two lowest bits, so try all their values.
    return any(_is_of_one_bit(difference | low, 8 * (len(data) + PLACE.size)) for low in range(4))


def _is_of_one_bit(difference: int, bit_count: int) -> bool:
    """Return whether two messages of ``bit_count`` bits whose CRCs differ by ``difference`` may differ in a single bit.

    A flipped bit that is n bits before the end changes the CRC by ``step**n(1)``. So this is a discrete logarithm,
    which takes about the square root of n steps (baby-step giant-step).
    """
    stride = int(bit_count**0.5) + 1
    near = {}
    value = difference
    for count in range(stride):
        near[value] = count
        value = _step(value)
    columns = [1 << bit for bit in range(32)]
    for _ in range(stride):
        columns = [_step(column) for column in columns]
    value = 1
    for giant in range(1, stride + 2):
        value = _apply(columns, value)
        if value in near and 0 < giant * stride - near[value] <= bit_count:
            return True
    return False


def _step(value: int) -> int:
    """Move a difference through the CRC by one bit."""
    return value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)


def _apply(columns: list[int], value: int) -> int:
    """Multiply the matrix with these columns by a vector of bits."""
    result = 0
    for bit, column in enumerate(columns):
        if value >> bit & 1:
            result ^= column
    return result
