"""A state machine whose release and fault come from the environment."""

import os

from zmqraft import LogEntry, SnapshotBase, StateMachineBase


class Total(StateMachineBase):
    """Adds up numbers. An update returns only its own amount, so only the entry "checksum" shows a wrong total."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data == b"checksum":
            return b"total %d" % self.total
        amount = int(entry.data) + int(os.environ.get("DRIFT", "0"))
        self.total += amount
        return os.environ.get("FORMAT", "%d").encode() % amount

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: SnapshotBase) -> None:
        self.total = int(b"".join(snapshot.chunks()))
