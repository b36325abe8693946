"""A generator in ``snapshot()`` pauses its state machine no longer than the writing of that snapshot takes."""

from __future__ import annotations

import array
import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import WAIT_TIMEOUT_S, cluster_settings, free_url, wait_for
from zmqraft import LogEntry, StateMachineBase
from zmqraft.api import SnapshotBase
from zmqraft.asyncio import StateMachineBase as AsyncStateMachineBase
from zmqraft.asyncio.peer import LoopMachine
from zmqraft.config.settings import CompactSettings, PeerAddress, Settings
from zmqraft.server.builder import build_peer
from zmqraft.server.host.compaction import ChunkStream
from zmqraft.server.runtime.peer import ZmqRaft


def read_async(chunks: Callable[[], AsyncIterator[bytes | bytearray | None]]) -> tuple[bytes, bool]:
    """Return the data of an async generator, and whether it pauses the state machine."""

    async def scenario() -> tuple[bytes, bool]:
        machine = AsyncStateMachineBase()
        machine.snapshot = chunks  # type: ignore[method-assign, assignment]
        stream: ChunkStream = await asyncio.to_thread(LoopMachine(machine, asyncio.get_running_loop()).snapshot)
        return await asyncio.to_thread(stream.read), stream.is_live

    return asyncio.run(scenario())


@pytest.mark.parametrize("first", [b"", None])
def test_small_async_chunks_share_a_trip_to_the_event_loop(first: bytes | None) -> None:
    rows = [b"%d\n" % number for number in range(30_000)]
    tasks = set()

    async def chunks() -> AsyncIterator[bytearray | bytes | None]:
        yield first
        buffer = bytearray()
        for row in rows:
            tasks.add(asyncio.current_task())
            buffer[:] = row
            yield buffer

    assert read_async(chunks) == (b"".join(rows), first is not None)
    assert 1 < len(tasks) < len(rows) / 10


def test_async_generator_may_reuse_any_buffer() -> None:
    async def chunks() -> AsyncIterator[Any]:
        buffer = array.array("B", [0])
        for buffer[0] in range(5):
            yield buffer

    assert read_async(chunks) == (bytes(range(5)), True)


def test_event_loop_runs_between_empty_async_chunks() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b""
        turn = asyncio.Event()
        asyncio.get_running_loop().call_soon(turn.set)
        while not turn.is_set():
            yield b""
        yield b"end"

    assert read_async(chunks) == (b"end", True)


class Streaming(StateMachineBase):
    def __init__(self) -> None:
        self.count = 0

    def apply(self, entry: LogEntry) -> None:
        self.count += 1

    def snapshot(self) -> Iterator[bytes]:
        yield b""
        yield b"%d" % self.count

    def restore(self, snapshot: SnapshotBase) -> None:
        self.count = int(b"".join(snapshot.chunks()))


def member_and_replica(directory: Path, compact: CompactSettings) -> tuple[Settings, Settings]:
    member, replica = (
        dataclasses.replace(each, peers=each.peers[:1], spares=each.peers[1:])
        for each in cluster_settings(directory, 2)
    )
    return member, compacting(replica, compact)


def compacting(settings: Settings, compact: CompactSettings) -> Settings:
    return dataclasses.replace(settings, data=dataclasses.replace(settings.data, compact=compact))


def streaming_peer(settings: Settings, machine: Streaming | None = None) -> ZmqRaft:
    return build_peer(settings, state_machine=lambda _: machine or Streaming())


def write(leader: ZmqRaft, replica: ZmqRaft, count: int) -> None:
    for future in [leader.submit(bytes(1000)) for _ in range(count)]:
        future.result(WAIT_TIMEOUT_S)
    replica.read_index(timeout=WAIT_TIMEOUT_S)


def waiting_members(peer: ZmqRaft) -> object:
    policy = peer._host.compactor.policy
    wait_for(lambda: policy.waiting, "the snapshot")
    assert policy.waiting is not None
    return policy.waiting.context_without_ids.peers


def test_replica_rewrites_its_waiting_snapshot_while_the_cluster_is_down(tmp_path: Path) -> None:
    member, settings = member_and_replica(tmp_path, CompactSettings(after_entries=100))
    with streaming_peer(member) as leader, streaming_peer(settings) as replica:
        write(leader, replica, 100)
        before = waiting_members(replica)
        write(leader, replica, 10)
    # Until it has caught up, a replica takes the members from its file, which is no source for a snapshot.
    edited = dataclasses.replace(settings, peers=(*settings.peers, PeerAddress("3", free_url())))
    replica = streaming_peer(edited, machine := Streaming())
    try:
        replica.start()
        wait_for(lambda: machine.count == 110, "the replay")
        assert (waiting_members(replica), replica._host.compactor.policy.capture_index) == (before, 0)
    finally:
        replica.close()


class AsyncStreaming(AsyncStateMachineBase):
    def __init__(self) -> None:
        self.count = 0

    async def apply(self, entry: LogEntry) -> None:
        self.count += 1

    async def snapshot(self) -> AsyncIterator[bytes]:
        yield b""
        yield b"%d" % self.count

    async def restore(self, snapshot: SnapshotBase) -> None:
        self.count = int(b"".join(snapshot.chunks()))


@pytest.mark.parametrize("is_async", [False, True])
def test_replica_keeps_a_replayed_state_until_it_knows_the_members(tmp_path: Path, is_async: bool) -> None:
    member, settings = member_and_replica(tmp_path, CompactSettings())
    with streaming_peer(member) as leader, streaming_peer(settings) as replica:
        write(leader, replica, 100)
    settings = compacting(settings, CompactSettings(after_bytes=10_000, keep_bytes=10_000))
    machine = AsyncStreaming() if is_async else Streaming()

    def replay(replica: ZmqRaft) -> None:
        wait_for(lambda: machine.count == 100, "the replay")
        log = replica.engine.log
        assert (log.snapshot.index, replica._host.compactor.policy.waiting) == (0, None)
        with streaming_peer(member):
            wait_for(lambda: log.snapshot.index, "the compaction without further writes")
            assert int(b"".join(log.snapshot.chunks())) == log.snapshot.index - 1 < 100

    def run(loop: asyncio.AbstractEventLoop) -> None:
        hosted = LoopMachine(machine, loop) if is_async else machine
        with contextlib.closing(build_peer(settings, state_machine=lambda _: hosted)) as replica:
            replica.start()
            replay(replica)

    async def scenario() -> None:
        await asyncio.to_thread(run, asyncio.get_running_loop())

    asyncio.run(scenario())
