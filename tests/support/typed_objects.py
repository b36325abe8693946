"""Type checkers accept right calls of replicated objects, and reject wrong ones.

`tests/unit/test_typing.py` runs mypy and pyright, which also report each ``type: ignore`` that is not needed.
"""

from dataclasses import dataclass, field

from zmqraft import Client, Observer, Peer, Replicated, command, query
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
