"""The interface of snapshots: the stored state of a state machine, which replaces all entries up to an index."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from zmqraft.api.persistence import PeersValue

__all__ = ["SnapshotBase", "SnapshotContext", "SnapshotReceiver"]

#: The default size of the chunks from `SnapshotBase.chunks`, in bytes.
_CHUNK_SIZE: Final = 65536


@dataclass(frozen=True, slots=True)
class SnapshotContext:
    """What a peer must know besides the state machine's data when a snapshot replaces the entries (section 7).

    That is the last configuration at or below the snapshot's index, and the request ids of the entries up to there,
    since clients may still repeat those updates.
    """

    #: The configuration at the snapshot's index; None if it is unknown, as in a snapshot of zmq-raft.
    peers: PeersValue | None = None
    #: The index of its CONFIG entry; 0 if there is none.
    peers_index: int = 0
    #: The request ids, oldest entry first: for each, its 12 bytes and the index of its entry as 8 bytes, least
    #: significant byte first.
    request_ids: bytes = b""
    #: Ids whose own time (seconds since the epoch) is at or before this one may be forgotten.
    requests_forgotten_until: int = 0
    #: Whether all members ran zmqraft when the snapshot was taken. If not, some may run zmq-raft.
    is_zmqraft: bool = False

    @classmethod
    def unknown(cls, now_seconds: int) -> SnapshotContext:
        """Return the context for a snapshot that came without one, as from zmq-raft.

        The snapshot may replace the entry of any id whose time is not after ``now_seconds`` (since the epoch).
        """
        return cls(requests_forgotten_until=now_seconds)


class SnapshotBase(ABC):
    """A complete, immutable snapshot. `zmqraft.storage.SnapshotFile` is the standard implementation."""

    @property
    @abstractmethod
    def index(self) -> int:
        """The index of the last entry in the snapshot; 0 for the empty snapshot."""

    @property
    @abstractmethod
    def term(self) -> int:
        """The term of that entry; 0 for the empty snapshot."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The size of the data in bytes."""

    @property
    def context(self) -> SnapshotContext:
        """The configuration and the request ids that belong to the snapshot. Raises StorageError."""
        return SnapshotContext()

    @property
    def requests_forgotten_until(self) -> int:
        """The time up to which request ids may be missing in the context, in seconds since the epoch."""
        return self.context.requests_forgotten_until

    def chunks(self, size: int = _CHUNK_SIZE) -> Iterator[bytes]:
        """Return all data in chunks of ``size`` bytes. The last one may be shorter. Raises StorageError."""
        for offset in range(0, self.size, size):
            yield self.read(offset, size)

    @abstractmethod
    def read(self, offset: int, size: int) -> bytes:
        """Return up to ``size`` bytes of the data from ``offset``; none at or after the end. Raises StorageError."""

    @abstractmethod
    def close(self) -> None:
        """Close the file. May be called twice."""


class SnapshotReceiver(ABC):
    """Receives a snapshot in chunks, in order. `LogBase.begin_receive` creates one.

    The snapshot does not exist until `finish` has returned. After a crash before that, its data is deleted.
    """

    @property
    @abstractmethod
    def index(self) -> int:
        """The index of the last entry in the snapshot."""

    @property
    @abstractmethod
    def term(self) -> int:
        """The term of that entry."""

    @property
    @abstractmethod
    def size(self) -> int:
        """The total size of the data in bytes."""

    @property
    @abstractmethod
    def offset(self) -> int:
        """The number of bytes received so far, which is the offset of the next chunk."""

    @abstractmethod
    def write(self, chunk: bytes | memoryview) -> None:
        """Add the next chunk, of any size. Parts are synced as they arrive, but a crash may lose all of them.

        Raises ValueError, without a change, if the chunk goes beyond the end. Raises StorageFailedError if writing
        fails: this receiver can no longer be used then, but the log can. Raises StorageError after `finish` or `abort`.
        """

    @abstractmethod
    def finish(self) -> SnapshotBase:
        """Make the complete snapshot durable, and return it for `LogBase.install`.

        Raises ValueError, without a change, if data is missing. Raises the same errors as `write`.
        """

    @abstractmethod
    def abort(self) -> None:
        """Give up and delete the data. Does nothing after `finish`, or the second time."""

    def check_fits(self, chunk: bytes | memoryview) -> None:
        """Raise ValueError if a chunk goes beyond the end."""
        size = memoryview(chunk).nbytes
        if self.offset + size > self.size:
            raise ValueError(f"{size} bytes at offset {self.offset} exceed the snapshot's size, {self.size}")

    def check_complete(self) -> None:
        """Raise ValueError if data is missing."""
        if self.offset < self.size:
            raise ValueError(f"the snapshot is incomplete: {self.offset} of {self.size} bytes have arrived")
