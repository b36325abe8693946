"""Splits enum members, and values of the standard library and of pydantic, into simpler parts, and joins them again.

A `Kind` does this for one class. The kinds for classes with fields, such as dataclasses, are in `shapes`.
"""

from __future__ import annotations

import sys
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from zmqraft._lazy import preload
from zmqraft.errors import shown
from zmqraft.replicated.store.codec.frozen import freeze
from zmqraft.replicated.store.codec.layout import ENUM_PREFIX, PYDANTIC_PREFIX, STANDARD_PREFIX

#: The factories that a defaultdict may have. Each returns the same value at every call.
FACTORIES: Final[dict[str, Any]] = {
    cls.__name__: cls
    for group in (
        (bool, int, float, str, bytes, Decimal, timedelta, tuple, frozenset),
        (bytearray, list, dict, set, deque, Counter, OrderedDict),
    )
    for cls in group
}
#: The maximum length and exponent of a Decimal. ``int(Decimal("1e9999999"))`` would hold the GIL for minutes.
_DECIMAL_DIGITS_MAX: Final = 1000
#: An IntFlag class caches each combination of its members. Decoding does not grow that cache beyond this size.
_CACHED_FLAGS_MAX: Final = 1024
#: The maximum lengths of the types that are stored as text. Their parsers hold the GIL.
_ADDRESS_LENGTH_MAX: Final = 100
_PATH_LENGTH_MAX: Final = 4096
_URL_LENGTH_MAX: Final = 65_536
#: The maximum length of the scheme of a URL. A URL with several hosts keeps a copy of its scheme for each host.
_SCHEME_LENGTH_MAX: Final = 64


class RefusedError(Exception):
    """A value cannot be encoded. The codec catches this, and raises ``error_class`` with the path of the value."""

    def __init__(self, error_class: type[Exception], value: object, reason: str) -> None:
        super().__init__(reason)
        self.error_class = error_class
        self.value = value


class Kind:
    """How to store a class that has no tag in the format: as a header that names it, and simpler values, its *parts*.

    Attributes:
        plain_names: The names of the attributes that are the parts, if the compiled loops in ``_speedups/packing.pyx``
            may access them directly instead of calling `split` and `join`. Otherwise, None.
        members: For an enum, the members that are stored as their name. The compiled loops use this, too.
        can_carry: Whether an instance can keep its `UnknownFields`, the stored fields that its class lacks, in its
            ``__dict__``. Copies of the instance then keep those fields, too.
        keeps_type: Whether `join_frozen` protects an instance through its ``__dict__``, instead of by a subclass.
    """

    plain_names: tuple[str, ...] | None = None
    members: Mapping[str, Any] = MappingProxyType({})
    can_carry = False
    keeps_type = False

    def __init__(self, cls: type[Any], header: str, *, is_mutable: bool = False) -> None:
        self.cls = cls
        self.header = header
        self.is_mutable = is_mutable

    def split(self, value: Any) -> Sequence[Any]:
        """Return the parts of a value, or raise `RefusedError`."""
        raise NotImplementedError

    def join(self, parts: list[Any]) -> Any:
        """Build a value from untrusted parts. May raise any exception."""
        raise NotImplementedError

    def join_frozen(self, parts: list[Any]) -> Any:
        """Build a read-only value from read-only parts."""
        value = self.join(parts)
        return freeze(value) if self.is_mutable else value


def _header(cls: type) -> str:
    return (PYDANTIC_PREFIX if cls.__module__.startswith("pydantic") else STANDARD_PREFIX) + cls.__name__


class _LibraryKind(Kind):
    """A class of the standard library or of pydantic, given by two functions and the ``types`` of its parts."""

    def __init__(
        self, cls: type, types: tuple[Any, ...], split: Callable[[Any], Sequence[Any]], join: Callable[..., Any]
    ) -> None:
        is_mutable = cls.__hash__ is None  # Of these classes, exactly the mutable ones are unhashable.
        super().__init__(cls, _header(cls), is_mutable=is_mutable)
        self._types = types
        self._split = split
        self._join = join

    def split(self, value: Any) -> Sequence[Any]:
        if self.is_mutable and getattr(value, "__dict__", None):
            raise RefusedError(TypeError, value, f"the attributes of a {self.cls.__name__} cannot be stored")
        return self._split(value)

    def join(self, parts: list[Any]) -> Any:
        # Check the types first. The constructors accept other types, too, and some of those are slow: Decimal(int)
        # takes quadratic time.
        if len(parts) != len(self._types) or not all(map(isinstance, parts, self._types)):
            raise ValueError(f"malformed {self.cls.__name__}")
        return self._join(*parts)


class TextKind(Kind):
    """An immutable type that is stored as its `str`, under its own name or that of the class ``stored_as``."""

    def __init__(
        self, cls: type, length_max: int, parse: Callable[[str], Any] | None = None, *, stored_as: type | None = None
    ) -> None:
        super().__init__(cls, _header(stored_as or cls))
        self._length_max = length_max
        self._parse = parse or cls

    def split(self, value: Any) -> Sequence[Any]:
        text = str(value)
        if len(text) > self._length_max:
            reason = f"this {self.cls.__name__} has more than {self._length_max} characters; use a string"
            raise RefusedError(ValueError, value, reason)
        with suppress(TypeError, ValueError):
            parsed = self._parse(text)
            if str(parsed) == text and parsed == value:
                return (text,)
        raise RefusedError(ValueError, value, f"this {self.cls.__name__} would not come back the same; use a string")

    def join(self, parts: list[Any]) -> Any:
        text = parts[0] if len(parts) == 1 else None
        if type(text) is not str or len(text) > self._length_max:
            raise ValueError(f"malformed {self.cls.__name__}")
        value = self._parse(text)
        # Another version of Python or pydantic may have spelled the value differently. That is fine if it can be stored
        # again.
        if str(value) != text:
            self.split(value)  # Raises if it cannot.
        return value


class EnumKind(Kind):
    """Stores members by name, so that their values may change.

    A flag is stored as the names of its members. An alias such as ``ALL``, which only combines other members, is never
    stored, because it may grow later. Bits without a name are refused, because a later member could take them.
    """

    cls: type[Enum]

    def __init__(self, cls: type[Enum], name: str) -> None:
        super().__init__(cls, ENUM_PREFIX + name)
        self.name = name
        # `__members__` also has the alternative names of a member. Keep only its primary name.
        members = {key: member for key, member in sorted(cls.__members__.items()) if member._name_ == key}
        if issubclass(cls, Flag):
            members = {key: each for key, each in members.items() if each._value_ > 0 and not _is_alias(each, members)}
        self.members = members

    def split(self, value: Any) -> Sequence[Any]:
        if value._name_ in self.members and self.members[value._name_] is value:
            return (value._name_,)
        if not isinstance(value, Flag):
            raise RefusedError(ValueError, value, f"{shown(value)} is not a declared member of {self.name}")
        names = []
        rest = value._value_
        for name, member in self.members.items():
            if member._value_ & value._value_ == member._value_:
                names.append(name)
                rest &= ~member._value_
        if rest:
            reason = f"{shown(value)} has bits that no member of {self.name} names; add a member, or store an int"
            raise RefusedError(ValueError, value, reason)
        return names

    def join(self, parts: list[Any]) -> Any:
        if len(parts) == 1:
            return self._member(parts[0])
        if not issubclass(self.cls, Flag):
            raise ValueError(f"malformed {self.name}")
        bits = 0
        for name in parts:
            bits |= self._member(name)._value_
        cached = self.cls._value2member_map_
        is_new = bits not in cached
        value = self.cls(bits)
        # Creating the value has added it to the cache of its class, which untrusted data could grow without a limit.
        # Only the value of an IntFlag may be removed again, because other flags are compared by identity.
        is_int_flag = int in self.cls.__mro__
        if is_int_flag and is_new and len(cached) > _CACHED_FLAGS_MAX:
            cached.pop(bits, None)
        return value

    def _member(self, name: Any) -> Any:
        if name not in self.cls.__members__:
            raise ValueError(f"{self.name} has no member {shown(name)} in this version of the code")
        return self.cls.__members__[name]


def _is_alias(flag: Enum, members: Mapping[str, Enum]) -> bool:
    """Return whether smaller members add up to a flag."""
    combined = 0
    for member in members.values():
        is_contained = member._value_ & flag._value_ == member._value_
        if is_contained and member is not flag:
            combined |= member._value_
    return bool(combined == flag._value_)


@cache
def _zone_keys() -> frozenset[str]:
    """Return the keys of all time zones. ZoneInfo would treat any other key as a path or a package to load."""
    return frozenset(zoneinfo.available_timezones())


@cache
def preload_zones() -> None:
    """Load the modules that `zoneinfo` would import when a peer's thread first meets a time zone."""
    regions = {key.rpartition("/")[0] for key in _zone_keys()}
    if "tzdata" in sys.modules:  # It has a package for each region.
        preload(*(f"tzdata.zoneinfo.{region.replace('/', '.')}" for region in regions if region))


def _split_zone(value: datetime | time) -> tuple[int | None, str | None]:
    """Return the time zone of a value as ``(offset, name)``.

    A fixed zone has an offset in microseconds, and may have a name. A `ZoneInfo` has no offset, and its key as the
    name. A naive value has neither.
    """
    zone: Any = value.tzinfo
    if zone is None:
        return None, None
    if zone is UTC:
        return 0, None
    if type(zone) is zoneinfo.ZoneInfo and zone.key in _zone_keys():
        return None, zone.key
    if type(zone) is timezone:
        # The name is only among these arguments if the zone was created with one.
        offset, *names = zone.__getinitargs__()  # type: ignore[attr-defined]
        name = names[0] if names else None
        return offset // timedelta.resolution, name
    # pydantic parses an offset into a time zone class of its own. Such a zone is decoded as an equal `timezone`.
    if type(zone).__module__.partition(".")[0] == "pydantic_core":
        return zone.utcoffset(None) // timedelta.resolution, None
    remedy = "use datetime.timezone, or a ZoneInfo from zoneinfo.available_timezones()"
    raise RefusedError(TypeError, value, f"the time zone {shown(zone)} cannot be stored; {remedy}")


def _join_zone(offset: int | None, name: str | None) -> Any:
    if offset is not None:
        delta = timedelta(microseconds=offset)
        return timezone(delta) if name is None else timezone(delta, name)
    if name is None:
        return None
    if name not in _zone_keys():
        raise ValueError(f"the time zone {shown(name)} is unknown on this machine; install tzdata")
    return zoneinfo.ZoneInfo(name)


def _time_kind(cls: Any) -> Kind:
    """Return the kind for `datetime` or `time`."""

    # Keep in sync with _speedups/packing.pyx, which handles naive and UTC datetimes itself.
    def split(value: Any) -> Sequence[Any]:
        zone = _split_zone(value)
        return value.replace(tzinfo=None).isoformat(), value.fold, *zone

    def join(text: str, fold: int, offset: int | None, name: str | None) -> Any:
        return cls.fromisoformat(text).replace(fold=fold, tzinfo=_join_zone(offset, name))

    return _LibraryKind(cls, (str, int, int | None, str | None), split, join)


def _split_decimal(value: Decimal) -> Sequence[Any]:
    text = str(value)
    if len(text) > _DECIMAL_DIGITS_MAX or abs(value.adjusted()) > _DECIMAL_DIGITS_MAX:
        reason = f"the length or the exponent of a Decimal exceeds {_DECIMAL_DIGITS_MAX}; round it, or use a string"
        raise RefusedError(ValueError, value, reason)
    return (text,)


def _join_decimal(text: str) -> Decimal:
    if len(text) > _DECIMAL_DIGITS_MAX:
        raise ValueError("malformed Decimal")
    value = Decimal(text)
    _split_decimal(value)  # Raises if it exceeds a limit.
    if value.is_finite():
        # Hashing a Decimal is slow, but the result is cached. So compute it now, while other threads can still run in
        # between. Building a set would compute the hashes of all its items without releasing the GIL.
        hash(value)
    return value


def _split_defaultdict(value: defaultdict[Any, Any]) -> Sequence[Any]:
    factory = value.default_factory
    name = getattr(factory, "__name__", None)
    if factory is not None and FACTORIES.get(name or "") is not factory:
        raise RefusedError(
            TypeError,
            value,
            f"the factory {shown(factory)} of a defaultdict cannot be stored; use a dict, or {', '.join(FACTORIES)}",
        )
    return name, dict(value)


class ForeignPosixPath(PurePosixPath):
    """Stands in for `PosixPath` on Windows, which cannot create one. It is written back as a `PosixPath`."""

    __slots__ = ()


def path_kinds(native: type[PurePath]) -> tuple[Kind, ...]:
    """Return the kinds for paths, on a system where ``Path()`` has the class ``native``.

    A path keeps the syntax of the system that created it. Converting it could change its meaning: on Linux, a
    backslash is part of a name, and names that differ in case are different keys.
    """
    pure = (TextKind(PurePosixPath, _PATH_LENGTH_MAX), TextKind(PureWindowsPath, _PATH_LENGTH_MAX))
    if not issubclass(native, PureWindowsPath):
        return TextKind(PosixPath, _PATH_LENGTH_MAX), *pure
    return (
        TextKind(ForeignPosixPath, _PATH_LENGTH_MAX, stored_as=PosixPath),
        *pure,
        # This kind shares its header with that of PureWindowsPath, and the last kind with a header decodes it. So both
        # are decoded as a WindowsPath, which is also a PureWindowsPath.
        TextKind(native, _PATH_LENGTH_MAX, stored_as=PureWindowsPath),
    )


#: The arguments of each `_LibraryKind` are the class, the types of its parts, and the functions to split and to join.
STANDARD_KINDS: Final = (
    _LibraryKind(bytearray, (bytes,), lambda value: (bytes(value),), bytearray),
    _LibraryKind(deque, (list, int | None), lambda value: (list(value), value.maxlen), deque),
    _LibraryKind(Counter, (dict,), lambda value: (dict(value),), Counter),
    _LibraryKind(OrderedDict, (dict,), lambda value: (dict(value.items()),), OrderedDict),
    _LibraryKind(
        defaultdict,
        (str | None, dict),
        _split_defaultdict,
        lambda name, items: defaultdict(None if name is None else FACTORIES[name], items),
    ),
    _LibraryKind(Decimal, (str,), _split_decimal, _join_decimal),
    _LibraryKind(UUID, (bytes,), lambda value: (value.bytes,), lambda data: UUID(bytes=data)),
    _LibraryKind(date, (str,), lambda value: (value.isoformat(),), date.fromisoformat),
    _LibraryKind(timedelta, (int, int, int), lambda value: (value.days, value.seconds, value.microseconds), timedelta),
    _time_kind(datetime),
    _time_kind(time),
    *(TextKind(cls, _ADDRESS_LENGTH_MAX) for cls in (IPv4Address, IPv4Interface, IPv4Network)),
    *(TextKind(cls, _ADDRESS_LENGTH_MAX) for cls in (IPv6Address, IPv6Interface, IPv6Network)),
    *path_kinds(type(Path())),
)


def _parse_url(cls: type, core_class: Any, text: str) -> Any:
    # pydantic writes a URL in ASCII, so other text is malformed. Parsing such text would convert its host name to
    # Punycode, which takes quadratic time.
    if not text.isascii() or text.find(":") > _SCHEME_LENGTH_MAX:
        raise ValueError(f"malformed {cls.__name__}")
    url = core_class(text)
    if str(url) != text:
        with suppress(TypeError):  # before pydantic 2.12
            url = core_class(text, preserve_empty_path=True)
    if cls is core_class:
        return url
    # Bypass the constructor. It would apply the constraints and the default port of the class, but the field that had
    # the URL may have overridden those.
    value: Any = object.__new__(cls)
    value._url = url
    return value


@cache
def pydantic_kinds(pydantic: Any) -> tuple[Kind, ...]:
    """Return the kinds for the URLs, secrets and sizes of the ``pydantic`` module."""
    exported = [getattr(pydantic, name) for name in pydantic.__all__ if name.endswith(("Url", "Dsn"))]
    core = sys.modules["pydantic_core"]
    # Before pydantic 2.10, the exported names are only annotations of the two core classes.
    urls = dict.fromkeys(cls for cls in (core.Url, core.MultiHostUrl, *exported) if isinstance(cls, type))
    parsers = {}
    for cls in urls:
        core_class = core.MultiHostUrl if hasattr(cls, "hosts") else core.Url
        parsers[cls] = partial(_parse_url, cls, core_class)
    return (
        *(TextKind(cls, _URL_LENGTH_MAX, parse) for cls, parse in parsers.items()),
        _LibraryKind(pydantic.SecretStr, (str,), partial(_split_secret, str), pydantic.SecretStr),
        _LibraryKind(pydantic.SecretBytes, (bytes,), partial(_split_secret, bytes), pydantic.SecretBytes),
        _LibraryKind(pydantic.ByteSize, (int,), lambda value: (int(value),), pydantic.ByteSize),
    )


def _split_secret(cls: type, value: Any) -> Sequence[Any]:
    secret = value.get_secret_value()
    if not isinstance(secret, cls):
        reason = f"a {type(value).__name__} must contain {cls.__name__}, not {type(secret).__name__}"
        raise RefusedError(TypeError, value, reason)
    return (secret,)
