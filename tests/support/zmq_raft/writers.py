"""Concurrent writers of both implementations, which record the acknowledgements.

They retry each update with the same request id until it is acknowledged, so it must be in the log exactly once.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.zmq_raft.node_clients import NodeClient
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import new_request_id

_IN_FLIGHT = 8


class Writers:
    """Two zmqraft clients and one zmq-raft client, which are closed with the cluster.

    Attributes:
        acknowledged: The index of every acknowledged update, by request id.
    """

    def __init__(self, cluster: ProcessCluster) -> None:
        # The clients close before the pool, which ends their pending requests.
        self._pool = cluster.enter_context(ThreadPoolExecutor(3))
        self.clients = [cluster.client(), cluster.client(), cluster.enter_context(NodeClient(cluster.endpoints))]
        self.acknowledged: dict[bytes, int] = {}
        self._numbers = itertools.count(1)

    def start(self, count: int) -> list[Future[None]]:
        """Start ``count`` updates, divided among the clients. Return a future for each client."""
        numbers = itertools.islice(self._numbers, count)
        updates = [(new_request_id(), b"update %d " % number + b"." * (number % 200)) for number in numbers]
        return [self._pool.submit(self._write, each, updates[first::3]) for first, each in enumerate(self.clients)]

    def write(self, count: int) -> None:
        """Make ``count`` updates, and wait for them."""
        wait_all(self.start(count))

    def _write(self, client: ZmqRaftClient | NodeClient, updates: list[tuple[bytes, bytes]]) -> None:
        indexes = commit_with_ids(client, updates, _IN_FLIGHT)
        self.acknowledged.update(dict(zip(dict(updates), indexes, strict=True)))


def commit_with_ids(
    client: ZmqRaftClient | NodeClient, updates: Sequence[tuple[bytes, bytes]], in_flight: int
) -> list[int]:
    """Commit pairs of a request id and data, at most ``in_flight`` at a time. Return their indexes."""
    if isinstance(client, NodeClient):
        return client.commit_updates(updates, in_flight)
    futures: list[Future[int]] = []
    for request_id, data in updates:
        if len(futures) >= in_flight:
            futures[-in_flight].result()
        futures.append(client.submit_update(data, request_id=request_id))
    return [future.result() for future in futures]


def commit_all(client: ZmqRaftClient, updates: Iterable[bytes], in_flight: int = 1024) -> list[int]:
    """Commit updates with new request ids, and return their indexes."""
    return commit_with_ids(client, [(new_request_id(), data) for data in updates], in_flight)


def wait_all(futures: Iterable[Future[None]]) -> None:
    for future in futures:
        future.result(2 * WAIT_TIMEOUT_S)
