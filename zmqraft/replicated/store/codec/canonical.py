"""The canonical forms of a call, which `Codec.fingerprint` hashes.

Equivalent values can have different encodings, but they have the same *form*. A form ignores the order of fields, and
that of the keys of a set or a dict, except in an OrderedDict. The digests are stored with the idempotency keys, so no
form may ever change.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterable, Mapping
from itertools import compress
from typing import Any, Final, NamedTuple

from zmqraft.replicated.store.codec import layout
from zmqraft.replicated.store.codec.encoded import parse
from zmqraft.replicated.store.codec.layout import Parsed

_UNORDERED_TAGS: Final = frozenset({layout.SET, layout.FROZENSET, layout.DICT})


def canonical_forms(call: Parsed, defaults: Mapping[str, Mapping[str, bytes]]) -> tuple[bytes, bytes]:
    """Return the complete form of an instance, and its short form, which omits the fields that equal their default."""
    complete = _Formatter(defaults={})
    short = _Formatter(defaults)
    complete_parts = []
    short_parts = []
    for child in call.children:
        omitted_before = short.omitted_count
        form = short.format(child)
        short_parts.append(form)
        # An argument can be large, so it is formatted again only if its two forms can differ.
        complete_parts.append(form if short.omitted_count == omitted_before else complete.format(child))
    return complete.join_object(call, complete_parts), short.join_object(call, short_parts)


class _Header(NamedTuple):
    """What the forms of all instances with one header have in common."""

    name: str
    field_names: list[str]
    #: The form up to its opening parenthesis.
    prefix: bytes
    #: ``name=`` for each field. None for an enum or a standard type, whose parts have no names.
    labels: list[bytes] | None
    #: The position of `layout.MODEL_STATE` among the fields, if the class is a pydantic model.
    state_position: int | None


@functools.lru_cache(maxsize=1024)
def _read_header(text: str) -> _Header:
    name, *names = text.split(layout.SEPARATOR)
    has_fields = not text.startswith((layout.STANDARD_PREFIX, layout.ENUM_PREFIX))
    return _Header(
        name,
        names,
        prefix=b"%c%a" % (layout.OBJECT, name),
        labels=[f"{key}=".encode() for key in names] if has_fields else None,
        state_position=names.index(layout.MODEL_STATE) if layout.MODEL_STATE in names else None,
    )


class _Formatter:
    """Turns parsed values into forms, without the fields that equal their ``defaults``."""

    def __init__(self, defaults: Mapping[str, Mapping[str, bytes]]) -> None:
        #: The number of fields that were left out so far.
        self.omitted_count = 0
        self._defaults = defaults
        # The forms of the defaults that were needed so far, by class and field.
        self._default_forms: dict[str, dict[str, bytes]] = {}

    def format(self, value: Any) -> bytes:
        """Return the form of a result of `parse`."""
        (form,) = self._format_each([value])
        return form

    def _format_each(self, values: Iterable[Any], is_ordered: bool = False) -> list[bytes]:
        # Most values are scalars, for which a call would be the main cost.
        forms = []
        for value in values:
            kind = type(value)
            if kind is int:
                forms.append(b"%#x" % value)
            elif kind is not Parsed:
                forms.append(ascii(value).encode())
            elif value.tag == layout.OBJECT:
                parts = self._format_each(value.children, value.children[0] == ":OrderedDict")
                forms.append(self.join_object(value, parts))
            else:
                forms.append(_join_container(value.tag, self._format_each(value.children), is_ordered))
        return forms

    def join_object(self, node: Parsed, parts: list[bytes]) -> bytes:
        """Return the form of an instance, given those of its header and its parts."""
        name, field_names, prefix, labels, state_position = _read_header(node.children[0])
        if labels is None:
            return b"%b(%b)" % (prefix, b",".join(parts))
        values = parts[1:]
        if len(values) != len(labels):
            raise ValueError(f"an instance has {len(values)} parts, but its header names {len(labels)}")
        fields = [*map(operator.add, labels, values)]
        if state_position is not None:
            extras = self._format_extras(node.children[1 + state_position])
            fields[state_position] = labels[state_position] + extras if extras else b""
        if self._defaults.get(name):
            defaults = map(self._format_defaults(name).get, field_names)
            fields = [*compress(fields, map(operator.ne, values, defaults))]
            self.omitted_count += len(values) - len(fields)
        return b"%b(%b)" % (prefix, b",".join(sorted(filter(None, fields))))

    def _format_extras(self, model_state: Parsed | None) -> bytes | None:
        """Return the form of the extra fields of a pydantic model, if it has any. The rest of its state is ignored."""
        if model_state is None:
            return None
        _, extras, *_ = model_state.children
        return self.format(extras) if extras and extras.children else None

    def _format_defaults(self, name: str) -> dict[str, bytes]:
        """Return the forms of the defaults of a class, by field."""
        if name not in self._default_forms:
            self._default_forms[name] = {key: self.format(parse(data)) for key, data in self._defaults[name].items()}
        return self._default_forms[name]


def _join_container(tag: int, parts: list[bytes], is_ordered: bool) -> bytes:
    """Return the form of a list, tuple, set or dict, given those of its children."""
    if tag == layout.DICT:
        parts = [*map(b":".join, zip(parts[::2], parts[1::2], strict=True))]
    if tag in _UNORDERED_TAGS and not is_ordered:
        parts.sort()
    return b"%c''(%b)" % (tag, b",".join(parts))
