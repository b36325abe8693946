"""Entry factories and other helpers for testing a log."""

from __future__ import annotations

from random import Random

from zmqraft.api.log import LogBase
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage.request_index import RequestIndex
from zmqraft.testing.contracts.base import check

#: The timestamp, in seconds since the epoch, from which `make_entry` counts: entry N was requested N seconds later.
START_SECONDS = 1_700_000_000


def request_id_at(seconds: int, number: int) -> bytes:
    """Return a request id with the timestamp ``seconds`` and the counter ``number``."""
    return seconds.to_bytes(4, "big") + number.to_bytes(8, "big")


def timestamp_of(request_id: bytes) -> int:
    """Return the timestamp of a request id, in seconds since the epoch."""
    return int.from_bytes(request_id[:4], "big")


def make_entry(index: int, term: int = 1, data: bytes = b"data", type: EntryType = EntryType.STATE) -> LogEntry:
    """Return an entry whose request id depends only on its index and term."""
    request_id = request_id_at(START_SECONDS + index, number=index * 1000 + term)
    return LogEntry(index, term, type, request_id, data)


def random_entry(random: Random, index: int, term: int, size_max: int = 60) -> LogEntry:
    """Return an entry of random type. Its request id may be zero or a duplicate."""
    # One roll decides the case. Below 0.1: a checkpoint. Below 0.3: a CONFIG entry, whose id may be a duplicate if the
    # roll is below 0.2. Otherwise: a STATE entry, whose id is zero if the roll is above 0.95.
    roll = random.random()
    if roll < 0.1:
        return LogEntry.checkpoint(index, term)
    # Each index has four request numbers of its own. All lower numbers belong to earlier entries.
    first_own_number = index * 4
    number = random.randrange(first_own_number) if roll < 0.2 else first_own_number + random.randrange(4)
    request_id = bytes(12) if roll > 0.95 else request_id_at(1000 + number // 4, number)
    entry_type = EntryType.CONFIG if roll < 0.3 else EntryType.STATE
    data = random.randbytes(random.randint(1, size_max))
    return LogEntry(index, term, entry_type, request_id, data)


def batch_of(*entries: LogEntry) -> EntryBatch:
    """Return a batch of these entries."""
    return EntryBatch.from_entries(entries)


def expire_request_ids(log: LogBase, before_seconds: int) -> None:
    """Expire a log's request ids older than ``before_seconds``, without appending entries."""
    request_index = log.request_index
    last = log.last_index
    assert isinstance(request_index, RequestIndex)
    if request_index.ttl_s is None:
        raise ValueError("request ids never expire in this log")
    # Ids expire only when both the clock and many newer ids show that their time has passed. So add such ids to the
    # request index under a clock that is set forward, and then remove them again.
    future = before_seconds + request_index.ttl_s
    entries = [
        LogEntry(index, term=1, type=EntryType.STATE, request_id=request_id_at(future, index), data=b"later")
        for index in range(last + 1, last + 33)
    ]
    real_clock = request_index.clock
    request_index.clock = lambda: future
    request_index.add(batch_of(*entries))
    request_index.clock = real_clock
    request_index.truncate_after(last)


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
