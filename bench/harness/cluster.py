"""The base class of all systems under test."""

from __future__ import annotations

import abc
import contextlib
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Self

from bench.harness.processes import Process, wait_until
from support.command import free_ports

HOST = "127.0.0.1"
#: The value of every `Put`.
VALUE = "a" * 128

#: Writes `VALUE` once.
Put = Callable[[], Awaitable[object]]


class Cluster(abc.ABC):
    """Servers on the loopback interface. Each call of `running` starts new ones, without data.

    Attributes:
        name: The name of the system in reports.
        size: The number of servers.
        directory: The directory for data, configuration and logs, while running.
        ports: The client port of each server, while running.
        servers: The process of each server, while running.
    """

    name: str
    size = 3
    directory: Path
    ports: list[int]
    servers: Sequence[Process]

    @abc.abstractmethod
    def create_servers(self) -> Sequence[Process]:
        """Write the configuration, and return the server processes without starting them."""

    @abc.abstractmethod
    def find_leader(self) -> int | None:
        """Return the index of the leader in `servers`, or None if there is none."""

    def missing_dependency(self) -> str | None:
        """Describe what must be installed before this system can run, if anything."""
        return None

    def client(self, server: int) -> contextlib.AbstractAsyncContextManager[Put]:
        """Connect the system's Python client, preferably to the server with this index."""
        raise NotImplementedError

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Self]:
        """Start the servers in a temporary directory under ``base``, and wait for a leader."""
        with tempfile.TemporaryDirectory(dir=base) as directory, contextlib.ExitStack() as stack:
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
