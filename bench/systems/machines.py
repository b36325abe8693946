"""A key-value store on the log layer, which does the work of `KeyValue` as a state machine with results."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import AsyncIterator
from multiprocessing.connection import Connection
from typing import Any

from bench.harness.cluster import VALUE, Calls, Workload, serve_workloads
from bench.harness.loadgen import SECRET
from bench.systems.zmqraft import Embedded, Member
from zmqraft import ZmqRaft
from zmqraft import asyncio as aio
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.constants import CALL_TIMEOUT
from zmqraft.protocol import LogEntry


class Dictionary(StateMachineBase):
    """An update is ``key=value``, and returns the previous value. A query is a key."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def apply(self, entry: LogEntry) -> bytes | None:
        key, _, value = entry.data.partition(b"=")
        previous = self.values.get(key)
        self.values[key] = value
        return previous

    def query(self, data: bytes) -> bytes | None:
        return self.values.get(data)

    def snapshot(self) -> bytes:
        return pickle.dumps(self.values)

    def restore(self, snapshot: SnapshotBase) -> None:
        self.values = pickle.loads(b"".join(snapshot.chunks()))


class AsyncDictionary(aio.StateMachineBase):
    """`Dictionary` in the event loop."""

    def __init__(self) -> None:
        self._dictionary = Dictionary()

    async def apply(self, entry: LogEntry) -> bytes | None:
        return self._dictionary.apply(entry)

    async def query(self, data: bytes) -> bytes | None:
        return self._dictionary.query(data)

    async def snapshot(self) -> bytes:
        return self._dictionary.snapshot()

    async def restore(self, snapshot: SnapshotBase) -> None:
        self._dictionary.restore(snapshot)


def calls_of(caller: aio.ZmqRaft | aio.ZmqRaftClient, timeout: float | None = None) -> Calls:
    """Return the operations of a `Dictionary`, through a peer or a client. A client has its own default timeout."""
    return Calls(
        lambda key: caller.apply(f"{key}={VALUE}".encode(), timeout=timeout),
        lambda key: caller.query(key.encode(), timeout=timeout),
    )


def machine_peer(member: Member, machine: Dictionary | AsyncDictionary) -> aio.ZmqRaft:
    """Return the peer of a member, with the default settings."""
    return aio.ZmqRaft(member.id, member.peers, machine, data_dir=member.data_dir, secret=SECRET, keys=member.keys)


def blocking_peer(member: Member, machine: Dictionary) -> ZmqRaft:
    """Like `machine_peer`, for threads."""
    return ZmqRaft(member.id, member.peers, machine, data_dir=member.data_dir, secret=SECRET, keys=member.keys)


class MachineServer(Embedded):
    """Peers with a `Dictionary`, for an asyncio client."""

    name = "state machine"

    def __init__(self, kind: type[Dictionary] = Dictionary) -> None:
        super().__init__(_run_peer, kind)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async with aio.ZmqRaftClient(self.urls, secret=SECRET, timeout=60) as client:
            yield calls_of(client)


class EmbeddedMachine(Embedded):
    """Peers with an `AsyncDictionary`, which run the workloads themselves."""

    name = "state machine"

    def __init__(self) -> None:
        super().__init__(_run_peer, AsyncDictionary)

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        return self.servers[server].request((workload, *arguments))


async def _run_peer(connection: Connection, member: Member, kind: type[Dictionary | AsyncDictionary]) -> None:
    async with machine_peer(member, kind()) as peer:
        await serve_workloads(connection, calls_of(peer, CALL_TIMEOUT))
