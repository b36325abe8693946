"""The directory of a peer's files: its lock, and the room on its disk."""

from __future__ import annotations

import contextlib
import errno
import weakref
from pathlib import PurePath
from typing import Final

from zmqraft.errors import ConfigurationError
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem, call_after_fork

#: How many bytes updates must leave free. That is enough for the next index file, which is allocated ahead (up to 16
#: MiB), for what is written until the disk is checked again, for state files, and for the entries that a follower must
#: still store if its leader has more room. On a small disk, one part in `_RESERVE_PART` of it must stay free instead.
_RESERVE_MAX: Final = 64 << 20
_RESERVE_PART: Final = 8


def ensure_directory(fs: FileSystem, path: str) -> None:
    """Make a directory and its missing parents, and sync each one in its parent. Raises OSError."""
    kind = fs.kind(path)
    if kind == "directory":
        return
    if kind is not None:
        raise NotADirectoryError(errno.ENOTDIR, "is a file where a directory is expected", path)
    parent = str(PurePath(path).parent)
    ensure_directory(fs, parent)
    try:
        fs.mkdir(path)
    except FileExistsError:
        # Another peer that keeps its data there was faster.
        if fs.kind(path) != "directory":
            raise
    fs.sync_directory(parent)


def lock_directory(path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> contextlib.ExitStack:
    """Lock a data directory, so that no other process writes the files of this peer. If it does not exist, make it.

    Take the lock before you open any file in the directory. It is released when the process ends, or when the returned
    context manager is left or closed. Raises ConfigurationError if another process holds the lock, or if the directory
    cannot be made or opened.
    """
    path = str(PurePath(path))
    lock = contextlib.ExitStack()
    try:
        ensure_directory(fs, path)
        lock.callback(fs.close, fs.lock(path))
    except BlockingIOError as error:
        raise ConfigurationError(
            f"the data directory {path} is in use by another process; stop that one, or set another data.path"
        ) from error
    except OSError as error:
        raise ConfigurationError(f"cannot use the data directory {path}: {describe(error)}") from error
    _locks.add(lock)
    return lock


_locks: weakref.WeakSet[contextlib.ExitStack] = weakref.WeakSet()


def _release_all() -> None:
    """Close the locks in a forked process. Otherwise, it would hold them even after this process has ended."""
    for lock in list(_locks):
        lock.close()


call_after_fork(_release_all)


class DiskSpace:
    """The room on the disk that holds ``path``."""

    def __init__(self, fs: FileSystem, path: str) -> None:
        self._fs = fs
        self._path = path
        self._is_short = False

    def shortage(self) -> str | None:
        """Return why no updates should be written now, or None while there is room. Raises OSError.

        After a shortage, a quarter more must be free, so that the answer does not alternate.
        """
        free, size = self._fs.free_space(self._path)
        wanted = min(_RESERVE_MAX, size // _RESERVE_PART)
        if self._is_short:
            wanted += wanted // 4
        self._is_short = free < wanted
        if not self._is_short:
            return None
        return f"{free >> 10:,} KiB are free at {self._path}, and {wanted >> 10:,} KiB are needed to take updates"
