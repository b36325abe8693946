"""The log on top of an application's `LogStore`, which only stores entries.

Every write to a store is atomic and durable, so the order of the writes is all that crash recovery needs:

- **Append.** Entries wait in memory. A sync passes them to the store in one call.
- **Compaction.** First, the new snapshot becomes the current snapshot. The entries that it covers are deleted later,
  oldest first. The last covered entry is kept, so that the store is rarely empty.
- **Snapshot installation.** First, the leader's snapshot becomes the current snapshot. If the store lacks the last
  entry that the snapshot covers, the store is then emptied. After a crash between these steps, opening the log finds
  the same mismatch, and empties the store.
- **Loss.** A snapshot with an empty store is a valid log. So if the application opened a new store by mistake, the loss
  of acknowledged entries would go unnoticed. To detect this, a *marker file* exists in the data directory while the
  store has entries.
"""

from __future__ import annotations

import contextlib
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
from zmqraft.api.stores import LogStore
from zmqraft.constants import REQUEST_ID_CACHE_MAX, REQUEST_ID_TTL, ROTATED_FILES_MAX
from zmqraft.errors import RESYNC_REMEDY, ConfigurationError, CorruptionError, StorageError, shown
from zmqraft.protocol import EntryBatch
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.log.indexed_log import IndexedLog, LogIndexes
from zmqraft.storage.log.snapshots import LogSnapshots
from zmqraft.storage.log.stored_snapshots import StoredSnapshots, StoreGuard
from zmqraft.storage.log.tail_cache import TAIL_CACHE_SIZE_MAX, TailCache
from zmqraft.storage.request_index import RequestIndex

logger = get_logger(__name__)

#: The name of the marker file, which is beside the snapshot file.
_MARKER: Final = "log-store-has-entries"
#: Entries per read while opening the log. The limit is a count, because the sizes of the entries are not known yet.
_SCAN_COUNT: Final = 256
#: Entries per deletion after a compaction. A sync may have to wait for one deletion.
_PRUNE_COUNT: Final = 2048


class StoreLog(IndexedLog):
    """A log whose entries are in a `LogStore`. It owns the store, and closes it even if opening fails.

    Args:
        store: The open store.
        snapshot_path: The snapshot file, unless the store has its own snapshots.
        request_id_ttl: As in `FileLog.open`.
        request_id_cache_max: As in `FileLog.open`.
        old_snapshots_max: Number of replaced snapshot files to keep.
        fs: The file system to use.

    Raises:
        ConfigurationError: The store is empty, although it has had entries.
        CorruptionError: Entries are missing or out of order, or the snapshot is corrupt.
        StorageError: The store has raised an exception, or a file cannot be accessed.
    """

    def __init__(
        self,
        store: LogStore,
        snapshot_path: str | PurePath,
        *,
        request_id_ttl: float | None = REQUEST_ID_TTL,
        request_id_cache_max: int | None = REQUEST_ID_CACHE_MAX,
        old_snapshots_max: int = ROTATED_FILES_MAX,
        fs: FileSystem = OS_FILE_SYSTEM,
    ) -> None:
        self._store = store
        self._guard = StoreGuard()
        self._fs = fs
        self._marker = PurePath(fs.absolute(snapshot_path)).with_name(_MARKER)
        self._snapshots: LogSnapshots | StoredSnapshots = LogSnapshots(fs, snapshot_path, old_snapshots_max)
        if store.snapshots is not None:
            self._snapshots = StoredSnapshots(store.snapshots, self._guard)
        # The indexes of the entries in the store. Changed only under the guard's lock.
        self._stored = range(0)
        # The batches that were appended, but are not in the store yet.
        self._unsynced: deque[EntryBatch] = deque()
        self._tail = TailCache(TAIL_CACHE_SIZE_MAX)
        # Running totals of the entries' sizes in bytes. Item n belongs to the index ``snapshot.index + n``, so the size
        # of an entry is its item minus the previous item.
        self._ends = array("Q", [0])
        name = f"the log in {type(store).__name__}"
        with wrap_os_errors(f"open {name}"), contextlib.ExitStack() as stack:
            stack.callback(close_store, store)
            ensure_directory(fs, str(self._marker.parent))
            snapshot = self._open_snapshot()
            stack.callback(snapshot.close)
            requests = RequestIndex(request_id_ttl, request_id_cache_max, fs.now_seconds)
            super().__init__(name, LogIndexes(requests), snapshot, snapshot.index)
            self._recover()
            stack.pop_all()

    # --- opening --------------------------------------------------------------------------------------------------

    def _open_snapshot(self) -> SnapshotBase:
        if isinstance(self._snapshots, StoredSnapshots):
            return self._snapshots.open()
        return self._snapshots.open(self._find_start)

    def _find_start(self) -> int | None:
        with self._guard.calling("read the bounds of the log"):
            bounds = self._store.bounds()
        return None if bounds is None else bounds[0]

    def _recover(self) -> None:
        with self._guard.calling(f"open {self._name}"):
            bounds = self._store.bounds()
            if bounds is not None:
                self._stored = range(bounds[0], bounds[1] + 1)  # The bounds are inclusive.
        stored = self._stored
        if not stored and self._fs.kind(str(self._marker)) is not None:
            raise ConfigurationError(
                f"{self._name} is empty, although {self._marker} shows that it has had entries; check that it is the "
                f"right store, and never use an older copy. If it is lost: {RESYNC_REMEDY}"
            )
        if stored and stored.start > self.first_index:
            raise CorruptionError(
                f"entries {self.first_index} to {stored.start - 1} are missing from both the snapshot and {self._name}",
                remedy=RESYNC_REMEDY,
            )
        if not self._continues(self._snapshot):
            self._reset(self._snapshot)
            return
        self._set_marker(exists=True)
        self._start_indexes(self._snapshot, stored.start - 1)
        for first in stored[::_SCAN_COUNT]:
            last = min(first + _SCAN_COUNT - 1, stored[-1])
            self._index_stored(self._fetch(first, last))

    def _continues(self, snapshot: SnapshotBase) -> bool:
        """Return whether the store has entries, and they belong to the same history as a snapshot."""
        if snapshot.index in self._stored:
            batch = self._fetch(snapshot.index, snapshot.index)
            return batch.term(0) == snapshot.term
        return snapshot.index + 1 in self._stored

    def _start_indexes(self, snapshot: SnapshotBase, last_index: int) -> None:
        """Reset the in-memory state to an empty log after ``snapshot``, with its request ids up to ``last_index``."""
        old = self.request_index
        requests = RequestIndex(old.ttl_s, old.count_max, old.clock)
        requests.expire_until(snapshot.requests_expired_until)
        requests.add_packed(snapshot.context.request_ids, last_index)
        self._indexes = LogIndexes(requests)
        self._snapshot = snapshot
        self._last_index = snapshot.index
        self._ends = array("Q", [0])
        self._tail.truncate_after(-1)  # Drops all entries.

    def _index_stored(self, batch: EntryBatch) -> None:
        """Add entries that were read from the store to the in-memory indexes."""
        # Of the entries that the snapshot covers, only the request ids are indexed, because the snapshot may lack them.
        self.request_index.add(batch.slice(batch.first_index, self._snapshot.index))
        if batch.last_index > self._snapshot.index:
            try:
                self._index(batch.slice(self.first_index, batch.last_index))
            except ValueError as error:
                raise CorruptionError(f"{self._name}: {error}", remedy=RESYNC_REMEDY) from None

    def _index(self, batch: EntryBatch) -> None:
        """Add entries to the in-memory indexes, or raise ValueError if they do not continue the log."""
        runs = self._check_append(batch)
        self._indexes.add(batch, runs)
        total = self._ends[-1]
        self._ends.extend([total + end for end in batch.ends])
        self._last_index = batch.last_index

    def _set_marker(self, *, exists: bool) -> None:
        path = str(self._marker)
        if exists:
            handle = self._fs.open(path, write=True, truncate=True)
            self._fs.close(handle)
        elif self._fs.kind(path) is not None:
            self._fs.unlink(path)
        self._fs.sync_directory(str(self._marker.parent))

    # --- reading --------------------------------------------------------------------------------------------------

    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        self._check_range(first, last)
        cached = self._tail.read(first, last, size_max)
        if cached is not None:
            return cached
        base = self._snapshot.index
        start = self._ends[first - 1 - base]
        last_fitting = base + bisect_right(self._ends, start + size_max) - 1
        # Return at least one entry, even if it exceeds ``size_max``.
        last = max(first, min(last, last_fitting))
        if last not in self._stored:
            self.sync()  # Moves the remaining entries into the store, where `_fetch` can read them.
        return self._fetch(first, last)

    def _fetch(self, first: int, last: int) -> EntryBatch:
        """Read entries from the store, and check that they are the requested ones."""
        with self._guard.calling(f"read entries {first} to {last} from {self._name}"):
            entries = list(self._store.read(first, last))
            indexes = [entry.index for entry in entries]
            if indexes != list(range(first, last + 1)):
                raise CorruptionError(
                    f"{self._name} returned the entries {shown(indexes)} instead of {first} to {last}; check its "
                    f"read(). If entries are lost: {RESYNC_REMEDY}"
                )
            return EntryBatch.from_entries(entries)

    def size_between(self, first: int, last: int) -> int:
        if first > last:
            return 0
        self._check_range(first, last)
        base = self._snapshot.index
        return self._ends[last - base] - self._ends[first - 1 - base]

    # --- writing --------------------------------------------------------------------------------------------------

    def append(self, batch: EntryBatch) -> None:
        self._index(batch)
        if len(batch):
            self._tail.append(batch)
            self._unsynced.append(batch)

    def sync(self) -> None:
        self.check_writable()
        if self._unsynced:
            self._store_unsynced()

    def begin_sync(self) -> Callable[[], None] | None:
        self.check_writable()
        if not self._unsynced:
            return None
        return self._store_unsynced

    def _store_unsynced(self) -> None:
        with self._guard.lock, self.writing("append entries"):
            batches = self._unsynced.copy()
            if not batches:
                return
            self._store.append([entry for batch in batches for entry in batch])
            if self._stored:
                first = self._stored.start
            else:
                self._set_marker(exists=True)
                first = batches[0].first_index
            self._stored = range(first, batches[-1].last_index + 1)
            # The batches leave `_unsynced` only after the write. Until then, a `sync` in another thread sees them, and
            # waits for the lock instead of returning early.
            for _ in batches:
                self._unsynced.popleft()

    def truncate_after(self, index: int) -> None:
        if not self._check_truncation(index):
            return
        self.sync()
        self._delete_after(index)
        self._indexes.truncate_after(index)
        self._tail.truncate_after(index)
        del self._ends[index + 1 - self._snapshot.index :]
        self._last_index = index

    def _delete_after(self, index: int) -> None:
        with self._guard.lock, self.writing(f"delete the entries after {index}"):
            stored = self._stored
            first = max(index + 1, stored.start)
            if first not in stored:
                return
            if first == stored.start:
                self._set_marker(exists=False)
            self._store.delete(first, stored[-1])
            self._stored = range(stored.start, first)

    # --- snapshots ------------------------------------------------------------------------------------------------

    def begin_snapshot(self, index: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        return self._snapshots.begin(index, self._term_of_snapshot(index), context)

    def find_snapshot(self) -> SnapshotBase | None:
        return self._snapshots.find_pending()

    def discard_snapshot(self) -> None:
        self._snapshots.discard_pending()

    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        self._check_compaction(snapshot)
        return lambda: self._activate(snapshot)

    def _activate(self, snapshot: SnapshotBase) -> None:
        with self.writing(f"install the snapshot of entry {snapshot.index}"):
            self._snapshots.activate(snapshot)

    def compact(self, snapshot: SnapshotBase) -> None:
        self._check_compaction(snapshot)
        del self._ends[: snapshot.index - self._snapshot.index]
        self._snapshot = snapshot

    def begin_prune(self, keep_files: int | None = 0) -> Callable[[], None] | None:
        """Prepare to delete obsolete entries and snapshots. Entries are kept only if ``keep_files`` is None."""
        self.check_writable()
        first_kept = self._snapshot.index
        if keep_files is None:
            first_kept = 0  # Keep all entries.
        if self.lacks_request_ids:
            first_kept = min(first_kept, self.prune_index + 1)
        snapshots = self._snapshots
        obsolete: set[int] = set()
        if isinstance(snapshots, StoredSnapshots):
            obsolete = snapshots.obsolete()
        if not obsolete and not self._prunable(first_kept):
            return None

        def prune() -> None:
            while self._delete_oldest(first_kept):
                self._guard.pause()
            if obsolete and isinstance(snapshots, StoredSnapshots):
                with self.writing("delete obsolete snapshots"):
                    snapshots.delete(obsolete)

        return prune

    def _prunable(self, first_kept: int) -> range:
        """Return the indexes of the stored entries before ``first_kept`` that may be deleted."""
        # The last stored entry is never deleted, because the next append must continue from it.
        stored = self._stored
        return range(stored.start, min(first_kept, stored.stop - 1))

    def _delete_oldest(self, first_kept: int) -> bool:
        """Delete some of the entries before ``first_kept``, and return whether there were any."""
        with self._guard.lock, self.writing("delete compacted entries"):
            indexes = self._prunable(first_kept)[:_PRUNE_COUNT]
            if indexes:
                self._store.delete(indexes[0], indexes[-1])
                self._stored = range(indexes.stop, self._stored.stop)
            return bool(indexes)

    def _receive(self, index: int, term: int, size: int, context: SnapshotContext) -> SnapshotReceiver:
        return self._snapshots.receive(index, term, size, context)

    def install(self, snapshot: SnapshotBase) -> None:
        self._check_received(snapshot)
        self._receiver = None
        # Crash recovery compares the snapshot with the store, so the store must have the whole log first.
        self.sync()
        self._activate(snapshot)
        if self.term_at(snapshot.index) == snapshot.term:
            self.compact(snapshot)
        else:
            self._reset(snapshot)

    def _reset(self, snapshot: SnapshotBase) -> None:
        """Replace all entries with a snapshot."""
        if self._stored:
            message = "replacing %s, which ends with entry %d, with the snapshot of entry %d (term %d)"
            logger.warning(message, self._name, self._stored[-1], snapshot.index, snapshot.term)
        self._delete_after(0)  # Deletes all entries.
        self._start_indexes(snapshot, snapshot.index)

    def close(self) -> None:
        with self._guard.lock:
            if self._guard.is_closed:
                return
            self.fail(StorageError("it is closed"))
            if self._receiver is not None:
                self._receiver.abort()
            self._snapshot.close()
            self._guard.is_closed = True
            close_store(self._store)


def close_store(store: LogStore) -> None:
    """Close a store and its snapshot store."""
    with contextlib.closing(store):
        if store.snapshots is not None:
            store.snapshots.close()
