"""`KeyValue`: revisions, expiry and watches."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.command import WAIT_TIMEOUT_S, free_ports
from support.replicas import Cluster
from zmqraft import CommandError, KeyValue, Peer
from zmqraft.asyncio import Peer as AsyncPeer
from zmqraft.replicated.key_value import Change


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(KeyValue)
    yield cluster
    assert len({*cluster.states()}) == 1


def store_of(cluster: Cluster) -> KeyValue:
    store = cluster.replicas[0].objects["KeyValue"]
    assert isinstance(store, KeyValue)
    return store


def test_revisions(cluster: Cluster) -> None:
    call, store = cluster.call, store_of(cluster)
    first = call("KeyValue.put", "a", [1])
    assert store.get_with_revision("a")[1] == first > 0
    assert call("KeyValue.put", "a", 2, revision=0) == 0
    assert call("KeyValue.put", "a", 2, revision=first) > first
    assert call("KeyValue.delete", "a", revision=first) == 0
    assert call("KeyValue.update", {"a": None, "b": 3}, revisions={"b": 1}) == 0
    assert call("KeyValue.update", {"a": None, "b": 3}, revisions={"b": 0}) > 0
    assert (store.items(), store.get("a", "?"), store["b"], "a" in store, len(store)) == ({"b": 3}, "?", 3, False, 1)
    assert ([*store], dict(store)) == (["b"], {"b": 3})
    assert call("KeyValue.delete", "a") == 0


@pytest.mark.parametrize("arguments", [("a", None), (1, 2)])
def test_wrong_values(cluster: Cluster, arguments: tuple[Any, Any]) -> None:
    with pytest.raises((TypeError, ValueError)):
        cluster.call("KeyValue.put", *arguments)


def test_expiry(cluster: Cluster) -> None:
    for _ in range(2000):
        cluster.call("KeyValue.put", "renewed", 1, ttl=5)
    cluster.call("KeyValue.put", "short", 1, ttl=1)
    cluster.call("KeyValue.put", "kept", 1, ttl=1)
    cluster.call("KeyValue.put", "kept", 2)
    revision = cluster.call("KeyValue.put", "longer", 1, ttl=1)
    assert cluster.call("KeyValue.renew", "longer", ttl=5, revision=revision)
    assert not cluster.call("KeyValue.renew", "longer", ttl=1, revision=revision - 1)
    cluster.time_us += 2_000_000
    cluster.own("expire")
    assert store_of(cluster).items() == {"renewed": 1, "kept": 2, "longer": 1}
    assert store_of(cluster).get_with_revision("longer")[1] == revision
    assert len(store_of(cluster)._heap) < 1100


@given(st.lists(st.dictionaries(st.sampled_from("abcx"), st.none() | st.integers(0, 3), min_size=1) | st.none()))
def test_a_watch_ends_up_with_the_same_content(steps: list[dict[str, int | None] | None]) -> None:
    """Whenever the watch looks (None), and however few deletions are remembered."""
    store, known, seen, copy = KeyValue(), dict[str, int](), None, dict[str, Any]()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("zmqraft.replicated.key_value._DELETED_MAX", 1)
        now = [0]
        patch.setattr(KeyValue, "log_index", property(lambda self: now[0]))
        for step in [*steps, None]:
            now[0] += 1
            if step is not None:
                store.update({f"/{key}": value for key, value in step.items()})
                continue
            changes, seen = store._changes_after(seen, "/", known)
            assert [change.revision for change in changes] == sorted(change.revision for change in changes)
            for change in changes:
                copy[change.key] = change.value
                if change.value is None:
                    del copy[change.key]
            assert copy == store.items()


def test_against_a_dictionary(cluster: Cluster, seed: int) -> None:
    """Also if a replica starts from a snapshot now and then, even in the middle of a watch."""
    random, last = Random(seed), cluster.replicas[2]
    store = last.objects["KeyValue"]
    assert isinstance(store, KeyValue)
    expected, copy = dict[str, int](), dict[str, int]()
    known, seen = dict[str, int](), None
    for number in range(1000):
        key = random.choice("abcdefgh")
        revision = random.choice((None, 0, store.get_with_revision(key)[1]))
        fits = revision in (None, store.get_with_revision(key)[1])
        if random.random() < 0.6:
            assert bool(cluster.call("KeyValue.put", key, number, revision=revision)) == fits
            expected.update({key: number} if fits else {})
        else:
            assert bool(cluster.call("KeyValue.delete", key, revision=revision)) == (fits and key in expected)
            if fits:
                expected.pop(key, None)
        if random.random() < 0.05:
            last.read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
        if random.random() < 0.1:
            changes, seen = store._changes_after(seen, "", known)
            copy.update((change.key, change.value) for change in changes)
            assert {key: value for key, value in copy.items() if value is not None} == expected
    assert store.items() == expected
    assert {key: store.get_with_revision(key) for key in "abcdefgh"} == {
        key: (expected.get(key), store.get_with_revision(key)[1]) for key in "abcdefgh"
    }


def test_a_watch_goes_on_with_the_state_of_a_recovered_cluster() -> None:
    """That may lack changes that an observer has reported, and have others with lower revisions."""
    old, new = Cluster(KeyValue), Cluster(KeyValue)
    for each in (old, new):
        each.call("KeyValue.put", "kept", 1)
    new.call("KeyValue.put", "new", 2)
    for _ in range(3):
        old.call("KeyValue.put", "lost", 3)
    store, known = old.replicas[0].objects["KeyValue"], dict[str, int]()
    assert isinstance(store, KeyValue)
    changes, seen = store._changes_after(None, "", known)
    assert [change.key for change in changes] == ["kept", "lost"]
    old.replicas[0].read_snapshot(new.replicas[0].snapshot())(len(old.log) + 1)
    changes, seen = store._changes_after(seen, "", known)
    assert {change.key: change.value for change in changes} == {"new": 2, "lost": None}
    assert store._changes_after(seen, "", known) == ([], seen)


def test_watching(tmp_path: Path) -> None:
    store = KeyValue()
    peers = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    with Peer("a", peers, store, data_dir=tmp_path, secret="x", timeout=WAIT_TIMEOUT_S) as peer:
        revision = peer.apply(store.put, "services/1", "here")
        peer.apply(store.put, "other", 1)
        watch = store.watch(peer, "services/")
        assert next(watch) == Change("services/1", "here", revision)
        peer.apply(store.put, "services/2", "there", ttl=0.1)
        assert [next(watch).value, next(watch).value] == ["there", None]
        with store.keep(peer, "services/3", "kept", ttl=0.3):
            assert next(watch).value == "kept"
            peer.apply(store.delete, "services/3")
            # The program sets it again.
            assert [next(watch).value, next(watch).value] == [None, "kept"]
        assert next(watch).value is None


def test_a_kept_value_survives_a_refusal() -> None:
    """While a new member does not have the store yet, the cluster refuses all commands for it."""
    calls: queue.SimpleQueue[str] = queue.SimpleQueue()

    def apply(command: Any, *_: Any, **__: Any) -> int:
        calls.put(command.command.name)
        if command.command.name != "put":
            raise CommandError("some members of the cluster do not know it yet")
        return 1

    peer = SimpleNamespace(apply=apply, options=lambda timeout: peer)
    with KeyValue().keep(cast(Any, peer), "key", "value", ttl=0.01):
        assert [calls.get(timeout=WAIT_TIMEOUT_S) for _ in range(3)] == ["put", "renew", "renew"]


def test_watching_with_asyncio(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = KeyValue()
        peers = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
        async with AsyncPeer("a", peers, store, data_dir=tmp_path, secret="x", timeout=WAIT_TIMEOUT_S) as peer:
            await peer.apply(store.put, "a", 1)
            values = []
            async for change in store.watch(peer):
                values.append(change.value)
                if len(values) == 3:
                    break
                await peer.apply(store.put, "a", len(values) + 1)
            assert values == [1, 2, 3]
            async with store.keep(peer, "b", "kept", ttl=0.3):
                await peer.apply(store.delete, "b")
                async for change in store.watch(peer, "b"):
                    assert change.value == "kept"
                    break
            assert "b" not in store

    asyncio.run(scenario())
