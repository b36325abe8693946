"""The binary format of values.

A value starts with a tag byte. ``n`` is an unsigned LEB128 number of at most four bytes::

    0x00-0x7f                  the integers 0 to 127
    0x80-0x9f  UTF-8           a string of up to 31 bytes
    NONE, FALSE, TRUE
    FLOAT      8 bytes         IEEE 754, little-endian
    INT        n, n bytes      two's complement, little-endian
    STR        n, n bytes      UTF-8, in which surrogates are allowed
    BYTES      n, n bytes
    LIST       n, n values     likewise TUPLE
    SET        n, n values     sorted by their encodings; likewise FROZENSET
    DICT       n, n values     keys and values alternate
    OBJECT     n, n values     any other type: a string (the *header*), and then the *parts*, such as field values

The header is ``:UUID`` for a standard type, ``=Color`` for an enum, and otherwise the names of a class and its fields,
separated by newlines. Every value is self-contained, so one can be skipped, kept or displayed without its class.

MessagePack is not used because it would need an extension for nearly everything, including tuples.
"""

from __future__ import annotations

import codecs
import struct
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

# Keep in sync with _speedups/packing.pyx.
SHORT_STR: Final = 0x80
NONE, FALSE, TRUE, FLOAT, INT, STR, BYTES, LIST, TUPLE, SET, FROZENSET, DICT, OBJECT = range(0xA0, 0xAD)
#: The maximum number of containers within each other.
DEPTH_MAX: Final = 64
#: The maximum size of an encoded value, in bytes.
SIZE_MAX: Final = 64 * 1024 * 1024
#: The maximum number of items in a value, at all levels.
ITEMS_MAX: Final = 1_000_000
#: The maximum number of containers in a value. It is lower, because an empty set takes 216 bytes of memory.
CONTAINERS_MAX: Final = 250_000
#: The maximum number of keys of one dict, set or object. Python holds the GIL while it sorts or inserts them.
KEYS_MAX: Final = 100_000
#: The maximum size of an integer, in bytes. Printing one, or comparing it with a Decimal, takes quadratic time.
INT_SIZE_MAX: Final = 128

STANDARD_PREFIX: Final = ":"
PYDANTIC_PREFIX: Final = ":pydantic."
ENUM_PREFIX: Final = "="
SEPARATOR: Final = "\n"
#: The name of the last part of a pydantic model. That part is no field: it holds the result of `ModelShape.state`.
MODEL_STATE: Final = "*"
#: The key of `UnknownFields` in the ``__dict__`` of an instance. Serializers skip names with a leading underscore.
UNKNOWN: Final = "__zmqraft_unknown__"

DOUBLE: Final = struct.Struct("<d")
_CONSTANTS: Final = {NONE: None, FALSE: False, TRUE: True}

# An error handler that works like "surrogatepass". The built-in handler would hold the GIL for a whole string of
# surrogates. Wrapping it in a Python function lets other threads run.
_SURROGATES: Final = "zmqraft.surrogatepass"
codecs.register_error(_SURROGATES, lambda error: codecs.lookup_error("surrogatepass")(error))


class Parsed(NamedTuple):
    """A container or an instance in encoded data, parsed without any class."""

    tag: int
    #: The values in the container, each a scalar or a `Parsed`. For an OBJECT, they are its header and then its parts.
    children: list[Any]

    def pairs(self) -> Iterator[tuple[Any, Any]]:
        """Return the keys and values of a DICT."""
        return zip(self.children[::2], self.children[1::2], strict=True)

    def split(self) -> tuple[str, list[str], list[Any]]:
        """Return the name, the field names if it has any, and the parts of an OBJECT."""
        header, *parts = self.children
        name, *names = header.split(SEPARATOR)
        return name, names, parts


#: The typical memory of a decoded item of a container, in bytes, beyond the size of its encoding.
_ITEM_SIZE: Final = 64
#: The same for the container itself.
_CONTAINER_SIZE: Final = 192


class ItemCounter:
    """Enforces the limits of one value. Encoding and decoding count alike, so whatever was written can be read."""

    def __init__(self) -> None:
        self._items = 0
        self._containers = 0

    @property
    def overhead(self) -> int:
        """An estimate of the bytes that the decoded value takes beyond its encoding."""
        return _ITEM_SIZE * self._items + _CONTAINER_SIZE * self._containers

    def charge(self, tag: int, count: int) -> None:
        """Count a container with ``count`` values. Raises ValueError if that exceeds a limit."""
        self._items += count
        self._containers += 1
        if self._items > ITEMS_MAX:
            raise _too_many("the value", ITEMS_MAX, "items")
        if self._containers > CONTAINERS_MAX:
            raise _too_many("the value", CONTAINERS_MAX, "containers and instances")
        count_max = 2 * KEYS_MAX if tag == DICT else KEYS_MAX  # The count of a DICT includes its values.
        if tag >= SET and count > count_max:
            raise _too_many("a dict or set", KEYS_MAX, "keys")


def _too_many(subject: str, limit: int, unit: str) -> ValueError:
    return ValueError(f"{subject} has more than {limit} {unit}; split it up, for example into the items of a Table")


def check_integer(size: int) -> None:
    """Raise ValueError if an integer of ``size`` bytes is too large."""
    if size > INT_SIZE_MAX:
        raise ValueError(f"an integer has more than {8 * INT_SIZE_MAX} bits; convert it to bytes")


class Cursor:
    """Reads the format without any class. All methods raise ValueError for malformed data."""

    def __init__(self, data: bytes, counter: ItemCounter | None = None) -> None:
        self.data = data if type(data) is bytes else bytes(memoryview(data))
        if len(data) > SIZE_MAX:
            raise ValueError(f"the value is larger than {SIZE_MAX} bytes")
        self.position = 0
        self.counter = counter or ItemCounter()

    def take(self, size: int) -> bytes:
        start = self.position
        end = start + size
        self.position = end
        if end > len(self.data):
            raise ValueError("the value is truncated")
        return self.data[start:end]

    def head(self) -> tuple[int, int]:
        """Read a tag, and the number of bytes or values that follow it."""
        tag = self.take(1)[0]
        if SHORT_STR <= tag < NONE:
            return tag, tag - SHORT_STR
        if tag == FLOAT:
            return tag, DOUBLE.size
        if tag < INT:
            return tag, 0
        if tag > OBJECT:
            raise ValueError(f"unknown tag {tag}")
        number = 0
        for shift in (0, 7, 14, 21):
            byte = self.take(1)[0]
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                # Each byte or value takes at least one byte, so a larger number cannot be right.
                if number > len(self.data) - self.position:
                    break
                return tag, number
        raise ValueError("the value is truncated")

    def scalar(self, tag: int, size: int) -> Any:
        """Read the body of a scalar. ``tag`` and ``size`` are the result of `head`."""
        if tag < SHORT_STR:
            return tag
        if tag < NONE or tag == STR:
            return self.take(size).decode("utf-8", _SURROGATES)
        if tag == INT:
            check_integer(size)
            return int.from_bytes(self.take(size), "little", signed=True)
        if tag == FLOAT:
            return DOUBLE.unpack(self.take(size))[0]
        return self.take(size) if tag == BYTES else _CONSTANTS[tag]

    def parse(self, depth: int = DEPTH_MAX) -> Any:
        """Read a scalar or a `Parsed`. ``_Decoder.parse`` in ``packing.pyx`` is the compiled version."""
        tag, count = self.head()
        if tag < LIST:
            return self.scalar(tag, count)
        self.check_container(tag, count, depth)
        children = []
        if tag == OBJECT:
            header = self.parse(depth - 1)
            if type(header) is not str:
                raise ValueError("an object has no header")
            children.append(header)
            count -= 1
        children += [self.parse(depth - 1) for _ in range(count)]
        return Parsed(tag, children)

    def finish(self) -> None:
        if self.position != len(self.data):
            raise ValueError("the value is followed by other data")

    def check_container(self, tag: int, count: int, depth: int) -> None:
        """Raise ValueError if a container is malformed or too large, or if ``depth`` levels are not enough for it."""
        if depth <= 0:
            raise ValueError(f"the value is nested more than {DEPTH_MAX} levels deep")
        if tag == DICT and count % 2:
            raise ValueError("a key has no value")
        if tag == OBJECT and not count:
            raise ValueError("an object has no header")
        self.counter.charge(tag, count)
