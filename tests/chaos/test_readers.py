"""A finite read has every update that was acknowledged before it began, under kills, pauses and cluster restarts.

No history is lost here, so any error fails the test. ZMQRAFT_READER_ROUNDS sets how often each fault occurs.

To check finite reads through 20 rounds of kills, pauses and cluster restarts::

    ZMQRAFT_READER_ROUNDS=20 pytest tests/chaos/test_readers.py -s
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from support.clusters.both_clients import Clients
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.process import ZMQRAFT, Process
from zmqraft.protocol.schema import Protocols

ROUND_COUNT = int(os.environ.get("ZMQRAFT_READER_ROUNDS", "1"))
_KINDS = (Clients("blocking"), Clients("asyncio"))
_OPTIONS: dict[str, Any] = {"secret": SECRET, "timeout": WAIT_TIMEOUT_S}


class Position(NamedTuple):
    last_index: int
    last_term: int | None


_START = Position(0, None)
#: Returns the position of each entry after a position.
Reader = Callable[[Position], Awaitable[list[Position]]]


@dataclass
class Read:
    reader: Reader
    start: Position
    acknowledged_index: int
    positions: list[Position]


class ReaderCluster(ProcessCluster):
    """Three peers, and each way to read their log. A fault is a context manager, and lasts as long as its block."""

    def __init__(self, directory: Path, *, has_pub: bool) -> None:
        super().__init__(directory, 3, electionTimeoutMin=500, electionTimeoutMax=800)
        if not has_pub:
            self.pubs.clear()
            for peer_id in self.ids:
                self.configure(peer_id)
        self.writer = self.client()

    def is_admitted(self, peer_id: str) -> bool:
        with self.peer_client(peer_id) as client:
            (status,) = client.request(Protocols.PEER_STATUS)
        return status["admission"] is None

    def leader_id(self) -> str:
        return str(self.writer.request_log_info().leader_id)

    async def subscribe(self, clients: Clients, start: Position) -> list[Position]:
        async with clients.ZmqRaftSubscriber(self.endpoints, follow=False, **start._asdict(), **_OPTIONS) as entries:
            return await _positions(entries)

    async def request_entries(self, clients: Clients, start: Position) -> list[Position]:
        async with clients.ZmqRaftClient(self.endpoints, **_OPTIONS) as client:
            return await _positions(client.request_entries(start.last_index))

    async def log_read(self, start: Position) -> list[Position]:
        options = ["--all", "--json", f"--timeout={WAIT_TIMEOUT_S}"]
        if start != _START:
            options.append(f"--from={start.last_index + 1}")
        if start.last_term is not None:
            options.append(f"--last-term={start.last_term}")
        with Process(*ZMQRAFT, "log", "read", "-c", self.config, *options) as process:
            assert await asyncio.to_thread(process.finish) == 0, process
        return [Position(record["index"], record["term"]) for record in map(json.loads, process.output)]

    # --- faults -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def killed_leader(self) -> Iterator[None]:
        leader_id = self.leader_id()
        self.kill(leader_id)
        yield
        self.start(leader_id)

    @contextlib.contextmanager
    def paused_leader(self) -> Iterator[None]:
        leader = self.running[self.leader_id()]
        leader.send_signal(signal.SIGSTOP)
        yield
        leader.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def restarting_cluster(self) -> Iterator[None]:
        """Kill all peers, so that the next leader does not know what is committed."""
        for peer_id in self.ids:
            self.kill(peer_id)
        self.begin()
        yield
        for process in self.running.values():
            process.wait_ready()


async def _positions(entries: AsyncIterator[Any]) -> list[Position]:
    return [Position(entry.index, entry.term) async for entry in entries]


@pytest.fixture(params=[True, False], ids=["pub", "no pub"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ReaderCluster]:
    with ReaderCluster(tmp_path, has_pub=request.param) as cluster:
        cluster.start()
        wait_for(lambda: all(map(cluster.is_admitted, cluster.ids)), "the admission")
        yield cluster


class Workload:
    """Writes and reads, and records the reads."""

    def __init__(self, cluster: ReaderCluster) -> None:
        self.reads: list[Read] = []
        self._cluster = cluster
        self._random = Random(0)
        self._acknowledged_index = 0
        self._newest = _START

    def write(self) -> None:
        updates = [self._cluster.writer.submit_update(b"update") for _ in range(self._random.randint(1, 50))]
        self._acknowledged_index = max(update.result() for update in updates)

    async def read(self, *, with_command: bool, with_writes: bool) -> None:
        """Read in all ways at once: from the start, after the newest entry read, and after the newest update."""
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
        cluster = self._cluster
        starts = (_START, self._newest, Position(self._acknowledged_index, None))
        ways = itertools.product((cluster.subscribe, cluster.request_entries), _KINDS, starts)
        calls = [self._read(partial(method, clients), start) for method, clients, start in ways]
        if with_command:
            calls += [self._read(cluster.log_read, start) for start in (_START, self._newest)]
        reading = asyncio.gather(*calls)
        while with_writes and not reading.done():
            await asyncio.to_thread(self.write)
            await asyncio.wait([reading], timeout=0.2)
        await reading

    async def _read(self, reader: Reader, start: Position) -> None:
        acknowledged_index = self._acknowledged_index
        positions = await reader(start)
        self.reads.append(Read(reader, start, acknowledged_index, positions))
        self._newest = max([self._newest, *positions])


@pytest.mark.timeout(120 * (ROUND_COUNT + 1))
def test_finite_read_has_every_acknowledged_update(cluster: ReaderCluster) -> None:
    workload = Workload(cluster)
    faults = (cluster.killed_leader, cluster.paused_leader, cluster.restarting_cluster)
    for number, fault in enumerate(faults * ROUND_COUNT):
        workload.write()
        with fault():
            asyncio.run(workload.read(with_command=True, with_writes=number % 2 == 1))
        # The former leader is back, with an old log.
        asyncio.run(workload.read(with_command=False, with_writes=True))
    cluster.wait_applied(cluster.writer.read_index())
    cluster.stop()
    log = [Position(entry.index, entry.term) for entry in cluster.entries("1")]
    for read in workload.reads:
        end = read.start.last_index + len(read.positions)
        assert end >= read.acknowledged_index, (read.reader, read.start)
        assert read.positions == log[read.start.last_index : end], (read.reader, read.start)
    print(f"{len(workload.reads):,} reads of up to {len(log):,} entries")


def test_ordinary_failover_logs_no_warning(cluster: ReaderCluster, caplog: pytest.LogCaptureFixture) -> None:
    async def use(client: Any, producer: Any, subscriber: Any) -> None:
        await producer.send(b"update")
        indexes = await asyncio.gather(client.request_update(b"update"), producer.flush())
        while subscriber.last_index < max(indexes):
            await subscriber.get(WAIT_TIMEOUT_S)

    async def scenario() -> None:
        async with contextlib.AsyncExitStack() as stack:
            groups = []
            for clients in _KINDS:
                classes = (clients.ZmqRaftClient, clients.ZmqRaftProducer, clients.ZmqRaftSubscriber)
                groups.append([await stack.enter_async_context(cls(cluster.endpoints, **_OPTIONS)) for cls in classes])
            await asyncio.gather(*itertools.starmap(use, groups))
            cluster.kill(cluster.leader_id())
            await asyncio.gather(*itertools.starmap(use, groups))

    with caplog.at_level(logging.WARNING, "zmqraft"):
        asyncio.run(scenario())
    assert caplog.messages == []
