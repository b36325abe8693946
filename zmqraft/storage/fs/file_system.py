"""The file system as the storage sees it. All file access goes through a `FileSystem`.

No other module in `zmqraft.storage` may import os or open a file (a test checks that), so tests can replace the whole
disk with a simulated or faulty one.

Calls raise OSError as the operating system does. Reads and writes are complete: `pwrite` has written everything when it
returns, and `pread` returns less only at the end of the file. Python itself repeats interrupted calls (PEP 475).
Handles are integers, and paths are strings.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from zmqraft.protocol.connections import check_platform, with_descriptor

_FULL_SYNC: int | None = None
# Windows has neither. `check_platform` says so before they are used.
_DIRECTORY: Final[int] = getattr(os, "O_DIRECTORY", 0)
with contextlib.suppress(ImportError):
    import fcntl

    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)


class FileSystem(ABC):
    """What the storage needs from the machine: files, and the time and host name that it stores in them."""

    @abstractmethod
    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        """Open a file for reading, or with ``write`` for reading and writing.

        ``create`` makes a new file and raises FileExistsError if there is one. ``truncate`` makes a new file or empties
        the existing one.
        """

    @abstractmethod
    def close(self, handle: int) -> None:
        """Close a file, or release a lock."""

    @abstractmethod
    def pread(self, handle: int, size: int, offset: int) -> bytes:
        """Return ``size`` bytes from ``offset``, or fewer at the end of the file."""

    @abstractmethod
    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        """Write all of ``data`` at ``offset``."""

    @abstractmethod
    def fdatasync(self, handle: int) -> None:
        """Make the data of the file durable, and its size."""

    @abstractmethod
    def is_at(self, handle: int, path: str) -> bool:
        """Return whether ``path`` still leads to this open file, so it was not deleted, moved or replaced."""

    def is_deleted(self, handle: int, path: str) -> bool:
        """Return whether this open file was deleted from ``path``. Faster than `is_at`, but may miss a move."""
        return not self.is_at(handle, path)

    def check_at(self, handle: int, path: str) -> None:
        """Raise FileNotFoundError if ``path`` no longer leads to this open file. Whatever is written to such a file is
        lost when the process ends."""
        if not self.is_at(handle, path):
            raise FileNotFoundError(errno.ENOENT, "the file was deleted or replaced while it was in use", path)

    @abstractmethod
    def free_space(self, path: str) -> tuple[int, int]:
        """Return the free and the total number of bytes of the disk that holds ``path``."""

    @abstractmethod
    def sync_directory(self, path: str) -> None:
        """Make the names in a directory durable: files that were created, renamed, linked or unlinked there."""

    @abstractmethod
    def truncate(self, handle: int, size: int) -> None:
        """Cut or extend the file to ``size`` bytes."""

    @abstractmethod
    def allocate(self, handle: int, offset: int, size: int) -> None:
        """Reserve a range on the disk and extend the file if needed. New bytes are zero (posix_fallocate)."""

    @abstractmethod
    def size(self, handle: int) -> int:
        """Return the size of the file in bytes."""

    @abstractmethod
    def kind(self, path: str) -> str | None:
        """Return ``"file"``, ``"directory"``, ``"other"``, or None if nothing is there."""

    @abstractmethod
    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    @abstractmethod
    def mkdir(self, path: str) -> None:
        """Make one directory. Its parent must exist."""

    @abstractmethod
    def rename(self, source: str, target: str) -> None:
        """Rename a file or directory. A file at the target is replaced atomically."""

    @abstractmethod
    def link(self, source: str, target: str) -> None:
        """Give a file a second name."""

    @abstractmethod
    def unlink(self, path: str) -> None:
        """Remove a name of a file."""

    @abstractmethod
    def rmdir(self, path: str) -> None:
        """Remove an empty directory."""

    @abstractmethod
    def lock(self, path: str) -> int:
        """Lock a directory for this process until the handle is closed. Raises BlockingIOError if another process holds
        the lock."""

    def is_locked_by_another(self, path: str) -> bool:
        """Return whether another process is known to have locked the directory."""
        return False

    def lock_holder(self, path: str) -> int | None:
        """Return the id of the process that has locked the directory, or None if that is unknown. Takes no lock."""
        return None

    @abstractmethod
    def now_seconds(self) -> float:
        """Return the time since the epoch, for names of files and their META segments."""

    @abstractmethod
    def host_name(self) -> str:
        """Return the name of the machine, for the META segments of files."""


def call_after_fork(function: Callable[[], None]) -> None:
    """Call a function in each process that is forked from this one, before anything else runs there."""
    if hasattr(os, "register_at_fork"):  # Windows cannot fork.
        os.register_at_fork(after_in_child=function)


def _open(path: str, flags: int) -> int:
    """Open a file even if clients have taken every file descriptor."""
    check_platform()
    return with_descriptor(lambda: os.open(path, flags, 0o666))


class OsFileSystem(FileSystem):
    """The file system of the operating system."""

    def __init__(self) -> None:
        # The handles of the directories that this process has locked.
        self._locks: set[int] = set()

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        flags = os.O_RDWR if write else os.O_RDONLY
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        if truncate:
            flags |= os.O_CREAT | os.O_TRUNC
        return _open(path, flags)

    def close(self, handle: int) -> None:
        self._locks.discard(handle)
        os.close(handle)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        data = os.pread(handle, size, offset)
        if len(data) in (0, size):
            return data
        parts = [data]
        while data:
            offset += len(data)
            size -= len(data)
            data = os.pread(handle, size, offset)
            parts.append(data)
        return b"".join(parts)

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        written = os.pwrite(handle, data, offset)
        if written == len(data):
            return
        view = memoryview(data)
        while written < len(view):
            count = os.pwrite(handle, view[written:], offset + written)
            if count == 0:
                raise OSError(errno.EIO, "a write made no progress", f"handle {handle}")
            written += count

    def fdatasync(self, handle: int) -> None:
        if _FULL_SYNC is not None:  # macOS: fsync leaves the data in the cache of the drive
            fcntl.fcntl(handle, _FULL_SYNC)
        else:
            os.fdatasync(handle)

    def is_at(self, handle: int, path: str) -> bool:
        try:
            return os.path.samestat(os.stat(path), os.fstat(handle))
        except FileNotFoundError:
            return False

    def is_deleted(self, handle: int, path: str) -> bool:
        return os.fstat(handle).st_nlink == 0

    def free_space(self, path: str) -> tuple[int, int]:
        status = os.statvfs(path)
        return status.f_bavail * status.f_frsize, status.f_blocks * status.f_frsize

    def sync_directory(self, path: str) -> None:
        handle = _open(path, os.O_RDONLY | _DIRECTORY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)

    def truncate(self, handle: int, size: int) -> None:
        os.ftruncate(handle, size)

    def allocate(self, handle: int, offset: int, size: int) -> None:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(handle, offset, size)
        else:
            os.ftruncate(handle, max(offset + size, self.size(handle)))

    def size(self, handle: int) -> int:
        return os.fstat(handle).st_size

    def kind(self, path: str) -> str | None:
        try:
            mode = os.stat(path).st_mode
        except FileNotFoundError:
            return None
        if stat.S_ISREG(mode):
            return "file"
        return "directory" if stat.S_ISDIR(mode) else "other"

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def mkdir(self, path: str) -> None:
        os.mkdir(path, 0o700)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def link(self, source: str, target: str) -> None:
        os.link(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def rmdir(self, path: str) -> None:
        os.rmdir(path)

    def lock(self, path: str) -> int:
        handle = _open(path, os.O_RDONLY | _DIRECTORY)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, handle)
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            stack.pop_all()
        self._locks.add(handle)
        return handle

    def is_locked_by_another(self, path: str) -> bool:
        try:
            if any(os.path.samestat(os.stat(path), os.fstat(handle)) for handle in [*self._locks]):
                return False
            self.close(self.lock(path))
        except BlockingIOError:
            return True
        except OSError:
            pass  # There is no such directory, or nobody can lock it.
        return False

    def lock_holder(self, path: str) -> int | None:
        # Trying to take the lock would disturb a peer that starts at this moment.
        status = os.stat(path)
        place = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
        try:
            with open("/proc/locks", encoding="ascii") as locks:
                lines = [line.split() for line in locks]
        except OSError:  # not on Linux
            return None
        # "1: FLOCK ADVISORY WRITE 4711 08:01:131074 0 EOF"; a line with "->" is a process that waits for the lock.
        found = [words for words in lines if words[1:2] == ["FLOCK"] and words[5:6] == [place]]
        return int(found[0][4]) if found else None

    def now_seconds(self) -> float:
        return time.time()

    def host_name(self) -> str:
        return socket.gethostname()


#: The file system of this machine, used by default.
OS_FILE_SYSTEM: Final = OsFileSystem()
