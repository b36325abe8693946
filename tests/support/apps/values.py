"""Value classes of every supported kind, and an example of every supported type, for the tests of the codec."""

from __future__ import annotations

import dataclasses
import enum
import struct
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic

from support.builds import module_over

T = TypeVar("T")


class Color(enum.Enum):
    RED = 1
    GREEN = 2


class Level(enum.IntEnum):
    LOW = 1


class Word(enum.StrEnum):
    YES = "yes"


class Access(enum.Flag):
    READ = 1
    WRITE = 2
    RUN = 4
    EDIT = 3


class Bits(enum.IntFlag):
    ONE = 1


@dataclass
class Box:
    content: Any
    tags: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    content: Any


@dataclass(frozen=True)
class Point:
    x: Any
    y: Any = 0


class Pair(NamedTuple):
    first: Any
    second: Any = None


@attrs.define
class Crate:
    content: Any
    _secret: int = 0


@attrs.frozen(cache_hash=True)
class Label:
    text: Any


class Model(pydantic.BaseModel):
    content: Any = None
    count: int = 0


class OpenModel(pydantic.BaseModel, extra="allow"):
    content: Any = None
    _note: str = "none"


class FrozenModel(pydantic.BaseModel, frozen=True):
    content: Any


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


class Numbers(pydantic.RootModel[list[int]]):
    pass


@pydantic.dataclasses.dataclass
class Checked:
    count: int = pydantic.Field(default=1, gt=0)


class SoldOutError(LookupError):
    def __init__(self, seat: str, price: int) -> None:
        super().__init__(f"{seat} is sold")
        self.price = price


class Owner:
    page: Page[Point]


@cache
def codec_module(build: str) -> Any:
    """Return the codec's module, bound to the compiled or the pure-Python loops."""
    return module_over("zmqraft.replicated.store.codec", "packing", build)


def examples() -> list[Any]:
    noted = OpenModel(content=1, other=[2])
    noted._note = "changed"
    reordered = OrderedDict(a=1, b=2)
    reordered.move_to_end("a")
    return [
        *(None, True, False, 0, 127, 128, -1, -128, -129, 2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 7**300),
        *(0.0, -0.0, 1.5, float("inf"), "", "é" * 15 + "a", "é" * 16, "a\0\ud800", "\ud83d\ude00", b"", b"\xc1" * 200),
        *([], (), {}, set(), frozenset(), [1, (2, [3])], {"b": 1, "a": 2}, {1, "a", (2,)}, bytearray(b"ab")),
        {-1: 0, -2: 0, None: 1, (1, 2): 2, Point(1): 3, Color.RED: 4, frozenset({1}): 5, 0.5: 6, b"": 7},
        *(deque([1, [2]]), deque([1], 3), Counter("abb"), Counter(a=-1, b=0), reordered),
        *(defaultdict(list, a=[1]), defaultdict(None, a=1), defaultdict(Decimal)),
        *(Decimal("1.10"), Decimal("-0E+5"), UUID(int=5), date.min, timedelta.max, timedelta(microseconds=-1)),
        *(datetime.max, datetime(2026, 1, 1, tzinfo=UTC), time(1, 2, 3, 4, fold=1), time(tzinfo=ZoneInfo("UTC"))),
        datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris")),
        datetime(1, 1, 1, tzinfo=timezone(timedelta(hours=5, microseconds=1), "odd")),
        *(Color.RED, Level.LOW, Word.YES, Access(0), Access.EDIT, Access(5), Access(7), Bits(0), Bits.ONE),
        *(Box(Box(1), ["a"]), Slotted([1]), Point(1, (2,)), Pair([1]), Crate({}, 2), {Label("a")}, Checked(2)),
        *(Model(), Model(content=[Box(1)], count=0), noted, FrozenModel(content=[1]), Numbers([1])),
        Page[Point](items=[Point(1)]),
        *(ip_address("10.0.0.1"), ip_interface("10.0.0.1/8"), {ip_network("10.0.0.0/8"), ip_network("fe80::/64")}),
        *(ip_address("::ffff:1.2.3.4"), ip_interface("fe80::1%eth0/64")),
        *(Path("/a/../\udc80"), PurePosixPath(), PureWindowsPath("C:/a")),
        *(pydantic.HttpUrl("https://u:p@bücher.example/é?q#f"), pydantic.PostgresDsn("postgres://u@ä:1,b:2/é")),
        *(pydantic.SecretStr("a"), pydantic.SecretBytes(b"a"), pydantic.ByteSize(5), pydantic.NameEmail("A", "a@b.c")),
    ]


def describe(value: Any) -> Any:
    """Return everything that a round trip must preserve, in a form that can be compared with ``==``."""
    content: Any
    if isinstance(value, pydantic.BaseModel):
        parts = (vars(value), value.__pydantic_extra__, value.__pydantic_private__)
        content = sorted(value.model_fields_set), [describe(part and dict(part)) for part in parts]
    elif dataclasses.is_dataclass(value):
        content = [describe(getattr(value, each.name)) for each in dataclasses.fields(value)]
    elif attrs.has(type(value)):
        content = describe(attrs.astuple(value, recurse=False))
    elif isinstance(value, dict):
        content = getattr(value, "default_factory", None), [describe(item) for item in value.items()]
    elif isinstance(value, list | tuple | deque):
        content = getattr(value, "maxlen", None), [describe(item) for item in value]
    elif isinstance(value, set | frozenset):
        content = sorted((describe(item) for item in value), key=repr)
    else:
        content = struct.pack("d", value) if type(value) is float else repr(value)
    return value.__class__, content
