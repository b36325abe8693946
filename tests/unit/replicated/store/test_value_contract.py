"""What docs/deploys.md promises about values, and the price that it states, for each kind of class."""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import pickle
import uuid
from collections import deque
from collections.abc import Callable
from typing import Any

import pydantic
import pytest
from django.utils.functional import cached_property as django_cached_property

from support.value_classes import REQUIRED, make_class, replaced
from support.virtual.executors import Leader, view_of
from zmqraft import JobQueue, KeyValue, Queue, Replicated, Table, command, query, timer_arguments, unknown_fields
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.owner import code_digest
from zmqraft.replicated.caller.calls import Callee
from zmqraft.replicated.messages import decode_result
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.view import QueryView

WITH_DICT = ["dataclass", "attrs", "model"]
WITHOUT_DICT = ["slots", "attrs slots", "tuple"]
KINDS = WITH_DICT + WITHOUT_DICT


def app(body: Callable[[Any, Any], Any] = lambda *_: None, upgrade: Callable[[Any], Any] | None = None) -> Any:
    """Return an object whose command ``run`` calls ``body``. With an ``upgrade``, it has version 2."""
    number = 1 if upgrade is None else 2

    class App(Replicated):
        version = number

        def __init__(self) -> None:
            self.plain: Any = None
            self.table: Table[int, Any] = Table()
            self.queue: Queue[Any] = Queue()
            self.jobs: JobQueue[Any] = JobQueue()
            self.keys = KeyValue()

        def upgrade(self, old_version: int) -> None:
            assert upgrade is not None
            upgrade(self)

        @command
        def run(self, value: Any = None) -> Any:
            return body(self, value)

        @query
        def ask(self) -> Any:
            return body(self, None)

        @command
        def store(self, value: Any) -> None:
            self.plain = value

    return App()


def run(body: Callable[[Any, Any], Any], store: Store, *types: type) -> Store:
    """Deploy some classes, and run a command."""
    leader = Leader(code := app(body), store, types=types)
    leader.apply(code.run)
    return leader.store


def call(leader: Leader, cls: type, method: str, *args: Any) -> Any:
    """Call a command from a process that has another version of a class."""
    code = app()
    definition = catalog_of(code, [cls]).definitions["App"]
    callee = Callee(f"App.{method}", getattr(code, method).method, definition.codec, definition.code)
    return decode_result(definition.codec, leader.call(callee.invocation(args, {}, None, 2**20)))


def read(store: Store, *types: type, upgrade: Callable[[Any], Any] | None = None) -> Any:
    view_of(code := app(upgrade=upgrade), store, types)
    return code


def stored(value: Any, *types: type) -> Store:
    """Return data with a value in an attribute, a table, a queue, a job and a key."""

    def fill(self: Any, _: Any) -> None:
        self.plain = copy.deepcopy(value)
        self.table[1] = copy.deepcopy(value)
        self.queue.append(copy.deepcopy(value))
        self.jobs.put(copy.deepcopy(value))
        self.keys.put("key", copy.deepcopy(value))

    return run(fill, Store({}), type(value), *types)


def payload(self: Any) -> Any:
    (value,) = self.jobs._payloads.values()
    return value


# --- local reads ------------------------------------------------------------------------------------------------------


class Payment(pydantic.BaseModel):
    amount: int


class CardPayment(Payment):
    fee: int
    tags: list[str] = []

    @functools.cached_property
    def parts(self) -> list[int]:
        return [self.amount, self.fee]


class ValidatedPayment(CardPayment, validate_assignment=True):
    pass


@dataclasses.dataclass
class Charge:
    amount: int


@dataclasses.dataclass
class CardCharge(Charge):
    fee: int
    tags: list[str] = dataclasses.field(default_factory=list)

    @functools.cached_property
    def parts(self) -> list[int]:
        return [self.amount, self.fee]


@pydantic.dataclasses.dataclass(config={"validate_assignment": True})
class ValidatedCharge(CardCharge):
    pass


SUBCLASSES = [CardPayment, ValidatedPayment, CardCharge, ValidatedCharge]


@pytest.mark.quick("CardPayment")
@pytest.mark.parametrize("cls", SUBCLASSES)
def test_pydantic_union_serializes_all_fields_of_a_subclass(cls: Any) -> None:
    base: Any = Payment if issubclass(cls, Payment) else Charge
    adapter = pydantic.TypeAdapter(base | cls)
    store = stored(cls(amount=10, fee=2), cls)
    leader = Leader(code := app(lambda self, _: adapter.dump_json(self.keys["key"])), store, types=[cls])
    local_reads = [code.plain, code.table[1], code.queue[0], code.keys["key"]]
    dumps = {adapter.dump_json(adapter.validate_python(each)) for each in local_reads}
    assert dumps | {leader.apply(code.run)} == {b'{"amount":10,"fee":2,"tags":[]}'}


@pytest.mark.quick("CardPayment")
@pytest.mark.parametrize("cls", SUBCLASSES)
def test_subclass_is_read_only_and_its_copies_are_not(cls: Any) -> None:
    payment = read(stored(cls(amount=10, fee=2)), cls).plain
    for change in (lambda: setattr(payment, "fee", 3), lambda: delattr(payment, "fee"), payment.tags.clear):
        with pytest.raises(TypeError, match="read-only outside a command"):
            change()
    payment.parts.clear()
    copies = [copy.copy(payment), copy.deepcopy(payment), pickle.loads(pickle.dumps(payment))]
    for each in [*copies, replaced(payment, amount=10)]:
        each.fee = 3
        assert each == cls(amount=10, fee=3)
        del each.fee
        assert not hasattr(each, "fee")
    assert (payment, payment.parts) == (cls(amount=10, fee=2), [10, 2])


@pytest.mark.quick("ValidatedPayment")
@pytest.mark.parametrize("cls", [ValidatedPayment, ValidatedCharge])
def test_copy_of_a_read_only_subclass_validates_assignments(cls: Any) -> None:
    payment = copy.copy(read(stored(cls(amount=10, fee=2)), cls).plain)
    with pytest.raises(pydantic.ValidationError):
        payment.fee = "much"


@pytest.mark.quick("CardPayment")
@pytest.mark.parametrize("cls", SUBCLASSES)
def test_command_cannot_change_a_subclass_in_a_key_value(cls: Any) -> None:
    with pytest.raises(TypeError, match="read-only"):
        run(lambda self, _: setattr(self.keys["key"], "fee", 3), stored(cls(amount=10, fee=2)), cls)


def test_subclass_can_cache_values_in_its_dict() -> None:
    def by_hand(self: Any) -> int:
        return vars(self).setdefault("_total", self.amount + self.fee)

    namespace = {"by_hand": by_hand, "by_django": django_cached_property(lambda self: self.amount + self.fee)}
    cls = dataclasses.make_dataclass("Refund", ["fee"], bases=(Charge,), namespace=namespace)
    refund = read(stored(cls(10, 2), cls), cls).plain
    assert (refund.by_django, refund.by_hand()) == (12, 12)


def test_subclass_is_guarded_only_once_it_is_read_and_keeps_its_digest() -> None:
    cls = dataclasses.make_dataclass("Refund", ["fee"], bases=(Charge,))
    cls.__module__ = __name__
    codec = Codec(owners=[], types=[cls])
    digest = code_digest(cls)
    assert codec.decode(codec.encode(cls(10, 2))).fee == 2
    assert "__setattr__" not in vars(cls)
    assert codec.decode(codec.encode(cls(10, 2)), is_frozen=True).fee == 2
    Codec(owners=[], types=[cls])
    assert code_digest(cls) == digest


def test_subclass_of_a_model_has_its_unknown_fields_in_a_local_read() -> None:
    old = pydantic.create_model("Transfer", __base__=Payment)
    new = pydantic.create_model("Transfer", __base__=Payment, fee=(int, 0))
    assert unknown_fields(read(stored(new(amount=10, fee=2)), old).plain) == {"fee": 2}


@pytest.mark.slow
@pytest.mark.parametrize("cls", SUBCLASSES)
def test_command_can_store_a_subclass_twice_only_if_it_is_read_only(cls: Any) -> None:
    def spread(self: Any, _: Any) -> None:
        self.table[2] = self.table[3] = self.keys["key"]

    def share(self: Any, _: Any) -> None:
        self.table[2] = self.table[1]

    payment = cls(amount=10, fee=2)
    code = read(run(spread, stored(payment), cls), cls)
    assert code.table[2] == code.table[3] == payment
    with pytest.raises(ValueError, match="in two places"):
        run(share, stored(payment), cls)


# --- compatible deploys -----------------------------------------------------------------------------------------------


class Rollback:
    """Data in which new code has set a field that the old code lacks."""

    def __init__(self, kind: str) -> None:
        self.Old = make_class(kind, "Hold", user=REQUIRED)
        self.New = make_class(kind, "Hold", user=REQUIRED, paid=False)
        self.store = stored(self.New(user="ada", paid=True))

    def after(self, body: Callable[[Any, Any], Any]) -> Any:
        """Run a command of the old code, and return the object as the new code reads it."""
        return read(run(body, self.store, self.Old), self.New)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_fields_are_matched_by_name_and_missing_one_has_first_default(kind: str) -> None:
    first = make_class("dataclass", "Hold", user=REQUIRED, seat=REQUIRED)
    second = make_class(kind, "Hold", seat=REQUIRED, user=REQUIRED, price=10)
    third = make_class(kind, "Hold", seat=REQUIRED, user=REQUIRED, price=20)
    store = Leader(app(), stored(first("ada", 1)), types=[second]).store
    leader = Leader(code := app(lambda self, _: self.table[1]), store, types=[third])
    assert code.table[1] == leader.apply(code.run) == third(seat=1, user="ada", price=10)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "tuple"])
def test_unknown_field_survives_edit_in_place(kind: str) -> None:
    def edit(self: Any, _: Any) -> None:
        for hold in (self.plain, self.table[1], self.queue[0]):
            hold.user = "bob"

    code = (rollback := Rollback(kind)).after(edit)
    assert code.plain == code.table[1] == code.queue[0] == rollback.New(user="bob", paid=True)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_survives_move(kind: str) -> None:
    def move(self: Any, _: Any) -> None:
        self.table[2] = self.queue.popleft()
        self.table[3] = self.keys["key"]
        self.keys.put("other", self.table.pop(1))
        self.keys.put("third", self.keys["other"])

    code = (rollback := Rollback(kind)).after(move)
    assert code.table[2] == code.table[3] == code.keys["third"] == rollback.New(user="ada", paid=True)


@pytest.mark.quick("copy-dataclass", "deepcopy-tuple")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_unknown_field_survives_copy(kind: str, duplicate: Callable[[Any], Any]) -> None:
    def edit(self: Any, _: Any) -> None:
        self.table[2] = duplicate(self.table[1])
        self.keys.put("other", duplicate(self.keys["key"]))

    code = (rollback := Rollback(kind)).after(edit)
    assert code.table[2] == code.keys["other"] == rollback.New(user="ada", paid=True)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_survives_replace(kind: str) -> None:
    def edit(self: Any, _: Any) -> None:
        self.plain = replaced(self.plain, user="bob")
        self.table[1] = replaced(self.table[1], user="bob")
        self.queue[0] = replaced(self.queue[0], user="bob")
        self.keys.put("key", replaced(self.keys["key"], user="bob"))
        self.jobs.migrate(lambda hold: replaced(hold, user="bob"))

    code = (rollback := Rollback(kind)).after(edit)
    holds = [code.plain, code.table[1], code.queue[0], code.keys["key"], payload(code)]
    assert holds == [rollback.New(user="bob", paid=True)] * 5


@pytest.mark.quick("attrs")
@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_survives_replace_within_a_field(kind: str) -> None:
    def edit(self: Any, _: Any) -> None:
        self.plain.hold = replaced(self.plain.hold, user="bob")
        self.table[1] = replaced(self.table[1], hold=replaced(self.table[1].hold, user="bob"))

    rollback = Rollback(kind)
    seat = make_class("dataclass", "Seat", hold=REQUIRED)
    store = run(edit, stored(seat(rollback.New(user="ada", paid=True)), rollback.New), seat, rollback.Old)
    code = read(store, seat, rollback.New)
    assert code.plain == code.table[1] == seat(rollback.New(user="bob", paid=True))


def test_result_has_the_unknown_field_that_replace_has_kept() -> None:
    def edit(self: Any, _: Any) -> Any:
        self.plain = replaced(self.plain, user="bob")
        return self.plain

    rollback = Rollback("slots")
    leader = Leader(app(edit), rollback.store, types=[rollback.Old])
    assert call(leader, rollback.New, "run") == rollback.New(user="bob", paid=True)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_moved_instance_does_not_get_the_unknown_field_of_another(kind: str) -> None:
    def swap(self: Any, _: Any) -> None:
        self.table[1], self.table[2] = self.table[2], self.table[1]

    rollback = Rollback(kind)
    rollback.store = run(lambda self, _: self.table.update({2: rollback.Old(user="bob")}), rollback.store, rollback.Old)
    code = rollback.after(swap)
    assert code.table == {1: rollback.New(user="bob", paid=False), 2: rollback.New(user="ada", paid=True)}


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_result_of_a_query_has_the_unknown_field_of_its_original(kind: str) -> None:
    rollback = Rollback(kind)
    leader = Leader(app(lambda self, _: replaced(self.plain, user="bob")), rollback.store, types=[rollback.Old])
    catalog = leader.services.catalog
    view = QueryView(catalog, leader.store, leader.wall_seconds, b"")
    result = view.invoke(catalog.queries["App.ask"], Codec(owners=[]).encode({}))
    data, _ = view.scope.encode_result(result)
    assert Codec(owners=[], types=[rollback.New]).decode(data) == rollback.New(user="bob", paid=True)


@pytest.mark.parametrize("slots", [False, True])
def test_only_the_result_of_replace_gets_the_unknown_field(slots: bool) -> None:
    """Its arguments are of the same class, and so is an instance that its constructor builds."""

    @dataclasses.dataclass(slots=slots)
    class Hold:
        user: Any
        depth: dataclasses.InitVar[int] = 0

        def __post_init__(self, depth: int) -> None:
            if depth:
                self.user = [self.user, Hold("built")]

    def edit(self: Any, _: Any) -> None:
        self.plain = dataclasses.replace(Hold("new"), user=self.plain, depth=1)
        self.table[1] = dataclasses.replace(self.table[1], user=Hold("new"), depth=1)

    rollback = Rollback("dataclass")
    code, new = read(run(edit, rollback.store, Hold), rollback.New), rollback.New
    assert code.plain == new([new("ada", paid=True), new("built")])
    assert code.table[1] == new([new("new"), new("built")], paid=True)


@pytest.mark.parametrize("is_built_first", [False, True])
def test_replace_keeps_the_unknown_field_after_pydantic_has_replaced_the_constructor(is_built_first: bool) -> None:
    @pydantic.dataclasses.dataclass(config={"defer_build": True})
    class Hold:
        user: str

    new = make_class("dataclass", "Hold", user=REQUIRED, paid=False)
    codec = Codec(owners=[], types=[Hold])
    data = Codec(owners=[], types=[new]).encode(new("ada", paid=True))
    hold = codec.decode(data)
    if is_built_first:
        pydantic.TypeAdapter(Any).dump_json(hold)
    for _ in range(2):
        assert unknown_fields(dataclasses.replace(hold, user="bob")) == {"paid": True}


@pytest.mark.parametrize("is_base_read", [False, True])
@pytest.mark.parametrize("has_own_init", [False, True])
def test_copy_of_a_subclass_keeps_the_unknown_field(is_base_read: bool, has_own_init: bool) -> None:
    def release(**fields: Any) -> tuple[Any, Any]:
        base = make_class("slots", "Hold", user=REQUIRED, **fields)
        subclass = type("Vip", (base,), {})
        return base, dataclasses.dataclass(subclass) if has_own_init else subclass

    old, new = release(), release(paid=False)
    codec, new_codec = Codec(owners=[], types=old), Codec(owners=[], types=new)
    if is_base_read:
        codec.scope().decode(new_codec.encode(new[0]("ada", paid=True)))
    vip = codec.decode(new_codec.encode(new[1]("ada", paid=True)))
    for each in (copy.copy(vip), copy.deepcopy(vip), dataclasses.replace(vip)):
        assert new_codec.decode(codec.encode(each)) == new[1]("ada", paid=True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_class_is_unchanged_until_an_instance_has_an_unknown_field(kind: str) -> None:
    rollback = Rollback(kind)
    members, digest, signature = {**vars(rollback.Old)}, code_digest(rollback.Old), inspect.signature(rollback.Old)
    rollback.after(lambda self, _: setattr(self, "plain", rollback.Old(user="bob")) or self.table.clear())
    assert {name: each for name, each in vars(rollback.Old).items() if callable(each)}.items() <= members.items()

    rollback.after(lambda self, _: self.table[1])
    assert "__copy__" in vars(rollback.Old)
    assert (code_digest(rollback.Old), inspect.signature(rollback.Old)) == (digest, signature)


def test_default_stays_constant_after_its_class_had_an_unknown_field() -> None:
    old, new = (make_class("dataclass", "Part", size=0, **more) for more in ({}, {"paid": False}))
    hold = dataclasses.make_dataclass("Hold", [("part", old, dataclasses.field(default_factory=old))])
    Codec(owners=[], types=[old]).decode(Codec(owners=[], types=[new]).encode(new()))
    assert "part" in Codec(owners=[], types=[hold]).defaults["Hold"]


def test_copy_of_a_cyclic_instance_works_after_its_class_had_an_unknown_field() -> None:
    rollback = Rollback("slots")
    rollback.after(lambda self, _: self.plain)
    hold = rollback.Old(user=None)
    hold.user = hold
    duplicate = copy.deepcopy(hold)
    assert duplicate.user is duplicate is not hold
    assert copy.copy(hold).user is hold


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_new_instance_resets_unknown_field(kind: str) -> None:
    def overwrite(self: Any, _: Any) -> None:
        self.plain = rollback.Old(user="bob")
        self.table[1] = rollback.Old(user="bob")
        self.queue.append(rollback.Old(user="bob"))
        self.queue.popleft()
        self.keys.put("key", rollback.Old(user="bob"))

    rollback = Rollback(kind)
    code = rollback.after(overwrite)
    assert code.plain == code.table[1] == code.queue[0] == code.keys["key"] == rollback.New(user="bob", paid=False)


@pytest.mark.quick("False-dataclass")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_leader_old", [False, True])
def test_unknown_field_passes_through_old_caller_only_with_a_dict(kind: str, is_leader_old: bool) -> None:
    rollback = Rollback(kind)
    cls = rollback.Old if is_leader_old else rollback.New
    leader = Leader(app(lambda self, _: self.table.pop(1)), rollback.store, types=[cls])
    call(leader, rollback.Old, "store", call(leader, rollback.Old, "run"))
    assert read(leader.store, rollback.New).plain == rollback.New(user="ada", paid=kind in WITH_DICT)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_new_caller_gets_first_default_for_instance_that_old_leader_has_built(kind: str) -> None:
    rollback = Rollback(kind)
    leader = Leader(app(lambda self, _: rollback.Old(user=self.plain.user)), rollback.store, types=[rollback.Old])
    edited = make_class(kind, "Hold", user=REQUIRED, paid=None)
    assert call(leader, edited, "run") == edited(user="ada", paid=False)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_rename_across_two_deploys_is_not_noticed_and_reused_name_gets_old_values(kind: str) -> None:
    store = stored(make_class(kind, "Price", item=REQUIRED, dollars=0)(item="tea", dollars=12))
    store = Leader(app(), store, types=[make_class(kind, "Price", item=REQUIRED)]).store
    store = Leader(code := app(), store, types=[make_class(kind, "Price", item=REQUIRED, cents=0)]).store
    assert code.plain.cents == 0
    Leader(code := app(), store, types=[make_class(kind, "Price", item=REQUIRED, cents=0, dollars=0)])
    assert code.plain.dollars == 12


# --- upgrades ---------------------------------------------------------------------------------------------------------

#: By name: how to put a value into a container, and how to get it out.
CONTAINERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "none": (lambda value: value, lambda value: value),
    "list": (lambda value: [value], lambda items: items[0]),
    "nested": (lambda value: {"a": (deque([value]),)}, lambda items: items["a"][0][0]),
}


@pytest.mark.quick("optional-dataclass-model", "required-attrs-tuple", "required-slots-attrs slots")
@pytest.mark.parametrize("outer", KINDS)
@pytest.mark.parametrize("inner", KINDS)
@pytest.mark.parametrize("default", [0, REQUIRED], ids=["optional", "required"])
def test_upgrade_converts_nested_values(outer: str, inner: str, default: Any) -> None:
    """Each class has a renamed field. A line is in a field that stays, and in containers in one that is renamed."""
    old_line = make_class(inner, "Line", dollars=default)
    new_line = make_class(inner, "Line", cents=default)
    old_order = make_class(outer, "Order", first=REQUIRED, items=default)
    new_order = make_class(outer, "Order", first=REQUIRED, lines=default)

    def convert_line(line: Any) -> Any:
        return new_line(cents=100 * unknown_fields(line)["dollars"])

    def convert(order: Any) -> Any:
        items = unknown_fields(order)["items"]
        lines = [convert_line(unwrap(items[name])) for name, (_, unwrap) in CONTAINERS.items()]
        return new_order(first=convert_line(order.first), lines=lines)

    def upgrade(self: Any) -> None:
        self.plain = convert(self.plain)
        self.table[1] = convert(self.table[1])
        self.queue[0] = convert(self.queue[0])
        self.jobs.migrate(convert)
        self.keys.put("copy", convert(self.keys.items()["key"]))
        self.keys.migrate(lambda key, value: convert(value) if key == "key" else value)
        for arguments in timer_arguments(self.store):
            arguments["value"] = convert(arguments["value"])

    items = {name: wrap(old_line(dollars=34)) for name, (wrap, _) in CONTAINERS.items()}
    order = old_order(first=old_line(dollars=12), items=items)
    store = run(lambda self, _: self.call_later(5, self.store, order), stored(order, old_line), old_order, old_line)
    leader = Leader(code := app(upgrade=upgrade), store, types=[new_order, new_line])
    assert not leader.executor.failures
    expected = new_order(first=new_line(cents=1200), lines=[new_line(cents=3400)] * len(CONTAINERS))
    assert [code.plain, code.table[1], code.queue[0], payload(code), *code.keys.items().values()] == [expected] * 6
    leader.apply(code.store, None)
    leader.pass_time(6)
    assert code.plain == expected


def upgraded(store: Store, cls: type, convert: Callable[[Any], Any]) -> tuple[Any, str]:
    """Convert all values of `stored`. Return the object, and why its upgrade has failed, if it has."""

    def upgrade(self: Any) -> None:
        self.plain = convert(self.plain)
        self.table[1] = convert(self.table[1])
        self.queue[0] = convert(self.queue[0])
        self.jobs.migrate(convert)
        self.keys.put("key", convert(self.keys["key"]))

    leader = Leader(code := app(upgrade=upgrade), store, types=[cls])
    return code, leader.executor.failures.get("App", "")


@pytest.mark.quick("optional-dataclass", "optional-model")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("default", [0, REQUIRED], ids=["optional", "required"])
def test_upgrade_never_gets_default_for_field_that_a_copy_has_lost(kind: str, default: Any) -> None:
    new = make_class(kind, "Price", cents=default)
    store = stored(make_class(kind, "Price", dollars=0)(dollars=12))
    code, failure = upgraded(store, new, lambda old: new(cents=100 * unknown_fields(copy.deepcopy(old))["dollars"]))
    if kind in WITH_DICT:
        assert code.plain == code.keys["key"] == new(cents=1200)
    else:
        assert "KeyError" in failure or "AttributeError" in failure


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_upgrade_gets_default_of_removed_field_for_instance_that_predates_it(kind: str) -> None:
    def note(price: Any) -> Any:
        seen.append(dict(unknown_fields(price)))
        return price

    seen: list[Any] = []
    cls = make_class(kind, "Price", item=REQUIRED)
    store = Leader(app(), stored(cls(item="tea")), types=[make_class(kind, "Price", item=REQUIRED, dollars=12)]).store
    for convert in (note, lambda price: price):
        code, _ = upgraded(store, cls, convert)
        assert code.plain == code.keys["key"] == cls(item="tea")
    assert seen == [{"dollars": 12}] * 5


@pytest.mark.quick("dataclass-optional", "attrs-required")
@pytest.mark.parametrize("default", [0, REQUIRED], ids=["optional", "required"])
@pytest.mark.parametrize("kind", KINDS)
def test_upgrade_reads_a_key_as_it_has_written_it(kind: str, default: Any) -> None:
    new = make_class(kind, "Price", cents=default)

    def convert_if_old(price: Any) -> Any:
        old = unknown_fields(price)
        return new(cents=100 * old["dollars"]) if old else price

    def upgrade(self: Any) -> None:
        self.keys.touch("key", 60)
        for _ in range(2):
            self.keys.put("key", convert_if_old(self.keys["key"]))
        self.keys.put("copy", copy.deepcopy(self.keys["key"]))

    old = make_class(kind, "Price", dollars=0)
    store = run(lambda self, _: self.keys.put("key", old(dollars=12)), Store({}), old)
    leader = Leader(code := app(upgrade=upgrade), store, types=[new])
    assert not leader.executor.failures
    assert code.keys["key"] == code.keys["copy"] == new(cents=1200)


def upgraded_key(value: Any, new: type, upgrade: Callable[[Any], Any], *between: type) -> Leader:
    """Store a value under "key", deploy each class in ``between``, and then upgrade to ``new``."""
    store = run(lambda self, _: self.keys.put("key", value), Store({}), type(value))
    for cls in between:
        store = run(lambda *_: None, store, cls)
    return Leader(app(upgrade=upgrade), store, types=[new])


def test_upgrade_generates_the_default_of_a_key_once() -> None:
    old = dataclasses.make_dataclass("User", ["name"])
    new = dataclasses.make_dataclass("User", ["name", ("id", uuid.UUID, dataclasses.field(default_factory=uuid.uuid4))])

    def upgrade(self: Any) -> None:
        self.plain = [user.id for user in self.keys.items().values()]
        self.keys.migrate(lambda _, user: user)

    code = read(upgraded_key(old("ann"), new, upgrade).store, new, upgrade=upgrade)
    assert code.plain == [code.keys["key"].id]


@pytest.mark.parametrize("kind", WITH_DICT)
def test_each_step_of_an_upgrade_sees_the_old_fields_of_a_key(kind: str) -> None:
    old = make_class(kind, "Price", dollars=0, qty=0)
    new = make_class(kind, "Price", cents=0, count=0)

    def upgrade(self: Any) -> None:
        for old_name, new_name in [("dollars", "cents"), ("qty", "count")]:
            price = copy.deepcopy(self.keys["key"])
            setattr(price, new_name, unknown_fields(price).get(old_name, 0))
            self.keys.put("key", price)

    code = read(upgraded_key(old(dollars=12, qty=7), new, upgrade).store, new, upgrade=upgrade)
    assert code.keys["key"] == new(cents=12, count=7)


@pytest.mark.parametrize("kind", WITH_DICT)
def test_key_that_an_upgrade_has_moved_is_migrated_like_any_other(kind: str) -> None:
    """The value predates the field ``dollars``, so it has that field's default."""
    first = make_class(kind, "Price", name="")
    second = make_class(kind, "Price", name="", dollars=5)
    new = make_class(kind, "Price", name="", cents=0)

    def convert(_: str, price: Any) -> Any:
        price.cents = 100 * unknown_fields(price)["dollars"]
        return price

    def upgrade(self: Any) -> None:
        self.keys.put("moved", self.keys["key"])
        self.keys.delete("key")
        self.keys.migrate(convert)

    code = read(upgraded_key(first(name="tea"), new, upgrade, second).store, new, upgrade=upgrade)
    assert code.keys.items() == {"moved": new(name="tea", cents=500)}


def test_upgrade_cannot_store_one_value_under_two_keys() -> None:
    """A conversion in place would otherwise be applied to that value twice."""
    price = make_class("dataclass", "Price", cents=0)
    leader = upgraded_key(price(), price, lambda self: self.keys.put("copy", self.keys["key"]))
    assert "store a copy" in str(leader.executor.failures)


@pytest.mark.quick("dataclass")
@pytest.mark.parametrize("kind", KINDS)
def test_upgrade_fails_unless_it_reads_or_drops_each_old_field(kind: str) -> None:
    new = make_class(kind, "Account", owner="")
    store = stored(make_class(kind, "Account", user="", credit=0)(user="ada", credit=500))

    _, failure = upgraded(store, new, lambda old: new(owner=unknown_fields(old)["user"]))
    assert "has not read the old field Account.credit" in failure
    assert "drop=['credit']" in failure

    code, failure = upgraded(store, new, lambda old: new(owner=unknown_fields(old, drop=["credit", "absent"])["user"]))
    assert (failure, code.plain) == ("", new(owner="ada"))


@pytest.mark.parametrize("kind", WITH_DICT)
def test_upgrade_in_place_must_read_the_old_field_of_each_instance(kind: str) -> None:
    def convert(account: Any) -> Any:
        account = copy.copy(account)
        account.owner = unknown_fields(account)["user"]
        if next(reads_credit):
            account.balance = unknown_fields(account).get("credit")
        return account

    new = make_class(kind, "Account", owner="", balance=0)
    store = stored(make_class(kind, "Account", user="", credit=0)(user="ada", credit=500))
    reads_credit = iter([True, True, True, False, True])
    assert "has not read the old field Account.credit" in upgraded(store, new, convert)[1]
    reads_credit = iter([True] * 5)
    assert upgraded(store, new, convert)[0].plain == new(owner="ada", balance=500)


def test_drop_refuses_a_single_name() -> None:
    with pytest.raises(TypeError, match=r"write drop=\['note'\]"):
        unknown_fields(object(), drop="note")


@pytest.mark.parametrize("kind", KINDS)
def test_field_that_upgrade_does_not_carry_over_is_not_noticed(kind: str) -> None:
    new = make_class(kind, "Price", cents=0)
    code, _ = upgraded(stored(make_class(kind, "Price", dollars=0)(dollars=12)), new, lambda _: new())
    assert code.plain == new(cents=0)


@pytest.mark.parametrize("default", [0, REQUIRED], ids=["optional", "required"])
def test_upgrade_fails_instead_of_merging_keys_that_differ_in_a_renamed_field(default: Any) -> None:
    old = make_class("tuple", "Seat", number=default)
    new = make_class("tuple", "Seat", position=default)
    store = run(lambda self, _: self.store({old(1), old(2)}), Store({}), old)
    leader = Leader(app(upgrade=lambda self: self.plain), store, types=[new])
    assert "differ only in a field that this code lacks" in leader.executor.failures["App"]
