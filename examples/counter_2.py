"""Version 2 of counter.py, which adds a count per peer. Deploy it to one host at a time."""

import asyncio
import sys

from zmqraft import Replicated, Table, command
from zmqraft.asyncio import Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Counter(Replicated):
    version = 2

    def __init__(self) -> None:
        self.total = 0
        self.by_peer: Table[str, int] = Table()

    @command
    def add(self, amount: int = 1, peer: str = "unknown") -> int:
        self.total += amount
        self.by_peer[peer] = self.by_peer.get(peer, 0) + amount
        return self.total

    def upgrade(self, old_version: int) -> None:
        """Migrate the state. This commits once, when the last host has the new code."""
        self.by_peer["before"] = self.total


async def main(me: str) -> None:
    counter = Counter()
    async with Peer(me, PEERS, counter, data_dir="data", secret="demo") as peer:
        while True:
            if counter.version >= 2:
                print(me, await peer.apply(counter.add, peer=me), dict(counter.by_peer))
            else:  # the old code still runs the commands, and lacks the parameter `peer`
                print(me, await peer.apply(counter.add))
            await asyncio.sleep(1)


asyncio.run(main(sys.argv[1]))
