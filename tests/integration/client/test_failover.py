"""The blocking and asyncio clients against peer processes that are killed and paused."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from support.both_clients import Clients
from support.command import WAIT_TIMEOUT_S
from support.process_cluster import SECRET, ProcessCluster
from zmqraft.protocol import new_request_id

IN_FLIGHT = 100
END = b"end"
SUBSCRIBERS = 10


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("cluster"), 3) as running:
        running.start()
        yield running


async def write(client: Any, name: bytes, written: dict[bytes, int], fault_over: asyncio.Event) -> None:
    """Write batches of updates until the fault is over, and then one more batch."""
    for number in itertools.count():
        last = fault_over.is_set()
        batch = [b"%s %d" % (name, number * IN_FLIGHT + position) for position in range(IN_FLIGHT)]
        futures = [await client.submit_update(data, request_id=new_request_id()) for data in batch]
        for data, future in zip(batch, futures, strict=True):
            written[data] = await future
        if last:
            return


async def follow(subscriber: Any) -> list[bytes]:
    """Return the payloads of all state entries before END, in log order."""
    received: list[bytes] = []
    previous = subscriber.last_index
    while not received or received[-1] != END:
        entry = await subscriber.get(WAIT_TIMEOUT_S)
        assert entry.index == previous + 1
        previous = entry.index
        received += [entry.data] * entry.is_state
    return received[:-1]


async def leader_id(client: Any) -> str:
    info = await client.request_config()
    assert info.leader_id is not None
    return str(info.leader_id)


async def kill_and_restart(client: Any, cluster: ProcessCluster) -> None:
    killed = await leader_id(client)
    await asyncio.to_thread(cluster.kill, killed)
    await client.request_config()
    await asyncio.to_thread(cluster.start, killed)


async def pause_and_resume(client: Any, cluster: ProcessCluster) -> None:
    """Pause the leader until another one is elected, then resume it as a stale leader."""
    paused = await leader_id(client)
    cluster.running[paused].send_signal(signal.SIGSTOP)
    try:
        while await leader_id(client) == paused:
            await asyncio.sleep(0.01)
    finally:
        cluster.running[paused].send_signal(signal.SIGCONT)


@pytest.mark.parametrize("inject_fault", [kill_and_restart, pause_and_resume])
def test_updates_are_delivered_exactly_once_across_failover(
    clients: Clients, cluster: ProcessCluster, inject_fault: Any
) -> None:
    """Two clients write and several subscribers read while the leader fails."""
    urls = cluster.endpoints

    async def scenario() -> None:
        written: dict[bytes, int] = {}
        fault_over = asyncio.Event()
        async with (
            clients.ZmqRaftClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
            clients.ZmqRaftClient(urls[::-1], secret=SECRET, timeout=WAIT_TIMEOUT_S) as other,
            contextlib.AsyncExitStack() as stack,
        ):
            before = await client.request_update(None, b"before")
            subscribers = [
                await stack.enter_async_context(clients.ZmqRaftSubscriber(urls, secret=SECRET, last_index=before))
                for _ in range(SUBSCRIBERS)
            ]
            following = asyncio.gather(*map(follow, subscribers))
            writing = asyncio.gather(
                *(write(each, name, written, fault_over) for each, name in ((client, b"a"), (other, b"b")))
            )
            while any(subscriber.last_index == before for subscriber in subscribers):
                await asyncio.sleep(0.01)
            await inject_fault(other, cluster)
            fault_over.set()
            await writing
            await client.request_update(None, END)
            received = await following
            for each in (client, *subscribers):
                searches = each.counters.searches + each.counters.leaders
                assert searches > 1, "the client did not notice the failover"
            async with client.request_entries(before) as entries:
                log = {entry.index: entry.data async for entry in entries if entry.is_state and entry.data != END}
        assert {index: data for data, index in written.items()} == log
        assert received == [list(log.values())] * SUBSCRIBERS

    clients.run(scenario())
