"""zmqraft, as ``zmqraft run`` servers or embedded in Python processes. Peer IDs are "1", "2" and so on."""

from __future__ import annotations

import contextlib
import json
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import cached_property, partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple, Self

import zmq
from zmq.utils import z85

from bench.harness.cluster import HOST, VALUE, BlockingConnect, Calls, Workload, serve_workloads
from bench.harness.loadgen import CLIENT_KEYS, SECRET, ZmqCluster
from bench.harness.processes import Process, Worker
from bench.harness.workloads import blocking_latency_ms
from support.command import free_ports
from support.network.tcp_proxy import Links
from zmqraft import Client, KeyValue, Peer, __version__
from zmqraft import asyncio as aio
from zmqraft._accel import EXTENSIONS
from zmqraft.client import ClientOptions, ZmqRaftClient, ZmqRaftProducer
from zmqraft.server import DataSettings, PeerAddress, Settings
from zmqraft.storage import SnapshotFile

#: Election timeouts that keep the leader in place on a busy machine.
SLOW_ELECTIONS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}


class ZmqRaft(ZmqCluster):
    """``zmqraft run`` processes, which use the same build as this process. ``settings`` go into the config file."""

    name = "zmqraft" if EXTENSIONS else "zmqraft (pure Python)"
    module = "zmqraft.asyncio"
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
        section: dict[str, Any] = {"secret": self.secret, "peers": peers, "webmonitor": {"enable": False}}
        section |= self.settings | settings
        section["data"] = {"path": str(self.directory / "data"), "appendIdToPath": True} | section.get("data", {})
        path = self.directory / name
        path.write_text(json.dumps({"raft": section}, indent=2))
        return path

    def snapshot_indexes(self) -> list[int]:
        """Return the index of each peer's newest snapshot, whether or not its log is compacted yet."""
        return [_snapshot_index(self.directory / "data" / str(number) / "snap") for number in range(1, self.size + 1)]

    def key_file(self, name: str) -> Path | None:
        """Return the key of a peer or of "client", if the cluster is encrypted."""
        return None

    def version(self) -> str:
        return __version__

    def blocking_client(self) -> ZmqRaftClient:
        return ZmqRaftClient(self.urls, secret=self.secret, timeout=60.0)

    def producer(self, in_flight_max: int = ClientOptions().in_flight_max) -> ZmqRaftProducer:
        return ZmqRaftProducer(self.urls, secret=self.secret, timeout=60.0, in_flight_max=in_flight_max)


def _snapshot_index(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):
        return SnapshotFile.peek(f"{path}.next")[0]
    return SnapshotFile.peek(path)[0]


class EncryptedZmqRaft(ZmqRaft):
    """zmqraft with CURVE encryption. As the first base class, it adds encryption to another cluster."""

    name = "zmqraft (encrypted)"

    @cached_property
    def _keypairs(self) -> dict[str, tuple[bytes, bytes]]:
        """The public and the secret key of each peer, in Z85."""
        return {str(number): zmq.curve_keypair() for number in range(1, self.size + 1)}

    @property
    def urls(self) -> list[str]:
        return self._urls_with_keys(_hex)

    @property
    def endpoints(self) -> list[str]:
        return self._urls_with_keys(bytes.decode)

    def _urls_with_keys(self, encode: Callable[[bytes], str]) -> list[str]:
        keys = (encode(public) for public, _ in self._keypairs.values())
        return [f"{url}?key={key}" for url, key in zip(super().urls, keys, strict=True)]

    def key_file(self, name: str) -> Path:
        return self.directory / "keys" / name

    def create_servers(self) -> Sequence[Process]:
        (self.directory / "keys").mkdir()
        self.key_file("authorized_keys").write_text(f"writer {_hex(CLIENT_KEYS[0])} client\n")
        for name, (_, secret) in (self._keypairs | {"client": CLIENT_KEYS}).items():
            self.key_file(name).touch(0o600)
            self.key_file(name).write_text(f"secret {_hex(secret)}\n")
        self.settings["keys"] = "keys"
        return super().create_servers()


def _hex(key: bytes) -> str:
    return z85.decode(key).hex()


class KeyValueServer(ZmqRaft):
    """``zmqraft kv run`` processes."""

    command = (sys.executable, "-m", "zmqraft", "kv", "run")

    def client(self, server: int) -> contextlib.AbstractAsyncContextManager[Calls]:
        return connect(self.urls, self.key_file("client"))

    def blocking_put(self, server: int) -> BlockingConnect:
        return partial(blocking_put, self.urls, self.key_file("client"))


@contextlib.asynccontextmanager
async def connect(urls: Sequence[str], keys: Path | None = None) -> AsyncIterator[Calls]:
    """Connect to a `KeyValue` store. The client finds the leader by itself."""

    async def watch(key: str) -> AsyncIterator[object]:
        changes = KeyValue.watch(client, key)
        await anext(changes)  # the current value
        return changes

    async with aio.Client(urls, secret=SECRET, keys=keys, timeout=60) as client:
        yield Calls(
            lambda key: client.apply(KeyValue.put, key, VALUE),
            lambda key: client.query(KeyValue.get, key),
            client.lock,
            watch,
            lambda keys: client.apply(KeyValue.update, dict.fromkeys(keys, VALUE)),
        )


@contextlib.contextmanager
def blocking_put(urls: Sequence[str], keys: Path | None) -> Iterator[Callable[[str], object]]:
    """Connect a blocking client to a `KeyValue` store, and yield its ``put(key)``."""
    with Client(urls, secret=SECRET, keys=keys, timeout=60) as client:
        yield lambda key: client.apply(KeyValue.put, key, VALUE)


class DjangoKeyValueServer(KeyValueServer):
    """``zmqraft kv run`` processes behind Django's cache."""

    def missing_dependency(self) -> str | None:
        return None if find_spec("django") else "the package django is not installed"

    def django_cache(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return an entry of Django's ``CACHES``, and the environment variables that it requires."""
        peers = ",".join(f"{number}={url}" for number, url in enumerate(self.urls, 1))
        environment = {"ZMQRAFT_PEERS": peers, "ZMQRAFT_SECRET": SECRET}
        return {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": "env"}, environment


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
    keys: Path | None

    def settings(self, pub: str | None = None) -> Settings:
        """Return the settings for a low-level peer. ``pub`` is the URL of its PUB socket."""
        peers = tuple(PeerAddress(id, url, pub=pub if id == self.id else None) for id, url in self.peers.items())
        data = DataSettings(self.data_dir, append_id_to_path=True)
        return Settings(id=self.id, secret=SECRET.encode(), peers=peers, data=data)

    def peer(self, state: Any, **options: Any) -> Peer:
        """Return a blocking peer for a replicated object."""
        return Peer(self.id, self.peers, state, data_dir=self.data_dir, secret=SECRET, keys=self.keys, **options)

    def async_peer(self, state: Any, **options: Any) -> aio.Peer:
        """Return an asyncio peer for a replicated object."""
        return aio.Peer(self.id, self.peers, state, data_dir=self.data_dir, secret=SECRET, keys=self.keys, **options)


class Embedded(ZmqRaft):
    """Peers in `Worker` processes, each of which runs ``function(connection, member, *arguments)``."""

    servers: Sequence[Worker]

    def __init__(self, function: Callable[..., object], *arguments: object, size: int = 3) -> None:
        super().__init__()
        self._function, self._arguments, self.size = function, arguments, size
        #: Additional environment variables of the peers.
        self.environment: dict[str, str] = {}

    def member(self, index: int) -> Member:
        peers = {str(number): url for number, url in enumerate(self.urls, 1)}
        return Member(str(index + 1), peers, self.directory / "data", self.key_file(str(index + 1)))

    def create_servers(self) -> Sequence[Worker]:
        return [
            Worker(self.log(index), self._function, self.member(index), *self._arguments, **self.environment)
            for index in range(self.size)
        ]


class EmbeddedKeyValue(Embedded):
    """Embedded `KeyValue` stores, whose peers run the workloads themselves."""

    def __init__(self) -> None:
        super().__init__(_run_key_value_peer)

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        return self.servers[server].request((workload, *arguments))


async def _run_key_value_peer(connection: Connection, member: Member) -> None:
    async def get(key: str) -> object:
        await peer.refresh()
        return store.get(key)

    store = KeyValue()
    async with member.async_peer(store, timeout=60) as peer:
        await serve_workloads(connection, Calls(lambda key: peer.apply(store.put, key, VALUE), get))


class EncryptedKeyValueServer(EncryptedZmqRaft, KeyValueServer):
    """``zmqraft kv run`` processes with keys."""


class Applications(Embedded, KeyValueServer):
    """Threaded applications, each of which embeds a `KeyValue` store in a blocking `Peer`. They also serve clients."""

    def __init__(self) -> None:
        super().__init__(_run_application)

    def peer_latency_ms(self, server: int, seconds: float) -> float:
        """Return the median latency of the writes that an application makes through its own peer."""
        return float(self.servers[server].request(("write", seconds)))

    @contextlib.contextmanager
    def busy(self, server: int) -> Iterator[None]:
        """Keep a thread of an application running Python code, so that it releases the GIL only when forced to."""
        self.servers[server].request(("busy",))
        try:
            yield
        finally:
            self.servers[server].request(("idle",))


def _run_application(connection: Connection, member: Member) -> None:
    def compute() -> None:
        while is_busy.wait():
            sum(range(200))

    store, is_busy = KeyValue(), threading.Event()
    threading.Thread(target=compute, daemon=True).start()
    with member.peer(store, timeout=60) as peer:
        while True:
            match connection.recv():
                case ("write", seconds):
                    connection.send(blocking_latency_ms(lambda key: peer.apply(store.put, key, VALUE), seconds))
                case ("busy",):
                    connection.send(is_busy.set())
                case ("idle",):
                    connection.send(is_busy.clear())
