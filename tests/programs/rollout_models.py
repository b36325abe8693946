"""The module in which test_rollouts.py resolves its annotations. The annotations use its imports."""

# ruff: noqa: F401, F403, F405

import enum
from collections import Counter, deque
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path, PosixPath
from typing import *

from pydantic import (
    AnyUrl,
    AwareDatetime,
    BaseModel,
    EmailStr,
    HttpUrl,
    IPvAnyAddress,
    NameEmail,
    PastDate,
    PostgresDsn,
    SecretBytes,
    SecretStr,
    StrictInt,
)

T = TypeVar("T", bound=int)
UserId = NewType("UserId", int)


class Status(enum.Enum):
    PAID = "paid"


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int


class Options(TypedDict):
    x: int


class Named(Protocol):
    name: str


class Plain:
    pass


@dataclass
class Animal(Plain):
    pass


@dataclass
class Pet:
    pass


@dataclass
class Cat(Animal, Pet):
    pass


@dataclass
class Box(Generic[T]):
    pass


class User(BaseModel):
    pass


class Admin(User):
    pass


class Team(BaseModel):
    pass
