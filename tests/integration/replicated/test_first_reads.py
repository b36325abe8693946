"""Before a process has caught up, its objects show neither their initial values nor a partly replayed state."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.embedded import SECRET, EmbeddedCluster, Item, Shop
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import ClosedError, ConfigurationError, Observer, RequestTimeoutError

READS: list[Callable[[Shop], object]] = [
    lambda shop: getattr(shop, "total", 0),
    lambda shop: "pen" in shop.items,
    lambda shop: shop.settings.get("key"),
    lambda shop: shop.get_total(),
    lambda shop: shop.revision,
    vars,
]


def check_reads_raise(shop: Shop, error: type[Exception], message: str) -> None:
    for read in READS:
        with pytest.raises(error, match=message):
            read(shop)
    assert not hasattr(shop, "__wrapped__")
    assert shop.settings.put.name == "Shop.settings.put"
    with pytest.raises(RuntimeError, match="read-only"):
        shop.total = 1


@pytest.fixture
def stopped(cluster: EmbeddedCluster) -> EmbeddedCluster:
    """A cluster that has stored three pens, and whose members are all down."""
    peer, shop = cluster.start()
    peer.apply(shop.put, Item("pen", 3))
    for each in cluster.peers.values():
        each.close()
    return cluster


def test_read_raises_before_start_and_after_failed_start(single: EmbeddedCluster) -> None:
    (single.directory / "file").touch()
    peer = single.peer("a", shop := Shop(), data_dir=single.directory / "file")
    check_reads_raise(shop, ClosedError, "not started")
    with pytest.raises(ConfigurationError):
        peer.start()
    check_reads_raise(shop, ClosedError, "closed")


def test_read_times_out_without_quorum(stopped: EmbeddedCluster) -> None:
    options: dict[str, Any] = {"wait": False, "timeout": 0.01}
    member, standby, observed = Shop(), Shop(), Shop()
    stopped.enter_context(stopped.peer("a", member, **options))
    stopped.enter_context(stopped.peer("a", standby, **options))
    stopped.enter_context(Observer(stopped.urls, observed, secret=SECRET, **options))
    for shop in (member, standby, observed):
        check_reads_raise(shop, RequestTimeoutError, r"has not caught up with the cluster within 0\.01 s")

    def names_cause() -> bool:
        with pytest.raises(RequestTimeoutError) as raised:
            _ = member.total
        return stopped.urls["b"] in str(raised.value)

    wait_for(names_cause, "the error to name a missing member")


def test_reads_and_callbacks_wait_for_catch_up(stopped: EmbeddedCluster) -> None:
    peer, totals = stopped.peer("a", shop := Shop(), wait=False), queue.Queue[int]()
    peer.on("leader", lambda *_: totals.put(shop.total))
    watch = peer.watch(shop.items)
    with ThreadPoolExecutor() as threads, peer:
        total, revision = threads.submit(lambda: shop.total), threads.submit(next, peer.changes(shop))
        stopped.start(ids="bc")
        assert (total.result(), totals.get(timeout=WAIT_TIMEOUT_S), next(watch).key) == (3, 3, "pen")
        assert revision.result() > 0


@pytest.mark.parametrize("cls", [zmqraft.Peer, zmqraft.asyncio.Peer])
def test_start_times_out_with_reason(cluster: EmbeddedCluster, cls: Any) -> None:
    async def start(node: str, timeout: float) -> None:
        peer = cluster.peer(node, shop := Shop(), cls, wait=False)
        await (peer.start(timeout=timeout) or asyncio.sleep(0))
        assert shop.total == 0
        await (peer.close() or asyncio.sleep(0))

    with pytest.raises(RequestTimeoutError, match=r"a has not caught up with the cluster within 0\.01 s: \w"):
        asyncio.run(start("a", 0.01))
    cluster.start(ids="bc", wait=False)
    asyncio.run(start("a", WAIT_TIMEOUT_S))


def test_close_ends_waiting_read(stopped: EmbeddedCluster) -> None:
    with ThreadPoolExecutor() as threads, stopped.peer("a", shop := Shop(), wait=False, timeout=None):
        total = threads.submit(lambda: shop.total)
    assert isinstance(total.exception(), ClosedError)


def test_read_never_blocks_thread_of_the_library(stopped: EmbeddedCluster) -> None:
    _, shop = stopped.start(ids="a", wait=False, timeout=None)
    errors = queue.Queue[str]()

    def read() -> None:
        try:
            vars(shop)
        except RequestTimeoutError as error:
            errors.put(str(error))

    stopped.raft("a").call_soon(read)
    assert "has not caught up with the cluster yet" in errors.get(timeout=WAIT_TIMEOUT_S)


def test_asyncio_read_raises_at_once_and_works_after_refresh(stopped: EmbeddedCluster) -> None:
    async def main() -> None:
        async with stopped.peer("a", shop := Shop(), zmqraft.asyncio.Peer, wait=False) as peer:
            check_reads_raise(shop, RequestTimeoutError, r"await peer\.refresh\(\)")
            revision = asyncio.ensure_future(anext(peer.changes(shop)))
            watch = peer.watch(early := shop.items)
            stopped.start(ids="bc", wait=False)
            await peer.refresh()
            assert shop.total == 3
            assert await revision > 0
            assert (await anext(watch)).key == "pen"
            with pytest.raises(RequestTimeoutError, match="read the attribute again"):
                len(early)

    asyncio.run(main())
