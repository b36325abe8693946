"""The tail cache: a model-based test, its memory limit, and its use by FileLog."""

from __future__ import annotations

import sys
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from support.storage.logs import batch_of, make_entry, random_entry
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.storage import FileLog, OsFileSystem
from zmqraft.storage.log.tail_cache import TailCache


@pytest.mark.quick("0", "1")
@pytest.mark.parametrize("seed", range(20))
def test_matches_model(seed: int) -> None:
    random = Random(seed)
    cache = TailCache(random.choice([0, 1000, 5000, 100_000]))
    entries: list[LogEntry] = []
    hits = misses = 0
    for _ in range(300):
        if random.random() < 0.2 and entries:
            index = random.randint(max(len(entries) - 20, 0), len(entries))
            cache.truncate_after(index)
            del entries[index:]
        else:
            new = [random_entry(random, len(entries) + 1 + n, 1) for n in range(random.choice((1, 1, 1, 5, 40)))]
            cache.append(EntryBatch.from_entries(new))
            entries += new
        if not entries:
            continue
        first = random.randint(max(len(entries) - 60, 1), len(entries))
        last = random.randint(first, len(entries))
        size_max = random.choice([0, 60, 500, 10_000])
        batch = cache.read(first, last, size_max)
        hits, misses = hits + (batch is not None), misses + (batch is None)
        if batch is None:
            continue
        assert list(batch) == entries[first - 1 : batch.last_index]
        assert first <= batch.last_index <= last
        assert len(batch) == 1 or batch.size <= size_max
        # A batch has as many entries as fit, or at least half of the requested size.
        following = len(entries[batch.last_index].to_bytes()) if batch.last_index < last else size_max
        assert batch.size + following > size_max or 2 * batch.size >= size_max or batch.last_index == last
    assert cache.size <= 100_000
    assert hits + misses > 100


def test_memory_is_bounded() -> None:
    cache = TailCache(10_000)
    for index in range(1, 1001):
        cache.append(batch_of(make_entry(index)))
        assert 0 < cache.size <= 10_000
    assert cache.read(1000, 1000, 10_000) is not None
    assert cache.read(900, 1000, 10_000) is None
    cache.truncate_after(10)
    assert cache.size == 0
    assert cache.read(1, 1, 10_000) is None
    # If a single batch is too large, neither it nor anything before it is kept.
    cache.append(batch_of(make_entry(11)))
    cache.append(batch_of(make_entry(12, data=bytes(10_000))))
    assert cache.size == 0


def test_joins_small_batches_without_copying_large_ones() -> None:
    cache = TailCache(100_000)
    for index in range(1, 11):
        cache.append(batch_of(make_entry(index)))
    large = batch_of(*(make_entry(index, data=bytes(1000)) for index in range(11, 21)))
    cache.append(large)
    joined = cache.read(1, 20, 3000)
    assert joined is not None
    assert (joined.first_index, joined.last_index) == (1, 12)
    assert cache.read(11, 20, 20_000) is large


class _Unreadable(OsFileSystem):
    """Fails on every read while `fail_reads` is set."""

    fail_reads = False

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        if self.fail_reads:
            raise AssertionError("a file was read")
        return super().pread(handle, size, offset)


def test_recent_entries_need_no_disk_read(tmp_path: Path) -> None:
    fs = _Unreadable()
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8, fs=fs)
    for index in range(1, 31):
        log.append(batch_of(make_entry(index)))
    log.sync()
    fs.fail_reads = True
    assert [entry.index for entry in log.read(1, 30, 10_000)] == list(range(1, 31))
    fs.fail_reads = False
    log.truncate_after(20)
    fs.fail_reads = True
    log.append(batch_of(make_entry(21, term=2)))
    assert [entry.term for entry in log.read(18, 21, 10_000)] == [1, 1, 1, 2]
    fs.fail_reads = False
    log.close()


def test_suffix_has_all_entries_or_none() -> None:
    cache, entries = TailCache(100_000), [make_entry(index) for index in range(3, 9)]
    for start in (0, 2, 4):
        cache.append(batch_of(*entries[start : start + 2]))
    size = batch_of(*entries[1:]).size
    assert [entry for batch in cache.suffix(4, size) or () for entry in batch] == entries[1:]
    assert cache.suffix(4, size - 1) is None
    assert cache.suffix(2, 100_000) is None


@pytest.mark.parametrize("first", [1, 4000], ids=["evicted", "too large"])
def test_refuses_a_long_suffix_without_scanning(first: int) -> None:
    """While a replica lags, the commit loop asks for such a suffix before every iteration."""
    cache, trace = TailCache(1 << 20), Mock()
    for index in range(1, 5001):
        cache.append(batch_of(make_entry(index)))
    # A trace function is called for each line, so this counts the work without a clock.
    previous, size_max = sys.gettrace(), 500 * batch_of(make_entry(5000)).size
    trace.return_value = trace
    sys.settrace(trace)
    try:
        suffix = cache.suffix(first, size_max)
    finally:
        sys.settrace(previous)
    assert suffix is None
    assert trace.call_count < 20
