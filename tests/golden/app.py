"""The application whose data is in the golden files. Its names are stored, so renaming one changes those files."""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import PosixPath, PurePosixPath, PureWindowsPath
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pydantic_core

from zmqraft import JobQueue, KeyValue, Queue, Replicated, Table, command, query
from zmqraft.errors import AccessDeniedError, CommandError, LeaseLostError
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.store.catalog import Catalog


class Color(enum.Enum):
    RED = 1
    GREEN = 2


class Access(enum.Flag):
    READ = 1
    WRITE = 2
    ALL = 3


@dataclass
class Seat:
    row: int
    color: Color = Color.RED
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Renamed:
    __zmqraft_name__ = "Voucher"
    code: str | None


class Point(NamedTuple):
    x: int
    y: float = 0.5


@attrs.define
class Venue:
    name: str
    seat: Seat | None = None


class Order(pydantic.BaseModel):
    number: int
    paid: bool = False


class OpenOrder(pydantic.BaseModel, extra="allow"):
    number: int = 0
    _note: str = "private"


@dataclass
class Annotated:
    """Schemas record a name for the declared type of each field."""

    flag: bool
    count: int
    ratio: float
    text: str
    data: bytes
    items: list[int]
    pair: tuple[int, int]
    members: set[int]
    frozen: frozenset[int]
    mapping: dict[str, int]
    price: Decimal
    uuid: UUID
    moment: datetime
    day: date
    duration: timedelta
    either: Point | Color | None
    anything: Any


class SoldOutError(LookupError):
    def __init__(self, row: int) -> None:
        super().__init__("sold out", row)
        self.seat = Seat(row)
        self.add_note("try tomorrow")


TYPES = (Color, Access, Seat, Renamed, Point, Venue, Order, OpenOrder, Annotated, SoldOutError)
_UUID = UUID("00112233-4455-6677-8899-aabbccddeeff")
_NAIVE = datetime(2020, 1, 2, 3, 4, 5, 678901)

VALUES: dict[str, Any] = {
    "None": None,
    "False": False,
    "True": True,
    "ints": [0, 127, 128, 255, 256, -1, -128, -129, 2**63, -(2**63) - 1, 2**100 + 1],
    "floats": [1.5, -0.0, float("inf")],
    "strings": ["", "é€😀", "\ud800", "a" * 31, "b" * 32],
    "bytes": b"\x00\xff",
    "long bytes": bytes(range(130)),
    "tuple": (1, (), ("a",)),
    "set": {300, 2, "a"},
    "frozenset": frozenset({"b", "a"}),
    "dict": {"b": 1, "a": {2: None}},
    "bytearray": bytearray(b"ab"),
    "deques": [deque([1, 2]), deque([3], 5)],
    "Counter": Counter("abb"),
    "OrderedDict": OrderedDict(b=1, a=2),
    "defaultdicts": [defaultdict(list, a=[1]), defaultdict(None)],
    "Decimal": Decimal("-12.340"),
    "UUID": _UUID,
    "date": _NAIVE.date(),
    "timedelta": timedelta(-1, 2, 3),
    "naive datetime": _NAIVE,
    "UTC datetime": _NAIVE.replace(tzinfo=UTC),
    "datetime with an offset": _NAIVE.replace(tzinfo=timezone(timedelta(hours=-2), "west")),
    "datetime with a zone": datetime(2020, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    "times": [time(3, 4, 5, 6), time(7, tzinfo=timezone(timedelta(minutes=30)))],
    "IPv4": [ip_address("10.0.0.1"), ip_interface("10.0.0.1/8"), ip_network("10.0.0.0/8")],
    "IPv6": [ip_address("fe80::1"), ip_interface("fe80::1/64"), ip_network("fe80::/64")],
    "paths": [PosixPath("/a/b"), PurePosixPath("c/d"), PureWindowsPath("C:/e")],
    "enum": Color.GREEN,
    "flags": [Access.READ, Access.ALL, Access(0)],
    "dataclass": Seat(7, Color.GREEN, ["aisle"]),
    "class with a stored name": Renamed("x"),
    "NamedTuple": Point(1, 2.0),
    "attrs": Venue("hall", Seat(1)),
    "pydantic model": Order(number=1, paid=True),
    "pydantic model with an unset field": Order(number=2),
    "pydantic model with extras": OpenOrder(number=3, gift=True),
    "pydantic URLs": [pydantic_core.Url("https://a.example/b"), pydantic_core.MultiHostUrl("db://a:1,b:2/c")],
    "pydantic secrets": [pydantic.SecretStr("s"), pydantic.SecretBytes(b"b")],
    "pydantic ByteSize": pydantic.ByteSize(1024),
}

KEYS: dict[str, Any] = {
    "str": "a\0é",
    "bytes": b"a\0\xff",
    "zero": 0,
    "int": 258,
    "negative int": -258,
    "large int": 2**70 + 1,
    "UUID": _UUID,
    "date": _NAIVE.date(),
    "naive datetime": _NAIVE,
    "UTC datetime": _NAIVE.replace(tzinfo=UTC),
    "timedelta": timedelta(-1, 2, 3),
    "tuple": ("a\0b", b"\0", None, (1, ()), _UUID),
}

# A custom error has no link to the documentation of one version of pydantic.
_LINE: Any = {"type": pydantic_core.PydanticCustomError("odd", "not {n}", {"n": 2}), "loc": ("rows", 0), "input": 1}
ERRORS: dict[str, Exception] = {
    "built-in": KeyError("a"),
    "OSError": FileNotFoundError(2, "missing", "a.txt"),
    "of the application": SoldOutError(7),
    "CommandError": CommandError("why"),
    "LeaseLostError": LeaseLostError("why"),
    "AccessDeniedError": AccessDeniedError("why"),
    "ValidationError": pydantic.ValidationError.from_exception_data("Order", [_LINE]),
}
# Its arguments would be stored as a repr with a memory address.
ERRORS["ValidationError"].args = ()


def _at_fixed_location(function: Any) -> Any:
    """Stored errors name the file and the line that has raised them."""
    function.__code__ = function.__code__.replace(co_filename="app.py", co_firstlineno=1)
    return function


class Till(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int, currency: str = "EUR", seat: Seat | None = None) -> int:
        self.total += amount
        return self.total


class Office(Replicated):
    def __init__(self) -> None:
        self.till = Till()
        self.values: Table[Any, Any] = Table()
        self.by_key: Table[Any, str] = Table()
        self.line: Queue[str] = Queue()
        self.text = ""
        self.rung: list[str] = []
        self.echo = ""
        self.is_jammed = True

    @command
    def fill(self, values: dict[str, Any], keys: dict[str, Any]) -> None:
        self.values["cleared"] = 1
        self.values.clear()
        self.values.update(values)
        self.by_key.update({key: name for name, key in keys.items()})
        self.line.extend(["second", "third"])
        self.line.appendleft("first")

    @command
    def assign(self, name: str, value: Any) -> None:
        setattr(self, name, value)

    @command
    def insert(self, at: int, text: str) -> None:
        self.text = self.text[:at] + text + self.text[at:]

    @command
    @_at_fixed_location
    def serve(self) -> str:
        return self.line.popleft()

    @command
    @_at_fixed_location
    def sell(self, row: int) -> None:
        raise SoldOutError(row)

    @command
    def set_alarm(self, delay: float, label: str, jams: bool = False) -> int:
        return self.call_later(delay, self.ring, label, jams).id

    @command
    def set_lease_alarm(self, lease: int, label: str) -> None:
        self.call_on_lease_end(lease, self.ring, label, False)

    @command
    @_at_fixed_location
    def ring(self, label: str, jams: bool) -> None:
        if jams and self.is_jammed:
            raise CommandError("jammed")
        self.rung.append(label)
        # The state grows by more than the timer has used, so this must wait while the disk is full.
        self.echo += "." * 200

    @query
    def value(self, name: str) -> Any:
        return self.values[name]


class Ledger(Replicated):
    def __init__(self) -> None:
        self.rows: Any = {"a": 1}


class BrokenLedger(Ledger):
    version = 2

    @_at_fixed_location
    def upgrade(self, old_version: int) -> None:
        raise CommandError("broken")


class NewLedger(Replicated):
    version = 2

    def __init__(self) -> None:
        self.rows: Table[Any, int] = Table()

    def upgrade(self, old_version: int) -> None:
        self.rows["upgraded from"] = old_version


def objects(**changes: Replicated) -> dict[str, Replicated]:
    """Return the objects of the last deploy, with some changes."""
    return {"Office": Office(), "Ledger": NewLedger(), "KeyValue": KeyValue(), "JobQueue": JobQueue(), **changes}


def catalog(**changes: Replicated) -> Catalog:
    # The real digest covers bytecode, which differs between versions of Python. It is only compared for equality.
    with patch("zmqraft.replicated.agent.hosting.code_digest", lambda cls: cls.__name__):
        return catalog_of(objects(**changes), TYPES)
