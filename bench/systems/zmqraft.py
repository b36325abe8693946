"""zmqraft, as ``zmqraft run`` servers or embedded in Python processes. Peer IDs are "1", "2" and so on."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple, Self

import zmq
from zmq.utils import z85

from bench.harness.cluster import HOST, VALUE, Calls, Workload, serve_workloads
from bench.harness.loadgen import CLIENT_KEYS, SECRET, ZmqCluster
from bench.harness.processes import Process, Worker
from support.command import free_ports
from support.tcp_proxy import Links
from zmqraft import Client, KeyValue, __version__
from zmqraft import asyncio as aio
from zmqraft._accel import EXTENSIONS
from zmqraft.client import ZmqRaftClient
from zmqraft.server import DataSettings, PeerAddress, Settings

#: Election timeouts that keep the leader in place on a busy machine.
SLOW_ELECTIONS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}


class ZmqRaft(ZmqCluster):
    """``zmqraft run`` processes, which use the same build as this process. ``settings`` go into the config file."""

    name = "zmqraft" if EXTENSIONS else "zmqraft (pure Python)"
    command: Sequence[object] = (sys.executable, "-m", "zmqraft", "run")

    def __init__(self, **settings: object) -> None:
        self.settings = settings

    def create_servers(self) -> Sequence[Process]:
        config = self.write_config(self.urls)
        return [self.server(index, config) for index in range(self.size)]

    def server(self, index: int, config: Path, *options: str) -> Process:
        return Process([*self.command, "-c", config, *options, index + 1], self.log(index))

    def write_config(self, urls: Sequence[str], name: str = "cluster.json", **settings: object) -> Path:
        """Write a config file that both zmqraft and zmq-raft accept."""
        peers = [
            {"id": str(number), "url": url, "pub": f"tcp://{HOST}:{port}"}
            for number, (url, port) in enumerate(zip(urls, free_ports(self.size), strict=True), 1)
        ]
        data = {"path": str(self.directory / "data"), "appendIdToPath": True}
        section = {"secret": self.secret, "peers": peers, "data": data, "webmonitor": {"enable": False}}
        path = self.directory / name
        path.write_text(json.dumps({"raft": section | self.settings | settings}, indent=2))
        return path

    def version(self) -> str:
        return __version__

    def blocking_client(self) -> ZmqRaftClient:
        return ZmqRaftClient(self.urls, secret=self.secret, timeout=60.0)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        data = VALUE.encode()
        async with aio.ZmqRaftClient(self.urls, secret=self.secret, timeout=60) as client:
            yield Calls(lambda _: client.request_update(None, data))


class EncryptedZmqRaft(ZmqRaft):
    """zmqraft with CURVE encryption. Only the load generator is authorized to connect."""

    name = "zmqraft (encrypted)"

    def create_servers(self) -> Sequence[Process]:
        keys = self.directory / "keys"
        keys.mkdir()
        (keys / "authorized_keys").write_text(f"writer {z85.decode(CLIENT_KEYS[0]).hex()} loadgen\n")
        urls, self._endpoints = [], []
        for number, url in enumerate(self.urls, 1):
            public, secret = zmq.curve_keypair()
            (keys / str(number)).touch(0o600)
            (keys / str(number)).write_text(f"secret {z85.decode(secret).hex()}\n")
            urls.append(f"{url}?key={z85.decode(public).hex()}")
            self._endpoints.append(f"{url}?key={public.decode()}")
        config = self.write_config(urls, keys="keys")
        return [self.server(index, config) for index in range(self.size)]

    @property
    def endpoints(self) -> list[str]:
        return self._endpoints


class KeyValueServer(ZmqRaft):
    """``zmqraft kv run`` processes."""

    command = (sys.executable, "-m", "zmqraft", "kv", "run")

    def client(self, server: int) -> contextlib.AbstractAsyncContextManager[Calls]:
        return connect(self.urls)

    def blocking_put(self, server: int) -> Callable[[], Callable[[str], object]]:
        """Return a picklable function that connects a blocking client, and returns its ``put(key)``."""
        return partial(_blocking_put, self.urls)


@contextlib.asynccontextmanager
async def connect(urls: Sequence[str]) -> AsyncIterator[Calls]:
    """Connect to a `KeyValue` store. The client finds the leader by itself."""

    async def watch(key: str) -> AsyncIterator[object]:
        changes = KeyValue.watch(client, key)
        await anext(changes)  # the current value
        return changes

    async with aio.Client(urls, secret=SECRET, timeout=60) as client:
        yield Calls(
            lambda key: client.apply(KeyValue.put, key, VALUE),
            lambda key: client.query(KeyValue.get, key),
            client.lock,
            watch,
        )


def _blocking_put(urls: Sequence[str]) -> Callable[[str], object]:
    client = Client(urls, secret=SECRET, timeout=60)
    return lambda key: client.apply(KeyValue.put, key, VALUE)


class ProxiedKeyValueServer(KeyValueServer):
    """Peers that reach each other through ``links``, which has one TCP proxy for each of them."""

    links: Links

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Self]:
        with Links() as self.links, super().running(base):
            yield self

    def create_servers(self) -> Sequence[Process]:
        config = self.write_config([f"tcp://{HOST}:{self.links.open(port).port}" for port in self.ports])
        return [self.server(index, config, "--bind", url) for index, url in enumerate(self.urls)]


class Member(NamedTuple):
    """What a process needs to run one peer of an `Embedded` cluster."""

    id: str
    peers: dict[str, str]
    data_dir: Path

    def settings(self, pub: str | None = None) -> Settings:
        """Return the settings for a low-level peer. ``pub`` is the URL of its PUB socket."""
        peers = tuple(PeerAddress(id, url, pub=pub if id == self.id else None) for id, url in self.peers.items())
        data = DataSettings(self.data_dir, append_id_to_path=True)
        return Settings(id=self.id, secret=SECRET.encode(), peers=peers, data=data)

    def async_peer(self, state: Any, **options: Any) -> aio.Peer:
        """Return an asyncio peer for a replicated object."""
        return aio.Peer(self.id, self.peers, state, data_dir=self.data_dir, secret=SECRET, **options)


class Embedded(ZmqRaft):
    """Peers in `Worker` processes, each of which runs ``function(connection, member, *arguments)``."""

    servers: Sequence[Worker]

    def __init__(self, function: Callable[..., object], *arguments: object, size: int = 3) -> None:
        super().__init__()
        self._function, self._arguments, self.size = function, arguments, size

    def member(self, index: int) -> Member:
        peers = {str(number): url for number, url in enumerate(self.urls, 1)}
        return Member(str(index + 1), peers, self.directory / "data")

    def create_servers(self) -> Sequence[Worker]:
        return [Worker(self.log(i), self._function, self.member(i), *self._arguments) for i in range(self.size)]


class EmbeddedKeyValue(Embedded):
    """Embedded `KeyValue` stores, whose peers run the workloads themselves."""

    def __init__(self) -> None:
        super().__init__(_run_key_value_peer)

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        return self.servers[server].request((workload, *arguments))


async def _run_key_value_peer(connection: Connection, member: Member) -> None:
    store = KeyValue()
    async with member.async_peer(store, timeout=60) as peer:
        await serve_workloads(connection, Calls(lambda key: peer.apply(store.put, key, VALUE)))
