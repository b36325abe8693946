"""The on-disk log: a directory tree of fixed-capacity index files, preceded by a snapshot.

The log recovers from a crash at any point, because every operation orders its writes:

- **Append.** `FileLog.append` writes the entries, then their checksums, then their offsets. `FileLog.sync` makes them
  durable with one fdatasync. If a crash comes first, the checksums show what was lost (see ``torn_tail``).
- **Rollover.** Only the newest file can have unsynced entries. When that file is full, it is synced, the next file is
  added, and the full file is marked as continued. All of this is durable before the next file receives an entry.
- **Preallocation.** The newest file is allocated ahead of the entries, so a sync need not update the file size.
  `FileLog.preallocate` extends that allocation, possibly in another thread. It also creates the next file ahead of
  time. This *spare file* is renamed into the log at the next rollover.
- **Truncation.** `FileLog.truncate_after` durably empties files from the newest backward, ending with the file that
  holds the new last entry. Only then does it unlink the emptied files, newest first. A crash leaves a longer log, but
  never a gap.
- **Compaction.** The new snapshot is durably renamed over the old snapshot before the first index advances.
  `FileLog.begin_prune` then unlinks obsolete files, oldest first. If the snapshot lacks the request ids of a file's
  entries, the file is kept until those ids expire.
- **Snapshot installation.** A leader's snapshot is also renamed over the old snapshot. If the log does not contain the
  snapshot's last entry, the log directory is archived and replaced with an empty log. After a crash in between, the log
  ends before the snapshot or conflicts with its term, and opening the log completes the replacement (see ``opening``).
- **Failure.** After a failed write or sync, nothing is written or retried. ``failure`` holds the cause.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from pathlib import PurePath
from typing import Final, NamedTuple

from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
from zmqraft.constants import (
    INDEX_FILE_CAPACITY,
    INDEX_FILE_CAPACITY_MAX,
    INDEX_FILE_DATA_SIZE_MAX,
    REQUEST_ID_CACHE_MAX,
    REQUEST_ID_TTL,
    ROTATED_FILES_MAX,
)
from zmqraft.errors import ConfigurationError, StorageError
from zmqraft.protocol import EntryBatch
from zmqraft.storage.fs.data_directory import Disks
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem, OsFileSystem
from zmqraft.storage.fs.rotation import rotated_paths, try_remove
from zmqraft.storage.log.checksum_segment import MARK_DURABLE, MARK_NONE, MARK_SYNCING, FileState
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile
from zmqraft.storage.log.indexed_log import IndexedLog
from zmqraft.storage.log.opening import LogContents, capacity_at, discard_log, log_capacity, open_log
from zmqraft.storage.log.scrub import Damage, scrub_index_file, scrub_snapshot
from zmqraft.storage.log.snapshots import LogSnapshots, as_snapshot_file
from zmqraft.storage.log.tail_cache import TAIL_CACHE_SIZE_MAX, TailCache
from zmqraft.storage.log.torn_tail import Findings
from zmqraft.storage.request_index import RequestIndex

#: Maximum number of open index files.
_OPEN_FILES_MAX: Final = 64
#: Preallocation step in bytes. An append that has to allocate synchronously uses a quarter step.
_ALLOCATION_SIZE: Final = 4 << 20
#: The spare file is filled with zeros if the average batch is smaller than this many bytes. The zeros make syncs up to
#: three times as fast. With larger batches the disk is busy anyway, so the spare file is only allocated.
_FILLED_BATCH_SIZE_MAX: Final = 128 << 10
#: While the disk is nearly full, a file with this many bytes of data may end before it is full, so that a compaction
#: can delete it.
_EARLY_ROLLOVER_SIZE: Final = 8 << 20
#: The cap on `LogTail.allocated`, in bytes. It stands for "unlimited" if the file is not preallocated.
_TAIL_ALLOCATION_MAX: Final = 1 << 40

_FIRST_INDEX: Final = attrgetter("first_index")


class _FileLimits(NamedTuple):
    """The size limits of a log. `FileLog.open` describes each of them."""

    capacity: int
    data_size_max: int
    open_files_max: int
    tail_cache_size_max: int
    allocation_size: int


class LogTail(NamedTuple):
    """The end of a log, as the commit loop needs it to append to the newest file.

    The commit loop is the leader's fast path, which writes to the file without calling `FileLog.append`.
    Sizes and offsets are in bytes.
    """

    #: The cached entries that the caller of `FileLog.open_tail` asked for.
    batches: list[EntryBatch]
    #: The newest file.
    file: IndexFile
    #: The file's descriptor, or -1 if the file system is not the operating system's, as in a simulation.
    descriptor: int
    data_offset: int
    checksums_offset: int
    table_offset: int
    entry_count: int
    capacity: int
    data_size: int
    #: The data that the file can hold without further allocation.
    data_size_max: int
    #: The preallocated space. This and the next two fields are the inputs of `FileLog.needs_preallocation`.
    allocated: int
    #: The preallocation step, or 0 if the file gets no further space.
    allocation_size: int
    #: The entry count at which the next file, the spare, must be created.
    spare_count: int
    #: Whether the file has writes that no sync covers yet.
    is_dirty: bool
    #: Whether a background sync is running.
    is_syncing: bool


class FileLog(IndexedLog):
    """A log on disk. Create it with `open`.

    It is not thread-safe, except for `preallocate`, `find_snapshot`, and callbacks from the ``begin_*`` methods.
    """

    #: The in-memory lookup structures of the log. The index files on disk are in `_files`.
    _indexes: LogContents

    def __init__(
        self,
        directory: LogDirectory,
        contents: LogContents,
        snapshot: SnapshotBase,
        snapshots: LogSnapshots,
        limits: _FileLimits,
        disks: Disks,
    ) -> None:
        super().__init__(f"the log {directory.path}", contents, snapshot, contents.last_index)
        self._directory = directory
        #: The disks that `shortage` checks.
        self.disks = disks
        #: The bytes of all entries that were appended since the log was opened.
        self.appended_size = 0
        self._files = contents.files
        # A file that must take no more entries although it is not full, so that a compaction can delete it.
        self._file_to_end: IndexFile | None = None
        # The newest file, if the disk is nearly full and deleting the file would free enough space to matter. Unlike
        # `_file_to_end`, it may take entries until a compaction reaches it.
        self._file_to_free: IndexFile | None = None
        # A file that may not open again. It is ended like `_file_to_free`.
        self._damaged_file: IndexFile | None = None
        # A damaged file that is deleted despite ``keep_files``.
        self._file_to_discard: IndexFile | None = None
        self._snapshots = snapshots
        self._limits = limits
        # Whether the newest file has unsynced writes. Older files are always synced.
        self._dirty = False
        # Held from `begin_sync` until the sync has returned.
        self._syncing = threading.Lock()
        # The last index that a background sync has made durable, or 0 if unknown. A truncation would make this index
        # wrong, so `_wait_for_sync` resets it.
        self._background_index = 0
        self._tail = TailCache(limits.tail_cache_size_max)
        # LRU list of open files, excluding the newest.
        self._recent: OrderedDict[int, IndexFile] = OrderedDict()
        self._closed = False
        # Set when removing an archived log has failed, to avoid retrying forever.
        self._cleanup_failed = False
        # The preallocated next file. After a truncation or an early rollover, it may start at too high an index.
        self._spare: IndexFile | None = None
        # The number of writes to the newest file.
        self._batch_count = 0
        # Held while files are created, allocated, added, removed or truncated.
        self._files_lock = threading.Lock()
        # Set while the writer waits for `_files_lock`, so that `preallocate` releases it early; see `_locked_files`.
        self._files_contended = False
        # Held while unneeded files are removed, and while a snapshot replaces the log.
        self._removing = threading.Lock()

    @classmethod
    def open(
        cls,
        path: str | PurePath,
        snapshot_path: str | PurePath,
        *,
        capacity: int = INDEX_FILE_CAPACITY,
        request_id_ttl: float | None = REQUEST_ID_TTL,
        request_id_cache_max: int | None = REQUEST_ID_CACHE_MAX,
        data_size_max: int = INDEX_FILE_DATA_SIZE_MAX,
        open_files_max: int = _OPEN_FILES_MAX,
        tail_cache_size_max: int = TAIL_CACHE_SIZE_MAX,
        allocation_size: int = _ALLOCATION_SIZE,
        old_snapshots_max: int = ROTATED_FILES_MAX,
        must_exist: bool = False,
        follows_zmq_raft: bool = False,
        is_only_member: bool = False,
        fs: FileSystem = OS_FILE_SYSTEM,
    ) -> FileLog:
        """Open or create a log and its snapshot, recovering from a crash if necessary.

        Args:
            path: The log directory.
            snapshot_path: The snapshot file.
            capacity: Entries per index file, a power of two. An existing log keeps its own capacity.
            request_id_ttl: Retention of request ids in seconds, measured by their timestamps. None keeps them
                forever.
            request_id_cache_max: Maximum number of cached request ids. The oldest are evicted first. None means no
                limit.
            data_size_max: Exclusive upper bound on the total size of the entries in one file, in bytes.
            open_files_max: Maximum number of open index files.
            tail_cache_size_max: Approximate memory limit of the cache of recent entries, in bytes.
            allocation_size: Preallocation step in bytes. 0 disables preallocation.
            old_snapshots_max: Number of replaced snapshots to keep. The same limit applies to replaced logs.
            must_exist: Fail instead of creating a new log.
            follows_zmq_raft: Whether zmq-raft has run since this class last had the log open. Entries without a
                checksum are then zmq-raft's, and not the remains of a crash.
            is_only_member: Whether no other peer has a copy of this log. If it is unclear whether a crash or a bit flip
                damaged an entry, it is then discarded as a torn write, so that the peer starts after any power failure.
            fs: The file system to use.

        Returns:
            The open log. Everything in it is durable.

        Raises:
            ConfigurationError: The capacity is invalid, a required log is missing, or a running peer uses the log.
            CorruptionError: A file is corrupt.
            StorageError: A file cannot be opened, read or created.
        """
        if not 1 <= capacity <= INDEX_FILE_CAPACITY_MAX or capacity & (capacity - 1):
            raise ConfigurationError(
                f"the index file capacity must be a power of two up to {INDEX_FILE_CAPACITY_MAX}, not {capacity}"
            )
        # Opening runs crash recovery, which would destroy the in-flight entries of a running peer.
        # A peer locks its data directory, and a log that is elsewhere.
        if any(map(fs.is_locked_by_another, (str(PurePath(fs.absolute(path)).parent), f"{fs.resolve(path)}.lock"))):
            raise ConfigurationError(f"the log {path} is in use by another process; stop it, or open a copy")
        directory = LogDirectory(fs, fs.resolve(path))
        snapshots = LogSnapshots(fs, snapshot_path, old_snapshots_max)
        with wrap_os_errors(f"open the log {directory.path}"), contextlib.ExitStack() as stack:
            if must_exist:
                directory.check_exists()
            directory.sync_tree()
            snapshot = snapshots.open(directory.first_index)
            stack.callback(snapshot.close)
            requests = RequestIndex(request_id_ttl, request_id_cache_max, fs.now_seconds)
            findings = Findings(follows_zmq_raft=follows_zmq_raft, is_only_member=is_only_member)
            contents = open_log(directory, directory.index_files(), snapshot, capacity, requests, findings)
            stack.callback(contents.close)
            if not contents.files:
                if must_exist:
                    # Check again: `open_log` may have deleted the only file, because its header was incomplete.
                    directory.check_exists()
                first_index = snapshot.index + 1
                contents.files.append(directory.create_file(first_index, capacity_at(first_index, capacity)))
            directory.finish_replacement()
            newest = contents.files[-1]
            # Allocate a quarter step now. `preallocate` adds more later.
            newest.fill(newest.data_size + allocation_size // 4)
            disks = Disks(fs, directory.path, snapshot_path)
            stack.pop_all()
        first = contents.files[0]
        capacity = log_capacity(first.first_index, first.capacity, capacity)
        limits = _FileLimits(capacity, data_size_max, open_files_max, tail_cache_size_max, allocation_size)
        return cls(directory, contents, snapshot, snapshots, limits, disks)

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def path(self) -> str:
        """The log directory."""
        return self._directory.path

    @property
    def capacity(self) -> int:
        """Entries per index file. A file that does not start at a multiple of this holds fewer."""
        return self._limits.capacity

    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        self._check_range(first, last)
        self._check_open()
        cached = self._tail.read(first, last, size_max)
        if cached is not None:
            return cached
        file = self._files[self._position_of(first)]
        with wrap_os_errors(f"read {file.path}"):
            self._touch(file)
            return file.read(first, min(last, file.last_index), size_max)

    def index_files(self) -> list[tuple[str, int, int]]:
        """Return ``(path, first index, last index)`` of every file, including compacted, unpruned files."""
        return [(file.path, file.first_index, file.last_index) for file in self._files]

    def begin_scrub(self, commit_index: int) -> Iterator[Damage | None]:
        """Prepare to verify the snapshot, and the entries up to ``commit_index``, on the disk.

        Returns:
            An iterator for any one thread. Each step reads about 1 MiB, and yields what it has found, or None. A file
            that is compacted meanwhile looks damaged, so check each finding with `is_affected_by`.
        """
        scrubs = [scrub_snapshot(as_snapshot_file(self._snapshot))]
        for file in self._files:
            if file.first_index <= commit_index:
                scrubs.append(self._scrub_file(file, min(file.last_index, commit_index)))
        return itertools.chain.from_iterable(scrubs)

    def _scrub_file(self, file: IndexFile, last: int) -> Iterator[Damage | None]:
        # Entries that the snapshot covers may be corrupt, but opening the log must be able to read them.
        for damage in scrub_index_file(self._directory.fs, file, file.first_index, last):
            if damage is not None and not damage.is_repairable:
                self._damaged_file = file
                yield damage
                return
            yield damage
        if self._damaged_file is file:
            self._damaged_file = None

    def discard_damaged_file(self) -> None:
        """Let `begin_prune` delete the file in which a scrub has found damage, and so all earlier ones, too."""
        self._file_to_discard = self._damaged_file

    def is_affected_by(self, damage: Damage, snapshot: SnapshotBase | None) -> bool:
        """Return whether ``damage`` still matters. ``snapshot`` was the log's snapshot when its scrub began."""
        if damage.last_index is not None:
            return damage.last_index >= self.first_index
        if damage.path == as_snapshot_file(self._snapshot).path:
            return snapshot is self._snapshot
        # Opening the log needs the header even of a file that the snapshot covers.
        return any(file.path == damage.path for file in self._files)

    # --- writing --------------------------------------------------------------------------------------------------

    def append(self, batch: EntryBatch) -> None:
        # One item for each run of consecutive entries with the same term, so an empty batch has none.
        runs = self._check_append(batch)
        if not runs:
            return
        if batch.size >= self._limits.data_size_max:
            self._check_entry_sizes(batch)
        # This does the same as ``with self.writing(...)``, which is too slow for the write path. So does `sync`.
        try:
            self._write(batch)
            self._add(batch, runs)
        except BaseException as error:
            self.write_failed(f"append entries {batch.first_index} to {batch.last_index}", error)
            raise

    def _add(self, batch: EntryBatch, runs: list[tuple[int, int]]) -> None:
        """Make written entries readable."""
        self._indexes.add(batch, runs)
        self._tail.append(batch)
        self.appended_size += batch.size
        # Updated last, so that readers never see a partial append.
        self._last_index = batch.last_index

    def open_tail(self, first: int, size_max: int) -> LogTail | None:
        """Allow the commit loop to append to the newest file; see `LogTail`.

        The permission ends with the next call of any method other than `adopt` and `adopt_sync`.

        Returns:
            The end of the log, with the entries from ``first`` on. None if these entries are not cached or exceed
            ``size_max`` bytes, or if the log needs more than plain appends. Always None in a subclass that overrides
            `append` or `sync`, because the commit loop would bypass these methods.
        """
        file = self._files[-1]
        limits = self._limits
        spare = self._spare
        batches: list[EntryBatch] | None = []
        if first <= self._last_index:
            batches = self._tail.suffix(first, size_max)
        is_overridden = type(self).append is not FileLog.append or type(self).sync is not FileLog.sync
        if batches is None or is_overridden:
            return None
        # `allocated` is negative after a partial allocation, which `IndexFile.allocate` must release first.
        if self.failure is not None or not file.has_checksums or file.allocated < 0:
            return None
        allocated = _TAIL_ALLOCATION_MAX
        if limits.allocation_size:
            allocated = min(file.allocated, _TAIL_ALLOCATION_MAX)
        # The next file is needed once this one is more than half full, unless it already exists.
        spare_count = file.capacity // 2 + 1
        if spare is not None and spare.first_index == file.next_file_index:
            # The file can never reach this count.
            spare_count = file.capacity + 1
        return LogTail(
            batches=batches,
            file=file,
            descriptor=file.handle if type(self._directory.fs) is OsFileSystem else -1,
            data_offset=file.data_offset,
            checksums_offset=file.checksums_offset,
            table_offset=TABLE_OFFSET,
            entry_count=file.count,
            capacity=file.capacity,
            data_size=file.data_size,
            data_size_max=min(limits.data_size_max - 1, allocated),
            allocated=allocated,
            allocation_size=self._allocation_step,
            spare_count=spare_count,
            is_dirty=self._dirty,
            is_syncing=self._syncing.locked(),
        )

    def adopt(self, batch: EntryBatch, write_count: int) -> None:
        """Add entries that the commit loop has written to the file from `open_tail`, in ``write_count`` batches."""
        runs = self._check_append(batch)
        self._files[-1].adopt(batch)
        self._batch_count += write_count
        self._add(batch, runs)

    def adopt_sync(self, is_synced: bool) -> None:
        """Record whether a sync covers all that the commit loop has written."""
        self._dirty = not is_synced

    def _check_entry_sizes(self, batch: EntryBatch) -> None:
        start = 0
        size_max = self._limits.data_size_max
        for index, end in enumerate(batch.ends, batch.first_index):
            if end - start >= size_max:
                raise ValueError(f"entry {index} has {end - start} bytes, but must have fewer than {size_max}")
            start = end

    def _write(self, batch: EntryBatch) -> None:
        """Write entries without syncing them, and start a new file whenever the newest file is full."""
        # The commit loop copies this in `_sync_mark`.
        while len(batch):
            file = self._files[-1]
            available = self._limits.data_size_max - file.data_size - 1
            count = min(file.capacity - file.count, batch.count_within(available))
            ends_early = file is self._file_to_end and file.count > 0
            if count == 0 or ends_early:
                self._start_file(batch.first_index)
                continue
            part = batch.slice(batch.first_index, batch.first_index + count - 1)
            size = file.data_size + part.size
            if size > file.allocated and self._limits.allocation_size:
                file.allocate(size + self._limits.allocation_size // 4)
            self._batch_count += 1
            mark = MARK_NONE
            if not self._dirty:
                mark = self._mark()
            self._dirty = True
            file.write(part, mark)
            if count == len(batch):
                return
            batch = batch.slice(batch.first_index + count, batch.last_index)

    def _mark(self) -> int:
        """Return the sync mark for the first entry that is written after a sync has begun; see ``checksum_segment``."""
        # The commit loop copies this in `_sync_mark`.
        if self._syncing.locked():
            return MARK_SYNCING
        # The last sync has returned, but DURABLE is true only if it succeeded. A failed sync sets `failure` before it
        # releases the lock, so this check cannot miss the failure.
        self.check_writable()
        return MARK_DURABLE

    def _start_file(self, first_index: int) -> None:
        """Sync and close the newest file, then roll over to the next file."""
        self._batch_count = 0
        self._wait_for_sync()
        self._sync_newest()
        full = self._files[-1]
        # The next file would create the directories of a missing log again.
        full.check_in_place()
        with self._locked_files():
            if self._spare is not None and self._spare.first_index == first_index:
                file = self._spare
                self._spare = None
                # Add it first, so that it is closed with the other files if anything fails.
                self._files.append(file)
                self._directory.install_spare(file)
            else:
                capacity = capacity_at(first_index, self._limits.capacity)
                self._files.append(self._directory.create_file(first_index, capacity))
            # A log that was moved meanwhile may lack the next file, and must still open once it is moved back.
            full.check_in_place()
            full.finish(FileState.CONTINUED)
        self._touch(full)

    @contextlib.contextmanager
    def _locked_files(self) -> Iterator[None]:
        """Acquire `_files_lock`, interrupting a `preallocate` that is zero-filling a file."""
        self._files_contended = True
        with self._files_lock:
            self._files_contended = False
            yield

    @property
    def needs_preallocation(self) -> bool:
        return (self._needs_allocation or self._needs_spare) and self.failure is None

    @property
    def _needs_spare(self) -> bool:
        # The commit loop copies this in `_needs_preallocation`.
        newest = self._files[-1]
        spare = self._spare
        is_half_full = 2 * newest.count > newest.capacity
        if not is_half_full:
            return False
        return spare is None or spare.first_index != newest.next_file_index

    @property
    def _allocation_step(self) -> int:
        """The preallocation step of the newest file, or 0 if preallocation is disabled or has nothing left to add."""
        is_fully_allocated = self._files[-1].allocated >= self._limits.data_size_max
        if is_fully_allocated:
            return 0
        return self._limits.allocation_size

    @property
    def _needs_allocation(self) -> bool:
        """Whether the preallocated space is low, and less than the rest of the file is expected to need."""
        # The commit loop copies this in `_needs_preallocation`.
        newest = self._files[-1]
        allocated = newest.allocated
        count = newest.count
        available = allocated - newest.data_size
        step = self._allocation_step
        if not step:
            return False
        if allocated < 0:
            return False  # The last allocation was partial, and has yet to be released.
        if 4 * available >= step:
            return False  # At least a quarter step is left.
        # Compares the available space with the remaining entries times their average size, without dividing.
        return available * count < (newest.capacity - count) * newest.data_size

    def preallocate(self) -> None:
        with self._files_lock:
            newest = self._files[-1]
            limits = self._limits
            if self.failure is None and self._needs_allocation:
                with self.writing(f"allocate {newest.path}"):
                    size = min(newest.data_size + limits.allocation_size, limits.data_size_max)
                    newest.allocate(size, is_idle=False)
            if self.failure is None and self._needs_spare:
                self._create_spare(newest)

    def _create_spare(self, newest: IndexFile) -> None:
        """Create and preallocate the file that follows ``newest``. The caller holds `_files_lock`."""
        limits = self._limits
        first_index = newest.next_file_index
        with self.writing(f"preallocate the file for entry {first_index}"):
            self._close_spare()
            self._spare = self._directory.create_spare(first_index, capacity_at(first_index, limits.capacity))
            # The entries of the next file will probably be as large as those of the newest file.
            expected_size = newest.data_size * limits.capacity // newest.count
            # Allocate between a quarter step and four steps.
            size = max(expected_size, limits.allocation_size // 4)
            size = min(size, 4 * limits.allocation_size, limits.data_size_max)
            has_small_batches = newest.data_size < _FILLED_BATCH_SIZE_MAX * self._batch_count
            if has_small_batches:
                self._spare.fill(size, should_stop=lambda: self._files_contended)
            else:
                self._spare.allocate(size)

    def _close_spare(self) -> None:
        spare = self._spare
        self._spare = None
        if spare is not None:
            spare.close()

    def truncate_after(self, index: int) -> None:
        if not self._check_truncation(index):
            return
        self._wait_for_sync()
        with self.writing(f"truncate after entry {index}"):
            self._sync_newest()
            with self._locked_files():
                self._truncate_files(index)
            self._indexes.truncate_after(index)
            self._tail.truncate_after(index)
        self._last_index = index

    def _truncate_files(self, index: int) -> None:
        files = self._files
        # The position of the file with the new last entry. If no entry is left, the first file is kept, empty.
        newest = max(self._position_of(index), 0)
        for file in reversed(files[newest:]):
            file.truncate(max(index + 1 - file.first_index, 0))
        emptied = files[newest + 1 :]
        del files[newest + 1 :]
        for file in emptied:
            self._recent.pop(file.first_index, None)
            file.close()
        self._directory.remove_files([file.path for file in reversed(emptied)])
        # This file is the newest now, and the newest file must never be released.
        self._recent.pop(files[-1].first_index, None)

    def begin_sync(self) -> Callable[[], None] | None:
        self.check_writable()
        if not self._dirty:
            return None
        if not self._syncing.acquire(blocking=False):
            raise RuntimeError("the previous background sync is still running")
        # Entries that are appended from here on belong to the next sync.
        self._dirty = False
        file = self._files[-1]
        last_index = self.last_index

        def sync() -> None:
            try:
                with self.writing("sync"):
                    file.sync()
                self._background_index = last_index
            finally:
                self._syncing.release()

        return sync

    def _wait_for_sync(self) -> None:
        """Wait for the sync from `begin_sync`, if any. Raises StorageFailedError if it failed."""
        with self._syncing:
            # The caller may go on to remove entries.
            self._background_index = 0
            self.check_writable()

    def sync(self) -> None:
        self._wait_for_sync()
        try:
            self._sync_newest()
        except BaseException as error:
            self.write_failed("sync", error)
            raise

    def _sync_newest(self) -> None:
        if self._dirty:
            self._files[-1].sync()
            self._dirty = False

    def maintain(self) -> None:
        file = self._files[-1]
        count = file.count
        if self._dirty or self._syncing.locked():
            # Only the entries up to the last background sync are known to be durable. If that index is 0 or precedes
            # this file, the count is not positive, and nothing is recorded.
            count = self._background_index + 1 - file.first_index
        if count > 0:
            with self.writing("record the durable entries"):
                file.record_durable(count)

    def shortage(self, snapshot_size: int = 0) -> str | None:
        with self.writing("check free space"):
            newest = self._files[-1]
            # Also checked here, so that an idle peer detects a deleted log.
            newest.check_in_place()
            shortage = self.disks.shortage(snapshot_size)
            own_disk = self.disks.of_log
            # A compaction cannot delete the newest file. To free that file's space, a new file must be started early.
            self._file_to_free = None
            is_worth_freeing = not own_disk.room and snapshot_size and newest.data_size >= _EARLY_ROLLOVER_SIZE
            # `spare_size` is about free disk space, and unrelated to the spare file.
            if is_worth_freeing and own_disk.spare_size():
                self._file_to_free = newest
                # zmq-raft cannot read past a file that ends before its capacity. So the file normally ends only once a
                # compaction has reached it; see `_release_newest`. But with a lowered size limit, this log has such
                # files anyway, and the file can end at once.
                if self._limits.data_size_max < INDEX_FILE_DATA_SIZE_MAX:
                    self._file_to_end = newest
            return shortage

    def spare_size(self) -> float:
        with self.writing("check free space"):
            return self.disks.of_log.spare_size()

    def snapshot_spare_size(self) -> float:
        with self.writing("check free space"):
            return self.disks.of_snapshot.spare_size()

    # --- compaction -----------------------------------------------------------------------------------------------

    def size_between(self, first: int, last: int) -> int:
        if first > last:
            return 0
        self._check_range(first, last)
        size = 0
        for file in self._files[self._position_of(first) : self._position_of(last) + 1]:
            if first <= file.first_index and file.last_index <= last:
                size += file.data_size
            else:
                with wrap_os_errors(f"read {file.path}"):
                    self._touch(file)
                    end = file.file_offset(min(last, file.last_index) + 1)
                    start = file.file_offset(max(first, file.first_index))
                    size += end - start
        return size

    def begin_snapshot(self, index: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        return self._snapshots.begin(index, self._term_of_snapshot(index), context)

    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        self._check_compaction(snapshot)
        as_snapshot_file(snapshot)  # Only checks the type, so that a snapshot of another log fails early.
        return lambda: self._activate(snapshot)

    def _activate(self, snapshot: SnapshotBase) -> None:
        with self.writing(f"install the snapshot of entry {snapshot.index}"):
            self._snapshots.activate(snapshot)

    def compact(self, snapshot: SnapshotBase) -> None:
        self._check_compaction(snapshot)
        # The previous snapshot may still have readers. Its file is closed when it is garbage-collected.
        self._snapshot = snapshot

    def begin_prune(self, keep_files: int | None = 0) -> Callable[[], None] | None:
        self.check_writable()
        # ``keep_files`` is the number of obsolete log files to keep. None keeps all of them, so only backups are
        # deleted. With 0, even the newest file may be ended, so that it can be deleted too.
        if keep_files == 0 or self._file_to_discard is self._files[-1]:
            self._release_newest()
        fs = self._directory.fs
        backups = []
        if not self._cleanup_failed:
            backups = rotated_paths(fs, self.path, self._snapshots.kept_max) + self._snapshots.surplus_paths()
        paths: list[str] = []
        if keep_files is not None:
            removable = self.removable_files()
            paths = removable[: max(len(removable) - keep_files, 0)]
        if self._file_to_discard is not None and self._file_to_discard in self._files[len(paths) :]:
            paths = self.removable_files()[: self._files.index(self._file_to_discard) + 1]
        if not paths and not backups:
            return None
        files = self._files
        with self._locked_files():
            removed = files[: len(paths)]
            del files[: len(paths)]
        for file in removed:
            self._recent.pop(file.first_index, None)
            file.close()

        def remove() -> None:
            if not self._cleanup_failed:
                self._cleanup_failed = not try_remove(fs, backups)
            with self._removing:
                # If a snapshot has replaced the log meanwhile, these files were archived with its directory.
                if self._files is files:
                    with self.writing("remove files that are no longer needed"):
                        # An operator may have deleted or archived some of them already.
                        self._directory.remove_files([path for path in paths if fs.kind(path) is not None])

        return remove

    def _release_newest(self) -> None:
        """End the newest file once a compaction has reached it, if it must be deleted for its space or its damage."""
        newest = self._files[-1]
        if newest not in (self._file_to_free, self._damaged_file) or self._obsolete_index < newest.first_index:
            return
        self._file_to_end = newest
        # A full disk may reject the next append, which would otherwise start the new file.
        if self._obsolete_index == newest.last_index:
            with self.writing(f"start the file for entry {newest.last_index + 1}"):
                self._start_file(newest.last_index + 1)

    @property
    def _obsolete_index(self) -> int:
        """The last entry that is no longer needed, not even for its request id."""
        if self.lacks_request_ids:
            return min(self._snapshot.index, self.prune_index)
        return self._snapshot.index

    def removable_files(self) -> list[str]:
        """List the index files that can be pruned.

        The snapshot covers all their entries, and their request ids are either in the snapshot or expired.

        Returns:
            Their paths, oldest first.
        """
        last = self._obsolete_index
        return [file.path for file in self._files[:-1] if file.last_index <= last]

    def find_snapshot(self) -> SnapshotBase | None:
        return self._snapshots.find_pending()

    def discard_snapshot(self) -> None:
        self._snapshots.discard_pending()

    # --- snapshot installation ----------------------------------------------------------------------------------------

    def _receive(self, index: int, term: int, size: int, context: SnapshotContext) -> SnapshotReceiver:
        self._check_open()
        return self._snapshots.receive(index, term, size, context)

    def install(self, snapshot: SnapshotBase) -> None:
        self._check_received(snapshot)
        # Crash recovery compares the snapshot with the log, so the whole log must be durable first.
        self.sync()
        self._activate(snapshot)
        if self.term_at(snapshot.index) != snapshot.term:
            with (
                self.writing(f"start a new log after the snapshot of entry {snapshot.index}"),
                self._removing,
                self._locked_files(),
            ):
                self._reset(snapshot)
        self._snapshot = snapshot

    def _reset(self, snapshot: SnapshotBase) -> None:
        """Replace this log with an empty one. After a crash, `open_log` completes the replacement."""
        self._close_spare()
        self._directory.remove_spare()
        self._recent.clear()
        self._tail.truncate_after(-1)  # Drops all entries.
        self._dirty = False
        self._batch_count = 0
        contents = discard_log(self._directory, self._indexes, snapshot, Findings())
        first_index = snapshot.index + 1
        contents.files.append(self._directory.create_file(first_index, capacity_at(first_index, self._limits.capacity)))
        self._directory.finish_replacement()
        self._indexes = contents
        self._files = contents.files
        self._last_index = snapshot.index

    def close(self) -> None:
        """Close the files without syncing. Unsynced entries may be lost, as in a crash."""
        if self._closed:
            return
        self._closed = True
        with self._syncing, self._locked_files():
            if self.failure is None and not self._dirty:
                # If this fails, the next `open` recovers the file as it does after a crash.
                with contextlib.suppress(OSError):
                    self._files[-1].finish()
            if self._spare is not None:
                self._close_spare()
                # A leftover spare file is harmless.
                with contextlib.suppress(OSError):
                    self._directory.remove_spare()
            self.fail(StorageError("it is closed"))
        self._tail = TailCache(size_max=0)
        self._indexes.close()
        if self._receiver is not None:
            self._receiver.abort()
        self._snapshot.close()

    def _check_open(self) -> None:
        if self._closed:
            raise StorageError(f"the log {self.path} is closed")

    def _position_of(self, index: int) -> int:
        """Return the position of the file for an index, or -1 if the index is before the first file."""
        return bisect_right(self._files, index, key=_FIRST_INDEX) - 1

    def _touch(self, file: IndexFile) -> None:
        """Mark a file as recently used, and release the least recently used file if too many are open."""
        if file is self._files[-1]:
            return
        self._recent[file.first_index] = file
        self._recent.move_to_end(file.first_index)
        if len(self._recent) >= self._limits.open_files_max:
            _, least_recent = self._recent.popitem(last=False)
            least_recent.release()
