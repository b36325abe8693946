"""The Django cache and the rate limit storage, beyond what the suites in tests/upstream cover."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.contrib.sessions.backends.base import UpdateError
from django.test import override_settings
from django.utils.crypto import salted_hmac
from limits.errors import StorageError
from limits.strategies import MovingWindowRateLimiter, SlidingWindowCounterRateLimiter

from support.apps.django_settings import configure_django
from support.command import free_url
from support.process import run_program
from zmqraft import Client, KeyValue, Replicated, RequestError, command
from zmqraft.contrib.connection import Connection
from zmqraft.contrib.django import RaftCache, SessionStore
from zmqraft.contrib.limits import RaftStorage
from zmqraft.errors import ConfigurationError

configure_django()


@pytest.fixture(autouse=True)
def _forget_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.contrib.connection._objects", {})


@pytest.fixture
def cache() -> Iterator[RaftCache]:
    yield (cache := RaftCache("memory", {}))
    cache.connection.close()


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ZMQRAFT_PEERS", f"a={free_url()}")
    monkeypatch.setenv("ZMQRAFT_SECRET", "test")
    yield
    Connection("env").close()


@pytest.mark.quick
def test_values_keep_their_types(cache: RaftCache) -> None:
    for value in (None, True, 0, 1.0, b"", 2**64, 2**1023 - 1, 1 - 2**1023, 2**1023, -(2**5000)):
        cache.set("key", value)
        assert repr(cache.get("key", "missing")) == repr(value)


def test_incr_never_wraps(cache: RaftCache) -> None:
    cache.set_many({"large": 2**64 - 1, "largest": 2**1023 - 1, "pickled": 2**1023})
    assert cache.incr("large") == 2**64
    with pytest.raises(ValueError, match="bits"):
        cache.incr("largest")
    for key, delta in (("pickled", 1), ("large", 0.5)):
        with pytest.raises(TypeError, match="must be integers"):
            cache.incr(key, delta)


def test_badly_signed_value_is_a_miss(cache: RaftCache) -> None:
    client = cache.connection.client
    cache.set("admin", "secret")
    copied = client.query(KeyValue.items)["django//:1:admin"]
    for forged in (copied, b"", "text", 1.5, True):
        client.apply(KeyValue.update, {f"django//:1:{key}": forged for key in "abc"})
        assert cache.get_many("abc") == {}
        assert not cache.has_key("a")
        assert not cache.touch("a")
        with pytest.raises(ValueError, match="not found"):
            cache.incr("a")
        assert not cache.delete("a")
        assert client.query(KeyValue.get, "django//:1:a") is None
        assert cache.get_or_set("b", "new") == cache.get("b") == "new"
        with ThreadPoolExecutor(4) as pool:
            assert sum(pool.map(cache.add, "cccc", "1234")) == 1


def test_secret_key_rotation(cache: RaftCache) -> None:
    cache.set("old", "value")
    with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["test"]):
        cache.set("new", cache.get("old"))
    with override_settings(SECRET_KEY="new"):
        assert cache.get_many(["old", "new"]) == {"new": "value"}


def test_signing_key_is_derived_once(cache: RaftCache, monkeypatch: pytest.MonkeyPatch) -> None:
    derive = Mock(wraps=salted_hmac)
    monkeypatch.setattr("zmqraft.contrib.django.salted_hmac", derive)
    values = {"a": "first", "b": "second"}
    with override_settings(SECRET_KEY=secrets.token_hex()):
        cache.set_many(values)
        assert cache.get_many(values) == values
    assert derive.call_count == 1


def test_aincr_is_atomic_and_keeps_the_deadline(cache: RaftCache) -> None:
    async def main() -> None:
        await cache.aset_many({"count": 0, "other": 0}, 10)
        assert sorted(await asyncio.gather(*(cache.aincr("count") for _ in range(10)))) == [*range(1, 11)]
        await cache.adelete_many(["other"])
        assert await cache.aget_many(["count", "other"]) == {"count": 10}

    asyncio.run(main())
    cache.connection.pass_time(10)
    assert "count" not in cache


def test_clear_and_reset_delete_only_their_own_keys(cache: RaftCache) -> None:
    client, storage = cache.connection.client, RaftStorage("zmqraft://memory")
    client.apply(KeyValue.put, "own", 1)
    storage.incr("hits", 60)
    for prefix in ("sessions", "/", ":1"):
        RaftCache("memory", {"KEY_PREFIX": prefix}).set("key", 1)
    others = client.query(KeyValue.items)
    cache.set_many(many := {f"{number:0240}": number for number in range(1200)})
    assert cache.get_many(many) == many
    cache.clear()
    assert client.query(KeyValue.items) == others
    assert storage.reset() == 1
    assert len(client.query(KeyValue.items)) == 4


@pytest.mark.usefixtures("outage")
def test_outage_keeps_the_session() -> None:
    backend = {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": "env", "OPTIONS": {"timeout": 0.01}}
    with override_settings(CACHES={"default": backend}):
        session = SessionStore("12345678")
        with pytest.raises(RequestError):
            session.get("user")
        with pytest.raises(RequestError):
            asyncio.run(session.aget("user"))
    assert session.session_key == "12345678"


@pytest.mark.usefixtures("outage")
def test_outage_of_the_storage() -> None:
    storage = RaftStorage("zmqraft://env", wrap_exceptions=True, timeout=0.01)
    assert not storage.check()
    with pytest.raises(StorageError):
        storage.incr("hits", 60)


def test_invalid_configuration() -> None:
    for location in ("", "local", "local:", "127.0.0.1:8047"):
        with pytest.raises(ConfigurationError, match="the location must be"):
            RaftCache(location, {})
    with pytest.raises(ConfigurationError, match="MAX_ENTRIES"):
        RaftCache("env", {"OPTIONS": {"MAX_ENTRIES": 10}})
    with pytest.raises(ConfigurationError, match="needs the location 'memory'"):
        Connection("env").pass_time(1)
    for strategy in (MovingWindowRateLimiter, SlidingWindowCounterRateLimiter):
        with pytest.raises(NotImplementedError):
            strategy(RaftStorage("zmqraft://env"))


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total


@pytest.mark.parametrize(("location", "totals"), [("memory", [1, 1]), ("local:{}", [1, 2])])
def test_own_objects(location: str, totals: list[int], tmp_path: Path) -> None:
    with override_settings(ZMQRAFT_OBJECTS=[f"{__name__}:Counter"]):
        connection = RaftCache(location.format(tmp_path), {}).connection
    for total in totals:
        try:
            assert connection.client.apply(Counter.add) == total
        finally:
            connection.close()


def test_fork(tmp_path: Path) -> None:
    """Parallel test processes each get their own memory. Workers share a directory, and outlive their parent."""
    result = run_program("forked_rate_limits", cwd=tmp_path)
    assert result.stdout.splitlines() == ["1 1", "1 2", "2 3"], result.stderr


@pytest.mark.quick
def test_readers_of_the_cluster_see_no_session_cookie(cache: RaftCache) -> None:
    session = SessionStore()
    session._cache = cache
    session.create()
    assert session.exists(session.session_key)
    assert session.session_key not in repr(cache.connection.client.query(KeyValue.items))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("rival", "stored"), [("flush", {}), ("cycle_key", {}), ("save", {"user": 1, "seen": 1})])
def test_concurrent_save_does_not_undo_a_logout(
    rival: str, stored: dict[str, int], is_async: bool, cache: RaftCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply_after_rival(client: Client, *args: object, **kwargs: object) -> object:
        patch.undo()
        getattr(first, rival)()
        return client.apply(*args, **kwargs)

    monkeypatch.setattr("django.contrib.sessions.backends.cache.caches", {"default": cache})
    (first := SessionStore())["user"] = 1
    first.create()
    (second := SessionStore(key := first.session_key))["seen"] = 1
    with monkeypatch.context() as patch, contextlib.nullcontext() if stored else pytest.raises(UpdateError):
        patch.setattr(Client, "apply", apply_after_rival)
        asyncio.run(second.asave()) if is_async else second.save()
    assert SessionStore(key).load() == stored
    cache.connection.pass_time(second.get_expiry_age())
    assert not second.exists(key)


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
def test_keys_of_any_length(cache: RaftCache) -> None:
    """After an error, Flask-Limiter would fall back to empty counters."""
    storage, key = RaftStorage("zmqraft://memory"), "x" * 70_000
    assert [storage.incr(key + user, 60) for user in "aab"] == [1, 2, 1]
    cache.set(key, 5)
    assert (cache.get(key), cache.get(key + "y"), storage.reset()) == (5, None, 2)


def test_location_has_one_peer(cache: RaftCache) -> None:
    cache.set("key", 1)
    with_jobs = Connection("memory", ("zmqraft.JobQueue",))
    with pytest.raises(ConfigurationError, match=r"without zmqraft\.JobQueue"):
        _ = with_jobs.client
    with_jobs.close()
    assert cache.connection.client is with_jobs.client
