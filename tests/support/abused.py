"""An object whose commands break the rules, and the program of a peer that has it."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from pathlib import Path
from typing import Any

from zmqraft import Replicated, command, query
from zmqraft.asyncio import Peer
from zmqraft.errors import ReplicaFailedError
from zmqraft.replicated import duties

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}
#: An upgrade changes this, but not the version of the class.
STEP = 1


class Abused(Replicated):
    def __init__(self) -> None:
        self.count = 0
        self.values: list[Any] = []

    @command
    def add(self) -> int:
        self.count += STEP
        return self.count

    @query
    def total(self) -> int:
        return self.count

    @command
    def tell_time(self) -> float:
        return self.now.timestamp()

    @command
    def use_clock(self) -> None:
        self.values.append(time.time())

    @command
    def use_order_of_set(self) -> None:
        self.values.append([*{str(number) for number in range(100)}])

    @command
    def fail(self) -> None:
        self.values.append("kept")
        raise KeyError("key")

    @command
    def recurse(self) -> None:
        self.recurse()


def block(*_: object) -> None:
    """Keep the event loop busy until a file exists."""
    print("blocked")
    while not Path("go on").exists():
        time.sleep(0.01)


async def main(me: str) -> None:
    """Print the state after each change."""
    duties._CHECK_INTERVAL = duties._REBUILD_DELAY = 0.2  # type: ignore[misc]
    duties._TIME_PATIENCE = 60.0  # type: ignore[misc]
    signal.signal(signal.SIGUSR1, block)
    abused = Abused()
    async with Peer(me, PEERS, abused, data_dir="data", secret="demo") as peer:
        while True:
            try:
                async for _ in peer.changes(abused):
                    print(abused.count, abused.values)
            except ReplicaFailedError:
                await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
