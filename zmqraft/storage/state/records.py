"""Encode and decode the records of a state file, distinguishing torn writes from corruption.

A record is a MessagePack map. Its last key is ``crc32c``, whose 4-byte value is the CRC32C of all earlier bytes of the
record. The *trailer* is the encoded key, and the type byte of its value. zmq-raft ignores this key. The records that
zmq-raft writes have no checksum, and are accepted unverified.

A *torn* record is one that a crash left incomplete. After the last good record, a crash can leave:

- a partial record at the end of the file;
- zeros, if the file system persisted the new size but not the data;
- a partial record followed by zeros;
- a record with a lost 512-byte sector, which reads as zeros from the start of the record or of the sector.

Such a write was never acknowledged, so it is ignored. If each record is synced before the next is written, only the
last record can be torn. Any other invalid record or checksum mismatch is corruption.

A record can also seem to be cut off although the file ends with a trailer. That record was written completely, and one
of its length bytes is corrupt. It may contain a vote, so it must not be ignored.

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
_CHECKSUM_KEY: Final = "crc32c"
#: The bytes before the checksum at the end of a zmqraft record: the key, and MessagePack's type byte for a uint32.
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
        return "the key of its checksum is damaged" if _ends_with_checksum(data) else None
    covered = data[:-_CRC_SIZE]
    if not covered.endswith(_TRAILER) or record[_CHECKSUM_KEY] != crc32c(covered):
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
        problem = f"a state file can have at most {STATE_READ_SIZE_MAX} bytes, not {len(content)}"
        return iter([corruption_error(path, problem)])
    return _RecordParser(path, content, fields, always_durable).records()


class _RecordParser:
    """The state of one call of `read_records`."""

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
        for key, value in values.items():
            if key in self._latest:
                self._latest[key] = value
        return StateRecord(offset, end, record, values)

    def _decode_field(self, values: dict[str, Any], key: object, stored: object) -> str | None:
        """Decode one field into ``values``. Return a description of the problem, or None."""
        if not isinstance(key, str) or "\0" in key:
            return f"invalid key {key!r:.40}"
        field = self._fields.get(key)
        if field is None:
            return None
        is_nil = stored is None and field.nullable
        try:
            value = None if is_nil else field.decode(stored)
        except (ValueError, TypeError) as error:
            return f"{key}: {error}"
        if field.monotonic and value < self._latest[key]:
            return f"{key} decreases from {self._latest[key]} to {value}"
        values[key] = value
        return None

    def _classify_truncated(self, offset: int) -> TornRecord | CorruptionError:
        """Classify a record that extends past the end of the file. Either it is torn, or a length in it is corrupt."""
        tail = self._content[offset:]
        if _ends_with_checksum(tail) and not self._is_torn(tail, offset):
            return self._error(offset, "is complete, but its length is corrupt")
        # A key occurs only once per record. A repeated key shows that further records follow.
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
        # A second trailer shows that another record follows, so this record was synced, and cannot be torn.
        if self._always_durable and tail.count(_TRAILER) > 1:
            return False
        return tail.endswith(_ZEROS_TORN) or bool(lost_sectors(tail, offset))
