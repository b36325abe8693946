"""Encode and decode the records of a state file, distinguishing torn writes from corruption.

The last key of each record is ``crc32c``, the CRC32C of all bytes of the record before that 4-byte value. zmq-raft
ignores the key. Its own records have no checksum and are accepted unverified.

After the last good record, a crash can leave:

- a partial record at the end of the file;
- zeros, if the file system persisted the new size but not the data;
- a partial record followed by zeros;
- a record with a lost 512-byte sector, which reads as zeros from the start of the record or of the sector.

None of these was acknowledged. If each record is synced before the next is written, only the last record can be torn.
Any other invalid record or checksum mismatch is corruption. So is a record whose trailer is present at the wrong
position: one of its bytes is corrupt, and it may contain a vote.

`read_records` yields errors instead of raising them, because a peer stops at the first error while tools continue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.core.configuration import NAME_SIZE_MAX
from zmqraft.errors import CorruptionError
from zmqraft.storage.checksums import crc32c
from zmqraft.storage.fs.failure import lost_sectors
from zmqraft.storage.fs.token_file import corruption_error

#: Maximum size of a valid state file, in bytes.
STATE_READ_SIZE_MAX: Final = 64 * 1024 * 1024
#: Trailing zeros that indicate a torn record. No valid value ends with more than 6 zero bytes (a float64).
_ZEROS_TORN: Final = bytes(8)
#: A zmqraft record ends with this key and the uint32 type byte, followed by the 4-byte checksum.
_CHECKSUM_KEY: Final = "crc32c"
_TRAILER: Final = msgpack.packb(_CHECKSUM_KEY) + b"\xce"
_CRC_SIZE: Final = 4
#: Per-record limits, so that a corrupt length cannot exhaust memory.
_LIMITS: Final = {"max_array_len": 65536, "max_map_len": 1024, "max_str_len": NAME_SIZE_MAX, "max_bin_len": 1 << 20}


class Field(NamedTuple):
    """The schema of one value in a state file.

    Attributes:
        default: The initial value.
        decode: Converts a stored value to its in-memory form. Raises ValueError if it is invalid.
        encode: The inverse of ``decode``.
        nullable: Whether None is stored as nil. Otherwise None means "unset" and is never stored.
        monotonic: Whether a decrease indicates corruption.
    """

    default: Any
    decode: Callable[[Any], Any]
    encode: Callable[[Any], Any]
    nullable: bool = False
    monotonic: bool = False


def encode_record(record: Mapping[str, Any]) -> bytes:
    """Encode a record with its checksum."""
    # The placeholder makes MessagePack choose a uint32, whose 4 bytes are then replaced with the checksum.
    data = msgpack.packb({**record, _CHECKSUM_KEY: 0xFFFFFFFF})[:-_CRC_SIZE]
    return b"".join((data, crc32c(data).to_bytes(_CRC_SIZE, "big")))


def _checksum_problem(record: Mapping[Any, Any], data: bytes) -> str | None:
    """Describe a checksum mismatch, or return None. A record without a checksum passes."""
    if _CHECKSUM_KEY not in record:
        return None
    if not data[:-_CRC_SIZE].endswith(_TRAILER) or record[_CHECKSUM_KEY] != crc32c(data[:-_CRC_SIZE]):
        return "it does not match its checksum"
    return None


def _ends_with_checksum(tail: bytes) -> bool:
    """Return whether ``tail`` ends with a checksum trailer, allowing for one corrupt byte."""
    end = tail[-len(_TRAILER) - _CRC_SIZE : -_CRC_SIZE]
    if len(end) != len(_TRAILER):
        return False
    wrong_count = sum(found != expected for found, expected in zip(end, _TRAILER, strict=True))
    return wrong_count <= 1


class StateRecord(NamedTuple):
    """A valid record: its byte range, raw content and decoded field values."""

    offset: int
    end: int
    content: dict[str, Any]
    values: dict[str, Any]

    @property
    def has_checksum(self) -> bool:
        """Whether the record has a checksum. Records from zmq-raft have none."""
        return _CHECKSUM_KEY in self.content


class TornRecord(NamedTuple):
    """A torn write at the end of the file: its offset, and the evidence that it is torn."""

    offset: int
    reason: str


def read_records(
    path: str, content: bytes, fields: Mapping[str, Field], always_durable: bool
) -> Iterator[StateRecord | TornRecord | CorruptionError]:
    """Parse the content of a state file.

    Parsing stops at a torn record, and at corruption that hides the end of a record. ``always_durable`` means that each
    record was synced before the next was written.

    Returns:
        The records and errors in file order. An oversized file yields only an error.
    """
    if len(content) > STATE_READ_SIZE_MAX:
        return iter(
            [corruption_error(path, f"a state file can have at most {STATE_READ_SIZE_MAX} bytes, not {len(content)}")]
        )
    return _RecordParser(path, content, fields, always_durable).records()


class _RecordParser:
    def __init__(self, path: str, content: bytes, fields: Mapping[str, Field], always_durable: bool) -> None:
        self._path = path
        self._content = content
        self._fields = fields
        self._always_durable = always_durable
        # The last valid value of each monotonic field.
        self._latest = {key: field.default for key, field in fields.items() if field.monotonic}

    def records(self) -> Iterator[StateRecord | TornRecord | CorruptionError]:
        content = self._content
        unpacker = msgpack.Unpacker(**_LIMITS)
        unpacker.feed(content)
        offset = 0
        while offset < len(content):
            try:
                record = unpacker.unpack()
            except msgpack.OutOfData:
                yield self._classify_truncated(offset)
                return
            except (ValueError, TypeError, msgpack.UnpackException) as error:
                yield self._classify_invalid(offset, f"not MessagePack ({error})")
                return
            end = unpacker.tell()
            item = self._record(offset, end, record)
            yield item
            if isinstance(item, TornRecord):
                return
            offset = end

    def _record(self, offset: int, end: int, record: object) -> StateRecord | TornRecord | CorruptionError:
        if not isinstance(record, dict):
            return self._classify_invalid(offset, f"not a map but {record!r:.40}")
        problem = _checksum_problem(record, self._content[offset:end])
        if problem is not None:
            return self._classify_invalid(offset, problem)
        values: dict[str, Any] = {}
        for key, stored in record.items():
            problem = self._decode_field(values, key, stored)
            if problem is not None:
                return self._classify_invalid(offset, problem)
        self._latest.update((key, value) for key, value in values.items() if key in self._latest)
        return StateRecord(offset, end, record, values)

    def _decode_field(self, values: dict[str, Any], key: object, stored: object) -> str | None:
        """Decode one field into ``values``. Return a description of the problem, or None."""
        if not isinstance(key, str) or "\0" in key:
            return f"invalid key {key!r:.40}"
        field = self._fields.get(key)
        if field is None:
            return None
        try:
            value = None if stored is None and field.nullable else field.decode(stored)
        except (ValueError, TypeError) as error:
            return f"{key}: {error}"
        if field.monotonic and value < self._latest[key]:
            return f"{key} decreases from {self._latest[key]} to {value}"
        values[key] = value
        return None

    def _classify_truncated(self, offset: int) -> TornRecord | CorruptionError:
        """Classify a record that extends past EOF. If it contains another record, its length is corrupt."""
        tail = self._content[offset:]
        if _ends_with_checksum(tail) and not self._is_torn(tail, offset):
            return self._error(offset, "is complete, but its length is corrupt")
        for key in self._fields:
            if tail.count(msgpack.packb(key)) > 1:
                return self._error(offset, "has a corrupt length: it contains other records")
        return TornRecord(offset, "it is truncated")

    def _classify_invalid(self, offset: int, problem: str) -> TornRecord | CorruptionError:
        """Classify invalid bytes: a torn write if a crash can explain them, and corruption otherwise."""
        if not self._is_torn(self._content[offset:], offset):
            return self._error(offset, f"is corrupt: {problem}")
        return TornRecord(offset, "it contains zeros")

    def _error(self, offset: int, problem: str) -> CorruptionError:
        return corruption_error(self._path, f"the record at offset {offset} {problem}", offset)

    def _is_torn(self, tail: bytes, offset: int) -> bool:
        """Return whether zeros show that the record at ``offset`` is incomplete and ends the file."""
        if self._always_durable and tail.count(_TRAILER) > 1:
            return False
        return tail.endswith(_ZEROS_TORN) or bool(lost_sectors(tail, offset))
