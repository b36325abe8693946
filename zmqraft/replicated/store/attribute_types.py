"""Finds the types that a `Replicated` class declares for its attributes, in its body or in ``__init__``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zmqraft._introspection import annotations_of
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.codec.discovery import annotation_types, item_annotation, key_types
from zmqraft.replicated.store.objects import init_annotations
from zmqraft.replicated.store.records import MARKERS, NESTED, TABLE

# In `Code.types`, these suffixes follow the name of an attribute. A zmqraft that does not know a suffix ignores such
# names in code, and removes them from a schema.

#: For the keys of a table.
KEYS_SUFFIX: Final = "[key]"
#: For the values of a table, or the items of a queue.
VALUES_SUFFIX: Final = "[value]"
#: For a plain attribute. The name without a suffix has only an annotation in a class body, which needs no source file.
PLAIN_SUFFIX: Final = "[plain]"


class _Declaration(NamedTuple):
    annotation: Any
    #: The class whose code has the annotation.
    owner: type
    #: False if an ``__init__`` without source might declare something else.
    is_certain: bool


def attribute_types(cls: type, records: Mapping[str, bytes], codec: Codec) -> dict[str, tuple[str, ...]]:
    """Return the `Code.types` of an object. ``records`` has the initial record of each attribute."""
    plain = [name for name, record in records.items() if record not in MARKERS]
    types = codec.declared_types(cls, plain)
    for name, record in records.items():
        if record == TABLE:
            declaration = _declaration(cls, name, is_plain=False)
            if keys := key_types(declaration.annotation, declaration.owner):
                types[name + KEYS_SUFFIX] = keys
    return types | _value_types(cls, records, codec)


def _value_types(cls: type, records: Mapping[str, bytes], codec: Codec) -> dict[str, tuple[str, ...]]:
    """Return the entries with `VALUES_SUFFIX` and `PLAIN_SUFFIX`. An empty one allows any type."""
    if cls.__module__.startswith("zmqraft."):
        return {}  # The format number covers the attributes of our own classes.
    classes = [shape.cls for shape in codec.shapes.values()]
    types = {}
    for name, record in records.items():
        is_plain = record not in MARKERS
        annotation, owner, is_certain = _declaration(cls, name, is_plain=is_plain)
        if record == NESTED or not is_certain:
            continue
        if not is_plain:
            annotation = item_annotation(annotation, owner, has_keys=record == TABLE)
        suffix = PLAIN_SUFFIX if is_plain else VALUES_SUFFIX
        types[name + suffix] = annotation_types(cls, name, annotation, owner, classes)
    return types


def _declaration(cls: type, name: str, *, is_plain: bool) -> _Declaration:
    """Find the annotation of an attribute in a class or its bases. Without one, the attribute has the type `Any`."""
    is_certain = True
    for base in cls.__mro__:
        in_body = annotations_of(base)
        if name in in_body:
            return _Declaration(in_body[name], base, is_certain)
        in_init = init_annotations.get(base, {})
        if in_init is None:
            is_certain = False
        elif name in in_init:
            text, is_called = in_init[name]
            # For a plain value, `factories[kind]()` looks just like `list[int]()`.
            if not (is_plain and is_called):
                return _Declaration(text, base, is_certain)
    return _Declaration(Any, cls, is_certain)
