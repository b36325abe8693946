"""Splices, log entries and their fragments, snapshots, and the local copy that applies them."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.virtual.executors import NO_DATA, contents, reloaded
from zmqraft.errors import CorruptionError, ReplicaFailedError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.replicated.local_copy import LocalCopy, State
from zmqraft.replicated.messages import Position
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import SnapshotLoader, Store, Write, WriteSet, splice


def entry(before: Store, *writes: Write, size_max: int = 2**30) -> tuple[Store, list[bytes]]:
    """Return the store after some writes, and the payloads of their entry in term 1."""
    changes = WriteSet(before.spaces, revision := before.revision + 1)
    for write in writes:
        changes.add(write)
    after = Store(changes.spaces, before.origin or b"id 1", b"id %d" % revision, revision, term=1)
    return after, entries.encode(1, before.entry_id, after, [msgpack.packb((revision, "", "", writes))], size_max)


def batch(first_index: int, *payloads: bytes) -> EntryBatch:
    numbered = enumerate(payloads, first_index)
    return EntryBatch.from_entries([LogEntry(index, 1, EntryType.STATE, bytes(12), data) for index, data in numbered])


# Repetitive data lets the common prefix and suffix overlap.
_runs = st.lists(st.tuples(st.sampled_from([b"a", b"b", b"ab"]), st.integers(0, 400)), max_size=3)
_data = _runs.map(lambda runs: b"".join(part * count for part, count in runs))


@given(_data, _data, _data, _data)
def test_splice_restores_record_from_the_difference(front: bytes, removed: bytes, added: bytes, back: bytes) -> None:
    old, new = front + removed + back, front + added + back
    before, _ = entry(NO_DATA, ("s", b"k", old))
    _, (payload,) = entry(before, ("s", b"k", splice(old, new)))
    assert entries.apply(before, 1, payload).space("s").get(b"k") == new
    if min(len(old), len(new)) >= 512:
        assert len(payload) < len(added) + 100


@given(st.integers(5, 150), st.integers(0, 200), st.integers(0, 5))
def test_fragments_take_effect_with_the_last_one(size_max: int, size: int, abandoned: int) -> None:
    after, payloads = entry(NO_DATA, ("s", b"k", bytes(size)), size_max=size_max)
    assert max(map(len, payloads)) <= size_max
    # An earlier leader has committed only the start of its entry.
    earlier = entry(NO_DATA, ("s", b"other", bytes(100)), size_max=20)[1][:abandoned]
    store = NO_DATA
    for payload in [*earlier, *payloads]:
        assert store._replace(fragments=()) == NO_DATA
        store = entries.apply(reloaded(store), 1, payload)
    assert store == after


def test_rejects_entry_from_another_state() -> None:
    first, _ = entry(NO_DATA, ("s", b"k", b"1"))
    _, (payload,) = entry(first, ("s", b"k", b"2"))
    for store, term in ((NO_DATA, 1), (first, 2)):
        with pytest.raises(ReplicaFailedError, match="computed from another state"):
            entries.apply(store, term, payload)


@pytest.mark.parametrize("write", [("s", b"k", b"2"), ("s", b"j", b"1"), ("t", b"k", b"1")])
def test_detects_diverged_replica(write: Write) -> None:
    _, (payload,) = entry(entry(NO_DATA, ("s", b"k", b"1"))[0], ("unrelated", b"k", b""))
    with pytest.raises(ReplicaFailedError, match="checksum"):
        entries.apply(entry(NO_DATA, write)[0], 1, payload)


def large_store() -> Store:
    writes: list[Any] = [(name, b"%d" % key, bytes(100_000)) for name in ("b", "a") for key in range(7, 0, -1)]
    return entry(NO_DATA, ("a", None, True), ("empty", None, True), *writes)[0]


def test_snapshot_resumes_at_every_cursor() -> None:
    store, loader, count = large_store(), SnapshotLoader(), 0
    while part := next(store.parts(loader.cursor), None):
        loader.feed(part)
        count += 1
    assert count == 8
    assert contents(loader.finish()) == contents(store)


def test_rejects_truncated_snapshot() -> None:
    loader = SnapshotLoader()
    loader.feed(b"".join(large_store().parts())[:-1])
    with pytest.raises(CorruptionError, match="records of b"):
        loader.finish()


@pytest.mark.parametrize(
    ("name", "message"), [("a", "records of a"), ("#order.a", "order of a"), ("#order.b", "order of b")]
)
def test_rejects_snapshot_with_wrong_items(name: str, message: str) -> None:
    """The checksum of a part cannot detect damage that was done in the memory of its writer."""
    store, loader = large_store(), SnapshotLoader()
    a, b = store.spaces["a"], store.spaces["b"]
    damaged = {
        "a": {"a": a._replace(records=a.write(b"1", b"other").records)},
        "#order.a": {"a": a._replace(order=a.write(b"1", None).order)},
        "#order.b": {"b": b._replace(order=a.order)},
    }[name]
    header, (_, *parts) = next(store.parts()), store._replace(spaces=store.spaces | damaged).parts()
    loader.feed(b"".join([header, *parts]))
    with pytest.raises(CorruptionError, match=message):
        loader.finish()


def test_rejects_snapshot_with_damaged_order() -> None:
    data = b"".join(large_store().parts())
    with pytest.raises(CorruptionError, match=r"a part of #order\.a"):
        SnapshotLoader().feed(data.replace(b"\x06" + bytes(6) + b"\x017", b"\x06" + bytes(6) + b"\x018"))


def test_replica_skips_known_entries_and_waits_at_a_gap() -> None:
    first, (one,) = entry(NO_DATA, ("s", b"k", b"1"))
    second, (two,) = entry(first, ("s", b"k", b"2"))
    local_copy = LocalCopy("a", lambda: None)
    local_copy.apply(batch(2, two))
    assert local_copy.state == State()
    local_copy.apply(batch(1, one))
    local_copy.apply(batch(1, one, two))
    assert (local_copy.state, local_copy.failure) == (State(Position(b"id 1", 1, 2), second), None)


def test_failed_replica_keeps_last_state_until_replaced() -> None:
    first, (one,) = entry(NO_DATA, ("s", b"k", b"1"))
    _, (two,) = entry(first, ("s", b"k", b"2"))
    local_copy = LocalCopy("a", lambda: None)
    local_copy.apply(batch(1, one, b"raw update"))
    local_copy.apply(batch(2, two))
    local_copy.replace(State(), force=False)
    assert local_copy.state.store == first
    assert local_copy.failure == "cannot apply entry 2: the entry is not a transaction"
    local_copy.replace(State(), force=True)
    assert (local_copy.state, local_copy.failure) == (State(), None)
