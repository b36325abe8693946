"""The gate accepts every compatible deploy, and what it has accepted keeps working.

To run 3,000 random rollouts against the gate::

    ZMQRAFT_ROLLOUTS=3000 pytest tests/unit/replicated/test_rollouts.py -k random --timeout 0
"""

from __future__ import annotations

import functools
import itertools
import linecache
import os
import sys
from dataclasses import make_dataclass
from random import Random
from types import ModuleType
from typing import Annotated, Any, NamedTuple, TypeAlias

import pydantic
import pytest

from support.process import program_text
from zmqraft import Queue, Replicated, Table
from zmqraft.errors import SchemaError
from zmqraft.replicated import manifests
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import WriteSet
from zmqraft.replicated.store.schema import NO_SCHEMA, check_code, decode_code, read_schema, with_code, write_schema

ROLLOUT_COUNT = int(os.environ.get("ZMQRAFT_ROLLOUTS", "20"))
RELEASE_COUNT = 8
MEMBERS = "abc"


#: Each line has annotations that may all describe the same values.
REFINEMENTS = [
    ["list", "list[str]", "List[int]", "Sequence[str]", "list[str] | None", "Any", "object", "list[Missing]"],
    ["int", "float | None", "float", "bool", "UserId", "Literal[1, 2]", "Annotated[int, 'x']", "T", "Level"],
    ["int", "Optional[int]", "Union[int, str]", "Final[int]", "StrictInt", "SupportsInt", "complex"],
    ["str", "Color", "Literal['red', None]", "LiteralString", "AnyStr", "Hashable", "Missing", "'str'", "EmailStr"],
    ["AnyUrl", "HttpUrl", "PostgresDsn", "HttpUrl | str"],
    ["SecretStr", "SecretStr | None", "SecretStr | str"],
    ["datetime", "AwareDatetime", "PastDate"],
    ["dict", "Options", "Counter[str]", "Mapping[str, int]", "dict[str, Any] | Missing"],
    ["Animal", "Cat", "Pet", "Plain", "Named", "Optional['Cat']", "Cat | Status"],
    ["Status", "Literal[Status.PAID]", "enum.Enum"],
    ["tuple[int, ...]", "Point"],
    ["User", "Admin", "BaseModel"],
    ["Box", "Box[int]"],
    ["date", "datetime"],
    ["set[int]", "frozenset[int]"],
    ["bytes", "bytearray"],
    ["Path", "PosixPath"],
]


class App(Replicated):
    # Otherwise, the codec would add the classes of this module.
    __module__ = "rollout_app"


class Field(NamedTuple):
    annotation: str
    has_default: bool = True
    #: In a random rollout: the lines of `REFINEMENTS` that the annotation is a union of.
    lines: tuple[int, ...] = ()


#: The fields of each class, by name.
Release: TypeAlias = dict[str, dict[str, Field]]


@pytest.fixture(scope="module", autouse=True)
def models() -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "rollout_models", module := ModuleType("rollout_models"))
        exec(program_text("rollout_models"), vars(module))
        yield module


@functools.lru_cache(maxsize=64)
def value_class(name: str, *fields: tuple[str, Field]) -> type:
    specs = [(key, each.annotation, None) if each.has_default else (key, each.annotation) for key, each in fields]
    cls = make_dataclass(name, specs, kw_only=True, repr=False, eq=False)
    cls.__module__ = "rollout_models"
    return cls


def catalog_for(release: Release) -> Catalog:
    classes = [value_class(name, *fields.items()) for name, fields in release.items()]
    return Catalog({"App": App()}, [*classes, sys.modules["rollout_models"].Cat])


class Deployment:
    """The stored schema and manifests, and the code that each member runs."""

    def __init__(self, code: Catalog) -> None:
        self.running: dict[str, Catalog] = {}
        self._writes = WriteSet({})
        write_schema(self._writes, "App", with_code(NO_SCHEMA, decode_code(code.definitions["App"].code)))
        for member in MEMBERS:
            assert self.restart(member, code) is None

    def refusal(self, code: Catalog) -> str | None:
        try:
            check_code(read_schema(self._writes.spaces, "App"), "App", code.definitions["App"].code, "a member")
        except SchemaError as error:
            return str(error)
        return None

    def restart(self, member: str, code: Catalog) -> str | None:
        """Return why the member does not start, if so. Like a real one, it announces its code before it checks it."""
        self.running.pop(member, None)
        manifests.record(self._writes, member, manifests.encode(code), MEMBERS, 0)
        manifests.update_schemas(self._writes, MEMBERS)
        if (refusal := self.refusal(code)) is None:
            self.running[member] = code
        for other, its_code in self.running.items():
            assert self.refusal(its_code) is None, f"the start of {member} has locked out {other}"
        return refusal


def order(annotation: Any) -> Catalog:
    return catalog_for({"Order": {"value": Field(annotation)}})


# --- types ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("annotations", REFINEMENTS, ids=lambda each: each[1])
@pytest.mark.parametrize("is_evaluated", [False, True])
def test_refined_annotation_is_accepted(annotations: list[str], is_evaluated: bool, models: Any) -> None:
    codes = {
        text: order(eval(text, vars(models)) if is_evaluated and "Missing" not in text else text)
        for text in annotations
    }
    for old in annotations:
        cluster = Deployment(codes[old])
        assert [new for new in annotations if cluster.refusal(codes[new])] == [], f"after {old}"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("str", "Status"),
        ("str | None", "Optional[Status]"),
        ("Literal['paid']", "Status"),
        ("UserId", "Annotated[str, 'x']"),
        ("float", "Decimal"),
        ("str", "datetime"),
        ("list[int]", "set[int]"),
        ("Options", "Animal"),
        ("User", "Team"),
        ("str", "SecretStr"),
        ("bytes", "SecretBytes | None"),
        ("SecretStr", "SecretBytes"),
        ("str", "HttpUrl"),
        ("str", "PostgresDsn"),
        ("EmailStr", "NameEmail"),
        ("str", "AwareDatetime"),
        ("str", "IPvAnyAddress"),
    ],
)
def test_unrelated_type_is_refused(old: str, new: str) -> None:
    assert "Order.value changes its type" in str(Deployment(order(old)).restart("a", order(new)))
    assert "Order.value changes its type" in str(Deployment(order(new)).restart("a", order(old)))


@pytest.mark.parametrize("kind", ["After", "Wrap", "Plain", "field"])
def test_pydantic_type_that_a_validator_may_convert_is_accepted(kind: str) -> None:
    annotation: Any = pydantic.HttpUrl
    validators: dict[str, Any] = {}
    if kind == "field":
        validators["convert"] = pydantic.field_validator("value")(lambda value: str(value))
    else:
        convert = (lambda value, handler: str(handler(value))) if kind == "Wrap" else str
        annotation = Annotated[annotation, getattr(pydantic, f"{kind}Validator")(convert)] | None
    model = pydantic.create_model("Order", value=(annotation, None), __validators__=validators)
    assert Deployment(order("str")).refusal(Catalog({"App": App()}, [model])) is None


def test_refusal_names_each_rename_and_how_to_convert_the_values_of_recipes(models: Any) -> None:
    old = catalog_for({"Parcel": {"weight": Field("int")}, "Notice": {"text": Field("str")}})
    new = catalog_for({"Parcel": {"grams": Field("int")}, "Notice": {"body": Field("str")}})
    refusal = str(Deployment(old).restart("a", new))
    for word in ("grams", "body", "migrate()"):
        assert word in refusal


@pytest.mark.parametrize("between", [{"value": Field("int | str")}, {"value": Field("Any")}, {}], ids=str)
def test_type_can_change_in_two_deploys(between: dict[str, Field]) -> None:
    cluster = Deployment(order("int"))
    for code in (catalog_for({"Order": between}), order("str")):
        assert [cluster.restart(member, code) for member in MEMBERS] == [None] * 3


def test_placeholder_of_type_none_can_get_any_type() -> None:
    assert Deployment(order("None")).restart("a", order("Status | None")) is None


def test_enum_that_pydantic_stores_as_its_value_is_accepted(models: Any) -> None:
    def code(annotation: type) -> Catalog:
        namespace = {"__module__": __name__, "__annotations__": {"value": annotation}}
        return Catalog({"App": App()}, [type("Order", (models.BaseModel,), namespace, use_enum_values=True)])

    assert Deployment(code(str)).restart("a", code(models.Status)) is None


# --- the types of attributes ------------------------------------------------------------------------------------------

#: The places for an annotation: a line in the class body, and one in ``__init__``.
PLACES = {
    "field": ("", ""),
    "plain in body": ("value: {}", "self.value = None"),
    "plain in init": ("", "self.value: {} = None"),
    "table in body": ("value: 'Table[str, {}]'", "self.value = Table()"),
    "table in init": ("", "self.value: Table[str, {}] = Table()"),
    "table in Final": ("", "self.value: Final[Table[str, {}]] = Table()"),
    "queue in body": ("value: 'Queue[{}]'", "self.value = Queue()"),
    "queue in init": ("", "self.value: Queue[{}] = Queue()"),
    "queue in call": ("", "self.value = Queue[{!r}]()"),
}
KINDS = ["plain", "table", "queue"]
#: These stand for code with an attribute that has no annotation, and for code without the attribute.
BARE, ABSENT = "bare", "absent"
TYPES = ["str", "int", "bool", "Status", "str | Status", "int | str", "Cat", "Pet", "list[int]", "HttpUrl"]
UNCLEAR = ["Any", "Missing", "None", BARE]
_file_numbers = itertools.count()


def app_from(source: str, *, has_source: bool = True, types: tuple[type, ...] = ()) -> Catalog:
    """Return the catalog of the class ``App`` in some source code, which can use the names of the models."""
    models = sys.modules["rollout_models"]
    vars(models).update(Replicated=Replicated, Table=Table, Queue=Queue)
    path = f"/rollouts/{next(_file_numbers)}.py"
    if has_source:
        linecache.cache[path] = (len(source), None, source.splitlines(keepends=True), path)
    namespace = vars(models).copy()
    exec(compile(source, path, "exec"), namespace)
    linecache.cache.pop(path, None)
    return Catalog({"App": namespace["App"]()}, types)


@functools.cache
def annotated_at(place: str, annotation: str, *, has_source: bool = True) -> Catalog:
    body, init = (line.format(annotation) for line in PLACES[place])
    if annotation == BARE:
        body, init = "", "self.value = " + {"table": "Table()", "queue": "Queue()"}.get(place.split()[0], "None")
    if annotation == ABSENT or place == "field":
        body, init = "", "pass"
    types: tuple[type, ...] = ()
    if place == "field":
        fields = [] if annotation == ABSENT else [("value", Field("Any" if annotation == BARE else annotation))]
        types = (value_class("Order", *fields),)
    source = f"class App(Replicated):\n    {body}\n    def __init__(self):\n        {init}\n"
    return app_from(source, has_source=has_source, types=types)


def places_of(kind: str) -> list[str]:
    return [place for place in PLACES if place.startswith(kind)]


@pytest.mark.parametrize("place", [*PLACES][1:])
def test_unrelated_type_of_an_attribute_is_refused(place: str) -> None:
    refusal = Deployment(annotated_at(place, "str")).restart("a", annotated_at(place, "Status"))
    label = "App.value" if place.startswith("plain") else "App.value[value]"
    assert f"{label} changes its type from str to Status" in str(refusal)
    assert "Also" not in str(refusal)


def random_restarts(random: Random) -> list[tuple[str, str]]:
    """Return members with annotations. Some deploys reach all members, and others only one."""
    annotations = random.sample(TYPES, 4) * 3 + random.sample([*UNCLEAR, ABSENT, ABSENT, ABSENT], 2)
    restarts = []
    for annotation in random.choices(annotations, k=RELEASE_COUNT):
        restarts += [(member, annotation) for member in random.sample(MEMBERS, random.choice([1, 3]))]
    return restarts


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_random_types_of_an_attribute_get_the_verdicts_of_a_field(kind: str) -> None:
    verdicts = set()
    for seed in range(5 * ROLLOUT_COUNT):
        random = Random(seed)
        (_, first), *restarts = random_restarts(random)
        oracle = Deployment(annotated_at("field", first))
        cluster = Deployment(annotated_at(random.choice(places_of(kind)), first))
        for member, annotation in restarts:
            expected = oracle.restart(member, annotated_at("field", annotation))
            actual = cluster.restart(member, annotated_at(random.choice(places_of(kind)), annotation))
            assert (actual is None) == (expected is None), f"seed {seed}: {actual or expected}"
            verdicts.add(actual is None)
    assert verdicts == {True, False}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_random_members_without_source_cause_no_refusal(kind: str) -> None:
    """A member without source files reports as little as one with zmqraft 0.3."""
    place = f"{kind} in init"
    for seed in range(5 * ROLLOUT_COUNT):
        random = Random(seed)
        (_, annotation), *restarts = random_restarts(random)
        cluster = Deployment(annotated_at(place, annotation, has_source=False))
        hidden = dict.fromkeys(MEMBERS, annotation)
        for member, annotation in restarts:
            if random.random() < 0.3:
                assert cluster.restart(member, annotated_at(place, annotation, has_source=False)) is None, seed
                hidden[member] = annotation
            elif member in hidden:
                assert cluster.restart(member, annotated_at(place, hidden.pop(member))) is None, seed
            else:
                cluster.restart(member, annotated_at(place, annotation))


@pytest.mark.parametrize("kind", KINDS)
def test_types_are_checked_once_all_members_report_them(kind: str) -> None:
    code = functools.partial(annotated_at, f"{kind} in init")
    cluster = Deployment(code("bytes"))
    assert cluster.restart("b", code("int", has_source=False)) is None
    for member, annotation in (("a", "str"), ("c", "str"), ("b", "int")):
        assert cluster.restart(member, code(annotation)) is None
    assert "changes its type from int | str to Status" in str(cluster.refusal(code("Status")))


@pytest.mark.parametrize("between", ["Any", "str | Status"])
def test_attribute_in_the_class_body_keeps_the_history_that_older_schemas_have(between: str) -> None:
    cluster = Deployment(annotated_at("plain in body", "str"))
    for annotation in (between, "Status"):
        for member in MEMBERS:
            assert cluster.restart(member, annotated_at("plain in body", annotation)) is None
    schema = read_schema(cluster._writes.spaces, "App")
    assert schema is not None
    older = {name: types for name, types in schema.types["@App"].items() if name == "value"}
    write_schema(cluster._writes, "App", schema._replace(types=schema.types | {"@App": older}))
    for annotation in ("Status", "str"):
        assert cluster.restart("a", annotated_at("plain in body", annotation)) is None


def init(*lines: str, base: str = "Replicated", name: str = "App") -> str:
    return f"class {name}({base}):\n    def __init__(self):\n" + "".join(f"        {line}\n" for line in lines)


_MULTI = "class Multi(Mapping[str, list[T]], Generic[AnyStr, T]): pass\n"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (init("self.x: dict[str, int] = {}"), init("self.x: Table[str, int] = Table()")),
        (init("self.x: list[str] = []"), init("self.x: Queue[str] = Queue()")),
        (init("self.x = [str][0]()"), init("self.x = [int][0]()")),
        (init("self.x: int = 0"), init("if True: self.x: int = 0", "else: self.x: str = ''")),
        (init("self.x: int = 0"), init("self.x = 0", "class Other:", "  def __init__(self): self.x: str = ''")),
        (init("self.x: Queue[list] = Queue()"), init("self.x: Annotated[Queue, str] = Queue()")),
        (
            init("self.x: Table[str, list] = Table()"),
            _MULTI + init("self.x = Table()") + "    x: Multi[str, int]",
        ),
    ],
    ids=["dict", "list", "lookup", "branches", "inner class", "metadata", "own generic"],
)
def test_attribute_with_the_same_values_is_accepted(old: str, new: str) -> None:
    cluster = Deployment(app_from(old))
    for source in (new, old):
        assert [cluster.restart(member, app_from(source)) for member in MEMBERS] == [None] * 3


def test_annotation_of_a_base_counts_only_if_no_missing_source_can_override_it() -> None:
    base = "class Base(Replicated):\n    x: Queue[int]\n"
    source = base + init("self.x: Queue[str] = Queue()", base="Base")
    cluster = Deployment(app_from(source))
    assert cluster.refusal(app_from(source, has_source=False)) is None
    assert "from str to int" in str(cluster.refusal(app_from(base + init("self.x = Queue()", base="Base"))))


# --- random rollouts --------------------------------------------------------------------------------------------------

#: All classes draw from these few names, so that one often gains what another has lost, and a name is often reused.
FIELD_NAMES = "uvwxyz"


def random_field(random: Random, old: Field | None = None) -> Field:
    """Return a field of any type, or one whose type has something in common with that of an old one."""
    lines = random.sample(range(len(REFINEMENTS)), random.randint(1, 2))
    if old is not None:
        lines[0] = random.choice(old.lines)
    annotation = f"Union[{', '.join(random.choice(REFINEMENTS[line]) for line in lines)}]"
    return Field(annotation, old is None or old.has_default, tuple(lines))


def first_release(random: Random) -> Release:
    def fields() -> dict[str, Field]:
        return {name: random_field(random)._replace(has_default=False) for name in random.sample(FIELD_NAMES, 2)}

    return {"Order": fields(), "Invoice": fields(), "Customer": fields()}


def next_release(release: Release, random: Random) -> Release:
    """In some classes, add a field with a default, give one a default, remove such a field, or refine its type."""
    release = {cls: fields.copy() for cls, fields in release.items()}
    for fields in random.sample([*release.values()], random.randint(1, 2)):
        name = random.choice(FIELD_NAMES)
        if name not in fields or random.random() < 0.4:
            fields[name] = random_field(random, fields.get(name))
        elif fields[name].has_default:
            del fields[name]
        else:
            fields[name] = fields[name]._replace(has_default=True)
    return release


def roll_out(random: Random) -> None:
    """Deploy a series of releases, each compatible with the one before. `Deployment.restart` looks for lockouts."""
    release = first_release(random)
    previous = catalog_for(release)
    cluster = Deployment(previous)
    for _ in range(RELEASE_COUNT):
        candidate = next_release(release, random)
        code = catalog_for(candidate)
        is_any_lagging = any(each is not previous for each in cluster.running.values())
        # One member is a canary, two leave one lagging, and three complete the deploy.
        members = random.sample(MEMBERS, random.randint(1, 3))
        restarted = []
        for member in members:
            restarted.append(member)
            if refusal := cluster.restart(member, code):
                break
        if refusal:
            # Two compatible steps may add up to an incompatible one, such as a rename.
            assert is_any_lagging, f"{candidate} was refused after {release}: {refusal}"
        if refusal or random.random() < 0.3:
            for member in random.sample(restarted, len(restarted)):
                assert cluster.restart(member, previous) is None, f"cannot roll back from {candidate} to {release}"
        else:
            assert cluster.refusal(previous) is None, f"cannot roll back from {candidate} to {release}"
            release = candidate
            previous = code


@pytest.mark.slow
def test_random_rollouts_lock_out_nobody_and_can_be_rolled_back(seed: int) -> None:
    for number in range(ROLLOUT_COUNT):
        try:
            roll_out(Random(f"{seed} {number}"))
        except AssertionError as error:
            error.add_note(f"to repeat it: ZMQRAFT_ROLLOUTS={number + 1} pytest {__file__} --seed {seed}")
            raise
