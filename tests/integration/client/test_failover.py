"""The blocking and the asyncio client while the peers, which are processes, are killed and paused."""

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


async def write(client: Any, name: bytes, written: dict[bytes, int], disturbed: asyncio.Event) -> None:
    """Make updates, many at a time and each with its own id, until the disturbance is over, and then a last batch."""
    for number in itertools.count():
        last = disturbed.is_set()
        batch = [b"%s %d" % (name, number * IN_FLIGHT + position) for position in range(IN_FLIGHT)]
        futures = [await client.submit_update(data, request_id=new_request_id()) for data in batch]
        for data, future in zip(batch, futures, strict=True):
            written[data] = await future
        if last:
            return


async def follow(subscriber: Any) -> list[bytes]:
    """Return the data of the entries that clients wrote, in the order of the log, up to the last one."""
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
    """Pause the leader until there is another one, then let it continue while it still believes that it leads."""
    paused = await leader_id(client)
    cluster.running[paused].send_signal(signal.SIGSTOP)
    try:
        while await leader_id(client) == paused:
            await asyncio.sleep(0.01)
    finally:
        cluster.running[paused].send_signal(signal.SIGCONT)


@pytest.mark.parametrize("disturb", [kill_and_restart, pause_and_resume])
def test_no_update_is_lost_or_doubled_and_subscribers_see_them_all(
    clients: Clients, cluster: ProcessCluster, disturb: Any
) -> None:
    """Two clients write and others follow while the leader is lost."""
    urls = cluster.endpoints

    async def scenario() -> None:
        written: dict[bytes, int] = {}
        disturbed = asyncio.Event()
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
                *(write(each, name, written, disturbed) for each, name in ((client, b"a"), (other, b"b")))
            )
            while any(subscriber.last_index == before for subscriber in subscribers):
                await asyncio.sleep(0.01)
            await disturb(other, cluster)
            disturbed.set()
            await writing
            await client.request_update(None, END)
            received = await following
            for each in (client, *subscribers):
                searches = each.counters.searches + each.counters.leaders
                assert searches > 1, "it went on as if nothing had happened"
            async with client.request_entries(before) as entries:
                log = {entry.index: entry.data async for entry in entries if entry.is_state and entry.data != END}
        assert {index: data for data, index in written.items()} == log
        assert received == [list(log.values())] * SUBSCRIBERS

    clients.run(scenario())
