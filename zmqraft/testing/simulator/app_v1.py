"""Version 1 of an application with replicated objects. The simulator does a rolling upgrade to `app_v2`."""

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


@dataclass(frozen=True)
class Note:
    """Exercises dataclass encoding."""

    text: str
    color: Color = Color.RED


class Ledger(Replicated):
    """Records every call. ``problems`` must stay empty."""

    def __init__(self) -> None:
        self.notes: dict[str, Note] = {}
        self.last: datetime | None = None
        self.problems: list[str] = []

    @command
    def write(self, call: str, note: Note) -> tuple[int, float, datetime]:
        if call in self.notes:
            self.problems.append(f"{call} is applied twice")
        if self.last is not None and self.now < self.last:
            self.problems.append(f"time regressed from {self.last} to {self.now}")
        self.notes[call], self.last = note, self.now
        return self.log_index, self.random.random(), self.now

    @command
    def fail(self, call: str) -> None:
        raise ValueError(call)


OBJECTS = (Ledger, KeyValue)
