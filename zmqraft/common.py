"""Counterparts of the classes in zmq-raft's ``common``. See docs/zmq-raft-names.md."""

from __future__ import annotations

from zmqraft import constants
from zmqraft.api import ReadyEmitter, StateMachineBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import OutOfOrderError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import SnapshotChunk
from zmqraft.storage import FilePersistence, IndexFile, SnapshotFile

__all__ = [
    "ClusterConfiguration",
    "FilePersistence",
    "IndexFile",
    "LogEntry",
    "ReadyEmitter",
    "SnapshotChunk",
    "SnapshotFile",
    "StateMachineWriter",
    "constants",
]


class StateMachineWriter:
    """Applies committed entries to a state machine outside a peer, for example those from a subscriber.

    Args:
        machine: The state machine.
    """

    def __init__(self, machine: StateMachineBase) -> None:
        self._machine = machine

    def write(self, batch: EntryBatch, term: int) -> None:
        """Apply the entries that the state machine has not applied yet.

        Args:
            batch: Committed entries.
            term: Passed to `StateMachineBase.apply_entries`.

        Raises:
            OutOfOrderError: Entries before the batch are missing.
        """
        first = self._machine.last_applied + 1
        if batch.first_index > first:
            raise OutOfOrderError(f"the state machine needs entry {first}, but the batch starts at {batch.first_index}")
        if first <= batch.last_index:
            self._machine.apply_entries(batch.slice(first, batch.last_index), term)
