"""Deploying other code against existing data."""

from __future__ import annotations

import enum
import functools
import gc
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import field, make_dataclass, replace
from typing import Any, NamedTuple
from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import create_model

from support.executors import NO_DATA, WRITER, Leader, view_of
from zmqraft import Replicated, command
from zmqraft.errors import CommandError, DecodeError, IdempotencyKeyError, SchemaError
from zmqraft.replicated import Queue, Table, unknown_fields
from zmqraft.replicated.calls import Callee, hash_key
from zmqraft.replicated.hosting import catalog_of
from zmqraft.replicated.node import compatibility, manifests
from zmqraft.replicated.node.executor import Proposal, Request
from zmqraft.replicated.node.messages import POSTPONED, Commands, OpenSession, decode_result
from zmqraft.replicated.store import schema, timers
from zmqraft.replicated.store.keys import enum_values
from zmqraft.replicated.store.records import Store, WriteSet


def app(version: int = 1, upgrade: Any = None, run: Any = lambda self: None, **attributes: Any) -> Any:
    """Return an instance of a new class named ``App``, whose command is ``run``."""
    namespace = {"version": version, "run": command(run), "upgrade": upgrade or Replicated.upgrade}
    instance = type("App", (Replicated,), namespace)()
    vars(instance).update(attributes)
    return instance


def stored(*types: type, **attributes: Any) -> Store:
    """Return the data of version 1."""
    return Leader(app(**attributes), types=types).store


def hold(*fields: Any) -> type:
    return make_dataclass("Hold", fields)


def orphans(objects: Any, store: Store, *types: type) -> list[str]:
    return compatibility.check(catalog_of(objects, types), store, expects_all_objects=True).orphans


def report(code: Any, store: Store, *types: type) -> compatibility.Report:
    return compatibility.check(catalog_of(code, types), store, expects_all_objects=True)


def call(leader: Leader, code: Any, cls: type, *args: Any, key: str | None = None) -> Any:
    """Call ``App.run`` from a process that has another version of a value class."""
    definition = catalog_of(code, [cls]).definitions["App"]
    callee = Callee.of("App.run", code.run.method, definition.codec, definition.versions)
    return decode_result(definition.codec, leader.call(callee.invocation(args, {}, key and hash_key(key), 2**20)))


# --- without an upgrade -----------------------------------------------------------------------------------------------


def test_init_only_provides_new_attributes() -> None:
    store = stored(price=10, seats=Table({"A1": 1}), inner=app(size=1))
    store = Leader(app(price=20, seats=Table({"B2": 2}), inner=app(size=2, jobs=Queue([1])), tax=7), store).store
    Leader(new := app(price=30, seats=Table(), inner=app(size=3, jobs=Queue()), tax=19), store)
    assert (new.price, new.seats, new.inner.size, new.inner.jobs, new.tax) == (10, {"A1": 1}, 1, [1], 7)


def test_same_code_migrates_nothing() -> None:
    assert not Leader(app(seats=Table({1: 2})), stored(seats=Table({1: 2}))).proposals


@pytest.mark.parametrize(
    ("plain", "cls"),
    [({-key: [key] for key in range(1100)}, Table), ([*range(1100)], Queue), (deque([1]), Queue), ({}, Table)],
    ids=["dict", "list", "deque", "empty"],
)
def test_conversion_is_chunked_and_survives_any_leader_change(plain: Any, cls: type) -> None:
    first = Leader(app(data=cls()), before := stored(data=plain))
    assert max(len(each.writes) for each in first.transactions()) <= 500
    for store in [before, *(proposal.store for proposal in first.proposals)]:
        view_of(follower := app(data=cls()), store)
        leader = Leader(new := app(data=cls()), store)
        assert leader.store.space("App.data").length == len(plain)
        for data in (follower.data, new.data):
            assert (type(data), data, [*data]) == (cls, plain, [*plain])


def test_interrupted_conversion_respects_writes_of_old_code() -> None:
    halfway = Leader(app(data=Table()), stored(data={1: 1, 2: 2})).proposals[-2].store
    assert halfway.space("App.data").length == 2
    leader = Leader(old := app(run=lambda self: self.data.pop(1), data={}), halfway)
    leader.apply(old.run)
    Leader(new := app(data=Table()), leader.store)
    assert new.data == {2: 2}


def test_commands_and_timers_wait_for_conversion(caplog: pytest.LogCaptureFixture) -> None:
    def run(self: Any) -> None:
        self.data[len(self.data)] = self.call_later(1, self.run).id

    old_leader = Leader(old := app(run=run, data=dict.fromkeys(range(1500))))
    old_leader.apply(old.run)
    batch = Commands(old_leader.request(OpenSession(), WRITER)[1], 1, None, [old_leader.invocation(old.run)])

    class Interrupted(Leader):
        def commit(self, proposal: Proposal) -> None:
            super().commit(proposal)
            if len(self.proposals) == 1:
                self.executor.inbox.append(Request(batch, WRITER, None, print, 0))

    due = old_leader.store._replace(time_us=old_leader.store.time_us + 1_000_000)
    leader = Interrupted(new := app(run=run, data=Table()), due)
    assert leader.proposals[1].responses[0][2] == [POSTPONED + b"App is being migrated"]
    leader.pass_time(0.5)
    assert (len(new.data), leader.store.space(timers.RETRYING).length, caplog.messages) == (1502, 0, [])


def test_old_code_keeps_working_on_converted_data() -> None:
    def run(self: Any) -> None:
        self.data = {**self.data, 3: 4}

    leader = Leader(old := app(run=run, data={}), Leader(app(data=Table()), stored(data={1: 2})).store)
    leader.apply(old.run)
    assert (type(old.data), old.data) == (Table, {1: 2, 3: 4})


@pytest.mark.parametrize(
    ("plain", "cls", "message"),
    [
        ({1}, Table, "holds a set"),
        (deque([1], maxlen=2), Queue, "holds a deque"),
        ({1: 1, 1.5: 2}, Table, "float"),
        (Counter("a"), Table, "holds a Counter"),
    ],
)
def test_failed_conversion_keeps_data(plain: Any, cls: type, message: str) -> None:
    leader = Leader(new := app(data=cls(), other=Table()), stored(data=plain, other={1: 2}))
    assert leader.store.space("App.other").length == 1
    assert message in leader.executor.failures["App"]
    assert (new.data, new.data.__class__ is type(plain)) == (plain, True)


def test_volatile_default_is_stored_once() -> None:
    old, new = hold("user"), hold("user", ("code", Any, field(default_factory=uuid4)))
    store = stored(old, seats=Table((key, old("ada")) for key in range(600)), inner=app(last=[old("bob")]))

    def code() -> Any:
        return app(seats=Table(), inner=app(last=[]))

    for proposal in Leader(code(), store, types=[new]).proposals:
        leader = Leader(one := code(), proposal.store, types=[new])
        view_of(other := code(), leader.store, [new])
        assert (one.seats, one.inner.last) == (other.seats, other.inner.last)
    assert len({each.code for each in one.seats.values()}) == 600


def test_volatile_default_is_stored_again_after_old_code_has_led() -> None:
    """In a rolling deploy or a rollback, old code creates instances without the field after the first backfill."""
    old, new = hold("user"), hold("user", ("code", Any, field(default_factory=uuid4)))

    def run(self: Any) -> None:
        self.seats[2] = old("bob")

    store = Leader(first := app(seats=Table()), stored(old, seats=Table({1: old("ada")})), types=[new]).store
    leader = Leader(code := app(run=run, seats=Table()), store, types=[old])
    leader.apply(code.run)
    assert orphans(app(seats=Table()), leader.store, old) == ["field Hold.code in App"]
    leader = Leader(second := app(seats=Table()), leader.store, types=[new])
    assert second.seats[2].code == second.seats[2].code
    assert second.seats[1] == first.seats[1]


@pytest.mark.parametrize("is_nested", [False, True])
def test_default_that_becomes_volatile_is_stored(is_nested: bool) -> None:
    def types(default: Any) -> list[type]:
        if not is_nested:
            return [hold("user", ("code", Any, default))]
        inner = make_dataclass("Code", [("id", Any, default)])
        return [hold("user", ("code", Any, field(default_factory=inner))), inner]

    store = stored(old := hold("user"), seats=Table({1: old("ada")}))
    store = Leader(app(seats=Table()), store, types=types(None)).store
    Leader(code := app(seats=Table()), store, types=types(field(default_factory=uuid4)))
    assert code.seats[1].code == code.seats[1].code


def test_backfill_skips_unreadable_record_and_is_repeated() -> None:
    small, large = enum.Enum("Size", "S"), enum.Enum("Size", "S L")  # type: ignore[misc]
    old, new = hold("size"), hold("size", ("code", Any, field(default_factory=uuid4)))
    store = stored(old, large, seats=Table({1: old(large.L), 2: old(large.S)}))
    leader = Leader(code := app(seats=Table()), store, types=[new, small])
    assert code.seats[2].code == code.seats[2].code
    assert "cannot read App.seats" in leader.executor.failures["App"]
    Leader(code := app(seats=Table()), leader.store, types=[new, large])
    assert code.seats[1].code == code.seats[1].code


def test_old_code_never_drops_new_field() -> None:
    old, new = hold("user"), hold("user", ("paid", bool, False))

    def run(self: Any, in_place: bool) -> None:
        self.seats[1].user = "bob"
        self.seats[2] = self.seats.pop(1) if in_place else replace(self.seats.pop(1))

    leader = Leader(code := app(run=run, seats=Table()), stored(new, seats=Table({1: new("ada", True)})), types=[old])
    with pytest.raises(SchemaError, match="would drop the stored field 'paid'"):
        leader.apply(code.run, False)
    leader.apply(code.run, True)
    view_of(code := app(seats=Table()), leader.store, [new])
    assert code.seats == {2: new("bob", True)}


def test_editing_a_default_changes_no_stored_value() -> None:
    store = stored(first := hold("user"), seats=Table({1: first("ada")}))
    store = Leader(app(seats=Table()), store, types=[hold("user", ("paid", bool, False))]).store
    for last in (hold("user", ("paid", bool, True)), hold("user", "paid")):
        leader = Leader(code := app(run=lambda self: self.seats[1].paid, seats=Table()), store, types=[last])
        assert (code.seats[1].paid, leader.apply(code.run)) == (False, False)


#: In a list, because a class in this module would clash with its other versions.
OLD_HOLDS = [hold("user"), NamedTuple("Hold", [("user", str)])]


@pytest.mark.parametrize("old", OLD_HOLDS, ids=["dataclass", "tuple"])
@pytest.mark.parametrize("is_leader_old", [False, True])
@pytest.mark.parametrize("plain", [False, True])
def test_old_caller_inserts_but_never_resets_new_field(old: type, is_leader_old: bool, plain: bool) -> None:
    def run(self: Any, key: int, value: Any) -> None:
        if plain:
            setattr(self, f"seat{key}", value)
        else:
            self.seats[key] = value

    new = hold("user", ("paid", bool, False))
    store = stored(new, seats=Table({1: new("ada", True), 2: new("bob")}), seat1=new("ada", True), seat2=new("bob"))
    leader = Leader(app(run=run), store, types=[old if is_leader_old else new])
    with pytest.raises(SchemaError, match="would drop the stored field 'paid' of a Hold"):
        call(leader, app(run=run), old, 1, old("eve"))
    for key in (2, 3):
        call(leader, app(run=run), old, key, old("eve"))
    call(leader, app(run=run), new, 1, new("eve", False))


@pytest.mark.parametrize("old", OLD_HOLDS, ids=["dataclass", "tuple"])
def test_old_leader_passes_on_new_field(old: type) -> None:
    def run(self: Any, job: Any = None, delay: Any = None) -> Any:
        if delay is not None:
            return self.call_later(delay, self.run, job).id
        return self.jobs.popleft() if job is None else self.jobs.append(job)

    new = hold("user", ("paid", bool, False))
    leader = Leader(app(run=run, jobs=Queue()), types=[old])
    call(leader, app(run=run), new, new("ada", True), 1)
    leader.pass_time(1)
    if issubclass(old, tuple):
        with pytest.raises(SchemaError, match="'paid' of a Hold, which the caller does not have"):
            call(leader, app(run=run), old)
    assert call(leader, app(run=run), new) == new("ada", True)


@pytest.mark.parametrize("is_leader_old", [False, True])
@pytest.mark.parametrize("plain", [False, True])
def test_keeping_the_old_instance_elsewhere_does_not_permit_its_replacement(is_leader_old: bool, plain: bool) -> None:
    def run(self: Any, value: Any, key: str) -> None:
        self.seats["previous"] = self.seats.pop("A1")
        self.seats[key] = value

    old, new = hold("user"), hold("user", ("paid", bool, False))
    store = stored(new, seats=(dict if plain else Table)({"A1": new("ada", True)}))
    leader = Leader(app(run=run), store, types=[old if is_leader_old else new])
    with pytest.raises(SchemaError, match="would drop the stored field 'paid'"):
        call(leader, app(run=run), old, old("bob"), "A1")
    call(leader, app(run=run), old, None, "A1")


def test_timer_remembers_that_its_caller_lacked_a_field() -> None:
    def run(self: Any, value: Any, delay: Any = None) -> None:
        if delay is None:
            self.seats[1] = value
        else:
            self.call_later(delay, self.run, value)

    old, new = hold("user"), hold("user", ("paid", bool, False))
    leader = Leader(code := app(run=run, seats=Table({1: new("ada", True)})), types=[new])
    call(leader, app(run=run), old, old("bob"), 1)
    leader.pass_time(2)
    assert (code.seats[1], leader.store.space(timers.WAITING).length) == (new("ada", True), 1)


@pytest.mark.parametrize("old", OLD_HOLDS, ids=["dataclass", "tuple"])
def test_exception_of_old_leader_has_new_field(old: type) -> None:
    def run(self: Any) -> None:
        raise ValueError(*self.seats)

    second, third = hold("user", ("paid", bool, False)), hold("user", ("paid", bool, True))
    leader = Leader(app(run=run), stored(second, seats=[second("ada", True)]), types=[old])
    leader = Leader(code := app(run=lambda self: self.seats.append(old("bob"))), leader.store, types=[old])
    leader.apply(code.run)
    with pytest.raises(ValueError, match="ada") as raised:
        call(Leader(app(run=run), leader.store, types=[old]), app(run=run), third)
    assert raised.value.args == (third("ada", True), third("bob", False))


def test_recorded_default_is_checked_and_migrated_like_a_stored_value() -> None:
    def types(*fields: Any) -> list[type]:
        prefs = make_dataclass("Prefs", fields, frozen=True)
        return [hold("user", ("prefs", Any, prefs(*fields[:1]) if fields == ("zone",) else prefs())), prefs]

    def upgrade(self: Any, _: int) -> None:
        object.__setattr__(self.seats[1].prefs, "zone", "UTC")

    store = stored(first := hold("user"), seats=Table({1: first("ada")}))
    store = Leader(app(seats=Table()), store, types=types()).store
    with pytest.raises(SchemaError, match="Prefs has no field zone"):
        report(app(seats=Table()), store, *types("zone")).verify()
    Leader(code := app(2, upgrade, seats=Table()), store, types=types("zone"))
    assert code.seats[1].prefs.zone == "UTC"
    Leader(code := app(seats=Table()), store, types=types(("id", Any, field(default_factory=uuid4))))
    assert code.seats[1].prefs.id == code.seats[1].prefs.id


def test_unread_data_does_not_hide_unreadable_data() -> None:
    old, box = hold("user"), make_dataclass("Box", ["gone"])
    store = stored(old, box, a=old("ada"), b=box(old("bob")), seats=Table({1: old("eve")}))
    with pytest.raises(SchemaError, match=r"App\.seats\[1\]"):
        report(app(b=0, seats=Table()), store, hold("user", "email"), make_dataclass("Box", [])).verify()


def test_new_caller_gets_no_default_for_field_that_old_leader_has_left_out() -> None:
    def run(self: Any) -> Any:
        return replace(self.seats[1], user="***")

    old, new = hold("user"), hold("user", ("paid", bool, False))
    leader = Leader(app(run=run), stored(new, seats=Table({1: new("ada", True)})), types=[old])
    assert call(leader, app(run=run), old) == old("***")
    with pytest.raises(DecodeError, match=r"has succeeded.*older code, which has left out the field paid"):
        call(leader, app(run=run), new)


def test_retry_matches_after_deploy() -> None:
    def before(self: Any, payment: Any, details: Any) -> int:
        return self.revision

    def after(self: Any, payment: Any, details: Any, memo: str = "") -> int:
        return self.revision

    old, new = hold("user"), hold("user", ("paid", bool, False))
    first = call(
        leader := Leader(app(run=before), types=[old]), app(run=before), old, old("ada"), {1: 1, 2: 2}, key="k"
    )
    for each in (leader, Leader(app(run=after), leader.store, types=[new])):
        assert call(each, app(run=after), new, new("ada"), {2: 2, 1: 1}, "", key="k") == first
        for arguments in (
            (new("ada", True), {1: 1, 2: 2}),
            (new("ada"), {1: 2, 2: 1}),
            (new("ada"), {1: 1, 2: 2}, "x"),
        ):
            with pytest.raises(IdempotencyKeyError):
                call(each, app(run=after), new, *arguments, key="k")


@pytest.mark.parametrize(
    ("old", "value", "new", "cause"),
    [
        (hold("user"), lambda cls: cls("ada"), hold("user", "email"), "Hold has no field email"),
        (hold("user"), lambda cls: cls("ada"), make_dataclass("Booking", ["user"]), "the class 'Hold' is unknown"),
        (enum.Enum("Size", "S L"), lambda cls: cls.L, enum.Enum("Size", "S XL"), "Size has no member 'L'"),
    ],
    ids=["required field", "renamed class", "renamed member"],
)
def test_check_refuses_new_code_but_not_a_rollback(old: Any, value: Any, new: Any, cause: str) -> None:
    before = stored(old, seats=Table({0: "Hold", 1: [value(old)]}))
    with pytest.raises(SchemaError, match=rf"App\.seats\[1\].*{cause}"):
        report(app(seats=Table()), before, new).verify()
    # Nothing is certain to fail if no such value is stored or read, or if an upgrade is coming.
    assert not report(app(seats=Table()), stored(old, seats=Table()), new).errors
    assert not report(app(), before, new).errors
    errors, (warning,), _ = report(app(2, seats=Table()), before, new)
    assert (errors, cause in warning) == ([], True)
    leader = Leader(
        code := app(run=lambda self: self.seats.update({1: value(old)})), stored(new, seats=Table()), types=[old]
    )
    leader.apply(code.run)
    (rollback := report(app(seats=Table()), leader.store, new)).verify()
    assert cause in rollback.errors[0].text


def test_check_warns_about_volatile_default() -> None:
    store = stored(old := hold("user"), seats=Table({1: old("ada")}))
    errors, (warning,), _ = report(app(seats=Table()), store, hold("user", ("code", Any, field(default_factory=uuid4))))
    assert (errors, "the new field code" in warning) == ([], True)


@pytest.mark.parametrize("is_taken", [False, True])
def test_caller_without_pydantic_never_drops_extras(is_taken: bool) -> None:
    def run(self: Any, new: Any) -> Any:
        old, self.seat = self.seat, new
        return old if new is None else None

    model, slotted = create_model("Hold", __config__={"extra": "allow"}), make_dataclass("Hold", [], slots=True)
    new = None if is_taken else slotted()
    call(Leader(app(run=run, seat=model()), types=[model]), app(run=run), slotted, new)
    with pytest.raises(SchemaError, match="would drop the stored extra or private attributes of a Hold"):
        call(Leader(app(run=run, seat=model(paid=True)), types=[model]), app(run=run), slotted, new)


def test_old_caller_never_resets_field_that_leader_cannot_decode() -> None:
    def run(self: Any, new: Any) -> None:
        self.seats[1] = new

    old, new, size = hold("user"), hold("user", ("size", Any, None)), make_dataclass("Size", [])
    store = stored(new, size, seats=Table({1: new("ada", size())}))
    leader = Leader(app(run=run, seats=Table()), store, types=[new])
    with pytest.raises(SchemaError, match="'size' of a Hold, which the caller does not have"):
        call(leader, app(run=run), old, old("bob"))
    call(leader, app(run=run), new, new("bob"))


def test_retry_of_outdated_caller_gets_no_default_for_renamed_field() -> None:
    old, new = hold(("user", str, "")), hold("owner")
    leader = Leader(app(2, run=lambda self: new("ada")), stored(old), types=[new])
    assert call(leader, app(2), new, key="key") == new("ada")
    with pytest.raises(DecodeError, match="the caller has version 1"):
        call(leader, app(), old, key="key")


def test_reports_only_orphans_that_hold_data() -> None:
    old, unused, gone = hold("user"), make_dataclass("Unused", ["name"]), make_dataclass("Gone", [])
    store = stored(old, unused, gone, seats=Table({1: old("ada")}), other=gone(), inner=app(size=1))
    assert orphans(app(seats=Table(), other=0, inner=app(size=0)), store, old, gone) == []
    assert orphans({"Renamed": app()}, store) == ["object App"]
    assert sorted(orphans(app(seats=Table(), inner=app()), store, hold("owner"))) == [
        "attribute App.inner.size",
        "attribute App.other",
        "class Gone in App",
        "field Hold.user in App",
    ]


@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [(Table, Queue, "table"), (dict, app, "plain value"), (app, dict, "nested object"), (Queue, app, "queue")],
)
def test_reports_attribute_of_another_kind(old: Any, new: Any, kind: str) -> None:
    assert orphans(app(data=new()), stored(data=old())) == [f"{kind} App.data"]


def test_class_attribute_cannot_overwrite_stored_one() -> None:
    first = Leader(old := app(run=lambda self: setattr(self, "count", 5)))
    first.apply(old.run)
    new = app(run=lambda self: setattr(self, "count", self.count + 1))
    type(new).count = 0
    with pytest.raises(TypeError, match="would hide the stored value"):
        Leader(new, first.store).apply(new.run)


# --- upgrades ---------------------------------------------------------------------------------------------------------


def test_each_upgrade_runs_once() -> None:
    def upgrade(self: Any, old_version: int) -> None:
        self.steps.append((old_version, type(self).version))

    store = stored(steps=[])
    for version in (2, 2, 1, 2, 4, 4):
        store = Leader(code := app(version, upgrade, steps=[]), store).store
    assert (code.steps, code.version) == ([(1, 2), (2, 4)], 4)


def test_new_cluster_needs_no_upgrade() -> None:
    leader = Leader(code := app(3, lambda *_: 1 / 0), NO_DATA)
    assert (code.version, leader.executor.failures) == (3, {})


def test_upgrade_renames_attribute_and_field() -> None:
    old, new = hold("user"), hold("owner")

    def upgrade(self: Any, _: int) -> None:
        self.holds = self.seats
        del self.seats
        for each in self.holds.values():
            each.owner = unknown_fields(each)["user"]

    store = stored(old, seats=Table({2: old("ada"), 1: old("bob")}))
    store = Leader(code := app(2, upgrade, holds=Table()), store, types=[new]).store
    assert [*code.holds.items()] == [(2, new("ada")), (1, new("bob"))]
    assert "App.seats" not in store.spaces
    assert b"user" not in b"".join(data for _, data in store.space("App.holds").items())


def test_finished_upgrade_leaves_nothing_to_search_for(monkeypatch: pytest.MonkeyPatch) -> None:
    def upgrade(self: Any, _: int) -> None:
        self.seats[1].user_id = unknown_fields(self.seats[1])["user"]

    old, new = hold("user"), hold("user_id")
    store = stored(old, make_dataclass("Unused", []), seats=Table({1: old("ada")}))
    store = Leader(app(2, upgrade, seats=Table()), store, types=[new]).store
    searched: list[object] = []
    monkeypatch.setattr(schema.tree, "leaves", lambda records: searched.append(records) or ())
    assert report(app(2, seats=Table()), store, new) == ([], [], [])
    assert not Leader(app(2, seats=Table()), store, types=[new]).proposals
    assert store.space("App.seats").records not in searched


@pytest.mark.parametrize("fails", [False, True])
def test_upgrade_runs_without_garbage_collector_and_in_parts(fails: bool) -> None:
    def upgrade(self: Any, _: int) -> None:
        states.append(gc.isenabled())
        # More items than a collection caches records for.
        for key, value in self.rows.items():
            self.rows[key] = value + key % 2
        assert not fails

    states: list[bool] = []
    leader = Leader(code := app(2, upgrade), stored(rows=Table(dict.fromkeys(range(70_000), 0))))
    assert (states, gc.isenabled(), sum(code.rows.values())) == ([False], True, 0 if fails else 35_000)
    assert [len(each.writes) for each in leader.transactions()] == ([] if fails else [5003, 10_000, 10_000, 10_000])


def test_old_shape_does_not_outlive_upgrade_in_timer_or_result() -> None:
    def run(self: Any, order: Any = None) -> Any:
        if order is None:
            self.call_later(1, self.run, old(12))
            return old(12)
        self.orders.append(order)

    old, new = hold("dollars"), hold(("cents", int, 0))
    leader = Leader(code := app(run=run, orders=[]), types=[old])
    leader.apply(code.run, key="k")
    with pytest.raises(SchemaError, match=r"has the field Hold\.cents, which needs the upgraded data"):
        call(Leader(app(run=run), leader.store, types=[hold(("dollars", int, 0))]), app(2, run=run), new, new(1200))
    leader = Leader(code := app(2, run=run, orders=[]), leader.store, types=[new])
    leader.pass_time(2)
    assert (code.orders, leader.store.space(timers.TIMERS).length) == ([], 1)
    assert call(leader, app(run=run), old, key="k") == old(12)
    with pytest.raises(DecodeError, match=r"has succeeded.*left out the field cents"):
        leader.apply(code.run, key="k")
    leader.apply(code.run, 1, key="new")
    with pytest.raises(DecodeError, match=r"has succeeded.*the caller has version 1"):
        call(leader, app(run=run), old, 1, key="new")


@pytest.mark.parametrize("is_dropped", [False, True])
def test_copy_with_removed_field_is_stale_only_if_upgrade_has_dropped_it(is_dropped: bool) -> None:
    def code() -> Any:
        return app(2, lambda self, _: is_dropped and unknown_fields(self.seat), lambda self, seat: seat.user, seat=None)

    old, new = hold("user", "note"), hold("user")
    view_of(early := code(), store := stored(old, seat=old("ada", "aisle")), [new])
    leader = Leader(late := code(), store, types=[new])
    if is_dropped:
        with pytest.raises(SchemaError, match=r"Hold\.note, so it is from before the upgrade"):
            leader.apply(late.run, early.seat)
    assert leader.apply(late.run, late.seat) == "ada"


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_upgrade_sees_recorded_default_of_renamed_field(is_forgotten: bool) -> None:
    def upgrade(self: Any, _: int) -> None:
        self.cents = 0 if is_forgotten else 100 * unknown_fields(self.seat)["price"]

    store = stored(first := hold("user"), seat=first("ada"))
    store = Leader(app(seat=None), store, types=[hold("user", ("price", int, 12))]).store
    store = Leader(code := app(2, upgrade, seat=None, cents=0), store, types=[first]).store
    Leader(restored := app(2, seat=None, cents=0), store, types=[hold("user", ("price", int, 15))])
    assert (code.cents, restored.seat.price) == ((0, 12) if is_forgotten else (1200, 15))


def test_class_attribute_cannot_hide_stored_one_from_upgrade() -> None:
    type(code := app(2)).revenue = 0
    with pytest.raises(SchemaError, match=r"cannot read the stored App\.revenue"):
        report(code, stored(revenue=12)).verify()


def test_nested_object_keeps_its_version_while_code_lacks_it() -> None:
    store = Leader(app(2), stored(inner=app(size=1))).store
    inner = app(2, lambda self, _: setattr(self, "size", self.size * 10), size=0)
    Leader(code := app(3, lambda self, _: setattr(self, "seen", self.inner.version), inner=inner, seen=0), store)
    assert (code.inner.size, code.seen) == (10, 2)


def test_version_of_nested_object_requires_that_of_outer_one() -> None:
    with pytest.raises(SchemaError, match=r"App\.inner was raised, so that of App must be"):
        report(app(inner=app(2)), stored(inner=app())).verify()


def test_forgotten_rename_keeps_field_and_reports_it() -> None:
    old, new = hold("id"), hold(("paid", bool, False), ("idle", str, "Hold\nid"))
    store = stored(old, seats=Table({1: old(7)}))
    for version in (2, 3):
        code = app(version, lambda self, _: setattr(self.seats[1], "paid", True), seats=Table())
        store = Leader(code, store, types=[new]).store
        assert code.seats == {1: new(paid=True)}
        assert orphans(app(version, seats=Table()), store, new) == ["field Hold.id in App"]
    code = app(4, lambda self, _: setattr(self, "found", unknown_fields(self.seats[1])), seats=Table(), found={})
    store = Leader(code, store, types=[new]).store
    assert code.found == {"id": 7}
    assert orphans(app(4, seats=Table(), found={}), store, new) == []


def test_reports_stored_classes_and_members_that_code_lacks() -> None:
    gone, unused = make_dataclass("Gone", []), make_dataclass("Go", [])
    old: Any = enum.Enum("Color", "RED DARK_RED")  # type: ignore[misc]
    new: Any = enum.Enum("Color", "BLUE")  # type: ignore[misc]
    store = stored(gone, unused, old, data=[gone(), old.DARK_RED])
    assert sorted(orphans(app(data=[]), store, new)) == ["class Gone in App", "field Color.DARK_RED in App"]


def test_upgrade_changes_kinds_of_attributes() -> None:
    def upgrade(self: Any, _: int) -> None:
        self.a, self.b, self.c = dict(self.a), Table(enumerate(self.b)), Queue(sorted(self.c))
        self.d.update(self.d.range(1))

    store = stored(a=Table({1: 2}), b=Queue("x"), c={2, 1}, d={1: 1})
    Leader(code := app(2, upgrade, a={}, b=Table(), c=Queue(), d=Table()), store)
    assert isinstance(code.a, dict)
    assert (code.a, code.b, code.c, type(code.d)) == ({1: 2}, {0: "x"}, [1, 2], Table)


def test_nested_object_is_upgraded_first() -> None:
    inner = app(2, lambda self, _: setattr(self, "size", self.size * 10), size=0)
    code = app(2, lambda self, _: setattr(self, "seen", self.inner.size), inner=inner, added=app(5, lambda *_: 1 / 0))
    Leader(code, stored(inner=app(size=1)))
    assert (code.seen, code.inner.version, code.added.version) == (10, 2, 5)


@pytest.mark.parametrize(
    ("upgrade", "message"),
    [
        (lambda self, _: self.seats.clear() or 1 / 0, "ZeroDivisionError"),
        (lambda self, _: self.seats.update({1: bytes(2000)}), "raise ObjectLimits.upgrade_size"),
        (lambda self, _: self.seats[1], r"App\.seats\[1\].*owner"),
        (lambda self, _: None, r"would leave data that this code cannot read.*App\.seats\[1\].*owner"),
    ],
)
def test_failed_upgrade_changes_nothing_and_allows_rollback(upgrade: Callable[..., Any], message: str) -> None:
    old = hold("user")
    before = stored(old, seats=Table({1: old("ada")}))
    leader = Leader(new := app(2, upgrade, seats=Table(), tax=1), before, types=[hold("owner")], upgrade_size=1000)
    with pytest.raises(CommandError, match=rf"not run: App\.upgrade failed, and changed nothing: .*{message}"):
        leader.apply(new.run)
    assert (new.version, leader.store.changed_at("App")) == (1, before.changed_at("App"))
    assert Leader(code := app(run=lambda self: self.seats[1].user), leader.store, types=[old]).apply(code.run) == "ada"


def test_upgrade_may_exceed_limits_of_commands() -> None:
    leader = Leader(code := app(2, lambda self, _: self.blobs.extend([bytes(3 << 20)] * 3), blobs=Queue()), stored())
    assert len(leader.proposals[-1].payloads) > 1
    assert len(code.blobs) == 3


@pytest.mark.parametrize("is_removed", [False, True])
def test_upgrade_waits_for_running_members(is_removed: bool) -> None:
    leader = Leader(code := app(2), stored(), members="abc")
    leader.announce("b", app(2))
    assert leader.call(leader.invocation(code.run)) == POSTPONED + b"the upgrade of App waits for the new code on c"
    leader.announce("c", app(1))
    leader.pass_time(60)
    assert leader.call(leader.invocation(code.run)).startswith(POSTPONED)
    assert (code.version, leader.proposals[-1].successor) == (1, "c")
    if is_removed:
        leader.executor.members = "ab"
    else:
        leader.announce("c", app(2))
    leader.apply(code.run)
    assert code.version == 2


@pytest.mark.parametrize("has_reported", [False, True])
def test_upgrade_stops_waiting_for_silent_member(has_reported: bool) -> None:
    leader = Leader(code := app(2), stored(), members="abc", down="" if has_reported else "c")
    leader.announce("b", app(2))
    leader.down = "c"
    leader.pass_time(4.9)
    assert code.version == 1
    leader.pass_time(3)
    assert code.version == 2


def test_upgrade_waits_for_majority() -> None:
    leader = Leader(code := app(2), stored(), members="abcd", down="cd")
    leader.announce("b", app(2))
    leader.pass_time(60)
    assert leader.call(leader.invocation(code.run)) == POSTPONED + b"the upgrade of App waits for the new code on c, d"


def test_change_of_liveness_does_not_repeat_failed_upgrade() -> None:
    attempts: list[int] = []
    leader = Leader(app(2, lambda *_: attempts.append(1) or 1 / 0), stored(), members="abc", down="c")
    leader.announce("b", app(2))
    for leader.down in ("c", "", "c", "bc", "c"):
        leader.pass_time(20)
    assert (attempts, [*leader.executor.failures]) == ([1], ["App"])


def test_old_code_cannot_write_upgraded_data() -> None:
    leader = Leader(old := app(), Leader(app(2), stored()).store, members="ab")
    with pytest.raises(CommandError, match="older than the data of App"):
        leader.apply(old.run)
    leader.announce("b", app(2))
    assert leader.call(leader.invocation(old.run)).startswith(POSTPONED)
    assert leader.proposals[-1].successor == "b"


def test_old_code_cannot_read_upgraded_data() -> None:
    store = Leader(app(2, lambda self, _: setattr(self, "price", 1200), price=0), stored(price=12)).store
    view_of(old := app(price=0), store)
    for read in (lambda: old.price, lambda: vars(old), lambda: getattr(old, "other", None)):
        with pytest.raises(SchemaError, match="App was upgraded to version 2, but this process has version 1"):
            read()
    assert old.version == 2


# --- handing over -----------------------------------------------------------------------------------------------------


@functools.cache
def manifest_of(*commands: str) -> bytes:
    code = type("App", (Replicated,), {name: command(lambda self: None) for name in commands})()
    return manifests.encode(catalog_of(code))


@given(st.lists(st.tuples(st.sets(st.sampled_from("xyz")), st.integers(0, 3)), min_size=2, max_size=5))
def test_leadership_never_cycles(codes: list[tuple[set[str], int]]) -> None:
    members, writes = "abcde"[: len(codes)], WriteSet({})
    for member_id, (names, time_us) in zip(members, codes, strict=True):
        manifests.record(writes, member_id, manifest_of(*sorted(names)), members, time_us)
    commands = {member_id: names for member_id, (names, _) in zip(members, codes, strict=True)}

    def walk(*leaders: str) -> None:
        for name in {*"xyz"} - commands[leaders[-1]]:
            successor = manifests.successor(writes.spaces, f"App.{name}", leaders[-1], members)
            if successor is None:
                assert not any(names >= {name, *commands[leaders[-1]]} for names in commands.values())
            else:
                assert successor not in leaders
                assert name in commands[successor]
                walk(*leaders, successor)

    for member_id in members:
        walk(member_id)


def test_renamed_command_moves_leadership_only_to_reachable_newer_code() -> None:
    writes = WriteSet({})
    for time_us, (member_id, name) in enumerate([("a", "old"), ("b", "new"), ("c", "old")]):
        manifests.record(writes, member_id, manifest_of(name), "abc", time_us)
    assert manifests.successor(writes.spaces, "App.new", "c", "ab") == "b"
    assert manifests.successor(writes.spaces, "App.new", "c", "a") is None
    assert manifests.successor(writes.spaces, "App.old", "b", "ac") is None


@pytest.mark.parametrize("base", [enum.Enum, enum.StrEnum, enum.IntEnum])
def test_enum_keys_survive_conversion_and_upgrade(base: Any) -> None:
    def upgrade(self: Any, _: int) -> None:
        self.jobs[state.B, 1] = self.jobs.pop((state.A, 1))

    state = base("State", "A B")
    store = Leader(app(jobs=Table()), stored(state, jobs={(state.A, 1): 5}), types=[state]).store
    leader = Leader(new := app(2, upgrade, lambda self: [*self.jobs], jobs=Table()), store, types=[state])
    assert repr(leader.apply(new.run)) == repr([*new.jobs.keys_with_prefix((state.B,))]) == repr([(state.B, 1)])


@pytest.mark.parametrize(("members", "is_refused"), [({"C": 1}, True), ({"A": 2, "B": 1}, True), ({"B": 2}, False)])
def test_reports_changed_enum_member_in_key(members: dict[str, int], is_refused: bool) -> None:
    base: Any = enum.IntEnum
    old, new = base("State", "A B"), base("State", members)
    store = stored(old, jobs=Table({old.A: 1}))
    [problem] = compatibility.check(catalog_of(app(jobs=Table()), [new]), store, expects_all_objects=True).errors
    assert problem.is_new == is_refused
    assert problem.text.startswith("cannot read App.jobs: a table key has the enum member 'State.A=1'")
    view_of(view := app(jobs=Table()), store, [new])
    with pytest.raises(DecodeError, match=r"State\.A=1"):
        list(view.jobs)


@pytest.mark.parametrize(("base", "members"), [(enum.Enum, {"B": 2, "A": 2}), (enum.Flag, {"A": 1, "B": 2})])
def test_refuses_key_member_that_became_an_alias_or_flag(base: Any, members: dict[str, int]) -> None:
    old: Any = enum.Enum("State", "A B")
    catalog = catalog_of(app(jobs=Table()), [base("State", members)])
    with pytest.raises(SchemaError, match=r"State\.A"):
        compatibility.check(catalog, stored(old, jobs=Table({old.A: 1})), expects_all_objects=True).verify()


@pytest.mark.parametrize(
    "use",
    [
        lambda self, member: self.jobs.get((member, 1)),
        lambda self, member: self.jobs.update({(member, 1): 5}),
        lambda self, member: [*self.jobs.prefix((member,))],
        lambda self, member: [*self.jobs.range(None, (member,))],
        lambda self, member: setattr(self, "jobs", Table({(member, 1): 5})),
        lambda self, member: setattr(self, "jobs", {(member, 1): 5}),
    ],
)
def test_renumbered_member_is_a_key_only_after_upgrade(use: Callable[[Any, Any], object]) -> None:
    """No key exists yet, so both versions of the code pass the startup check."""

    def deploy(version: int, member: enum.Enum, store: Store) -> Store:
        def run(self: Any, should_use: int) -> object:
            return use(self, member) if should_use else self.jobs.clear()

        leader = Leader(code := app(version, run, run, jobs=Table()), store, types=[type(member)])
        leader.apply(code.run, should_use=True)
        leader.apply(code.run, should_use=False)
        return leader.store

    base: Any = enum.IntEnum
    first, second = base("State", "A B C"), base("State", "B A C")
    store = stored(first, jobs=Table())
    for version, (old, new) in enumerate([(first, second), (second, first)], 1):
        store = deploy(version, new.C, store)
        with pytest.raises(SchemaError, match=f"State.A={old.A:d} has become State.A={new.A:d}"):
            deploy(version, new.A, store)
        store = deploy(version + 1, new.A, deploy(version, old.A, store))


@pytest.mark.parametrize("names", ["B A", "X A B"])
def test_renumbered_member_does_not_find_the_item_of_another(names: str) -> None:
    base: Any = enum.IntEnum
    old, new = base("State", "A B"), base("State", names)
    view_of(view := app(jobs=Table()), stored(old, jobs=Table({old.A: "a"})), [new])
    with pytest.raises(SchemaError, match=f"has become State.{names[0]}=1"):
        view.jobs.get(new(1))


def test_migration_stores_no_renumbered_key() -> None:
    base: Any = enum.IntEnum
    old, new = base("State", "A B"), base("State", "B A")
    store = stored(old, jobs={old.A: "a", old.B: "b"})
    with pytest.raises(SchemaError, match="has become"):
        report(app(limits=Table({new.A: 1})), store, new).verify()
    assert "has become" in report(app(jobs=Table()), store, new).warnings[0]
    view_of(view := app(jobs={}), Leader(app(jobs=Table()), store, types=[new]).store, [old])
    assert view.jobs[old.A] == "a"


def test_renumbering_does_not_affect_keys_of_other_enums() -> None:
    def rotate(self: Any) -> None:
        self.previous, self.jobs = self.jobs, Table()

    base: Any = enum.IntEnum
    old, new, other = base("State", "B A"), base("State", "A B"), base("JobState", "A")
    store, attributes = stored(old), {"jobs": Table({other.A: new.A}), "previous": Table()}
    report(app(**attributes), store, new, other).verify()
    Leader(code := app(run=rotate, **attributes), store, types=[new, other]).apply(code.run)
    assert code.previous[other.A] is new.A


def test_upgrade_rebuilds_table_with_overlapping_enum() -> None:
    """This is the recipe in docs/deploys.md."""

    def upgrade(self: Any, _: int) -> None:
        self.jobs = Table({new[key.name]: job for key, job in self.jobs.items()})

    base: Any = enum.IntEnum
    old, new = base("State", "A B"), base("NewState", "X A B")
    Leader(code := app(2, upgrade, jobs=Table()), stored(old, jobs=Table({old.A: "a", old.B: "b"})), types=[old, new])
    assert repr(code.jobs.copy()) == repr({new.A: "a", new.B: "b"})


@pytest.mark.parametrize("wrap", [lambda key: key, lambda key: (1, (key,))])
def test_member_does_not_overwrite_the_item_of_another_enum(wrap: Any) -> None:
    def move(self: Any) -> None:
        for member in old:
            self.jobs[wrap(new[member.name])] = self.jobs.pop(wrap(member))

    base: Any = enum.IntEnum
    old, new = base("State", "A B"), base("NewState", "X A B")
    items = {wrap(old.A): "a", wrap(old.B): "b"}
    leader = Leader(code := app(run=move, jobs=Table()), stored(old, jobs=Table(items)), types=[old, new])
    with pytest.raises(TypeError, match=r"NewState\.A.* would overwrite .*<State\.B"):
        leader.apply(code.run)
    assert code.jobs.copy() == items


def test_bytes_key_that_resembles_an_enum_key_is_distinct() -> None:
    items = {b"\x0b\x00\xff": 1, b"\x0b": 2}
    assert Table(items).copy() == items


def test_code_without_enum_finds_its_keys_by_value() -> None:
    state: Any = enum.StrEnum("state", "UNHEARD")
    store = stored(state, jobs=Table({state.UNHEARD: 1}))
    enum_values.remove("unheard")  # as in another process
    Leader(old := app(run=lambda self: self.jobs.update(unheard=2), jobs=Table()), store).apply(old.run)
    assert (len(old.jobs), old.jobs["unheard"]) == (1, 2)


def test_refuses_unknown_enum_in_key() -> None:
    items = dict.fromkeys(enum.Enum("State", "A"))
    with pytest.raises(TypeError, match=r"types=\[State\]"):
        stored(jobs=Table(items))
    with pytest.raises(TypeError, match=r"types=\[State\]"):
        Leader(new := app(run=lambda self: self.jobs.update(items), jobs=Table())).apply(new.run)
