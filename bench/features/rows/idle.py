"""The CPU time per second of clusters and clients that only wait."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

from bench.features.peers import TIMEOUT_S, Peers, batches, put_keys
from bench.features.row import Trial, check, row
from bench.features.setups import APP, ETCD, LOG
from bench.harness.cluster import BenchmarkCluster
from zmqraft import KeyValue
from zmqraft import asyncio as aio

#: The time for new waiters to settle, as a fraction of the measurement.
_WARM_UP = 0.2


@row("idle.objects", APP.unshared(), 1, "ref.etcd-idle", is_idle=True)
@row("idle.log", LOG.unshared(), 1, "ref.etcd-idle", is_idle=True)
@row("ref.etcd-idle", ETCD, 1, is_idle=True)
def _idle(cluster: BenchmarkCluster, trial: Trial) -> None:
    trial.operations = trial.inputs.seconds
    time.sleep(_WARM_UP * trial.inputs.seconds)
    with trial.timed():
        time.sleep(trial.inputs.seconds)
    check([server.running for server in cluster.servers], [True] * cluster.size)


async def _keep_waiting(tasks: Sequence[asyncio.Task[Any]], trial: Trial) -> None:
    trial.operations = trial.inputs.seconds
    await asyncio.sleep(_WARM_UP * trial.inputs.seconds)
    with trial.timed():
        await asyncio.sleep(trial.inputs.seconds)
    check([task for task in tasks if task.done()], [])


@row("idle.lock-waiters", APP.unshared(), (200, 2000), "idle.objects", is_idle=True)
def _wait_for_lock(peers: Peers, trial: Trial) -> None:
    async def wait(client: aio.Client) -> None:
        async with client.lock("busy"):
            pass

    async def count_waiters(client: aio.Client) -> int:
        return len((await client.locks("busy"))["busy"].waiters)

    async def main() -> None:
        async with (
            peers.objects_client(aio.Client) as holder,
            peers.objects_client(aio.Client) as client,
            holder.lock("busy", ttl=TIMEOUT_S),
        ):
            tasks = [asyncio.create_task(wait(client)) for _ in range(trial.count)]
            async with asyncio.timeout(TIMEOUT_S):
                while await count_waiters(holder) < trial.count:
                    await asyncio.sleep(0.1)
            await _keep_waiting(tasks, trial)
            check(await count_waiters(holder), trial.count)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    asyncio.run(main())


@row("idle.watches", APP.unshared(), (1000, 10_000), "idle.objects", is_idle=True)
def _watch(peers: Peers, trial: Trial) -> None:
    """Watch each key separately. In the end, each watch must yield a change."""

    async def next_value(changes: Any) -> Any:
        return (await anext(changes)).value

    async def main() -> None:
        async with peers.objects_client(aio.Client) as client:
            watches = [KeyValue.watch(client, key) for key in items]
            check(await asyncio.gather(*map(next_value, watches)), [*items.values()])
            tasks = [asyncio.create_task(next_value(changes)) for changes in watches]
            await _keep_waiting(tasks, trial)
            for batch in batches(dict.fromkeys(items, "changed")):
                await client.apply(KeyValue.update, batch)
            check(await asyncio.gather(*tasks), ["changed"] * trial.count)

    items = trial.inputs.items(trial.count)
    with peers.objects_client() as writer:
        put_keys(writer, items)
    asyncio.run(main())
