"""The options and the lifetime of a client's sockets."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest
import zmq

from support.clusters.both_clients import Clients, until
from support.network.fake_peers import SECRET, FakePeers

pytestmark = pytest.mark.quick


class RecordingContext(zmq.Context):
    """Keeps a weak reference to each socket, and the options that each type of socket had when it was closed."""

    references: list[weakref.ref[RecordingSocket]]
    options: dict[int, tuple[int, int] | None]

    def socket(self, socket_type: int, *_: Any, **__: Any) -> RecordingSocket:
        created = super().socket(socket_type, socket_class=RecordingSocket)
        self.references.append(weakref.ref(created))
        self.options.setdefault(socket_type, None)
        return created

    def has_released_closed_sockets(self) -> bool:
        gc.collect()
        sockets = [reference() for reference in self.references]
        return None in sockets and not any(each is not None and each.closed for each in sockets)


class RecordingSocket(zmq.Socket):
    def close(self, linger: int | None = None) -> None:
        if not self.closed:
            self.context.options[self.type] = (self.get(zmq.MAXMSGSIZE), self.get(zmq.RCVHWM))
        super().close(linger)


@pytest.fixture
def context() -> Iterator[RecordingContext]:
    with RecordingContext() as created:
        created.references = []
        created.options = {}
        yield created


def test_options_reach_each_socket(clients: Clients, scripted: FakePeers, context: RecordingContext) -> None:
    async def scenario() -> None:
        options = {"context": context, "frame_size_max": 1 << 25, "socket_options": {zmq.RCVHWM: 77}}
        async with clients.ZmqRaftSubscriber(scripted.urls, secret=SECRET, **options):
            await until(lambda: zmq.SUB in context.options)

    clients.run(scenario(), count_descriptors=False)
    assert context.options[zmq.DEALER] == context.options[zmq.SUB] == (1 << 25, 77)


def test_failover_releases_the_old_sockets(clients: Clients, scripted: FakePeers, context: RecordingContext) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftClient(scripted.urls, secret=SECRET, context=context) as client:
            for leader_id in "123":
                scripted.leader = leader_id
                await client.request_update(b"data")
            await until(context.has_released_closed_sockets)

    clients.run(scenario(), count_descriptors=False)
