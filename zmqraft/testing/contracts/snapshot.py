"""Contract tests for `zmqraft.api.SnapshotBase`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from random import Random

from zmqraft.api.snapshot import SnapshotBase
from zmqraft.constants import INTEGER_MAX
from zmqraft.testing.contracts.base import check, check_true


class SnapshotContract(ABC):
    """Contract tests for a snapshot. Subclass it and implement `make_snapshot`."""

    @abstractmethod
    def make_snapshot(self, index: int, term: int, data: bytes) -> SnapshotBase:
        """Create a snapshot. Earlier snapshots may still be open.

        Args:
            index: Index of the last entry that the snapshot covers.
            term: Term of that entry.
            data: The serialized state.

        Returns:
            The snapshot under test.
        """

    def test_index_term_and_size(self) -> None:
        """Index, term and size are preserved, from 0 up to the maximum."""
        for index, term, data in ((0, 0, b""), (12, 3, b"x" * 9), (INTEGER_MAX, INTEGER_MAX, b"y")):
            snapshot = self.make_snapshot(index, term, data)
            check((snapshot.index, snapshot.term, snapshot.size), (index, term, len(data)), "index, term, size")
            check(snapshot.read(0, len(data) + 1), data, "the data")
            snapshot.close()

    def test_reads_any_range(self) -> None:
        """A read returns at most the requested size, and nothing at or after the end."""
        random = Random(1)
        for size in (1, 1000, 65536, 200_001):
            data = random.randbytes(size)
            snapshot = self.make_snapshot(7, 2, data)
            for _ in range(50):
                offset = random.randrange(size + 2)
                length = random.choice([0, 1, 100, 65536, size])
                part = snapshot.read(offset, length)
                check_true(part == data[offset : offset + length], f"{length} of {size} bytes from {offset} match")
            chunks = [snapshot.read(start, 4096) for start in range(0, size, 4096)]
            check_true(b"".join(chunks) == data, "the data matches")
            check((snapshot.read(size, 10), snapshot.read(size + 100, 10)), (b"", b""), "the data after the end")
            snapshot.close()

    def test_old_snapshot_stays_readable(self) -> None:
        """A snapshot can still be read after a newer one has been created."""
        old = self.make_snapshot(1, 1, b"old state")
        new = self.make_snapshot(2, 1, b"new state")
        check((old.read(0, 100), new.read(0, 100)), (b"old state", b"new state"), "old and new snapshot data")
        old.close()
        new.close()

    def test_close_is_idempotent(self) -> None:
        """Closing twice is harmless."""
        snapshot = self.make_snapshot(1, 1, b"state")
        snapshot.close()
        snapshot.close()
