"""A file system that reads real files, but keeps all changes in memory. Tools use it to try how a log would open.

No call may change the disk or disturb a peer that is running, so locking fails and syncs do nothing.
"""

from __future__ import annotations

import errno

from zmqraft.storage.fs.file_system import FileSystem


class OverlayFileSystem(FileSystem):
    """Shows the files of another file system, together with the changes that were made here.

    It supports only what opening a log needs. Making a file raises OSError (EROFS), and a renamed file disappears.
    """

    def __init__(self, real: FileSystem) -> None:
        self._real = real
        self._paths: dict[int, str] = {}
        #: The whole content of each changed file.
        self._changed: dict[str, bytearray] = {}
        self._gone: set[str] = set()

    @property
    def changed(self) -> list[str]:
        """The paths of everything that would have been written to, renamed or removed."""
        return sorted({*self._changed, *self._gone})

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        if create or truncate:
            raise OSError(errno.EROFS, "the files are only examined, not changed", path)
        if path in self._gone:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        handle = self._real.open(path)
        self._paths[handle] = path
        return handle

    def close(self, handle: int) -> None:
        del self._paths[handle]
        self._real.close(handle)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        content = self._changed.get(self._paths[handle])
        return self._real.pread(handle, size, offset) if content is None else bytes(content[offset : offset + size])

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        content = self._content(handle)
        content.extend(bytes(max(offset - len(content), 0)))
        content[offset : offset + len(data)] = data

    def truncate(self, handle: int, size: int) -> None:
        content = self._content(handle)
        content.extend(bytes(max(size - len(content), 0)))
        del content[size:]

    def _content(self, handle: int) -> bytearray:
        """Return the content of a file that is being changed."""
        path = self._paths[handle]
        if path not in self._changed:
            self._changed[path] = bytearray(self._real.pread(handle, self._real.size(handle), 0))
        return self._changed[path]

    def size(self, handle: int) -> int:
        content = self._changed.get(self._paths[handle])
        return self._real.size(handle) if content is None else len(content)

    def kind(self, path: str) -> str | None:
        return None if path in self._gone else self._real.kind(path)

    def listdir(self, path: str) -> list[str]:
        return [name for name in self._real.listdir(path) if f"{path}/{name}" not in self._gone]

    def unlink(self, path: str) -> None:
        self._gone.add(path)

    def rmdir(self, path: str) -> None:
        self._gone.add(path)

    def rename(self, source: str, target: str) -> None:
        self._gone.add(source)

    def fdatasync(self, handle: int) -> None:
        pass

    def is_at(self, handle: int, path: str) -> bool:
        return path not in self._gone and self._real.is_at(handle, path)

    def free_space(self, path: str) -> tuple[int, int]:
        return self._real.free_space(path)

    def sync_directory(self, path: str) -> None:
        pass

    def allocate(self, handle: int, offset: int, size: int) -> None:
        raise OSError(errno.EROFS, "the files are only examined, not changed", self._paths[handle])

    def mkdir(self, path: str) -> None:
        raise OSError(errno.EROFS, "the files are only examined, not changed", path)

    def link(self, source: str, target: str) -> None:
        raise OSError(errno.EROFS, "the files are only examined, not changed", target)

    def lock(self, path: str) -> int:
        raise OSError(errno.EROFS, "the files are only examined, not changed", path)

    def lock_holder(self, path: str) -> int | None:
        return self._real.lock_holder(path)

    def now_seconds(self) -> float:
        return self._real.now_seconds()

    def host_name(self) -> str:
        return self._real.host_name()
