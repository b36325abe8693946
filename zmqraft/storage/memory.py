"""A log, snapshots and a peer's state in memory, for tests and for clusters that may forget everything.

Durability is only simulated: `crash` returns what had been synced. The contract tests run over these classes and over
those on files, so whatever works with one works with the other.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable

from zmqraft.api.persistence import PeersValue, PersistenceBase
from zmqraft.api.snapshot import SnapshotBase, SnapshotContext
from zmqraft.constants import REQUEST_ID_CACHE_MAX, REQUEST_ID_TTL_MS
from zmqraft.errors import StorageError, StorageFailedError
from zmqraft.protocol import EntryBatch
from zmqraft.storage.fs.failure import FailStop
from zmqraft.storage.log.indexed_log import IndexedLog, LogIndexes, ReceiverBase
from zmqraft.storage.request_index import RequestIndex
from zmqraft.storage.state.raft_persistence import check_vote


class MemorySnapshot(SnapshotBase):
    """A snapshot in a bytes object."""

    index = term = size = 0
    context = SnapshotContext()

    def __init__(
        self, index: int = 0, term: int = 0, data: bytes = b"", context: SnapshotContext | None = None
    ) -> None:
        self.index, self.term, self.size = index, term, len(data)
        self.context = context or SnapshotContext()
        self._data = data

    def read(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]

    def close(self) -> None:
        pass


class _MemoryReceiver(ReceiverBase):
    """A snapshot that is being received."""

    offset = 0

    def __init__(self, index: int, term: int, size: int, context: SnapshotContext) -> None:
        self.index, self.term, self.size = index, term, size
        self._context = context
        self._data: bytearray | None = bytearray()

    def _open_data(self) -> bytearray:
        if self._data is None:
            raise StorageError("the snapshot is already finished or aborted")
        return self._data

    def write(self, chunk: bytes | memoryview) -> None:
        data = self._open_data()
        self.check_fits(chunk)
        data += chunk
        self.offset = len(data)

    def finish(self) -> SnapshotBase:
        data = self._open_data()
        self.check_complete()
        self._data = None
        self.received = MemorySnapshot(self.index, self.term, bytes(data), self._context)
        return self.received

    def abort(self) -> None:
        self._data = None


class MemoryLog(IndexedLog):
    """A log with its entries in a list."""

    def __init__(
        self,
        *,
        snapshot: SnapshotBase | None = None,
        request_id_ttl: int | None = REQUEST_ID_TTL_MS,
        request_id_cache_max: int | None = REQUEST_ID_CACHE_MAX,
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Make an empty log behind ``snapshot``. ``clock`` is as in `RequestIndex`, the rest as in `FileLog.open`."""
        snapshot = snapshot or MemorySnapshot()
        requests = RequestIndex(request_id_ttl, request_id_cache_max, clock)
        requests.refuse_until(snapshot.context.requests_forgotten_until)
        requests.add_packed(snapshot.context.request_ids, snapshot.index)
        super().__init__("the log in memory", LogIndexes(requests), snapshot, snapshot.index)
        self._frames: list[bytes] = []
        self._durable_frames: list[bytes] = []
        # How many entries at the beginning are known to be the same in both lists.
        self._common = 0
        # The snapshot that is left after a crash. It may be newer than the one that `compact` got.
        self._durable_snapshot = snapshot
        # The function from `begin_sync` that has not run yet.
        self._syncing: Callable[[], None] | None = None

    def append(self, batch: EntryBatch) -> None:
        self._indexes.note(batch, self._check_append(batch))
        self._frames += batch.frames()
        self._last_index += len(batch)

    def truncate_after(self, index: int) -> None:
        if self._is_truncation(index):
            self._finish_sync()
            count = index - self._snapshot.index
            del self._frames[count:]
            self._common = min(self._common, count)
            self._indexes.truncate_after(index)
            self._last_index = index

    def sync(self) -> None:
        self.check_writable()
        self._finish_sync()
        if self._is_dirty:
            self._make_durable(len(self._frames))

    def begin_sync(self) -> Callable[[], None] | None:
        self.check_writable()
        if not self._is_dirty:
            return None
        count = len(self._frames)

        def finish() -> None:
            if self._syncing is finish:
                self._syncing = None
                self._make_durable(count)

        self._syncing = finish
        return finish

    def _finish_sync(self) -> None:
        if self._syncing is not None:
            self._syncing()

    @property
    def _is_dirty(self) -> bool:
        return not self._common == len(self._frames) == len(self._durable_frames)

    def _make_durable(self, count: int) -> None:
        self._durable_frames[self._common :] = self._frames[self._common : count]
        self._common = count

    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        self._check_range(first, last)
        frames: list[bytes] = []
        for frame in self._frames[first - self.first_index : last - self._snapshot.index]:
            size_max -= len(frame)
            if size_max < 0 and frames:
                break
            frames.append(frame)
        return EntryBatch.from_checked_frames(first, frames)

    def size_between(self, first: int, last: int) -> int:
        return self.read(first, last, sum(map(len, self._frames))).size if first <= last else 0

    def begin_snapshot(self, index: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        term = self._term_of_snapshot(index)
        return lambda chunks: MemorySnapshot(index, term, b"".join(chunks), context)

    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        self._check_compaction(snapshot)

        def place() -> None:
            if snapshot.index > self._durable_snapshot.index:
                self._durable_snapshot = snapshot

        return place

    def compact(self, snapshot: SnapshotBase) -> None:
        self._check_compaction(snapshot)
        self._finish_sync()
        count = snapshot.index - self._snapshot.index
        del self._frames[:count], self._durable_frames[:count]
        self._common = max(self._common - count, 0)
        self._snapshot = snapshot

    def _receive(self, index: int, term: int, size: int, context: SnapshotContext) -> ReceiverBase:
        return _MemoryReceiver(index, term, size, context)

    def install(self, snapshot: SnapshotBase) -> None:
        self._check_received(snapshot)
        self.sync()
        self._durable_snapshot = snapshot
        if self.term_at(snapshot.index) == snapshot.term:
            self.compact(snapshot)
        else:
            vars(self).update(vars(self._empty(snapshot)))

    def _empty(self, snapshot: SnapshotBase) -> MemoryLog:
        """Return a log with the same settings, but without entries."""
        requests = self.request_index
        return MemoryLog(
            snapshot=snapshot,
            request_id_ttl=requests.ttl_ms,
            request_id_cache_max=requests.count_max,
            clock=requests.clock,
        )

    def close(self) -> None:
        pass

    def crash(self) -> MemoryLog:
        """Return a new log with everything that was synced, as after a crash. This one refuses all later writes."""
        self.fail(StorageFailedError("the log has crashed"))
        log = self._empty(self._durable_snapshot)
        # Ids below the snapshot are kept, as they are in files.
        log._indexes.requests = RequestIndex(
            self.request_index.ttl_ms, self.request_index.count_max, self.request_index.clock
        )
        log.request_index.refuse_until(self.request_index.forgotten_until)
        log.request_index.add_packed(self.request_index.packed(log.last_index), log.last_index)
        frames = self._durable_frames[log.last_index - self._snapshot.index :]
        if frames:
            log.append(EntryBatch.from_frames(log.first_index, frames))
            log.sync()
        return log


class MemoryPersistence(FailStop, PersistenceBase):
    """The state of a peer in memory."""

    current_term = 0
    voted_for: str | None = None
    peers_update_request: bytes | None = None
    peers_index: int | None = None
    cluster_id: str | None = None
    admission: str | None = None
    _peers: PeersValue | None = None

    def __init__(self) -> None:
        super().__init__("the state in memory")

    @property
    def peers(self) -> PeersValue | None:
        return copy.deepcopy(self._peers)

    def update_vote(self, current_term: int, voted_for: str | None) -> None:
        self.check_writable()
        check_vote((self.current_term, self.voted_for), current_term, voted_for)
        self.current_term, self.voted_for = current_term, voted_for

    def update_peers(self, peers: PeersValue, request_id: bytes | None, index: int | None) -> None:
        self.check_writable()
        self._peers, self.peers_update_request, self.peers_index = copy.deepcopy(peers), request_id, index

    def update_cluster_id(self, cluster_id: str) -> None:
        self.check_writable()
        self.cluster_id = cluster_id

    def update_admission(self, admission: str) -> None:
        self.check_writable()
        self.admission = admission

    def close(self) -> None:
        pass

    def crash(self) -> MemoryPersistence:
        """Return a new object with everything that was stored, as after a crash. This one refuses all later updates."""
        state = copy.copy(self)
        state.failure = None
        self.fail(StorageFailedError("the state has crashed"))
        return state
