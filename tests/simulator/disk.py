"""An in-memory file system with injectable power cuts, latency, I/O errors and ENOSPC.

A power cut keeps or loses each unsynced change independently: every dirty sector, file size and directory entry. Sector
writes are atomic, and synced data is never lost. Killing a process loses nothing, because its data is in the page
cache.
"""

from __future__ import annotations

import errno
import functools
import hashlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import PurePosixPath
from random import Random
from typing import NamedTuple

from zmqraft.storage.fs.file_system import FileSystem

#: The unit of atomic writes, in bytes.
SECTOR_SIZE = 512
_ZEROS = bytes(SECTOR_SIZE)
#: The total size of the disk, in bytes.
DISK_SIZE = 1 << 30


class PowerCut(BaseException):
    """Power failed during a call. The code under test must not catch this."""


class ProcessKilled(PowerCut):
    """Only the process was killed during a call, so the page cache survives."""


class Unsynced(NamedTuple):
    """A change that a power cut keeps or loses atomically: a sector, a file size or a directory entry."""

    node: _File | _Directory
    #: The number of the sector or directory change, or -1 for the file size.
    number: int


class _File:
    """A file's cached content, and the durable content of each sector that differs from it."""

    __slots__ = ("data", "dirty", "durable_size", "lost")

    def __init__(self) -> None:
        self.data = bytearray()
        self.durable_size = 0
        #: The sectors written since the last sync, with their durable content.
        self.dirty: dict[int, bytes] = {}
        #: Sectors dropped by a failed sync. They remain in the page cache, but never reach the disk.
        self.lost: dict[int, bytes] = {}

    @property
    def is_durable(self) -> bool:
        return not self.dirty and not self.lost and self.durable_size == len(self.data)

    def range_is_durable(self, start: int, stop: int) -> bool:
        """Return whether a byte range is durable. Its sectors may be dirty because of other bytes."""
        for sector in range(start // SECTOR_SIZE, -(-stop // SECTOR_SIZE)):
            durable = self.dirty.get(sector, self.lost.get(sector))
            if durable is not None:
                base = sector * SECTOR_SIZE
                low, high = max(start, base), min(stop, base + SECTOR_SIZE)
                if self.data[low:high] != durable[low - base : high - base]:
                    return False
        return True

    def _sector(self, number: int) -> bytes:
        return bytes(self.data[number * SECTOR_SIZE : (number + 1) * SECTOR_SIZE]).ljust(SECTOR_SIZE, b"\0")

    def _touch(self, start: int, stop: int) -> None:
        for sector in range(start // SECTOR_SIZE, -(-stop // SECTOR_SIZE)):
            if sector in self.lost:
                self.dirty[sector] = self.lost.pop(sector)
            elif sector not in self.dirty:
                self.dirty[sector] = self._sector(sector) if sector * SECTOR_SIZE < self.durable_size else _ZEROS

    def write(self, piece: bytes | memoryview, offset: int) -> None:
        stop = offset + len(piece)
        if len(self.data) < offset:
            self.resize(offset)
        self._touch(offset, stop)
        self.data[offset:stop] = piece

    def resize(self, size: int) -> None:
        if size < len(self.data):
            self._touch(size, len(self.data))
            del self.data[size:]
        else:
            self.data.extend(bytes(size - len(self.data)))

    def sync(self) -> None:
        self.dirty.clear()
        self.durable_size = len(self.data)

    def fail_sync(self) -> None:
        """Drop the dirty pages, as the kernel does after a failed sync. Later syncs succeed without them."""
        self.lost.update(self.dirty)
        self.dirty.clear()

    def unsynced(self) -> Iterator[int]:
        if self.durable_size != len(self.data):
            yield -1
        for sector, durable in self.dirty.items():
            if sector * SECTOR_SIZE < len(self.data) and self._sector(sector) != durable:
                yield sector

    def after_power_cut(self, kept: Collection[Unsynced], copies: dict[_Node, _Node]) -> _File:
        size = len(self.data) if Unsynced(self, -1) in kept else self.durable_size
        data = self.data.ljust(size, b"\0")
        for sector, durable in (*self.dirty.items(), *self.lost.items()):
            base = sector * SECTOR_SIZE
            if base < size and Unsynced(self, sector) not in kept:
                data[base : base + SECTOR_SIZE] = durable
        file = _File()
        file.data, file.durable_size = data[:size], size
        return file


class _Directory:
    __slots__ = ("durable", "entries", "pending")

    def __init__(self) -> None:
        self.entries: dict[str, _Node] = {}
        self.durable: dict[str, _Node] = {}
        #: The changes since the last sync: a name and its new file or directory, or None if the name was removed.
        self.pending: list[tuple[str, _Node | None]] = []

    def files(self) -> list[_File]:
        """Return the files in this directory and below it."""
        files = []
        for node in self.entries.values():
            files += [node] if isinstance(node, _File) else node.files()
        return files

    def set(self, name: str, node: _Node | None) -> None:
        if node is None:
            del self.entries[name]
        else:
            self.entries[name] = node
        self.pending.append((name, node))

    def sync(self) -> None:
        self.durable, self.pending = dict(self.entries), []

    def unsynced(self) -> Iterable[int]:
        return range(len(self.pending))

    def after_power_cut(self, kept: Collection[Unsynced], copies: dict[_Node, _Node]) -> _Directory:
        copy = _Directory()
        copy.entries = dict(self.durable)
        for number, (name, node) in enumerate(self.pending):
            if Unsynced(self, number) in kept:
                if node is None:
                    copy.entries.pop(name, None)
                else:
                    copy.entries[name] = node
        for name, node in copy.entries.items():
            if node not in copies:
                copies[node] = node.after_power_cut(kept, copies)
            copy.entries[name] = copies[node]
        copy.sync()
        return copy


_Node = _File | _Directory


class SimulatedDisk(FileSystem):
    """The file system of one machine. Set its attributes at any time to inject faults.

    Attributes:
        syncs_to_fail: The number of upcoming syncs that fail with EIO.
        failing: A substring that restricts sync failures to matching paths.
        drops_pages: Whether data stays readable after a failed sync, but is never written back, as on Linux.
        is_full: Whether growing a file fails with ENOSPC.
        free_size: The reported free space in bytes. It has no other effect.
        foreign_size: The bytes of other programs' files, which the reported size includes besides ``capacity``.
        capacity: The size of the disk in bytes, or None. If set, the free space follows the files, and can run out.
        sync_s: The sync latency in seconds, which the caller simulates.
        cut_after: The number of disk changes before power fails. Further changes raise `PowerCut` until `power_cut`
            or `kill` is called.
        kill_after: The number of directory syncs before the process is killed. The next one raises `ProcessKilled`,
            as do all further changes, which leaves directory entries that are visible but not durable.
    """

    def __init__(self, host: str = "simulated") -> None:
        self.root = _Directory()
        self._handles: dict[int, _File] = {}
        self._paths: dict[int, str] = {}
        self._next_handle = 3
        #: The highest handle that belongs to a killed process.
        self._killed_handle = 0
        self._locks: set[str] = set()
        self._lock_handles: dict[int, str] = {}
        self._host = host
        self.wall_seconds = 1_700_000_000.0
        self.syncs_to_fail = 0
        self.failing = ""
        self.drops_pages = False
        self.is_full = False
        self.free_size = DISK_SIZE
        self.foreign_size = 0
        self.capacity: int | None = None
        #: With a capacity, the most bytes that the files have ever needed.
        self.peak_size = 0
        self.sync_s = 0.0
        self.cut_after: int | None = None
        self.kill_after: int | None = None
        #: The number of modifications and syncs.
        self.changes = 0
        #: The number of injected errors.
        self.failed_syncs = 0
        self.rejected_writes = 0

    # --- faults -------------------------------------------------------------------------------------------------------

    @property
    def is_faulty(self) -> bool:
        """Whether the next write or sync may fail."""
        return self.syncs_to_fail > 0 or self.is_full

    @property
    def _has_stopped(self) -> bool:
        return self._is_killed or (self.cut_after is not None and self.cut_after < 0)

    @property
    def _is_killed(self) -> bool:
        return self.kill_after is not None and self.kill_after < 0

    def _change(self) -> None:
        self.changes += 1
        if self._is_killed:
            raise ProcessKilled
        if self.cut_after is not None:
            self.cut_after -= 1
            if self._has_stopped:
                raise PowerCut

    def _grow(self, path: str = "", size: int = 0) -> None:
        if self.is_full or not self._has_room(size):
            self.rejected_writes += 1
            raise OSError(errno.ENOSPC, "No space left on device", path or None)

    def _has_room(self, size: int) -> bool:
        if self.capacity is None:
            return True
        needed_size = self._used_size() + size
        self.peak_size = max(self.peak_size, needed_size)
        return needed_size <= self.capacity

    def _used_size(self) -> int:
        # A deleted file keeps its space while it is open.
        files = {*self.root.files(), *self._handles.values()}
        return sum([len(file.data) for file in files])

    def _sync(self, path: str) -> bool:
        """Return whether a sync succeeds."""
        if self.syncs_to_fail > 0 and self.failing in path:
            self.syncs_to_fail -= 1
            self.failed_syncs += 1
            return False
        return True

    def unsynced(self) -> list[Unsynced]:
        """Return all changes that a power cut may keep or lose."""
        nodes: dict[_Node, None] = {}
        waiting: list[_Node] = [self.root]
        while waiting:
            node = waiting.pop()
            if node not in nodes:
                nodes[node] = None
                if isinstance(node, _Directory):
                    waiting += node.durable.values()
                    waiting += [new for _, new in node.pending if new is not None]
        return [Unsynced(node, number) for node in nodes for number in node.unsynced()]

    def draw(self, random: Random) -> list[Unsynced]:
        """Return about half of the unsynced changes."""
        return [change for change in self.unsynced() if random.random() < 0.5]

    def crash(self, kept: Iterable[Unsynced] = ()) -> SimulatedDisk:
        """Return a copy of the disk after a power cut that keeps exactly these unsynced changes."""
        disk = SimulatedDisk(self._host)
        disk.wall_seconds = self.wall_seconds
        disk.root = self.root.after_power_cut(frozenset(kept), {})
        return disk

    def power_cut(self, random: Random) -> None:
        """Kill all processes, and lose a random part of the unsynced data."""
        self.root = self.crash(self.draw(random)).root
        self.kill()

    def wipe(self) -> None:
        """Kill all processes, and erase all files."""
        self.root = _Directory()
        self.kill()

    def kill(self) -> None:
        """Kill all processes. Their writes survive in the page cache."""
        self._handles.clear()
        self._paths.clear()
        self._locks.clear()
        self._lock_handles.clear()
        self._killed_handle = self._next_handle
        self.cut_after = None
        self.kill_after = None

    # --- inspection ---------------------------------------------------------------------------------------------------

    def is_durable(self, path: str, start: int = 0, stop: int | None = None) -> bool:
        """Return whether a file's name and a byte range, by default the whole file, are durable."""
        node: _Node = self.root
        for part in _parts(path):
            if not isinstance(node, _Directory):
                return False
            child = node.entries.get(part)
            # A pending change to the same name may still reach the disk instead.
            is_pending = node.pending and part in [name for name, _ in node.pending]
            if child is None or node.durable.get(part) is not child or is_pending:
                return False
            node = child
        if not isinstance(node, _File):
            return False
        if stop is None:
            return node.is_durable
        return stop <= node.durable_size and node.range_is_durable(start, stop)

    def content(self, path: str) -> bytes:
        """Return the content of a file."""
        return bytes(self._file(path).data)

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Flip one bit of a file."""
        file = self._file(path)
        file.data[offset] ^= 1 << bit

    def put(self, path: str, offset: int, data: bytes) -> None:
        """Write to a file durably, bypassing fault injection."""
        file = self._file(path)
        stop = offset + len(data)
        file.write(data, offset)
        for sector in range(offset // SECTOR_SIZE, -(-stop // SECTOR_SIZE)):
            file.dirty.pop(sector, None)
        file.durable_size = max(file.durable_size, stop)

    def cut(self, path: str, size: int) -> None:
        """Truncate a file durably, bypassing fault injection."""
        file = self._file(path)
        file.resize(size)
        file.sync()

    def digest(self) -> bytes:
        """Return a hash of the cached content of all files."""
        digest = hashlib.blake2b(digest_size=16)
        for path, file in _walk("", self.root):
            digest.update(path.encode() + b"\0" + len(file.data).to_bytes(8, "big") + file.data)
        return digest.digest()

    # --- paths --------------------------------------------------------------------------------------------------------

    def _find(self, path: str) -> _Node | None:
        node: _Node = self.root
        for part in _parts(path):
            if isinstance(node, _File):
                raise NotADirectoryError(errno.ENOTDIR, "Not a directory", path)
            if part not in node.entries:
                return None
            node = node.entries[part]
        return node

    def _file(self, path: str) -> _File:
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        if isinstance(node, _Directory):
            raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
        return node

    def _directory(self, path: str) -> _Directory:
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        if isinstance(node, _File):
            raise NotADirectoryError(errno.ENOTDIR, "Not a directory", path)
        return node

    def _split(self, path: str) -> tuple[_Directory, str]:
        parent, _, name = path.rstrip("/").rpartition("/")
        return self._directory(parent), name

    def kind(self, path: str) -> str | None:
        node = self._find(path)
        if node is None:
            return None
        return "file" if isinstance(node, _File) else "directory"

    def listdir(self, path: str) -> list[str]:
        return sorted(self._directory(path).entries)

    # --- files --------------------------------------------------------------------------------------------------------

    def open(self, path: str, *, write: bool = False, create: bool = False, truncate: bool = False) -> int:
        node = self._find(path)
        if isinstance(node, _Directory):
            raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
        if node is not None and create:
            raise FileExistsError(errno.EEXIST, "File exists", path)
        if node is None:
            if not (create or truncate):
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
            self._change()
            self._grow(path)
            node = _File()
            directory, name = self._split(path)
            directory.set(name, node)
        elif truncate:
            self._change()
            node.resize(0)
        self._next_handle += 1
        self._handles[self._next_handle] = node
        self._paths[self._next_handle] = path
        return self._next_handle

    def close(self, handle: int) -> None:
        if handle in self._lock_handles:
            self._locks.discard(self._lock_handles.pop(handle))
        elif handle > self._killed_handle and not self._has_stopped:
            # Objects of a dead process may close their files late; ignore those.
            del self._handles[handle], self._paths[handle]

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        return bytes(self._handles[handle].data[offset : offset + size])

    def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
        self._change()
        file = self._handles[handle]
        if offset + len(data) > len(file.data):
            self._grow(size=offset + len(data) - len(file.data))
        file.write(data, offset)

    def write_late(self, handle: int, data: bytes, offset: int) -> None:
        """Apply part of a write that a power cut interrupted."""
        self._handles[handle].write(data, offset)

    def fdatasync(self, handle: int) -> None:
        self._change()
        file = self._handles[handle]
        if self._sync(self._paths[handle]):
            file.sync()
            return
        if self.drops_pages:
            file.fail_sync()
        raise OSError(errno.EIO, "Input/output error")

    def is_at(self, handle: int, path: str) -> bool:
        return self._find(path) is self._handles[handle]

    def free_space(self, path: str) -> tuple[int, int]:
        if self.capacity is None:
            return self.free_size, DISK_SIZE
        return max(self.capacity - self._used_size(), 0), self.capacity + self.foreign_size

    def truncate(self, handle: int, size: int) -> None:
        self._change()
        self._handles[handle].resize(size)

    def allocate(self, handle: int, offset: int, size: int) -> None:
        self._change()
        file = self._handles[handle]
        if offset + size > len(file.data):
            self._grow(size=offset + size - len(file.data))
            file.resize(offset + size)

    def size(self, handle: int) -> int:
        return len(self._handles[handle].data)

    # --- directories --------------------------------------------------------------------------------------------------

    def sync_directory(self, path: str) -> None:
        if self.kill_after is not None:
            self.kill_after -= 1
        self._change()
        directory = self._directory(path)
        if not self._sync(path):
            raise OSError(errno.EIO, "Input/output error", path)
        directory.sync()

    def mkdir(self, path: str) -> None:
        self._change()
        directory, name = self._split(path)
        if name in directory.entries:
            raise FileExistsError(errno.EEXIST, "File exists", path)
        self._grow(path)
        directory.set(name, _Directory())

    def rename(self, source: str, target: str) -> None:
        self._change()
        directory, name = self._split(source)
        node = directory.entries.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", source)
        target_directory, target_name = self._split(target)
        target_directory.set(target_name, node)
        directory.set(name, None)

    def link(self, source: str, target: str) -> None:
        self._change()
        node = self._file(source)
        directory, name = self._split(target)
        if name in directory.entries:
            raise FileExistsError(errno.EEXIST, "File exists", target)
        directory.set(name, node)

    def unlink(self, path: str) -> None:
        self._change()
        directory, name = self._split(path)
        if name not in directory.entries:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        directory.set(name, None)

    def rmdir(self, path: str) -> None:
        self._change()
        if self._directory(path).entries:
            raise OSError(errno.ENOTEMPTY, "Directory not empty", path)
        directory, name = self._split(path)
        directory.set(name, None)

    def lock(self, path: str) -> int:
        self._directory(path)
        if path in self._locks:
            raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable", path)
        self._locks.add(path)
        self._next_handle += 1
        self._lock_handles[self._next_handle] = path
        return self._next_handle

    def now_seconds(self) -> float:
        return self.wall_seconds

    def host_name(self) -> str:
        return self._host


@functools.lru_cache(maxsize=10_000)
def _parts(path: str) -> tuple[str, ...]:
    return tuple(part for part in PurePosixPath(path).parts if part != "/")


def _walk(path: str, directory: _Directory) -> Iterator[tuple[str, _File]]:
    for name, node in sorted(directory.entries.items()):
        if isinstance(node, _File):
            yield f"{path}/{name}", node
        else:
            yield from _walk(f"{path}/{name}", node)
