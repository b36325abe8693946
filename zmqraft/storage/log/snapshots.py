"""The snapshots of a log on disk: the current one, and those that are about to replace it.

They are next to each other in one directory::

    snap                the current snapshot; once made, it is never missing
    snap.next           a complete snapshot that this peer took; it waits until it may replace the current one
    snap.received       a complete snapshot from a leader; it replaces the current one at once
    snap-DATE           replaced snapshots that are kept
    *.tmp               being written

`LogSnapshots.place` never goes back to a lower index. So a snapshot that was written in the background cannot replace a
newer one that was installed meanwhile.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Final

from zmqraft.api.snapshot import SnapshotBase, SnapshotContext
from zmqraft.errors import CorruptionError
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.file_system import FileSystem
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file
from zmqraft.storage.log.indexed_log import ReceiverBase
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile, SnapshotWriter

_log = logging.getLogger(__name__)

NEXT_SUFFIX: Final = ".next"
_RECEIVED_SUFFIX: Final = ".received"
#: How many bytes of a received snapshot are synced at once. The same thread syncs the log, so nobody waits for this.
_RECEIVED_SYNC_SIZE: Final = 1 << 20


class LogSnapshots:
    """The snapshot files. The one on disk may already be newer than the one that the log uses."""

    def __init__(self, fs: FileSystem, path: str | PurePath, kept_max: int) -> None:
        """``path`` is that of the current snapshot. ``kept_max`` replaced snapshots are kept."""
        self._fs = fs
        self._path = str(PurePath(path))
        self.kept_max = kept_max
        # The index of the current snapshot on disk, and a lock that is held while another one replaces it.
        self._placed_index = 0
        self._placing = threading.Lock()

    def open(self) -> SnapshotFile:
        """Open the current snapshot. If there is none, make an empty one, which zmq-raft expects, too.

        Removes what a crash has left of a snapshot that was being received. Raises CorruptionError, StorageError,
        OSError.
        """
        fs, path = self._fs, self._path
        received = path + _RECEIVED_SUFFIX
        for left in (received, received + TEMPORARY_SUFFIX, path + TEMPORARY_SUFFIX):
            if fs.kind(left) is not None:
                self._remove_useless(left, "it was not installed; the leader sends it again if it is needed")
        try:
            snapshot = SnapshotFile.open(path, fs=fs)
        except FileNotFoundError:
            ensure_directory(fs, str(PurePath(path).parent))
            snapshot = SnapshotFile.create(path, 0, 0, fs=fs)
        self._placed_index = snapshot.index
        return snapshot

    def begin(self, index: int, term: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        """Implement `LogBase.begin_snapshot`."""
        path = self._path + NEXT_SUFFIX
        return lambda chunks: SnapshotFile.create(path, index, term, chunks, fs=self._fs, context=context, kept_max=0)

    def receive(self, index: int, term: int, size: int, context: SnapshotContext) -> ReceiverBase:
        """Return a receiver for a leader's snapshot. Raises StorageFailedError."""
        path = self._path + _RECEIVED_SUFFIX
        return _Receiver(
            SnapshotWriter(path, index, term, fs=self._fs, context=context, kept_max=0, sync_size=_RECEIVED_SYNC_SIZE),
            size,
        )

    def place(self, snapshot: SnapshotBase) -> None:
        """Rename a snapshot over the current one, durably, unless that is newer. Raises OSError."""
        file = own_file(snapshot)
        with self._placing:
            if file.index > self._placed_index:
                replace_file(self._fs, file.path, self._path, kept_max=self.kept_max)
                self._placed_index = file.index
                file.path = self._path

    def find_waiting(self) -> SnapshotBase | None:
        """Implement `LogBase.find_snapshot`."""
        fs, path = self._fs, self._path + NEXT_SUFFIX
        if fs.kind(path + TEMPORARY_SUFFIX) is not None:
            self._remove_useless(path + TEMPORARY_SUFFIX, "it is incomplete")
        try:
            snapshot = SnapshotFile.open(path, fs=fs)
        except FileNotFoundError:
            return None
        except CorruptionError as error:
            self._remove_useless(path, str(error))
            return None
        if snapshot.index > self._placed_index:
            return snapshot
        snapshot.close()
        self._remove_useless(path, f"it is not newer than the log's snapshot (index {self._placed_index})")
        return None

    def _remove_useless(self, path: str, reason: str) -> None:
        """Remove a file that nothing depends on. Errors do not matter, since the next snapshot overwrites it."""
        _log.warning("removing the snapshot %s: %s", path, reason)
        with contextlib.suppress(OSError):
            self._fs.unlink(path)


def own_file(snapshot: SnapshotBase) -> SnapshotFile:
    """Return the snapshot as a `SnapshotFile`. Raises TypeError if it is of another class."""
    if not isinstance(snapshot, SnapshotFile):
        raise TypeError(f"the snapshot {snapshot!r} belongs to another log")
    return snapshot


class _Receiver(ReceiverBase):
    """Writes a received snapshot to a file."""

    def __init__(self, writer: SnapshotWriter, size: int) -> None:
        self.index, self.term, self.size = writer.index, writer.term, size
        self._writer = writer

    @property
    def offset(self) -> int:
        return self._writer.size

    def write(self, chunk: bytes | memoryview) -> None:
        self.check_fits(chunk)
        self._writer.write(chunk)

    def finish(self) -> SnapshotBase:
        self.check_complete()
        self.received = self._writer.finish()
        return self.received

    def abort(self) -> None:
        self._writer.abort()
