"""Examples of entry batches. `test_entry` tests what they have in common with single entries."""

from __future__ import annotations

import gc
import tracemalloc
from array import array
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from types import ModuleType

import pytest

from zmqraft.errors import LocalProtocolError, RemoteProtocolError
from zmqraft.protocol.frames import encode_entry
from zmqraft.protocol.log_index import EntryBatch
from zmqraft.protocol.packing import pack, pack_view

ID = bytes(range(12))
LARGE = 1 << 20
FRAMES = [encode_entry(ID, 0, term, b"x" * size) for term, size in ((1, 1), (1, 9), (2, 3), (5, 4), (5, 100))]


def test_finish_resets_builder(log_index: ModuleType) -> None:
    builder = log_index.BatchBuilder()
    for _ in range(2):
        assert (len(builder), builder.size) == (0, 0)
        assert builder.finish(3) == log_index.EntryBatch.empty(3)
        builder.append_entry(ID, 0, 1, b"x")
        for frame in FRAMES[1:]:
            builder.append_frame(frame)
        assert (len(builder), builder.size) == (5, len(b"".join(FRAMES)))
        batch = builder.finish(7)
        assert batch == log_index.EntryBatch.from_frames(7, FRAMES)
    builder.append_frame(FRAMES[0])
    assert batch.frames() == FRAMES


def test_encode_updates(log_index: ModuleType) -> None:
    updates = [(ID, b"1"), (bytearray(12), memoryview(b"22")), (ID, bytes(70_000))]
    batch = EntryBatch.from_frames(1, [encode_entry(request_id, 0, 0, data) for request_id, data in updates])
    assert list(log_index.encode_updates(iter(updates))) == pack(batch)
    assert log_index.encode_updates([]) == (b"", b"")
    for invalid in [(ID, b""), (ID[1:], b"x"), (ID, "text")]:
        with pytest.raises(LocalProtocolError):
            log_index.encode_updates([(ID, b"x"), invalid])


def test_packed_view_is_no_copy_and_keeps_its_batch_alive() -> None:
    batch = EntryBatch.from_frames(1, [encode_entry(ID, 0, 1, bytes([number]) * LARGE) for number in range(3)])
    expected = pack(batch.slice(2, 3))
    tracemalloc.start()
    try:
        table, view = pack_view(batch.slice(2, 3))
        _, peak_size = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_size < LARGE
    del batch
    gc.collect()
    assert view.readonly
    assert [table, bytes(view)] == expected


def test_map_updates_continues_after_an_error(log_index: ModuleType) -> None:
    builder = log_index.BatchBuilder()
    for request_id, data in [(ID, b"1"), (ID, b"bad"), (bytes(12), b"3")]:
        builder.append_entry(request_id, 0, 0, data)
    builder.append_entry(ID, 2, 0, b"no update")
    batch = builder.finish(1)
    assert batch.slice(2, 3).request_ids() == [ID, bytes(12)]
    results: list[object] = []
    with pytest.raises(ValueError, match="bad"):
        batch.map_updates(lambda entry: int(entry.data), results)
    results.append("rejected")
    batch.map_updates(lambda entry: int(entry.data), results)
    assert results == [1, "rejected", 3, None]


def test_invalid_entry_leaves_builder_unchanged(log_index: ModuleType) -> None:
    builder = log_index.BatchBuilder()
    builder.append_frame(FRAMES[3])
    for bad in (FRAMES[0], b"", ID + bytes(8), ID + b"\x03" + bytes(7) + b"x", ID + b"\0" + b"\xff" * 7 + b"x", None):
        with pytest.raises(RemoteProtocolError):
            builder.append_frame(bad)
    for arguments in ((ID, 0, 4, b"x"), (ID, 3, 5, b"x"), (ID, 0, 5, b""), (ID[1:], 0, 5, b"x"), (ID, 0, 2**53, b"x")):
        with pytest.raises(LocalProtocolError):
            builder.append_entry(*arguments)
    with pytest.raises(LocalProtocolError, match="first index of a batch"):
        builder.finish(-1)
    assert (len(builder), builder.size) == (1, len(FRAMES[3]))
    assert builder.finish(1).frames() == [FRAMES[3]]


def test_builder_rejects_decreasing_term(log_index: ModuleType) -> None:
    builder = log_index.BatchBuilder()
    builder.append_frame(FRAMES[3])
    with pytest.raises(RemoteProtocolError, match="the term decreases from 5 to 1 at position 1"):
        builder.append_frame(FRAMES[0])
    builder.finish(1)
    builder.append_frame(FRAMES[0])


def test_with_first_index(log_index: ModuleType) -> None:
    batch = log_index.EntryBatch.from_frames(0, FRAMES)
    assert batch.term_runs() == [(0, 1), (2, 2), (3, 5)]
    moved = batch.slice(1, 3).with_first_index(10)
    assert (moved.first_index, moved.last_index, moved.frames()) == (10, 12, FRAMES[1:4])
    assert moved.term_runs() == [(10, 1), (11, 2), (12, 5)]
    assert batch.first_index == 0


def test_join(log_index: ModuleType) -> None:
    batch = log_index.EntryBatch.from_frames(4, FRAMES)
    join = log_index.EntryBatch.join
    assert join([batch.slice(4, 5), batch.slice(6, 6), batch.slice(7, 8)]) == batch
    assert join([batch]) is batch
    with pytest.raises(LocalProtocolError, match="entry 7 does not follow 5"):
        join([batch.slice(4, 5), batch.slice(7, 8)])
    with pytest.raises(LocalProtocolError, match="no batches"):
        join([])


def test_count_within(log_index: ModuleType) -> None:
    batch = log_index.EntryBatch.from_frames(1, FRAMES)
    sizes = [len(frame) for frame in FRAMES]
    for first in range(6):
        for count in range(6 - first):
            size = sum(sizes[first : first + count])
            assert batch.slice(first + 1, 5).count_within(size) == count
            assert batch.slice(first + 1, 5).count_within(size - 1) == max(count - 1, 0)


def test_index_file_table(log_index: ModuleType) -> None:
    batch = log_index.EntryBatch.from_frames(1, FRAMES).slice(2, 4)
    table = log_index.table_bytes(batch, 1000)
    assert [int.from_bytes(table[at : at + 4], "little") for at in (0, 4, 8)] == [1000 + end for end in batch.ends]
    assert log_index.EntryBatch.from_table(
        2, batch.data, array("I", [1000, *(1000 + e for e in batch.ends)]), 1, 4
    ) == (batch)
    assert log_index.table_bytes(batch, 2**32 - 1 - batch.size)[-4:] == b"\xff" * 4
    with pytest.raises(LocalProtocolError, match="end beyond 4294967295"):
        log_index.table_bytes(batch, 2**32 - batch.size)


def test_batch_is_immutable(log_index: ModuleType) -> None:
    data = bytearray(b"".join(FRAMES))
    ends = list(log_index.EntryBatch.from_frames(1, FRAMES).ends)
    batch = log_index.EntryBatch(1, data, ends)
    through_a_view = log_index.EntryBatch(1, memoryview(data), ends)
    data[:] = bytes(len(data))
    ends[0] = 3
    assert batch.frames() == through_a_view.frames() == FRAMES
    assert batch.data.readonly
    runs, configs = batch.term_runs(), batch.config_positions()
    runs.clear()
    configs.append(1)
    assert (batch.term_runs(), batch.config_positions()) == ([(1, 1), (3, 2), (4, 5)], [])


def test_slice_keeps_buffer_alive(log_index: ModuleType) -> None:
    part = log_index.EntryBatch.from_frames(1, FRAMES).slice(2, 3)
    view = log_index.EntryBatch.from_frames(1, FRAMES).slice(4, 4).data
    gc.collect()
    assert part.frames() == FRAMES[1:3]
    assert bytes(view) == FRAMES[3]


@pytest.mark.parametrize("base", [bytes, bytearray])
def test_frame_with_false_length_is_copied_whole(log_index: ModuleType, base: type) -> None:
    short = type("Short", (base,), {"__len__": lambda _: 21})
    assert log_index.EntryBatch.from_frames(1, map(short, FRAMES)).frames() == FRAMES


def test_table_with_false_length_is_refused(log_index: ModuleType) -> None:
    table = type("Long", (array,), {"__len__": lambda _: 1000})("I", [len(FRAMES[0])])
    with pytest.raises(LocalProtocolError, match="must be an array of type I"):
        log_index.EntryBatch.from_table(1, FRAMES[0], table, 999, 1000)


def test_batch_is_unhashable(log_index: ModuleType) -> None:
    with pytest.raises(TypeError):
        hash(log_index.EntryBatch.empty(1))


@pytest.mark.slow
def test_batch_is_thread_safe(log_index: ModuleType) -> None:
    """In free-threaded Python, this may crash if one thread replaces what another one reads."""
    frames = [encode_entry(ID, 1, term, b"x") for term in range(1, 2001)]
    expected = [*range(2000)], [(term, term) for term in range(1, 2001)]
    start = Barrier(6)

    def read(batch: EntryBatch) -> tuple[list[int], list[tuple[int, int]]]:
        start.wait()
        return batch.config_positions(), batch.term_runs()

    with ThreadPoolExecutor(6) as pool:
        for _ in range(20):
            batch = log_index.EntryBatch.from_frames(1, frames)
            assert [*pool.map(read, [batch] * 6)] == [expected] * 6


def test_subscript_works_as_for_a_list(log_index: ModuleType) -> None:
    batch = log_index.EntryBatch.from_frames(7, FRAMES).slice(8, 10)
    entries = list(batch)
    assert [batch[position] for position in range(-3, 3)] == entries + entries
    assert list(reversed(batch)) == entries[::-1]
    for position in (-4, 3, -(2**63) - 1):
        with pytest.raises(IndexError, match=f"position {position} is not in a batch of 3"):
            batch[position]
    with pytest.raises(IndexError):
        log_index.EntryBatch.empty(7)[-1]
    with pytest.raises(TypeError):
        batch[1.0]
