"""The value codec, in both builds: round trips, refusals, schema changes, read-only values and exceptions."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import decimal
import enum
import functools
import json
import pickle
import re
import sys
import traceback
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta, tzinfo
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import fastapi.encoders
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic_core import PydanticCustomError

from support.apps import values
from support.apps.values import (
    Box,
    Color,
    Crate,
    Model,
    OpenModel,
    Pair,
    Point,
    Slotted,
    codec_module,
    describe,
    examples,
)
from support.builds import BUILDS
from zmqraft import errors
from zmqraft.cli.output import portable
from zmqraft.errors import CommandError, DecodeError
from zmqraft.replicated.store.codec import Codec, Versioning, inspect
from zmqraft.replicated.store.codec.layout import DEPTH_MAX, ITEMS_MAX, SIZE_MAX

READ_ONLY = "is read-only outside a command; change it in a @command"


@pytest.fixture(scope="module", params=BUILDS)
def module(request: pytest.FixtureRequest) -> Any:
    return codec_module(request.param)


@pytest.fixture(scope="module")
def codec(module: Any) -> Codec:
    return module.Codec([values.Owner])


def nested(wrap: Callable[[Any], Any], depth: int, value: Any = 1) -> Any:
    return functools.reduce(lambda inner, _: wrap(inner), range(depth), value)


# --- round trips ------------------------------------------------------------------------------------------------------


def check_round_trip(codec: Codec, value: Any) -> bytes:
    data = codec.encode(value)
    assert data[0] != 0xC1
    frozen, scope = codec.decode(data, is_frozen=True), codec.scope()
    assert describe(codec.decode(data)) == describe(frozen) == describe(value)
    assert codec.encode(frozen) == data
    assert scope.encode(scope.decode(data), data) is data
    json.dumps(portable(inspect(data)), allow_nan=False)
    return data


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (pydantic.AnyUrl, "mailto:ada@example.com"),
        (pydantic.FileUrl, "file:///a"),
        (pydantic.RedisDsn, "redis://a:6379/0"),
        (pydantic.MongoDsn, "mongodb://a:1,b:2/c"),
        (Annotated[pydantic.HttpUrl, pydantic.UrlConstraints(preserve_empty_path=True)], "https://a?b"),
        (Annotated[pydantic.HttpUrl, pydantic.UrlConstraints(allowed_schemes=["git"])], "git://a"),
        (pydantic.IPvAnyNetwork, "10.0.0.0/8"),
        (Path, "/a"),
    ],
)
def test_validated_field_round_trips(codec: Codec, annotation: Any, text: str) -> None:
    data = codec.encode(value := pydantic.TypeAdapter(annotation).validate_python(text))
    assert (codec.decode(data), type(codec.decode(data)), inspect(data)) == (value, type(value), text)


def test_secret_is_masked_only_for_display(codec: Codec) -> None:
    data = codec.encode(box := Box(Point(pydantic.SecretStr("hunter2"))))
    assert codec.decode(data) == box
    assert "hunter2" not in str(inspect(data))


def test_pydantic_is_optional(codec: Codec, module: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    data = codec.encode(url := pydantic.HttpUrl("https://a/"))
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert inspect(data) == "https://a/"
    with pytest.raises(DecodeError, match="import pydantic"):
        module.Codec([]).decode(data)
    with pytest.raises(TypeError, match="import pydantic"):
        module.Codec([]).encode(url)


def test_examples_round_trip(codec: Codec) -> None:
    for value in examples():
        assert codec.decode(check_round_trip(codec, value)) == value


DECIMALS = st.decimals().filter(lambda each: not each.is_snan() and max(len(str(each)), abs(each.adjusted())) <= 1000)
SCALARS = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(st.characters()), st.binary(), st.uuids()),
    *(DECIMALS, st.dates(), st.timedeltas(), st.times()),
    st.datetimes(timezones=st.none() | st.sampled_from(["UTC", "Europe/Paris", "Asia/Kathmandu"]).map(ZoneInfo)),
    st.integers(0, 7).map(values.Access),
    st.integers(0, 1).map(values.Bits),
)
KEYS = st.recursive(
    SCALARS, lambda keys: st.tuples(keys, keys) | st.frozensets(keys, max_size=3) | keys.map(Point), max_leaves=4
)
VALUES = st.recursive(
    SCALARS | st.sets(KEYS, max_size=4),
    lambda inner: st.one_of(
        *(st.lists(inner, max_size=4).map(cls) for cls in (list, tuple, deque)),
        *(st.dictionaries(KEYS, inner, max_size=3).map(cls) for cls in (dict, OrderedDict, Counter)),
        *(inner.map(cls) for cls in (Box, Slotted, Pair, Crate)),
        inner.map(lambda each: OpenModel(content=each, other=1)),
    ),
    max_leaves=8,
)
CODECS = [codec_module(build).Codec([values.Owner]) for build in BUILDS]


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(VALUES)
def test_any_value_round_trips_with_the_same_bytes_in_both_builds(value: Any) -> None:
    (data,) = {check_round_trip(codec, value) for codec in CODECS}
    scopes = [codec.scope() for codec in CODECS]
    for scope in scopes:
        scope.decode(data)
        scope.decode(data, is_frozen=True)
    assert len({scope.decoded_size for scope in scopes}) == 1
    assert scopes[0].decoded_size >= 2 * len(data)


def test_format_is_stable(codec: Codec) -> None:
    data = codec.encode({"a": [None, True, -129, 1.0, b"x"], 1: ({"b", "a", 3}, Point(Color.RED))})
    assert data == (
        b"\xab\x04\x81a\xa7\x05\xa0\xa2\xa4\x02\x7f\xff\xa3\0\0\0\0\0\0\xf0\x3f\xa6\x01x"
        b"\x01\xa8\x02\xa9\x03\x03\x81a\x81b\xac\x03\x89Point\nx\ny\xac\x02\x86=Color\x83RED\x00"
    )


def test_set_encoding_is_independent_of_iteration_order(codec: Codec) -> None:
    first, second = map(set, ([0, 8], [8, 0]))
    assert list(first) != list(second)
    assert codec.encode(first) == codec.encode(second)


def test_offsets_parsed_by_pydantic_come_back_equal(codec: Codec) -> None:
    value = pydantic.TypeAdapter(datetime).validate_python("2026-01-01T00:00:00+02:00")
    assert codec.decode(codec.encode(value)).isoformat() == value.isoformat()


def test_decoding_runs_no_constructor_and_ignores_caches(module: Any) -> None:
    @dataclass
    class Price:
        cents: int

        def __post_init__(self) -> None:
            self.cents *= 100

        @functools.cached_property
        def text(self) -> str:
            return str(self.cents)

    codec, price = module.Codec([], [Price]), Price(1)
    assert price.text == "100"
    assert vars(codec.decode(codec.encode(price))) == {"cents": 100}


def test_read_only_value_shares_no_cached_value(module: Any) -> None:
    cls = make_dataclass("Page", [], namespace={"tags": functools.cached_property(lambda _: [])})
    page = (codec := module.Codec([], [cls])).decode(codec.encode(cls()), is_frozen=True)
    page.tags.append(1)
    assert page.tags == []


def test_refuses_field_with_setter(module: Any) -> None:
    cls = make_dataclass("Page", ["title"])
    cls.title = property(lambda self: vars(self)["title"], lambda self, text: vars(self).update(title=text + "!"))
    with pytest.raises(TypeError, match=r"Page\.title has a setter"):
        module.Codec([], [cls]).encode(cls("a"))


def test_threads_share_a_codec(codec: Codec) -> None:
    interval, value = sys.getswitchinterval(), examples()
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(4) as pool:
            assert len(set(pool.map(lambda _: check_round_trip(codec, value), range(8)))) == 1
    finally:
        sys.setswitchinterval(interval)


def test_inspect_needs_no_classes(codec: Codec) -> None:
    value = {1: Box(UUID(int=1)), 2: [Color.RED, deque([b"a"]), OpenModel(x=1), {(1,): float("inf")}]}
    assert inspect(codec.encode(value)) == {
        "1": {"__class__": "Box", "content": "00000000-0000-0000-0000-000000000001", "tags": []},
        "2": [
            "Color.RED",
            [b"a"],
            {"__class__": "OpenModel", "content": None, "x": 1, "_note": "none"},
            [[[1], float("inf")]],
        ],
    }
    assert json.dumps(inspect(codec.encode(10**300)))


# --- refusals ---------------------------------------------------------------------------------------------------------


class Zone(tzinfo):
    def utcoffset(self, _: Any) -> timedelta:
        return timedelta(0)


class Table:
    __zmqraft_not_a_value__ = "assign it to an attribute"


def with_attribute(value: Any) -> Any:
    vars(value)["stray"] = 1
    return value


def without_tags(value: Any) -> Any:
    del value.tags
    return value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": [object()]}, "['a'][0]: a value of type object cannot be stored: convert it to a supported type"),
        (Box(Model(content=deque([1, len]))), "Box.content.content[1]: a value of type builtin_function"),
        (Model(content=Path("a" * 4097)), "Model.content: this PosixPath has more than 4096 characters"),
        (pydantic.AnyUrl("a" * 65 + "://b"), "would not come back the same"),
        (pydantic.SecretStr(None), "must contain str, not NoneType"),  # type: ignore[arg-type]
        ({1j: 1}, "{1j}: a value of type complex"),
        (type("Text", (str,), {})(), "come back as a plain str"),
        (type("Later", (datetime,), {})(2026, 1, 1), "come back as a plain datetime"),
        (make_dataclass("Listed", [], bases=(list,))(), "come back as a plain list"),
        (make_dataclass("Unknown", [])(), "Peer(..., types=[Unknown])"),
        (make_dataclass("Box", [])(), "several classes are named Box"),
        (Pair(Table()), ".first: a value of type Table cannot be stored: assign it to an attribute"),
        ([defaultdict(lambda: 1)], "[0]: the factory"),
        (datetime(2026, 1, 1, tzinfo=Zone()), "the time zone"),
        ([with_attribute(Box(1))], "[0]: Box.stray is not a field"),
        (with_attribute(without_tags(Box(1))), "Box.stray is not a field"),
        (with_attribute(Model()), "Model.stray is not a field"),
        (with_attribute(Counter()), "the attributes of a Counter"),
        (without_tags(Box(1)), "Box.tags is not set"),
    ],
    ids=lambda each: each if type(each) is str else "",
)
def test_refuses_with_path_and_remedy(codec: Codec, value: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=re.escape(message)):
        codec.encode(value)


def test_refuses_slot_that_is_not_a_field(module: Any) -> None:
    cls = type("Wider", (Slotted,), {"__slots__": ("stray",)})
    codec, value = module.Codec([], [cls]), cls(1)
    assert codec.decode(codec.encode(value)) == value
    value.stray = 2
    with pytest.raises(TypeError, match="stray is not a field"):
        codec.encode(value)


@pytest.mark.parametrize("wrap", [lambda each: [each], lambda each: {0: each}, Pair, lambda each: frozenset({each})])
def test_depth_limit_is_the_same_on_both_sides(codec: Codec, wrap: Callable[[Any], Any]) -> None:
    data = codec.encode(nested(wrap, DEPTH_MAX))
    assert codec.decode(data) == nested(wrap, DEPTH_MAX)
    with pytest.raises(ValueError, match="more than 64 levels"):
        codec.encode(nested(wrap, DEPTH_MAX + 1))
    with pytest.raises(DecodeError, match="more than 64 levels"):
        codec.decode(b"\xa7\x01" + data)


@pytest.mark.slow
def test_size_limit_is_the_same_on_both_sides(codec: Codec) -> None:
    data = codec.encode(bytes(SIZE_MAX - 5))
    assert len(codec.decode(data)) == SIZE_MAX - 5
    with pytest.raises(DecodeError, match="larger than"):
        codec.decode(b"\xa7\x01" + data)
    with pytest.raises(ValueError, match="larger than"):
        codec.encode(nested(lambda each: [each, each], 50, bytes(2**20)))


def test_refuses_cycle(codec: Codec) -> None:
    box = Box(None)
    box.content = [box]
    with pytest.raises(ValueError, match="contains itself"):
        codec.encode(box)


@pytest.mark.parametrize("value", [[], {}, set(), bytearray(), deque(), Counter(), Slotted(1), Model(), Point([])])
def test_scope_refuses_mutable_value_in_two_places(codec: Codec, value: Any) -> None:
    assert codec.decode(codec.encode([value, value])) == [value, value]
    with pytest.raises(ValueError, match=r"^\['a'\].*in two places"):
        codec.scope().encode({"a": value, "b": value})
    scope = codec.scope()
    scope.encode(value)
    with pytest.raises(ValueError, match="in two places"):
        scope.encode([value])


def test_scope_allows_shared_immutable_values_and_reused_ids(codec: Codec) -> None:
    scope, shared = codec.scope(), (Point(1), frozenset({1}), Pair(1), Color.RED, values.FrozenModel(content=1))
    for _ in range(5):
        data = codec.encode([shared, shared, deque([1])])
        assert scope.encode([shared, shared, deque([1])], data) is data


# --- finding classes --------------------------------------------------------------------------------------------------


def owner_in_module(monkeypatch: pytest.MonkeyPatch, body: dict[str, Any], name: str = "app", **names: Any) -> type:
    """Return a class in a new module, whose globals are ``names``."""
    module = types.ModuleType(name)
    vars(module).update(names)
    monkeypatch.setitem(sys.modules, name, module)
    return type("Owner", (), {"__module__": name, **body})


@pytest.mark.parametrize(
    "hint",
    [
        dict[str, list[Point | None]],
        Annotated[Point, "text"],
        NewType("Place", Point),
        TypedDict("Row", {"point": Point}),
        make_dataclass("Outer", [("inner", make_dataclass("Inner", [("point", Point)]))]),
        attrs.make_class("Outer", {"point": attrs.field(type=Point)}),
        pydantic.create_model("Outer", point=(Point, ...)),
        values.Page[Point],
        "list['lib.Point']",
        "dict[Missing, lib.Point]",
    ],
)
def test_finds_classes_through_annotations(monkeypatch: pytest.MonkeyPatch, hint: Any) -> None:
    def method() -> None: ...

    method.__annotations__, method.__module__ = {"first": "Missing", "second": hint, "third": Literal[Color.RED]}, "app"
    descriptor = types.SimpleNamespace(__wrapped__=method)
    for body in ({"method": descriptor}, {"__annotations__": method.__annotations__}):
        fields = Codec(
            [type("Derived", (owner_in_module(monkeypatch, body, lib=values),), {"__module__": "app"})]
        ).fields
        assert (fields["Point"], fields["=Color"]) == (("x", "y"), ("RED", "GREEN"))


def test_no_class_takes_over_the_name_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = (make_dataclass("Item", [name]) for name in "ab")
    for body, listed in (({"__annotations__": {"item": two}}, []), ({}, [two])):
        with pytest.raises(TypeError, match=r"several classes are named Item.*__zmqraft_name__"):
            Codec([owner_in_module(monkeypatch, body, Item=one)], listed)
    # A module may import such classes without ever storing them.
    tied = Codec([owner := owner_in_module(monkeypatch, {}, One=one, Two=two)])
    with pytest.raises(TypeError, match="several classes are named Item"):
        tied.encode(one(1))
    with pytest.raises(DecodeError, match="several classes are named Item"):
        tied.decode(record := Codec([], [one]).encode(one(1)))
    two.__zmqraft_name__ = "other.Item"
    codec = Codec([owner])
    assert (codec.decode(record), codec.decode(codec.encode(two(2)))) == (one(1), two(2))


def test_nested_classes_are_stored_with_the_name_of_the_outer_one() -> None:
    class Order:
        class Status(enum.Enum):
            OPEN = 1

    class Refund:
        class Status(enum.Enum):
            OPEN = 1

    record = Codec([], [Order.Status]).encode(Order.Status.OPEN)
    assert Codec([], [Refund.Status, Order.Status]).decode(record) is Order.Status.OPEN
    with pytest.raises(DecodeError, match=r"the class 'Order\.Status' is unknown"):
        Codec([], [Refund.Status]).decode(record)


def test_own_classes_do_not_clash_with_those_of_the_application() -> None:
    own, other = (make_dataclass("Timer", ["id"]) for _ in range(2))
    own.__module__ = "zmqraft.replicated"
    codec = Codec([], [own, other])
    assert codec.decode(codec.encode([own(1), other(1)])) == [own(1), other(1)]


def test_rejects_types_that_are_not_value_classes() -> None:
    with pytest.raises(TypeError, match=r"types: .*Path.* is not a dataclass"):
        Codec([], [Path])


# --- schema changes ---------------------------------------------------------------------------------------------------


def make_class(kind: str, *required: str, **defaults: Any) -> Any:
    """Return a version of the class Hold. A callable default is a factory."""
    if kind == "tuple":
        cls: Any = NamedTuple("Hold", [(name, Any) for name in (*required, *defaults)])
        cls._field_defaults = {name: each() if callable(each) else each for name, each in defaults.items()}
        return cls
    make = {"dataclass": field, "model": pydantic.Field, "attrs": attrs.field}[kind]
    factory = "factory" if kind == "attrs" else "default_factory"
    fields = {name: make() for name in required}
    fields |= {name: make(**{factory if callable(each) else "default": each}) for name, each in defaults.items()}
    if kind == "model":
        return pydantic.create_model("Hold", **{name: (Any, each) for name, each in fields.items()})
    if kind == "attrs":
        return attrs.make_class("Hold", fields, slots=True)
    return make_dataclass("Hold", [(name, Any, each) for name, each in fields.items()])


MUTABLE_KINDS = ["dataclass", "attrs", "model"]


class Versions:
    """Old code, and new code with one more field, whose class the old code lacks unless it is in ``types``."""

    def __init__(self, module: Any, kind: str, *types: type) -> None:
        self.Old, self.New = make_class(kind, "user"), make_class(kind, "user", color=list)
        self.old, self.new = module.Codec([], [self.Old, *types]), module.Codec([], [self.New, Color])
        self.record = self.new.encode([self.New(user="ada", color=Color.RED)])


@pytest.mark.parametrize("kind", [*MUTABLE_KINDS, "tuple"])
def test_reading_another_version_writes_nothing(module: Any, kind: str) -> None:
    versions = Versions(module, kind)
    older = versions.old.encode([versions.Old(user="ada"), versions.Old(user="bob")])
    for codec, record in ((versions.old, versions.record), (versions.new, older)):
        scope = codec.scope()
        assert scope.encode(scope.decode(record), record) is record
    assert versions.old.decode(versions.record) == [versions.Old(user="ada")]
    with pytest.raises(TypeError, match=READ_ONLY):
        versions.new.decode(older, is_frozen=True)[0].color.append(1)
    scope = versions.new.scope()
    holds = scope.decode(older)
    holds[0].color.append(1)
    assert [hold.color for hold in versions.new.decode(scope.encode(holds, older))] == [[1], []]


@pytest.mark.parametrize("kind", MUTABLE_KINDS)
def test_old_code_keeps_unknown_fields(module: Any, kind: str) -> None:
    versions = Versions(module, kind)
    scope = versions.old.scope()
    holds = scope.decode(versions.record)
    holds[0].user = "bob"
    scope.encode([versions.Old(user="eve")], versions.record)
    moved = scope.encode({"moved": holds[0]})
    assert describe(versions.new.decode(moved)) == describe({"moved": versions.New(user="bob", color=Color.RED)})


@pytest.mark.parametrize("kind", [*MUTABLE_KINDS, "tuple"])
def test_read_only_value_keeps_unknown_fields(module: Any, kind: str) -> None:
    versions = Versions(module, kind)
    scope = versions.old.scope()
    record = scope.encode(scope.decode(versions.record, is_frozen=True))
    assert versions.new.decode(record) == versions.new.decode(versions.record)


def test_unknown_field_of_a_model_stays_unset(module: Any) -> None:
    versions = Versions(module, "model")
    scope = versions.old.scope()
    record = scope.encode(scope.decode(versions.new.encode(versions.New(user="ada"))))
    assert versions.new.decode(record).model_fields_set == {"user"}


def test_unknown_fields_count_toward_the_depth_limit(module: Any) -> None:
    versions = Versions(module, "dataclass")
    scope = versions.old.scope()
    hold = scope.decode(versions.new.encode(versions.New("ada", nested(lambda each: [each], DEPTH_MAX - 1))))
    with pytest.raises(ValueError, match="levels"):
        scope.encode([hold])


@pytest.mark.parametrize("kind", MUTABLE_KINDS)
def test_volatile_default_is_generated_only_by_an_upgrade(module: Any, kind: str) -> None:
    inner = make_dataclass("Inner", [("id", UUID, field(default_factory=uuid4))])
    old = make_class(kind)
    new = make_class(kind, id=uuid4, day=lambda: date.today(), inner=inner, tags=set, fixed=lambda: [1], model=Model)
    codec, record = module.Codec([], [new, inner, Model]), Codec([], [old]).encode(old())
    assert codec.shapes["Hold"].volatile_names == {"id", "day", "inner"}
    for decode in (codec.decode, codec.scope().decode):
        with pytest.raises(DecodeError, match="has no field id; give it a constant default"):
            decode(record)
    scope = codec.scope(Versioning(is_upgrade=True))
    hold = scope.decode(record)
    assert codec.decode(scope.encode(hold, record)) == hold


def test_flag_with_unnamed_bits_is_refused(module: Any) -> None:
    with pytest.raises(ValueError, match="bits that no member of Bits names"):
        module.Codec([], [values.Bits]).encode(values.Bits(9))


def test_defaults_may_depend_on_other_fields(module: Any) -> None:
    old = make_class("dataclass", "user")
    record = Codec([], [old]).encode(old("ada"))
    factory = attrs.Factory(lambda self: self.user.upper(), takes_self=True)
    for cls in (
        attrs.make_class("Hold", {"user": attrs.field(), "loud": attrs.field(default=factory)}),
        make_class("model", "user", loud=lambda fields: fields["user"].upper()),
    ):
        assert module.Codec([], [cls]).scope(Versioning(is_upgrade=True)).decode(record).loud == "ADA"


def test_unknown_fields_are_decoded_exactly_or_not_at_all(module: Any) -> None:
    """An upgrade would store a stand-in for good."""
    versions = Versions(module, "dataclass")
    with pytest.raises(DecodeError, match="'Color' is unknown"):
        module.unknown_fields(versions.old.decode(versions.record)[0]).get("color")


@pytest.mark.parametrize("kind", MUTABLE_KINDS)
def test_upgrade_renames_a_field(module: Any, kind: str) -> None:
    versions, renamed = Versions(module, kind), make_class(kind, "owner", paid=False)
    codec = module.Codec([], [renamed, Color])
    with pytest.raises(DecodeError, match="has no field owner; give it a constant default, or set it in upgrade"):
        codec.scope().decode(versions.record)
    scope = codec.scope(Versioning(is_upgrade=True))
    with pytest.raises(ValueError, match=r"\[0\]: Hold.owner is not set"):
        scope.encode(scope.decode(versions.record))
    (hold,) = scope.decode(versions.record)
    assert module.unknown_fields(hold) == {"user": "ada", "color": Color.RED}
    hold.owner = module.unknown_fields(hold)["user"]
    assert scope.encode([hold], versions.record) == codec.encode([renamed(owner="ada")])
    assert module.unknown_fields(renamed(owner="ada")) == {}


@pytest.mark.parametrize("kind", [*MUTABLE_KINDS, "tuple"])
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_only_unknown_fields_in_an_upgrade_drops_them(module: Any, kind: str, is_upgrade: bool) -> None:
    versions = Versions(module, kind, Color)
    scope = versions.old.scope(Versioning(is_upgrade=is_upgrade))
    (read,), (passed,) = scope.decode(versions.record), scope.decode(versions.record)
    module.unknown_fields(passed, drop=["color"])
    record = scope.encode([read, passed], versions.record)
    assert [hold.color for hold in versions.new.decode(record)] == [Color.RED, [] if is_upgrade else Color.RED]


def test_upgrade_writes_defaults(module: Any) -> None:
    versions = Versions(module, "dataclass")
    scope, record = versions.new.scope(Versioning(is_upgrade=True)), versions.old.encode(versions.Old("ada"))
    assert scope.encode(scope.decode(record), record) == versions.new.encode(versions.New("ada"))


def test_enums_are_stored_by_name(module: Any) -> None:
    old, new = enum.Flag("Mode", "A B C"), enum.Flag("Mode", "X B A")
    writer, reader = module.Codec([], [old]), module.Codec([], [new])
    assert reader.decode(writer.encode([old.A, old.A | old.B])) == [new.A, new.A | new.B]
    with pytest.raises(DecodeError, match="Mode has no member 'C'"):
        reader.decode(writer.encode(old.C))
    with pytest.raises(DecodeError, match="the class 'Mode' is unknown"):
        module.Codec([]).decode(writer.encode(old.A))


@pytest.mark.parametrize("base", [enum.Flag, enum.IntFlag])
def test_flag_does_not_grow_with_its_alias(module: Any, base: Any) -> None:
    old = base("Perm", {"NONE": 0, "READ": 1, "WRITE": 2, "ALL": 3})
    new = base("Perm", {"READ": 4, "NONE": 4, "WRITE": 2, "DELETE": 1, "ALL": 7})
    record = module.Codec([], [old]).encode([old.ALL, old.NONE])
    assert module.Codec([], [new]).decode(record) == [new.READ | new.WRITE, new(0)]


def test_flag_with_bits_of_its_own_is_stored_by_name(module: Any) -> None:
    old = enum.Flag("Role", {"READ": 1, "WRITE": 3, "ADMIN": 7})
    new = enum.Flag("Role", {"READ": 1, "COMMENT": 3, "WRITE": 7, "ADMIN": 15})
    assert module.Codec([], [new]).decode(module.Codec([], [old]).encode([old.WRITE, old.ADMIN])) == [
        new.WRITE,
        new.ADMIN,
    ]


def test_default_is_converted_as_for_a_new_instance() -> None:
    old = make_class("dataclass")
    for cls in (
        attrs.make_class("Hold", {"count": attrs.field(default="1", converter=int)}),
        pydantic.create_model("Hold", count=(int, pydantic.Field("1", validate_default=True))),
    ):
        assert Codec([], [cls]).decode(Codec([], [old]).encode(old())).count == 1


def test_class_that_runs_code_is_a_volatile_factory() -> None:
    class Hooked(pydantic.BaseModel):
        def model_post_init(self, _: Any) -> None: ...

    @dataclass(init=False)
    class Custom:
        def __init__(self) -> None: ...

    cls = make_class("dataclass", hooked=Hooked, custom=Custom, plain=Model)
    assert Codec([], [cls]).shapes["Hold"].volatile_names == {"hooked", "custom"}


def test_validated_assignment_keeps_unknown_fields(module: Any) -> None:
    versions = Versions(module, "dataclass")
    old = pydantic.dataclasses.dataclass(config={"validate_assignment": True})(make_class("dataclass", "user"))
    scope = module.Codec([], [old]).scope()
    (hold,) = scope.decode(versions.record)
    hold.user = "bob"
    assert versions.new.decode(scope.encode(hold)) == versions.New("bob", Color.RED)


def test_extra_of_a_model_becomes_its_field(module: Any) -> None:
    old = pydantic.create_model("Hold", __config__={"extra": "allow"})
    record = module.Codec([], [old]).encode(old(color="red"))
    for kind in ("model", "dataclass"):
        assert module.Codec([], [make_class(kind, color="none")]).decode(record).color == "red"


@pytest.mark.parametrize("kind", ["dataclass", "model"])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_unknown_fields_travel_with_copies(module: Any, kind: str, is_frozen: bool) -> None:
    versions = Versions(module, kind, Color)
    (hold,) = versions.old.decode(versions.record, is_frozen=is_frozen)
    assert hold == versions.Old(user="ada")
    assert fastapi.encoders.jsonable_encoder(hold) == {"user": "ada"}
    assert module.unknown_fields(hold) == {"color": Color.RED}
    for duplicate in (copy.copy(hold), copy.deepcopy(hold)):
        duplicate.user = "bob"
        assert versions.new.decode(versions.old.encode(duplicate)) == versions.New(user="bob", color=Color.RED)


def test_scope_finds_alias_among_many_values(codec: Codec) -> None:
    scope, lists = codec.scope(), [[] for _ in range(70_000)]
    scope.encode(lists)
    for alias in (lists[0], lists[-1]):
        with pytest.raises(ValueError, match="in two places"):
            scope.encode(alias)


def test_keys_that_differ_only_in_unknown_fields_are_not_merged(module: Any, codec: Codec) -> None:
    with pytest.raises(DecodeError, match="are equal"):
        module.Codec([], [make_dataclass("Point", ["x"], frozen=True)]).decode(codec.encode({Point(1, 1), Point(1, 2)}))


# --- read-only values -------------------------------------------------------------------------------------------------

CONTAINERS = [
    *([2, 1], {1: 2}, {1, 2}, bytearray(b"\2\1"), deque([2, 1], 5)),
    *(Counter([1, 2]), OrderedDict({1: 2, 2: 3}), defaultdict(list, {1: [2]})),
]
INSTANCES = [Box([1]), Slotted([1]), Crate([1]), Model(content=[1]), OpenModel(content=[1], other=[2])]


@pytest.mark.parametrize("value", CONTAINERS, ids=repr)
def test_no_method_modifies_a_frozen_container(codec: Codec, value: Any) -> None:
    data = codec.encode(value)
    frozen = codec.decode(data, is_frozen=True)
    for name in set(dir(value)) - {"__init__", "__class__"}:
        for args in ((), (1,), (7,), ([1, 7],), ({1},), ({7: 7},), (0, 7)):
            mutable = codec.decode(data)
            try:
                getattr(mutable, name)(*args)
            except Exception:
                continue
            if codec.encode(mutable) != data and name not in ("__getitem__", "__missing__"):
                with pytest.raises(TypeError, match=READ_ONLY):
                    getattr(frozen, name)(*args)
            else:
                with suppress(TypeError):
                    getattr(frozen, name)(*args)
    assert codec.encode(frozen) == data


def test_frozen_defaultdict_returns_a_frozen_default(codec: Codec) -> None:
    with pytest.raises(TypeError, match=READ_ONLY):
        codec.decode(codec.encode(defaultdict(list)), is_frozen=True)["a"].append(1)


@pytest.mark.parametrize("value", INSTANCES, ids=repr)
def test_frozen_instance_refuses_changes(codec: Codec, value: Any) -> None:
    frozen = codec.decode(codec.encode(value), is_frozen=True)
    for change in (lambda: setattr(frozen, "content", 1), lambda: delattr(frozen, "content"), frozen.content.clear):
        with pytest.raises(TypeError, match=READ_ONLY):
            change()


@pytest.mark.parametrize("value", CONTAINERS + INSTANCES, ids=repr)
def test_frozen_value_looks_like_the_original_and_copies_are_mutable(codec: Codec, value: Any) -> None:
    frozen = codec.decode(codec.encode(value), is_frozen=True)
    assert (frozen, value, repr(frozen)) == (value, frozen, repr(value))
    assert isinstance(frozen, type(value))
    shallow = [copy.copy(frozen), *([frozen.copy()] if value in CONTAINERS else [])]
    deep = [copy.deepcopy(frozen), pickle.loads(pickle.dumps(frozen))]
    assert [(type(each), describe(each)) for each in shallow + deep] == [(type(value), describe(value))] * len(
        shallow + deep
    )
    assert {type(getattr(each, "content", [])) for each in deep} == {list}


@pytest.mark.parametrize("value", INSTANCES, ids=repr)
def test_frozen_instances_work_with_their_libraries(codec: Codec, value: Any) -> None:
    frozen = codec.decode(codec.encode(value), is_frozen=True)
    if isinstance(value, Crate):
        assert attrs.asdict(frozen) == attrs.asdict(value)
        changed = attrs.evolve(frozen, content=2)
    else:
        adapter = pydantic.TypeAdapter(list[type(value) | Point | None])
        assert adapter.dump_json(adapter.validate_python([frozen])) == adapter.dump_json([value])
        assert json.dumps(fastapi.encoders.jsonable_encoder(frozen)) == json.dumps(adapter.dump_python([value])[0])
        if isinstance(value, pydantic.BaseModel):
            assert frozen.model_copy(deep=True).model_dump() == frozen.model_dump() == value.model_dump()
            changed = frozen.model_copy(update={"content": 2})
        else:
            dataclasses.asdict(frozen)["content"].append(1)
            changed = dataclasses.replace(frozen, content=2)
    changed.content += 1
    assert (type(changed), frozen) == (type(value), value)


def test_freezing_does_not_trigger_subclass_hooks(module: Any) -> None:
    @dataclass
    class Final:
        def __init_subclass__(cls) -> None:
            raise AssertionError

    codec = module.Codec([], [Final])
    assert codec.decode(codec.encode(Final()), is_frozen=True) == Final()


# --- exceptions -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "error",
    [
        KeyError(Point(1)),
        ValueError(),
        FileNotFoundError(2, "missing", "a.txt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        values.SoldOutError("A1", 5),
        *(cls("no") for cls in (CommandError, DecodeError, errors.LeaseLostError, errors.AccessDeniedError)),
    ],
    ids=repr,
)
def test_known_exception_keeps_type_arguments_attributes_and_notes(codec: Codec, error: Exception) -> None:
    error.add_note("a note")
    back = codec.decode_error(codec.encode_error(error))
    assert (type(back), back.args, str(back), vars(back)) == (type(error), error.args, str(error), vars(error))


@pytest.mark.parametrize(
    "cls",
    [
        *(TimeoutError, ConnectionResetError, StopIteration, StopAsyncIteration, SystemExit, asyncio.CancelledError),
        *(errors.ClosedError, errors.RequestTimeoutError, type("KeyError", (Exception,), {})),
    ],
)
def test_unknown_or_misleading_exception_becomes_command_error(codec: Codec, cls: type[BaseException]) -> None:
    back = codec.decode_error(codec.encode_error(cls("why")))
    assert (type(back), str(back)) == (CommandError, f"{cls.__name__}: why")


@pytest.mark.parametrize(
    ("error", "base"),
    [
        (json.JSONDecodeError("Expecting value", "x", 0), ValueError),
        (decimal.InvalidOperation([decimal.ConversionSyntax]), ArithmeticError),
        (decimal.DivisionByZero("x / 0"), ZeroDivisionError),
        (type("Gone", (values.SoldOutError,), {})("A1", 5), values.SoldOutError),
        (type("Custom", (ValueError,), {"__str__": lambda _: "custom"})(1, 2), ValueError),
        (type("SoldOutError", (ValueError,), {})("another class of that name"), ValueError),
        (type("Slow", (TimeoutError, ValueError), {})("why"), CommandError),
    ],
    ids=repr,
)
def test_unknown_exception_becomes_nearest_known_base(codec: Codec, error: Exception, base: type) -> None:
    back = codec.decode_error(codec.encode_error(error))
    assert type(back) is base
    assert type(error).__name__ in "".join(traceback.format_exception_only(back))
    assert vars(error).items() <= vars(back).items()
    assert str(back).endswith(str(error))


class Order(pydantic.BaseModel):
    counts: list[Annotated[int, pydantic.Field(ge=0)]] = []
    note: str = ""

    @pydantic.field_validator("note")
    @classmethod
    def check(cls, note: str) -> str:
        if note == "custom":
            raise PydanticCustomError("rude", "{word} is rude", {"word": note})
        raise ValueError(f"{note} is wrong")


def validation_errors(codec: Codec, function: Callable[[], object]) -> tuple[Any, Any]:
    """Return the ValidationError of a function, and what a caller gets."""
    with pytest.raises(pydantic.ValidationError) as raised:
        function()
    back = codec.decode_error(data := codec.encode_error(raised.value))
    assert len(data) < 250_000
    assert type(back) is pydantic.ValidationError
    return raised.value, back


@pytest.mark.parametrize("data", [{"counts": [-1, "x"]}, {"note": "plain"}, {"note": "custom"}, {"note": Point(1)}, 5])
def test_validation_error_keeps_its_details(codec: Codec, data: Any) -> None:
    error, back = validation_errors(codec, lambda: Order.model_validate(data))
    assert (str(back), repr(back.errors()), back.json()) == (str(error), repr(error.errors()), error.json())


def test_validation_error_keeps_message_about_json(codec: Codec) -> None:
    error, back = validation_errors(codec, lambda: Order.model_validate_json('{"counts": 1}'))
    assert back.errors(include_url=False) == error.errors(include_url=False)


def test_validation_error_keeps_input_hidden(codec: Codec) -> None:
    adapter = pydantic.TypeAdapter(int, config={"hide_input_in_errors": True})
    error, back = validation_errors(codec, lambda: adapter.validate_python("password"))
    assert str(back) == str(error)


def test_validation_error_is_bounded(codec: Codec) -> None:
    error, back = validation_errors(codec, lambda: Order.model_validate({"counts": [1j, *["x" * 5000] * 999]}))
    assert back.errors(include_input=False) == error.errors(include_input=False)[:256]
    assert back.errors()[0]["input"] == "1j"
    assert back.__notes__ == ["744 more validation errors were left out"]


@pytest.mark.parametrize("title", [1, b"Order", "\udc80"], ids=["number", "bytes", "surrogate"])
def test_validation_error_with_malformed_title_is_value_error(codec: Codec, title: object) -> None:
    # pydantic accepts such a title, and panics when it is shown.
    error, _ = validation_errors(codec, lambda: Order(counts=[-1]))
    parts, defaults = codec.decode(codec.encode_error(error))
    parts[-1][0] = title
    back = codec.decode_error(codec.encode((parts, defaults)))
    assert (type(back), str(back)) == (ValueError, str(error))


def test_validation_error_without_pydantic_is_value_error(codec: Codec, monkeypatch: pytest.MonkeyPatch) -> None:
    error, _ = validation_errors(codec, lambda: Order(counts=[-1]))
    data = codec.encode_error(error)
    monkeypatch.setitem(sys.modules, "pydantic_core", None)
    assert (type(back := codec.decode_error(data)), str(back)) == (ValueError, str(error))


def test_exception_is_bounded_and_leaves_out_what_cannot_be_encoded(codec: Codec) -> None:
    error = ValueError("x" * 10**6, 1j, *[bytes(50_000)] * 100)
    vars(error).update(path=1j, huge=bytes(10**6), small=1, __notes__=["y" * 10**5] * 1000)
    data = codec.encode_error(error)
    back = codec.decode_error(data)
    assert len(data) < 250_000
    assert (type(back), back.args[0][:3], back.args[1]) == (ValueError, "xxx", "1j")
    assert vars(back).keys() == {"small", "__notes__"}


def test_encoding_a_broken_exception_never_raises(codec: Codec) -> None:
    broken = type("Broken", (Exception,), {"__str__": sys.exit, "args": property(sys.exit), "__notes__": 5})
    assert str(codec.decode_error(codec.encode_error(broken()))) == "Broken"
    assert type(codec.decode_error(codec.encode(5))) is DecodeError


@pytest.mark.slow
def test_new_field_over_a_limit_is_no_modification() -> None:
    old, new = (make_dataclass("Row", [(name, int, 0) for name in names]) for names in ("a", "ab"))
    record = Codec([], [old]).encode([old(), *[0] * (ITEMS_MAX - 3)])
    scope = Codec([], [new]).scope()
    value = scope.decode(record)
    assert not scope.is_modified(value, record)
    value[0].b = 1
    assert scope.is_modified(value, record)
