"""What the future of a submitted update costs a blocking client. No cluster is needed."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from statistics import median
from typing import Any, Final

from zmqraft import ZmqRaftClient

_COUNT: Final = 2000

Submit = Callable[[ZmqRaftClient, bytes], Future[Any]]


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each guard."""
    return [
        ("Python calls per submit_update() and its result", 18, _calls_per_update(ZmqRaftClient.submit_update)),
        ("Python calls per submit() and its result", 18, _calls_per_update(ZmqRaftClient.submit)),
        ("bytes per submitted update", 1000, _bytes_per_update()),
    ]


def _calls_per_update(submit: Submit) -> float:
    """Return the Python calls that submit an update, complete its future, and read the result."""
    call_counts = []
    events: list[str] = []
    with _paused_client() as client:
        for _ in range(_COUNT):
            events.clear()
            sys.setprofile(lambda _, event, __: events.append(event))
            future = submit(client, b"data")
            future.set_result(None)
            future.result()
            sys.setprofile(None)
            call_counts.append(events.count("call"))
    # The median leaves out the few calls that reserve capacity for the others.
    return median(call_counts)


def _bytes_per_update() -> float:
    """Return the memory for a queued update. The garbage collector's work grows with it."""
    with _paused_client() as client:
        tracemalloc.start()
        try:
            futures = [client.submit_update(b"data") for _ in range(_COUNT)]
            size, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        for future in futures:
            future.set_result(0)
    return size / _COUNT


@contextlib.contextmanager
def _paused_client() -> Iterator[ZmqRaftClient]:
    """Yield a client whose I/O thread waits, so that all updates stay queued."""
    barrier = threading.Barrier(2)

    def pause(_now: float) -> None:
        barrier.wait()
        barrier.wait()
        client._driver.close()

    with socket.create_server(("127.0.0.1", 0)) as server:
        client = ZmqRaftClient(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        client._driver.post(pause)
        barrier.wait()
        try:
            yield client
        finally:
            barrier.wait()
            client.close()
