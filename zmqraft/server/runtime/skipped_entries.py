"""Identifies log entries that crash the state machine, and lets the operator skip them.

Every peer applies the same entries, so one poison entry can stop the whole cluster at every start.
``zmqraft data skip`` records its index in ``skipped.json`` in each data directory. The entry stays in the log and its
request id is still deduplicated, but the state machine receives an empty entry instead.
"""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.errors import CorruptionError, PeerFailedError, StorageError, shown
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.request_id import request_id_to_base64
from zmqraft.server.engine.exclusive import ExclusiveStateMachine
from zmqraft.storage import OS_FILE_SYSTEM
from zmqraft.storage.fs.failure import describe, wrap_os_errors
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file

logger = logging.getLogger(__name__)


@dataclass
class SkippedEntries:
    """The content of the file ``skipped.json``."""

    path: Path
    #: The term of each skipped entry, by index. An entry with a different term at that index is not skipped.
    terms: dict[int, int] = field(default_factory=dict)
    #: The index range of the batch that failed, cleared once the batch is applied. Its entries are applied one at a
    #: time, so that the next failure identifies the entry.
    suspects: tuple[int, int] = (0, 0)

    @classmethod
    def load(cls, directory: Path) -> SkippedEntries:
        """Return the contents of the file in a data directory, if any. Raises CorruptionError or StorageError."""
        path = directory / "skipped.json"
        try:
            content = json.loads(path.read_bytes())
            first, last = map(int, content["suspects"])
            return cls(path, {int(index): int(term) for index, term in content["skipped"]}, (first, last))
        except FileNotFoundError:
            return cls(path)
        except OSError as error:
            raise StorageError(f"cannot read {path}: {describe(error)}") from error
        except (ValueError, TypeError, KeyError) as error:
            raise CorruptionError(
                f"{path} is corrupt; copy it from another peer, or delete it if no other peer has the file",
                path=str(path),
            ) from error

    def store(self) -> None:
        """Replace the file atomically and durably, or raise StorageError."""
        content = json.dumps({"skipped": sorted(self.terms.items()), "suspects": self.suspects}).encode()
        temporary = f"{self.path}{TEMPORARY_SUFFIX}"
        with wrap_os_errors(f"write {self.path}"):
            handle = OS_FILE_SYSTEM.open(temporary, write=True, truncate=True)
            try:
                OS_FILE_SYSTEM.pwrite(handle, content, 0)
                OS_FILE_SYSTEM.fdatasync(handle)
            finally:
                OS_FILE_SYSTEM.close(handle)
            replace_file(OS_FILE_SYSTEM, temporary, str(self.path), kept_max=0)


class GuardedStateMachine(StateMachineBase):
    """Wraps a state machine, masking skipped entries and identifying the entry that causes a failure.

    ``directory`` is the peer's data directory. No entry of an exclusive state machine is ever skipped, because the
    later entries depend on it.
    """

    def __init__(self, machine: StateMachineBase, directory: Path) -> None:
        self._machine = machine
        self._directory = directory
        self._is_exclusive = isinstance(machine, ExclusiveStateMachine)
        self._skipped = SkippedEntries(directory) if self._is_exclusive else SkippedEntries.load(directory)

    @property
    def last_applied(self) -> int:
        return self._machine.last_applied

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        return self._machine.snapshot()

    def restore(self, snapshot: SnapshotBase) -> None:
        self._machine.restore(snapshot)

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        """Apply the entries. Exceptions other than StorageError are wrapped in PeerFailedError."""
        entries = self._without_skipped(entries)
        first, last = self._skipped.suspects
        if entries.last_index < first or last < entries.first_index:
            return self._apply(entries, term)
        results: list[Any] = []
        for index in range(entries.first_index, entries.last_index + 1):
            result = self._apply(entries.slice(index, index), term)
            results.extend([None] if result is None else result)
        if entries.last_index >= last:
            self._set_suspects(0, 0)
        return results

    def status(self) -> Mapping[str, Any]:
        """Return the status of the wrapped state machine, with the indexes of the skipped entries."""
        return {"skippedEntries": sorted(self._skipped.terms), **self._machine.status()}

    def _set_suspects(self, first: int, last: int) -> None:
        self._skipped.suspects = (first, last)
        try:
            self._skipped.store()
        except StorageError as error:
            logger.warning("%s", error)

    def _without_skipped(self, entries: EntryBatch) -> EntryBatch:
        for index, term in self._skipped.terms.items():
            position = index - entries.first_index
            if 0 <= position < len(entries) and entries.term(position) == term:
                empty = EntryBatch.from_entries([LogEntry.checkpoint(index, term)])
                before, after = entries.slice(0, index - 1), entries.slice(index + 1, entries.last_index)
                entries = EntryBatch.join([part for part in (before, empty, after) if len(part)])
        return entries

    def _apply(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        try:
            return self._machine.apply_entries(entries, term)
        except StorageError:
            raise
        except Exception as error:
            raise PeerFailedError(self._explain(entries, shown(error))) from error

    def _explain(self, entries: EntryBatch, reason: str) -> str:
        first, last = entries.first_index, entries.last_index
        if self._is_exclusive:
            return f"the state machine failed on the entries {first} to {last}: {reason}"
        self._set_suspects(first, last)
        if len(entries) > 1:
            return (
                f"the state machine failed on one of the entries {first} to {last}: {reason}. Restart the peer "
                "to identify the entry"
            )
        entry = entries.entry(0)
        failure = f"the state machine failed on {describe_entry(entry)}: {reason}"
        text = f"{failure}. If this recurs, fix the state machine"
        if not entry.is_state:
            return f"{text}; entries of this type cannot be skipped"
        command = f"zmqraft data skip {shlex.quote(str(self._directory))} {entry.index}"
        return f"{text}, or stop all peers and run `{command}` on each, with its own data directory"


def describe_entry(entry: LogEntry) -> str:
    """Describe an entry by its index, type, request id and size."""
    request_id = request_id_to_base64(entry.request_id)
    return f"entry {entry.index} (type {entry.type.name}, request id {request_id}, {len(entry.data)} bytes)"
