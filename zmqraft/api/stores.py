"""The interfaces for keeping a peer's entries and snapshots in storage of your own (docs/custom-storage.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from zmqraft.protocol import LogEntry


class LogStore(ABC):
    """Base class of custom storage for log entries. Return one from the ``log`` factory of a peer.

    A store only holds entries with consecutive indexes. The peer validates, caches and indexes the entries, and
    recovers from crashes. The peer relies on three rules:

    - `append` and `delete` are atomic, and durable when they return.
    - A method that fails raises an exception. After a failed write, the peer stops, and never retries the write.
    - Methods may be called from any thread. Calls never overlap with each other, or with calls of the
      `snapshots` store.

    Attributes:
        snapshots: Where the snapshots are kept. With None, they are files in the data directory.
    """

    snapshots: SnapshotStore | None = None

    @abstractmethod
    def bounds(self) -> tuple[int, int] | None:
        """Return the indexes of the first and the last entry, or None if there are no entries."""

    @abstractmethod
    def read(self, first: int, last: int) -> Iterable[LogEntry]:
        """Return the entries from ``first`` to ``last`` inclusive, in order. The range is within `bounds`."""

    @abstractmethod
    def append(self, entries: Sequence[LogEntry]) -> None:
        """Store one or more entries. They follow the last entry or, in an empty store, start at any index."""

    @abstractmethod
    def delete(self, first: int, last: int) -> None:
        """Delete the entries from ``first`` to ``last`` inclusive. The range is a prefix or a suffix of the store."""

    def close(self) -> None:
        """Release the store's resources. The peer calls this once, and no other method afterward."""


class SnapshotStore(ABC):
    """Base class of custom storage for snapshots: a key-value store that belongs to one peer.

    Assign one to `LogStore.snapshots`. The peer splits each snapshot into values of up to 1 MiB, verifies their
    checksums, and deletes them when they are obsolete. Keys consist of lowercase ASCII letters, digits and hyphens.

    `put` and `delete` must be atomic, and durable when they return. The other rules of `LogStore` apply as well.
    """

    @abstractmethod
    def keys(self) -> Iterable[str]:
        """Return all keys, in any order."""

    @abstractmethod
    def get(self, key: str) -> bytes:
        """Return the value of a key that exists."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None:
        """Store a value, replacing any previous value of the key."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete a key that exists."""

    def close(self) -> None:
        """Release the store's resources. It is called once, before `LogStore.close`."""
