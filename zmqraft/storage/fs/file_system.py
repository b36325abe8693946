"""The file system interface through which all storage I/O goes.

No other module in `zmqraft.storage` may import os or open a file (enforced by a test), so tests can substitute a
simulated or faulty disk.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import time
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterator
from pathlib import Path, PurePath
from typing import Final

from zmqraft._process import is_sibling
from zmqraft._user_files import data_path
from zmqraft.errors import RESYNC_REMEDY, ConfigurationError
from zmqraft.protocol.connections import check_platform, with_descriptor

#: The fcntl command that flushes the drive's cache on macOS, or None on other systems.
_FULL_SYNC: int | None = None
# Windows lacks O_DIRECTORY and fcntl, but on Windows `check_platform` raises before either is used.
_DIRECTORY: Final[int] = getattr(os, "O_DIRECTORY", 0)
with contextlib.suppress(ImportError):
    import fcntl

    _FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)


def _sync_fully(handle: int) -> None:
    """Call fsync, or on macOS, where that does not flush the drive's cache, F_FULLFSYNC."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(handle, _FULL_SYNC)
        except OSError as error:
            # Network file systems lack it. After any other error, fsync could report success for data that is lost.
            if error.errno != errno.ENOTSUP:
                raise
        else:
            return
    os.fsync(handle)


class FileSystem(ABC):
    """The operating system services that storage needs: files, the wall clock and the host name.

    Handles are integers and paths are strings. Methods raise `OSError` like the corresponding system calls. Reads and
    writes are never short: `pwrite` writes everything, and `pread` returns less only at the end of the file.
    """

    def absolute(self, path: str | PurePath) -> str:
        """Return a path that names the same file even after the working directory has changed."""
        return str(PurePath(path))

    def resolve(self, path: str | PurePath) -> str:
        """Return the `absolute` path, or its target if it is a symbolic link.

        Use it for every path that is replaced by a rename, and derive the names of temporary files from the result. A
        rename would replace the link itself, and cannot move a file to the target's disk.

        Raises:
            ConfigurationError: This process is root, and must not trust the link.
        """
        return self.absolute(path)

    @abstractmethod
    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        """Open a file.

        Args:
            path: The file to open.
            write: Open for reading and writing instead of read-only.
            create: Create the file, which must not exist.
            truncate: Create the file, or empty it if it exists.

        Returns:
            A handle to pass to the other methods.

        Raises:
            FileExistsError: ``create`` is set and the file exists.
        """

    @contextlib.contextmanager
    def open_scoped(self, path: str, *, write: bool = False, truncate: bool = False) -> Iterator[int]:
        """Open a file for the duration of a ``with`` block. Takes the same arguments as `open`, except ``create``."""
        handle = self.open(path, write=write, truncate=truncate)
        try:
            yield handle
        finally:
            self.close(handle)

    @abstractmethod
    def close(self, handle: int) -> None:
        """Close the file or release the lock that ``handle`` refers to."""

    @abstractmethod
    def pread(self, handle: int, size: int, offset: int) -> bytes:
        """Read ``size`` bytes at ``offset`` from the file ``handle``, or fewer at the end of the file."""

    def drop_cache(self, handle: int) -> None:
        """Make the next reads of the file ``handle`` come from the disk, if the platform allows it."""
        return

    @abstractmethod
    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        """Write all of ``data`` to the file ``handle`` at ``offset``."""

    def begin_writeback(self, handle: int, offset: int, size: int) -> None:
        """Let the disk begin to store ``size`` bytes at ``offset`` of the file ``handle``, to shorten the next sync.

        This is only a hint, which makes nothing durable.
        """
        return

    @abstractmethod
    def fdatasync(self, handle: int) -> None:
        """Flush the data and size of the file ``handle`` to disk."""

    @abstractmethod
    def is_at(self, handle: int, path: str) -> bool:
        """Return whether ``path`` still refers to the file ``handle``. False if it was deleted, moved or replaced."""

    def is_deleted(self, handle: int, path: str) -> bool:
        """Return whether the file ``handle`` was deleted from ``path``. Faster than `is_at`, but may miss a move."""
        return not self.is_at(handle, path)

    def check_at(self, handle: int, path: str) -> None:
        """Check that ``path`` still refers to the file ``handle``. Writes to a deleted file are lost on exit.

        Raises:
            FileNotFoundError: The file was deleted, moved or replaced.
        """
        if not self.is_at(handle, path):
            raise FileNotFoundError(errno.ENOENT, "the file was deleted or replaced while it was in use", path)

    @abstractmethod
    def free_space(self, path: str) -> tuple[int, int]:
        """Return ``(free, total)`` in bytes for the disk that holds ``path``. The total is 0 if it is unknown."""

    def disk_id(self, path: str) -> Hashable:
        """Return a value that is equal for paths that share their free space."""
        return None

    def free_inodes(self, path: str) -> int | None:
        """Return how many more files fit on the disk that holds ``path``, or None if there is no limit."""
        return None

    @abstractmethod
    def sync_directory(self, path: str) -> None:
        """Flush the directory ``path``, making creations, renames, links and unlinks in it durable."""

    @abstractmethod
    def truncate(self, handle: int, size: int) -> None:
        """Truncate or extend the file ``handle`` to ``size`` bytes."""

    @abstractmethod
    def allocate(self, handle: int, offset: int, size: int) -> None:
        """Preallocate a byte range like ``posix_fallocate``, extending the file with zeros if necessary.

        Args:
            handle: The open file.
            offset: Start of the range, in bytes.
            size: Length of the range, in bytes.
        """

    @abstractmethod
    def size(self, handle: int) -> int:
        """Return the size of the file ``handle`` in bytes."""

    @abstractmethod
    def kind(self, path: str) -> str | None:
        """Return ``"file"``, ``"directory"``, ``"other"``, or None if ``path`` does not exist."""

    @abstractmethod
    def listdir(self, path: str) -> list[str]:
        """Return the names in the directory ``path``, sorted."""

    @abstractmethod
    def mkdir(self, path: str) -> None:
        """Create the directory ``path``. Its parent must exist."""

    @abstractmethod
    def rename(self, source: str, target: str) -> None:
        """Rename the file or directory ``source``. A file at ``target`` is replaced atomically."""

    @abstractmethod
    def link(self, source: str, target: str) -> None:
        """Create a hard link ``target`` to the file ``source``."""

    @abstractmethod
    def unlink(self, path: str) -> None:
        """Remove the directory entry of the file ``path``."""

    @abstractmethod
    def rmdir(self, path: str) -> None:
        """Remove the empty directory ``path``."""

    @abstractmethod
    def lock(self, path: str) -> int:
        """Acquire an exclusive lock on the directory ``path``.

        Returns:
            A handle that holds the lock until it is closed.

        Raises:
            BlockingIOError: Another process holds the lock.
        """

    def is_locked_by_another(self, path: str) -> bool:
        """Return whether another process is known to have locked the directory ``path``."""
        return False

    @abstractmethod
    def now_seconds(self) -> float:
        """Return seconds since the epoch, for rotated file names, META segments and the duration of syncs."""

    @abstractmethod
    def host_name(self) -> str:
        """Return the host name, for META segments."""


def _open(path: str, flags: int) -> int:
    """Open a file even if client connections have exhausted the file descriptors."""
    check_platform()
    return with_descriptor(lambda: open_guarded(path, flags))


def open_guarded(path: str, flags: int) -> int:
    """Return a descriptor as `os.open` does, but keep root from writing through a link in another user's directory.

    An operator may run a command with sudo. If that command followed symbolic links, the owner of the directory could
    make it overwrite any file.
    """
    is_write = flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
    if is_write and _is_root() and Path(path).parent.stat().st_uid != 0:
        flags |= os.O_NOFOLLOW
    return os.open(path, flags, 0o600)


def _pread(handle: int, size: int, offset: int) -> bytes:
    """Read as `os.pread` does, and add the remedy to the error of a bad sector."""
    try:
        return os.pread(handle, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        # This is not treated as corruption: it may be transient, and a repair would write to a failing disk.
        raise OSError(errno.EIO, f"{error.strerror}; check or replace the disk. Then, {RESYNC_REMEDY}") from error


def _release_pages(handle: int, offset: int, size: int) -> None:
    """Drop the clean pages of a range from the cache. Linux keeps the dirty ones, and begins to write them.

    A ``size`` of 0 means the rest of the file.
    """
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(handle, offset, size, os.POSIX_FADV_DONTNEED)


def _is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def inherit_owner(path: str) -> None:
    """If this process is root, give a new file or directory to the owner of its parent directory, if possible.

    The service must be able to open the files that an operator's command creates under sudo.
    """
    if not _is_root():
        return
    parent_path, name = os.path.split(os.path.abspath(path))
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        parent = _open(parent_path, os.O_RDONLY | _DIRECTORY)
        stack.callback(os.close, parent)
        owner = os.fstat(parent)
        # Anyone may use a world-writable directory, so its owner says nothing about the service.
        if owner.st_uid == 0 or owner.st_mode & stat.S_IWOTH:
            return
        # The directory's owner could replace the new file with a link to someone else's file, in order to get that
        # file. O_NOFOLLOW rules out a symbolic link, and the link count rules out a hard link.
        handle = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        stack.callback(os.close, handle)
        status = os.fstat(handle)
        if status.st_nlink == 1 or stat.S_ISDIR(status.st_mode):
            os.fchown(handle, owner.st_uid, owner.st_gid)


class OsFileSystem(FileSystem):
    """The `FileSystem` of the operating system."""

    def __init__(self) -> None:
        # The handles of the directories that this process has locked.
        self._locks: set[int] = set()

    def absolute(self, path: str | PurePath) -> str:
        return str(data_path(path))

    def resolve(self, path: str | PurePath) -> str:
        path = self.absolute(path)
        if not os.path.islink(path):
            return path
        target = os.path.realpath(path)
        try:
            target_owner = Path(target).parent.stat().st_uid
        except OSError:
            # The target's disk may be missing. Opening the link fails, whereas the target would be created.
            return path
        owner = Path(path).parent.stat().st_uid
        # As in `open_guarded`: the owner of the link's directory could make root overwrite any file.
        if _is_root() and owner not in (0, target_owner):
            raise ConfigurationError(
                f"root does not follow the link {path} out of the directories of user {owner}; run this as that user, "
                f"or give {Path(target).parent} to that user"
            )
        return target

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        flags = os.O_RDWR if write else os.O_RDONLY
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        if truncate:
            flags |= os.O_CREAT | os.O_TRUNC
        handle = _open(path, flags)
        if flags & os.O_CREAT:
            inherit_owner(path)
        return handle

    def close(self, handle: int) -> None:
        self._locks.discard(handle)
        os.close(handle)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        data = _pread(handle, size, offset)
        if len(data) in (0, size):
            return data
        # The read was short. Continue until all bytes are read, or the file ends.
        parts = [data]
        while data:
            offset += len(data)
            size -= len(data)
            data = _pread(handle, size, offset)
            parts.append(data)
        return b"".join(parts)

    def drop_cache(self, handle: int) -> None:
        _release_pages(handle, 0, 0)

    def begin_writeback(self, handle: int, offset: int, size: int) -> None:
        _release_pages(handle, offset, size)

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
        if _FULL_SYNC is not None:
            _sync_fully(handle)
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

    def disk_id(self, path: str) -> Hashable:
        # A directory with a project quota reports that quota as the size of its disk.
        return Path(path).stat().st_dev, os.statvfs(path).f_blocks

    def free_inodes(self, path: str) -> int | None:
        status = os.statvfs(path)
        # File systems without a limit, such as Btrfs, report a total of 0.
        return status.f_favail if status.f_files else None

    def sync_directory(self, path: str) -> None:
        handle = _open(path, os.O_RDONLY | _DIRECTORY)
        try:
            _sync_fully(handle)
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
        inherit_owner(path)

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
            for own_handle in list(self._locks):
                if os.path.samestat(os.stat(path), os.fstat(own_handle)):
                    return False
            # Test the lock by acquiring it briefly.
            handle = self.lock(path)
            self.close(handle)
        except BlockingIOError:
            return True
        except OSError:
            pass  # The directory does not exist or does not support locks.
        return False

    def lock_holder(self, path: str) -> int | None:
        """Return the PID of the process that has locked the directory ``path``, or None if unknown. Does not lock."""
        check_platform()
        # Read /proc/locks, because acquiring the lock even briefly could prevent a peer from starting.
        status = os.stat(path)
        device = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}"
        return _lock_holders(status.st_ino).get(device)

    def is_locked_by_sibling(self, path: str) -> bool:
        """Return whether a process with the same parent as this one is known to have locked the directory ``path``."""
        try:
            # Ignore the device, because Btrfs reports different ones in `stat` and in /proc/locks.
            holders = _lock_holders(os.stat(path).st_ino).values()
        except OSError:
            return False
        return any(map(is_sibling, holders))

    def now_seconds(self) -> float:
        return time.time()

    def host_name(self) -> str:
        return socket.gethostname()


def _lock_holders(inode: int) -> dict[str, int]:
    """Return the PIDs that have locked a file with this inode number, by device. Only Linux reports them."""
    try:
        with open("/proc/locks", encoding="ascii") as locks:
            lines = [line.split() for line in locks]
    except OSError:
        return {}
    holders = {}
    # A line looks like "1: FLOCK ADVISORY WRITE 4711 08:01:131074 0 EOF", where 4711 is the PID. The line of a
    # waiting process has "->" before "FLOCK", so it does not match.
    for fields in lines:
        match fields:
            case [_, "FLOCK", _, _, pid, file, *_] if file.endswith(f":{inode}"):
                holders[file.removesuffix(f":{inode}")] = int(pid)
    return holders


#: The default file system.
OS_FILE_SYSTEM: Final = OsFileSystem()
