"""Order-preserving encoding of table keys, modeled on FoundationDB's tuple layer.

Encoded keys sort as Python sorts the keys. Keys that Python cannot compare sort by their tags. Equal keys have the same
encoding, and every key decodes to an equal value of the same type. That is why float and bool are not supported: ``1``,
``1.0`` and ``True`` are equal, so they would have one encoding, which can only decode to one of the three types.

A key is one tag byte and a body:

- None has no body.
- The body of bytes is the bytes, and that of a str is its UTF-8. Within a tuple, each ``00`` in such a body is escaped
  as ``00 ff``, and the body ends with ``00``.
- An int has a length byte (``0x80 + n``, or ``0x7f - n`` if negative) and the low n bytes of its two's complement,
  big-endian, with n as small as possible.
- A UUID, date, datetime or timedelta is mapped to an int, and has the body of that int.
- A tuple has its elements, each with its tag, and then ``00``.

Enum members are not keys: a deploy can rename or renumber one, and a lookup would then miss its item.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from numbers import Number
from typing import Any, Final, NamedTuple
from uuid import UUID

from zmqraft.errors import shown

#: The maximum size of an encoded key.
KEY_BYTES_MAX: Final = 64 * 1024
_DEPTH_MAX: Final = 32
#: The maximum number of elements in a bound of a range. For each element, `_incomparable` copies the bound up to that
#: element, so the memory grows quadratically.
_BOUND_ELEMENTS_MAX: Final = 64
_INT_BYTES_MAX: Final = 127
_INT_LIMIT: Final = 1 << 8 * _INT_BYTES_MAX

# The tags are part of the storage format. None of them may be 00 or ff.
_END: Final = b"\x00"
_NONE: Final = b"\x01"
_BYTES: Final = b"\x02"
_STR: Final = b"\x03"
_TUPLE: Final = b"\x04"
_INT: Final = b"\x05"
_UUID: Final = b"\x06"
_DATE: Final = b"\x07"
_NAIVE_DATETIME: Final = b"\x08"
_UTC_DATETIME: Final = b"\x09"
_TIMEDELTA: Final = b"\x0a"
_ESCAPED_END: Final = b"\x00\xff"

_MICROSECOND: Final = timedelta(microseconds=1)
_NAIVE_EPOCH: Final = datetime(1970, 1, 1)
_UTC_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: For each type that is stored as an int, by its tag: the function that converts the int back.
FROM_INT: Final[dict[bytes, Callable[[int], Any]]] = {
    _INT: int,
    _UUID: lambda number: UUID(int=number),
    _DATE: date.fromordinal,
    _NAIVE_DATETIME: lambda number: _NAIVE_EPOCH + number * _MICROSECOND,
    _UTC_DATETIME: lambda number: _UTC_EPOCH + number * _MICROSECOND,
    _TIMEDELTA: lambda number: number * _MICROSECOND,
}

_SUPPORTED: Final = (str, bytes, int, UUID, datetime, date, timedelta, tuple)
#: What the error message advises for an unsupported key, by the type of the key. The first match applies.
_REMEDIES: Final = (
    (Enum, "use member.name, because a deploy can renumber the member"),
    (bool, "use int(x), because True and 1 would be the same key"),
    (float, "scale it to an int, as in round(x * 1000), because 1.0 and 1 would be the same key"),
    (tuple, "use tuple(x)"),
    (_SUPPORTED, "convert it to its base class, because a subclass cannot be restored"),
    (object, "convert it to a supported type"),
)


def encode_key(key: object) -> bytes:
    """Return the encoding of a key that is to be stored.

    Args:
        key: A str, bytes, int, None, UUID, date, naive or UTC datetime, timedelta, or a tuple of keys.

    Raises:
        TypeError: The key or one of its elements has another type.
        ValueError: The key is too large or too deeply nested, or has a datetime that would not come back the same.
    """
    if type(key) is str:
        data = _STR + key.encode("utf-8", "surrogatepass")
    elif type(key) is bytes:
        data = _BYTES + key
    else:
        data = _encode(key, depth=0)
    if len(data) > KEY_BYTES_MAX:
        raise ValueError(f"a table key has {len(data)} bytes, but the limit is {KEY_BYTES_MAX}: use a hash of it")
    return data


def decode_key(data: bytes) -> Any:
    """Return the key that `encode_key` encoded. Raises ValueError if the data is malformed."""
    tag = data[:1]
    if tag == _STR:
        return data[1:].decode("utf-8", "surrogatepass")
    if tag == _BYTES:
        return data[1:]
    try:
        key, end = _decode(data, offset=0, depth=0)
    except (LookupError, OverflowError, ValueError) as error:
        raise ValueError(f"malformed table key {data[:40]!r}") from error
    if end != len(data):
        raise ValueError(f"malformed table key {data[:40]!r}")
    return key


def lookup_key(key: object) -> bytes | None:
    """Return the encoding of the supported key that equals ``key``, or None if there is none.

    This is for reads, which accept more types than writes. As in a dict, ``2.0`` finds ``2``, and a NamedTuple finds
    the equal tuple.

    Raises:
        TypeError: The key is unhashable, or has an enum member.
    """
    try:
        return encode_key(key)
    except (TypeError, ValueError):
        pass
    hash(key)  # Raises TypeError for an unhashable key, as a dict does.
    _refuse_enums(key, depth=0)
    try:
        plain = _to_plain(key, depth=0)
        return encode_key(plain) if plain == key else None
    except (ArithmeticError, TypeError, ValueError):
        return None


def _refuse_enums(key: object, depth: int) -> None:
    if isinstance(key, Enum):
        _encode(key, depth)  # Raises the TypeError that has the remedy.
    if isinstance(key, tuple) and depth < _DEPTH_MAX:
        for element in key:
            _refuse_enums(element, depth + 1)


class Incomparable(NamedTuple):
    """The keys with ``start <= encoded < stop``, which Python cannot compare with ``bound``."""

    start: bytes
    stop: bytes
    bound: object

    def error(self, path: str, key: bytes) -> TypeError:
        """Return the error for one of these keys in the table at ``path``."""
        return TypeError(
            f"cannot compare {shown(self.bound)} with the key {shown(decode_key(key))} of {path or 'the table'}; use a "
            "bound of the same type as the keys, or for tuple keys, a tuple with elements of the same types"
        )


class KeyRange(NamedTuple):
    """The keys with ``start <= encoded < stop``.

    Python refuses to compare keys of different types, and so does a range. So it is only valid for a table that has no
    key in any of the ``incomparable`` ranges.
    """

    start: bytes
    stop: bytes | None
    incomparable: list[Incomparable]


def key_range(start: object, stop: object) -> KeyRange:
    """Encode the bounds of a range, where None is no bound. Raises the errors of `encode_key`."""
    first = _encode_bound(start)
    last = _encode_bound(stop)
    return KeyRange(first, last or None, [*_incomparable(start, first), *_incomparable(stop, last)])


def _encode_bound(bound: object) -> bytes:
    """Return the encoding of a bound, or empty bytes if there is no bound."""
    if bound is None:
        return b""
    return lookup_key(bound) or encode_key(bound)


def prefix_range(prefix: str | bytes | tuple[Any, ...]) -> KeyRange:
    """Return the range of all keys that start with a prefix.

    A str or bytes prefix matches keys of that type, and a tuple matches whole leading elements of tuples. As in
    `lookup_key`, equal values of other types match, too.

    Raises:
        TypeError: The prefix is not a str, bytes or tuple, or no supported key equals one of its elements.
        ValueError: As for `encode_key`.
    """
    if not isinstance(prefix, str | bytes | tuple):
        raise TypeError(f"a key prefix must be a str, bytes or tuple, not {type(prefix).__name__}")
    # If there is no equal key, `encode_key` raises the error that says why.
    start = lookup_key(prefix) or encode_key(prefix)
    incomparable = [*_incomparable(prefix, start, is_prefix=True)]
    if isinstance(prefix, tuple):
        # Drop the terminator of the tuple. Each further element starts with a tag below ff. A key that continues with
        # ff is no match: there, the last string of the prefix goes on with an escaped 00.
        elements = start[:-1]
        return KeyRange(elements, elements + b"\xff", incomparable)
    # The range ends at the prefix with its last byte incremented. Trailing ff bytes cannot be incremented.
    stem = start.rstrip(b"\xff")
    stop = stem[:-1] + bytes([stem[-1] + 1])
    return KeyRange(start, stop, incomparable)


def _incomparable(bound: object, data: bytes, *, is_prefix: bool = False) -> Iterator[Incomparable]:
    """Yield the ranges of the keys that Python could not compare with a bound. ``data`` is the encoded bound.

    A comparison fails if the first difference is one of type. So for each tag in the bound, this yields the keys that
    have the same bytes before that tag, and then a lower or a higher tag.

    Raises:
        ValueError: The bound has too many elements.
    """
    offset = 0
    count = 0
    while offset < len(data):
        head = data[:offset]
        tag = data[offset : offset + 1]
        if tag != _END:
            count += 1
        if count > 1 + _BOUND_ELEMENTS_MAX:
            raise ValueError(f"a bound or prefix has more than {_BOUND_ELEMENTS_MAX} elements: shorten it")
        # The elements of a prefix are only tested for equality, so None is compatible with every type there. This lets
        # the tuple keys of a table have an optional element.
        allows_none = is_prefix and offset > 0
        if tag != _END and not (allows_none and tag == _NONE):
            lowest_tag = _BYTES if allows_none else _NONE  # `_BYTES` is the next tag after `_NONE`.
            next_tag = bytes([tag[0] + 1])
            yield Incomparable(head + lowest_tag, head + tag, bound)
            yield Incomparable(head + next_tag, head + b"\xff", bound)
        if not data.startswith(_TUPLE):
            return
        if tag in (_TUPLE, _END):
            offset += 1
        else:
            _, offset = _decode(data, offset, depth=0)


def _encode(key: Any, depth: int) -> bytes:
    """Return the self-delimiting encoding of a key that is inside ``depth`` tuples."""
    kind = type(key)
    if kind is int:
        return _INT + _encode_int(key)
    if kind is str:
        return _STR + str.encode(key, "utf-8", "surrogatepass").replace(_END, _ESCAPED_END) + _END
    if kind is tuple:
        if depth == _DEPTH_MAX:
            raise ValueError(f"a table key has more than {_DEPTH_MAX} levels of tuples: flatten it")
        return _TUPLE + b"".join([_encode(element, depth + 1) for element in key]) + _END
    if kind is bytes:
        return _BYTES + bytes.replace(key, _END, _ESCAPED_END) + _END
    if key is None:
        return _NONE
    if kind is UUID:
        return _UUID + _encode_int(key.int)
    if kind in (datetime, date, timedelta):
        return _encode_temporal(key)
    remedy = next(text for kinds, text in _REMEDIES if isinstance(key, kinds))
    raise TypeError(
        f"a table key cannot be or contain a value of type {kind.__name__}: {remedy}. "
        "Supported types are str, bytes, int, None, UUID, date, datetime, timedelta, and tuples of these"
    )


def _encode_int(number: int) -> bytes:
    magnitude = ~number if number < 0 else number
    size = (magnitude.bit_length() + 7) // 8
    if size > _INT_BYTES_MAX:
        raise ValueError(f"an int in a table key has more than {8 * _INT_BYTES_MAX} bits: use bytes")
    # Adding a negative number borrows from the length byte, which makes it 0x7f - size.
    length_byte = 0x80 - size if number < 0 else 0x80 + size
    return ((length_byte << 8 * size) + number).to_bytes(size + 1)


def _encode_temporal(key: date | timedelta) -> bytes:
    if isinstance(key, timedelta):
        return _TIMEDELTA + _encode_int(key // _MICROSECOND)
    if not isinstance(key, datetime):
        return _DATE + _encode_int(key.toordinal())
    if key.tzinfo is None and not key.fold:
        return _NAIVE_DATETIME + _encode_int((key - _NAIVE_EPOCH) // _MICROSECOND)
    if key.tzinfo == UTC:
        return _UTC_DATETIME + _encode_int((key - _UTC_EPOCH) // _MICROSECOND)
    raise ValueError(f"{key!r} would lose its time zone or fold in a table key: use x.astimezone(datetime.UTC)")


def _decode(data: bytes, offset: int, depth: int) -> tuple[Any, int]:
    """Return the self-delimiting key at an offset, and the offset of its end.

    If the data is truncated, the returned offset may be beyond its end, so the caller must check that.
    """
    tag = data[offset : offset + 1]
    offset += 1
    if tag in (_STR, _BYTES):
        end = data.index(_END, offset)
        while data.startswith(_ESCAPED_END, end):
            end = data.index(_END, end + 2)
        body = data[offset:end].replace(_ESCAPED_END, _END)
        if tag == _STR:
            return body.decode("utf-8", "surrogatepass"), end + 1
        return body, end + 1
    if tag == _TUPLE and depth < _DEPTH_MAX:
        elements = []
        while data[offset] != _END[0]:
            element, offset = _decode(data, offset, depth + 1)
            elements.append(element)
        return tuple(elements), offset + 1
    if tag == _NONE:
        return None, offset
    negative = data[offset] < 0x80
    size = 0x7F - data[offset] if negative else data[offset] - 0x80
    end = offset + 1 + size
    number = int.from_bytes(data[offset + 1 : end])
    if negative:
        number -= 1 << 8 * size
    return FROM_INT[tag](number), end


def _to_plain(key: Any, depth: int) -> Any:
    """Return the only supported key that might equal this one, or else the key itself."""
    if isinstance(key, str):
        # This returns an exact str, and bypasses any method that a subclass overrides. So does `int.__int__` below.
        return str.__str__(key)
    if isinstance(key, int):
        return int.__int__(key)
    if isinstance(key, bytes | memoryview):
        return bytes(memoryview(key))
    if isinstance(key, tuple) and depth < _DEPTH_MAX:
        return tuple(_to_plain(element, depth + 1) for element in key)
    if isinstance(key, UUID):
        return UUID(int=key.int)
    if isinstance(key, datetime):
        naive = datetime(key.year, key.month, key.day, key.hour, key.minute, key.second, key.microsecond)
        offset = key.utcoffset()
        return naive if offset is None else (naive - offset).replace(tzinfo=UTC)
    if isinstance(key, date):
        return date(key.year, key.month, key.day)
    if isinstance(key, timedelta):
        return timedelta(key.days, key.seconds, key.microseconds)
    real = getattr(key, "real", None) if isinstance(key, Number) else None
    # Check the size first, because int(Decimal("1e999999999")) would take hours.
    if real is not None and -_INT_LIMIT <= real < _INT_LIMIT:
        return int(real)
    return key
