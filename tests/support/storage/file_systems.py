"""A file system wrapper that records mutating calls and injects failures."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Any

from zmqraft.storage import FileSystem


class ProbeFileSystem(FileSystem):
    """Delegates to another file system.

    ``events`` has ``(call, path)`` for each mutating call, and ``(call, path, data, offset)`` for writes. Call number
    ``fail_at`` (from 0) raises ``error`` instead, as does every call named ``fail_call``.
    """

    def __init__(self, inner: FileSystem) -> None:
        self.inner = inner
        self.events: list[tuple[Any, ...]] = []
        self.fail_at: int | None = None
        self.fail_call: str | None = None
        self.error: Callable[[], BaseException] = lambda: OSError(errno.EIO, "Input/output error")
        self.failed = 0
        self.open_paths: dict[int, str] = {}
        self.open_max = 0
        #: The handle of the most recent write.
        self.written_handle = -1

    def calls(self) -> list[tuple[Any, ...]]:
        """Return the events without the data of writes."""
        return [event[:2] for event in self.events]

    def _record(self, call: str, path: str, *details: Any) -> None:
        number = len(self.events)
        self.events.append((call, path, *details))
        if number == self.fail_at or call == self.fail_call:
            self.failed += 1
            raise self.error()

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        if create or (truncate and self.inner.kind(path) is None):
            self._record("create", path)
        elif truncate:
            self._record("truncate", path)
        handle = self.inner.open(path, write=write, create=create, truncate=truncate)
        self.open_paths[handle] = path
        self.open_max = max(self.open_max, len(self.open_paths))
        return handle

    def close(self, handle: int) -> None:
        del self.open_paths[handle]
        self.inner.close(handle)

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        return self.inner.pread(handle, size, offset)

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        self.written_handle = handle
        self._record("pwrite", self.open_paths[handle], bytes(data), offset)
        self.inner.pwrite(handle, data, offset)

    def fdatasync(self, handle: int) -> None:
        self._record("fdatasync", self.open_paths[handle])
        self.inner.fdatasync(handle)

    def is_at(self, handle: int, path: str) -> bool:
        return self.inner.is_at(handle, path)

    def free_space(self, path: str) -> tuple[int, int]:
        return self.inner.free_space(path)

    def sync_directory(self, path: str) -> None:
        self._record("sync_directory", path)
        self.inner.sync_directory(path)

    def truncate(self, handle: int, size: int) -> None:
        self._record("truncate", self.open_paths[handle], size)
        self.inner.truncate(handle, size)

    def allocate(self, handle: int, offset: int, size: int) -> None:
        self._record("allocate", self.open_paths[handle], offset, size)
        self.inner.allocate(handle, offset, size)

    def size(self, handle: int) -> int:
        return self.inner.size(handle)

    def kind(self, path: str) -> str | None:
        return self.inner.kind(path)

    def listdir(self, path: str) -> list[str]:
        return self.inner.listdir(path)

    def mkdir(self, path: str) -> None:
        self._record("mkdir", path)
        self.inner.mkdir(path)

    def rename(self, source: str, target: str) -> None:
        self._record("rename", source, target)
        self.inner.rename(source, target)

    def link(self, source: str, target: str) -> None:
        self._record("link", source, target)
        self.inner.link(source, target)

    def unlink(self, path: str) -> None:
        self._record("unlink", path)
        self.inner.unlink(path)

    def rmdir(self, path: str) -> None:
        self._record("rmdir", path)
        self.inner.rmdir(path)

    def lock(self, path: str) -> int:
        handle = self.inner.lock(path)
        self.open_paths[handle] = path
        return handle

    def now_seconds(self) -> float:
        return self.inner.now_seconds()

    def host_name(self) -> str:
        return self.inner.host_name()
