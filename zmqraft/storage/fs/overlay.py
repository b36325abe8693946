"""A copy-on-write file system for dry runs of opening a log.

The overlay never modifies the disk, and never disturbs a running peer: locking fails, and syncs do nothing.
"""

from __future__ import annotations

import errno
from pathlib import PurePath

from zmqraft.storage.fs.file_system import FileSystem


def _extend_with_zeros(content: bytearray, size: int) -> None:
    """Make ``content`` at least ``size`` bytes long."""
    if len(content) < size:
        content.extend(bytes(size - len(content)))


class OverlayFileSystem(FileSystem):
    """Reads through to another file system and keeps modifications in memory.

    Supports only what opening a log needs. Creating a file raises OSError (EROFS), and a renamed file disappears.
    """

    def __init__(self, base: FileSystem) -> None:
        self._base = base
        #: The path of each open handle.
        self._paths: dict[int, str] = {}
        #: The full content of each modified file.
        self._changed: dict[str, bytearray] = {}
        self._removed: set[str] = set()

    @property
    def changed_paths(self) -> list[str]:
        """The paths that would have been written, renamed or removed."""
        return sorted({*self._changed, *self._removed})

    def resolve(self, path: str | PurePath) -> str:
        return self._base.resolve(path)

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        if create or truncate:
            raise OSError(errno.EROFS, "the overlay file system is read-only", path)
        if path in self._removed:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        handle = self._base.open(path)
        self._paths[handle] = path
        return handle

    def close(self, handle: int) -> None:
        del self._paths[handle]
        self._base.close(handle)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        content = self._changed.get(self._paths[handle])
        if content is None:
            return self._base.pread(handle, size, offset)
        return bytes(content[offset : offset + size])

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        content = self._content(handle)
        _extend_with_zeros(content, offset)
        content[offset : offset + len(data)] = data

    def truncate(self, handle: int, size: int) -> None:
        content = self._content(handle)
        _extend_with_zeros(content, size)
        del content[size:]

    def _content(self, handle: int) -> bytearray:
        """Return the in-memory copy of a file, creating it on first write."""
        path = self._paths[handle]
        if path not in self._changed:
            size = self._base.size(handle)
            self._changed[path] = bytearray(self._base.pread(handle, size, 0))
        return self._changed[path]

    def size(self, handle: int) -> int:
        content = self._changed.get(self._paths[handle])
        return self._base.size(handle) if content is None else len(content)

    def kind(self, path: str) -> str | None:
        return None if path in self._removed else self._base.kind(path)

    def listdir(self, path: str) -> list[str]:
        return [name for name in self._base.listdir(path) if f"{path}/{name}" not in self._removed]

    def unlink(self, path: str) -> None:
        self._removed.add(path)

    def rmdir(self, path: str) -> None:
        self._removed.add(path)

    def rename(self, source: str, target: str) -> None:
        self._removed.add(source)

    def fdatasync(self, handle: int) -> None:
        pass

    def is_at(self, handle: int, path: str) -> bool:
        return path not in self._removed and self._base.is_at(handle, path)

    def free_space(self, path: str) -> tuple[int, int]:
        return self._base.free_space(path)

    def sync_directory(self, path: str) -> None:
        pass

    def allocate(self, handle: int, offset: int, size: int) -> None:
        raise OSError(errno.EROFS, "the overlay file system is read-only", self._paths[handle])

    def mkdir(self, path: str) -> None:
        raise OSError(errno.EROFS, "the overlay file system is read-only", path)

    def link(self, source: str, target: str) -> None:
        raise OSError(errno.EROFS, "the overlay file system is read-only", target)

    def lock(self, path: str) -> int:
        raise OSError(errno.EROFS, "the overlay file system is read-only", path)

    def now_seconds(self) -> float:
        return self._base.now_seconds()

    def host_name(self) -> str:
        return self._base.host_name()
