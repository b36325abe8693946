"""The blocking and asyncio clients against peer processes that are killed and paused."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
from pathlib import Path
from typing import Any

from support.clusters.both_clients import Clients, until
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S
from zmqraft.protocol import new_request_id

IN_FLIGHT = 50
END = b"end"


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
        await asyncio.sleep(0.02)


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


async def signal_leader(client: Any, cluster: ProcessCluster, number: signal.Signals) -> tuple[str, str]:
    """Send a signal to the leader, and return its id and URL."""
    info = await client.request_config()
    cluster.running[info.leader_id].send_signal(number)
    return info.leader_id, dict(info.peers)[info.leader_id]


def test_updates_are_delivered_exactly_once_across_failover(tmp_path: Path) -> None:
    """A client of each kind writes, and a subscriber of each kind reads, while one leader pauses and the next dies."""
    blocking, in_loop = Clients("blocking"), Clients("asyncio")

    async def scenario(urls: list[str]) -> None:
        written: dict[bytes, int] = {}
        fault_over = asyncio.Event()
        async with (
            blocking.ZmqRaftClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
            in_loop.ZmqRaftClient(urls[::-1], secret=SECRET, timeout=WAIT_TIMEOUT_S) as other,
            contextlib.AsyncExitStack() as stack,
        ):
            before = await client.request_update(None, b"before")
            subscribers = [
                await stack.enter_async_context(clients.ZmqRaftSubscriber(urls, secret=SECRET, last_index=before))
                for clients in (blocking, in_loop)
            ]
            following = asyncio.gather(*map(follow, subscribers))
            writing = asyncio.gather(
                *(write(each, name, written, fault_over) for each, name in ((client, b"a"), (other, b"b")))
            )
            while any(subscriber.last_index == before for subscriber in subscribers):
                await asyncio.sleep(0.01)
            paused_id, url = await signal_leader(other, cluster, signal.SIGSTOP)
            await until(lambda: all(each.leader_url not in (None, url) for each in (client, other, *subscribers)))
            cluster.running[paused_id].send_signal(signal.SIGCONT)
            await signal_leader(other, cluster, signal.SIGKILL)
            fault_over.set()
            await writing
            await client.request_update(None, END)
            received = await following
            async with client.request_entries(before) as entries:
                log = {entry.index: entry.data async for entry in entries if entry.is_state and entry.data != END}
        assert {index: data for data, index in written.items()} == log
        assert received == [list(log.values())] * 2

    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        in_loop.run(scenario(cluster.endpoints))
