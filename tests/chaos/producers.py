"""The producers and the state machines of test_order.py and test_producers.py.

    python -m chaos.producers NUMBER KEY_FILE URL...

For each input line ``SMALL LARGE``, a producer writes a burst of that many small and large updates at full speed.
At the end of the input, it prints its total. It writes slowly between bursts, so that every fault meets updates.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import queue
import struct
import sys
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import zmqraft.asyncio
from support.clusters.process_cluster import SECRET
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftProducer
from zmqraft.protocol import LogEntry

#: The start of an update: the number of its producer, its own number, and whether it belongs to a burst.
HEADER = struct.Struct("<BI?")
LARGE_SIZE = 64 * 1024
#: The updates that a producer keeps pending. That is above ``in_flight_max``, so some of them wait for capacity.
_PENDING_MAX = 10_000
#: Seconds between two updates outside of a burst.
_IDLE_INTERVAL_S = 0.02


class BurstCounter(StateMachineBase):
    """Counts the updates of bursts. It stalls at a large update while the file ``$STALL_FILE`` exists."""

    def __init__(self) -> None:
        self._count = 0
        self._stall_file = Path(os.environ["STALL_FILE"])

    def apply(self, entry: LogEntry) -> None:
        while len(entry.data) == LARGE_SIZE and self._stall_file.exists():
            time.sleep(0.01)
        _, _, is_in_burst = HEADER.unpack_from(entry.data)
        self._count += is_in_burst

    def query(self, data: bytes) -> bytes:
        return b"%d" % self._count


class DiskFiller(BurstCounter):
    """Makes its peer's disk report no free space while the file "full" exists beside ``$STALL_FILE``."""

    def __init__(self) -> None:
        super().__init__()
        self._real_statvfs = os.statvfs
        mock.patch.object(os, "statvfs", self._statvfs).start()

    def _statvfs(self, path: str) -> Any:
        status = self._real_statvfs(path)
        if not self._stall_file.with_name("full").exists():
            return status
        return mock.Mock(f_bavail=0, f_frsize=status.f_frsize, f_blocks=status.f_blocks, f_files=0)


class Updates:
    """The numbered updates that the input asks for."""

    def __init__(self, producer: int) -> None:
        self.count = 0
        self._producer = producer
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        threading.Thread(target=self._read_input, daemon=True).start()

    def __iter__(self) -> Iterator[bytes]:
        return itertools.chain.from_iterable(iter(self._next_updates, []))

    async def lists(self) -> AsyncIterator[list[bytes]]:
        """Yield each burst, and each update between the bursts, without blocking the event loop."""
        while updates := await asyncio.to_thread(self._next_updates):
            yield updates

    def _read_input(self) -> None:
        for line in sys.stdin:
            self._lines.put(line)
        self._lines.put("0 0")

    def _next_updates(self) -> list[bytes]:
        try:
            small_count, large_count = map(int, self._lines.get(timeout=_IDLE_INTERVAL_S).split())
        except queue.Empty:
            return [self._new_update(HEADER.size, is_in_burst=False)]
        sizes = [HEADER.size] * small_count + [LARGE_SIZE] * large_count
        Random(self.count).shuffle(sizes)
        return [self._new_update(size, is_in_burst=True) for size in sizes]

    def _new_update(self, size: int, *, is_in_burst: bool) -> bytes:
        self.count += 1
        return HEADER.pack(self._producer, self.count, is_in_burst).ljust(size)


def submit(updates: Updates, urls: list[str], **options: Any) -> None:
    pending: deque[Future[Any]] = deque()
    with ZmqRaftClient(urls, **options) as client:
        for number, data in enumerate(updates):
            method = client.submit if number // 100 % 2 else client.submit_update
            pending.append(method(data))
            if len(pending) > _PENDING_MAX:
                pending.popleft().result()
        for future in pending:
            future.result()


def produce(updates: Updates, urls: list[str], **options: Any) -> None:
    with ZmqRaftProducer(urls, **options) as producer:
        for data in updates:
            producer.send(data)


async def call_in_tasks(updates: Updates, urls: list[str], **options: Any) -> None:
    pending: deque[asyncio.Task[Any]] = deque()
    async with zmqraft.asyncio.ZmqRaftClient(urls, **options) as client:
        async for payloads in updates.lists():
            for data in payloads:
                pending.append(asyncio.create_task(client.apply(data)))
                if len(pending) > _PENDING_MAX:
                    await pending.popleft()
        await asyncio.gather(*pending)


async def produce_async(updates: Updates, urls: list[str], **options: Any) -> None:
    async with zmqraft.asyncio.ZmqRaftProducer(urls, **options) as producer:
        async for payloads in updates.lists():
            for data in payloads:
                await producer.send(data)


PRODUCERS = (submit, produce, call_in_tasks, produce_async)


def main(number: str, key_file: str, *urls: str) -> None:
    updates = Updates(int(number))
    print("ready", flush=True)
    coroutine = PRODUCERS[int(number)](updates, [*urls], secret=SECRET, keys=key_file, timeout=600)
    if coroutine is not None:
        asyncio.run(coroutine)
    print(updates.count)


if __name__ == "__main__":
    main(*sys.argv[1:])
