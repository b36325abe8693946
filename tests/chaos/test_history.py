"""Histories round-trip through files, and a log that contradicts them is reported."""

from __future__ import annotations

from pathlib import Path

import msgpack
import pytest

from chaos.history import Recorder, check_store, check_updates, read_history, value_of
from simulator.histories import HistoryError, Operation
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import Store


def request_id(number: int) -> bytes:
    return number.to_bytes(12, "big")


def transaction(index: int, revision: int, name: str, data: bytes) -> LogEntry:
    record = msgpack.packb((revision, "", name, [("KeyValue._items", b"key", data)]))
    (payload,) = entries.encode(1, b"", Store({}), [record], 1000)
    return LogEntry(index, 1, EntryType.STATE, bytes(12), payload)


def log_of(*numbers: int) -> list[LogEntry]:
    values = [value_of(request_id(number)).encode() for number in numbers]
    return [transaction(index, index, "KeyValue.put", value) for index, value in enumerate(values, 1)]


def put(number: int, value: str, called_at: float, returned_at: float | None = None, index: int = 0) -> Operation:
    operation = Operation("writer", request_id(number), ("put", "key", value), called_at)
    if returned_at is not None:
        operation.finish(returned_at, index)
    return operation


def get(value: str | None, called_at: float, returned_at: float) -> Operation:
    return Operation("reader", b"", ("get", "key"), called_at, returned_at, None, value)


def test_round_trip(tmp_path: Path) -> None:
    operations = [put(1, "a", 1.0, 2.0, 1), put(2, "b", 3.0), get("a", 4.0, 5.5)]
    recorder = Recorder(tmp_path / "history")
    for operation in operations:
        recorder.write(operation)
    with (tmp_path / "history").open("a") as file:
        file.write('{"client": "one that is being wri')
    assert read_history(tmp_path / "history") == operations
    recorder.close()


def test_accepts_consistent_history() -> None:
    check_store([put(1, "a", 1, 2, 1), put(2, "b", 3), get("a", 4, 5), get("b", 6, 7), put(3, "c", 8)], log_of(1, 2))


def test_accepts_bookkeeping_and_revisions_without_writes() -> None:
    written = transaction(3, 4, "KeyValue.put", value_of(request_id(1)).encode())
    check_store(
        [put(1, "a", 1, 2, 4)], [transaction(1, 1, "KeyValue.__init__", b""), transaction(2, 0, "", b""), written]
    )


def test_counts_revisions_from_start_of_cluster() -> None:
    start = 10**15
    written = transaction(2, start + 1, "KeyValue.put", value_of(request_id(1)).encode())
    check_store([put(1, "a", 1, 2, start + 1)], [transaction(1, start, "#jump", b""), written])


def test_updates_occur_once() -> None:
    update, entry = Operation("writer", request_id(1), (), 1, 2, 1), LogEntry(1, 1, EntryType.STATE, request_id(1), b"")
    check_updates([update], [entry])
    with pytest.raises(HistoryError, match="twice"):
        check_updates([update], [entry, entry])


def test_queries_of_state_machine_are_linearizable() -> None:
    log = [LogEntry(1, 1, EntryType.STATE, request_id(1), b"")]
    check_updates([put(1, "a", 1, 2, 1), get("a", 3, 4)], log)
    with pytest.raises(HistoryError, match="not linearizable"):
        check_updates([put(1, "a", 1, 2, 1), get(None, 3, 4)], log)


@pytest.mark.parametrize(
    ("history", "log", "message"),
    [
        ([put(1, "a", 1, 2, 1), put(2, "b", 3, 4, 2), get("a", 5, 6)], log_of(1, 2), "not linearizable"),
        ([put(1, "a", 1, 2, 1), put(2, "b", 3), get("b", 5, 6)], log_of(1), "not linearizable"),
        ([put(1, "a", 1, 2, 1)], log_of(), "is logged at None"),
        ([put(1, "a", 1)], log_of(1, 1), "twice"),
        ([put(1, "a", 1, 2, 2), put(2, "b", 3, 4, 1)], log_of(2, 1), "called later"),
        ([Operation("swapper", request_id(1), ("cas", "key", None, "a"), 1, 2, 1, True)], [], "is logged at None"),
        ([Operation("swapper", request_id(1), ("cas", "key", "b", "a"), 1, 2, None, False)], log_of(1), "no client"),
        ([put(1, "a", 1), put(2, "b", 1)], log_of(1) + log_of(2), "after revision 1"),
        ([], [transaction(1, 1, "KeyValue.put", b"other")], "has written 0 values"),
    ],
    ids=["stale", "never written", "lost", "twice", "out of order", "lost swap", "failed swap", "reused", "junk"],
)
def test_rejects_inconsistent_history(history: list[Operation], log: list[LogEntry], message: str) -> None:
    with pytest.raises(HistoryError, match=message):
        check_store(history, log)
