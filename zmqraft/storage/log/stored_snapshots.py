"""Snapshots in an application's `SnapshotStore`, which is a plain key-value store.

A snapshot is split into *parts* of 1 MiB, and a *manifest* describes it. The store has these keys::

    current    the manifest of the current snapshot; absent if the log has never been compacted
    next       the manifest of the latest local snapshot, which is pending if it is newer than the current one
    N-0, N-1   the parts of snapshot number N: its context (configuration and request ids), followed by its data

A manifest is a MessagePack map of the fields of `_Manifest`, followed by its CRC32C (4 bytes, little-endian). The
manifest is written after the parts, so one atomic ``put`` switches to a complete snapshot. Parts are deleted once
neither a stored manifest nor a reader needs them.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
from zmqraft.api.stores import SnapshotStore
from zmqraft.errors import RESYNC_REMEDY, CorruptionError, StorageError, StorageFailedError
from zmqraft.protocol import decode_json, encode_json
from zmqraft.storage.checksums import crc32c
from zmqraft.storage.fs.failure import FailStop, describe
from zmqraft.storage.snapshot.context import encode_context, parse_context

logger = get_logger(__name__)

_CURRENT: Final = "current"
_NEXT: Final = "next"
_PART_KEY: Final = re.compile(r"(\d+)-\d+")
_PART_SIZE: Final = 1 << 20
_CRC_SIZE: Final = 4
#: Seconds between two deletions in the background.
_PAUSE: Final = 0.001


class StoreGuard:
    """Serializes the calls to an application's stores, and converts their exceptions."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.is_closed = False

    @contextlib.contextmanager
    def calling(self, action: str, error_type: type[StorageError] = StorageError) -> Iterator[None]:
        """Hold the lock, and raise ``error_type`` for any exception. ``action`` follows "cannot" in its message."""
        with self.lock:
            if self.is_closed:
                raise error_type(f"cannot {action}: the log is closed")
            try:
                yield
            except StorageError:
                raise
            except Exception as error:
                raise error_type(f"cannot {action}: {type(error).__name__}: {describe(error)}") from error

    def pause(self) -> None:
        """Sleep between two calls, so that a waiting thread gets the lock. Python's locks are not fair."""
        time.sleep(_PAUSE)


@dataclass
class _Manifest:
    """The description of a snapshot. The snapshot's parts stay in the store for as long as this object exists."""

    #: Identifies the parts. 0 stands for the initial empty snapshot, which has no parts.
    number: int = 0
    index: int = 0
    term: int = 0
    size: int = 0
    context_size: int = 0
    requests_expired_until: int = 0
    timestamp_max: int | None = None
    #: The CRC32C of each part.
    checksums: list[int] = field(default_factory=list)

    def encode(self) -> bytes:
        body = encode_json(asdict(self))
        return body + _checksum(body)


def _checksum(body: bytes) -> bytes:
    return crc32c(body).to_bytes(_CRC_SIZE, "little")


def _no_manifest() -> None:
    """Act like a weak reference whose manifest no longer exists."""


class StoredSnapshots:
    """Manages the snapshots in a `SnapshotStore`, with the methods of `LogSnapshots`."""

    def __init__(self, store: SnapshotStore, guard: StoreGuard) -> None:
        self._store = store
        self._guard = guard
        self._name = type(store).__name__
        self._current = _Manifest()
        self._next: _Manifest | None = None
        # A weak reference to the manifest of each snapshot that may have parts in the store, by number. Once the
        # manifest is garbage-collected, nobody can read the snapshot anymore, and its parts are obsolete.
        self._known: dict[int, Callable[[], _Manifest | None]] = {}
        self._numbers = itertools.count(1)

    def open(self) -> SnapshotBase:
        """Return the current snapshot."""
        with self._guard.calling(f"list the keys of {self._name}"):
            keys = set(self._store.keys())
        # At first, all parts count as obsolete remains of a crash. The manifests loaded below keep their parts.
        self._known = {}
        for key in keys:
            if match := _PART_KEY.fullmatch(key):
                self._known[int(match[1])] = _no_manifest
        if _CURRENT in keys:
            self._current = self._load(_CURRENT)
        if _NEXT in keys:
            with contextlib.suppress(CorruptionError):
                self._next = self._load(_NEXT)
            self._drop_outdated()
        for manifest in (self._next, self._current):
            if manifest is not None and manifest.number:
                self._known[manifest.number] = weakref.ref(manifest)
        self._numbers = itertools.count(max(self._known, default=0) + 1)
        return _StoredSnapshot(self._current, self._read_part)

    def _load(self, key: str) -> _Manifest:
        value = self._get(key)
        body = value[:-_CRC_SIZE]
        if not body or value[-_CRC_SIZE:] != _checksum(body):
            raise self._corruption(key)
        values = decode_json(body)
        field_names = asdict(_Manifest()).keys()
        if not isinstance(values, dict) or values.keys() != field_names:
            raise CorruptionError(f"{key!r} in {self._name} has an unknown format; use the zmqraft that wrote it")
        return _Manifest(**values)

    def _read_part(self, manifest: _Manifest, position: int) -> bytes:
        key = f"{manifest.number}-{position}"
        part = self._get(key)
        if crc32c(part) != manifest.checksums[position]:
            raise self._corruption(key)
        return part

    def _corruption(self, key: str) -> CorruptionError:
        return CorruptionError(
            f"the value of {key!r} in {self._name} does not match its checksum", remedy=RESYNC_REMEDY
        )

    def _get(self, key: str) -> bytes:
        with self._guard.calling(f"get {key!r} from {self._name}"):
            return bytes(self._store.get(key))

    def _put(self, key: str, value: bytes) -> None:
        with self._guard.calling(f"put {key!r} into {self._name}", StorageFailedError):
            self._store.put(key, value)

    def begin(self, index: int, term: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        """Implement `LogBase.begin_snapshot`."""

        def write(chunks: Iterable[bytes]) -> SnapshotBase:
            # The total size is not known in advance, so it is raised before each write.
            writer = self.receive(index, term, size=0, context=context)
            for chunk in chunks:
                writer.size += len(chunk)
                writer.write(chunk)
            snapshot = writer.finish()
            with self._guard.lock:
                self._put(_NEXT, snapshot.manifest.encode())
                self._next = snapshot.manifest
                self._drop_outdated()
            return snapshot

        return write

    def receive(self, index: int, term: int, size: int, context: SnapshotContext) -> _Writer:
        """Return a receiver for a leader's snapshot."""
        header = encode_context(context)
        manifest = _Manifest(
            number=next(self._numbers),
            index=index,
            term=term,
            size=size,
            context_size=len(header),
            requests_expired_until=context.requests_expired_until,
            timestamp_max=context.timestamp_max,
        )
        self._known[manifest.number] = weakref.ref(manifest)
        return _Writer(_StoredSnapshot(manifest, self._read_part), header, self._put)

    def activate(self, snapshot: SnapshotBase) -> None:
        """Durably make a snapshot the current snapshot, unless it is outdated."""
        if not isinstance(snapshot, _StoredSnapshot):
            raise TypeError(f"the snapshot {snapshot!r} belongs to another log")
        with self._guard.lock:
            if snapshot.index >= self._current.index:
                self._put(_CURRENT, snapshot.manifest.encode())
                self._current = snapshot.manifest
                self._drop_outdated()

    def _drop_outdated(self) -> None:
        """Forget the waiting snapshot, unless it is newer than the current snapshot."""
        if self._next is not None and self._next.index <= self._current.index:
            self._next = None

    def find_pending(self) -> SnapshotBase | None:
        """Implement `LogBase.find_snapshot`."""
        manifest = self._next
        if manifest is None:
            return None
        try:
            # Reading a part verifies its checksum.
            for position in range(len(manifest.checksums)):
                self._read_part(manifest, position)
        except StorageError as error:
            logger.warning("ignoring the waiting snapshot of entry %d: %s", manifest.index, error)
            return None
        return _StoredSnapshot(manifest, self._read_part)

    def discard_pending(self) -> None:
        """Implement `LogBase.discard_snapshot`."""
        with self._guard.calling(f"delete {_NEXT!r} from {self._name}"):
            if self._next is None:
                return
            self._store.delete(_NEXT)
            number = self._next.number
            self._next = None
        self.delete({number})

    def obsolete(self) -> set[int]:
        """Return the numbers of the snapshots that nothing needs anymore."""
        # Iterate over a copy, because another thread may add a snapshot.
        return {number for number, reference in self._known.copy().items() if reference() is None}

    def delete(self, numbers: set[int]) -> None:
        """Delete the parts of `obsolete` snapshots."""
        with self._guard.calling(f"list the keys of {self._name}"):
            keys = list(self._store.keys())
        for key in keys:
            match = _PART_KEY.fullmatch(key)
            if match and int(match[1]) in numbers:
                with self._guard.calling(f"delete {key!r} from {self._name}"):
                    self._store.delete(key)
                self._guard.pause()
        for number in numbers:
            self._known.pop(number, None)


class _StoredSnapshot(SnapshotBase):
    """A snapshot whose parts are fetched on demand."""

    def __init__(self, manifest: _Manifest, read_part: Callable[[_Manifest, int], bytes]) -> None:
        self.manifest = manifest
        self._read_part = read_part
        # The position and the bytes of the part that was read last, or -1 for none. Most reads are sequential, and much
        # smaller than a part.
        self._cached = (-1, b"")

    @property
    def index(self) -> int:
        return self.manifest.index

    @property
    def term(self) -> int:
        return self.manifest.term

    @property
    def size(self) -> int:
        return self.manifest.size

    @property
    def context(self) -> SnapshotContext:
        return parse_context(self._read_range(0, self.manifest.context_size))

    @property
    def requests_expired_until(self) -> int:
        return self.manifest.requests_expired_until

    @property
    def timestamp_max(self) -> int | None:
        return self.manifest.timestamp_max

    def read(self, offset: int, size: int) -> bytes:
        start = self.manifest.context_size
        return self._read_range(start + offset, start + min(offset + size, self.size))

    def _read_range(self, start: int, stop: int) -> bytes:
        """Read a byte range of the concatenated parts, in which the context precedes the data."""
        pieces = []
        while start < stop:
            position, offset = divmod(start, _PART_SIZE)
            cached_position, part = self._cached
            if position != cached_position:
                part = self._read_part(self.manifest, position)
                self._cached = (position, part)
            pieces.append(part[offset : offset + stop - start])
            start += _PART_SIZE - offset
        return b"".join(pieces)

    def close(self) -> None:
        """Do nothing, since the snapshot holds no resources."""


class _Writer(FailStop, SnapshotReceiver):
    """Splits a snapshot into parts, and stores each one as soon as it is full."""

    offset = 0

    def __init__(self, snapshot: _StoredSnapshot, header: bytes, put: Callable[[str, bytes], None]) -> None:
        super().__init__(f"the snapshot of entry {snapshot.index}")
        self.index = snapshot.index
        self.term = snapshot.term
        self.size = snapshot.size
        self._snapshot: _StoredSnapshot | None = snapshot
        self._buffer = bytearray(header)
        self._put = put

    def _open_snapshot(self) -> _StoredSnapshot:
        if self._snapshot is None:
            raise StorageError(f"{self._name} is already finished or aborted")
        return self._snapshot

    def write(self, chunk: bytes | memoryview) -> None:
        manifest = self._open_snapshot().manifest
        self.check_fits(chunk)
        self._buffer += chunk
        self.offset += memoryview(chunk).nbytes
        self._store_parts(manifest, size_min=_PART_SIZE)

    def _store_parts(self, manifest: _Manifest, size_min: int) -> None:
        """Store parts from the buffer for as long as it holds at least ``size_min`` bytes."""
        with self.writing("write"):
            while len(self._buffer) >= size_min:
                part = bytes(self._buffer[:_PART_SIZE])
                self._put(f"{manifest.number}-{len(manifest.checksums)}", part)
                manifest.checksums.append(crc32c(part))
                del self._buffer[:_PART_SIZE]

    def finish(self) -> _StoredSnapshot:
        snapshot = self._open_snapshot()
        self.check_complete()
        self._store_parts(snapshot.manifest, size_min=1)
        snapshot.manifest.size = self.size
        self._snapshot = None
        self.received = snapshot
        return snapshot

    def abort(self) -> None:
        self._snapshot = None
