"""The snapshot files of an on-disk log: the current snapshot and its pending replacements.

These files share one directory::

    snap                the current snapshot; once created, it always exists
    snap.next           a complete local snapshot, pending until the log may be compacted
    snap.received       a complete snapshot from a leader, installed immediately
    snap-DATE.old       replaced snapshots
    *.tmp               being written

`LogSnapshots.activate` never moves to a lower index, so a snapshot written in the background cannot replace a newer
snapshot that was installed meanwhile.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
from zmqraft.errors import CorruptionError
from zmqraft.storage.fs.data_directory import ensure_directory, sync_if_permitted
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.file_system import FileSystem
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file, rotated_paths
from zmqraft.storage.snapshot.context import SnapshotFormatError
from zmqraft.storage.snapshot.snapshot_file import PacedSnapshotWriter, SnapshotFile, SnapshotWriter

logger = get_logger(__name__)

NEXT_SUFFIX: Final = ".next"
_RECEIVED_SUFFIX: Final = ".received"
#: The least bytes of a received snapshot between two syncs. This exceeds the default of `SnapshotWriter`,
#: which protects the log's syncs in another thread. A received snapshot is written by the thread that syncs the log.
_RECEIVED_SYNC_SIZE: Final = 1 << 20


class DamagedSnapshotError(CorruptionError):
    """The snapshot file of a log is damaged, and another member's snapshot can replace it."""

    #: The lowest index of a snapshot that leaves no gap before the stored entries.
    index_min = 0


class LogSnapshots:
    """Manages the snapshot files. The current file may already be newer than the snapshot that the log uses.

    Args:
        fs: The file system to use.
        path: The current snapshot.
        kept_max: Number of replaced snapshots to keep.
    """

    def __init__(self, fs: FileSystem, path: str | PurePath, kept_max: int) -> None:
        self._fs = fs
        self._path = fs.resolve(path)
        self.kept_max = kept_max
        # The index of the current snapshot on disk.
        self._current_index = 0
        # Held while the current snapshot is being replaced.
        self._activation_lock = threading.Lock()

    def open(self, find_log_start: Callable[[], int | None]) -> SnapshotFile:
        """Open the current snapshot, after discarding partially received snapshots.

        Args:
            find_log_start: Returns the index at which the stored entries start, or None if that is unknown.

        Returns:
            The snapshot. If the file is missing, an empty snapshot is created, as zmq-raft expects.

        Raises:
            DamagedSnapshotError: The snapshot is damaged, and can be replaced.
            SnapshotFormatError: It has another format.
            CorruptionError: It is damaged, and nothing shows how many entries it has covered.
        """
        fs = self._fs
        path = self._path
        directory = str(PurePath(path).parent)
        if fs.kind(directory) == "directory":
            # An earlier process may have been killed right after it renamed a new snapshot. If a power failure brought
            # back the old one, the entries that this process deletes would be missing.
            sync_if_permitted(fs, directory)
        received = path + _RECEIVED_SUFFIX
        for leftover in (received, received + TEMPORARY_SUFFIX, path + TEMPORARY_SUFFIX):
            if fs.kind(leftover) is not None:
                self._discard(leftover, "it was not installed; the leader resends it if necessary")
        try:
            snapshot = SnapshotFile.open(path, fs=fs)
        except FileNotFoundError:
            ensure_directory(fs, directory)
            snapshot = SnapshotFile.create(path, index=0, term=0, fs=fs)
        except SnapshotFormatError:
            raise
        except CorruptionError as error:
            log_start = find_log_start()
            if log_start is None:
                raise
            damage = DamagedSnapshotError(error.problem, remedy=error.remedy, path=path, offset=error.offset)
            damage.index_min = max(log_start - 1, 0)
            raise damage from error
        self._current_index = snapshot.index
        return snapshot

    def begin(self, index: int, term: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        """Implement `LogBase.begin_snapshot`."""
        path = self._path + NEXT_SUFFIX

        def write(chunks: Iterable[bytes]) -> SnapshotBase:
            return SnapshotFile.create(path, index, term, chunks, fs=self._fs, context=context, kept_max=0)

        return write

    def receive(self, index: int, term: int, size: int, context: SnapshotContext) -> SnapshotReceiver:
        """Return a receiver for a leader's snapshot."""
        path = self._path + _RECEIVED_SUFFIX
        writer = PacedSnapshotWriter(
            path, index, term, fs=self._fs, context=context, kept_max=0, sync_size=_RECEIVED_SYNC_SIZE
        )
        return _Receiver(writer, size)

    def activate(self, snapshot: SnapshotBase) -> None:
        """Durably make a snapshot the current snapshot, unless it is outdated."""
        file = as_snapshot_file(snapshot)
        with self._activation_lock:
            if file.index >= self._current_index:
                replace_file(self._fs, file.path, self._path, kept_max=self.kept_max)
                self._current_index = file.index
                file.path = self._path

    def surplus_paths(self) -> list[str]:
        """Return the replaced snapshots in excess of ``kept_max``. There are some after that limit was lowered."""
        return rotated_paths(self._fs, self._path, self.kept_max)

    def find_pending(self) -> SnapshotBase | None:
        """Implement `LogBase.find_snapshot`."""
        fs = self._fs
        path = self._path + NEXT_SUFFIX
        if fs.kind(path + TEMPORARY_SUFFIX) is not None:
            self._discard(path + TEMPORARY_SUFFIX, "it is incomplete")
        try:
            snapshot = SnapshotFile.open(path, fs=fs)
        except FileNotFoundError:
            return None
        except CorruptionError as error:
            self._discard(path, str(error))
            return None
        if snapshot.index > self._current_index:
            return snapshot
        snapshot.close()
        self._discard(path, f"it is not newer than the log's snapshot (index {self._current_index})")
        return None

    def discard_pending(self) -> None:
        """Implement `LogBase.discard_snapshot`."""
        path = self._path + NEXT_SUFFIX
        with wrap_os_errors(f"remove {path}"), contextlib.suppress(FileNotFoundError):
            self._fs.unlink(path)
            self._fs.sync_directory(str(PurePath(path).parent))

    def _discard(self, path: str, reason: str) -> None:
        """Remove an unused file. Errors are ignored, because the next snapshot overwrites it."""
        logger.warning("removing the snapshot %s: %s", path, reason)
        with contextlib.suppress(OSError):
            self._fs.unlink(path)


def as_snapshot_file(snapshot: SnapshotBase) -> SnapshotFile:
    """Return the snapshot as a `SnapshotFile`, or raise TypeError."""
    if not isinstance(snapshot, SnapshotFile):
        raise TypeError(f"the snapshot {snapshot!r} belongs to another log")
    return snapshot


class _Receiver(SnapshotReceiver):
    """Writes a received snapshot to a file."""

    def __init__(self, writer: SnapshotWriter, size: int) -> None:
        self.index = writer.index
        self.term = writer.term
        self.size = size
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
