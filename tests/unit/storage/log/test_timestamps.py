"""What logs and snapshots know about the timestamps of their entries."""

from __future__ import annotations

from itertools import accumulate
from random import Random
from unittest.mock import Mock

import pytest

from support.storage.logs import batch_of, compact_to
from zmqraft.api import LogBase, SnapshotContext
from zmqraft.constants import TIMESTAMP_MAX
from zmqraft.errors import CorruptionError, RemoteProtocolError
from zmqraft.protocol import EntryType, LogEntry, new_request_id
from zmqraft.protocol.snapshot_requests import RequestIdPages
from zmqraft.storage import MemoryLog
from zmqraft.storage.fs.token_file import encode_segment
from zmqraft.storage.log import indexed_log
from zmqraft.storage.snapshot.context import encode_context, parse_context


def append(log: LogBase, *times: int) -> None:
    numbered = enumerate(times, log.last_index + 1)
    log.append(batch_of(*(LogEntry(index, 1, EntryType.STATE, new_request_id(time), b"x") for index, time in numbered)))
    log.sync()


def test_timestamp_is_the_second_of_the_request_id() -> None:
    assert LogEntry(1, 1, EntryType.STATE, new_request_id(4_000_000_000.9), b"").timestamp == 4_000_000_000
    assert LogEntry.checkpoint(1, 1).timestamp == 0


def test_truncation_forgets_timestamps() -> None:
    log = MemoryLog()
    append(log, 10, 90)
    log.truncate_after(1)
    append(log, 20, 30)
    assert [log.timestamp_max(index) for index in (1, 2, 3)] == [10, 20, 30]
    assert [log.last_before(seconds) for seconds in (0, 10, 11, 30, 31)] == [0, 0, 1, 2, 3]


def test_full_index_is_bounded_and_never_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexed_log, "_MARKS_MAX", 16)
    random = Random(1)
    times = [1000 + second + random.randint(-3, 3) for second in range(500)]
    log = MemoryLog()
    for start in range(0, len(times), 5):
        append(log, *times[start : start + 5])
        assert len(log._indexes.times._indexes) <= 17
    for index, latest in enumerate(accumulate(times, max), 1):
        assert latest <= (log.timestamp_max(index) or 0) <= latest + 100
        assert index - 100 <= log.last_before(times[index - 1]) < index
    append(log, TIMESTAMP_MAX)
    assert log.timestamp_max(log.last_index) == TIMESTAMP_MAX


@pytest.mark.parametrize("log_type", [MemoryLog, LogBase], ids=["indexed", "default"])
@pytest.mark.parametrize(("compacted_max", "expected"), [(15, [20, 30, 30]), (25, [25, 30, 30]), (None, [None] * 3)])
def test_maximum_includes_the_snapshot(log_type: type[LogBase], compacted_max: int | None, expected: object) -> None:
    log = MemoryLog()
    append(log, 10, 20, 30, 5)
    compact_to(log, 1, SnapshotContext(timestamp_max=compacted_max))
    assert [log_type.timestamp_max(log, index) for index in (2, 3, 4)] == expected


def test_maximum_of_corrupt_entries_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    log = MemoryLog()
    append(log, 10)
    monkeypatch.setattr(log, "read", Mock(side_effect=CorruptionError("entry 1 is corrupt")))
    assert LogBase.timestamp_max(log, 1) is None


@pytest.mark.parametrize("timestamp_max", [None, 0, TIMESTAMP_MAX])
def test_context_tells_zero_from_unknown(timestamp_max: int | None) -> None:
    assert parse_context(encode_context(SnapshotContext(timestamp_max=timestamp_max))).timestamp_max == timestamp_max


def test_invalid_maximum_is_refused() -> None:
    with pytest.raises(RemoteProtocolError, match="bad timestamp"):
        parse_context(encode_segment(b"TIME", bytes(8)))
    with pytest.raises(ValueError, match="latest timestamp"):
        MemoryLog().begin_receive(1, 1, 0, SnapshotContext(timestamp_max=TIMESTAMP_MAX + 1))


def test_download_keeps_the_maximum_of_the_newest_snapshot() -> None:
    pages = RequestIdPages()
    for index, timestamp_max in [(5, 50), (9, 90), (7, 70)]:
        pages.add(index, 0, b"", timestamp_max)
    assert pages.timestamp_max == 90
