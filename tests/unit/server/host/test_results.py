"""The cache of results, and the frames in which results and queries travel."""

from __future__ import annotations

import gc
import tracemalloc
from random import Random
from typing import Any

import msgpack
import pytest

from zmqraft.errors import CommandError, RemoteProtocolError
from zmqraft.protocol.results import FORGOTTEN, decode, encode_results, failure, to_outcomes, unpack_queries
from zmqraft.server.host.results import ResultCache


def test_checksum_depends_only_on_results() -> None:
    def checksum(*batches: list[Any] | None) -> int | None:
        cache = ResultCache()
        last = 0
        for batch in batches:
            first = last + 1
            last += 1 if batch is None else len(batch)
            cache.add(first, last, batch)
        return cache.checksum(1, last)

    assert checksum([b"a", None, CommandError("old")]) == checksum([b"a"], None, [CommandError("new")]) == 0xCF69A69
    different: list[list[Any]] = [[b"a", b""], [b"", b"a"], [b"a", None], [b"a", CommandError("")], [b"a", b"\0"]]
    assert len({*map(checksum, different)}) == len(different)


@pytest.mark.slow
def test_cache_gives_the_garbage_collector_no_work() -> None:
    gc.collect()
    count = len(gc.get_objects())
    cache = ResultCache()
    for index in range(1, 10_001):
        cache.add(index, index, [b"%d" % index if index % 2 else CommandError("refused")])
    # A nested tuple may need a second collection to become untracked.
    gc.collect()
    gc.collect()
    assert len(gc.get_objects()) < count + 1000


def test_range_with_forgotten_result_has_no_checksum() -> None:
    cache = ResultCache(5000)
    for index in (1, 3, 4):
        cache.add(index, index, [b"a"])
    assert cache.checksum(3, 4) is not None
    assert cache.checksum(1, 4) is cache.checksum(3, 5) is None
    cache.add(5, 5, [bytes(5000)])
    assert cache.checksum(4, 5) is None


@pytest.mark.parametrize("seed", range(10))
def test_cache_has_the_right_result_or_none(seed: int) -> None:
    """Some batches have no results, and some indexes are skipped, as by a snapshot."""
    random = Random(seed)
    cache = ResultCache(5000)
    truth: dict[int, Any] = {}
    last = 0
    for _ in range(200):
        first = last + random.choice([1, 1, 1, 5])
        last = first + random.randrange(6)
        indexes = range(first, last + 1)
        values = random.choice([None, [b"%d" % index for index in indexes]])
        cache.add(first, last, values)
        truth |= zip(indexes, values or [None] * len(indexes), strict=True)
        assert cache.get(first, last) == [truth[index] for index in indexes]
        start = random.randint(1, last)
        stop = random.randint(start, last)
        for index, result in zip(range(start, stop + 1), cache.get(start, stop), strict=True):
            assert result is FORGOTTEN or result == truth[index]
    assert 10 < sum(isinstance(result, bytes) for result in cache.get(1, last)) < 5000 / 64


def test_cache_copies_the_list_of_the_state_machine() -> None:
    cache = ResultCache()
    values = [b"first"]
    cache.add(1, 1, values)
    values[0] = b"second"
    assert cache.get(1, 1) == [b"first"]


def test_any_message_can_be_sent() -> None:
    (error,) = to_outcomes(decode(encode_results([failure(CommandError, "\ud800" + "x" * 10_000)])), 1)
    assert isinstance(error, CommandError)
    assert str(error) == "?" + "x" * 4064 + "... (cut from 10001 characters)"


@pytest.mark.parametrize("value", [[], [b"", b"", b""], [1], [0], ["text"], [[2, "x"]], [[0]], {"a": 1}, b"x", [True]])
def test_rejects_malformed_results(value: object) -> None:
    with pytest.raises(RemoteProtocolError):
        to_outcomes(decode(msgpack.packb(value)), 2)


@pytest.mark.parametrize("table", [b"", b"\2\0\0", b"\1\0\0\0", b"\3\0\0\0\2\0\0\0", b"\2\0\0\0" * 513])
def test_rejects_malformed_queries(table: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        unpack_queries(b"\1\0" + table, b"ab")


@pytest.mark.parametrize("size", [pytest.param(128, marks=pytest.mark.slow), 65536])
def test_full_cache_takes_the_documented_memory(size: int) -> None:
    cache = ResultCache()
    tracemalloc.start()
    try:
        for index in range(1, (48 << 20) // size, 16):
            cache.add(index, index + 15, [bytes(size) for _ in range(16)])
        used_size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 24 << 20 < used_size < 33 << 20
