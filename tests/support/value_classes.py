"""Builds each supported kind of value class from a list of fields, so that a test can have several versions of one."""

from __future__ import annotations

import dataclasses
from collections import namedtuple
from typing import Any

import attrs
import pydantic

REQUIRED: Any = ...


@dataclasses.dataclass
class Base:
    """A class that extends this one keeps its exact type while it is read-only, and has a ``__dict__``."""


def make_class(kind: str, name: str, /, **defaults: Any) -> Any:
    """Return a class with some fields. Those that are `REQUIRED` must come first.

    ``kind`` has one of the words "tuple", "model", "attrs" and "pydantic" (for its dataclass), or else means a
    dataclass. The other words are options: "frozen", "slots", "derived" and "validated".
    """
    words = kind.split()
    optional = {key: each for key, each in defaults.items() if each is not REQUIRED}
    options = {"frozen": "frozen" in words, "slots": "slots" in words}
    if "tuple" in words:
        cls = namedtuple(name, defaults, defaults=optional.values())
        return type(name, (cls,), {}) if "derived" in words else cls
    if "model" in words:
        fields: dict[str, Any] = {key: (Any, each) for key, each in defaults.items()}
        config: Any = {"validate_assignment": True, "extra": "allow"} if "validated" in words else {}
        return pydantic.create_model(name, __config__={"frozen": options["frozen"], **config}, **fields)
    if "attrs" in words:
        fields = {key: attrs.field(default=optional.get(key, attrs.NOTHING)) for key in defaults}
        return attrs.make_class(name, fields, **options)
    if "pydantic" in words:
        plain = type(name, (), {"__annotations__": dict.fromkeys(defaults, Any), **optional})
        return pydantic.dataclasses.dataclass(plain, config={"validate_assignment": "validated" in words}, **options)
    specs: list[Any] = [(key, Any, optional[key]) if key in optional else key for key in defaults]
    return dataclasses.make_dataclass(name, specs, bases=(Base,) if "derived" in words else (), **options)


def replaced(value: Any, **changes: Any) -> Any:
    """Return a changed copy, in the way that is usual for the kind of class."""
    if isinstance(value, tuple):
        return value._replace(**changes)  # type: ignore[attr-defined]
    if isinstance(value, pydantic.BaseModel):
        return value.model_copy(update=changes)
    if attrs.has(type(value)):
        return attrs.evolve(value, **changes)
    return dataclasses.replace(value, **changes)
