"""Encodes arguments, results and states as MessagePack, so that every replica gets equal values of its own.

Extension types stand for what MessagePack lacks: tuples, sets, large integers, times, instances of known classes, and
some types of the standard library.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableSequence
from dataclasses import MISSING, Field, fields, is_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cache, partial, reduce
from operator import attrgetter, or_
from types import ModuleType
from typing import Any, Final
from uuid import UUID

import msgpack

from zmqraft.errors import shown
from zmqraft.replicated.objects import Replicated

__all__ = ["DEPTH_MAX", "EXTENSION_DEPTH_MAX", "SIZE_MAX", "Codec", "UnknownHereError", "check_depth", "classes_in"]

logger = logging.getLogger(__name__)

#: The maximum size of the arguments or the result of one call, in bytes.
SIZE_MAX: Final = 8 * 1024 * 1024
#: The maximum depth of nested values in arguments and results.
DEPTH_MAX: Final = 16
#: The maximum depth of extension types within each other. Each level takes 40 KB of the C stack to decode.
EXTENSION_DEPTH_MAX: Final = 40

_TUPLE, _INT, _TIME, _SET, _FROZENSET, _ENUM, _INSTANCE = range(1, 8)
_FLAT: Final = frozenset({type(None), bool, int, float, str, bytes, datetime})
#: What to use instead of similar types, such as defaultdict.
_PLAIN: Final = ((Mapping, "a dict"), (MutableSequence, "a list"))
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
#: Types that are encoded as a value of another type: their codes, and how to convert a value there and back.
_CONVERTED: Final[dict[type, tuple[int, Callable[[Any], Any], Callable[[Any], Any]]]] = {
    tuple: (_TUPLE, list, tuple),
    deque: (8, lambda items: [items.maxlen, *items], lambda items: deque(items[1:], items[0])),
    timedelta: (9, lambda duration: duration // _MICROSECOND, lambda number: number * _MICROSECOND),
    date: (10, date.isoformat, date.fromisoformat),
    UUID: (11, attrgetter("bytes"), lambda data: UUID(bytes=data)),
    Decimal: (12, str, Decimal),
}
_DECODERS: Final[dict[int, Callable[[Any], Any]]] = {
    _SET: set,
    _FROZENSET: frozenset,
    _TIME: lambda number: _EPOCH + number * _MICROSECOND,
    **{code: decode for code, _, decode in _CONVERTED.values()},
}


class UnknownHereError(Exception):
    """A value needs a class, field or enum member that this program does not have, although other programs do."""


class Codec:
    """Encodes and decodes values that may contain instances of ``classes``, which are found by their names.

    Enums are stored by member name, dataclasses by field name, and other classes by what their ``dump`` returns. A
    combination of flags is stored as the list of their names.
    """

    def __init__(self, classes: Mapping[str, type[Any]]) -> None:
        self.classes = dict(classes)
        #: The field names of each dataclass, and the member names of each enum.
        self.members = {name: members_of(cls) for name, cls in self.classes.items() if not issubclass(cls, Replicated)}
        self._packers: list[list[Any]] = [[] for _ in range(EXTENSION_DEPTH_MAX + 1)]
        self._hooks = [partial(self._decode, depth, None) for depth in range(EXTENSION_DEPTH_MAX + 1)]

    def pack(self, value: object, depth: int = 0) -> bytes:
        """Encode a value. Raises TypeError, ValueError or OverflowError if that is not possible."""
        # A packer is fast to use again, but it cannot encode a value while it is encoding another one.
        packers = self._packers[depth]
        try:
            packer = packers.pop()
        except IndexError:
            packer = msgpack.Packer(default=partial(self._encode, depth + 1), strict_types=True)
        data: bytes = packer.pack(value)
        packers.append(packer)
        return data

    def unpack(self, data: bytes) -> Any:
        """Decode what a replica or a caller of this program's cluster has encoded.

        Fields that a dataclass does not have are dropped, and missing ones get their default values. If both happen, a
        warning says so once. Raises ValueError, TypeError or UnknownHereError.
        """
        return msgpack.unpackb(data, ext_hook=self._hooks[0], strict_map_key=False)

    def unpack_checked(self, data: bytes, known: Mapping[str, frozenset[str]]) -> Any:
        """Decode a value from an untrusted sender, which may only use the ``known`` classes and members.

        Raises UnknownHereError if this program lacks something that is known. Any other exception depends on the
        arguments alone, so all replicas raise one.
        """
        value = msgpack.unpackb(data, ext_hook=partial(self._decode, 0, known), strict_map_key=False)
        check_depth(value)
        return value

    def stream(self, chunks: Iterable[bytes]) -> Iterable[Any]:
        """Decode the values that are encoded one after the other in ``chunks``, which may begin and end anywhere."""
        unpacker = msgpack.Unpacker(ext_hook=self._hooks[0], strict_map_key=False, max_buffer_size=2**32 - 1)
        for chunk in chunks:
            unpacker.feed(chunk)
            yield from unpacker

    def _encode(self, depth: int, value: Any) -> msgpack.ExtType:
        kind = type(value)
        if depth > EXTENSION_DEPTH_MAX:
            raise ValueError(f"a value contains itself, or is nested too deeply: {shown(value)}")
        if (converted := _CONVERTED.get(kind)) is not None:
            code, convert, _ = converted
            return msgpack.ExtType(code, self.pack(convert(value), depth))
        if kind is int:
            return msgpack.ExtType(_INT, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
        if kind is datetime:
            if value.utcoffset() is None:
                raise TypeError(f"{value!r} has no time zone; use datetime.now(timezone.utc), for example")
            return msgpack.ExtType(_TIME, self.pack((value - _EPOCH) // _MICROSECOND, depth))
        if kind is set or kind is frozenset:
            return msgpack.ExtType(_SET if kind is set else _FROZENSET, self.pack(self._ordered(value), depth))
        if self.classes.get(kind.__name__) is kind:
            if isinstance(value, Enum):
                return msgpack.ExtType(_ENUM, self.pack([kind.__name__, _name_of(value)], depth))
            content = value.dump() if isinstance(value, Replicated) else _checked_fields(value)
            return msgpack.ExtType(_INSTANCE, self.pack([kind.__name__, content], depth))
        is_extended = kind.__module__.partition(".")[0] not in sys.stdlib_module_names
        hint = "use a dataclass" if is_extended else "convert it"
        hint = next((f"use {plain}" for kinds, plain in _PLAIN if isinstance(value, kinds)), hint)
        if is_dataclass(kind) or isinstance(value, Enum):
            hint = "import its class in the module of the object, and no other class with its name"
        raise TypeError(f"a value of type {kind.__name__} cannot be replicated ({hint}): {shown(value)}")

    def _ordered(self, values: Iterable[Any]) -> list[Any]:
        """Return the items of a set in an order that does not depend on the process."""
        items = list(values)
        if len(kinds := set(map(type, items))) == 1 and kinds <= {str, int, bytes}:
            return sorted(items)
        return sorted(items, key=self.pack)

    def _decode(self, depth: int, known: Mapping[str, frozenset[str]] | None, code: int, data: bytes) -> Any:
        if code == _INT:
            return int.from_bytes(data, "big", signed=True)
        if depth == EXTENSION_DEPTH_MAX:
            raise ValueError("the values are nested too deeply")
        hook = self._hooks[depth + 1] if known is None else partial(self._decode, depth + 1, known)
        value = msgpack.unpackb(data, ext_hook=hook, strict_map_key=False)
        if (decode := _DECODERS.get(code)) is not None:
            return decode(value)
        if code not in (_ENUM, _INSTANCE):
            raise ValueError(f"unknown extension type {code}")
        name, content = value
        if known is not None:
            if code == _INSTANCE and not isinstance(content, dict):
                raise ValueError(f"not the fields of {shown(name)}: {shown(content)}")
            used = {content} if type(content) is str else set(content)
            if name not in known or not used <= known[name]:
                raise ValueError(f"some members of the cluster do not know {name} with {shown(content)}")
        cls = self.classes.get(name)
        if cls is None:
            raise UnknownHereError(f"this program does not have the class {name}, which others use")
        if code == _INSTANCE:
            return _instance(cls, content)
        names = [content] if type(content) is str else content
        if not issubclass(cls, Enum) or not all(each in cls.__members__ for each in names):
            raise UnknownHereError(f"this program does not have {name}.{content}, which others use")
        return cls[content] if type(content) is str else reduce(or_, (cls[each] for each in content), cls(0))


def _instance(cls: type[Any], content: dict[str, Any]) -> Any:
    """Create an instance from its fields, like `copy.copy`: without running ``__init__``."""
    instance = cls.__new__(cls)  # type: ignore[call-overload]
    if isinstance(instance, Replicated):
        instance.load(content)
        return instance
    for field in fields(cls):
        value = content[field.name] if field.name in content else _default(cls, field, content)
        object.__setattr__(instance, field.name, value)
    return instance


def _default(cls: type[Any], field: Field[Any], content: dict[str, Any]) -> Any:
    """Return the default value of a field that is not in ``content``. It may be there with an old name."""
    name, hint = f"{cls.__name__}.{field.name}", ""
    if old := content.keys() - members_of(cls):
        names = ", ".join(f"{cls.__name__}.{each}" for each in sorted(old))
        hint = f"older entries have {names} instead of {name}. If you have renamed it, change the name back"
    if field.default is MISSING and field.default_factory is MISSING:
        new = f"{name} needs a default value, because older entries do not have it"
        raise UnknownHereError(f"{hint}. Otherwise, {new}" if hint else new)
    if hint:
        _warn_once(f"{hint}, or its values are lost.")
    return field.default if field.default_factory is MISSING else field.default_factory()


@cache
def _warn_once(message: str) -> None:
    logger.warning(message)


def _name_of(value: Any) -> str | list[str]:
    """Return the name of an enum member, or those of combined flags."""
    members = type(value).__members__
    if value.name in members:
        return str(value.name)
    names = [name for name, flag in members.items() if isinstance(value, Flag) and flag in value]
    if reduce(or_, (members[name].value for name in names), 0) != value.value:
        raise ValueError(f"not all flags in {value!r} have a name")
    return names


def _checked_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass instance. Raise TypeError if it has other attributes, which would get lost."""
    content, kind = fields_of(value), type(value)
    if len(attributes := getattr(value, "__dict__", content)) > len(content):
        for name in attributes:
            # A cached property can be computed again.
            if name not in content and not hasattr(kind, name):
                raise TypeError(f"{kind.__name__}.{name} is not a field of the dataclass, so it cannot be replicated")
    return content


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass instance, without copying their values."""
    return {field.name: getattr(value, field.name) for field in fields(value)}


def check_depth(value: Any, depth: int = DEPTH_MAX) -> None:
    """Raise ValueError if a value is nested more than `DEPTH_MAX` levels deep, or contains itself.

    Raise TypeError if it contains a replicated object, which can only be part of a state.
    """
    kind = type(value)
    if kind in _FLAT or (kind is not dict and isinstance(value, Enum)):
        return
    if depth == 0:
        raise ValueError(f"values are nested more than {DEPTH_MAX} levels deep")
    if kind is dict:
        for key, item in value.items():
            if type(key) not in _FLAT or type(item) not in _FLAT:
                check_depth(key, depth - 1)
                check_depth(item, depth - 1)
    elif kind in (list, tuple, set, frozenset, deque):
        for item in value:
            if type(item) not in _FLAT:
                check_depth(item, depth - 1)
    elif isinstance(value, Replicated):
        raise TypeError(f"{kind.__name__} is a replicated object, which cannot be sent; send its values")
    elif is_dataclass(kind):
        for item in fields_of(value).values():
            check_depth(item, depth - 1)


def classes_in(modules: Iterable[ModuleType]) -> dict[str, type[Any]]:
    """Return the dataclasses, enums and replicated classes that modules define or import, by name.

    If two of them have the same name, there is neither.
    """
    found: dict[str, type[Any]] = {}
    ambiguous: set[str] = set()
    for module in modules:
        for cls in list(vars(module).values()):
            if not isinstance(cls, type) or cls.__module__ == "enum" or cls is Replicated:
                continue
            if cls.__module__.startswith("zmqraft.") and not issubclass(cls, Replicated):
                continue
            is_value = is_dataclass(cls) or issubclass(cls, (Enum, Replicated))
            if is_value and found.setdefault(cls.__name__, cls) is not cls:
                ambiguous.add(cls.__name__)
    return {name: cls for name, cls in found.items() if name not in ambiguous}


def members_of(cls: type) -> frozenset[str]:
    """Return the names of an enum's members or a dataclass's fields."""
    if issubclass(cls, Enum):
        return frozenset(cls.__members__)
    return frozenset(field.name for field in fields(cls)) if is_dataclass(cls) else frozenset()
