"""A process can have as many clients as its file descriptors allow, and is told when it has too many."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from support.clusters.embedded import SECRET, EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import run_program, run_python
from zmqraft.client import ZmqRaftSubscriber


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a peer that publishes a log of several entries."""
    with EmbeddedCluster(tmp_path_factory.mktemp("peer"), "a") as cluster:
        peer, shop = cluster.start(pub=f"127.0.0.1:{free_ports(1)[0]}")
        peer.apply(shop.add)
        peer.apply(shop.add)
        yield cluster.urls["a"]


@pytest.mark.slow
@pytest.mark.parametrize("client", ["ZmqRaftClient", "Client"])
def test_clients_exceed_default_socket_limit(url: str, tmp_path: Path, client: str) -> None:
    """Each takes 3 sockets, and the default limit is 1,023. They are still open at the exit, which must not hang."""
    done = run_python(
        f"""
import asyncio, resource, zmq
from zmqraft import Replicated, query
from zmqraft.asyncio import Client, ZmqRaftClient
from zmqraft.server.host.local_updates import PrivateContext

class Shop(Replicated):
    @query
    def get_total(self) -> int: ...

async def main():
    shared = zmq.Context.instance()
    shared.socket(zmq.PAIR).close()
    for _ in range(350):
        clients.append(client := {client}([{url!r}], secret={SECRET!r}, timeout={WAIT_TIMEOUT_S / 2}))
        await (client.query(Shop.get_total) if isinstance(client, Client) else client.read_index())
    print(all(socket.closed for socket in [*shared._sockets, *PrivateContext.instance()._sockets]))

clients = []
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
asyncio.run(main())
""",
        tmp_path,
    )
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("flavor", ["blocking", "asyncio"])
def test_descriptor_limit_is_named(url: str, tmp_path: Path, flavor: str) -> None:
    """Each count makes another step fail, from the start of the context to the publisher's TCP connection."""
    spare_counts = [*range(-1, 8), *range(12)]
    done = run_program("many_subscribers", url, SECRET, flavor, WAIT_TIMEOUT_S, *spare_counts, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("Too many open files") == len(spare_counts), done.stdout


@pytest.mark.parametrize("sockets_max", [2, 5], ids=["requests", "broadcast"])
def test_socket_limit_of_given_context_is_named(url: str, caplog: pytest.LogCaptureFixture, sockets_max: int) -> None:
    with zmq.Context() as context:
        context.set(zmq.MAX_SOCKETS, sockets_max)
        with contextlib.closing(ZmqRaftSubscriber([url], secret=SECRET, context=context)):
            wait_for(lambda: f"zmq.MAX_SOCKETS of the context ({sockets_max})" in caplog.text, "the warning")


@pytest.mark.slow
def test_forked_child_gets_its_own_context(url: str, tmp_path: Path) -> None:
    done = run_python(
        f"""
import os
from zmqraft.client import ZmqRaftClient

def connect():
    client = ZmqRaftClient([{url!r}], secret={SECRET!r}, timeout={WAIT_TIMEOUT_S / 2})
    client.read_index()
    return client

parent = connect()
if os.fork():
    print(os.wait()[1], parent.read_index() > 0)
else:
    child = connect()
""",
        tmp_path,
    )
    assert (done.returncode, done.stdout) == (0, "0 True\n"), done.stderr
