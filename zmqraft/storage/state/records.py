"""The records of a state file: encode one, and read all of them back, also from a damaged file.

The last key of each record is ``crc32c``. Its value is the CRC32C of all bytes of the record before the 4 bytes of that
number. zmq-raft ignores this key. Its own records have no checksum and are accepted as they are.

A crash can leave the following behind the last good record:

- a part of a record, if the file ends in it;
- zeros, if the file system has stored the new size of the file, but not yet its data;
- a part of a record and then zeros;
- a record with a lost sector (512 bytes), which reads as zeros. The zeros begin with the record or with the sector.

None of that was ever acknowledged. If each record is durable before the next one is written, only the last one can look
like this. Anything else that is not a record, or does not match its checksum, is damage. So is a record whose last
bytes are there, but not where the record should end: one of its bytes is damaged, and it may contain a vote.

`read_records` yields every record in order, and an error for each place that is not a record. A peer stops at the first
error, while a tool continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.errors import CorruptionError
from zmqraft.storage.checksums import crc32c
from zmqraft.storage.fs.failure import has_lost_sector
from zmqraft.storage.fs.token_file import damage

#: A larger file is not a state file.
STATE_READ_SIZE_MAX: Final = 64 * 1024 * 1024
#: More zeros than a value can end with: a float64 ends with at most 6. So these show that a record was torn.
_ZEROS_TORN: Final = bytes(8)
#: The end of each record of ours, before the 4 bytes of the checksum: the key, and the type of the number.
_CHECKSUM_KEY: Final = "crc32c"
_TRAILER: Final = msgpack.packb(_CHECKSUM_KEY) + b"\xce"
_CRC_SIZE: Final = 4
#: Limits for one record, so that a damaged length cannot use much memory.
_LIMITS: Final = {"max_array_len": 65536, "max_map_len": 1024, "max_str_len": 1 << 20, "max_bin_len": 1 << 20}


class Field(NamedTuple):
    """A value in a state file.

    ``decode`` converts the stored value to the one in memory, and ``encode`` does the reverse. Both raise ValueError.
    If the field is ``nullable``, None is stored as nil. Otherwise None only means that there is no value, and it is
    never stored. If the field ``rises``, a value below the one before is damage.
    """

    default: Any
    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any]
    nullable: bool = False
    rises: bool = False


def encode_record(record: Mapping[str, Any]) -> bytes:
    """Return the bytes of a record, with its checksum."""
    data = msgpack.packb({**record, _CHECKSUM_KEY: 0xFFFFFFFF})[:-_CRC_SIZE]
    return b"".join((data, crc32c(data).to_bytes(_CRC_SIZE, "big")))


def _checksum_problem(record: Mapping[Any, Any], data: bytes) -> str | None:
    """Return what is wrong with the checksum of a record, or None. A record without a checksum is fine."""
    if _CHECKSUM_KEY not in record:
        return None
    if not data[:-_CRC_SIZE].endswith(_TRAILER) or record[_CHECKSUM_KEY] != crc32c(data[:-_CRC_SIZE]):
        return "it does not match its checksum"
    return None


def _ends_with_checksum(tail: bytes) -> bool:
    """Return whether ``tail`` ends like a record of ours. One byte of that end may be damaged."""
    end = tail[-len(_TRAILER) - _CRC_SIZE : -_CRC_SIZE]
    return len(end) == len(_TRAILER) and sum(map(int.__ne__, end, _TRAILER)) <= 1


class StateRecord(NamedTuple):
    """A good record: its place in bytes, its content, and the decoded values of its fields."""

    offset: int
    end: int
    content: dict[str, Any]
    values: dict[str, Any]

    @property
    def has_checksum(self) -> bool:
        """Whether the record had a checksum. If not, zmq-raft or an early version wrote it."""
        return _CHECKSUM_KEY in self.content


class TornRecord(NamedTuple):
    """What a crash has left at the end of the file: where it begins, and why it counts as torn."""

    offset: int
    reason: str


def read_records(
    path: str, content: bytes, fields: Mapping[str, Field], always_durable: bool
) -> Iterator[StateRecord | TornRecord | CorruptionError]:
    """Yield everything in a file with this content, in order. If the content is too large, that is all.

    Nothing follows a torn record, or damage that hides where the record ends. ``always_durable`` means that each record
    was durable before the next one was written.
    """
    if len(content) > STATE_READ_SIZE_MAX:
        return iter([damage(path, f"a state file can have at most {STATE_READ_SIZE_MAX} bytes, not {len(content)}")])
    return _Reader(path, content, fields, always_durable).records()


class _Reader:
    def __init__(self, path: str, content: bytes, fields: Mapping[str, Field], always_durable: bool) -> None:
        self._path = path
        self._content = content
        self._fields = fields
        self._always_durable = always_durable
        # The last good values of the fields that must rise.
        self._risen = {key: field.default for key, field in fields.items() if field.rises}

    def records(self) -> Iterator[StateRecord | TornRecord | CorruptionError]:
        content = self._content
        unpacker = msgpack.Unpacker(**_LIMITS)
        unpacker.feed(content)
        offset = 0
        while offset < len(content):
            try:
                record = unpacker.unpack()
            except msgpack.OutOfData:
                yield self._cut_off(offset)
                return
            except (ValueError, TypeError, msgpack.UnpackException) as error:
                yield self._no_record(offset, f"not MessagePack ({error})")
                return
            end = unpacker.tell()
            found = self._record(offset, end, record)
            yield found
            if isinstance(found, TornRecord):
                return
            offset = end

    def _record(self, offset: int, end: int, record: object) -> StateRecord | TornRecord | CorruptionError:
        if not isinstance(record, dict):
            return self._no_record(offset, f"not a map but {record!r:.40}")
        problem = _checksum_problem(record, self._content[offset:end])
        if problem is not None:
            return self._no_record(offset, problem)
        values: dict[str, Any] = {}
        for key, stored in record.items():
            problem = self._take(values, key, stored)
            if problem is not None:
                return self._no_record(offset, problem)
        self._risen.update((key, value) for key, value in values.items() if key in self._risen)
        return StateRecord(offset, end, record, values)

    def _take(self, values: dict[str, Any], key: object, stored: object) -> str | None:
        """Decode a value of a record into ``values``. Return what is wrong with it, or None."""
        if not isinstance(key, str) or "\0" in key:
            return f"the key {key!r:.40}"
        field = self._fields.get(key)
        if field is None:
            return None
        try:
            value = None if stored is None and field.nullable else field.decode(stored)
        except (ValueError, TypeError) as error:
            return f"{key}: {error}"
        if field.rises and value < self._risen[key]:
            return f"{key} goes back from {self._risen[key]} to {value}"
        values[key] = value
        return None

    def _cut_off(self, offset: int) -> TornRecord | CorruptionError:
        """Judge a record that the file ends in. If another record follows in it, its length is damaged."""
        tail = self._content[offset:]
        if _ends_with_checksum(tail) and not self._is_torn(tail, offset):
            return self._error(offset, "is complete, but its length is damaged")
        for key in self._fields:
            if tail.count(msgpack.packb(key)) > 1:
                return self._error(offset, "has a damaged length: it contains other records")
        return TornRecord(offset, "it was cut off")

    def _no_record(self, offset: int, problem: str) -> TornRecord | CorruptionError:
        """Judge bytes that are not a record: the torn end of the file if a crash can have left them, else damage."""
        if not self._is_torn(self._content[offset:], offset):
            return self._error(offset, f"is damaged: {problem}")
        return TornRecord(offset, "it contains zeros")

    def _error(self, offset: int, problem: str) -> CorruptionError:
        return damage(self._path, f"the record at offset {offset} {problem}", offset)

    def _is_torn(self, tail: bytes, offset: int) -> bool:
        """Return whether zeros show that the record at ``offset`` was not written completely, and none follows it."""
        if not any(tail) or tail.endswith(_ZEROS_TORN):
            return True
        return has_lost_sector(tail, offset) and not (self._always_durable and tail.count(_TRAILER) > 1)
