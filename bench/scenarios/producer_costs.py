"""What an update costs a producer, in counts that do not depend on speed. No cluster is needed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import sys
import threading
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from statistics import median
from typing import Final

from bench.scenarios.streaming import LARGE_SIZE, SMALL_SIZE, make_entry
from zmqraft.asyncio import ZmqRaftProducer
from zmqraft.errors import ProducerError
from zmqraft.protocol.packing import pack_updates
from zmqraft.protocol.request_id import new_request_ids

#: No peer listens on this port, so all updates stay pending.
_URL: Final = "tcp://127.0.0.1:1"
_COUNT: Final = 4000


def calls_per_send() -> float:
    """Return the Python calls of a send that joins queued updates, plus those of the slow `get_running_loop`."""
    call_counts = []
    events: list[str] = []

    def record(_: object, event: str, function: object) -> None:
        if event == "call" or (event == "c_call" and function is asyncio.get_running_loop):
            events.append(event)

    async def measure() -> None:
        async with _producer() as producer:
            with _paused(producer):
                for _ in range(_COUNT):
                    events.clear()
                    sys.setprofile(record)
                    await producer.send(b"data")
                    sys.setprofile(None)
                    call_counts.append(len(events))

    asyncio.run(measure())
    # The median leaves out the first send, and those during which the garbage collector has called a finalizer.
    return median(call_counts)


def bytes_per_pending_update() -> float:
    """Return the memory for a small update in a batch. A second copy of its data, or a tuple, would add to that."""

    async def measure() -> int:
        async with _producer() as producer:
            with _paused(producer):
                before, _ = tracemalloc.get_traced_memory()
                for number in range(_COUNT):
                    await producer.send(make_entry(number, SMALL_SIZE))
            with _paused(producer):
                after, _ = tracemalloc.get_traced_memory()
        return after - before

    tracemalloc.start()
    try:
        return asyncio.run(measure()) / _COUNT
    finally:
        tracemalloc.stop()


def copies_per_packed_update() -> float:
    """Return the peak memory for packing a batch of large updates, as a multiple of their size."""
    updates = [(request_id, make_entry(0, LARGE_SIZE)) for request_id in new_request_ids(16)]
    tracemalloc.start()
    try:
        pack_updates(updates)
        _, peak_size = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return peak_size / (len(updates) * LARGE_SIZE)


def c_calls_per_request_id() -> float:
    """Return the calls of built-in functions for each request id of a batch."""
    events: list[str] = []
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        new_request_ids(_COUNT)
    finally:
        sys.setprofile(None)
    return events.count("c_call") / _COUNT


@contextlib.asynccontextmanager
async def _producer() -> AsyncIterator[ZmqRaftProducer]:
    producer = ZmqRaftProducer(_URL)
    producer._time_slice.ends_at = math.inf  # A slow machine would yield more often.
    try:
        yield producer
    finally:
        logging.disable(logging.WARNING)  # The producer warns of the updates that it gives up.
        with contextlib.suppress(ProducerError):
            await producer.close(timeout=0)
        logging.disable(logging.NOTSET)


@contextlib.contextmanager
def _paused(producer: ZmqRaftProducer) -> Iterator[None]:
    """Let the I/O thread finish its earlier work, and keep it waiting during the block."""
    barrier = threading.Barrier(2)

    def pause(_now: float) -> None:
        barrier.wait()
        barrier.wait()

    producer._driver.post(pause)
    barrier.wait()
    try:
        yield
    finally:
        barrier.wait()
