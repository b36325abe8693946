"""The CPU time of commands that touch much data, without threads, sockets or files. Each runs in a `Worker`."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from multiprocessing.connection import Connection
from statistics import median

from zmqraft import Replicated, Table, command
from zmqraft.testing.replicas import SimulatedPeer

DICT_SIZE = 1000
TABLE_SIZE = 100_000
_FILL_COUNT = 10_000


class Status(StrEnum):
    HELD = "held"
    SOLD = "sold"


@dataclass
class Hold:
    id: int
    seat: str
    user: str
    until: datetime
    status: Status = Status.HELD


class BoxOffice(Replicated):
    def __init__(self, container: type) -> None:
        self.seats: dict[str, Hold] = container()
        self.requests: dict[str, int] = container()

    @command
    def hold(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.seats[f"s{number}"] = Hold(number, f"s{number}", f"u{number}", self.now)
            self.requests[f"k{number}"] = number

    @command
    def count(self, user: str) -> int:
        return sum(each.user == user for each in self.seats.values())


def dict_command_ms(_: Connection) -> float:
    """Add one item each to a plain dict of dataclasses and to one of numbers."""
    peer = SimulatedPeer(office := BoxOffice(dict))
    peer.apply(office.hold, 0, DICT_SIZE)
    return _cpu_ms(lambda number: peer.apply(office.hold, DICT_SIZE + number, 1), 25)


def table_scan_ms(_: Connection) -> float:
    """Read every item of a table in a command. They are mutable, so the transaction must check each for changes."""
    peer = SimulatedPeer(office := BoxOffice(Table))
    for first in range(0, TABLE_SIZE, _FILL_COUNT):
        peer.apply(office.hold, first, _FILL_COUNT)
    return _cpu_ms(lambda _: peer.apply(office.count, "u7"), 3)


def _cpu_ms(call: Callable[[int], object], count: int) -> float:
    samples = []
    for number in range(count):
        started = time.process_time()
        call(number)
        samples.append(time.process_time() - started)
    return median(samples) * 1000
