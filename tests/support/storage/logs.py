"""Helpers for log tests, and an oracle that tracks what a log has acknowledged."""

from __future__ import annotations

from copy import copy
from typing import Any

from zmqraft import constants
from zmqraft.api import LogBase, SnapshotContext
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server.engine.peers.inbound import unpack_append
from zmqraft.storage import FileLog, FileSystem
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile
from zmqraft.testing.contracts.entries import (
    batch_of,
    expire_request_ids,
    make_entry,
    random_entry,
    read_all,
    request_id_at,
)

__all__ = ["batch_of", "expire_request_ids", "make_entry", "random_entry", "read_all", "request_id_at"]


def entries(first: int, last: int, term: int = 1, data: bytes = b"data") -> list[LogEntry]:
    return [make_entry(index, term, data) for index in range(first, last + 1)]


def open_log(fs: FileSystem, capacity: int = 8, **options: int) -> FileLog:
    return FileLog.open("/data/log", "/data/snap", fs=fs, capacity=capacity, **options)


def fill(log: LogBase, count: int, term: int = 1) -> None:
    """Append ``count`` entries and sync them."""
    log.append(batch_of(*entries(log.last_index + 1, log.last_index + count, term)))
    log.sync()


def compact_to(log: LogBase, index: int, context: SnapshotContext, *chunks: bytes) -> None:
    """Replace the entries up to ``index`` with a snapshot of these chunks."""
    snapshot = log.begin_snapshot(index, context)([*chunks])
    log.begin_compaction(snapshot)()
    log.compact(snapshot)


def to_append_entries(frames: list[bytes]) -> list[bytes]:
    """Convert a PackedAppend request to zmq-raft's one frame per entry. ``frames`` start with the message type."""
    if frames[0] != constants.PACKED_APPEND:
        return frames
    head, entries = unpack_append(frames)
    return head + entries.frames()


def ranges(log: FileLog) -> list[tuple[int, int]]:
    """Return the first and last index of each index file."""
    return [(first, last) for _, first, last in log.index_files()]


class LogOracle:
    """Tracks the entries that a log has acknowledged as durable, and every entry ever written at each index."""

    def __init__(self) -> None:
        self.durable: list[LogEntry] = []
        self.written: dict[int, list[LogEntry]] = {}

    def __deepcopy__(self, memo: dict[int, Any]) -> LogOracle:
        # Entries are immutable, and copying them would dominate the run time of the crash tests.
        other = copy(self)
        vars(other).update({name: copy(value) for name, value in vars(self).items()})
        other.written = {index: list(entries) for index, entries in self.written.items()}
        return other

    def append(self, log: LogBase, count: int, term: int, length: int = 4) -> None:
        first = log.last_index + 1
        entries = [make_entry(index, term, b"%04d" % index * length) for index in range(first, first + count)]
        for entry in entries:
            self.written.setdefault(entry.index, []).append(entry)
        log.append(EntryBatch.from_entries(entries))

    def truncate_after(self, log: LogBase, index: int) -> None:
        # The truncation may take effect at any time from now on.
        del self.durable[index:]
        log.truncate_after(index)

    def sync(self, log: LogBase) -> None:
        entries = read_all(log)
        log.sync()
        self.durable = entries

    def check(self, found: list[LogEntry]) -> None:
        assert found[: len(self.durable)] == self.durable
        for position, entry in enumerate(found):
            assert entry.index == position + 1
            assert entry in self.written[entry.index]


def metadata_ranges(file: IndexFile, index: int) -> tuple[range, range]:
    """Return the byte ranges in a file that hold the end offset and the checksum of an entry."""
    position = 4 * (index - file.first_index)
    offset = TABLE_OFFSET + position
    checksum = file.checksums_offset + position
    return range(offset, offset + 4), range(checksum, checksum + 4)
