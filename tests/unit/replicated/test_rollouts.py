"""The gate accepts every compatible deploy, and what it has accepted keeps working.

To run 3,000 random rollouts against the gate::

    ZMQRAFT_ROLLOUTS=3000 pytest tests/unit/replicated/test_rollouts.py -k random --timeout 0
"""

from __future__ import annotations

import functools
import os
import sys
from dataclasses import make_dataclass
from random import Random
from types import ModuleType
from typing import Annotated, Any, NamedTuple, TypeAlias

import pydantic
import pytest

from support.process import program_text
from zmqraft import Replicated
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
