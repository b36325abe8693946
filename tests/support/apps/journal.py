"""A program whose peer makes many calls at once, and prints for each when it began and ended, and its result."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time

from zmqraft import Replicated, Table, command, query
from zmqraft.asyncio import Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Journal(Replicated):
    def __init__(self) -> None:
        self.counts: Table[str, int] = Table()

    @command
    def note(self, key: str) -> int:
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]

    @query
    def all_counts(self) -> dict[str, int]:
        return dict(self.counts)


async def main(me: str) -> None:
    journal = Journal()
    numbers = itertools.count()

    async def work() -> None:
        for number in numbers:
            key, began = f"{me}-{os.getpid()}-{number}", time.monotonic()
            try:
                count = await peer.apply(journal.note, key)
                # In one piece, so that other programs that read the file see whole lines.
                sys.stdout.write(f"{key} {began} {time.monotonic()} {count}\n")
            except Exception as error:
                print("error", repr(error))
            await asyncio.sleep(0.01)

    async with Peer(me, PEERS, journal, data_dir="data", secret="demo") as peer:
        await asyncio.gather(*(work() for _ in range(10)))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
