"""`KeyValue` and watches with real peers, observers and clients."""

from __future__ import annotations

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import zmqraft.asyncio
from support.clusters.embedded import EmbeddedCluster, Item, Shop
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import Change, ClosedError, CommandError, HistoryLostError, KeyValue, Watch, command
from zmqraft.replicated.watch import filter_contents
from zmqraft.testing import MemoryPeer

KINDS = ("peer", "observer", "client")


def take(watch: Watch[Any, Any], count: int) -> list[tuple[Any, Any]]:
    return [(change.key, change.value) for change in itertools.islice(watch, count)]


@pytest.mark.quick
def test_every_caller_sees_put_followed_by_delete(tmp_path: Path) -> None:
    with EmbeddedCluster(tmp_path, has_keys=True) as cluster:
        peer, kv = cluster.start(KeyValue)
        cluster.elect("a")
        first = peer.apply(kv.put, "services/1", "here")
        callers: list[tuple[Any, Any]] = [cluster["a"], cluster["b"], (cluster.client("reader"), KeyValue)]
        callers.append((cluster.observer(observed := KeyValue(), "reader"), observed))
        watches = [target.watch(caller, "services/", timeout=WAIT_TIMEOUT_S) for caller, target in callers]
        assert [next(watch) for watch in watches] == [Change("services/1", "here", first, first)] * 4
        peer.apply(kv.put, "other", 1)
        put, deleted = peer.apply(kv.put, "services/2", [1]), peer.apply(kv.delete, "services/2")
        for watch, (_, target) in zip(watches, callers, strict=True):
            assert next(watch) == Change("services/2", [1], put, put)
            assert next(watch) == Change("services/2", None, deleted, deleted, is_deleted=True)
            assert target is KeyValue or target.revision >= deleted


@pytest.mark.parametrize("kind", KINDS)
def test_asyncio_watch_survives_cancellation(single: EmbeddedCluster, kind: str) -> None:
    async def scenario() -> None:
        kv: Any = KeyValue if kind == "client" else KeyValue()
        caller: Any
        if kind == "peer":
            caller = single.peer("a", kv, zmqraft.asyncio.Peer)
        elif kind == "observer":
            caller = zmqraft.asyncio.Observer(single.urls, kv, **single.options())
        else:
            caller = zmqraft.asyncio.Client(single.urls, **single.options())
        async with caller:
            await caller.apply(kv.put, "a", 0)
            watch, values = kv.watch(caller, timeout=WAIT_TIMEOUT_S), []
            async for change in watch:
                values.append(change.value)
                if change.is_deleted:
                    break
                if change.value == 0:
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(anext(watch), 0.01)
                    await caller.apply(kv.put, "a", 1, ttl=0.01)
            assert values == [0, 1, None]
            assert kind == "client" or "a" not in kv
            with pytest.raises(TypeError, match="async for"):
                next(watch)
            pending = asyncio.ensure_future(anext(watch))
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="one task"):
                await anext(watch)
        with pytest.raises(ClosedError):
            await pending

    if kind != "peer":
        single.start(KeyValue)
    asyncio.run(scenario())


def test_close_stops_reader_in_another_thread_during_outage(single: EmbeddedCluster) -> None:
    with ThreadPoolExecutor() as pool, single.client() as client:
        watch = KeyValue.watch(client)
        reader = pool.submit(take, watch, 1)
        wait_for(lambda: watch._cursor._reply and watch._cursor._reply.signals, "a waiting reader")
        watch.close()
        assert reader.result(WAIT_TIMEOUT_S) == []
    assert [*watch] == []


@pytest.mark.parametrize("closer", ["task", "thread"])
def test_close_stops_asyncio_reader(single: EmbeddedCluster, closer: str) -> None:
    async def scenario() -> None:
        async with zmqraft.asyncio.Client(single.urls, **single.options()) as client:
            await client.apply(KeyValue.put, "a", 1)
            watch = KeyValue.watch(client)
            await anext(watch)
            reader = asyncio.ensure_future(anext(watch, None))
            await asyncio.sleep(0)
            if closer == "task":
                watch.close()
            else:
                await asyncio.to_thread(watch.close)
            assert await asyncio.wait_for(reader, WAIT_TIMEOUT_S) is None

    single.start(KeyValue)
    asyncio.run(scenario())


def test_continues_across_leader_changes_and_restarts(cluster: EmbeddedCluster) -> None:
    cluster.start(KeyValue)
    client, observed = cluster.client(), KeyValue()
    start = client.apply(KeyValue.put, "n", -1)
    watches = [
        KeyValue.watch(client, revision=start, timeout=WAIT_TIMEOUT_S),
        observed.watch(cluster.observer(observed), revision=start, timeout=WAIT_TIMEOUT_S),
    ]
    with ThreadPoolExecutor() as pool:
        results = [pool.submit(take, watch, 15) for watch in watches]
        for number in range(15):
            if number in (3, 6):
                cluster.elect("b" if number == 3 else "c")
            elif number == 9:
                cluster.peers["c"].close()
            elif number == 12:
                cluster.peers["a"].close()
                cluster.start(KeyValue, "bca")
            client.apply(KeyValue.put, "n", number)
        assert [result.result() for result in results] == [[("n", number) for number in range(15)]] * 2


def test_slow_watcher_catches_up_until_compaction(single: EmbeddedCluster) -> None:
    peer, kv = single.start(KeyValue)
    values = {f"{number:02}": bytes([number]) * 50_000 for number in range(20)}
    watch = kv.watch(peer, revision=peer.apply(kv.put, "00", 0), timeout=WAIT_TIMEOUT_S)
    for key, value in values.items():
        peer.apply(kv.put, key, value)
    assert take(watch, 20) == [*values.items()]
    peer.apply(kv.delete, "00")
    single.compact("a")
    with pytest.raises(HistoryLostError, match="watch again without a revision"):
        next(kv.watch(peer, revision=watch.revision, timeout=WAIT_TIMEOUT_S))
    assert take(KeyValue.watch(single.client(), timeout=WAIT_TIMEOUT_S), 19) == [*values.items()][1:]


def test_watch_continues_from_scan(single: EmbeddedCluster) -> None:
    single.start(KeyValue)
    client = single.client()
    revision = client.apply(KeyValue.put, "a", 1)
    page = client.query(KeyValue.scan)
    assert [(item.key, item.revision) for item in page.items] == [("a", revision)]
    large = "x" * 3_000_000  # needs several log entries
    client.apply(KeyValue.update, {"b": large, "a": None})
    watch = KeyValue.watch(client, revision=page.revision, timeout=WAIT_TIMEOUT_S)
    assert take(watch, 2) == [("a", None), ("b", large)]


class Stalled(KeyValue):
    @command
    def put_without_timer(self, key: str) -> None:
        self.put(key, "expired", ttl=1e-6)
        assert self._timer is not None
        self._timer[1].cancel()


def test_watch_omits_expired_keys_and_their_deletion(single: EmbeddedCluster) -> None:
    peer = single.enter_context(single.peer("a", kv := Stalled()))
    peer.apply(kv.put, "a", "live", ttl=3600)
    revision = peer.apply(kv.put, "b", "plain")
    peer.apply(kv.put_without_timer, "z")
    client = single.client()
    assert client.query(Stalled.get, "z") is None
    watches = [kv.watch(peer, timeout=WAIT_TIMEOUT_S), Stalled.watch(client, timeout=WAIT_TIMEOUT_S)]
    for watch in watches:
        assert take(watch, 2) == [("a", "live"), ("b", "plain")]
        assert watch.revision > revision
    for key in "cz":
        peer.apply(kv.put, key, "new", ttl=0.01)
        for watch in watches:
            assert take(watch, 2) == [(key, "new"), (key, None)]


def test_watches_any_table(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    client = single.client()
    for name in "abc":
        peer.apply(shop.put, Item(name))
    peer.apply(shop.settings.put, "color", "blue")
    assert take(peer.watch(shop.items, start="b", timeout=WAIT_TIMEOUT_S), 1) == [("b", Item("b"))]
    assert take(client.watch(Shop, "items", prefix="c", timeout=WAIT_TIMEOUT_S), 1) == [("c", Item("c"))]
    for watch in (shop.settings.watch(peer), KeyValue.watch(client.nested(Shop, "settings"))):
        assert take(watch, 1) == [("color", "blue")]
    with pytest.raises(TimeoutError, match=r"no change of Shop\.items has arrived within 0\.05 s"):
        next(peer.watch(shop.items, stop="a", timeout=0.05))


def test_changes_continue_after_timeout(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    first = next(changes := peer.changes(shop, timeout=0.01))
    with pytest.raises(TimeoutError, match=r"no change of Shop has arrived within 0\.01 s"):
        next(changes)
    assert first < peer.apply(shop.settings.put, "a", 1) == next(changes)
    peer.close()

    async def main() -> None:
        async with single.peer("a", shop := Shop(), zmqraft.asyncio.Peer) as peer:
            await anext(changes := peer.changes(shop, timeout=0.01))
            with pytest.raises(TimeoutError):
                await anext(changes)
            assert await peer.apply(shop.settings.put, "a", 2) == await anext(changes)

    asyncio.run(main())


def test_rejects_misuse(single: EmbeddedCluster) -> None:
    peer, shop = single.start()
    client = single.client()
    with pytest.raises(TypeError, match="needs a Table"):
        peer.watch(shop.total)
    single.observer(observed := Shop())
    for other in (Shop(), observed):
        with pytest.raises(TypeError, match="passed to this peer"):
            peer.watch(other.items)
    with pytest.raises(TypeError, match="not on the class"):
        KeyValue.watch(peer)
    with pytest.raises(TypeError, match="watches a class"):
        client.watch(shop, "items")
    with pytest.raises(ValueError, match="either prefix"):
        peer.watch(shop.items, prefix="a", start="b")
    with pytest.raises(ValueError, match="revision must be"):
        peer.watch(shop.items, revision=-1)
    with pytest.raises(CommandError, match=r"Shop\.itmes: the cluster has no such Table"):
        next(client.watch(Shop, "itmes"))
    with pytest.raises(HistoryLostError, match="another history"):
        next(client.watch(Shop, "items", revision=1000))
    with pytest.raises(TypeError, match="blocking"):
        asyncio.run(peer.watch(shop.items).__anext__())


def test_lease_deletes_its_keys(single: EmbeddedCluster) -> None:
    peer, kv = single.start(KeyValue)
    with peer.lease(ttl=60) as lease:
        peer.apply(kv.update, {"ephemeral": 1, "kept": 1}, lease=lease.id)
        watch = kv.watch(peer, revision=peer.apply(kv.put, "kept", 2), timeout=WAIT_TIMEOUT_S)
    assert take(watch, 1) == [("ephemeral", None)]
    peer.apply(kv.put, "last", 3)
    assert kv.items() == {"kept": 2, "last": 3}


def test_key_never_vanishes_during_put(single: EmbeddedCluster) -> None:
    peer, kv = single.start(KeyValue)
    peer.apply(kv.put, "flag", 0)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(lambda: [peer.apply(kv.put, "flag", number, ttl=60) for number in range(1, 51)])
        values = {kv.get("flag")}
        while not writer.done():
            values.add(kv.get("flag"))
        writer.result()
    assert None not in values


def test_watch_loses_nothing_if_it_is_interrupted_while_it_decodes_its_contents() -> None:
    with MemoryPeer(kv := KeyValue()) as peer:
        peer.apply(kv.update, dict.fromkeys("abc", "old"))
        watch = kv.watch(peer, timeout=WAIT_TIMEOUT_S)
        filter_contents(watch, Mock(side_effect=[True, KeyboardInterrupt, True, True, True]))
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        peer.apply(kv.put, "a", "new")
        assert take(watch, 1) == [("a", "old")]
        assert take(watch, 3) == [("b", "old"), ("c", "old"), ("a", "new")]
