"""Keys of `KeyValue` that expire, in virtual time."""

from __future__ import annotations

import math
from dataclasses import make_dataclass
from itertools import islice
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from support.virtual.executors import START_US, WRITER, Leader, reloaded
from zmqraft import CommandError, JobQueue, KeyValue, Replicated, command
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.messages import RESET_TIME, RETURNED, Commands, OpenSession
from zmqraft.replicated.recipes import key_value
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.locks import LOCKS


def locks_of(leader: Leader) -> Any:
    return leader.view.instance(LOCKS)


def is_empty(leader: Leader) -> bool:
    names = [name for name in leader.store.spaces if name.startswith(("KeyValue.", timers.TIMERS))]
    return not any(leader.store.space(name).length for name in names)


def test_expired_key_is_invisible_before_it_is_deleted() -> None:
    leader = Leader(kv := KeyValue())
    revision = leader.apply(kv.update, dict.fromkeys("abcdez", 7), ttl=1)
    live = leader.apply(kv.put, "live", 1, ttl=3)
    leader.executor._timers._scheduler.next_due_us = lambda _: math.inf
    leader.executor._timers._scheduler.due_queues = lambda *_: []
    leader.pass_time(1)
    assert len(kv._items) == 7
    assert (kv.get("a"), kv.get_with_revision("a"), "a" in kv) == (None, (None, 0), False)
    assert kv.items() == dict(kv) == kv.get_many(["a", "live", "never"]) == {"live": 1}
    assert ([*kv], len(kv), kv.ttl("a"), kv.scan(limit=1)[:2]) == (["live"], 1, 0, ([("live", 1, live)], None))
    with pytest.raises(KeyError):
        kv["a"]
    with pytest.raises(KeyError):
        leader.apply(kv.incr, "a", create=False)
    assert not leader.apply(kv.put, "a", 1, revision=revision)
    assert not leader.apply(kv.touch, "a", 5)
    assert not leader.apply(kv.delete, "a")
    assert leader.apply(kv.put, "b", 1, revision=0)
    assert (leader.apply(kv.incr, "c"), kv.ttl("c")) == (1, None)
    assert [leader.apply(kv.delete_prefix, "", limit=1) for _ in range(4)] == [1, 1, 1, 0]
    del leader.executor._timers._scheduler.next_due_us, leader.executor._timers._scheduler.due_queues
    leader.apply(kv.put, "next", 1, ttl=5)
    assert [*kv._items] == ["next"]


@pytest.mark.slow
@pytest.mark.parametrize("key_length", [1, 65_500])
def test_backlog_after_restart(key_length: int) -> None:
    old = Leader(kv := KeyValue())
    for batch in "ab":
        old.apply(kv.update, {f"{batch * key_length}{number}": 1 for number in range(25)}, ttl=1)
    leader = Leader(kv := KeyValue(), reloaded(old.store), wall_us=START_US + 10**7)
    assert is_empty(leader)
    for store in [old.store, *(proposal.store for proposal in leader.proposals)]:
        leader.store = store
        assert (len(kv), kv.items()) == (0, {})


@pytest.mark.slow
def test_expiry_keeps_up_with_batched_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader(kv := KeyValue())
    _, session_id = leader.request(OpenSession(), WRITER)

    def slow_ttl_us(ttl: float) -> int:
        leader.wall_us += 2000
        return round(ttl * 1e6)

    def slow_islice(items: Any, count: int) -> list[Any]:
        taken = [*islice(items, count)]
        leader.wall_us += 1500 * len(taken)
        return taken

    # On this busy machine, writing a key takes 2 ms, and deleting it 1.5 ms.
    monkeypatch.setattr(key_value, "_ttl_us", slow_ttl_us)
    monkeypatch.setattr(key_value, "islice", slow_islice)
    for number in range(1, 21):
        call = leader.invocation(kv.update, {f"{number}/{each}": 1 for each in range(200)}, ttl=1)
        batch = Commands(session_id, number, member_id=None, calls=[call])
        leader.executor.inbox.append(PendingRequest(batch, WRITER, route=None, reply=lambda _: None, size=0))
    leader.run()
    assert leader.now() > 20 * 200 * 0.002
    assert 400 <= max(proposal.store.space("KeyValue._items").length for proposal in leader.proposals) <= 1000


@pytest.mark.slow
def test_slow_commands_do_not_wait_longer_for_unrelated_timers() -> None:
    class Slow(Replicated):
        @command
        def schedule(self) -> None:
            for _ in range(1000):
                self.call_later(0.01, self.take, 0.005)

        @command
        def take(self, seconds: float) -> None:
            leader.wall_us += round(seconds * 1e6)
            durations.append(seconds)

    durations: list[float] = []
    leader = Leader(slow := Slow())
    _, session_id = leader.request(OpenSession(), WRITER)
    leader.apply(slow.schedule)
    for number in range(1, 6):
        batch = Commands(session_id, number, member_id=None, calls=[leader.invocation(slow.take, 0.3)])
        leader.executor.inbox.append(PendingRequest(batch, WRITER, route=None, reply=lambda _: None, size=0))
    leader.run()
    assert len(durations) == 1005
    assert durations[:50].count(0.3) == 5


@pytest.mark.slow
def test_matches_model(seed: int) -> None:
    leader, random = Leader(kv := KeyValue()), Random(seed)
    model: dict[str, tuple[int, float]] = {}
    for now in range(300):
        key, ttl = random.choice("abcd"), random.choice((None, 1, 3, 10, 30))
        deadline = now + (ttl or math.inf)
        match random.randrange(4):
            case 0:
                leader.apply(kv.put, key, now, ttl=ttl)
                model[key] = (now, deadline)
            case 1:
                value, deadline = model.get(key, (0, deadline))
                assert leader.apply(kv.incr, key, -2, ttl=ttl) == value - 2
                model[key] = (value - 2, deadline)
            case 2:
                assert leader.apply(kv.touch, key, ttl) == (key in model)
                model |= {key: (model[key][0], deadline)} if key in model else {}
            case 3:
                assert bool(leader.apply(kv.delete, key)) == bool(model.pop(key, None))
        assert {key: (kv[key], now + (kv.ttl(key) or math.inf)) for key in kv._items} == model
        assert leader.store.space(timers.TIMERS).length <= 1
        leader.pass_time(1)
        model = {key: row for key, row in model.items() if row[1] > now + 1}
    leader.apply(kv.delete_prefix, "")
    leader.pass_time(30)
    assert is_empty(leader)


def test_incr_needs_integers_and_keeps_lease() -> None:
    leader = Leader(kv := KeyValue())
    leader.apply(locks_of(leader).grant, 1, 100)
    leader.apply(kv.update, {"int": 1, "str": "1", "bool": True}, lease=1)
    for key, amount in (("str", 1), ("bool", 1), ("int", 0.5)):
        with pytest.raises(TypeError, match="integer"):
            leader.apply(kv.incr, key, amount)
    for ttl in (0, math.inf, math.nan):
        with pytest.raises(ValueError, match="ttl must be"):
            leader.apply(kv.incr, "int", ttl=ttl)
    assert (leader.apply(kv.incr, "int", ttl=5), kv.ttl("int")) == (2, None)
    leader.apply(locks_of(leader).release, 1)
    assert is_empty(leader)


def test_keys_expire_on_full_disk() -> None:
    leader = Leader(kv := KeyValue())
    leader.apply(locks_of(leader).grant, 1, 100)
    leader.apply(kv.put, "leased", 1, lease=1)
    for key, ttl in (("a", 1), ("b" * 200, 5), ("a", 10)):
        leader.apply(kv.put, key, 1, ttl=ttl)
    leader.disk_shortage = "the disk is full"
    # The timer finds no expired key. If it had to wait for space, so would the other timers of the object.
    leader.pass_time(2)
    leader.apply(locks_of(leader).release, 1)
    assert "leased" not in kv._items
    leader.pass_time(8)
    assert is_empty(leader)


def test_keys_keep_their_ttl_when_time_is_set_back() -> None:
    leader = Leader(kv := KeyValue())
    leader.apply(kv.put, "before", 1, ttl=10)
    for days in (1, 2):
        leader.wall_us = leader._started_us = START_US - days * 86_400 * 10**6
        assert leader.call((RESET_TIME, None, int(leader.wall_seconds()).to_bytes(8), b"")) == RETURNED
    leader.apply(kv.put, "after", 1, ttl=20)
    assert (kv.ttl("before"), kv.ttl("after")) == (10, 20)
    leader.pass_time(10)
    assert [*kv._items] == ["after"]


def test_key_does_not_expire_during_consistent_read() -> None:
    leader = Leader(kv := KeyValue())
    leader.apply(kv.put, "a", 1, ttl=1)
    with leader.view.reading():
        assert kv.get("a") == 1
        leader.wall_us += 10**6
        assert kv["a"] == kv.get("a") == 1
    assert "a" not in kv


class Busy(Replicated):
    def __init__(self) -> None:
        self.keys, self.jobs, self.ticks_before_sweeps = KeyValue(), JobQueue(), 0
        self.padding = b""

    @command
    def start(self, tick_count: int) -> None:
        self.keys.put("key", 1, ttl=2)
        self.jobs.put("job", delay=2)
        for _ in range(tick_count):
            self.call_later(1, self.tick)

    @command
    def tick(self) -> None:
        self.padding = bytes(1000)  # So the first tick needs space.
        self.ticks_before_sweeps += bool(self.keys._items or self.jobs.counts()["delayed"])


@pytest.mark.slow
@pytest.mark.parametrize("was_disk_full", [False, True])
def test_keys_and_jobs_do_not_wait_for_a_backlog_of_timers(was_disk_full: bool) -> None:
    leader = Leader(busy := Busy())
    leader.apply(busy.start, 2000)
    if was_disk_full:
        with patch.object(leader, "disk_shortage", "the disk is full"):
            leader.pass_time(1.5)
        assert busy.ticks_before_sweeps == 0
    leader.wall_us += 10**7
    leader.run()
    assert busy.ticks_before_sweeps < 2000


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_admin_cannot_cancel_the_timer_of_all_keys_or_jobs(is_rolled_back: bool) -> None:
    class WithoutRecipes(Replicated):
        pass

    leader = Leader(busy := Busy())
    leader.apply(busy.start, 0)
    if is_rolled_back:
        leader = Leader({"Busy": WithoutRecipes()}, leader.store)
        leader.pass_time(100)
    for timer_id, _ in timers.list_timers(leader.store.spaces, timers.TIMERS):
        with pytest.raises(CommandError, match="cannot be cancelled"):
            leader.apply(locks_of(leader).cancel_timer, timer_id)
    Leader(busy := Busy(), leader.store).pass_time(200)
    assert (len(busy.keys._items), busy.jobs.counts()["ready"]) == (0, 1)


def test_expired_values_of_older_code_are_deleted_without_decoding() -> None:
    # Decoding a batch of large values could exceed the time limit of a command, in every attempt.
    old, new = make_dataclass("Row", ["id"]), make_dataclass("Row", ["id", ("note", str, "")])
    leader = Leader(kv := KeyValue(), types=[old])
    leader.apply(kv.put, "first", [old(1)], ttl=1)
    leader.apply(kv.put, "second", [old(2)], ttl=5)
    leader = Leader(KeyValue(), leader.store, types=[new])
    with patch.object(Codec, "rebuild", autospec=True, side_effect=Codec.rebuild) as rebuild:
        leader.pass_time(2)
        leader.pass_time(4)
    assert is_empty(leader)
    rebuild.assert_not_called()


class Shop(Replicated):
    def __init__(self) -> None:
        self.carts = KeyValue()

    @command
    def add(self, user: str, item: str) -> int:
        self.carts.put(user, [*self.carts.get(user, []), item], ttl=1)
        self.carts.touch(user, 10)
        return len(self.carts)


def test_nested_store() -> None:
    leader = Leader(shop := Shop())
    for item in "ab":
        assert leader.apply(shop.add, "ada", item) == 1
        leader.pass_time(9)
    assert shop.carts.items() == {"ada": ["a", "b"]}
    leader.pass_time(1)
    assert not shop.carts._items
