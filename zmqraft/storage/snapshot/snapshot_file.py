"""The snapshot file: the state of a state machine after all entries up to an index.

On disk (docs/protocol.md, "Snapshot files"; integers least significant byte first)::

    SNAP  28 bytes: version 1, index (8 bytes), term (8 bytes), size of the data (8 bytes)
    META  MessagePack map: created, hostname
    CRCS  8 bytes: version 1, and a checksum: the CRC32C of everything before the data, with zeros in place of this
          number, continued over the 4 bytes of the data's own CRC32C; not in a snapshot that zmq-raft or an early
          version wrote
    CONF, REQS  the configuration and the request ids at the index, see `snapshot_context`
    ...   segments that this version does not know
    DATA  length 0; the data follows, to the end of the file

Opening a snapshot reads all of it and compares it with the checksum, if there is one. The CRC32C of each block of data
stays in memory, so a later read notices if the file has changed since.

A snapshot is written under a temporary name and replaces the old one only when it is complete and durable. A
reader that has the old one open can continue.
"""

from __future__ import annotations

import contextlib
import struct
import weakref
from array import array
from collections.abc import Iterable
from datetime import datetime
from pathlib import PurePath
from typing import Any, Final

from zmqraft.api.snapshot import SnapshotBase, SnapshotContext
from zmqraft.constants import INTEGER_MAX, ROTATED_FILES_MAX
from zmqraft.errors import StorageError
from zmqraft.storage.checksums import crc32c
from zmqraft.storage.fs.failure import FailStop, describe, explained
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file
from zmqraft.storage.fs.token_file import Segment, damage, encode_meta, encode_segment, read_meta, read_segments
from zmqraft.storage.snapshot.context import decode_context, encode_context

__all__ = ["SnapshotFile", "SnapshotWriter"]

_SNAP: Final = b"SNAP"
_DATA: Final = b"DATA"
_CRCS: Final = b"CRCS"
_VERSION: Final = 1
#: Version, index, term, size.
_HEAD: Final = struct.Struct("<IQQQ")
#: Version, checksum.
_CHECKSUM: Final = struct.Struct("<II")
_CRC: Final = struct.Struct("<I")
#: Data is compared with its checksums in blocks of this many bytes.
_BLOCK_SIZE: Final = 65536
#: How many blocks are read at once when a snapshot is opened.
_BLOCKS_READ: Final = 16
#: How many bytes are written between two syncs, by default.
_SYNC_SIZE: Final = 1 << 18


def _checksum(header: bytes, data_crc: int) -> int:
    """Return the checksum of a snapshot, from its header with a checksum of 0 and the CRC32C of its data."""
    return crc32c(_CRC.pack(data_crc), crc32c(header))


class SnapshotFile(SnapshotBase):
    """A complete snapshot on disk. It stays open until it is closed or no longer referenced."""

    index = term = size = 0

    def __init__(self, fs: FileSystem, path: str) -> None:
        """Use `open` instead."""
        self._fs = fs
        self.path = path
        self._handle: int | None = fs.open(path)
        self._closer = weakref.finalize(self, fs.close, self._handle)
        self._closer.atexit = False
        self.data_offset = 0
        self.meta: dict[str, Any] = {}
        self._segments: dict[bytes, Segment] = {}
        #: Whether the file has a checksum. If so, it matched when the snapshot was opened.
        self.has_checksum = False
        # The CRC32C of each block of data when the snapshot was opened or written.
        self._blocks = array("I")
        self._requests_forgotten_until = 0

    @classmethod
    def open(cls, path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> SnapshotFile:
        """Open a snapshot and check all of it. Raises CorruptionError, FileNotFoundError, StorageError."""
        return cls._open(str(path), fs, None)

    @classmethod
    def _open(cls, path: str, fs: FileSystem, written: tuple[array[int], int] | None) -> SnapshotFile:
        """Open a snapshot. ``written`` are the CRC32Cs of its blocks and of all its data, if they are known."""
        try:
            snapshot = cls(fs, path)
        except FileNotFoundError:
            raise
        except OSError as error:
            raise StorageError(f"cannot open the snapshot {path}: {describe(error)}") from error
        try:
            with snapshot._reading():
                snapshot._read_header()
                snapshot._check_all(written)
        except BaseException:
            snapshot.close()
            raise
        return snapshot

    @classmethod
    def peek(cls, path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> tuple[int, int, int]:
        """Return index, term and size of a snapshot, from its header alone. Raises CorruptionError, OSError."""
        with contextlib.closing(cls(fs, str(path))) as snapshot:
            snapshot._read_header()
            return snapshot.index, snapshot.term, snapshot.size

    def _reading(self) -> contextlib.AbstractContextManager[None]:
        return explained(f"read the snapshot {self.path}")

    def _read_header(self) -> None:
        path, fs, handle = self.path, self._fs, self._open_handle()
        self._segments = read_segments(fs, handle, path, _SNAP, _DATA)
        head = self._segments[_SNAP]
        if head.length < _HEAD.size:
            raise damage(path, f"the length {head.length} at offset 4 is below {_HEAD.size}", 4)
        version, self.index, self.term, self.size = _HEAD.unpack(fs.pread(handle, _HEAD.size, head.offset))
        if version != _VERSION:
            raise damage(path, f"unknown version {version} at offset 8 (known: {_VERSION})", 8)
        if max(self.index, self.term, self.size) > INTEGER_MAX:
            raise damage(path, f"index {self.index}, term {self.term} or size {self.size} is out of range", 12)
        self.data_offset = self._segments[_DATA].offset
        end, file_size = self.data_offset + self.size, fs.size(handle)
        if file_size != end:
            problem = f"the file has {file_size} bytes where {end} are expected"
            raise damage(path, f"{problem}, {self.size} of data from offset {self.data_offset}", min(file_size, end))

    def _check_all(self, written: tuple[array[int], int] | None) -> None:
        self.meta = read_meta(self._fs, self._open_handle(), self._segments)
        if written is None:
            data_crc = self._read_blocks()
        else:
            self._blocks, data_crc = written
        segment = self._segments.get(_CRCS)
        if segment is not None and segment.length == _CHECKSUM.size:
            self._check(segment.offset, data_crc)
        # Decode the context now, so that damage in it is found now.
        context = decode_context(self.path, self._segments, self._read_segment)
        self._requests_forgotten_until = max(context.requests_forgotten_until, self.requests_unknown_until)

    def _read_segment(self, size: int, offset: int) -> bytes:
        return self._fs.pread(self._open_handle(), size, offset)

    def _read_blocks(self) -> int:
        """Read all data, keep the CRC32C of each block, and return that of the whole."""
        data_crc = offset = 0
        while offset < self.size:
            data = memoryview(self._read(offset, min(_BLOCKS_READ * _BLOCK_SIZE, self.size - offset)))
            data_crc = crc32c(data, data_crc)
            self._blocks.extend(crc32c(data[at : at + _BLOCK_SIZE]) for at in range(0, len(data), _BLOCK_SIZE))
            offset += len(data)
        return data_crc

    def _check(self, offset: int, data_crc: int) -> None:
        """Compare the snapshot with its checksum, whose segment has its data at ``offset``."""
        header = bytearray(self._fs.pread(self._open_handle(), self.data_offset, 0))
        version, stored = _CHECKSUM.unpack_from(header, offset)
        self.has_checksum = version == _VERSION
        _CHECKSUM.pack_into(header, offset, version, 0)
        if version == _VERSION and stored != _checksum(bytes(header), data_crc):
            raise damage(
                self.path,
                f"the snapshot of index {self.index} does not match its checksum, stored at {offset + _CRC.size}",
                offset + _CRC.size,
            )

    @classmethod
    def create(
        cls,
        path: str | PurePath,
        index: int,
        term: int,
        chunks: Iterable[bytes] = (),
        *,
        fs: FileSystem = OS_FILE_SYSTEM,
        context: SnapshotContext | None = None,
        kept_max: int = ROTATED_FILES_MAX,
    ) -> SnapshotFile:
        """Write a snapshot from chunks of data of any size, and put it in its place, like `SnapshotWriter`."""
        with SnapshotWriter(path, index, term, fs=fs, context=context, kept_max=kept_max) as writer:
            for chunk in chunks:
                writer.write(chunk)
            return writer.finish()

    @property
    def requests_unknown_until(self) -> int:
        """The time up to which request ids may be missing, in seconds since the epoch; 0 for our own snapshots.

        A snapshot of zmq-raft does not contain the request ids of its entries, but none is younger than the file.
        """
        if _CRCS in self._segments or not self.index:
            return 0
        try:
            created = datetime.fromisoformat(str(self.meta.get("created")).replace("Z", "+00:00"))
            return max(int(created.timestamp()) + 1, 0)
        except (ValueError, OverflowError):
            return 0

    @property
    def context(self) -> SnapshotContext:
        with self._reading():
            return decode_context(self.path, self._segments, self._read_segment)

    @property
    def requests_forgotten_until(self) -> int:
        return self._requests_forgotten_until

    def read(self, offset: int, size: int) -> bytes:
        wanted = min(size, self.size - offset)
        if wanted <= 0:
            return b""
        first = offset // _BLOCK_SIZE
        stop = -(-(offset + wanted) // _BLOCK_SIZE)
        start = first * _BLOCK_SIZE
        with self._reading():
            data = self._read(start, min(stop * _BLOCK_SIZE, self.size) - start)
        view = memoryview(data)
        for block in range(first, stop):
            at = block * _BLOCK_SIZE - start
            if crc32c(view[at : at + _BLOCK_SIZE]) != self._blocks[block]:
                raise damage(
                    self.path,
                    f"the data from offset {self.data_offset + start + at} on, of the snapshot of index "
                    f"{self.index}, has changed since it was opened",
                    self.data_offset + start + at,
                )
        return data if wanted == len(data) else data[offset - start : offset - start + wanted]

    def _read(self, offset: int, size: int) -> bytes:
        """Read data that must exist. Raises CorruptionError if the file was cut since it was opened, OSError."""
        data = self._fs.pread(self._open_handle(), size, self.data_offset + offset)
        if len(data) != size:
            raise damage(
                self.path,
                f"the file ends at {self.data_offset + offset + len(data)}, before the end of its data at "
                f"{self.data_offset + self.size}",
                self.data_offset + offset + len(data),
            )
        return data

    def _open_handle(self) -> int:
        if self._handle is None:
            raise StorageError(f"the snapshot {self.path} is closed")
        return self._handle

    def close(self) -> None:
        self._handle = None
        self._closer()

    def __repr__(self) -> str:
        return f"<SnapshotFile {self.path} of index {self.index}, term {self.term}, {self.size} bytes>"


class SnapshotWriter(FailStop):
    """Writes a snapshot piece by piece under a temporary name. `finish` puts it in its place.

    Leaving the ``with`` block without `finish` removes the temporary file. One that a crash has left is overwritten.
    Every method raises StorageFailedError if a write or sync fails.
    """

    def __init__(
        self,
        path: str | PurePath,
        index: int,
        term: int,
        *,
        fs: FileSystem = OS_FILE_SYSTEM,
        context: SnapshotContext | None = None,
        kept_max: int = ROTATED_FILES_MAX,
        sync_size: int = _SYNC_SIZE,
    ) -> None:
        """Begin a snapshot that will be at ``path``, with the ``context`` that travels with it.

        Replaced snapshots are kept under rotated names,
        ``kept_max`` of them. After every ``sync_size`` bytes the file is synced, so that another thread's sync of the
        log never has to wait for more than that.
        """
        self._path = str(path)
        self._temporary_path = self._path + TEMPORARY_SUFFIX
        super().__init__(f"the snapshot {self._temporary_path}")
        if not (0 <= index <= INTEGER_MAX and 0 <= term <= INTEGER_MAX):
            raise ValueError(f"a snapshot cannot have index {index} and term {term}")
        self._fs = fs
        self.index = index
        self.term = term
        self._kept_max = kept_max
        #: The number of bytes of data written so far.
        self.size = 0
        self._synced_size = 0
        self._sync_size = sync_size
        self._handle: int | None = None
        self._meta = encode_meta(fs)
        self._rest = b"".join((encode_context(context or SnapshotContext()), encode_segment(_DATA)))
        self._data_crc = 0
        self._blocks = array("I")
        header = self._front(0) + self._rest
        self._data_offset = len(header)
        with self.writing("create it"):
            self._handle = fs.open(self._temporary_path, write=True, truncate=True)
            try:
                fs.pwrite(self._handle, header, 0)
            except BaseException:
                self._close()
                raise

    def _front(self, checksum: int) -> bytes:
        """Return the header up to the context. Its size and checksum are only known at the end."""
        head = encode_segment(_SNAP, _HEAD.pack(_VERSION, self.index, self.term, self.size))
        return b"".join((head, self._meta, encode_segment(_CRCS, _CHECKSUM.pack(_VERSION, checksum))))

    def _open_handle(self) -> int:
        if self._handle is None:
            raise StorageError(f"the snapshot {self._path} is already finished or aborted")
        return self._handle

    def write(self, chunk: bytes | memoryview) -> None:
        """Append data of any size. It is written and synced in pieces of bounded size."""
        handle = self._open_handle()
        view = memoryview(chunk).cast("B")
        for start in range(0, len(view), self._sync_size):
            piece = view[start : start + self._sync_size]
            with self.writing("write"):
                self._fs.pwrite(handle, piece, self._data_offset + self.size)
                self.size += len(piece)
                if self.size - self._synced_size >= self._sync_size:
                    self._fs.fdatasync(handle)
                    self._synced_size = self.size
            self._note(piece)

    def _note(self, piece: memoryview) -> None:
        """Update the checksums with the piece that was written last."""
        self._data_crc = crc32c(piece, self._data_crc)
        at = self.size - len(piece)
        start = 0
        while start < len(piece):
            stop = min(start + _BLOCK_SIZE - (at + start) % _BLOCK_SIZE, len(piece))
            if (at + start) % _BLOCK_SIZE:
                self._blocks[-1] = crc32c(piece[start:stop], self._blocks[-1])
            else:
                self._blocks.append(crc32c(piece[start:stop]))
            start = stop

    def finish(self) -> SnapshotFile:
        """Make the snapshot durable, put it in its place, and return it.

        Later reads are compared with what was written.
        """
        handle = self._open_handle()
        with self.writing("finish it"):
            self._fs.pwrite(handle, self._front(_checksum(self._front(0) + self._rest, self._data_crc)), 0)
            self._fs.fdatasync(handle)
            self._close()
            replace_file(self._fs, self._temporary_path, self._path, kept_max=self._kept_max)
        return SnapshotFile._open(self._path, self._fs, (self._blocks, self._data_crc))

    def abort(self) -> None:
        """Give up and remove the temporary file. Does nothing if the snapshot is finished."""
        if self._handle is not None:
            self._close()
            try:
                self._fs.unlink(self._temporary_path)
            except OSError as error:
                self.fail(error)

    def _close(self) -> None:
        handle, self._handle = self._handle, None
        if handle is not None:
            self._fs.close(handle)

    def __enter__(self) -> SnapshotWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()
