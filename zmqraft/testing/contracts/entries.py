"""Entry factories and other helpers for testing a log."""

from __future__ import annotations

from random import Random

from zmqraft.api.log import LogBase
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage.request_index import RequestIndex
from zmqraft.testing.contracts.base import check


def request_id_at(seconds: int, number: int) -> bytes:
    """Return a request id with the timestamp ``seconds`` and the counter ``number``."""
    return seconds.to_bytes(4, "big") + number.to_bytes(8, "big")


def make_entry(index: int, term: int = 1, data: bytes = b"data", type: EntryType = EntryType.STATE) -> LogEntry:
    """Return an entry whose request id depends only on its index and term."""
    return LogEntry(index, term, type, request_id_at(1_700_000_000 + index, index * 1000 + term), data)


def random_entry(random: Random, index: int, term: int, size_max: int = 60) -> LogEntry:
    """Return an entry of random type. Its request id may be zero or a duplicate."""
    kind = random.random()
    if kind < 0.1:
        return LogEntry.checkpoint(index, term)
    number = random.randrange(index * 4) if kind < 0.2 else index * 4 + random.randrange(4)
    request_id = bytes(12) if kind > 0.95 else request_id_at(1000 + number // 4, number)
    entry_type = EntryType.CONFIG if kind < 0.3 else EntryType.STATE
    return LogEntry(index, term, entry_type, request_id, random.randbytes(random.randint(1, size_max)))


def batch_of(*entries: LogEntry) -> EntryBatch:
    """Return a batch of these entries."""
    return EntryBatch.from_entries(entries)


def expire_request_ids(log: LogBase, before_seconds: int) -> None:
    """Expire a log's request ids older than ``before_seconds``, without appending entries."""
    index = log.request_index
    last = log.last_index
    assert isinstance(index, RequestIndex)
    if index.ttl_s is None:
        raise ValueError("request ids never expire in this log")
    future = before_seconds + index.ttl_s
    entries = [LogEntry(last + n, 1, EntryType.STATE, request_id_at(future, last + n), b"later") for n in range(1, 33)]
    clock = index.clock
    index.clock = lambda: future
    index.add(batch_of(*entries))
    index.clock = clock
    index.truncate_after(last)


def read_all(log: LogBase, size_max: int = 1000) -> list[LogEntry]:
    """Return all entries of a log, reading at most ``size_max`` bytes at a time."""
    entries: list[LogEntry] = []
    index = log.first_index
    while index <= log.last_index:
        batch = log.read(index, log.last_index, size_max)
        check((batch.first_index, len(batch) >= 1), (index, True), "(batch.first_index, batch is non-empty)")
        entries += batch
        index = batch.last_index + 1
    return entries
