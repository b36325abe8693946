"""Frame and message codecs (docs/protocol.md, "Frames"). The pure-Python fallback for _speedups/frames.pyx.

A ZeroMQ message is a list of *frames*, each of which is a string of bytes that encodes one value.

For any input, ``encode_*`` raises only LocalProtocolError, and ``decode_*`` and ``check_*`` raise only
RemoteProtocolError. Import these functions from `zmqraft.protocol.frames`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from zmqraft import _msgpack
from zmqraft.constants import ABSENT, ENTRY_HEADER_SIZE, INTEGER_MAX, REQUEST_ID_SIZE
from zmqraft.errors import LocalProtocolError, RemoteProtocolError, shown

#: A frame from a socket. A memoryview must be contiguous, with one dimension and format "B".
Frame: TypeAlias = "bytes | bytearray | memoryview"

#: The maximum size in bytes of an unsigned integer that is received. INTEGER_MAX itself needs only 7 bytes.
UINT_SIZE_MAX: Final = 8

# The header of a log entry is its request id, its type (1 byte) and its term (7 bytes).
_TYPE_OFFSET = REQUEST_ID_SIZE
_TERM_OFFSET = REQUEST_ID_SIZE + 1
_ENTRY_TYPE_MAX = 2
_TERM_SIZE = ENTRY_HEADER_SIZE - _TERM_OFFSET


def is_frame(value: object) -> bool:
    """Return whether a value is a contiguous sequence of bytes."""
    if isinstance(value, (bytes, bytearray)):
        return True
    if not isinstance(value, memoryview):
        return False
    try:
        return value.format == "B" and value.ndim == 1 and value.contiguous
    except ValueError:  # The memoryview was released.
        return False


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _to_bytes(frame: object) -> bytes:
    """Return a received frame as bytes."""
    if type(frame) is bytes:
        return frame
    if not is_frame(frame):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(frame).__name__}")
    return bytes(frame)  # type: ignore[call-overload, no-any-return]


# --- scalars --------------------------------------------------------------------------------------------------------


def encode_bytes(value: Frame) -> bytes:
    """Return the bytes unchanged."""
    if not is_frame(value):
        raise LocalProtocolError(f"expected bytes, not {type(value).__name__}")
    return bytes(value)


def decode_bytes(frame: Frame) -> bytes:
    """Return the bytes unchanged."""
    return _to_bytes(frame)


def encode_string(value: str) -> bytes:
    """Encode a string as UTF-8, without a terminator."""
    if not isinstance(value, str):
        raise LocalProtocolError(f"expected a str, not {type(value).__name__}")
    try:
        return str.encode(value)
    except UnicodeEncodeError as error:
        raise LocalProtocolError(f"cannot be written as UTF-8: {shown(value)} at {error.start}") from None


def decode_string(frame: Frame) -> str:
    """Decode UTF-8 without a terminator."""
    try:
        return _to_bytes(frame).decode()
    except UnicodeDecodeError as error:
        raise RemoteProtocolError(f"not UTF-8 at byte {error.start}") from None


def encode_uint(value: int) -> bytes:
    """Encode an unsigned integer in as few bytes as possible, little-endian.

    Args:
        value: An integer from 0 to ``2**53 - 1``.

    Returns:
        A frame of 1 to 7 bytes.

    Raises:
        LocalProtocolError: The value is not an int, or is out of range.
    """
    if not _is_integer(value):
        raise LocalProtocolError(f"expected an int, not {type(value).__name__}")
    if not 0 <= value <= INTEGER_MAX:
        raise LocalProtocolError(f"an integer must be 0 to {INTEGER_MAX}, not {shown(value)}")
    size = (value.bit_length() + 7) // 8 or 1  # Zero takes one byte, too.
    return int(value).to_bytes(size, "little")


def decode_uint(frame: Frame) -> int:
    """Decode a little-endian unsigned integer.

    Args:
        frame: 1 to 8 bytes. Trailing zero bytes are accepted.

    Returns:
        An integer from 0 to ``2**53 - 1``.

    Raises:
        RemoteProtocolError: The size or the value is out of range.
    """
    data = _to_bytes(frame)
    if not 1 <= len(data) <= UINT_SIZE_MAX:
        raise RemoteProtocolError(f"a uint must have 1 to {UINT_SIZE_MAX} bytes, not {len(data)}")
    value = int.from_bytes(data, "little")
    if value > INTEGER_MAX:
        raise RemoteProtocolError(f"an integer must be 0 to {INTEGER_MAX}, not {value}")
    return value


def encode_nuint(value: int | None) -> bytes:
    """Like `encode_uint`, but encode None as an empty frame."""
    return b"" if value is None else encode_uint(value)


def decode_nuint(frame: Frame) -> int | None:
    """Like `decode_uint`, but return None for an empty frame."""
    data = _to_bytes(frame)
    return decode_uint(data) if data else None


def encode_bool(value: bool) -> bytes:
    """Encode True as the byte 01 and False as an empty frame."""
    if not isinstance(value, bool):
        raise LocalProtocolError(f"expected a bool, not {type(value).__name__}")
    return b"\x01" if value else b""


def decode_bool(frame: Frame) -> bool:
    """Return whether the first byte exists and is nonzero."""
    data = _to_bytes(frame)
    return bool(data) and data[0] != 0


def encode_json(value: object) -> bytes:
    """Encode a JSON value as MessagePack. As in zmq-raft, integers beyond 32 bits become float64.

    Args:
        value: None, a bool, number or str, or a list or str-keyed dict of these.

    Returns:
        The frame.

    Raises:
        LocalProtocolError: JSON cannot represent the value, or it exceeds a size or nesting limit.
    """
    return _msgpack.pack(value)


def decode_json(frame: Frame) -> object:
    """Decode a JSON value from MessagePack.

    Args:
        frame: Exactly one MessagePack value.

    Returns:
        The value. Integral floats are converted to int.

    Raises:
        RemoteProtocolError: The frame is malformed, is not a JSON value, or exceeds a size or nesting limit.
    """
    return _msgpack.unpack(_to_bytes(frame))


def encode_request_id(value: Frame) -> bytes:
    """Return the 12 bytes of a request id."""
    request_id = bytes(value) if is_frame(value) else b""
    if len(request_id) != REQUEST_ID_SIZE:
        raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {shown(value)}")
    return request_id


def decode_request_id(frame: Frame) -> bytes:
    """Return the 12 bytes of a request id."""
    data = _to_bytes(frame)
    if len(data) != REQUEST_ID_SIZE:
        raise RemoteProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {len(data)}")
    return data


# --- log entries ----------------------------------------------------------------------------------------------------


def encode_entry(request_id: Frame, entry_type: int, term: int, data: Frame) -> bytes:
    """Encode a log entry in its wire and file format.

    Args:
        request_id: 12 bytes.
        entry_type: An `EntryType`, stored in 1 byte.
        term: The term, stored in 7 bytes, little-endian.
        data: The payload, which must not be empty.

    Returns:
        The four fields, concatenated in this order.

    Raises:
        LocalProtocolError: An argument is invalid.
    """
    if not (is_frame(request_id) and is_frame(data)):
        raise LocalProtocolError("the request id and the data of a log entry must be bytes")
    if len(request_id) != REQUEST_ID_SIZE:
        raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {len(request_id)}")
    if not (_is_integer(entry_type) and 0 <= entry_type <= _ENTRY_TYPE_MAX):
        raise LocalProtocolError(f"a log entry's type must be 0 to {_ENTRY_TYPE_MAX}, not {shown(entry_type)}")
    if not (_is_integer(term) and 0 <= term <= INTEGER_MAX):
        raise LocalProtocolError(f"a term must be 0 to {INTEGER_MAX}, not {shown(term)}")
    if len(data) == 0:
        raise LocalProtocolError("the data of a log entry must not be empty")
    term_bytes = int(term).to_bytes(_TERM_SIZE, "little")
    return b"%b%c%b%b" % (bytes(request_id), entry_type, term_bytes, bytes(data))


def check_entry(frame: Frame) -> None:
    """Raise RemoteProtocolError unless the frame is a log entry."""
    if type(frame) is not bytes and not is_frame(frame):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(frame).__name__}")
    _check_header(frame, 0, len(frame))


def check_entries(data: Frame, ends: Sequence[int]) -> None:
    """Raise RemoteProtocolError unless the data consists of log entries that end at these offsets."""
    if not is_frame(data):
        raise RemoteProtocolError(f"a frame must be bytes, not {type(data).__name__}")
    size = len(data)
    start = 0
    for end in ends:
        # The first test only saves a function call in the common case.
        is_integer = type(end) is int or _is_integer(end)
        if not is_integer or not start < end <= size:
            raise RemoteProtocolError(f"a log entry ends at {shown(end)}, outside of {start} to {size}")
        _check_header(data, start, end)
        start = end
    if start != size:
        raise RemoteProtocolError(f"{size - start} bytes after the last log entry")


def _check_header(data: Frame, start: int, end: int) -> None:
    """Check the log entry between two offsets."""
    if end - start <= ENTRY_HEADER_SIZE:
        raise RemoteProtocolError(f"a log entry must have more than {ENTRY_HEADER_SIZE} bytes, not {end - start}")
    if data[start + _TYPE_OFFSET] > _ENTRY_TYPE_MAX:
        entry_type = data[start + _TYPE_OFFSET]
        raise RemoteProtocolError(f"a log entry's type must be 0 to {_ENTRY_TYPE_MAX}, not {entry_type}")
    term = int.from_bytes(data[start + _TERM_OFFSET : start + ENTRY_HEADER_SIZE], "little")
    if term > INTEGER_MAX:
        raise RemoteProtocolError(f"a term must be 0 to {INTEGER_MAX}, not {term}")


def _encode_entry_frame(frame: Frame) -> bytes:
    try:
        check_entry(frame)
    except RemoteProtocolError as error:
        raise LocalProtocolError(str(error)) from None
    return bytes(frame)


def _decode_entry_frame(frame: Frame) -> bytes:
    check_entry(frame)
    return bytes(frame)


# --- messages -------------------------------------------------------------------------------------------------------


class _Kind(NamedTuple):
    """How one kind of frame is converted."""

    encode: Callable[[Any], bytes]
    decode: Callable[[Any], Any]
    #: The value that stands for a missing frame.
    absent: object = None


#: The kinds of frames, by the letters that `zmqraft.protocol.schema` assigns to them.
_KINDS: Final = {
    "b": _Kind(encode_bytes, decode_bytes),
    "s": _Kind(encode_string, decode_string),
    "u": _Kind(encode_uint, decode_uint),
    "n": _Kind(encode_nuint, decode_nuint),
    "t": _Kind(encode_bool, decode_bool),
    "j": _Kind(encode_json, decode_json, absent=ABSENT),
    "r": _Kind(encode_request_id, decode_request_id),
    "e": _Kind(_encode_entry_frame, _decode_entry_frame),
}


class MessageCodec:
    """Converts between the frames of a message and a tuple of values. `FramesProtocol` builds it from a schema.

    Args:
        name: The name of the message, for error messages.
        fields: The names of the fields, for error messages.
        kinds: One letter per field, which selects its encoding in `_KINDS`.
        required: The number of leading fields that must be present. The other fields are optional.
        repeated: Whether the last field is a list, which matches any number of frames.
        first: The value that the first frame must have, or None for any. That field must be required, and be bytes.
    """

    __slots__ = ("_absent", "_decoders", "_encoders", "_fields", "_first", "_name", "_repeated", "_required")

    def __init__(
        self, name: str, fields: Sequence[str], kinds: str, required: int, repeated: bool, first: bytes | None
    ) -> None:
        if len(fields) != len(kinds):
            raise ValueError(f"{name}: {len(fields)} fields of {len(kinds)} kinds")
        if first is not None and not (kinds.startswith("b") and required > 0):
            raise ValueError(f"{name}: the first field is not bytes, or not required")
        self._name = name
        self._fields = tuple(fields)
        self._encoders = tuple(_KINDS[kind].encode for kind in kinds)
        self._decoders = tuple(_KINDS[kind].decode for kind in kinds)
        self._absent = tuple(_KINDS[kind].absent for kind in kinds)
        self._required = required
        self._repeated = repeated
        self._first = first

    def encode(self, values: Sequence[Any]) -> list[bytes]:
        """Return the frames. Raises LocalProtocolError if the values do not match the schema."""
        if not isinstance(values, (list, tuple)):
            raise LocalProtocolError(f"{self._name}: expected a tuple of values, not {type(values).__name__}")
        if len(values) > len(self._fields):
            raise LocalProtocolError(f"{self._name} can have at most {len(self._fields)} fields, not {len(values)}")
        # The items of the repeated field, each of which becomes one frame.
        items: Sequence[Any] = ()
        if self._repeated and len(values) == len(self._fields):
            *values, items = values
            if not isinstance(items, (list, tuple)):
                field = self._fields[-1]
                raise LocalProtocolError(f"{self._name}: {field}: expected a list, not {type(items).__name__}")
        count = self._present(values)
        # Frames are identified by position, so the repeated field needs all fields before it, even optional ones.
        has_gap = items and count < len(self._fields) - 1
        if count < self._required or has_gap:
            raise LocalProtocolError(f"{self._name}: {self._fields[count]} is missing")
        frames: list[bytes] = []
        # The field that is being encoded, for the error message.
        position = 0
        try:
            if self._first is not None and encode_bytes(values[0]) != self._first:
                raise LocalProtocolError(f"expected {self._first!r}, not {shown(values[0])}")
            for position in range(count):
                frames.append(self._encoders[position](values[position]))
            if items:
                position = len(self._fields) - 1
                frames += map(self._encoders[position], items)
        except LocalProtocolError as error:
            raise LocalProtocolError(f"{self._name}: {self._fields[position]}: {error}") from None
        return frames

    def decode(self, frames: Sequence[Frame]) -> tuple[Any, ...]:
        """Return the values. Raises RemoteProtocolError if the frames do not match the schema."""
        if not isinstance(frames, (list, tuple)):
            raise RemoteProtocolError(f"{self._name}: expected a list of frames, not {type(frames).__name__}")
        if len(frames) < self._required:
            raise RemoteProtocolError(f"{self._name} must have at least {self._required} frames, not {len(frames)}")
        # The number of fields that take one frame each.
        single = len(self._fields) - 1 if self._repeated else len(self._fields)
        present = min(len(frames), single)
        values: list[Any] = []
        # The field that is being decoded, for the error message.
        position = 0
        try:
            if self._first is not None and _to_bytes(frames[0]) != self._first:
                raise RemoteProtocolError(f"expected {self._first!r}, not {shown(frames[0])}")
            for position in range(present):
                values.append(self._decoders[position](frames[position]))
            values += self._absent[present:single]
            if self._repeated:
                position = single
                values.append([self._decoders[single](frame) for frame in frames[single:]])
        except RemoteProtocolError as error:
            raise RemoteProtocolError(f"{self._name}: {self._fields[position]}: {error}") from None
        return tuple(values)

    def _present(self, values: Sequence[Any]) -> int:
        """Return the number of values, ignoring trailing ones that represent missing frames."""
        count = len(values)
        while count > self._required:
            value = values[count - 1]
            if value is not self._absent[count - 1] and value is not ABSENT:
                break
            count -= 1
        return count
