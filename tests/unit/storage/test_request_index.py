"""The request-id index: expiry, serialization, and differential tests of the compiled module and its fallback."""

from __future__ import annotations

import math
import struct
from random import Random
from typing import Any

import pytest

from support.builds import COMPILED, PURE, build_module
from support.outcomes import outcome
from support.storage.logs import request_id_at
from zmqraft.protocol import EntryType, LogEntry


class Implementation:
    """The `RequestIndex` and `EntryBatch` classes of one build."""

    def __init__(self, build: str) -> None:
        self.RequestIndex = build_module("request_index", build).RequestIndex
        self.EntryBatch = build_module("log_index", build).EntryBatch

    def batch_of(self, *entries: LogEntry) -> Any:
        return self.EntryBatch.from_entries(entries)


@pytest.fixture
def impl(build: str) -> Implementation:
    return Implementation(build)


TTL_S = 1000
NOW = 1_700_000_000


@pytest.mark.quick("pure-0-20", "compiled-0-None", "compiled-0-20")
@pytest.mark.parametrize("count_max", [None, 20])
@pytest.mark.parametrize("seed", range(8))
def test_matches_dict_above_watermark(impl: Implementation, seed: int, count_max: int | None) -> None:
    """Holds for wrong clocks, overlapping retries, truncation, expiry and snapshots."""
    random = Random(seed)
    now = NOW
    index = impl.RequestIndex(TTL_S, count_max, lambda: now)
    expected: dict[bytes, int] = {}
    starts = [(now, 1000)]
    sent: set[bytes] = set()
    last = random.choice([0, 2**32 - 500, 2**48 - 500])
    for _ in range(150):
        now += random.choice([0, 1, 10, 100])
        watermark = index.expired_until
        kind = random.random()
        if kind < 0.75:
            skew = random.choice([0, 0, 0, 0, -3, 50, 600, -5000, 5000, 10**8])
            seconds, start = random.choice(starts[-5:]) if kind < 0.35 else (now + skew, random.randrange(2**20, 2**63))
            start += random.randint(-10, 10)
            starts.append((seconds, start))
            count = 300 if random.random() < 0.03 else random.choice([1, 1, 2, 8, 30])
            for number in range(start, start + count):
                request_id = request_id_at(seconds, number)
                sent.add(request_id)
                if request_id in expected and seconds <= index.expired_until:
                    continue  # It may have expired during this batch.
                last += 1
                index.add(impl.batch_of(entry(last, request_id)))
                expected.setdefault(request_id, last)
        elif kind < 0.95:
            last = random.randint(max(last - 20, 0), last)
            index.truncate_after(last)
        else:
            middle = last - random.randrange(40)
            records = index.packed(middle) + index.packed(last, first_index=middle + 1)
            last = random.randint(max(last - 5, 0), last)
            index = impl.RequestIndex(TTL_S, count_max, index.clock)
            index.expire_until(watermark)
            index.add_packed(records, last)
        assert watermark <= index.expired_until < now - 60
        found = {request_id: at for request_id in sent if (at := index.find(request_id))}
        expected = {
            request_id: at
            for request_id, at in expected.items()
            if at <= last and (request_id in found or int.from_bytes(request_id[:4], "big") > index.expired_until)
        }
        assert found == expected
        assert _unpack(index.packed(last)) == [*expected.items()]
        assert (len(index), index.packed_size) == (len(expected), len(index.packed(last)))
    assert index.expired_until > NOW


def _unpack(records: bytes) -> list[tuple[bytes, int]]:
    return [
        (prefix + bytes([low + offset]), int.from_bytes(index, "little") + offset)
        for prefix, low, index, extra_count in struct.iter_unpack("11sB7sB", records)
        for offset in range(extra_count + 1)
    ]


def test_batch_takes_less_than_two_bytes_per_id(impl: Implementation) -> None:
    index = impl.RequestIndex(TTL_S)
    add(impl, index, *[0] * 25_599)
    assert (len(index), index.packed_size) == (25_599, 100 * 20)
    assert index.memory_size < 2 * len(index)


def test_rejects_run_that_wraps(impl: Implementation) -> None:
    for first in ((b"\xff" * 12, 1), (b"x" * 12, 2**53 - 1)):
        with pytest.raises(ValueError, match="is too long"):
            impl.RequestIndex().add_packed(_pack([first])[:-1] + b"\1", 100)


def test_fast_clock_neither_delays_eviction_nor_raises_watermark(impl: Implementation) -> None:
    now = NOW
    index = impl.RequestIndex(8 * 3600, 160, lambda: now)
    add(impl, index, 10**8, *[600] * 15)
    for elapsed in range(0, 1000, 20):
        now = NOW + elapsed
        add(impl, index, *[elapsed] * 16)
        assert len(index) <= 160
        assert index.expired_until <= now - 160
        if index.expired_until < NOW + 600:
            assert index.find(request_id_at(NOW + 600, 9)) == 9
            assert index.prune_index(1000) <= 1
    assert index.find(request_id_at(NOW + 600, 9)) is None
    assert index.find(request_id_at(NOW + 10**8, 1)) == 1


def entry(index: int, request_id: bytes, entry_type: EntryType = EntryType.STATE) -> LogEntry:
    return LogEntry(index, 1, entry_type, request_id, b"x")


def test_duplicate_id_keeps_first_index(impl: Implementation) -> None:
    index = impl.RequestIndex()
    request_id = request_id_at(5, 5)
    index.add(impl.batch_of(entry(1, request_id), entry(2, request_id)))
    index.add(impl.batch_of(entry(3, request_id)))
    assert index.find(request_id) == 1
    index.truncate_after(1)
    assert index.find(request_id) == 1
    index.truncate_after(0)
    assert index.find(request_id) is None


def test_skips_zero_ids_and_checkpoints(impl: Implementation) -> None:
    index = impl.RequestIndex()
    index.add(impl.batch_of(entry(1, bytes(12)), entry(2, request_id_at(1, 1), EntryType.CHECKPOINT)))
    assert len(index) == 0
    index.add(impl.batch_of(entry(3, request_id_at(1, 2), EntryType.CONFIG)))
    assert index.find(request_id_at(1, 2)) == 3


def add(impl: Implementation, index: Any, *seconds: int) -> None:
    """Add an entry for each of these timestamps, in seconds after NOW."""
    last = max((at for _, at in _unpack(index.packed(2**53))), default=0)
    entries = [entry(last + number, request_id_at(NOW + each, last + number)) for number, each in enumerate(seconds, 1)]
    index.add(impl.batch_of(*entries))


def test_expiry_requires_sixteen_newer_ids(impl: Implementation) -> None:
    """Ids expire by the timestamps in the log. By each peer's own clock, a jump could apply an update twice."""
    index = impl.RequestIndex(TTL_S)
    add(impl, index, *range(16))
    assert (len(index), index.prune_index(16), index.expired_until, index.newest_seconds) == (16, 0, 0, NOW + 15)
    # Some of these timestamps are outliers.
    add(impl, index, *[10 * TTL_S] * 15, 16)
    add(impl, index, *[-10 * TTL_S], *[TTL_S + 8] * 15)
    assert (len(index), index.expired_until) == (48, 0)
    add(impl, index, *[TTL_S + 8] * 15)
    assert (len(index), index.expired_until) == (63, 0)
    add(impl, index, TTL_S + 8)
    assert (index.prune_index(64), index.expired_until) == (8, NOW + 7)


def test_ttl_rounds_up_to_seconds(impl: Implementation) -> None:
    index = impl.RequestIndex(1.001)
    add(impl, index, *[0] * 16, *[2] * 16)
    assert (len(index), index.expired_until) == (32, 0)
    add(impl, index, *[3] * 16)
    assert (len(index), index.expired_until) == (32, NOW)


def test_count_limit_keeps_at_least_one_minute(impl: Implementation) -> None:
    index = impl.RequestIndex(TTL_S, 20)
    assert (index.ttl_s, index.count_max) == (TTL_S, 20)
    add(impl, index, *[0] * 64, *[60] * 64)
    assert (len(index), index.expired_until) == (128, 0)
    add(impl, index, *[61] * 16)
    assert (len(index), index.expired_until) == (80, NOW)
    add(impl, index, *range(300, 460, 10))
    # A run is evicted as a whole.
    assert (len(index), index.expired_until) == (16, NOW + 61)


def test_far_future_id_does_not_block_expiry(impl: Implementation) -> None:
    """Such an id never expires, because that would reject all writes until its timestamp."""
    index = impl.RequestIndex(TTL_S)
    index.add(impl.batch_of(entry(1, request_id_at(NOW, 1)), entry(2, request_id_at(NOW + 10**8, 2))))
    ids = [request_id_at(NOW + 10 * number, number) for number in range(3, 1009)]
    index.add(impl.batch_of(*(entry(number, request_id) for number, request_id in enumerate(ids, 3))))
    assert index.find(request_id_at(NOW + 10**8, 2)) == 2
    # The sixteen newest ids begin with the one of entry 993.
    assert (len(index), index.prune_index(1008), index.expired_until) == (117, 892, NOW + 8920)
    assert index.newest_seconds == NOW + 10080
    assert index.packed(893) == _pack([(request_id_at(NOW + 10**8, 2), 2), (ids[890], 893)])
    other = impl.RequestIndex(TTL_S)
    other.add_packed(index.packed(1008), 1008)
    assert (len(other), other.prune_index(1008), other.newest_seconds) == (117, 1, NOW + 10080)
    index.add(impl.batch_of(entry(1009, request_id_at(NOW + 10**8, 2))))
    assert index.find(request_id_at(NOW + 10**8, 2)) == 2
    index.truncate_after(1)
    assert (len(index), index.newest_seconds, index.prune_index(1)) == (0, None, 1)


def test_no_expiry_without_ttl(impl: Implementation) -> None:
    index = impl.RequestIndex(None, 3)
    add(impl, index, *range(0, 10**9, 10**7))
    assert (len(index), index.expired_until) == (100, 0)


@pytest.mark.parametrize("limit", [0, -1, True, math.inf, "3"])
def test_rejects_invalid_limits(impl: Implementation, limit: Any) -> None:
    with pytest.raises(ValueError, match="the time to live of request ids must be 1 or more, or None"):
        impl.RequestIndex(limit)
    with pytest.raises(ValueError, match="the number of request ids must be 1 or more, or None"):
        impl.RequestIndex(1, limit)


def test_find_with_invalid_id(impl: Implementation) -> None:
    index = impl.RequestIndex()
    for _ in range(2):
        assert index.find(b"") is index.find(bytes(11)) is index.find(bytes(12)) is index.find(bytes(13)) is None
        for bad in (None, 1, "0" * 12, bytearray(12)):
            with pytest.raises(TypeError):
                index.find(bad)
        index.add(impl.batch_of(entry(1, request_id_at(1, 1))))


@pytest.mark.slow
@pytest.mark.parametrize("build", [COMPILED])
def test_uses_at_most_64_bytes_per_id(impl: Implementation, build: str) -> None:
    """The limit holds while the index grows and while it shrinks at either end. Expired ids take no memory."""
    index = impl.RequestIndex(1000)
    empty = 20_000
    last = 0
    while last < 200_000:
        frames = [entry(1, request_id_at(last // 1000, 2 * (last + number + 1))).to_bytes() for number in range(100)]
        index.add(impl.EntryBatch.from_frames(last + 1, frames))
        last += 100
        assert index.memory_size <= 64 * last + empty
    assert len(index) == last
    assert index.memory_size <= 64 * last
    for step in range(1, 90):
        later = [entry(last + number, request_id_at(1000 + step, last + number)) for number in range(1, 33)]
        index.add(impl.batch_of(*later))
        index.truncate_after(last - 1000 * step)
        assert len(index) == last - 2000 * step
        assert index.memory_size <= 64 * len(index) + empty
        assert index.find(request_id_at(step, 2 * (1000 * step + 1))) == 1000 * step + 1
    index.truncate_after(0)
    assert index.memory_size <= empty


OPERATIONS = 10_000
HOSTILE: list[Any] = [
    *(None, True, False, 0, 1, -1, 2**32 - 1, 2**32, 2**53, 2**63, 2**64, -(2**64), 1.0, 1.9, float("nan"), "", "1"),
    *(b"", bytes(11), bytes(12), b"\xff" * 12, bytes(13), bytearray(12), memoryview(bytes(12)), [], {}, object),
]


@pytest.mark.slow
@pytest.mark.parametrize("build", [COMPILED])
def test_compiled_matches_fallback(build: str, seed: int) -> None:
    random = Random(seed)
    both = [Implementation(PURE), Implementation(build)]
    indexes = [impl.RequestIndex(100, 500, lambda: now) for impl in both]
    last = added = 0
    now = 1000
    for operation in range(OPERATIONS):
        hostile = random.random() < 0.03
        kind = random.random()
        now += random.random() < 0.2
        if kind < 0.45:
            frames = [_random_entry(random, now) for _ in range(random.choice((0, 1, 1, 2, 20)))]
            if frames and random.random() < 0.5:
                frames = [frames[0][:11] + bytes([frames[0][11] + at]) + each[12:] for at, each in enumerate(frames)]
            odd = random.random() < 0.01
            given = [impl.EntryBatch.from_frames(last + 1, frames) for impl in both]
            calls = [(index.add, (None if odd else batch,)) for index, batch in zip(indexes, given, strict=True)]
            last += len(frames)
            added += len(frames)
        elif kind < 0.8:
            request_id = random.choice(HOSTILE) if hostile else _random_id(random, now)
            calls = [(index.find, (request_id,)) for index in indexes]
        elif kind < 0.83:
            cut = random.choice(HOSTILE) if hostile else max(last - random.choice((0, 1, 5, 100)), 0)
            calls = [(index.truncate_after, (cut,)) for index in indexes]
        elif kind < 0.89:
            values = (last - random.choice((0, 5)), last - random.choice((-5, 0, 5, 300)))
            arguments = tuple(random.choice(HOSTILE) if hostile else value for value in values)
            calls = [(index.packed, arguments) for index in indexes]
        elif kind < 0.91:
            first = random.choice((last, last, last, last - 3))
            ids = [(_random_id(random, now), first + 1 + number) for number in range(random.choice((0, 1, 3, 20)))]
            records = random.choice(HOSTILE) if hostile else _pack(ids)
            until = random.choice(HOSTILE) if random.random() < 0.05 else last + 10
            calls = [(index.add_packed, (records, until)) for index in indexes]
            last += 20
        elif kind < 0.911:
            until = random.choice(HOSTILE) if hostile else now - 500
            calls = [(index.expire_until, (until,)) for index in indexes]
        elif kind < 0.999:
            calls = [(index.prune_index, (last,)) for index in indexes]
        else:
            ttl_s = random.choice((None, 20, 99.5, 100, 10**4, random.choice(HOSTILE)))
            count_max = random.choice((None, None, 1, 2, 511, 512, 513, 3000, random.choice(HOSTILE)))
            calls = [(impl.RequestIndex, (ttl_s, count_max, indexes[0].clock)) for impl in both]
            created = [outcome(lambda: call(*arguments)) for call, arguments in calls]  # noqa: B023
            if created[0][0] is not ValueError:
                indexes = [index for _, index in created]
                continue
        expected, got = (outcome(lambda: call(*arguments)) for call, arguments in calls)  # noqa: B023
        assert got == expected, f"operation {operation} of seed {seed}"
        states = [
            (len(index), index.expired_until, index.newest_seconds, index.prune_index(-1), index.count_max)
            for index in indexes
        ]
        assert states[0] == states[1], f"operation {operation} of seed {seed}"
    assert added > OPERATIONS


def _pack(ids: list[tuple[bytes, int]]) -> bytes:
    return b"".join(request_id + index.to_bytes(8, "little") for request_id, index in ids)


def test_packed_round_trip(impl: Implementation) -> None:
    entries = [LogEntry(index, 1, EntryType.STATE, request_id_at(1000 + index, index), b"x") for index in range(1, 9)]
    index = impl.RequestIndex()
    index.add(impl.batch_of(*entries))
    records = index.packed(6)
    assert records == _pack([(entry.request_id, entry.index) for entry in entries[:6]])
    assert (index.packed(0), index.packed(100)) == (b"", records + index.packed(8)[len(records) :])
    other = impl.RequestIndex()
    other.add_packed(records, 5)
    assert [other.find(entry.request_id) for entry in entries] == [1, 2, 3, 4, 5, None, None, None]
    other.expire_until(1001)
    other.expire_until(7)
    assert other.expired_until == 1001
    for bad, part in ((records[:-1], "have 20 bytes each, not 119"), (records, "of entry 1 does not follow .* 5")):
        with pytest.raises(ValueError, match=part):
            other.add_packed(bad, 100)
    with pytest.raises(ValueError, match="entry 9007199254740992 does not follow"):
        other.add_packed(_pack([(b"x" * 12, 6), (b"y" * 12, 2**53)]), 100)
    assert (len(other), other.find(b"x" * 12)) == (5, None)


def _random_id(random: Random, now: int) -> bytes:
    if random.random() < 0.02:
        return bytes(12)
    return request_id_at(max(now - random.choice((0, 0, 1, 5, 200, -50, -300)), 0), random.randrange(40))


def _random_entry(random: Random, now: int) -> bytes:
    return LogEntry(1, 1, EntryType(random.choice((0, 0, 0, 0, 1, 2))), _random_id(random, now), b"x").to_bytes()
