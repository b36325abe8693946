"""What is specific to the asyncio classes: event loops, other threads and signals."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from support.clusters.embedded import EmbeddedCluster, Item, Shop, TooManyError
from support.command import WAIT_TIMEOUT_S
from support.process import run_python
from zmqraft.asyncio import Client, Observer, Peer


@pytest.mark.quick
def test_calls(cluster: EmbeddedCluster) -> None:
    async def scenario() -> None:
        cluster.start(ids="bc", wait=False)
        async with (
            cluster.peer("a", shop := Shop(), Peer) as peer,
            Observer(cluster.urls, observed := Shop(), **cluster.options()) as observer,
            Client(cluster.urls, **cluster.options()) as client,
        ):
            callers = [(peer, shop), (observer, observed), (client, Shop)]
            totals = await asyncio.gather(*(each.apply(target.add) for each, target in callers * 300))
            assert sorted(totals) == [*range(1, 901)]
            for each, target in callers:
                with pytest.raises(TooManyError):
                    await each.apply(target.put, Item("pen"))
            await anext(changes := peer.changes(shop))
            change = asyncio.ensure_future(anext(changes))
            assert await client.apply(Shop.add) == await client.query(Shop.get_total) == 901
            await change
            await observer.refresh()
            assert shop.total == observed.total == 901

    asyncio.run(asyncio.wait_for(scenario(), WAIT_TIMEOUT_S))


def test_blocked_event_loop_stops_no_one_else(cluster: EmbeddedCluster) -> None:
    """The leader keeps running commands, and objects that were read do not change until the next await."""

    async def scenario() -> None:
        other, other_shop = cluster.start(ids="bc", wait=False)
        async with cluster.peer("a", shop := Shop(), Peer) as peer:
            cluster.peers["a"] = peer
            cluster.elect("a")
            assert shop.total == 0
            assert [other.apply(other_shop.add), cluster.client().apply(Shop.add)] == [1, 2]
            assert shop.total == 0
            await peer.refresh()
            assert shop.total == 2

    asyncio.run(scenario())


def test_cancelled_calls_do_not_affect_others(single: EmbeddedCluster) -> None:
    async def scenario() -> None:
        peer = single.peer("a", shop := Shop(), Peer, wait=False)
        async with peer.lifespan(None):
            for delay in (0, 0, 0.001, 0.002):
                calls = [asyncio.create_task(peer.apply(shop.settings.put, str(key), delay)) for key in range(20)]
                calls.append(asyncio.create_task(peer.refresh()))
                await asyncio.sleep(delay)
                for call in calls[::2]:
                    call.cancel()
                await asyncio.gather(*calls[1::2])
                assert [shop.settings[str(key)] for key in range(1, 20, 2)] == [delay] * 10

    asyncio.run(scenario())


def test_leader_callback_runs_in_event_loop(single: EmbeddedCluster) -> None:
    async def scenario() -> None:
        event = asyncio.get_running_loop().create_future()
        peer = single.peer("a", Shop(), Peer)
        peer.on("leader", lambda *values: event.set_result((asyncio.get_running_loop(), *values)))
        async with peer:
            assert await event == (asyncio.get_running_loop(), "a", "a is the only member")

    asyncio.run(scenario())


def test_other_event_loops(single: EmbeddedCluster) -> None:
    """For example, a FastAPI handler without ``async`` that calls `asyncio.run`."""

    async def in_other_loop(peer: Peer, shop: Shop, client: Client) -> None:
        async for _ in peer.changes(shop):
            if shop.total == 20:
                break
            await (peer.apply(shop.add) if shop.total % 2 else client.apply(Shop.add))
        await client.close()

    async def scenario() -> None:
        async with single.peer("a", shop := Shop(), Peer) as peer:
            client = Client(single.urls, **single.options())
            await asyncio.to_thread(asyncio.run, asyncio.wait_for(in_other_loop(peer, shop, client), WAIT_TIMEOUT_S))

    asyncio.run(scenario(), debug=True)


@pytest.mark.quick
def test_concurrent_calls_share_callbacks_of_the_event_loop(single: EmbeddedCluster) -> None:
    async def scenario() -> None:
        async with single.peer("a", shop := Shop(), Peer) as peer:
            calls = [asyncio.create_task(peer.apply(shop.add)) for _ in range(200)]
            loop = asyncio.get_running_loop()
            with mock.patch.object(loop, "call_soon", wraps=loop.call_soon) as call_soon:
                await calls[-1]
            assert call_soon.call_count < 100
            assert await asyncio.gather(*calls) == [*range(1, 201)]

    asyncio.run(scenario())


@pytest.mark.quick
def test_other_event_loop_calls_while_a_task_is_resumed(single: EmbeddedCluster) -> None:
    """Only the resumed task may skip the check of the event loop."""

    async def scenario() -> None:
        async with single.peer("a", shop := Shop(), Peer) as peer:
            await peer.apply(shop.add)
            with ThreadPoolExecutor(1) as thread, pytest.raises(TimeoutError):  # This task blocks the peer's loop.
                thread.submit(asyncio.run, asyncio.wait_for(peer.apply(shop.add), 0.01)).result()

    asyncio.run(scenario(), debug=True)


def test_child_of_a_resumed_task_is_refused(tmp_path: Path) -> None:
    code = """
import asyncio, os, zmqraft, zmqraft.asyncio
async def main():
    async with zmqraft.asyncio.Peer.local(store := zmqraft.KeyValue(), "data") as peer:
        await peer.apply(store.put, "key", "parent")
        if os.fork():
            return os.wait()
        try:
            asyncio.run(peer.apply(store.put, "key", "child"))
        except zmqraft.errors.ClosedError as error:
            print(error, flush=True)
        finally:
            os._exit(0)
asyncio.run(main())
"""
    assert "does not survive a fork" in run_python(code, tmp_path).stdout


@pytest.fixture
def signals() -> Iterator[list[int]]:
    """The signals that the application's handler for SIGTERM has received."""
    received: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, before)


async def begin_start(peer: Peer) -> asyncio.Task[None]:
    """Return the task of a start that waits for a quorum."""
    handler, starting = signal.getsignal(signal.SIGTERM), asyncio.create_task(peer.start())
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while signal.getsignal(signal.SIGTERM) is handler:
            await asyncio.sleep(0.005)
    return starting


def test_signal_ends_wait_for_quorum(cluster: EmbeddedCluster, signals: list[int]) -> None:
    """uvicorn only records a signal, and acts on it after the application has started."""

    async def scenario() -> None:
        starting = await begin_start(peer := cluster.peer("a", Shop(), Peer))
        signal.raise_signal(signal.SIGTERM)
        await asyncio.wait_for(starting, WAIT_TIMEOUT_S)
        assert not peer.ready
        await peer.close()

    handler = signal.getsignal(signal.SIGTERM)
    asyncio.run(scenario())
    assert signals == [signal.SIGTERM]
    assert signal.getsignal(signal.SIGTERM) is handler


@pytest.mark.usefixtures("signals")
def test_keeps_signal_handler_installed_during_start(cluster: EmbeddedCluster) -> None:
    async def scenario() -> None:
        starting = await begin_start(cluster.peer("a", Shop(), Peer))
        signal.signal(signal.SIGTERM, handler := lambda *_: None)
        starting.cancel()
        await asyncio.wait([starting])
        assert signal.getsignal(signal.SIGTERM) is handler

    asyncio.run(scenario())
