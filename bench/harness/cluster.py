"""The base class of all systems under test."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple, Self

from bench.harness.processes import BenchError, Process, wait_until
from support.command import free_ports, releasing_ports

HOST = "127.0.0.1"
#: The keys that the workloads cycle through, and the value of every write.
KEYS = [f"key{number:04}" for number in range(1000)]
VALUE = "a" * 128


class Calls(NamedTuple):
    """The operations of a connected asyncio client. Each takes a key. None means that no benchmark needs it."""

    #: Writes `VALUE`.
    put: Callable[[str], Awaitable[object]]
    #: A linearizable read.
    get: Callable[[str], Awaitable[object]] | None = None
    lock: Callable[[str], contextlib.AbstractAsyncContextManager[object]] | None = None
    #: Returns the changes of an existing key from now on.
    watch: Callable[[str], Awaitable[AsyncIterator[object]]] | None = None
    #: Takes several keys, and writes `VALUE` to all of them in one call.
    update: Callable[[Sequence[str]], Awaitable[object]] | None = None
    #: Like `put`, but runs the blocking API in a thread.
    blocking_put: Callable[[str], Awaitable[object]] | None = None


#: Opens a new connection.
Connect = Callable[[], contextlib.AbstractAsyncContextManager[Calls]]
#: Opens a new connection of a blocking client, and yields its ``put(key)``. It is picklable.
BlockingConnect = Callable[[], contextlib.AbstractContextManager[Callable[[str], object]]]
#: Takes a `Connect` and further arguments, and returns what it has measured.
Workload = Callable[..., Awaitable[Any]]


class BenchmarkCluster(abc.ABC):
    """Servers on the loopback interface. Each call of `running` starts new ones, without data.

    Attributes:
        name: The name of the system in reports.
        module: The module of its Python client.
        size: The number of servers.
        directory: The directory for data, configuration and logs, while running.
        ports: The client port of each server, while running.
        servers: The process of each server, while running.
    """

    name: str
    module: str
    size = 3
    directory: Path
    ports: list[int]
    servers: Sequence[Process]

    def __getstate__(self) -> dict[str, object]:
        """Leave the processes behind, so that a worker can receive a running cluster and connect to it."""
        return {name: value for name, value in vars(self).items() if name != "servers"}

    @abc.abstractmethod
    def create_servers(self) -> Sequence[Process]:
        """Write the configuration, and return the server processes without starting them."""

    @abc.abstractmethod
    def find_leader(self) -> int | None:
        """Return the index of the leader in `servers`, or None if there is none."""

    def missing_dependency(self) -> str | None:
        """Describe what must be installed before this system can run, if anything."""
        return None

    def version(self) -> str:
        """Return the version of the system and, if that is separate, of its client. Call it while running."""
        raise NotImplementedError

    def client(self, server: int) -> contextlib.AbstractAsyncContextManager[Calls]:
        """Connect the system's asyncio client, preferably to the server with this index."""
        raise NotImplementedError

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        """Run a workload against a server, and return its result. An embedded system runs it inside that server."""
        return asyncio.run(workload(partial(self.client, server), *arguments))

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Self]:
        """Start the servers in a temporary directory under ``base``, and wait for a leader."""
        with releasing_ports(), tempfile.TemporaryDirectory(dir=base) as directory, contextlib.ExitStack() as stack:
            self.directory, self.ports = Path(directory), free_ports(self.size)
            self.servers = [stack.enter_context(server) for server in self.create_servers()]
            self.leader()
            yield self

    def leader(self) -> int:
        """Wait until one of `servers` is the leader, and return its index."""

        def found() -> list[int]:
            index = self.find_leader()
            return [index] if index is not None and self.servers[index].running else []

        return int(wait_until(found, f"a leader of {self.name}", self.servers, 0.05)[0])

    def roles(self) -> dict[str, Process]:
        """Return the servers by labels such as "leader 2" and "follower 1"."""
        leader = self.leader()
        return {f"{'leader' if i == leader else 'follower'} {i + 1}": server for i, server in enumerate(self.servers)}

    def log(self, server: int) -> Path:
        """Return the file for the output of a server."""
        return self.directory / f"{server + 1}.out"


async def serve_workloads(connection: Connection, calls: Calls) -> None:
    """Run each ``(workload, *arguments)`` that arrives, and respond with its result: the other end of a `drive`."""
    while True:
        workload, *arguments = await asyncio.to_thread(connection.recv)
        connection.send(await workload(lambda: contextlib.nullcontext(calls), *arguments))


def require_for_docs(systems: Iterable[type[BenchmarkCluster]]) -> None:
    """Raise BenchError if a system is not installed, because a published table would lose its figures."""
    for system in systems:
        if missing := system().missing_dependency():
            raise BenchError(f"--docs needs {system.name}, but {missing}")
