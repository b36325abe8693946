"""Type checkers accept valid calls of replicated objects, and reject invalid ones.

`tests/unit/test_typing.py` runs mypy and pyright, which also report each ``type: ignore`` that is not needed.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import assert_type

import zmqraft as raft
from zmqraft import Client, ObjectLimits, Observer, Peer, Queue, Replicated, Table, Timer, command, query
from zmqraft.asyncio import Client as AsyncClient
from zmqraft.asyncio import Peer as AsyncPeer


class Counters(Replicated):
    version = 2

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    @command
    def add(self, name: str, amount: int = 1) -> int:
        self.values[name] = self.values.get(name, 0) + amount
        return self.values[name]

    @query
    def total(self) -> int:
        return sum(self.values.values())

    def helper(self, name: str) -> int:
        return self.add(name) + self.total()


@dataclass
class Box(Replicated):
    items: dict[str, int] = field(default_factory=dict)

    @command
    def put(self, name: str) -> None:
        self.items[name] = 1


class Office(Replicated):
    def __init__(self) -> None:
        self.seats: Table[tuple[str, int], str] = Table()
        self.waiting: Queue[str] = Queue()
        self.counters = Counters()

    @command
    def release(self, row: str, number: int) -> None:
        del self.seats[row, number]

    @command
    def check_timers(self) -> None:
        assert_type(self.call_later(600, self.release, "A", number=1), Timer)
        assert_type(self.call_later(timedelta(hours=1), self.counters.add, "x").cancel(), bool)
        assert_type((self.now, self.revision, self.version), tuple[datetime, int, int])
        self.call_later(600, self.release, "A")  # type: ignore[call-arg]
        self.call_later(600, self.release, "A", "1")  # type: ignore[arg-type]
        self.call_later("600", self.release, "A", 1)  # type: ignore[arg-type]
        self.call_later(600, self.counters.helper, "x")  # type: ignore[arg-type]
        self.call_on_lease_end(1, self.release, 1, 1)  # type: ignore[arg-type]

    @command
    def check_collections(self) -> None:
        assert_type(self.seats.get(("A", 1)), str | None)
        assert_type([*self.seats.prefix(("A",)), *self.seats.range(("B", 1))], list[tuple[tuple[str, int], str]])
        assert_type(next(reversed(self.seats.values())), str)
        assert_type(self.waiting.popleft(), str)
        assert_type(self.waiting[:2], list[str])
        assert_type(Table({"x": b""}), Table[str, bytes])
        self.seats["A"] = "ada"  # type: ignore[index]
        self.seats["A", 1] = 5  # type: ignore[assignment]
        self.waiting.append(5)  # type: ignore[arg-type]
        print(self.misspelled)  # type: ignore[attr-defined]


def check_options(peer: Peer, observer: Observer, client: Client, office: Office) -> None:
    assert_type(peer.options(timeout=3).options(idempotency_key="order").apply(office.counters.add, "x"), int)
    assert_type(observer.options(timeout=3), Observer)
    assert_type(client.nested(Office, "counters").options(idempotency_key="order").apply(Counters.add, "x"), int)
    peer.options(idempotency_key=5)  # type: ignore[arg-type]
    peer.options(object="Office")  # type: ignore[call-arg]
    ObjectLimits(command_timeout="5")  # type: ignore[arg-type]


async def check_async_client(client: AsyncClient) -> None:
    assert_type(await client.options(timeout=3).apply(Counters.add, "x"), int)
    assert_type(await client.query(Counters.total), int)
    await client.apply(Office.release, "A", "1")  # type: ignore[arg-type]
    await client.query(Office.release, "A", 1)  # type: ignore[arg-type]


def check(peer: Peer, counters: Counters, box: Box) -> None:
    total: int = peer.apply(counters.add, "x", amount=2)
    peer.apply(box.put, str(total))
    peer.options(timeout=3).apply(counters.add, "x")
    peer.apply(counters.add)  # type: ignore[call-arg]
    peer.apply(counters.add, 5)  # type: ignore[arg-type]
    peer.apply(counters.add, "x", number=5)  # type: ignore[call-arg]
    peer.apply(counters.helper, "x")  # type: ignore[arg-type]
    peer.apply(counters.total)  # type: ignore[arg-type]
    peer.apply(Counters.add, "x")  # type: ignore[arg-type]
    peer.apply(len, "x")  # type: ignore[arg-type]
    text: str = peer.apply(counters.add, "x")  # type: ignore[assignment]
    print(text)


def check_new_objects(peer: Peer) -> None:
    counters = Counters()
    peer.apply(counters.add, 5)  # type: ignore[arg-type]
    peer.apply(Box({"x": 1}).put, 5)  # type: ignore[arg-type]
    Counters("x")  # type: ignore[call-arg]


def check_blocks(observer: Observer) -> None:
    with observer as entered:
        observer = entered


def check_client(client: Client, counters: Counters) -> None:
    total: int = client.apply(Counters.add, "x", amount=2) + client.query(Counters.total)
    client.apply(Counters.add, total)  # type: ignore[arg-type]
    client.apply(counters.add, "x")  # type: ignore[arg-type]
    client.apply(Counters.total)  # type: ignore[arg-type]
    client.query(Counters.add, "x")  # type: ignore[arg-type]
    client.query(Counters.total, "x")  # type: ignore[call-arg]
    text: str = client.query(Counters.total)  # type: ignore[assignment]
    print(text)


async def check_async(peer: AsyncPeer, counters: Counters) -> None:
    total: int = await peer.apply(counters.add, "x", amount=2)
    print(total)
    await peer.apply(counters.add, 5)  # type: ignore[arg-type]
    await peer.apply(len, "x")  # type: ignore[arg-type]
    async for index in peer.changes(counters):
        print(index + 1)


def check_lazy_names(peer: raft.server.ZmqRaft) -> None:
    assert_type(peer, raft.ZmqRaft)
    print(raft.api.LogBase, raft.client.ZmqRaftClient, raft.common.LogEntry, raft.protocol.Protocols, raft.utils.id)
    print(raft.ZmqRaftProduser)  # type: ignore[attr-defined]
    print(raft.server.ZmqRraft)  # type: ignore[attr-defined]
