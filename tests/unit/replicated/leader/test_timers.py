"""Timers that are postponed, wait for other code, fail, or are behind a backlog. See also test_executor.py."""

from __future__ import annotations

from dataclasses import make_dataclass
from typing import Any

import pytest

from support.virtual.executors import WRITER, Leader, reloaded
from zmqraft import (
    AccessDeniedError,
    CommandError,
    KeyValue,
    LeaseLostError,
    QuotaExceededError,
    Replicated,
    SchemaError,
    command,
)
from zmqraft.replicated import Queue, Table, Timer
from zmqraft.replicated.leader.executor import Proposal
from zmqraft.replicated.leader.worker import Aborted, TimedCall
from zmqraft.replicated.messages import DROP, RESET_TIME, RETURNED, Commands, OpenSession, decode_result
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.records import Store

DAY = 86_400


class Base(Replicated):
    def __init__(self) -> None:
        self.events: Queue[Any] = Queue()
        self.timers: Table[int, Timer] = Table()
        self.is_broken = True

    @command
    def plan(self, name: str, delay: float, events: list[Any], lease: int | None = None) -> int:
        for event in events:
            if lease is None:
                timer = self.call_later(delay, getattr(self, name), event)
            else:
                timer = self.call_on_lease_end(lease, getattr(self, name), event)
            self.timers[timer.id] = timer
        return timer.id

    @command
    def record(self, event: Any) -> None:
        self.events.append(event)

    @command
    def fail(self, event: Any) -> None:
        if self.is_broken:
            raise TypeError("broken")
        self.record(event)

    @command
    def repair(self) -> None:
        self.is_broken = False

    @command
    def cancel(self, timer_id: int) -> bool:
        return self.timers[timer_id].cancel()


class App(Base):
    @command
    def special(self, event: Any) -> None:
        self.record(event)


class Upgraded(App):
    version = 2


class RenamedParameter(Base):
    @command
    def special(self, other: Any = None) -> None: ...


class NewParameter(Base):
    @command
    def special(self, event: Any, other: Any) -> None: ...


class Unfit(Base):
    @command
    def special(self, event: Any) -> None:
        raise SchemaError("would drop a field")


def locks_of(leader: Leader) -> Any:
    return leader.view.instance(LOCKS)


def counts(leader: Leader) -> dict[str, int]:
    """Return the number of timers in each state that has any."""
    lengths = {state: leader.store.space(name).length for state, name in timers.PROBLEMS.items()}
    return {state: length for state, length in lengths.items() if length}


def is_empty(store: Store) -> bool:
    return not any(space.length for name, space in store.spaces.items() if name.startswith(("#timers", "#leases")))


# --- postponed timers -------------------------------------------------------------------------------------------------


def test_timers_keep_their_order_while_an_upgrade_waits() -> None:
    old = Leader(app := App(), members="ab")
    for delay in (3, 9, 9.5):
        old.apply(app.plan, "record", delay, [delay])
    leader = Leader({"App": (app := Upgraded())}, old.store, members="ab")
    leader.proposals.clear()
    for _ in range(44):
        leader.pass_time(0.25)
    assert leader.proposals == []
    leader.announce("b", {"App": Upgraded()})
    assert app.events == [3, 9, 9.5]


def test_timers_pause_under_code_that_is_older_than_the_data() -> None:
    new = Leader({"App": (app := Upgraded()), "KeyValue": (kv := KeyValue())})
    new.apply(app.plan, "record", 1, ["first"])
    new.apply(app.plan, "record", 200, ["second"])
    new.apply(kv.put, "key", 1, ttl=2)
    old = Leader([App(), kv := KeyValue()], new.store)
    old.pass_time(30 * DAY)
    assert (len(kv), counts(old)) == (0, {})
    Leader({"App": (app := Upgraded())}, old.store).pass_time(200)
    assert app.events == ["first", "second"]


def test_timer_asks_for_a_handover_to_the_member_that_has_its_command() -> None:
    new = Leader(app := App(), peer_id="b", members="ab")
    new.apply(app.plan, "special", 1, ["first"])
    new.apply(app.plan, "record", 2, ["second"])
    old = Leader({"App": (base := Base())}, new.store, members="ab")
    old.pass_time(3)
    assert (old.proposals[-1].successor, base.events, counts(old)) == ("b", [], {})
    Leader(app := App(), old.store, peer_id="b", members="ab")
    assert app.events == ["first", "second"]


# --- waiting timers ---------------------------------------------------------------------------------------------------


@pytest.mark.quick("Base")
@pytest.mark.parametrize("code", [Base, RenamedParameter, NewParameter, Unfit, App])
def test_timer_waits_for_code_that_can_run_it(code: type[Base]) -> None:
    # `App` has the command, but lacks the class of its argument.
    kind = make_dataclass("Event", ["number"])
    first = Leader(app := App(), types=[kind])
    first.apply(app.plan, "special", 1, [kind(number) for number in range(300)])
    first.apply(app.plan, "record", 2, ["healthy"])
    first.apply(app.plan, "record", 1000, ["later"])

    unfit = Leader({"App": (base := code())}, first.store, types=[] if code is App else [kind])
    unfit.pass_time(2)
    assert base.events == ["healthy"]
    unfit.proposals.clear()
    for _ in range(15):
        unfit.pass_time(61)
    assert (counts(unfit), unfit.proposals) == ({"waiting": 300}, [])

    store = reloaded(unfit.store._replace(time_us=unfit.store.time_us + DAY * 10**6))
    leader = Leader(app := App(), store, types=[kind])
    assert app.events == ["healthy", *map(kind, range(300)), "later"]
    assert is_empty(leader.store)


def test_waiting_timer_is_tried_once_a_minute() -> None:
    class Picky(Base):
        @command
        def special(self, event: Any) -> None:
            if self.is_broken:
                raise SchemaError("not yet")
            self.record(event)

    leader = Leader(app := Picky())
    leader.apply(app.plan, "special", 0, ["event"])
    leader.apply(app.repair)
    leader.pass_time(59)
    assert not app.events
    leader.pass_time(2)
    assert app.events == ["event"]


# --- failed timers ----------------------------------------------------------------------------------------------------


def test_failing_timer_ends_and_runs_again_only_on_request(caplog: pytest.LogCaptureFixture) -> None:
    leader = Leader(app := App())
    timer_id = leader.apply(app.plan, "fail", 0, ["event"])
    leader.pass_time(180)
    assert counts(leader) == {"retrying": 1}
    leader.pass_time(5)
    assert counts(leader) == {"failed": 1}
    assert "a timer for App.fail failed and is no longer retried" in caplog.text
    leader.apply(app.repair)
    leader = Leader(app := App(), reloaded(leader.store))
    leader.pass_time(30 * DAY)
    assert not app.events
    assert [leader.apply(locks_of(leader).retry_timer, timer_id) for _ in range(2)] == [True, False]
    assert app.events == ["event"]
    assert is_empty(leader.store)


def test_retry_runs_failed_timer_after_time_was_set_back() -> None:
    leader = Leader(app := App())
    timer_id = leader.apply(app.plan, "fail", 0, ["event"])
    leader.pass_time(200)
    leader.wall_us, leader._started_us = leader.wall_us - DAY * 10**6, leader._started_us - DAY * 10**6
    assert leader.call((RESET_TIME, None, int(leader.wall_seconds()).to_bytes(8), b"")) == RETURNED
    assert leader.apply(locks_of(leader).retry_timer, timer_id)
    assert counts(leader) == {"retrying": 1}


def test_retry_does_not_run_a_timer_early() -> None:
    leader = Leader(app := App())
    assert not leader.apply(locks_of(leader).retry_timer, leader.apply(app.plan, "record", 1, ["event"]))


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(1100, 1), (20, 2**20)], ids=["many", "large"])
def test_all_failed_timers_are_kept(count: int, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "ATTEMPTS_MAX", 1)  # Only saves time.
    leader = Leader(app := App())
    ids = [leader.apply(app.plan, "fail", 1, [bytes(size)]) for _ in range(count)]
    leader.pass_time(2)
    assert [timer_id for timer_id, _ in timers.list_timers(leader.store.spaces, timers.FAILED)] == ids[::-1]
    leader.apply(app.repair)
    assert leader.apply(locks_of(leader).retry_timer, ids[0])
    assert (app.events, counts(leader)) == ([bytes(size)], {"failed": count - 1})


def test_failed_timers_fill_the_quota_until_they_are_cancelled() -> None:
    leader = Leader(app := App(), state_size=2**20)
    ids = [leader.apply(app.plan, "fail", 1, [bytes(600_000)]) for _ in range(2)]
    leader.pass_time(200)
    assert counts(leader) == {"failed": 2}
    with pytest.raises(QuotaExceededError, match=r"timers\.failed"):
        leader.apply(app.plan, "record", 1, ["event"])
    assert leader.apply(locks_of(leader).cancel_timer, ids[0])
    assert leader.apply(app.plan, "record", 1, ["event"])


def test_cancel_and_drop_remove_failed_timers() -> None:
    leader = Leader(app := App())
    ids = [leader.apply(app.plan, "fail", 0, ["event"]) for _ in range(3)]
    leader.pass_time(200)
    assert [leader.apply(app.cancel, ids[0]) for _ in range(2)] == [True, False]
    assert [leader.apply(locks_of(leader).cancel_timer, ids[1]) for _ in range(2)] == [True, False]
    assert counts(leader) == {"failed": 1}
    leader = Leader([], leader.store)
    assert leader.call((DROP, None, b"App", b"")) == RETURNED
    assert is_empty(leader.store)


@pytest.mark.parametrize("name", ["retry_timer", "cancel_timer"])
def test_only_admin_retries_and_cancels(name: str) -> None:
    leader = Leader(app := App())
    call = leader.invocation(getattr(locks_of(leader), name), leader.apply(app.plan, "fail", 0, ["event"]))
    _, (result,) = leader.request(Commands(leader.request(OpenSession(), WRITER)[1], 1, None, [call]), WRITER)
    with pytest.raises(AccessDeniedError, match="needs the role admin"):
        decode_result(leader.services.catalog.definitions[LOCKS].codec, result)


def test_timer_of_a_lock_cannot_be_cancelled() -> None:
    leader = Leader([])
    leader.apply(locks_of(leader).acquire, 1, 4, "job", "holder", True)
    ((timer_id, _),) = timers.list_timers(leader.store.spaces, timers.TIMERS)
    with pytest.raises(CommandError, match="releases a lock"):
        leader.apply(locks_of(leader).cancel_timer, timer_id)


def test_only_a_full_timeout_ends_a_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timers, "ATTEMPTS_MAX", 1)
    leader = Leader(app := App())
    leader.apply(app.plan, "record", 1, ["first", "second"])
    leader.wall_us += 1_000_000
    steps, outcome = leader.executor.steps(), None
    while isinstance(steps.send(outcome), TimedCall):
        outcome = Aborted("")
    assert counts(leader) == {"failed": 1, "retrying": 1}


# --- backlogs ---------------------------------------------------------------------------------------------------------


def entries_until(leader: Leader, seconds: float, space: str, length: int) -> list[Proposal]:
    """Let time pass, and return the entries up to the one after which a space has a length."""
    leader.proposals.clear()
    for _ in range(round(seconds * 4)):
        leader.pass_time(0.25)
    lengths = [proposal.store.space(space).length for proposal in leader.proposals]
    return leader.proposals[: lengths.index(length) + 1]


@pytest.mark.slow
@pytest.mark.parametrize("lease_count", [1, 1000])
def test_ended_leases_delay_no_lock_or_timer(lease_count: int) -> None:
    leader = Leader(kv := KeyValue())
    locks = locks_of(leader)
    for lease in range(1, lease_count + 1):
        leader.apply(locks.grant, lease, 1)
        leader.apply(kv.update, {f"{lease}/{number}": 1 for number in range(2000 // lease_count)}, lease=lease)
    leader.apply(kv.put, "ttl", 1, ttl=1)
    leader.apply(locks.acquire, 5000, 1, "job", "holder", True)
    leader.apply(locks.acquire, 5001, 100, "job", "waiter", True)
    store = entries_until(leader, 1, f"{LOCKS}.requests", 1)[-1].store
    assert store.space("KeyValue._items").length > 1700
    assert not store.space(timers.SCHEDULE).length
    assert (len(kv), locks.requests[5001].is_held) == (0, True)


def test_ended_leases_take_turns_and_keep_their_own_order() -> None:
    leader = Leader(app := App())
    ids = {}
    for lease, events in {1: "abcde", 2: "xy"}.items():
        leader.apply(locks_of(leader).grant, lease, 0.25)
        ids |= {event: leader.apply(app.plan, "record", 0, [event], lease) for event in events}
    # Code that is newer than the data pauses the timers after the leases have ended.
    paused = Leader({"App": Upgraded()}, leader.store, members="ab")
    paused.pass_time(0.25)
    with pytest.raises(LeaseLostError):
        paused.apply(locks_of(paused).grant, 1, 1)
    for event in "ac":
        assert paused.apply(locks_of(paused).cancel_timer, ids[event])
    leader = Leader(app := App(), reloaded(paused.store))
    assert app.events == [*"xbyde"]
    assert is_empty(leader.store)


def test_timer_of_an_ended_lease_fails_like_any_other() -> None:
    leader = Leader(app := App())
    leader.apply(locks_of(leader).grant, 1, 10)
    for name in ("fail", "record"):
        leader.apply(app.plan, name, 0, [name], 1)
    leader.apply(locks_of(leader).release, 1)
    leader.pass_time(200)
    assert (app.events, counts(leader)) == (["record"], {"failed": 1})


@pytest.mark.slow
def test_backlog_of_one_object_does_not_delay_another() -> None:
    leader = Leader({"a": (busy := App()), "b": (other := App())})
    leader.apply(busy.plan, "record", 1, [*range(1000)])
    leader.apply(other.plan, "record", 1, ["event"])
    assert len(entries_until(leader, 1, "b.events", 1)) == 1
    assert busy.events == [*range(1000)]


@pytest.mark.slow
def test_retries_do_not_delay_a_timer_of_the_same_object() -> None:
    leader = Leader(app := App())
    leader.apply(app.plan, "fail", 0, [*range(1000)])
    leader.apply(app.plan, "record", 0.25, ["event"])
    assert len(entries_until(leader, 0.25, "App.events", 1)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fail", "special"])
def test_command_that_keeps_failing_does_not_delay_a_later_timer(name: str) -> None:
    leader = Leader(app := Unfit())
    leader.apply(app.plan, name, 1, [*range(1000)])
    leader.apply(app.plan, "record", 1, ["event"])
    assert len(entries_until(leader, 1, "Unfit.events", 1)) == 1
    assert sum(counts(leader).values()) == 1000


@pytest.mark.parametrize(("failures", "successes"), [(5, 0), (100, 1)])
def test_command_keeps_its_order_after_a_few_failures_or_a_success(failures: int, successes: int) -> None:
    leader = Leader(app := App())
    leader.apply(app.plan, "fail", 0, ["early"] * failures)
    leader.apply(app.repair)
    leader.pass_time(successes)
    for number in range(6):
        leader.apply(app.plan, ["fail", "record"][number % 2], 0.1, [number])
    leader.pass_time(0.1)
    assert app.events[-6:] == [*range(6)]


@pytest.mark.slow
def test_command_that_mostly_fails_does_not_delay_a_later_timer() -> None:
    class Flaky(Base):
        @command
        def special(self, event: Any) -> None:
            assert event % 5 == 0

    leader = Leader(app := Flaky())
    leader.apply(app.plan, "special", 1, [*range(1000)])
    leader.apply(app.plan, "record", 1, ["event"])
    assert len(entries_until(leader, 1, "Flaky.events", 1)) == 1
