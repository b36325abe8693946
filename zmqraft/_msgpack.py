"""MessagePack with limits, for the protocol's json frames, and for metadata in log, snapshot and state files.

zmq-raft, which runs on Node.js, encodes JSON values as MessagePack, and `pack` and `unpack` do so in the same way.
JavaScript has a single number type, so integral numbers decode to int, and integers from 2**31 on are encoded as
float64.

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
#: The first bytes of arrays with a 16-bit and a 32-bit length. Other arrays have at most 15 items.
_ARRAY_16: Final = 0xDC
_ARRAY_32: Final = 0xDD
#: `unpack_untrusted` verifies the lengths of such arrays only if the data may have more than this many of them.
_UNCHECKED_ARRAYS_MAX: Final = 8

#: Node.js writes integers outside of this range as float64.
_INT_MIN: Final = -(2**31)
_INT_MAX: Final = 2**31 - 1

# The kinds of values. A constant is a value that its first byte determines completely. `_decode_first` compares kinds
# with ``<=``, so their order matters.
_CONSTANT: Final = 0
_NUMBER: Final = 1
_TEXT: Final = 2
_BYTES: Final = 3
_LIST: Final = 4
_MAP: Final = 5
_UNSUPPORTED: Final = 6


def _read_by(kind: int, *formats: str) -> Iterator[tuple[int, Any, Any, int]]:
    """Yield rows of `_TYPES` for types whose first byte is followed by a number or length in a `struct` format."""
    for code in formats:
        reader = struct.Struct(f">{code}")
        yield kind, None, reader.unpack_from, reader.size


#: The MessagePack types, indexed by the first byte of a value. Each row is (kind, constant or length, reader, size).
#: If the number or the length is not part of the first byte, ``reader`` unpacks it from the next ``size`` bytes.
_TYPES: Final[list[tuple[int, Any, Any, int]]] = [
    *((_CONSTANT, value, None, 0) for value in range(128)),  # 0x00: positive fixint
    *((_MAP, length, None, 0) for length in range(16)),  # 0x80: fixmap
    *((_LIST, length, None, 0) for length in range(16)),  # 0x90: fixarray
    *((_TEXT, length, None, 0) for length in range(32)),  # 0xa0: fixstr
    (_CONSTANT, None, None, 0),  # 0xc0: nil
    (_UNSUPPORTED, 0, None, 0),  # 0xc1: never used
    (_CONSTANT, False, None, 0),  # 0xc2: false
    (_CONSTANT, True, None, 0),  # 0xc3: true
    *_read_by(_BYTES, "B", "H", "I"),  # 0xc4: bin
    *[(_UNSUPPORTED, 0, None, 0)] * 3,  # 0xc7: ext
    *_read_by(_NUMBER, "f", "d", "B", "H", "I", "Q", "b", "h", "i", "q"),  # 0xca: float, uint and int
    *[(_UNSUPPORTED, 0, None, 0)] * 5,  # 0xd4: fixext
    *_read_by(_TEXT, "B", "H", "I"),  # 0xd9: str
    *_read_by(_LIST, "H", "I"),  # 0xdc: array
    *_read_by(_MAP, "H", "I"),  # 0xde: map
    *((_CONSTANT, value, None, 0) for value in range(-32, 0)),  # 0xe0: negative fixint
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
    value_count = 1  # the outermost value, plus the announced items of all containers so far
    # The current container: its items (alternating keys and values for a map), its expected length, and whether it is a
    # map. Enclosing containers are on the stack. At the bottom is an artificial list, whose only item is the result.
    items: list[Any] = []
    length_wanted = 1
    is_map = False
    stack: list[tuple[list[Any], int, bool]] = []
    while True:
        # Close each container that is full, and add it to its parent.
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
        if kind <= _NUMBER:  # a constant or a number
            items.append(value)
        elif kind <= _BYTES:  # text or bytes, and `value` is the length
            end = position + value
            if end > len(data):
                raise IndexError  # `decode` reports this as truncated data.
            content = data[position:end]
            items.append(content if kind == _BYTES else content.decode())
            position = end
        elif kind == _UNSUPPORTED:
            raise RemoteProtocolError(f"MessagePack of type 0x{data[position - 1]:02x} is not accepted")
        else:  # a list or a map, and `value` is the number of items or pairs
            length = 2 * value if kind == _MAP else value
            value_count += length
            if value_count > VALUES_MAX or len(stack) == DEPTH_MAX:
                raise _limit_error(value_count)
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
    """Return the dict for a list of alternating keys and values."""
    # Check the keys before building the dict. An attacker could choose numeric keys whose hashes collide, and inserting
    # those would take quadratic time.
    for key in items[::2]:
        if type(key) is not str:
            raise RemoteProtocolError(f"the keys of a map must be strings, not {shown(key)}")
    return dict(zip(items[::2], items[1::2], strict=True))


def unpack_untrusted(data: bytes, **options: Any) -> Any:
    """Like ``msgpack.unpackb``, but use memory only in proportion to the data. Raises ValueError for malformed data."""
    try:
        # The library allocates an array before it reads the items, so 1,000 nested arrays that each claim a huge length
        # could exhaust the memory. A first pass with `skip` allocates nothing, and fails if the items are missing.
        # Counting bytes can only overestimate the number of long arrays.
        long_arrays_max = data.count(_ARRAY_16) + data.count(_ARRAY_32)
        if long_arrays_max > _UNCHECKED_ARRAYS_MAX:
            unpacker = msgpack.Unpacker(max_buffer_size=len(data))
            unpacker.feed(data)
            unpacker.skip()
        return msgpack.unpackb(data, **options)
    except msgpack.UnpackException as error:
        raise ValueError(str(error) or type(error).__name__) from None


def pack(value: object, *, reserved_size: int = 0, reserved_count: int = 0) -> bytes:
    """Encode a value. Raises LocalProtocolError if JSON cannot represent it, or if it exceeds the limits."""
    # The reserved bytes and values count toward the limits, for a value that will be part of a larger message.
    plain = _to_node(value, depth_left=DEPTH_MAX, counter=count(1 + reserved_count))
    try:
        data: bytes = msgpack.packb(plain)
    except UnicodeEncodeError as error:
        raise LocalProtocolError(f"cannot be written as UTF-8: {shown(error.object)}") from None
    if len(data) > SIZE_MAX - reserved_size:
        raise LocalProtocolError(f"a JSON value can have at most {SIZE_MAX - reserved_size} bytes, not {len(data)}")
    return data


def unpack(data: bytes) -> object:
    """Decode a value. Raises RemoteProtocolError if JSON cannot represent it, or if it exceeds the limits."""
    if len(data) > SIZE_MAX:
        raise RemoteProtocolError(f"a JSON value can have at most {SIZE_MAX} bytes, not {len(data)}")
    return _from_node(decode(data))


def _to_node(value: object, depth_left: int, counter: Iterator[int]) -> object:
    """Validate a JSON value, and give each number the type with which Node.js would encode it."""
    # All recursive calls share `counter`, so it counts the nested values, too.
    if next(counter) > VALUES_MAX:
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
        is_int32 = value.is_integer() and _INT_MIN <= value <= _INT_MAX
        return int(value) if is_int32 else value
    if depth_left == 0:
        raise LocalProtocolError(f"lists and maps can be nested at most {DEPTH_MAX} deep")
    if isinstance(value, (list, tuple)):
        return [_to_node(item, depth_left - 1, counter) for item in value]
    if isinstance(value, dict):
        _check_keys(value, counter)
        return {key: _to_node(item, depth_left - 1, counter) for key, item in value.items()}
    raise LocalProtocolError(f"JSON cannot represent {type(value).__name__}")


def _check_keys(mapping: dict[Any, Any], counter: Iterator[int]) -> None:
    """Raise LocalProtocolError unless all keys are strings, and advance ``counter`` once per key."""
    for key in mapping:
        if not isinstance(key, str):
            raise LocalProtocolError(f"the keys of a map must be strings, not {shown(key)}")
        next(counter)


def _from_node(value: object) -> object:
    """Validate a decoded value as JSON, and turn integral floats into ints, which Node.js does not distinguish."""
    if value is None or isinstance(value, (bool, str)):
        return value
    if isinstance(value, int):
        if abs(value) > INTEGER_MAX:
            raise RemoteProtocolError(f"an integer must be at most {INTEGER_MAX}, not {shown(value)}")
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise RemoteProtocolError(f"JSON cannot represent {value}")
        is_exact_integer = value.is_integer() and abs(value) <= INTEGER_MAX
        return int(value) if is_exact_integer else value
    if isinstance(value, list):
        return [_from_node(item) for item in value]
    if isinstance(value, dict):
        return {key: _from_node(item) for key, item in value.items()}
    raise RemoteProtocolError(f"JSON cannot represent {type(value).__name__}")
