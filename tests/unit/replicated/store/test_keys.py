"""The encoding of table keys, with Python's own equality and order as the oracle."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from fractions import Fraction
from itertools import permutations
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zmqraft import Table
from zmqraft.replicated.store.keys import KEY_BYTES_MAX, decode_key, encode_key, lookup_key, prefix_range

# Small alphabets make shared prefixes likely, and contain the bytes that the encoding treats specially.
TEXTS = st.lists(st.sampled_from("\0\x01a\xff\ud800\uffff\U0010ffff"), max_size=3).map("".join)
BYTES = st.lists(st.sampled_from(b"\0\x01\xfe\xff"), max_size=3).map(bytes)
INTS = st.builds(
    lambda sign, size, offset: sign * 256**size + offset,
    st.sampled_from([-1, 1]),
    st.integers(0, 2) | st.integers(0, 126),
    st.integers(-2, 2),
)
SCALARS: list[st.SearchStrategy[Any]] = [
    *(TEXTS, BYTES, INTS, st.integers(), st.none(), st.uuids(), st.dates(), st.timedeltas()),
    st.datetimes().map(lambda value: value.replace(fold=0)),
    st.datetimes().map(lambda value: value.replace(fold=0, tzinfo=UTC)),
]
KEYS = st.recursive(st.one_of(SCALARS), lambda keys: st.lists(keys, max_size=3).map(tuple), max_leaves=6)
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=2))


class Color(StrEnum):
    RED = "red"


class Level(IntEnum):
    HIGH = 2


class Seat(NamedTuple):
    color: str
    number: float


def subclass(kind: type) -> Any:
    return type("Subclass", (kind,), {})


def nested(depth: int) -> Any:
    key: Any = 1
    for _ in range(depth):
        key = (key,)
    return key


@given(KEYS)
@example(nested(32))
@example((-(2**1016), 2**1016 - 1))
@example("x" * (KEY_BYTES_MAX - 1))
def test_round_trips_with_same_types(key: Any) -> None:
    assert repr(decode_key(encode_key(key))) == repr(key)
    assert lookup_key(key) == encode_key(key)


@pytest.mark.quick("0", "1", "2")
@pytest.mark.parametrize("scalars", SCALARS, ids=range(len(SCALARS)))
@given(data=st.data())
def test_preserves_order(scalars: st.SearchStrategy[Any], data: st.DataObject) -> None:
    values = data.draw(st.lists(scalars, min_size=3, max_size=3))
    keys = [*values, *permutations(values, 2), *((value,) for value in values), ()]
    keys += [(key, 0) for key in keys[3:]]
    encoded = {key: encode_key(key) for key in keys}
    assert len(set(encoded.values())) == len(encoded)
    for left, right in permutations(encoded, 2):
        with suppress(TypeError):
            assert (left < right) == (encoded[left] < encoded[right])


@pytest.mark.parametrize("strategy", [TEXTS, BYTES, st.lists(st.sampled_from(["", "\0", (), (0,), 0])).map(tuple)])
@given(data=st.data())
def test_prefix_range_holds_exactly_the_matching_keys(strategy: st.SearchStrategy[Any], data: st.DataObject) -> None:
    prefix, *others = data.draw(st.lists(strategy, min_size=4, max_size=4))
    start, stop, _ = prefix_range(prefix)
    assert stop is not None
    similar = [stem + other for stem in (prefix, prefix[:-1]) for other in others]
    keys: list[Any] = [prefix, *others, *similar, "", b"", (), (prefix,), None, 0]
    for key in keys:
        assert (start <= encode_key(key) < stop) == (type(key) is type(prefix) and key[: len(prefix)] == prefix)


def test_prefix_matches_equal_values() -> None:
    assert prefix_range(Seat("red", 2.0)) == prefix_range(("red", 2))


@pytest.mark.parametrize("prefix", [1, None, (1.5,)])
def test_rejects_unsupported_prefix(prefix: Any) -> None:
    with pytest.raises(TypeError, match=r"must be a str, bytes or tuple|Supported types"):
        prefix_range(prefix)


NAIVE = NOON.replace(tzinfo=None)
SAMPLES = [None, 0, 1, "", "a", "a\0", b"a", UUID(int=1), NAIVE, NOON.date(), NOON, timedelta(1)]
#: Few values, so that tuples often have equal leading elements.
MIXED = st.recursive(st.sampled_from(SAMPLES), lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=4)


@given(st.lists(MIXED, max_size=3), MIXED, st.sampled_from([(), (1,), ("a", (None,))]))
def test_range_agrees_with_python_or_raises_as_it_does(keys: list[Any], bound: Any, head: tuple[Any, ...]) -> None:
    if head or bound is None:
        keys, bound = [(*head, key) for key in keys], (*head, bound)
    table = Table(dict.fromkeys(keys))
    try:
        below = {key for key in keys if key < bound}
    except TypeError:
        for bounds in ((bound, None), (None, bound)):
            with pytest.raises(TypeError, match=r"cannot compare .* with the key"):
                table.range(*bounds)
    else:
        assert (dict(table.range(stop=bound)).keys(), dict(table.range(bound)).keys()) == (below, {*keys} - below)


def test_range_rejects_one_incomparable_key_among_many() -> None:
    table: Table[Any, None] = Table(dict.fromkeys([*((a, b) for a in range(9) for b in range(9)), (4, "x")]))
    assert len([*table.range((3, 5), (5, 0))]) == 14
    with pytest.raises(TypeError, match=r"compare \(4, 2\) with the key \(4, 'x'\)"):
        table.range((4, 2))


def test_range_converts_or_rejects_bound_that_is_not_a_key() -> None:
    numbers, times = Table({2: 0, 3: 0}), Table({NOON: 0})
    assert dict(numbers.range(3.0)) == {3: 0}
    assert [len([*times.range(NOON.replace(tzinfo=timezone(timedelta(hours=h))))]) for h in (-1, 0, 1)] == [0, 1, 1]
    with pytest.raises(TypeError, match="float"):
        numbers.range(2.5)


@pytest.mark.parametrize(("key", "prefix"), [("a", b"a"), (("a", 1), "a"), ("a", ("a",)), ((1, NOON), (1, "a"))])
def test_prefix_rejects_other_type(key: Any, prefix: Any) -> None:
    with pytest.raises(TypeError, match="cannot compare"):
        Table({key: 0}).prefix(prefix)


def test_prefix_allows_optional_element() -> None:
    table: Table[Any, int] = Table({(None, 1): 1, ("ada", 2): 2})
    assert [[value for _, value in table.prefix((user,))] for user in (None, "ada")] == [[1], [2]]


def test_storage_format_is_stable() -> None:
    key = (
        None,
        b"\0",
        "é",
        (),
        0,
        -1,
        256,
        -257,
        UUID(int=1),
        date.min,
        datetime(1970, 1, 1),
        NOON,
        timedelta(0, 0, 1),
    )
    expected = "04 01 0200ff00 03c3a900 0400 0580 057f 05820100 057dfeff 068101 078101 0880 0987{:014x} 0a8101 00"
    assert encode_key(key) == bytes.fromhex(expected.format(1_767_268_800_000_000))
    assert [encode_key("a\0"), encode_key(b"a\0")] == [b"\x03a\0", b"\x02a\0"]


@pytest.mark.parametrize(
    ("key", "error", "remedy"),
    [
        (True, TypeError, r"int\(x\)"),
        ((1.5, "id"), TypeError, "scale it to an int"),
        (IntFlag("Bits", "A")(1), TypeError, r"\.name"),
        (Enum("Ratio", {"ONE": 1.0}, type=float)(1.0), TypeError, r"\.name"),
        (Seat("red", 1), TypeError, r"tuple\(x\)"),
        (subclass(str)(), TypeError, "base class"),
        ([1], TypeError, "list.*Supported types are str, bytes, int"),
        (NOON.astimezone(EAST), ValueError, "astimezone"),
        (datetime(2026, 1, 1, fold=1), ValueError, "astimezone"),
        pytest.param("x" * KEY_BYTES_MAX, ValueError, "use a hash", id="long"),
        pytest.param(2**1016, ValueError, "use bytes", id="huge"),
        (nested(33), ValueError, "flatten"),
    ],
)
def test_rejects_key_with_remedy(key: Any, error: type[Exception], remedy: str) -> None:
    with pytest.raises(error, match=remedy):
        encode_key(key)


@pytest.mark.parametrize(
    ("key", "stored"),
    [
        *((number, 2) for number in (2.0, Decimal(2), Fraction(2), 2 + 0j)),
        (True, 1),
        (-0.0, 0),
        ((Seat("red", 2.0), None), (("red", 2), None)),
        (memoryview(b"a"), b"a"),
        (NOON.astimezone(EAST), NOON),
        (datetime(2026, 1, 1, fold=1), datetime(2026, 1, 1)),
        (subclass(date)(2026, 1, 2), date(2026, 1, 2)),
        (subclass(timedelta)(1, 2, 3), timedelta(1, 2, 3)),
        (subclass(UUID)(int=1), UUID(int=1)),
    ],
)
def test_lookup_finds_equal_key(key: Any, stored: Any) -> None:
    assert key in {stored}
    assert lookup_key(key) == encode_key(stored)


def test_lookup_without_equal_key_returns_none() -> None:
    numbers = [2.5, 2 + 1j, float("nan"), float("inf"), Decimal("nan"), Decimal("1e999999999"), 2**1016]
    others = [object(), frozenset(), "x" * KEY_BYTES_MAX, nested(33)]
    for key in [*numbers, *others, datetime.min.replace(tzinfo=EAST)]:
        assert lookup_key(key) is None
        assert lookup_key((1, key)) is None


@pytest.mark.parametrize("key", [[], (1, {}), bytearray()])
def test_lookup_rejects_unhashable_key(key: Any) -> None:
    with pytest.raises(TypeError, match="unhashable"):
        lookup_key(key)


@given(KEYS)
def test_rejects_truncated_or_extended_data(key: Any) -> None:
    data = encode_key((key,))
    for malformed in [*(data[:size] for size in range(len(data))), data + b"\x01"]:
        with pytest.raises(ValueError, match="malformed"):
            decode_key(malformed)


@pytest.mark.parametrize("data", [b"\xfe\x80", b"\x07\x80", b"\x08\xc0" + b"\xff" * 64, b"\x04" * 5000], ids=len)
def test_rejects_malformed_data(data: bytes) -> None:
    with pytest.raises(ValueError, match="malformed"):
        decode_key(data)


@pytest.mark.parametrize("member", [Color.RED, Level.HIGH, Enum("Plain", "A").A])  # type: ignore[attr-defined]
@pytest.mark.parametrize("wrap", [lambda key: key, lambda key: (1.0, (key,))])
def test_enum_member_is_never_a_key(member: Enum, wrap: Any) -> None:
    table: Table[Any, int] = Table()
    for use in (table.get, table.__contains__, table.__delitem__, table.range, lambda key: table.prefix((key,))):
        with pytest.raises(TypeError, match=r"use member\.name"):
            use(wrap(member))
    with pytest.raises(TypeError, match=r"use member\.name"):
        table[member] = 1
