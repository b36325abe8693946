"""Record the operations of the clients in files, and check them against the log.

Times are those of CLOCK_MONOTONIC, which all processes of a machine share.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from simulator.histories import HistoryError, Operation, check_key_values, check_log
from zmqraft.protocol import LogEntry
from zmqraft.replicated.store.entries import decode
from zmqraft.replicated.store.gaps import JUMP

#: Ends the name of the client in an operation that has used ``peer.query``.
THROUGH_PEER = " through a peer"
_VALUE = re.compile(rb"value ([0-9a-f]{24})")


class Recorder:
    """Writes each operation to a file when it has returned or was abandoned. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("w", buffering=1)
        self._lock = threading.Lock()

    def write(self, operation: Operation) -> None:
        values: dict[str, Any] = dataclasses.asdict(operation)
        values["request_id"] = operation.request_id.hex()
        values["returned_at"] = operation.returned_at if operation.is_done else None
        with self._lock:
            self._file.write(json.dumps(values) + "\n")

    def close(self) -> None:
        self._file.close()


def read_history(path: Path) -> list[Operation]:
    """Return the operations in a history. An incomplete last line is ignored."""
    return [_operation(json.loads(line)) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]


def _operation(values: dict[str, Any]) -> Operation:
    values["request_id"] = bytes.fromhex(values["request_id"])
    values["command"] = tuple(values["command"])
    if values["returned_at"] is None:
        values["returned_at"] = math.inf
    return Operation(**values)


def value_of(request_id: bytes) -> str:
    """Return the value that a write stores. The log holds effects instead of calls, so the value identifies it."""
    return f"value {request_id.hex()}"


def check_updates(history: Iterable[Operation], entries: Sequence[LogEntry]) -> None:
    """Check that a log explains all updates, and that the calls are linearizable. Raise HistoryError."""
    operations = list(history)
    ids = [entry.request_id if entry.is_state else None for entry in entries]
    check_log([each for each in operations if each.request_id], ids)
    logged = set(ids)
    check_key_values(each for each in operations if each.command and (each.is_done or each.request_id in logged))


def check_store(history: Iterable[Operation], entries: Sequence[LogEntry]) -> None:
    """Check that the transactions in a log explain all operations on the store. Raise HistoryError.

    The index of an operation is its revision.
    """
    start, ids = _writes_by_revision(entries)
    operations = [dataclasses.replace(each, index=each.index - start) if each.index else each for each in history]
    # A swap that has failed must not be in the log, so it is left out, like a write that was never sent.
    check_log([each for each in operations if each.request_id and each.result is not False], ids)
    logged = set(ids)
    # Operations that are not in the log never take effect. If a read observes one of them, the check fails.
    check_key_values(each for each in operations if each.is_done or each.request_id in logged)


def _writes_by_revision(entries: Sequence[LogEntry]) -> tuple[int, list[bytes | None]]:
    """Return the cluster's initial revision, and the request id of each later one, or None if it wrote no value."""
    start = 0
    ids: list[bytes | None] = []
    for entry in entries:
        for revision, _, name, writes in decode(entry.data)[1] if entry.is_state else ():
            if not revision:
                continue
            if name == JUMP and not start and not ids:
                start = revision
                continue
            if revision <= start + len(ids):
                raise HistoryError(f"entry {entry.index} has revision {revision}, after revision {start + len(ids)}")
            values = [value for _, _, data in writes if isinstance(data, bytes) for value in _VALUE.findall(data)]
            if len(values) != (name == "KeyValue.put"):
                raise HistoryError(f"revision {revision}, {name}, has written {len(values)} values")
            ids += [None] * (revision - start - 1 - len(ids))
            ids.append(bytes.fromhex(values[0].decode()) if values else None)
    return start, ids
