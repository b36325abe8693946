"""Values come out as they went in, in every process alike. What cannot be sent is refused with a clear error."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections import defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from enum import Flag
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.replicas import Color, Counter, Item, Shop
from zmqraft.replicated import Replicated
from zmqraft.replicated.objects import objects_in
from zmqraft.replicated.replica import codec_for, encode_call
from zmqraft.replicated.values import DEPTH_MAX, EXTENSION_DEPTH_MAX, SIZE_MAX, UnknownHereError, check_depth


class Right(Flag):
    READ = 1
    WRITE = 2


CODEC = codec_for([Shop])
KNOWN = CODEC.members

times = st.datetimes(timezones=st.just(UTC))
numbers = st.integers() | st.decimals(allow_nan=False)
keys = (st.none() | st.booleans() | numbers | st.text() | st.binary() | st.sampled_from(Color)) | (
    times | st.dates() | st.timedeltas() | st.uuids()
)
items = st.builds(Item, st.text(), st.integers(), st.lists(st.sampled_from(Color)).map(tuple))
values = st.recursive(
    keys | st.floats(allow_nan=False) | items,
    lambda inner: (
        st.lists(inner)
        | st.lists(inner).map(tuple)
        | st.builds(deque, st.lists(inner), st.none() | st.integers(0, 9))
        | st.dictionaries(keys | items, inner)
        | st.sets(keys)
        | st.frozensets(keys)
    ),
    max_leaves=20,
)


@given(values)
def test_every_value_survives(value: Any) -> None:
    copy = CODEC.unpack_checked(CODEC.pack(value), KNOWN)
    assert copy == value
    assert repr(type(copy)) == repr(type(value))
    assert CODEC.pack(copy) == CODEC.pack(value)


def test_a_time_in_another_zone_stays_the_same_moment() -> None:
    here = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=2)))
    assert CODEC.unpack(CODEC.pack(here)) == here


@given(st.binary(max_size=200) | st.binary().map(lambda data: b"\xc7\x05\x01\x95" + data))
def test_wrong_bytes_raise_an_ordinary_exception(data: bytes) -> None:
    try:
        CODEC.unpack_checked(data, KNOWN)
    except UnknownHereError:
        raise
    except Exception:
        pass


def test_deeply_nested_extensions_do_not_overflow_the_stack() -> None:
    """Each level takes much of the C stack, which would end the process, and not just raise an exception."""
    data = b"\x90"
    for _ in range(5000):
        data = b"\xc9" + len(data).to_bytes(4, "big") + b"\x01" + data
    with pytest.raises(ValueError, match="nested too deeply"):
        CODEC.unpack(data)


def test_what_is_too_deep_to_decode_is_not_encoded() -> None:
    """Otherwise, a snapshot could replace the log, and then nobody could read it."""
    value: Any = 0
    for _ in range(EXTENSION_DEPTH_MAX):
        value = (value,)
    assert CODEC.unpack(CODEC.pack(value)) == value
    with pytest.raises(ValueError, match="nested too deeply"):
        CODEC.pack((value,))


@pytest.mark.parametrize("value", [Right.READ, Right.READ | Right.WRITE, Right(0)])
def test_flags_can_be_combined(value: Right) -> None:
    codec = codec_for([type("Rights", (Replicated,), {"__module__": __name__})])
    assert codec.unpack_checked(codec.pack(value), codec.members) is value


def test_depth_is_limited() -> None:
    value: Any = 1
    for _ in range(DEPTH_MAX):
        value = (value,)
    check_depth(value)
    with pytest.raises(ValueError, match="nested more than 16 levels"):
        check_depth([value])
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(ValueError, match="nested more than 16 levels"):
        check_depth(endless)


@dataclass
class NotInTheModule:
    name: str


def item_with(name: str) -> Item:
    item = Item("pen")
    object.__setattr__(item, name, 1)
    return item


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (threading.Lock(), "of type lock cannot be replicated"),
        (Path(), r"\(convert it\)"),
        (st.none(), r"\(use a dataclass\)"),
        (defaultdict(int), r"of type defaultdict cannot be replicated \(use a dict\)"),
        (NotInTheModule("x"), "import its class in the module of the object"),
        (datetime(2026, 1, 1), "has no time zone"),
        ("\ud800", "surrogates not allowed"),
        (Counter(), "Counter is a replicated object, which cannot be sent"),
        ([[[{"deep": object()}]]], "of type object cannot be replicated"),
        (item_with("more"), "Item.more is not a field of the dataclass"),
    ],
)
def test_an_error_names_the_argument(value: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=rf"^Shop.call, argument 'value': .*{message}"):
        encode_call(CODEC, "Shop.call", 0, {"fine": 1, "value": value}, {})


def test_threads_encode_without_the_gil() -> None:
    """Another thread can take the last packer just after this one has seen it."""

    class Taken(list[Any]):
        def __bool__(self) -> bool:
            return True

    codec = codec_for([Shop])
    codec._packers[0] = Taken()
    assert codec.pack(1) == b"\1"


def test_size_is_limited() -> None:
    with pytest.raises(ValueError, match="most of them in 'large'"):
        encode_call(CODEC, "Shop.call", 0, {"small": 1, "large": b"x" * SIZE_MAX}, {})


def test_sets_are_encoded_alike_in_every_process() -> None:
    program = """
from support.replicas import Color, Item, Shop
from zmqraft.replicated.replica import codec_for
print(codec_for([Shop]).pack([{*map(str, range(50))}, {Item(str(n)) for n in range(50)}, {1, "a", None, Color.RED}]))
"""
    outputs = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(outputs) == 1


@pytest.mark.parametrize("kind", [list, tuple, deque, set, frozenset])
def test_replicated_objects_are_found_in_every_collection(kind: Any) -> None:
    counter = Counter()
    assert [*objects_in({"key": kind([counter])})] == [counter]
