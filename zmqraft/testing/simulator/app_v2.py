"""Version 2 of the application in `app_v1`.

It adds an object, a command, a parameter, a field and an enum member, and changes the behavior of one command.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import Enum

from zmqraft.replicated import Replicated, command
from zmqraft.replicated.key_value import KeyValue


class Color(Enum):
    """Exercises enum encoding."""

    RED = 1
    BLUE = 2
    GREEN = 3


@dataclass(frozen=True)
class Note:
    """Exercises dataclass encoding."""

    text: str
    color: Color = Color.RED
    weight: int = 1


class Ledger(Replicated):
    """Records every call. ``problems`` must stay empty."""

    version = 2

    def __init__(self) -> None:
        self.notes: dict[str, Note] = {}
        self.last: datetime | None = None
        self.problems: list[str] = []
        self.weight = 0
        self.upgrades = 0

    def upgrade(self, old_version: int) -> None:
        self.upgrades += 1
        if (old_version, self.upgrades) != (1, 1):
            self.problems.append(f"upgrade {self.upgrades} from version {old_version}")
        self.weight = sum(note.weight for note in self.notes.values())

    @command
    def write(self, call: str, note: Note, factor: int = 1) -> tuple[int, float, datetime]:
        if call in self.notes:
            self.problems.append(f"{call} is applied twice")
        if self.last is not None and self.now < self.last:
            self.problems.append(f"time regressed from {self.last} to {self.now}")
        self.notes[call], self.last = note, self.now
        if self.version >= 2:
            self.weight += note.weight * factor
        return self.log_index, self.random.random(), self.now

    @command
    def fail(self, call: str) -> None:
        raise ValueError(call)

    @command
    def weigh(self, call: str) -> int:
        return self.notes[call].weight if call in self.notes else 0


class Counter(Replicated):
    """An object that version 1 does not have."""

    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int = 1) -> int:
        self.total += amount
        return self.total


OBJECTS = (Ledger, KeyValue, Counter)
