"""Record the operations of the clients in files, and check them against the log.

Times are those of CLOCK_MONOTONIC, which all processes of a machine share.
"""

from __future__ import annotations

import dataclasses
import json
import math
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgpack

from zmqraft.protocol import LogEntry
from zmqraft.replicated.replica import MAGIC
from zmqraft.testing.histories import HistoryError, Operation, check_key_values, check_log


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


def check_all(history: Iterable[Operation], entries: Sequence[LogEntry]) -> None:
    """Check that one log, and the key-value store that it produces, explains all operations. Raise HistoryError."""
    operations = list(history)
    updates = [_as_update(operation) for operation in operations if operation.request_id]
    updates += [Operation("a peer", entry.request_id, (), -math.inf) for entry in entries if _is_internal(entry)]
    ids = [entry.request_id if entry.is_state else None for entry in entries]
    check_log(updates, ids)
    logged = set(ids)
    for operation in operations:
        if operation.is_done and operation.request_id and operation.request_id not in logged:
            raise HistoryError(f"{operation.request_id.hex()}, {operation.command}, is acknowledged but missing")
    # Operations that are not in the log never take effect. If a read observes one of them, the check fails.
    check_key_values(
        operation
        for operation in operations
        if operation.command and (operation.is_done or operation.request_id in logged)
    )


def _is_internal(entry: LogEntry) -> bool:
    """Return whether the entry is an internal command of a peer. Its name has no object prefix."""
    return entry.data.startswith(MAGIC) and "." not in msgpack.unpackb(entry.data[len(MAGIC) :])[0]


def _as_update(operation: Operation) -> Operation:
    """Treat a swap that changed nothing as unfinished, because its result does not contain an index."""
    if operation.index is not None:
        return operation
    return dataclasses.replace(operation, returned_at=math.inf)
