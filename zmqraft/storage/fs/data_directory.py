"""The data directory: creation, locking and free space."""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import Hashable
from pathlib import PurePath
from typing import Final

from zmqraft._process import AFTER_FORK
from zmqraft.errors import ConfigurationError
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem

#: The reserve: the free bytes below which a leader rejects writes. The reserve has to hold the preallocated next index
#: file (up to 16 MiB), the writes that arrive before the next check, and the state files. On a follower, it also holds
#: the entries of a leader that has more free space, which the follower must still store.
_RESERVE_MAX: Final = 64 << 20
#: On a small disk, the reserve is the disk size divided by this number.
_RESERVE_DIVISOR: Final = 8
#: The reserve of free inodes, for index files, snapshots and state files.
_RESERVE_INODES: Final = 64
#: Deletes and snapshots may use the reserves, because they lead to free space. They must leave this fraction of each.
_FLOOR: Final = 0.25
#: The fraction of the space above the reserve that counts as room. The rest is for the writes before the next check.
_ROOM_ABOVE_RESERVE: Final = 0.75
#: The fraction of the reserve that counts as room. Without it, writes would stop just short of the reserve, and never
#: cause the shortage that makes a peer compact its log or hand over leadership.
_ROOM_IN_RESERVE: Final = 0.25
#: The free bytes that are assumed on a disk that reports no size. Not infinity: as a spare size, that means that none
#: of the peer's disks is short.
_UNKNOWN_FREE_SIZE: Final = 1 << 60


def sync_if_permitted(fs: FileSystem, directory: str) -> None:
    """Sync a directory, unless this process may not open it, or its file system is read-only or cannot sync it.

    This is for entries that an earlier process may have left unsynced. A peer creates none in such a directory.

    Raises:
        OSError: The sync failed for another reason.
    """
    try:
        fs.sync_directory(directory)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EINVAL, errno.EROFS):
            raise


def ensure_directory(fs: FileSystem, path: str) -> None:
    """Create a directory and its missing parents, durably."""
    parent = str(PurePath(path).parent)
    kind = fs.kind(path)
    if kind == "directory":
        # Its creator may have been killed before the sync. The levels above were durable before it was created.
        if parent != path:
            sync_if_permitted(fs, parent)
        return
    if kind is not None:
        raise NotADirectoryError(errno.ENOTDIR, "is a file where a directory is expected", path)
    ensure_directory(fs, parent)
    try:
        fs.mkdir(path)
    except FileExistsError:
        # Another peer with the same parent directory won the race.
        if fs.kind(path) != "directory":
            raise
    fs.sync_directory(parent)


def lock_directory(path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> contextlib.ExitStack:
    """Lock a data directory against other processes, creating it if necessary.

    Acquire the lock before opening any file in the directory.

    Args:
        path: The data directory.
        fs: The file system to use.

    Returns:
        A context manager. The lock is released when it exits or is closed, or when the process ends.

    Raises:
        ConfigurationError: Another process or peer holds the lock, or the directory cannot be created or opened.
    """
    path = str(PurePath(path))
    cleanup = contextlib.ExitStack()
    try:
        ensure_directory(fs, path)
        handle = fs.lock(path)
        cleanup.callback(fs.close, handle)
        # The previous holder may have been killed after it created or deleted a marker file.
        sync_if_permitted(fs, path)
    except BlockingIOError as error:
        raise ConfigurationError(
            f"the data directory {path} is in use by another process, or by a peer in this process (as after rerunning "
            "a notebook cell); stop that process, or close() that peer"
        ) from error
    except OSError as error:
        cleanup.close()
        raise ConfigurationError(f"cannot use the data directory {path}: {describe(error)}") from error
    # A forked child would otherwise hold the lock after its parent exits.
    AFTER_FORK.add(cleanup, contextlib.ExitStack.close)
    return cleanup


def _reserve(disk_size: int) -> int:
    return min(_RESERVE_MAX, disk_size // _RESERVE_DIVISOR)


class DiskSpace:
    """Monitors the free space of a disk. A disk that reports no size never lacks bytes.

    Args:
        fs: The file system to query.
        path: Any path on the disk.
    """

    def __init__(self, fs: FileSystem, path: str) -> None:
        self._fs = fs
        self.path = path
        self._is_low = False
        #: The bytes of new entries that the disk could take at the last call of `shortage`. 0 during a shortage.
        self.room = math.inf

    def shortage(self, snapshot_size: int = 0, update_size: int = 0) -> str | None:
        """Check whether there are enough free bytes and inodes to accept writes.

        A shortage ends only when 25% more than the reserve is free, to prevent flapping.

        Args:
            snapshot_size: The bytes that must stay free for the next snapshot, in addition to the reserve.
            update_size: The bytes of the largest update. A disk without room for it is short, because a refused update
                uses no space, and so would never cause a compaction or a handover.

        Returns:
            A description of the shortage, or None if there is enough space.

        Raises:
            OSError: The disk cannot be queried.
        """
        free, size, inodes = self._measure()
        reserve = _reserve(size)
        # On a small disk, the limit may be far above what anyone writes.
        update_size = min(update_size, size // _RESERVE_DIVISOR)
        update_margin = max(update_size - _ROOM_IN_RESERVE * reserve, 0) / _ROOM_ABOVE_RESERVE
        factor = 1.25 if self._is_low else 1
        required = int(reserve * factor) + math.ceil(update_margin) + snapshot_size
        required_inodes = int(_RESERVE_INODES * factor)
        self._is_low = free < required or inodes < required_inodes
        if not self._is_low:
            room = _ROOM_ABOVE_RESERVE * (free - reserve - snapshot_size) + _ROOM_IN_RESERVE * reserve
            self.room = room if size else math.inf
            return None
        self.room = 0
        if inodes < required_inodes:
            return f"{inodes} inodes are free at {self.path}, and {required_inodes} are needed; delete unrelated files"
        text = f"{free >> 10:,} KiB are free at {self.path}, and {required >> 10:,} KiB are needed to accept writes"
        if snapshot_size:
            text += f", including {snapshot_size >> 10:,} KiB for a snapshot"
        return text

    def spare_size(self) -> int:
        """Return the bytes that may be written in order to free space, even during a shortage.

        Raises:
            OSError: The disk cannot be queried.
        """
        free, size, inodes = self._measure()
        if inodes < _RESERVE_INODES * _FLOOR:
            return 0
        return max(free - int(_reserve(size) * _FLOOR), 0)

    def _measure(self) -> tuple[int, int, float]:
        """Return the free bytes, the size in bytes, and the free inodes."""
        free, size = self._fs.free_space(self.path)
        if size == 0:
            free = _UNKNOWN_FREE_SIZE
        inodes = self._fs.free_inodes(self.path)
        return free, size, math.inf if inodes is None else inodes


class Disks:
    """The disks that a peer writes to. Each is monitored once, however many of the peer's directories it holds.

    Every method raises OSError if a disk cannot be queried.
    """

    def __init__(self, fs: FileSystem, log_path: str, snapshot_path: str | PurePath) -> None:
        self.fs = fs
        #: The bytes of the largest update that the peer accepts.
        self.update_size = 0
        self._spaces: dict[Hashable, DiskSpace] = {}
        self.of_log = self.watch(log_path)
        self.of_snapshot = self.watch(directory_of(fs, snapshot_path))

    def watch(self, directory: str) -> DiskSpace:
        """Monitor the disk of a directory, and return it."""
        return self._spaces.setdefault(self.fs.disk_id(directory), DiskSpace(self.fs, directory))

    def shortage(self, snapshot_size: int) -> str | None:
        """Describe each disk that is short, or return None. See `DiskSpace.shortage`."""
        shortages = [
            disk.shortage(snapshot_size if disk is self.of_snapshot else 0, self.update_size)
            for disk in self._spaces.values()
        ]
        return "; ".join(filter(None, shortages)) or None

    @property
    def room(self) -> float:
        """The least `DiskSpace.room`. Every disk counts, because a state machine may store each entry again."""
        return min(disk.room for disk in self._spaces.values())

    def status(self) -> dict[str, object]:
        """Return the fields of a peer's status that describe the fullest disk, and the disk of the log.

        A disk that reports no size is left out, so each field may be None.
        """
        reported = {disk.path: self.fs.free_space(disk.path) for disk in self._spaces.values()}
        sizes = {path: (free, size) for path, (free, size) in reported.items() if size}
        free, path = min(((free, path) for path, (free, _) in sizes.items()), default=(None, None))
        log_free, log_size = sizes.get(self.of_log.path, (None, None))
        return {"diskFree": free, "diskPath": path, "logDiskFree": log_free, "logDiskSize": log_size}


def directory_of(fs: FileSystem, path: str | PurePath) -> str:
    """Return the directory that holds a file, or the target of a link."""
    return str(PurePath(fs.resolve(path)).parent)
