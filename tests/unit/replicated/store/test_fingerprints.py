"""The fingerprints of calls with an idempotency key. They are stored, so they must never change."""

from __future__ import annotations

import enum
import hashlib
from collections import OrderedDict
from dataclasses import dataclass, field
from random import Random
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pydantic

from zmqraft.replicated.store.codec import DIGEST_SIZE, Codec, Defaults, canonical, layout
from zmqraft.replicated.store.codec.encoded import parse
from zmqraft.replicated.store.codec.layout import Parsed


@dataclass
class Line:
    sku: Any
    sku2: Any


@dataclass
class Note:
    größe: Any
    text: Any = None
    tags: Any = field(default_factory=list)


@dataclass
class Order:
    note: Any = field(default_factory=lambda: Note(0))


class Model(pydantic.BaseModel, extra="allow"):
    a: Any
    b: Any = 5


Color = enum.Enum("Color", "RED BLUE")
CODEC = Codec([], [Line, Note, Order, Model, Color])
SCALARS = [0, 5, -7, 2**70, True, None, 1.5, "", "a'=\"", "é\ud800", b"\xff\0", (), (1,), UUID(int=5), Color.RED]


def random_value(random: Random, depth: int) -> Any:
    if depth == 0:
        return random.choice(SCALARS)
    keys = random.sample(SCALARS, random.randrange(4))
    a, b, c = (random_value(random, random.randrange(depth)) for _ in range(3))
    containers = [[a, b], (a, b), {*keys}, frozenset(keys), dict.fromkeys(keys, a), OrderedDict.fromkeys(keys, a)]
    instances = [Line(a, b), Note(a), Note(a, b, c), Order(), Order(a), Model(a=a), Model(a=a, b=b, extra=c)]
    return random.choice(containers + instances)


def plain_form(node: Any, defaults: Defaults, is_ordered: bool = False) -> bytes:
    """The definition of a form, without regard for speed."""
    if type(node) is not Parsed:
        return (hex(node) if type(node) is int else ascii(node)).encode()
    header = node.children[0] if node.tag == layout.OBJECT else ""
    name, *names = header.split(layout.SEPARATOR)
    parts = [plain_form(child, defaults, header == ":OrderedDict") for child in node.children]
    if node.tag == layout.DICT:
        parts = [key + b":" + value for key, value in zip(parts[::2], parts[1::2], strict=True)]
    elif header and not header.startswith((layout.STANDARD_PREFIX, layout.ENUM_PREFIX)):
        fields = dict(zip(names, parts[1:], strict=True))
        if fields.pop(layout.MODEL_STATE, b"None") != b"None":
            _, extras, _ = node.children[-1].children
            if extras and extras.children:
                fields[layout.MODEL_STATE] = plain_form(extras, defaults)
        omitted = {key: plain_form(parse(data), defaults) for key, data in defaults.get(name, {}).items()}
        parts = sorted(key.encode() + b"=" + part for key, part in fields.items() if part != omitted.get(key))
    if node.tag in (layout.SET, layout.FROZENSET, layout.DICT) and not is_ordered:
        parts.sort()
    return b"%c%a(%b)" % (node.tag, name, b",".join(parts))


def test_random_calls_keep_their_digests() -> None:
    random = Random(0)
    for _ in range(300):
        arguments = {name: random_value(random, random.randrange(4)) for name in random.sample("abc", 2)}
        defaults = {name: random_value(random, random.randrange(2)) for name in random.sample("abc", 2)}
        values = defaults | arguments
        header = layout.SEPARATOR.join(["App.put", *values])
        call = Parsed(layout.OBJECT, [header, *(parse(CODEC.encode(value)) for value in values.values())])
        encoded = {name: CODEC.encode(value) for name, value in defaults.items()}
        forms = [plain_form(call, {}), plain_form(call, {**CODEC.defaults, "App.put": encoded})]
        expected = b"".join(hashlib.blake2b(form, digest_size=DIGEST_SIZE).digest() for form in forms)
        assert CODEC.fingerprint("App.put", CODEC.encode(arguments), defaults) == expected, (arguments, defaults)


def test_argument_without_defaults_is_formatted_once() -> None:
    arguments = CODEC.encode({"lines": [Line("sku", number) for number in range(100)]})
    formatter = canonical._Formatter
    with patch.object(formatter, "join_object", autospec=True, side_effect=formatter.join_object) as join_object:
        CODEC.fingerprint("App.put", arguments, {"ttl": None})
    assert join_object.call_count == 100 + 2  # The call itself has two forms.


def test_defaults_are_parsed_once_per_class() -> None:
    arguments = CODEC.encode({"notes": [Note(number) for number in range(100)]})
    with patch.object(canonical, "parse", side_effect=parse) as counted:
        CODEC.fingerprint("App.put", arguments, {})
    assert counted.call_count == len(CODEC.defaults["Note"])
