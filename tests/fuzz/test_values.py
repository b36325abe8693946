"""Fuzz the decoder of values, in both builds, and give it input that is crafted to be slow.

It may raise only DecodeError, and its CPU time and memory must be in proportion to the input.
"""

from __future__ import annotations

import json
import sys
from bisect import bisect
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntFlag
from functools import partial
from ipaddress import IPv6Address
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pydantic
import pytest

from support.apps import values
from support.builds import BUILDS, build_module
from support.fuzzing import check_cost, fuzz, mutated
from zmqraft.cli.output import portable
from zmqraft.errors import DecodeError
from zmqraft.replicated.store.codec import Codec, inspect, layout
from zmqraft.replicated.store.codec.registry import Registry

#: Other versions of some classes, so that defaults and unknown fields are fuzzed too.
OTHERS = [make_dataclass("Box", ["content"]), make_dataclass("Model", ["count", ("new", int, 1)])]
OTHERS += [values.Color, values.Point, values.Pair, pydantic.create_model("OpenModel", other=(int, 0))]
CODECS = [values.codec_module(build).Codec([values.Owner]) for build in BUILDS]
OTHER_CODECS = [values.codec_module(build).Codec([], OTHERS) for build in BUILDS]
encode = CODECS[0].encode
RECORDS = [encode(value) for value in values.examples()]
MODULUS = sys.hash_info.modulus
each_codec = pytest.mark.parametrize("codec", CODECS, ids=BUILDS)


def container(tag: int, children: Iterable[bytes]) -> bytes:
    """Encode a container without the checks of the encoder."""
    items = list(children)
    head = encode(bytes(len(items)))
    return bytes([tag]) + head[1 : len(head) - len(items)] + b"".join(items)


def integer(size: int) -> bytes:
    return container(layout.INT, [b"\1"] * size)


def instance(*parts: Any) -> bytes:
    return container(layout.OBJECT, map(encode, parts))


def table(tag: int, keys: Iterable[Any]) -> bytes:
    if tag == layout.DICT:
        return container(tag, (part for key in keys for part in (encode(key), b"\0")))
    return container(tag, map(encode, keys))


def random_tree(random: Random, depth: int = 3) -> bytes:
    """Return well-formed data with parts of the wrong types, which mutating bytes rarely produces."""

    def scrambled(node: Any) -> bytes:
        if depth and random.random() < 0.15:
            return random_tree(random, depth - 1)
        return container(node.tag, map(scrambled, node.children)) if type(node) is layout.Parsed else encode(node)

    return scrambled(layout.Cursor(random.choice(RECORDS)).parse())


def repeated(random: Random) -> bytes:
    """Return a value with many copies of one part. Only large input shows a cost that grows faster than its size."""
    tag, part = random.randrange(layout.INT, layout.OBJECT + 1), random.choice([random_tree(random), b"\1", b"\xa9\0"])
    data = container(tag, [part] * (2000 // len(part) * 2))
    header = random.choice([None, None, ":Decimal", ":deque", ":Counter", "=Bits", "Box\nother"])
    return data if header is None else container(layout.OBJECT, [encode(header), data])


def check_decoding_cost(codec: Codec, data: bytes) -> None:
    def decode() -> None:
        with suppress(DecodeError):
            codec.scope().decode(data)

    check_cost(decode, len(data), overhead=500)


def outcome(codec: Codec, data: bytes) -> object:
    try:
        scope = codec.scope()
        value = scope.decode(data)
    except DecodeError as error:
        with pytest.raises(DecodeError):
            codec.decode(data, is_frozen=True)
        return str(error)
    json.dumps(portable(inspect(data)), allow_nan=False)
    again = scope.encode(value)
    assert codec.encode(codec.decode(again)) == codec.encode(codec.decode(data, is_frozen=True))
    return again


@pytest.mark.parametrize("codecs", [CODECS, OTHER_CODECS], ids=["same classes", "other versions"])
def test_values(codecs: list[Codec], seed: int, fuzz_seconds: float | None) -> None:
    def draw(random: Random) -> bytes:
        if random.random() < 0.005:
            return repeated(random)
        return random_tree(random) if random.random() < 0.5 else mutated(random, random.choice(RECORDS), RECORDS)

    def check(data: Any) -> None:
        for codec in codecs:
            check_decoding_cost(codec, data)
        assert len({outcome(codec, data) for codec in codecs}) == 1
        with suppress(DecodeError):
            json.dumps(portable(inspect(data)), allow_nan=False)

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_the_builds_parse_alike(seed: int, fuzz_seconds: float | None) -> None:
    def draw(random: Random) -> bytes:
        return random_tree(random) if random.random() < 0.5 else mutated(random, random.choice(RECORDS), RECORDS)

    def parsed(build: str, data: Any) -> str:
        try:
            return repr(build_module("packing", build).parse_value(data, layout.Parsed, Registry))
        except ValueError as error:
            return str(error)

    def check(data: Any) -> None:
        assert len({parsed(build, data) for build in BUILDS}) == 1

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_the_cache_of_headers_is_limited() -> None:
    codec = Codec([], OTHERS)
    for name in ["long" * 1000, *map(str, range(1000))]:
        assert codec.decode(instance(f"Box\ncontent\n{name}", 1, 2)).content == 1
    assert 0 < sum(len(header) for header, _ in codec.registry._parsed_headers) < 4000


def test_exceptions(seed: int, fuzz_seconds: float | None) -> None:
    codec = CODECS[-1]
    with pytest.raises(ValueError, match="greater than 0") as invalid:
        values.Checked(0)
    errors = [values.SoldOutError("A1", 5), OSError(2, "a", "b"), KeyError(values.Point(1)), SyntaxError("a")]
    records = [codec.encode_error(error) for error in (*errors, invalid.value)]

    def check(data: Any) -> None:
        error = codec.decode_error(data)
        assert isinstance(error, Exception)
        assert not isinstance(error, TimeoutError)
        str(error)

    assert fuzz(seed, fuzz_seconds, lambda random: mutated(random, random.choice(records), records + RECORDS), check)


@each_codec
@pytest.mark.parametrize(
    "data",
    [
        pytest.param(instance(":Decimal", 2**1000), id="Decimal of an integer"),
        pytest.param(instance(":bytearray", 2**40), id="bytearray of a size"),
        pytest.param(instance("=Bits", 2**1000), id="huge flag"),
        pytest.param(integer(layout.INT_SIZE_MAX + 1), id="huge integer"),
        pytest.param(instance(":Decimal", "1e1001"), id="huge Decimal"),
        pytest.param(instance(":Decimal", "1e-1001"), id="tiny Decimal"),
        pytest.param(instance(":Decimal", "1." + "1" * 999), id="long Decimal"),
        pytest.param(instance(":defaultdict", "exit", {}), id="factory"),
        pytest.param(instance(":PosixPath", "a/" * 3000), id="long path"),
        pytest.param(instance(":IPv4Network", "0.0.0.0/" + "0" * 100), id="netmask that ipaddress would cache"),
        pytest.param(instance(":pydantic.AnyUrl", "http://é"), id="host that needs Punycode"),
        pytest.param(instance(":pydantic.MongoDsn", "a" * 1000 + "://a,b"), id="long scheme for each host"),
        *(
            pytest.param(instance(":time", "01:00", 0, None, key), id=f"zone {key}")
            for key in ("../../../etc/passwd", "/etc/localtime", "./UTC", "zone.tab")
        ),
        pytest.param(instance("subprocess.Popen\nargs", "true"), id="foreign class"),
        pytest.param(instance("Model\n*", ("each character would be a name", None, None)), id="names in a string"),
        pytest.param(b"\xa7\x01" * 100_000 + b"\0", id="deep"),
        pytest.param(instance("Box\ncontent\nx", 1, 1)[:-1] + b"\xa7\x01" * 100_000 + b"\0", id="deep unknown field"),
        pytest.param(b"\xa7\xff\xff\xff\x7f", id="huge count"),
    ],
)
@pytest.mark.quick
def test_refuses_hostile_value(codec: Codec, data: bytes) -> None:
    with pytest.raises(DecodeError):
        codec.decode(data)


@each_codec
@pytest.mark.parametrize("build", [set, dict.fromkeys], ids=["set", "dict"])
@pytest.mark.quick
def test_refuses_nested_collisions_in_unhashed_attribute(codec: Codec, build: Callable[[Any], Any]) -> None:
    def keys(inner: list[int]) -> bytes:
        states = [((), None, {"_inner": build(inner), "_number": number}) for number in range(2)]
        return container(layout.SET, [instance("FrozenModel\ncontent\n*", 1, state) for state in states])

    assert len(codec.decode(keys([0, 1]))) == 2
    with pytest.raises(DecodeError, match="collide"):
        codec.decode(keys([0, MODULUS]))


@each_codec
@pytest.mark.parametrize("value", [2**1023, -(2**1023) - 1, Decimal("1e1001"), Decimal("1." + "1" * 999)], ids=range(4))
@pytest.mark.quick
def test_refuses_to_encode_huge_number(codec: Codec, value: object) -> None:
    with pytest.raises(ValueError, match=r"more than 1024 bits|exceeds 1000"):
        codec.encode(value)
    largest = [2**1023 - 1, -(2**1023), Decimal("1e1000"), Decimal("1." + "1" * 998), Decimal(sys.float_info.min)]
    assert codec.decode(codec.encode(largest)) == largest


@each_codec
@pytest.mark.parametrize(
    ("tag", "limit", "item"),
    [
        (layout.LIST, layout.ITEMS_MAX, lambda _: None),
        (layout.LIST, layout.CONTAINERS_MAX - 1, lambda _: ()),
        (layout.SET, layout.KEYS_MAX, str),
        (layout.DICT, layout.KEYS_MAX, str),
    ],
    ids=["items", "containers", "set", "dict"],
)
def test_encoder_and_decoder_have_same_limits(codec: Codec, tag: int, limit: int, item: Callable[[int], Any]) -> None:
    build: Any = {layout.LIST: list, layout.SET: set, layout.DICT: dict.fromkeys}[tag]
    items = [item(number) for number in range(limit + 1)]
    assert len(codec.decode(codec.encode(build(items[1:])))) == limit
    with pytest.raises(ValueError, match="split it up"):
        codec.encode(build(items))
    with pytest.raises(DecodeError, match="split it up"):
        codec.decode(table(tag, items))


@pytest.mark.parametrize("codec", OTHER_CODECS, ids=BUILDS)
@pytest.mark.quick
def test_unknown_fields_count_toward_limits(codec: Codec) -> None:
    box = codec.decode(instance("Box\ncontent\nother", 1, [0] * 1000))
    padding = [b""] * (layout.ITEMS_MAX - 1000)
    with pytest.raises(ValueError, match="split it up"):
        codec.encode([box, padding])


@pytest.mark.parametrize("codec", OTHER_CODECS, ids=BUILDS)
def test_many_unknown_fields_are_cheap(codec: Codec) -> None:
    names = [f"{number:x}" for number in range(20_000)]
    data = instance("\n".join(["Box", "content", *names]), 0, *[0] * len(names))
    check_cost(partial(codec.decode, data), len(data), steps_per_byte=200)


@each_codec
@pytest.mark.parametrize("value", [[[]] * 2000, "\ud800" * 2000], ids=["items", "surrogates"])
def test_long_loop_returns_to_interpreter(codec: Codec, value: Any) -> None:
    """Only there can another thread take the GIL."""

    def count_calls(function: Callable[[Any], Any], argument: Any) -> int:
        events: list[str] = []
        sys.setprofile(lambda _frame, event, _: events.append(event))
        try:
            function(argument)
        finally:
            sys.setprofile(None)
        return events.count("call")

    assert count_calls(codec.decode, encode(value)) > count_calls(codec.decode, encode(value[:1])) + 5
    if type(value) is list:
        assert count_calls(codec.encode, value) > count_calls(codec.encode, value[:1]) + 5


def test_decoded_flags_do_not_accumulate() -> None:
    wide: Any = IntFlag("Wide", [f"BIT{number}" for number in range(12)])  # type: ignore[misc]
    codec = Codec([], [wide])
    for bits in range(4096):
        assert codec.decode(instance("=Wide", *[each.name for each in wide if each.value & bits])) == bits
    assert len(wide._value2member_map_) < 1100


@each_codec
@pytest.mark.parametrize("tag", [layout.DICT, layout.SET, layout.FROZENSET])
@pytest.mark.parametrize("wrap", [int, Decimal, values.Point, lambda n: (n,), lambda n: UUID(int=n), IPv6Address])
def test_refuses_many_equal_hashes(codec: Codec, tag: int, wrap: Callable[[int], Any]) -> None:
    keys = [wrap(n * MODULUS) for n in range(100)]
    with pytest.raises(DecodeError, match="collide"):
        codec.decode(table(tag, keys))
    with pytest.raises(ValueError, match="collide"):
        codec.encode(dict.fromkeys(keys) if tag == layout.DICT else set(keys))


@each_codec
@pytest.mark.quick
def test_refuses_equal_hashes_of_keys_that_are_slow_to_compare(codec: Codec) -> None:
    sets = [frozenset({0, n * MODULUS}) for n in (1, 2)]
    tuples = [(*[Decimal(1) if n % 2 else 1.0] * 100, n * MODULUS) for n in range(20)]
    instant = datetime(2020, 1, 1, tzinfo=UTC)
    zoned = [(*[instant.astimezone(timezone(timedelta(minutes=n)))] * 50, n * MODULUS) for n in range(20)]
    paths = [(Path("a/" * 2000), n * MODULUS) for n in range(20)]
    for keys in (sets, tuples, zoned, paths):
        with pytest.raises(DecodeError, match="collide"):
            codec.decode(table(layout.SET, keys))


def one_probe_sequence(size: int) -> list[int]:
    """Return distinct integers that fill a long probe sequence of a dict, and then many that run into its start."""
    keys = [0]
    while len(keys) < size * 0.45:
        keys.append((5 * keys[-1] + 1) % size)
    filled, early, key = set(keys), set(keys[: len(keys) // 2]), size
    while len(keys) < size * 0.6:
        key += 1
        slot, perturb = key % size, key
        while perturb and slot in filled:
            perturb >>= 5
            slot = (5 * slot + 1 + perturb) % size
        if not perturb and slot in early:
            keys.append(key)
    return keys


@each_codec
@pytest.mark.quick
def test_refuses_distinct_hashes_with_one_probe_sequence(codec: Codec) -> None:
    keys = one_probe_sequence(2**12)
    with pytest.raises(DecodeError, match="collide"):
        codec.decode(table(layout.DICT, keys))
    with pytest.raises(ValueError, match="collide"):
        codec.encode(dict.fromkeys(keys))


@pytest.mark.parametrize(("tag", "count"), [(layout.DICT, 300), (layout.SET, 1500)])
def test_builds_count_probes_alike(tag: int, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Registry, "check_keys", lambda *_: None)

    def is_refused(codec: Codec, colliding: int) -> bool:
        try:
            codec.decode(table(tag, [*range(1100), *(n * MODULUS for n in range(1, colliding))]))
        except DecodeError:
            return True
        return False

    limit = bisect(range(2 * count), False, key=partial(is_refused, CODECS[-1]))
    assert (is_refused(CODECS[0], limit - 1), is_refused(CODECS[0], limit)) == (False, True)


@each_codec
@pytest.mark.parametrize(
    "key",
    [int, lambda n: n << 48, lambda n: n / 1024, lambda n: (1 + n // 1000 * 2) << n % 1000, lambda n: (n % 7 - 3, n)],
)
def test_accepts_regular_keys(codec: Codec, key: Callable[[int], Any]) -> None:
    keys = [key(n) for n in range(1500)]
    for value in (dict.fromkeys(keys), set(keys)):
        assert codec.decode(codec.encode(value)) == value
