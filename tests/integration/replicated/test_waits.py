"""Whoever waits for objects can tell an outage from an idle cluster, and shares the event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest

from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import wait_for
from zmqraft import JobQueue, KeyValue
from zmqraft.asyncio import Client
from zmqraft.client.session import connector
from zmqraft.errors import LockTimeoutError, RequestTimeoutError


def problem_of(changes: Iterator[object]) -> str | None:
    """Read until a timeout, and return its problem."""
    with pytest.raises(RequestTimeoutError) as caught:
        list(changes)
    assert (caught.value.problem or "") in str(caught.value)
    return caught.value.problem


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["client watch", "observer watch", "observer changes"])
def test_outage_is_reported(
    single: EmbeddedCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    monkeypatch.setattr(connector, "_OUTAGE_S", 0.1)
    peer, _ = single.start(KeyValue)
    changes: Iterator[object]
    if reader == "client watch":
        changes = KeyValue.watch(single.client(), timeout=0.02)
    elif reader == "observer watch":
        observer = single.observer(store := KeyValue())
        changes = store.watch(observer, timeout=0.02)
    else:
        observer = single.observer(store := KeyValue())
        changes = observer.changes(store, timeout=0.02)
    assert problem_of(changes) is None

    peer.close()
    wait_for(lambda: "refuses connections" in (problem_of(changes) or ""), "the problem")
    wait_for(lambda: "has been unavailable" in caplog.text, "the warning")
    single.start(KeyValue)
    wait_for(lambda: problem_of(changes) is None and "available again" in caplog.text, "the recovery")


@pytest.mark.slow
def test_outage_of_member_ends_when_it_leads(cluster: EmbeddedCluster) -> None:
    peer, shop = cluster.start()
    cluster.elect("b")
    changes = peer.changes(shop, timeout=0.02)
    cluster.peers.pop("c").close()
    cluster.peers.pop("b").close()
    wait_for(lambda: problem_of(changes), "the problem")
    cluster.start(ids="b")
    cluster.elect("a")
    wait_for(lambda: problem_of(changes) is None, "the recovery")


@pytest.mark.slow
def test_idle_waits_are_no_outage(
    single: EmbeddedCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer, _ = single.start(KeyValue)
    monkeypatch.setattr(connector, "_OUTAGE_S", 1.0)
    client = single.client()
    single.observer(KeyValue())
    assert problem_of(KeyValue.watch(client, timeout=1.5)) is None
    with peer.lock("door"), pytest.raises(LockTimeoutError), client.lock("door", timeout=1.5):
        pass
    assert "unavailable" not in caplog.text


def test_lock_timeout_has_problem(single: EmbeddedCluster) -> None:
    client = single.client().options(timeout=0.05)

    def problem() -> str:
        with pytest.raises(RequestTimeoutError) as caught, client.lock("door", timeout=0.05):
            pass
        return caught.value.problem or ""

    wait_for(lambda: "refuses connections" in problem(), "the problem")


def test_backlog_of_watch_lets_other_tasks_run(single: EmbeddedCluster) -> None:
    peer, store = single.start(KeyValue)
    for key in "abc":
        peer.apply(store.put, key, 1)

    async def scenario() -> None:
        async with Client(single.urls, **single.options()) as client:
            watch = KeyValue.watch(client)
            await anext(watch)
            time.sleep(0.02)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):  # This only fires if the event loop gets a turn.
                    await anext(watch)
            assert (await anext(watch)).key == "b"

    asyncio.run(scenario())


def test_consumer_survives_cancelled_read(single: EmbeddedCluster) -> None:
    peer, queue = single.start(JobQueue)

    async def scenario() -> None:
        async with Client(single.urls, **single.options()) as client:
            jobs = aiter(JobQueue.consume(client))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(jobs), 0.05)
            peer.apply(queue.put, "mail")
            async with await anext(jobs) as job:
                pass
            assert job.payload == "mail"

    asyncio.run(scenario())
