"""Faults of the design that replicated calls instead of their effects. Each test has the name of its reproduction.

Those of the lifecycle (``deadline``, ``lost_close``, ``second_start``) are in test_lifecycle.py.
"""

from __future__ import annotations

import asyncio
import collections
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, make_dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgpack
import pytest

import zmqraft.asyncio
from support.applications import KeyValueCluster
from support.command import WAIT_TIMEOUT_S
from support.embedded import HOOKS, Cluster, Shop, timeout_error
from support.local_cluster import RELAXED_TIMEOUTS, RawClient, wait_for
from support.process_cluster import SECRET
from zmqraft import (
    AccessDeniedError,
    Client,
    DecodeError,
    IdempotencyKeyError,
    KeyValue,
    Replicated,
    RequestError,
    SchemaError,
    command,
)
from zmqraft.cli.keys import create_key
from zmqraft.constants import DENIED, OBJECT_QUERY
from zmqraft.protocol.keys import Keys
from zmqraft.replicated.node import messages
from zmqraft.replicated.node.messages import Announce, Commands, OpenSession, Operation, Queries, ReadState, Response
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.codec import Codec, layout
from zmqraft.replicated.store.records import SnapshotLoader


def roll(cluster: KeyValueCluster, code: str) -> None:
    """Deploy code to one peer after the other."""
    for peer_id in cluster.ids:
        if peer_id in cluster.running:
            cluster.kill(peer_id)
        cluster.launch(peer_id, code=code)
        if len(cluster.history[peer_id]) > 1:
            cluster.wait([peer_id], "peer.ready")
    cluster.wait(cluster.ids, "peer.ready")


def read_everywhere(cluster: KeyValueCluster, expression: str) -> list[Any]:
    return [cluster.evaluate(peer_id, f"peer.refresh() or {expression}") for peer_id in cluster.ids]


def send(client: RawClient, operation: Operation, secret: str) -> list[bytes]:
    message_type, frames = messages.encode_request(operation)
    client.send(b"\1", message_type, secret.encode(), *frames)
    return client.receive()[1:]


def request(client: RawClient, operation: Operation, secret: str = SECRET) -> Response:
    return messages.decode_response(send(client, operation, secret))


# --- new code must not change old data --------------------------------------------------------------------------------


def test_replay_with_new_code(tmp_path: Path) -> None:
    code = """
class Account(Replicated):
    def __init__(self):
        self.balance = 1000
    @command
    def pay(self, amount):
        if amount > 100:
            raise ValueError("over the limit")
        self.balance -= amount
objects.append(account := Account())
"""
    with KeyValueCluster(tmp_path, members="a") as cluster:
        roll(cluster, code)
        errors = [cluster.evaluate("a", f"error_of(peer.apply, account.pay, {amount})") for amount in (50, 400)]
        assert errors == [None, "ValueError('over the limit')"]
        roll(cluster, code.replace("> 100", "> 500").replace("= 1000", "= 0"))
        assert read_everywhere(cluster, "account.balance") == [950]
        assert cluster.evaluate("a", "peer.apply(account.pay, 400) or account.balance") == 550


def test_upgrade_runs_twice(tmp_path: Path) -> None:
    code = """
class Account(Replicated):
    version = {}
    def __init__(self):
        self.balance, self.upgrades = 0, []
    @command
    def add(self, euros):
        self.balance += euros * (100 if self.version >= 3 else 1)
    def upgrade(self, old_version):
        self.upgrades.append(old_version)
        if old_version < 3 <= type(self).version:
            self.balance *= 100
objects.append(account := Account())
"""
    with KeyValueCluster(tmp_path, members="a") as cluster:
        roll(cluster, code.format(1))
        cluster.evaluate("a", "peer.apply(account.add, 7)")
        for version in (2, 3, 3):
            roll(cluster, code.format(version))
        assert read_everywhere(cluster, "[account.balance, account.upgrades]") == [[700, [1, 2]]]


# --- acknowledged values must come back the same ----------------------------------------------------------------------


@dataclass
class Invoice:
    amount: int
    paid = False  # The annotation is missing, so this is not a field.


class Books(Replicated):
    def __init__(self) -> None:
        self.invoice = Invoice(5)
        self.values: dict[str, Any] = {}
        self.aliases: dict[str, Any] = {}

    @command
    def store(self, key: str, hook: str) -> None:
        self.values[key] = HOOKS[hook](self)

    @command
    def types(self) -> dict[str, str]:
        return {key: repr(value) for key, value in self.values.items()}


def test_snapshot_changes_values(single: Cluster) -> None:
    values = {"due": datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1))), "seats": bytearray(b"\1\0")}
    peer, books = single.start(Books)
    for key, value in values.items():
        HOOKS["value"] = lambda _, value=value: value
        peer.apply(books.store, key, "value")
    HOOKS["pay"] = lambda books: setattr(books.invoice, "paid", True)
    with pytest.raises((TypeError, ValueError), match=r"Books\.invoice.*paid"):
        peer.apply(books.store, "paid", "pay")
    single.compact("a")
    peer, books = single.start(Books)
    assert peer.apply(books.types) == {key: repr(value) for key, value in values.items()}


def test_unsupported_value_in_state(single: Cluster) -> None:
    peer, (books, _) = single.start(lambda: [Books(), KeyValue()])
    HOOKS["counter"], HOOKS["lock"] = lambda _: collections.Counter("aba"), lambda _: threading.Lock()
    peer.apply(books.store, "words", "counter")
    with pytest.raises(TypeError, match=r"Books\.values.*lock"):
        peer.apply(books.store, "unsupported", "lock")
    single.compact("a")
    assert single.observer(KeyValue()).ready
    assert single.observer(observed := Books()).apply(observed.types) == {"words": "Counter({'a': 2, 'b': 1})"}


def test_alias_majority_wins(single: Cluster) -> None:
    peer, books = single.start(Books)
    HOOKS["alias"] = lambda books: books.aliases.setdefault("ada", {"credit": 0})
    with pytest.raises(ValueError, match=r"Books\.\w+: .* the same dict is in two places"):
        peer.apply(books.store, "1", "alias")
    assert books.values == books.aliases == {}


def test_nested_object_goes_stale(single: Cluster) -> None:
    for value in (1, 2):
        flags = (shop := Shop()).settings
        peer, _ = single.start(lambda shop=shop: shop)
        assert flags.get("key", 0) == value - 1
        HOOKS["set"] = lambda shop, value=value: shop.settings.put("key", value)
        peer.apply(shop.call, "set")
        assert flags.get("key") == shop.settings.get("key") == value
        single.compact("a")


# --- one call or object must not harm the others ----------------------------------------------------------------------


def test_old_client_fails_all_replicas(cluster: Cluster) -> None:
    """The client's dataclass lacks a required field."""
    cluster.start()
    old_item = make_dataclass("Item", ["count"])

    class OldShop(Replicated):
        @command
        def put(self, item: Any) -> None: ...

    with (
        Client(cluster.urls, types=[old_item], **cluster.options()) as client,
        pytest.raises(SchemaError, match=r"Item\.name"),
    ):
        client.options(object="Shop").apply(OldShop.put, old_item(1))
    for total, (peer, shop) in enumerate(map(cluster.__getitem__, "abc"), 1):
        assert peer.apply(shop.add) == total


def test_endless_command(tmp_path: Path) -> None:
    """Its failure is committed, so that the next leader responds to a retry without running it."""
    code = """
class Pages(Replicated):
    def __init__(self):
        self.count = 0
    @command
    def split(self, size, step):
        self.count += 1
        while size > 0:
            size -= step
        return self.count
objects.append(pages := Pages())
options["limits"] = ObjectLimits(command_timeout=1)
"""
    # The raw client does not follow the leader, and the next one would run the command again if it is not committed.
    code += f"""
import functools, zmqraft.replicated.peer as module
module.Settings = functools.partial(module.Settings, **{RELAXED_TIMEOUTS})
"""

    def aborts() -> list[str]:
        return [line for peer_id in "abc" for line in cluster.history[peer_id][0].log if "was aborted" in line]

    with KeyValueCluster(tmp_path) as cluster:
        roll(cluster, code)
        leader_id = cluster.settle()[0]
        with RawClient(cluster.urls[leader_id]) as client:
            arguments = Codec([], []).encode({"size": 1, "step": 0})
            batch = Commands(request(client, OpenSession()).value, 1, None, [("Pages.split", None, arguments, b"")])
            (result,) = request(client, batch).value
        assert "Pages.split was aborted after 1 s" in str(messages.decode_refusal(result))
        cluster.running[leader_id].wait_logged(", in split")
        cluster.wait([leader_id], "status()['objects']['abandonedThreads'] == 0")
        assert cluster.evaluate(leader_id, "peer.apply(pages.split, 1, 1)") == 1
        cluster.kill(leader_id)
        leader_id = cluster.settle()[0]
        with RawClient(cluster.urls[leader_id]) as client:
            assert request(client, batch).value == (result,)
        assert cluster.evaluate(leader_id, "peer.apply(pages.split, 1, 1)") == 2
        assert len(aborts()) == 1


def test_one_object_stops_all_expiry(single: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    HOOKS["schedule"], HOOKS["fail"] = lambda shop: shop.call_later(0, shop.call, "fail"), lambda _: min([])
    peer, (shop, store) = single.start(lambda: [Shop(), KeyValue()])
    peer.apply(shop.call, "schedule")
    peer.apply(store.put, "session", "valid", ttl=0.05)
    wait_for(lambda: "session" not in store, "the expiry")
    assert "a timer for Shop.call failed and will be retried: ValueError" in caplog.text
    HOOKS["fail"] = lambda shop: shop.add()
    wait_for(lambda: shop.total == 1, "the retry")


# --- a key must not do more than its role allows ----------------------------------------------------------------------


def test_writer_forges_internal_entries(tmp_path: Path) -> None:
    with KeyValueCluster(tmp_path, members="a") as cluster:
        cluster.create_keys()
        roll(cluster, "")
        cluster.evaluate("a", "peer.apply(kv.put, 'key', 1, ttl=3600)")
        before = cluster.evaluate("a", "[kv.revision, status()['objects']['versions']]")
        with cluster.peer_client("a") as writer:
            for data in (
                entries.MAGIC + msgpack.packb([1, b"", b"", 0, 2**56, 0, 0]),
                *entries.OBSOLETE_MAGICS,
                b"text",
            ):
                with pytest.raises(RequestError, match="replicated objects"):
                    writer.request_update(None, data)
        with RawClient(cluster.urls["a"], keys=Keys(cluster.keys / "writer")) as writer:
            manifest = msgpack.packb({"KeyValue": [{"KeyValue": 99}, [], []]})
            assert send(writer, Announce("a", 2**56, manifest), SECRET)[0] == DENIED
            calls = [
                (name, None, b"KeyValue", b"") for name in (messages.DROP, "KeyValue.upgrade", "KeyValue.__init__")
            ]
            results = request(writer, Commands(request(writer, OpenSession()).value, 1, None, calls)).value
        assert [result[:1] for result in results] == [messages.REFUSED] * 3
        assert isinstance(messages.decode_refusal(results[0]), AccessDeniedError)
        roll(cluster, "")
        assert cluster.evaluate("a", "[kv.revision, status()['objects']['versions']]") == before
        assert cluster.evaluate("a", "kv['key']") == 1
        assert cluster.put("a", "key", 2)


def test_reader_freezes_peers(tmp_path: Path) -> None:
    """``Decimal(huge_integer)`` takes quadratic time, and holds the GIL. This measures the peer's CPU time."""
    codec = Codec([], [])
    prefix = codec.encode({"key": Decimal(1)}).removesuffix(codec.encode("1"))
    with KeyValueCluster(tmp_path, members="a") as cluster:
        cluster.create_keys()
        create_key(cluster.keys / "reader", "reader")
        roll(cluster, "import time")
        cpu_seconds = cluster.evaluate("a", "time.process_time()")
        with RawClient(cluster.urls["a"], keys=Keys(cluster.keys / "reader")) as reader:
            # The largest arguments that are decoded, and then larger ones, which are dropped.
            largest, dropped = (
                prefix + bytes([layout.INT]) + codec.encode(b"\1" * size)[1:]
                for size in (messages.QUERY_SIZE_MAX - 99, 10**6)
            )
            _, frames = messages.encode_request(Queries([("KeyValue.get", None, dropped, b"")]))
            reader.send(b"\2", OBJECT_QUERY, SECRET.encode(), *frames)
            for _ in range(5):
                (result,) = request(reader, Queries([("KeyValue.get", None, largest, b"")])).value
                with pytest.raises(DecodeError):
                    messages.decode_result(codec, result)
        assert cluster.put("a", "key")
        # One conversion of the largest arguments would take several seconds.
        assert cluster.evaluate("a", "time.process_time()") - cpu_seconds < 3


def test_reader_snapshots(single: Cluster) -> None:
    """Requests for the state neither take snapshots, nor make the leader keep a state for each."""
    peer, shop = single.start()
    member = peer._node.member
    member.snapshot = None
    with RawClient(single.urls["a"]) as reader:
        for _ in range(20):
            peer.apply(shop.add)
            data, is_last = request(reader, ReadState(2**50, None), "sekret").value
    (loader := SnapshotLoader()).feed(data)
    assert is_last
    assert loader.finish().revision == shop.revision
    assert len(member._leader._transfers) <= 4


# --- reads must be neither stale nor torn -----------------------------------------------------------------------------


def test_refresh_stale_during_rebuild(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader commits more after the repair has copied its state."""
    leader, leader_shop = cluster.start()
    cluster.pin_leader("a")
    peer, shop = cluster["c"]
    is_copied, may_continue, finish = threading.Event(), threading.Event(), SnapshotLoader.finish

    def finish_late(loader: SnapshotLoader) -> Any:
        is_copied.set()
        may_continue.wait(WAIT_TIMEOUT_S)
        return finish(loader)

    monkeypatch.setattr(SnapshotLoader, "finish", finish_late)
    cluster.callback(may_continue.set)
    cluster.corrupt("c")
    leader.apply(leader_shop.add)
    assert is_copied.wait(WAIT_TIMEOUT_S)
    assert [leader.apply(leader_shop.add) for _ in range(2)] == [2, 3]
    assert not peer.ready
    timeout_error(peer, lambda caller: caller.refresh(), "did not catch up")
    with ThreadPoolExecutor(1) as thread:
        total = thread.submit(lambda: peer.refresh() or shop.total)
        may_continue.set()
        assert total.result() == 3


def test_key_vanishes_during_put(single: Cluster) -> None:
    """Another thread reads in the middle of a command that replaces the key."""
    peer, shop = single.start()
    peer.apply(shop.settings.put, "flag", "old")

    def replace(draft: Shop) -> Any:
        draft.settings.delete("flag")
        with ThreadPoolExecutor(1) as thread:
            seen = thread.submit(lambda: shop.settings.get("flag")).result()
        draft.settings.put("flag", "new")
        return seen

    HOOKS["replace"] = replace
    assert (peer.apply(shop.call, "replace"), shop.settings["flag"]) == ("old", "new")


# --- a call must run once, run the right method, and keep its result --------------------------------------------------


def test_options_drop_request_id(single: Cluster) -> None:
    peer, shop = single.start()
    once = peer.options(idempotency_key="order 1")
    assert once.apply(shop.add, 100) == once.options(timeout=60).apply(shop.add, 100) == 100
    with pytest.raises(IdempotencyKeyError):
        once.apply(shop.add, -30)
    assert shop.total == 100


def test_wrong_command_runs(single: Cluster) -> None:
    def without_wraps(method: Callable[[Any, int], int]) -> Callable[[Any, int], int]:
        return lambda self, amount: method(self, amount)

    class Account(Replicated):
        @command
        @without_wraps
        def deposit(self, amount: int) -> int:
            return amount

        @command
        @without_wraps
        def withdraw(self, amount: int) -> int:
            return -amount

    peer, account = single.start(Account)
    assert (peer.apply(account.deposit, 100), peer.apply(account.withdraw, 100)) == (100, -100)
    assert single.client().apply(Account.deposit, 100) == 100


def test_result_forgotten_early(single: Cluster) -> None:
    async def scenario() -> None:
        async with single.peer("a", shop := Shop(), zmqraft.asyncio.Peer) as peer:
            once = peer.options(idempotency_key="first")
            assert await once.apply(shop.add) == 1
            for _ in range(17):
                await asyncio.gather(*(peer.apply(shop.add) for _ in range(1000)))
            assert (await once.apply(shop.add), shop.total) == (1, 17_001)

    asyncio.run(scenario())
