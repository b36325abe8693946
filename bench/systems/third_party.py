"""etcd, NATS JetStream, Redis, ZooKeeper and PySyncObj, each used as its documentation recommends.

Their clients are optional dependencies, so they are imported on use.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import logging
import re
import shutil
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from importlib import metadata
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from bench.harness.cluster import HOST, KEYS, VALUE, BenchmarkCluster, BlockingConnect, Calls, Workload, serve_workloads
from bench.harness.processes import Process, Worker, run
from support.command import free_ports

_DATA = VALUE.encode()


class ThirdParty(BenchmarkCluster):
    """A system that requires a Python package and, usually, a server executable."""

    #: The client's name on PyPI.
    package: str
    executable = sys.executable

    def missing_dependency(self) -> str | None:
        if find_spec(self.module) is None:
            return f"the package {self.package} is not installed"
        return None if self._which() else f"{self.executable} is not installed"

    def version(self) -> str:
        number = re.findall(r"\d+\.\d+\.\d+", self._version_text())[0]
        return f"{number} ({self.package} {metadata.version(self.package)})"

    def _version_text(self) -> str:
        return run([self._which(), "--version"], self.directory / "version.out", 60)

    def server(self, index: int, *arguments: object) -> Process:
        return Process([self._which(), *arguments], self.log(index))

    def addresses(self, first: int = 0) -> list[str]:
        """Return the client addresses of all servers, starting with the one at index ``first``."""
        return [f"{HOST}:{port}" for port in self.ports[first:] + self.ports[:first]]

    def _which(self) -> str | None:
        # A Python package may have installed the executable into an environment that is not activated.
        return shutil.which(self.executable, path=Path(sys.executable).parent) or shutil.which(self.executable)


class Etcd(ThirdParty):
    name = "etcd"
    package = module = "aetcd"
    executable = "etcd"

    def __init__(self, *arguments: str) -> None:
        self._arguments = arguments

    def create_servers(self) -> list[Process]:
        peer_urls = [f"http://{HOST}:{port}" for port in free_ports(self.size)]
        servers = []
        for index, address in enumerate(self.addresses()):
            options = {
                "name": index,
                "data-dir": self.directory / str(index),
                "listen-client-urls": f"http://{address}",
                "advertise-client-urls": f"http://{address}",
                "listen-peer-urls": peer_urls[index],
                "initial-advertise-peer-urls": peer_urls[index],
                "initial-cluster": ",".join(f"{name}={url}" for name, url in enumerate(peer_urls)),
                "log-level": "error",
            }
            arguments = [f"--{name}={value}" for name, value in options.items()]
            servers.append(self.server(index, *arguments, *self._arguments))
        return servers

    def find_leader(self) -> int | None:
        import aetcd

        async def find() -> int | None:
            async with aetcd.Client(HOST, self.ports[0], timeout=1) as client:
                leader = (await client.status()).leader
                return None if leader is None else int(leader.name)

        with contextlib.suppress(aetcd.ClientError, TimeoutError):
            return asyncio.run(find())
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        import aetcd

        @contextlib.asynccontextmanager
        async def lock(key: str) -> AsyncIterator[None]:
            # Its own context manager enters the block without the lock after a timeout.
            await (held := client.lock(f"locks/{key}".encode())).acquire(timeout=None)
            yield
            await held.release()

        async def watch(key: str) -> AsyncIterator[object]:
            return aiter(await client.watch(key.encode()))

        def update(keys: Sequence[str]) -> Awaitable[object]:
            return client.transaction([], [client.transactions.put(key.encode(), _DATA) for key in keys], [])

        # By default, all clients in a process share one connection.
        async with aetcd.Client(HOST, self.ports[server], options={"grpc.use_local_subchannel_pool": 1}) as client:
            yield Calls(
                lambda key: client.put(key.encode(), _DATA), lambda key: client.get(key.encode()), lock, watch, update
            )


class EtcdWithEtcdctl(Etcd):
    """etcd with its command-line client and its JSON gateway, which need no Python package."""

    def missing_dependency(self) -> str | None:
        return None if self._which() and shutil.which("etcdctl") else "etcd or etcdctl is not installed"

    def find_leader(self) -> int | None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            for index in range(self.size):
                status = self.post("maintenance/status", {}, index)
                if "leader" in status and status["leader"] == status["header"]["member_id"]:
                    return index
        return None

    def post(self, path: str, body: object, server: int = 0) -> Any:
        """Send a request to the JSON gateway, and return the response."""
        with contextlib.closing(http.client.HTTPConnection(HOST, self.ports[server], timeout=60)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(body))
            return json.load(connection.getresponse())

    def etcdctl(self, *arguments: object) -> list[object]:
        """Return a command line of the client."""
        return ["etcdctl", f"--endpoints={self.addresses()[0]}", "--command-timeout=180s", *arguments]


class BlockingEtcd(Etcd):
    """etcd with the maintained fork of python-etcd3, which cannot be imported into the same process as aetcd."""

    package, module = "etcd-sdk-python", "pyetcd"

    def missing_dependency(self) -> str | None:
        # `find_leader` uses aetcd.
        return Etcd().missing_dependency() or super().missing_dependency()

    def blocking_put(self, server: int) -> BlockingConnect:
        return partial(_blocking_etcd_put, self.ports[server])


@contextlib.contextmanager
def _blocking_etcd_put(port: int) -> Iterator[Callable[[str], object]]:
    import pyetcd

    with pyetcd.client(HOST, port) as client:
        yield lambda key: client.put(key, _DATA)


class Nats(ThirdParty):
    name = "NATS JetStream"
    package, module = "nats-py", "nats"
    executable = "nats-server"
    stream = "KV_bench"

    def create_servers(self) -> list[Process]:
        route_ports = free_ports(self.size)
        routes = ", ".join(f'"nats://{HOST}:{port}"' for port in route_ports)
        for index, address in enumerate(self.addresses()):
            (self.directory / f"{index}.conf").write_text(
                f"""server_name: "{index}", listen: "{address}"
                jetstream {{ store_dir: "{self.directory / str(index)}", sync_interval: always }}
                cluster {{ name: bench, listen: "{HOST}:{route_ports[index]}", routes: [{routes}] }}"""
            )
        return [self.server(index, "-c", f"{index}.conf") for index in range(self.size)]

    async def create_stream(self, jetstream: Any) -> None:
        await jetstream.create_key_value(bucket="bench", replicas=self.size)

    def find_leader(self) -> int | None:
        """Create the stream if necessary, because each stream has its own leader."""
        from nats.errors import Error
        from nats.js.errors import NotFoundError

        async def find() -> int | None:
            async with self._jetstream(0, allow_reconnect=False) as jetstream:
                try:
                    info = await jetstream.stream_info(self.stream)
                except NotFoundError:
                    await self.create_stream(jetstream)
                    return None
                return int(info.cluster.leader) if info.cluster and info.cluster.leader else None

        with contextlib.suppress(OSError, Error):
            return asyncio.run(find())
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async with self._jetstream(server, dont_randomize=True, reconnect_time_wait=0.1) as jetstream:
            bucket = await jetstream.key_value("bench")
            yield Calls(lambda key: bucket.put(key, _DATA))

    @contextlib.asynccontextmanager
    async def _jetstream(self, server: int, **options: object) -> AsyncIterator[Any]:
        import nats

        async def ignore(error: Exception) -> None:
            """Suppress the client's log messages about lost connections."""

        urls = [f"nats://{address}" for address in self.addresses(server)]
        client = await nats.connect(urls, error_cb=ignore, **options)
        try:
            yield client.jetstream()
        finally:
            await client.close()


class Redis(ThirdParty):
    """A primary and two replicas behind Django's cache. The primary fsyncs a write, but does not wait for a replica."""

    name = "Redis"
    package = module = "redis"
    executable = "redis-server"

    def missing_dependency(self) -> str | None:
        return super().missing_dependency() if find_spec("django") else "the package django is not installed"

    def create_servers(self) -> list[Process]:
        servers = []
        for index, port in enumerate(self.ports):
            (data := self.directory / str(index)).mkdir()
            (self.directory / f"{index}.conf").write_text(
                f'bind {HOST}\nport {port}\ndir "{data}"\nappendonly yes\nappendfsync always\n'
                "repl-diskless-sync-delay 0\n" + (f"replicaof {HOST} {self.ports[0]}\n" if index else "")
            )
            servers.append(self.server(index, f"{index}.conf"))
        return servers

    def find_leader(self) -> int | None:
        """Return the primary once all replicas are online."""
        import redis

        with contextlib.suppress(redis.RedisError), redis.Redis(HOST, self.ports[0]) as client:
            info = client.info("replication")
            if all(info.get(f"slave{index}", {}).get("state") == "online" for index in range(self.size - 1)):
                return 0
        return None

    def django_cache(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return an entry of Django's ``CACHES``, and the environment variables that it requires."""
        backend = "django.core.cache.backends.redis.RedisCache"
        return {"BACKEND": backend, "LOCATION": f"redis://{self.addresses()[0]}"}, {}


class ZooKeeper(ThirdParty):
    name = "ZooKeeper"
    package = module = "kazoo"
    executable = "java"
    jar = Path("/usr/share/java/zookeeper.jar")

    def missing_dependency(self) -> str | None:
        return super().missing_dependency() if self.jar.exists() else f"{self.jar} is missing (Debian: zookeeper)"

    def create_servers(self) -> list[Process]:
        quorum = "".join("server.{}={}:{}:{}\n".format(index, HOST, *free_ports(2)) for index in range(self.size))
        for index, port in enumerate(self.ports):
            data = self.directory / str(index)
            data.mkdir()
            (data / "myid").write_text(str(index))
            (self.directory / f"{index}.cfg").write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={data}\nclientPort={port}\n"
                f"clientPortAddress={HOST}\nadmin.enableServer=false\n{quorum}"
            )
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return [self.server(i, "-cp", self.jar, main, self.directory / f"{i}.cfg") for i in range(self.size)]

    def find_leader(self) -> int | None:
        return next((index for index in range(self.size) if "Mode: leader" in self._status(index)), None)

    def _version_text(self) -> str:
        return self._status(self.leader())

    def _status(self, server: int) -> str:
        with contextlib.suppress(OSError), socket.create_connection((HOST, self.ports[server]), 1.0) as connection:
            connection.sendall(b"srvr")
            return connection.makefile().read()
        return ""

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        from kazoo.client import KazooClient

        def start() -> None:
            client.start(60.0)
            if not client.exists(KEYS[-1]):
                for result in [client.create_async(key) for key in KEYS]:
                    result.get()

        def put(key: str) -> Awaitable[object]:
            future = asyncio.get_running_loop().create_future()
            client.set_async(key, _DATA).rawlink(lambda result: _resolve(future, result.exception))
            return future

        logging.getLogger("kazoo").addHandler(logging.NullHandler())
        client = KazooClient(",".join(self.addresses(server)), randomize_hosts=False)
        try:
            await asyncio.to_thread(start)
            yield Calls(put)
        finally:
            await asyncio.to_thread(client.stop)


class PySyncObj(ThirdParty):
    """Embedded peers, which run the workloads themselves."""

    name = "PySyncObj"
    package = module = "pysyncobj"
    servers: Sequence[Worker]

    def create_servers(self) -> list[Worker]:
        return [Worker(self.log(i), _run_pysyncobj, i, self.addresses(), self.directory) for i in range(self.size)]

    def version(self) -> str:
        return f"{metadata.version(self.package)} (no fsync)"

    def find_leader(self) -> int | None:
        address = self.drive(next(i for i, server in enumerate(self.servers) if server.running), _pysyncobj_leader)
        return self.addresses().index(address) if address in self.addresses() else None

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        return self.servers[server].request((workload, *arguments))


#: The peer of this process, once `_run_pysyncobj` has started it.
_pysyncobj_peer: Any = None


async def _run_pysyncobj(connection: Connection, index: int, addresses: list[str], directory: Path) -> None:
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplDict

    def put(key: str) -> Awaitable[object]:
        future = asyncio.get_running_loop().create_future()
        values.set(key, VALUE, callback=lambda _, error: _resolve(future, RuntimeError(error) if error else None))
        return future

    global _pysyncobj_peer
    own, values = addresses.pop(index), ReplDict()
    files = SyncObjConf(journalFile=str(directory / f"{index}.journal"), fullDumpFile=str(directory / f"{index}.dump"))
    _pysyncobj_peer = SyncObj(own, addresses, files, consumers=[values])
    await serve_workloads(connection, Calls(put))


async def _pysyncobj_leader(_: object) -> str:
    return str(_pysyncobj_peer.getStatus()["leader"])


def _resolve(future: asyncio.Future[None], error: BaseException | None) -> None:
    """Complete a future from another thread."""

    def complete() -> None:
        if not future.done():
            future.set_result(None) if error is None else future.set_exception(error)

    with contextlib.suppress(RuntimeError):  # the loop is closed
        future.get_loop().call_soon_threadsafe(complete)
