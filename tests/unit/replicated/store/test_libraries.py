"""Values from attribute reads in other libraries, and the differences that docs/values.md lists."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import importlib
import json
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import fastapi
import pydantic
import pytest
import yaml
from django.core.cache.backends.locmem import LocMemCache
from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.http import JsonResponse
from django.template import Context, Engine
from fastapi.encoders import jsonable_encoder

from support.apps import values
from support.apps.django_settings import configure_django
from support.apps.values import Box, Crate, Model, Pair, Point, Slotted, describe, examples
from support.virtual.executors import Leader
from zmqraft import Queue, Replicated, Table

configure_django()
ROW: Any = type("Row", (models.Model,), {"__module__": __name__, "Meta": type("Meta", (), {"app_label": "test"})})


class Animal(pydantic.BaseModel):
    kind: Literal["animal"] = "animal"


class Dog(Animal):
    kind: Literal["dog"] = "dog"  # type: ignore[assignment]
    tricks: int = 1


@dataclass
class Parcel(Box):
    _hidden: int = 0


class App(Replicated, values.Owner):
    def __init__(self, value: Any) -> None:
        self.value = value


def read(value: Any) -> Any:
    Leader(app := App(copy.deepcopy(value)))
    return app.value


def respond(value: Any, **options: Any) -> bytes:
    """Return the body of FastAPI's response for an endpoint that returns a value."""
    app, messages = fastapi.FastAPI(), list[Any]()

    async def endpoint() -> Any:
        return value

    async def send(message: Any) -> None:
        messages.append(message)

    app.get("/", **options)(endpoint)
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "ORJSONResponse is deprecated")
        asyncio.run(app(scope, asyncio.Queue[Any]().get, send))
    return bytes(messages[-1]["body"])


def render(template: str, value: Any) -> str:
    return str(Engine().from_string(template).render(Context({"v": value})))


def cached(value: Any) -> Any:
    (cache := LocMemCache("test", {})).set("key", value)
    return cache.get("key")


#: These take only real dicts and lists.
JSON: dict[str, Callable[[Any], object]] = {
    "json": json.dumps,
    "indented json": functools.partial(json.dumps, indent=1, cls=DjangoJSONEncoder),
    "JsonResponse": lambda value: JsonResponse(value, safe=False).content,
}
OTHERS: dict[str, Callable[[Any], object]] = {
    "jsonable_encoder": jsonable_encoder,
    "endpoint": lambda value: respond(value, response_model=None),
    "loop": functools.partial(render, "{% for x in v %}{{ x }},{% endfor %}{{ v|length }}"),
    "lookups": functools.partial(render, "{{ v.content }}|{{ v.a }}|{{ v.0 }}"),
    "filter": lambda value: str(ROW.objects.filter(pk__in=value).query),
}
with contextlib.suppress(ImportError):
    JSON["orjson"] = importlib.import_module("orjson").dumps
    OTHERS["ORJSONResponse"] = lambda v: respond(
        v, response_model=None, response_class=fastapi.responses.ORJSONResponse
    )


def outcome(function: Callable[[Any], object], value: Any) -> object:
    try:
        return function(value)
    except Exception as error:
        return type(error)


@pytest.mark.quick("list1")
@pytest.mark.parametrize(
    "value", [*examples(), [1, 2], {1, 2}, {"a": [Slotted(1)]}, Parcel(1)], ids=lambda each: type(each).__name__
)
def test_read_only_value_gives_same_output(value: Any) -> None:
    frozen = read(value)
    functions = JSON | OTHERS
    functions["response model"] = functools.partial(respond, response_model=type(value))
    functions["template"] = functools.partial(render, "{{ v }}")
    functions["cache"] = lambda each: (type(cached(each)), describe(cached(each)))
    for name, function in functions.items():
        # The copy of a set may iterate in another order.
        plain = frozen.copy() if isinstance(value, set | frozenset) else copy.deepcopy(value)
        assert outcome(function, frozen) == outcome(function, plain), name


@pytest.mark.slow
def test_every_library_accepts_read_only_value() -> None:
    """Otherwise, the comparisons could pass because both sides raise."""
    for function in (JSON | OTHERS).values():
        function(read([1, 2]))
    orjson = pytest.importorskip("orjson")
    assert orjson.dumps(read([Box(1), Slotted(2)])) == b'[{"content":1,"tags":[]},{"content":2}]'


@pytest.mark.quick("dict0")
@pytest.mark.parametrize(
    "plain", [{}, {"a": Box(1)}, {1: 2}, [], [1, 2], ["ab"], [("a", 1), ("a", 2)]], ids=lambda each: type(each).__name__
)
def test_collection_gives_same_output_or_raises(plain: Any) -> None:
    snapshot = read(Table(plain) if isinstance(plain, dict) else Queue(plain))
    for function in JSON.values():
        assert outcome(function, snapshot) is TypeError
    for name, function in (
        OTHERS | {model: functools.partial(respond, response_model=model) for model in (type(plain), Any)}
    ).items():
        assert outcome(function, snapshot) == outcome(function, plain), name
    assert (type(cached(snapshot)), cached(snapshot)) == (type(snapshot), plain)


@pytest.mark.parametrize(
    "value", [[1], {"a": 1}, {1}, Box(1), Slotted(1), Crate(1), Model()], ids=lambda each: type(each).__name__
)
def test_only_type_tells_read_only_value_from_stored_one(value: Any) -> None:
    frozen, cls = read(value), type(value)
    dispatch = functools.singledispatch(lambda _: False)
    dispatch.register(cls, lambda _: True)
    assert (type(frozen) is cls, frozen.__class__ is cls, dispatch(frozen)) == (False, True, True)
    match frozen:
        case cls():  # type: ignore[misc]
            assert outcome(yaml.safe_dump, frozen) is yaml.representer.RepresenterError
        case _:
            pytest.fail("the class pattern does not match")


@pytest.mark.parametrize(
    "value",
    [(1,), frozenset({1}), Pair(1), Point(1), values.FrozenModel(content=1)],
    ids=lambda each: type(each).__name__,
)
def test_immutable_value_keeps_its_type(value: Any) -> None:
    assert type(read(value)) is type(value)


def test_remedies_for_union_with_base_class() -> None:
    dog, tagged = read(Dog()), Annotated[Animal | Dog, pydantic.Field(discriminator="kind")]
    for value, model in ((dog, Dog | Animal), (dog, tagged), (copy.copy(dog), Animal | Dog)):
        assert json.loads(respond(value, response_model=model)) == {"kind": "dog", "tricks": 1}
