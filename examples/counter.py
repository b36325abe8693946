# counter.py: run it as a, b, and c in three terminals, then kill any one of them
import asyncio
import sys

from zmqraft import Replicated, command
from zmqraft.asyncio import Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int = 1) -> int:
        self.total += amount
        return self.total


async def main(me: str) -> None:
    counter = Counter()
    async with Peer(me, PEERS, counter, data_dir="data", secret="demo") as peer:
        while True:
            print(me, await peer.apply(counter.add))  # committed by a quorum, and applied locally
            await asyncio.sleep(1)


asyncio.run(main(sys.argv[1]))
