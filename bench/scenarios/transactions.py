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
from zmqraft.replicated import ObjectLimits
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.messages import decode_result
from zmqraft.replicated.store.objects import BoundCommand
from zmqraft.replicated.store.records import Store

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
    apply = _runner(office := BoxOffice(dict))
    apply(office.hold, 0, DICT_SIZE)
    return _cpu_ms(lambda number: apply(office.hold, DICT_SIZE + number, 1), 25)


def table_scan_ms(_: Connection) -> float:
    """Read every item of a table in a command. They are mutable, so the transaction must check each for changes."""
    apply = _runner(office := BoxOffice(Table))
    for first in range(0, TABLE_SIZE, _FILL_COUNT):
        apply(office.hold, first, _FILL_COUNT)
    return _cpu_ms(lambda _: apply(office.count, "u7"), 3)


def _runner(office: BoxOffice) -> Callable[..., object]:
    """Return a function that runs a command as a transaction, in the calling thread."""
    catalog = catalog_of(office)
    leader = InlineLeader("bench", catalog, ObjectLimits(), Store({}), time.time_ns() // 1000)
    codec = catalog.definitions["BoxOffice"].codec

    def apply(command: BoundCommand[..., object], *args: object) -> object:
        arguments = codec.encode(command.method.bind(args, {}))
        return decode_result(codec, leader.call((f"BoxOffice.{command.method.name}", None, arguments, b"")))

    return apply


def _cpu_ms(call: Callable[[int], object], count: int) -> float:
    samples = []
    for number in range(count):
        started = time.process_time()
        call(number)
        samples.append(time.process_time() - started)
    return median(samples) * 1000
