"""Both builds of the kernel agree. The tests of transactions cover the rest of it, in the build that is in use."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from support.apps.values import codec_module
from support.builds import BUILDS, build_module
from support.process import run_program
from zmqraft.replicated.store.keys import FROM_INT, decode_key, encode_key, lookup_key
from zmqraft.replicated.store.objects import running
from zmqraft.replicated.store.records import EMPTY, EMPTY_ORDERED
from zmqraft.replicated.store.schema import Definition
from zmqraft.replicated.store.transaction import Context

KERNELS = [build_module("kernel", build) for build in BUILDS]
#: The sizes at which MessagePack changes its format.
EDGES = [size + step for size in (1, 16, 32, 128, 256, 65536) for step in (-1, 0)]
_keys = st.sampled_from([b"", b"a", b"b", b"c" * 300])
# These alphabets have the bytes that the encoding of keys treats specially.
_bytes = st.lists(st.sampled_from(b"\0\x01\x03\x04\x05\x06\x07\x7f\x80\x81\x89\xff"), max_size=3).map(bytes)
_texts = st.lists(st.sampled_from("\0a\xff\ud800\U0010ffff"), max_size=3).map("".join)
_simple_scalars = _bytes | _texts | st.integers(-(2**63), 2**63 - 1)
_any_scalars = _simple_scalars | st.integers() | st.none() | st.uuids() | st.dates() | st.timedeltas()


@given(st.sampled_from([EMPTY, EMPTY_ORDERED]), st.lists(st.tuples(_keys, st.none() | st.binary(max_size=8))))
def test_builds_write_the_same_spaces(empty: Any, writes: list[tuple[bytes, bytes | None]]) -> None:
    spaces = [empty] * len(KERNELS)
    for revision, (key, data) in enumerate(writes):
        spaces = [each.write_record(space, key, data, revision) for each, space in zip(KERNELS, spaces, strict=True)]
        assert (type(spaces[-1]), spaces[-1]) == (type(empty), spaces[0])
        assert {each.read_record(spaces[0], key) for each in KERNELS} == {data}
        assert len({each.checksum_of({"a": spaces[0], "é": spaces[0]}) for each in KERNELS}) == 1


@pytest.mark.parametrize("build", BUILDS)
@pytest.mark.parametrize("key", ["é", b"", 1, True, 2**70, None, (), ("a", 1), ("a", None)], ids=repr)
def test_table_finds_common_and_uncommon_keys(build: str, key: object) -> None:
    kernel = build_module("kernel", build)
    table = type("Table", (kernel.TableBase,), {"_lookup_key": staticmethod(lookup_key)})()
    table._items = kernel.Items(EMPTY_ORDERED)
    assert table._lookup(key, "default") == "default"
    with pytest.raises(KeyError) as raised:
        table[key]
    assert raised.value.args == (key,)
    table._items.set(lookup_key(key), None)
    assert table[key] is None
    assert table._lookup(key, "default") is None


@pytest.mark.parametrize("build", BUILDS)
def test_builds_charge_the_same_memory(build: str) -> None:
    kernel = build_module("kernel", build)
    codec = codec_module(build).Codec([])
    space = EMPTY.write(b"a", codec.encode([1, (2,)])).write(b"b", codec.encode("text"))
    namespace = {"put": lambda self, *write: self._charge_write(*write), "_running": running}
    transaction_class = type("Transaction", (kernel.TransactionBase,), namespace)
    transaction = transaction_class(Definition("App", {}, codec), {"t": space}, Context())
    items = kernel.Items(space, transaction, "t")
    steps = [
        lambda: items.get(b"a").append(3),
        lambda: items.get(b"a"),
        lambda: items.set(b"new", 1),
        lambda: items.delete(b"b"),
        lambda: transaction._write_changes(items),
    ]
    sizes = []

    def run(_: object) -> None:
        for step in steps:
            transaction.room = 10_000
            step()
            sizes.append(10_000 - transaction.room)

    transaction.run(run)
    assert sizes == [257 + 6 + 3 * 64 + 2 * 192, 0, 259, 257, 3 * 400 + 6 * (1 + 8 + 4)]


@given(st.text() | st.integers(0, 2**63 - 1) | st.integers(0, 62).map(lambda bits: 1 << bits))
def test_simple_key_is_encoded_as_usual(key: str | int) -> None:
    for each in (key, key + "\ud800" if isinstance(key, str) else -key, ~key if isinstance(key, int) else ""):
        assert {kernel.simple_key(each) for kernel in KERNELS} == {encode_key(each)}


@given(_simple_scalars | st.lists(_simple_scalars, max_size=8).map(tuple))
@example(("\U0010ffff" * 1024,) * 8)
def test_simple_bytes_and_tuples_are_encoded_as_usual(key: object) -> None:
    assert {kernel.simple_key(key) for kernel in KERNELS} == {encode_key(key)}


def outcome(function: Any, *arguments: Any) -> str:
    try:
        return repr(function(*arguments))
    except (RuntimeError, ValueError) as error:
        return repr(error)


@given(_any_scalars | st.lists(_any_scalars | st.tuples(_any_scalars), max_size=3).map(tuple), _bytes)
def test_decoder_agrees_with_decode_key_even_on_damaged_keys(key: object, junk: bytes) -> None:
    decoders = [kernel.KeyDecoder(decode_key, FROM_INT) for kernel in KERNELS]
    encoded = encode_key(key)
    for size in range(len(encoded) + 1):
        for data in (encoded[:size], encoded[:size] + junk, encoded[:size] + junk + encoded[size + 1 :]):
            assert {outcome(decoder.key, data) for decoder in decoders} == {outcome(decode_key, data)}


@pytest.mark.parametrize("build", BUILDS)
@given(st.lists(st.tuples(st.sampled_from(["set", "delete", "scan"]), st.integers(0, 4))))
def test_items_follow_a_dict_through_deferred_deletes(build: str, steps: list[tuple[str, int]]) -> None:
    kernel = build_module("kernel", build)
    decoder = kernel.KeyDecoder(decode_key, FROM_INT)
    codec = codec_module(build).Codec([])
    model = {2: -2, 0: 0, 1: -1}
    space = EMPTY_ORDERED
    for number, value in model.items():
        space = space.write(encode_key(number), codec.encode(value))
    transaction_class = type("Transaction", (kernel.TransactionBase,), {"_running": running})
    transaction = transaction_class(Definition("App", {}, codec), {"t": space}, Context())
    items = kernel.Items(space, transaction, "t")

    def run(_: object) -> None:
        for value, (action, number) in enumerate([*steps, ("scan", 0)]):
            key = encode_key(number)
            if action == "set":
                items.set(key, value)
                model[number] = value
            elif action == "delete":
                assert items.delete(key) == (model.pop(number, None) is not None)
            else:
                assert [decoder.pair(items, each) for each in kernel.keys_of(items)] == [*model.items()]
                assert [*decoder.pairs(items, b"", None, True)] == sorted(model.items(), reverse=True)
            assert (len(items), key in items, items.get(key)) == (len(model), number in model, model.get(number))

    transaction.run(run)


@pytest.mark.parametrize("build", BUILDS)
def test_long_scans_run_python_code_so_that_other_threads_can_run(build: str) -> None:
    kernel = build_module("kernel", build)
    items = kernel.Items(EMPTY_ORDERED)
    for number in range(3000):
        items.set(encode_key(number), number)
    events: list[str] = []
    for scan in (kernel.keys_of(items), kernel.KeyDecoder(decode_key, FROM_INT).pairs(items, b"", None, False)):
        events.clear()
        sys.setprofile(lambda _, event, __: events.append(event))
        try:
            found = [*scan]
        finally:
            sys.setprofile(None)
        assert len(found) == 3000
        assert events.count("call") >= 10


@pytest.mark.parametrize(
    "key",
    [2**63, -(2**63) - 1, True, "x" * 1025, bytes(1025), None, (0,) * 9, ((),), (1, True)],
    ids=lambda key: type(key).__name__,
)
def test_other_keys_are_not_simple(key: object) -> None:
    assert {kernel.simple_key(key) for kernel in KERNELS} == {None}


@pytest.mark.parametrize("build", BUILDS)
@pytest.mark.parametrize("size", EDGES)
def test_packs_tuple_as_msgpack_does(build: str, size: int) -> None:
    flags = [("s", None, flag) for flag in (None, False, True)][: size % 4]
    value = (size**2, "é" * size, (*flags, *[()] * size, ("s" * size, bytes(size), (b"", size, b"x", 2**32 - 1))))
    assert build_module("kernel", build).pack_tuple(value) == msgpack.packb(value)


@pytest.mark.slow
@pytest.mark.skipif(len(BUILDS) < 2, reason="needs both builds")
def test_builds_agree_on_random_deploys(tmp_path: Path) -> None:
    runs = [run_program("random_deploys", build, 40, cwd=tmp_path) for build in BUILDS]
    assert [(run.returncode, run.stderr) for run in runs] == [(0, "")] * 2
    pure, compiled = (run.stdout for run in runs)
    for event in ("upgraded: True", "failed: App.upgrade", "failed: convert"):
        assert event in pure
    for expected, actual in zip(pure.splitlines(), compiled.splitlines(), strict=True):
        assert actual == expected
