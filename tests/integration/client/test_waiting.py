"""Readers say why they wait, and asyncio readers and producers share their event loop."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from pathlib import Path

import pytest

from support.clusters.both_clients import Clients
from support.command import WAIT_TIMEOUT_S
from support.network.fake_peers import SECRET, FakePeers
from support.process import Process, run_python
from zmqraft.asyncio import ZmqRaftProducer, ZmqRaftSubscriber
from zmqraft.errors import RequestTimeoutError
from zmqraft.protocol import Protocols


async def next_problem(subscriber: ZmqRaftSubscriber) -> str | None:
    with pytest.raises(RequestTimeoutError) as raised:
        await subscriber.get(0.02)
    return raised.value.problem


@pytest.mark.parametrize("has_pub", [True, False])
def test_timeout_tells_an_outage_from_an_idle_log(clients: Clients, scripted: FakePeers, has_pub: bool) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftSubscriber(scripted.urls, secret=SECRET) as subscriber:
            await subscriber.get()
            scripted.leader = None
            while await next_problem(subscriber) != "the cluster has no leader":
                pass
            scripted.leader = "1"
            while await next_problem(subscriber) is not None:
                pass

    if not has_pub:
        scripted["1"].script[b"*"] = lambda _: [Protocols.REQUEST_BROADCAST_URL.encode_response(None)]
    scripted.fill(1)
    clients.run(scenario())


def test_peer_that_has_never_answered_points_to_the_secret(clients: Clients, scripted: FakePeers) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftSubscriber(scripted.urls, secret="wrong") as subscriber:
            while "secret" not in str(await next_problem(subscriber)):
                pass

    clients.run(scenario())


def test_log_read_reports_an_outage_and_its_end(scripted: FakePeers) -> None:
    scripted.fill(1)
    arguments = ["log", "read", "-f", "--url", scripted.urls[0], "--secret", SECRET.decode()]
    with Process(sys.executable, "-m", "zmqraft", *arguments) as reader:
        assert reader.readline() == "entry 1"
        scripted.leader = None
        reader.wait_logged("the cluster has no leader")
        scripted.leader = "1"
        reader.wait_logged("available again")


def test_forked_subscriber_is_refused_even_with_buffered_entries(scripted: FakePeers, tmp_path: Path) -> None:
    scripted.fill(10)
    code = f"""
import os, zmqraft
with zmqraft.ZmqRaftSubscriber({scripted.urls}, secret={SECRET!r}) as subscriber:
    subscriber.get()
    os.wait() if os.fork() else next(subscriber)
"""
    assert "does not survive a fork" in run_python(code, tmp_path).stderr


def test_batches_survive_a_cancelled_read(scripted: FakePeers) -> None:
    async def scenario() -> None:
        scripted["1"].silent = True
        async with ZmqRaftSubscriber(scripted.urls, secret=SECRET) as subscriber:
            iterators = [subscriber.batches(), subscriber.request_entries().batches()]
            for batches in iterators:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(batches), 0.01)
            scripted["1"].silent = False
            for batches in iterators:
                assert len(await asyncio.wait_for(anext(batches), WAIT_TIMEOUT_S)) == 1

    scripted.fill(1)
    asyncio.run(scenario())


@pytest.mark.quick("batches", "get", "send")
@pytest.mark.parametrize("kind", ["get", "entries", "batches", "stream", "send"])
def test_busy_task_lets_others_run_and_can_be_cancelled(
    scripted: FakePeers, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("zmqraft.client.io.waiting._TIME_SLICE_S", 0)

    async def scenario() -> None:
        async with contextlib.AsyncExitStack() as stack:
            subscriber = await stack.enter_async_context(ZmqRaftSubscriber(scripted.urls, secret=SECRET))
            producer = await stack.enter_async_context(ZmqRaftProducer(scripted.urls, secret=SECRET))
            stream = await stack.enter_async_context(subscriber.request_entries())
            calls = {
                "get": subscriber.get,
                "entries": subscriber.__anext__,
                "batches": subscriber.get_batch,
                "stream": stream.__anext__,
            }
            call = calls.get(kind, lambda: producer.send(b"sent"))
            for _ in range(10):
                await call()
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0):
                        await call()
        counts = {"stream": stream.last_index, "send": len(scripted.log) - 100}
        assert counts.get(kind, subscriber.last_index) == 10

    scripted.fill(100)
    scripted.entries_per_reply = 1 if kind == "batches" else 100
    asyncio.run(scenario())
