"""Replays the history of replicated objects in a backup."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgpack

from zmqraft.backup.file import Backup, check_range, decoding
from zmqraft.errors import ZmqRaftError
from zmqraft.replicated.store import entries, formats, gaps
from zmqraft.replicated.store.records import SNAPSHOT_MAGIC, SnapshotLoader, Store, apply_writes, skip_value

#: The largest valid term, revision or time. A larger value would overflow in a restored cluster. As a time in
#: microseconds, this limit is in the year 6536.
_NUMBER_MAX: Final = 2**57


class ReplayedEntry(NamedTuple):
    """A *step* of a replay: the transactions in one log entry, and the states before and after that entry."""

    before: Store
    transactions: list[entries.Committed]
    after: Store


def updates_of(backup: Backup) -> Iterator[tuple[int, bytes]]:
    """Yield the term and the data of each STATE entry."""
    return ((entry.term, entry.data) for batch in backup.batches() for entry in batch if entry.is_state)


def replay(backup: Backup) -> Iterator[ReplayedEntry]:
    """Yield a `ReplayedEntry` for each entry of a backup with replicated objects.

    An additional first step has no transactions. It holds the state of the snapshot, or an empty state.

    Raises:
        CorruptionError: The data is malformed.
        ZmqRaftError: The backup has no replicated objects.
    """
    name = backup.name
    if not backup.has_objects:
        raise ZmqRaftError(f"{name} is intact, but has no replicated objects; to read it, restore it")
    with decoding(name):
        store = Store({})
        chunks = backup.chunks()
        if (first := next(chunks, None)) is not None:
            formats.check(first, f"the snapshot in {name}")
            loader = SnapshotLoader()
            loader.feed(first.removeprefix(SNAPSHOT_MAGIC))
            for chunk in chunks:
                loader.feed(chunk)
            store = _checked(loader.finish())
        yield ReplayedEntry(store, [], store)
        for term, payload in updates_of(backup):
            formats.check(payload, f"an entry in {name}")
            # A large entry is split into fragments. `entry` is None until the last fragment has been read.
            _, entry = entries.assemble(store.fragments, payload)
            if entry is not None:
                _check_complete(entry[len(entries.MAGIC) :])
            before = store
            store = _checked(entries.apply(store, term, payload))
            if entry is not None:
                _, transactions = entries.decode(entry)
                yield ReplayedEntry(before, list(transactions), store)


def _checked(store: Store) -> Store:
    """Return the store, or raise ValueError if one of its counters is out of range."""
    for field in ("term", "revision", "time_us", "uptime_us"):
        check_range(field, getattr(store, field), _NUMBER_MAX)
    return store


def _check_complete(data: bytes) -> None:
    """Raise ValueError if an entry ends in the middle of a MessagePack value."""
    # Check this before unpacking. The unpacker allocates an array as soon as it reads the array's length, so a short,
    # malformed entry could exhaust the memory.
    scanner = msgpack.Unpacker(max_buffer_size=len(data))
    scanner.feed(data)
    while scanner.tell() < len(data):
        if not skip_value(scanner):
            raise ValueError("an entry is incomplete")


def state_before(steps: Iterator[ReplayedEntry], revision: int | None) -> Store:
    """Return the state just before a revision, or the latest state if ``revision`` is None."""
    store = next(steps).after
    if revision is not None and revision <= store.revision:
        raise ZmqRaftError(
            f"revision {revision} is too old: the history starts with {store.revision + 1}; use an older backup"
        )
    for before, transactions, store in steps:
        if revision is not None and revision <= store.revision:
            if gaps.is_skipped(store, revision):
                raise ZmqRaftError(f"revision {revision} was skipped, so no transaction has it; is it a typo?")
            # This entry contains the revision. Apply only the transactions that precede it.
            spaces = before.spaces.copy()
            last = before.revision
            for each in transactions:
                if each.revision >= revision:
                    break
                apply_writes(spaces, each.writes, each.revision)
                if each.revision != 0:  # The library's bookkeeping has no revision.
                    last = each.revision
            return store._replace(spaces=spaces, revision=last)
    if revision is not None:
        raise ZmqRaftError(f"revision {revision} is too new: the history ends with {store.revision}")
    return store
