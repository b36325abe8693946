"""The commands and queries of `KeyValue`, in virtual time."""

from __future__ import annotations

import pydoc
from dataclasses import make_dataclass
from random import Random
from typing import Any

import pytest

from support.virtual.executors import Leader
from support.virtual.inline_cluster import InlinePeer
from zmqraft import DecodeError, KeyValue, LeaseLostError, Replicated, command
from zmqraft.replicated.recipes import key_value
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.objects import steady_time_us


@pytest.fixture
def kv() -> KeyValue:
    return KeyValue()


@pytest.fixture
def peer(kv: KeyValue) -> InlinePeer:
    return InlinePeer(kv)


def test_compare_and_swap(peer: InlinePeer, kv: KeyValue) -> None:
    first = peer.apply(kv.put, "a", [1])
    assert kv.get_with_revision("a") == ([1], first)
    assert peer.apply(kv.put, "a", 2, revision=0) == 0
    assert peer.apply(kv.put, "a", 2, revision=first) > first
    assert peer.apply(kv.delete, "a", revision=first) == 0
    assert peer.apply(kv.update, {"a": None, "b": 3}, revisions={"b": 1}) == 0
    assert peer.apply(kv.update, {"a": None, "b": 3}, revisions={"b": 0}) > 0
    assert (kv.items(), kv.get("a", "?"), kv["b"], "a" in kv, len(kv)) == ({"b": 3}, "?", 3, False, 1)
    assert ([*kv], dict(kv)) == (["b"], {"b": 3})
    assert peer.apply(kv.delete, "a") == 0


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"value": None}, ValueError, "use delete"),
        ({"key": 1}, TypeError, "must be a string"),
        ({"ttl": 0}, ValueError, "ttl must be a positive"),
        ({"ttl": 1, "lease": 1}, ValueError, "not both"),
        ({"lease": 1}, LeaseLostError, "lease 1"),
    ],
)
def test_rejects_invalid_put(
    peer: InlinePeer, kv: KeyValue, arguments: dict[str, Any], error: type[Exception], message: str
) -> None:
    peer.apply(kv.put, "a", "old", ttl=5)
    with pytest.raises(error, match=message):
        peer.apply(kv.put, **{"key": "a", "value": "new", **arguments})
    assert kv["a"] == "old"
    peer.pass_time(5)
    assert "a" not in kv


def test_only_latest_ttl_counts(peer: InlinePeer, kv: KeyValue) -> None:
    peer.apply(kv.update, dict.fromkeys(("short", "kept", "longer", "recreated"), 1), ttl=1)
    peer.apply(kv.put, "kept", 2)
    peer.apply(kv.put, "longer", 2, ttl=5)
    assert peer.apply(kv.put, "short", 2, revision=0) == 0
    peer.apply(kv.delete_prefix, "recreated")
    peer.apply(kv.put, "recreated", 2)
    assert peer.cluster.store.space(timers.TIMERS).length == 1
    peer.pass_time(2)
    assert [*kv.items()] == ["kept", "longer", "recreated"]
    peer.pass_time(3)
    assert [*kv.items()] == ["kept", "recreated"]


def test_postponed_deadline_leaves_the_index_alone(
    peer: InlinePeer, kv: KeyValue, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer.apply(kv.update, {"a": 1, "b": 1}, ttl=2)
    index = [*kv._due]
    peer.apply(kv.put, "a", 2, ttl=4)
    peer.apply(kv.put, "b", 2, ttl=6)
    assert [*kv._due] == index
    # Reads omit expired keys before the timer has run.
    now = steady_time_us(kv)
    for seconds, keys in ((3, ["a", "b"]), (5, ["b"]), (7, [])):
        with monkeypatch.context() as patch:
            patch.setattr(key_value, "steady_time_us", lambda _, seconds=seconds: now + seconds * 10**6)
            assert ([*kv], len(kv)) == (keys, len(keys))
    peer.pass_time(5)
    assert [*kv._items] == ["b"]
    peer.pass_time(2)
    assert not (kv._items)
    assert not (kv._expiry)
    assert not (kv._due)


def test_scans_in_pages(peer: InlinePeer, kv: KeyValue) -> None:
    revisions = {key: peer.apply(kv.put, key, key.upper()) for key in ("b/3", "a", "b/1", "b/2", "b/4", "c")}
    items = [(key, key.upper(), revisions[key]) for key in sorted(revisions)]
    assert kv.scan("b/", limit=2) == (items[1:3], "b/3", kv.revision)
    assert kv.scan("b/", start="b/3", limit=2) == (items[3:5], None, kv.revision)
    assert kv.scan(start="b/2", stop="c").items == items[2:5]
    assert kv.scan("b/", start="c").items == kv.scan("b/", stop="a").items == []
    with pytest.raises(ValueError, match="limit must be positive"):
        kv.scan(limit=0)


def test_prefix_deletion_calls_an_overridden_delete() -> None:
    class Audited(KeyValue):
        def __init__(self) -> None:
            super().__init__()
            self.deleted: list[str] = []

        @command
        def delete(self, key: str, *, revision: int | None = None) -> int:
            self.deleted.append(key)
            return super().delete(key, revision=revision)

    peer = InlinePeer(store := Audited())
    peer.apply(store.update, {"a/1": 1, "a/2": 2, "b": 3})
    assert peer.apply(store.delete_prefix, "a/") == 2
    assert (store.deleted, store.items()) == (["a/1", "a/2"], {"b": 3})


def test_prefix_deletion_is_atomic_and_bounded(peer: InlinePeer, kv: KeyValue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_value, "_DELETE_COUNT_MAX", 3)
    peer.apply(kv.update, dict.fromkeys(("a", "b/1", "b/2", "b/3", "b/4", "b/5", "c"), 1))
    for limit in (None, 4):
        with pytest.raises(ValueError, match="more than 3 keys start with 'b/'"):
            peer.apply(kv.delete_prefix, "b/", limit=limit)
    assert len(kv) == 7
    assert [peer.apply(kv.delete_prefix, "b/", limit=limit) for limit in (2, None, None)] == [2, 3, 0]
    assert [*kv] == ["a", "c"]


@pytest.mark.slow
def test_behaves_like_dict(peer: InlinePeer, kv: KeyValue, seed: int) -> None:
    random, expected = Random(seed), dict[str, tuple[int, int]]()
    for number in range(500):
        key = random.choice("abcdefgh")
        current = expected.get(key, (None, 0))[1]
        revision = random.choice((None, 0, current, current + 1))
        matches = revision in (None, current)
        if random.random() < 0.6:
            written = peer.apply(kv.put, key, number, revision=revision)
            assert bool(written) == matches
            expected |= {key: (number, written)} if matches else {}
        else:
            assert bool(peer.apply(kv.delete, key, revision=revision)) == (matches and key in expected)
            if matches:
                expected.pop(key, None)
        assert kv.scan().items == [(key, *expected[key]) for key in sorted(expected)]


def test_undecodable_value_can_be_replaced_deleted_and_expired() -> None:
    gone = make_dataclass("Gone", ["number"])
    old = Leader(kv := KeyValue(), types=[gone])
    locks: Any = old.view.instance(LOCKS)
    old.apply(locks.grant, 1, 1000)
    old.apply(kv.update, {key: gone(1) for key in ("put", "update", "delete", "unset", "prefix/1", "ttl")}, ttl=10)
    old.apply(kv.put, "lease", gone(1), lease=1)

    leader = Leader(kv := KeyValue(), old.store)
    with pytest.raises(DecodeError):
        kv["put"]
    assert leader.apply(kv.put, "put", 1, revision=0) == 0
    assert leader.apply(kv.put, "put", 1)
    assert leader.apply(kv.update, {"update": 2, "unset": None})
    assert leader.apply(kv.delete, "delete")
    assert leader.apply(kv.delete_prefix, "prefix/") == 1
    locks = leader.view.instance(LOCKS)
    leader.apply(locks.release, 1)
    leader.pass_time(10)
    assert kv.items() == {"put": 1, "update": 2}
    assert (len(kv._expiry), leader.store.space(timers.TIMERS).length) == (0, 0)


@pytest.mark.parametrize("subject", [KeyValue, KeyValue.put, KeyValue().put])
def test_help_shows_docstring_of_command(subject: object) -> None:
    assert "Set the value of a key." in pydoc.render_doc(subject)


class Carts(Replicated):
    def __init__(self) -> None:
        self.carts = KeyValue()
        self.carts.put("ada", ["tea"])

    @command
    def run(self, edit: str) -> None:
        eval(edit, {"carts": self.carts})


@pytest.mark.parametrize(
    "value",
    [
        "carts['ada']",
        "carts.get('ada')",
        "carts.get_many(['ada'])['ada']",
        "carts.get_with_revision('ada')[0]",
        "carts.items()['ada']",
        "carts.scan().items[0].value",
    ],
)
@pytest.mark.parametrize("ttl", [None, 60])
def test_command_cannot_edit_value_in_place(value: str, ttl: float | None) -> None:
    leader = Leader(shop := Carts())
    revision = leader.apply(shop.carts.put, "ada", ["tea"], ttl=ttl)
    for before in ("None", "carts.put('ada', ['egg'])", "carts.touch('ada', 5)"):
        with pytest.raises(TypeError, match=r"edit a copy\.deepcopy\(\) of it, and put\(\) that"):
            leader.apply(shop.run, f"{before}, {value}.append('jam')")
    assert shop.carts.get_with_revision("ada") == (["tea"], revision)
    leader.apply(shop.run, f"carts.put('ada', [*{value}, 'jam']), carts.put('bob', {value})")
    assert shop.carts.items() == {"ada": ["tea", "jam"], "bob": ["tea", "jam"]}


def test_upgrade_can_edit_value_in_place_which_keeps_the_revision() -> None:
    leader = Leader(old := Carts())
    revision = leader.apply(old.carts.put, "ada", ["tea"])
    new = type("Carts", (Carts,), {"version": 2, "upgrade": lambda self, _: self.carts["ada"].append("jam")})()
    Leader(new, leader.store)
    assert new.carts.get_with_revision("ada") == (["tea", "jam"], revision)


def test_initial_value_has_a_revision() -> None:
    leader = Leader(shop := Carts())
    _, revision = shop.carts.get_with_revision("ada")
    assert [bool(leader.apply(shop.carts.put, "ada", [], revision=each)) for each in (0, revision, revision)] == [
        False,
        True,
        False,
    ]


@pytest.mark.quick("values larger than a page")
@pytest.mark.parametrize(
    ("count", "key_length", "value"),
    [(450, 3, "x" * 20_000), (3, 3, "x" * 3_000_000), (150, 60_000, 1), (11, 3, [0] * 100_000), (26, 3, [()] * 10_000)],
    ids=["values", "values larger than a page", "keys", "items", "containers"],
)
def test_scan_ends_page_by_size(peer: InlinePeer, kv: KeyValue, count: int, key_length: int, value: object) -> None:
    keys = [str(number).zfill(key_length) for number in range(count)]
    for key in keys:
        peer.apply(kv.put, key, value)
    client = peer.client()
    found = []
    start: str | None = ""
    while start is not None:
        page = client.query(KeyValue.scan, start=start, limit=500)
        assert page.items
        found += [item.key for item in page.items]
        start = page.next_key
    assert found == keys
