"""A leader that drops requests at a limit says so in its log, and ``zmqraft doctor`` reports it while it lasts."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from support.clusters.embedded import SECRET, EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import JobQueue, KeyValue, Replicated, command, query
from zmqraft.asyncio import Client
from zmqraft.cli.options import ClusterAddress
from zmqraft.server.monitor import checks

RELEASED = threading.Event()


class Gate(Replicated):
    @command
    def write(self) -> None:
        RELEASED.wait(WAIT_TIMEOUT_S)

    @query
    def read(self) -> None:
        RELEASED.wait(WAIT_TIMEOUT_S)


async def watch(client: Client) -> None:
    async for _ in KeyValue.watch(client):
        pass


async def wait(client: Client) -> None:
    await anext(aiter(JobQueue.consume(client)))


async def read(client: Client) -> None:
    await client.query(Gate.read)


async def write(client: Client) -> None:
    await client.apply(Gate.write)


@pytest.mark.parametrize(
    ("call", "limit", "requests"),
    [
        (watch, "replicated.leader.reads.PENDING_COUNT_MAX", "watches and other reads of objects"),
        (wait, "replicated.leader.reads.PENDING_COUNT_MAX", "calls that wait for a queue"),
        (read, "replicated.leader.leadership.PENDING_COUNT_MAX", "queries"),
        (write, "replicated.leader.leadership.PENDING_COUNT_MAX", "commands"),
        (watch, "server.transport.read_scheduler._COUNT_MAX", "reads that wait for their turn"),
    ],
)
def test_dropped_requests_are_reported(
    call: Callable[[Client], Awaitable[None]],
    limit: str,
    requests: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    is_scheduled = "read_scheduler" in limit
    # The scheduler serves its reads too quickly for a backlog.
    count_max = 0 if is_scheduled else 1
    monkeypatch.setattr(f"zmqraft.{limit}", count_max)
    RELEASED.clear()
    problem = f"too many {requests} are pending: the limit is {count_max}, or "
    with EmbeddedCluster(tmp_path, "a", has_keys=is_scheduled) as cluster:
        cluster.start(lambda: [KeyValue(), JobQueue(), Gate()])
        raft = cluster.raft("a")

        def diagnosis() -> list[str]:
            keys = None if cluster.keys is None else str(cluster.keys / "writer")
            probe = ClusterAddress((*cluster.urls.values(),), SECRET.encode(), WAIT_TIMEOUT_S, keys).probe()
            return [each.message for each in checks.run_checks(probe) if each.kind == "overloaded"]

        def has_dropped_twice() -> bool:
            dropped = raft.status()["dropped"]
            return sum(count for reason, count in dropped.items() if reason.startswith("too many")) >= 2

        async def use() -> None:
            async with Client(cluster.urls, **cluster.options()) as client:
                await call(client)

        async def overload() -> None:
            tasks = [asyncio.create_task(use()) for _ in range(3)]
            try:
                await asyncio.to_thread(wait_for, has_dropped_twice, "two drops")
            finally:
                RELEASED.set()
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

        assert diagnosis() == []
        asyncio.run(overload())
        (message,) = diagnosis()
        assert message.startswith(f"a drops requests, because {problem}")
        monkeypatch.setattr(checks, "_OVERLOAD_WINDOW_S", 0.1)
        wait_for(lambda: not diagnosis(), "the end of the finding")
    assert caplog.text.count(f"a: dropping requests, because {problem}") == 1
