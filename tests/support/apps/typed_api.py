"""Typed usage of the public API. It is never run; test_typing.py checks it with mypy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, assert_type

import zmqraft.asyncio
from zmqraft import Change, Client, KeyValue, Lease, Lock, Peer, Replicated, RequestTimeoutError, Table
from zmqraft.api import LogBase, PeerHandle, PersistenceBase, StateMachineBase
from zmqraft.client import (
    ClusterInfo,
    LogInfo,
    SnapshotChunk,
    ZmqRaftClient,
    ZmqRaftPeerClient,
    ZmqRaftPeerSub,
    ZmqRaftProducer,
    ZmqRaftSubscriber,
)
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import NotLeaderError, ProducerError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, new_request_id
from zmqraft.server import BroadcastStateMachine, DataSettings, FileLog, PeerAddress, Settings, ZmqRaft, build_peer
from zmqraft.storage import MemoryPersistence


class Machine(StateMachineBase):
    peer: PeerHandle

    def start(self, peer: PeerHandle) -> None:
        self.peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            assert_type(entry, LogEntry)
            assert_type(entry.type, EntryType)
            assert_type(entry.data, bytes)

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.peer.send(route, [b"answer"])


def make_log(settings: Settings) -> LogBase:
    return FileLog.open(settings.data.log_path, settings.data.snapshot_path)


def make_persistence(settings: Settings) -> PersistenceBase:
    return MemoryPersistence()


def serve(settings: Settings) -> None:
    with build_peer(settings, log=make_log, persistence=make_persistence, state_machine=lambda _: Machine()) as peer:
        assert_type(peer, ZmqRaft)
        assert_type(peer.state, str)
        assert_type(peer.leader_id, str | None)
        assert_type(peer.error, BaseException | None)
        peer.on("state", lambda role, term: print(role, term))
        assert_type(peer.wait_closed(1.0), bool)


def settings() -> Settings:
    own = PeerAddress("1", "tcp://127.0.0.1:8047", pub="tcp://127.0.0.1:8048")
    return Settings(id="1", peers=(own,), data=DataSettings(Path("data")), secret=b"secret")


def broadcast() -> StateMachineBase:
    return BroadcastStateMachine("tcp://127.0.0.1:8048", heartbeat_interval=0.5)


def update(client: ZmqRaftClient | ZmqRaftPeerClient) -> None:
    assert_type(client.request_update(None, b"data", timeout=1.0), int)
    assert_type(client.submit_update(b"data"), Future[int])
    assert_type(client.request_config(), ClusterInfo)
    assert_type(client.request_log_info(), LogInfo)
    with client.request_entries(previous_index=0, count=10) as entries:
        for entry in entries:
            assert_type(entry, LogEntry)


def produce() -> None:
    try:
        with ZmqRaftProducer.from_config("cluster.yaml") as producer:
            assert_type(producer, ZmqRaftProducer)
            producer.send(b"data", request_id=new_request_id(), timeout=1.0)
            assert_type(producer.flush(), int)
    except ProducerError as error:
        assert_type(error.unconfirmed[0], tuple[bytes | None, bytes])


def read() -> Iterator[bytes]:
    with ZmqRaftSubscriber("127.0.0.1", secret="secret", last_index=0) as subscriber:
        for entry in subscriber:
            assert_type(entry, LogEntry)
            yield entry.data
    assert_type(ZmqRaftSubscriber.from_env().get(), LogEntry)
    with ZmqRaftSubscriber("127.0.0.1", last_index="oldest", snapshots=True) as with_snapshots:
        assert_type(with_snapshots.get(), LogEntry | SnapshotChunk)
        assert_type(next(with_snapshots.request_entries(snapshots=True)), LogEntry | SnapshotChunk)


def lead(client: ZmqRaftPeerClient) -> str | None:
    try:
        client.request_update(None, b"data")
    except NotLeaderError as error:
        return error.leader_id
    except RequestTimeoutError:
        return None
    return client.request_config().leader_id


def encode(configuration: ClusterConfiguration) -> list[bytes]:
    assert_type(configuration.urls, dict[str, str])
    assert_type(new_request_id(), bytes)
    return Protocols.REQUEST_CONFIG.encode_request(b"^", b"secret")


class AsyncMachine(zmqraft.asyncio.StateMachineBase):
    async def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes]:
        return [entry.data for entry in entries]


def results(peer: ZmqRaft) -> int:
    assert_type(peer.wait_applied(5), int)
    assert_type(peer.read_index(timeout=1.0), int)
    return int(peer.apply(b"data") or b"0")


async def in_asyncio(settings: Settings) -> None:
    async with zmqraft.asyncio.build_peer(settings, state_machine=lambda _: AsyncMachine()) as peer:
        assert_type(peer, zmqraft.asyncio.ZmqRaft)
        assert_type(await peer.wait_applied(5), int)
    async with zmqraft.asyncio.ZmqRaftClient("127.0.0.1", secret="secret") as client:
        assert_type(await client.request_update(None, b"data"), int)
        assert_type(await (await client.submit_update(b"data")), int)
        assert_type(await client.read_index(), int)
        assert_type(await client.request_log_info(), LogInfo)
        async with client.request_entries(linearizable=True) as entries:
            async for entry in entries:
                assert_type(entry, LogEntry)
    async with zmqraft.asyncio.ZmqRaftProducer("127.0.0.1") as producer:
        await producer.send(b"data")
        assert_type(await producer.flush(), int)
    async with zmqraft.asyncio.ZmqRaftSubscriber("127.0.0.1") as subscriber:
        async for entry in subscriber:
            assert_type(entry, LogEntry)


def use_objects(peer: Peer, store: KeyValue) -> None:
    with Client(["127.0.0.1"], secret="secret") as client:
        assert_type(client.apply(KeyValue.put, "key", "value", revision=0), int)
        assert_type(client.query(KeyValue.items), dict[str, Any])
        for change in KeyValue.watch(client, "prefix"):
            assert_type(change, Change[str, Any])
    with peer.lock("name", timeout=0) as lock, peer.lease(ttl=10) as lease:
        assert_type(lock, Lock)
        assert_type(lease, Lease)
        peer.apply(store.put, "token", lock.token, lease=lease.id)
    for change in store.watch(peer, "prefix"):
        assert_type(change, Change[str, Any])


async def use_objects_in_asyncio(peer: zmqraft.asyncio.Peer, store: KeyValue) -> None:
    async with zmqraft.asyncio.Client({"a": "127.0.0.1"}, secret="secret") as client:
        assert_type(await client.query(KeyValue.items, "prefix"), dict[str, Any])
    async with peer.lock("name") as lock:
        assert_type(lock, zmqraft.asyncio.Lock)
    assert_type(await peer.run_on_one("name", peer.refresh), None)
    async for change in store.watch(peer):
        assert_type(change, Change[str, Any])


def use_jobs(peer: Peer, client: Client) -> None:
    untyped, jobs = zmqraft.JobQueue(), zmqraft.JobQueue[str]()
    assert_type(peer.apply(untyped.put, 1), int)
    assert_type(client.apply(zmqraft.JobQueue[str].put, "text", delay=1), int)
    assert_type(peer.options(wait=1).apply(jobs.take, 1), zmqraft.Job[str])
    peer.apply(jobs.put, 1)  # type: ignore[arg-type]
    assert_type(next(iter(jobs.consume(peer))), zmqraft.Delivery[str])
    for job in zmqraft.JobQueue[str].consume(client):
        with job:
            assert_type(job.payload, str)


class Office(Replicated):
    def __init__(self) -> None:
        self.seats: Table[str, int] = Table()
        self.visits = KeyValue()


def coordinate(peer: Peer, office: Office) -> None:
    peer.start(timeout=30)
    assert_type(next(peer.watch(office.seats, prefix="A")), Change[str, int])
    assert_type(next(peer.changes(office, timeout=1)), int)
    assert_type(peer.apply(office.visits.incr, "ada", ttl=60), int)
    assert_type(peer.apply(office.visits.touch, "ada", None), bool)
    assert_type(office.visits.ttl("ada"), float | None)
    lock = peer.lock("name")
    assert_type(lock.acquire(timeout=5), bool)
    lock.release()


async def coordinate_in_asyncio(peer: zmqraft.asyncio.Peer, office: Office) -> None:
    await peer.start(timeout=30)
    assert_type(await anext(peer.watch(office.seats)), Change[str, int])
    assert_type(await anext(peer.changes(office, timeout=1)), int)
    lock = peer.lock("name")
    assert_type(await lock.acquire(timeout=5), bool)
    await lock.release()


def listen(url: str) -> None:
    with ZmqRaftPeerSub(url, secret="secret") as subscriber:
        print(subscriber.get(1.0))
