"""What the peers run. ``zmqraft run`` loads this file by its path, so it imports nothing from `bench`."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import zmqraft
from zmqraft import Queue, Replicated, StateMachineBase, Table, command, query
from zmqraft.api import SnapshotBase
from zmqraft.protocol import LogEntry

MIB = 1 << 20


class Tally(StateMachineBase):
    """Counts its entries. The entry ``grow N`` gives its snapshot N MiB, and the query ``size`` returns that size."""

    def __init__(self) -> None:
        self.count = 0
        self.blob = b""

    def apply(self, entry: LogEntry) -> bytes:
        self.count += 1
        if entry.data.startswith(b"grow "):
            self.blob = os.urandom(MIB) * int(entry.data[5:])
        return b"%d" % self.count

    def query(self, data: bytes) -> bytes:
        return b"%d" % (len(self.blob) // MIB if data == b"size" else self.count)

    def snapshot(self) -> Iterator[bytes]:
        blob = self.blob
        yield self.count.to_bytes(8)
        for offset in range(0, len(blob), MIB):
            yield blob[offset : offset + MIB]

    def restore(self, snapshot: SnapshotBase) -> None:
        data = b"".join(snapshot.chunks())
        self.count = int.from_bytes(data[:8])
        self.blob = data[8:]


@dataclass
class Line:
    sku: str
    count: int
    price: float


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)
    edits: int = 0


class KeyValue(zmqraft.KeyValue):
    """The store under its usual name. It accepts a `Line`, because that is in its module."""


class JobQueue(zmqraft.JobQueue):
    """The job queue under its usual name, which accepts a `Line` too."""


class App(Replicated):
    """A table, a large attribute, a queue and timers."""

    def __init__(self) -> None:
        self.rows: Table[Any, Any] = Table()
        self.order = Order()
        self.inbox: Queue[Any] = Queue()
        self.fired = 0

    @command
    def add_rows(self, rows: list[tuple[Any, Any]]) -> None:
        for key, value in rows:
            self.rows[key] = value

    @command
    def set_order(self, lines: list[Line]) -> None:
        self.order = Order(lines)

    @command
    def edit_order(self) -> int:
        self.order.edits += 1
        return self.order.edits

    @command
    def push(self, item: Any) -> None:
        self.inbox.append(item)

    @command
    def pop(self) -> Any:
        return self.inbox.popleft()

    @command
    def set_timers(self, count: int, delay: float) -> None:
        for _ in range(count):
            self.call_later(delay, self.fire)

    @command
    def fire(self) -> None:
        self.fired += 1

    @query
    def fired_count(self) -> int:
        return self.fired
