"""MessagePack with limits, for json frames, META segments and state files.

`pack` and `unpack` handle JSON values the way zmq-raft does. JavaScript has a single number type, so integral numbers
decode to int, and integers from 2**31 on are encoded as float64.

`decode` parses untrusted input. All peers must agree on whether a log entry is valid, so it neither recurses nor uses
the msgpack library, whose limits differ between versions and between its C and Python builds.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from itertools import count
from typing import Any, Final

import msgpack

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import LocalProtocolError, RemoteProtocolError, shown

#: The maximum size of a JSON value, in bytes. A configuration of thousands of peers is far smaller.
SIZE_MAX: Final = 1024 * 1024
#: The maximum number of values in a message, including nested ones. It bounds the CPU time and memory that a malicious
#: sender can consume.
VALUES_MAX: Final = 65_536
#: The maximum depth of nested lists and maps. The protocol's own messages have at most 3 levels.
DEPTH_MAX: Final = 16
#: Data with up to this many arrays of more than 15 items is unpacked without checking their lengths first.
_UNCHECKED_ARRAYS_MAX: Final = 8

#: Node.js writes integers outside of this range as float64.
_INT_MIN: Final = -(2**31)
_INT_MAX: Final = 2**31 - 1

# The kinds of values. `_decode_first` depends on their order.
_CONSTANT: Final = 0
_NUMBER: Final = 1
_TEXT: Final = 2
_BYTES: Final = 3
_LIST: Final = 4
_MAP: Final = 5
_UNSUPPORTED: Final = 6


def _read_by(kind: int, *formats: str) -> Iterator[tuple[int, Any, Any, int]]:
    for code in formats:
        reader = struct.Struct(f">{code}")
        yield kind, None, reader.unpack_from, reader.size


#: By first byte: (kind, constant or length, reader, size). If a number or length follows in the data, ``reader``
#: unpacks it from the next ``size`` bytes.
_TYPES: Final[list[tuple[int, Any, Any, int]]] = [
    *((_CONSTANT, value, None, 0) for value in range(128)),
    *((_MAP, length, None, 0) for length in range(16)),
    *((_LIST, length, None, 0) for length in range(16)),
    *((_TEXT, length, None, 0) for length in range(32)),
    (_CONSTANT, None, None, 0),
    (_UNSUPPORTED, 0, None, 0),
    (_CONSTANT, False, None, 0),
    (_CONSTANT, True, None, 0),
    *_read_by(_BYTES, "B", "H", "I"),
    *[(_UNSUPPORTED, 0, None, 0)] * 3,
    *_read_by(_NUMBER, "f", "d", "B", "H", "I", "Q", "b", "h", "i", "q"),
    *[(_UNSUPPORTED, 0, None, 0)] * 5,
    *_read_by(_TEXT, "B", "H", "I"),
    *_read_by(_LIST, "H", "I"),
    *_read_by(_MAP, "H", "I"),
    *((_CONSTANT, value, None, 0) for value in range(-32, 0)),
]


def decode(data: bytes) -> Any:
    """Decode exactly one value.

    Returns:
        None, a bool, number, str or bytes, or a list or dict of these. The keys of a dict are strings.

    Raises:
        RemoteProtocolError: The data is malformed, has an extension type, or exceeds `DEPTH_MAX` or `VALUES_MAX`.
    """
    try:
        value, end = _decode_first(data)
    except (IndexError, struct.error):
        raise RemoteProtocolError("not MessagePack: the data ends within a value") from None
    except UnicodeDecodeError:
        raise RemoteProtocolError("not MessagePack: a string is not UTF-8") from None
    if end != len(data):
        raise RemoteProtocolError(f"{len(data) - end} bytes follow the MessagePack value")
    return value


def _decode_first(data: bytes) -> tuple[Any, int]:
    """Return the first value in ``data`` and the position after it."""
    position = 0
    count_so_far = 1
    # The current container: its items (alternating keys and values for a map), its expected length, and whether it is a
    # map. Enclosing containers are on the stack, and the outermost list receives the result.
    items: list[Any] = []
    length_wanted = 1
    is_map = False
    stack: list[tuple[list[Any], int, bool]] = []
    while True:
        while len(items) == length_wanted:
            if not stack:
                return items[0], position
            complete = _to_map(items) if is_map else items
            items, length_wanted, is_map = stack.pop()
            items.append(complete)
        kind, value, read, size = _TYPES[data[position]]
        position += 1
        if read is not None:
            (value,) = read(data, position)
            position += size
        if kind <= _NUMBER:
            items.append(value)
        elif kind <= _BYTES:
            end = position + value
            if end > len(data):
                raise IndexError
            items.append(data[position:end] if kind == _BYTES else data[position:end].decode())
            position = end
        elif kind == _UNSUPPORTED:
            raise RemoteProtocolError(f"MessagePack of type 0x{data[position - 1]:02x} is not accepted")
        else:
            length = 2 * value if kind == _MAP else value
            count_so_far += length
            if count_so_far > VALUES_MAX or len(stack) == DEPTH_MAX:
                raise _limit_error(count_so_far)
            stack.append((items, length_wanted, is_map))
            items = []
            length_wanted = length
            is_map = kind == _MAP


def _limit_error(value_count: int) -> RemoteProtocolError:
    """Return the error for a message that has too many values, or else is nested too deeply."""
    if value_count > VALUES_MAX:
        return RemoteProtocolError(f"a message can have at most {VALUES_MAX} values")
    return RemoteProtocolError(f"lists and maps can be nested at most {DEPTH_MAX} deep")


def _to_map(items: list[Any]) -> dict[str, Any]:
    # This comes first, because numbers can be chosen so that inserting them takes quadratic time.
    for key in items[::2]:
        if type(key) is not str:
            raise RemoteProtocolError(f"the keys of a map must be strings, not {shown(key)}")
    return dict(zip(items[::2], items[1::2], strict=True))


def unpack_untrusted(data: bytes, **options: Any) -> Any:
    """Like ``msgpack.unpackb``, but with memory in proportion to the data. Raises ValueError if it is malformed."""
    try:
        # The library allocates an array before it reads the items, and 1,000 nested ones can each claim a huge length.
        if data.count(0xDC) + data.count(0xDD) > _UNCHECKED_ARRAYS_MAX:
            unpacker = msgpack.Unpacker(max_buffer_size=len(data))
            unpacker.feed(data)
            unpacker.skip()
        return msgpack.unpackb(data, **options)
    except msgpack.UnpackException as error:
        raise ValueError(str(error) or type(error).__name__) from None


def pack(value: object) -> bytes:
    """Encode a value. Raises LocalProtocolError if JSON cannot represent it, or if it exceeds the limits."""
    plain = _to_node(value, DEPTH_MAX, count(1))
    try:
        data: bytes = msgpack.packb(plain)
    except UnicodeEncodeError as error:
        raise LocalProtocolError(f"cannot be written as UTF-8: {shown(error.object)}") from None
    if len(data) > SIZE_MAX:
        raise LocalProtocolError(f"a JSON value can have at most {SIZE_MAX} bytes, not {len(data)}")
    return data


def unpack(data: bytes) -> object:
    """Decode a value. Raises RemoteProtocolError if JSON cannot represent it, or if it exceeds the limits."""
    if len(data) > SIZE_MAX:
        raise RemoteProtocolError(f"a JSON value can have at most {SIZE_MAX} bytes, not {len(data)}")
    return _from_node(decode(data))


def _to_node(value: object, depth: int, values: Iterator[int]) -> object:
    if next(values) > VALUES_MAX:
        raise LocalProtocolError(f"a message can have at most {VALUES_MAX} values")
    if value is None or isinstance(value, (bool, str)):
        return value
    if isinstance(value, int):
        if abs(value) > INTEGER_MAX:
            raise LocalProtocolError(f"an integer must be at most {INTEGER_MAX}, not {shown(value)}")
        return int(value) if _INT_MIN <= value <= _INT_MAX else float(value)
    if isinstance(value, float):
        if not math.isfinite(value):
            raise LocalProtocolError(f"JSON cannot represent {value}")
        return int(value) if value.is_integer() and _INT_MIN <= value <= _INT_MAX else value
    if depth == 0:
        raise LocalProtocolError(f"lists and maps can be nested at most {DEPTH_MAX} deep")
    if isinstance(value, (list, tuple)):
        return [_to_node(item, depth - 1, values) for item in value]
    if isinstance(value, dict):
        _check_keys(value, values)
        return {key: _to_node(item, depth - 1, values) for key, item in value.items()}
    raise LocalProtocolError(f"JSON cannot represent {type(value).__name__}")


def _check_keys(mapping: dict[Any, Any], values: Iterator[int]) -> None:
    """Raise LocalProtocolError unless all keys are strings, and count them in ``values``."""
    for key in mapping:
        if not isinstance(key, str):
            raise LocalProtocolError(f"the keys of a map must be strings, not {shown(key)}")
        next(values)


def _from_node(value: object) -> object:
    if value is None or isinstance(value, (bool, str)):
        return value
    if isinstance(value, int):
        if abs(value) > INTEGER_MAX:
            raise RemoteProtocolError(f"an integer must be at most {INTEGER_MAX}, not {shown(value)}")
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise RemoteProtocolError(f"JSON cannot represent {value}")
        return int(value) if value.is_integer() and abs(value) <= INTEGER_MAX else value
    if isinstance(value, list):
        return [_from_node(item) for item in value]
    if isinstance(value, dict):
        return {key: _from_node(item) for key, item in value.items()}
    raise RemoteProtocolError(f"JSON cannot represent {type(value).__name__}")
