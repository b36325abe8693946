"""Clients of both kinds that write at the same time, and record the answers.

They repeat each update with the same id until it is acknowledged. So in the end, every update must be in the log
exactly once.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from pathlib import Path

from support.command import WAIT_TIMEOUT_S
from support.node_clients import NodeClient
from support.process_cluster import check_entries
from zmqraft import new_request_id
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import LogEntry

__all__ = ["Writers", "check_logs"]

_IN_FLIGHT = 8
_WAIT_S = 2 * WAIT_TIMEOUT_S


class Writers:
    """Two clients of zmqraft and one of zmq-raft."""

    def __init__(self, modules: Path, urls: Sequence[str], secret: str) -> None:
        self._python = [ZmqRaftClient(urls, secret=secret, timeout=_WAIT_S) for _ in range(2)]
        self._node = NodeClient(modules, urls, secret=secret)
        #: The index of every acknowledged update, by its request id.
        self.acknowledged: dict[bytes, int] = {}
        self._number = 0
        self._lock = threading.Lock()

    def __enter__(self) -> Writers:
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._python:
            client.close()
        self._node.__exit__()

    def start(self, count: int) -> list[Future[None]]:
        """Start ``count`` updates, shared among the clients. Return a future for each client."""
        clients = [*self._python, self._node]
        share, rest = divmod(count, len(clients))
        return [self._start_one(client, share + (place < rest)) for place, client in enumerate(clients)]

    def write(self, count: int) -> None:
        """Make ``count`` updates, and wait for them."""
        wait_all(self.start(count))

    def refresh(self) -> None:
        """Let the clients learn the current members, in case all peers that they know are replaced."""
        for client in (*self._python, self._node):
            client.request_config()

    def _start_one(self, client: ZmqRaftClient | NodeClient, count: int) -> Future[None]:
        updates = []
        for _ in range(count):
            self._number += 1
            updates.append((new_request_id(), b"update %d " % self._number + b"." * (self._number % 200)))
        future: Future[None] = Future()

        def run() -> None:
            try:
                indexes = list(client.request_updates(updates, _IN_FLIGHT))
                with self._lock:
                    self.acknowledged.update(zip((request_id for request_id, _ in updates), indexes, strict=True))
                future.set_result(None)
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, name="writer", daemon=True).start()
        return future


def wait_all(futures: Iterable[Future[None]]) -> None:
    for future in futures:
        future.result(_WAIT_S)


def check_logs(logs: dict[str, list[LogEntry]], last: int, acknowledged: dict[bytes, int]) -> None:
    """Check that the logs are equal up to ``last``, and have every acknowledged update exactly once, at its index.

    After ``last``, they may differ, since a leader may append entries while the cluster is being stopped.
    """
    first = logs["1"][:last]
    for peer_id, log in logs.items():
        for mine, other in zip(log[:last], first, strict=True):
            assert mine == other, f"peers {peer_id} and 1 differ"
    assert [entry.index for entry in first] == list(range(1, last + 1))
    check_entries(first, acknowledged)
