"""The interface of the log: durable storage for entries and for the snapshot before them.

Readers see the effect of `append` and `truncate_after` at once, but it is durable only after `sync`. Until then, the
peer must not tell anybody. After a failed write or sync, every later write raises StorageFailedError.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
    from zmqraft.api.state_machine import StateMachineBase
    from zmqraft.protocol import EntryBatch
    from zmqraft.storage.request_index import RequestIndex

__all__ = ["LogBase"]

#: The default size of the batches from `LogBase.batches`, in bytes.
_BATCH_SIZE_MAX = 1024 * 1024


class LogBase(ABC):
    """The entries from ``first_index`` to ``last_index``, after a snapshot that replaces all entries before them.

    ``snapshot.index + 1 == first_index <= last_index + 1`` always holds. `zmqraft.server.FileLog` is the standard
    implementation.
    """

    @property
    @abstractmethod
    def first_index(self) -> int:
        """The index of the first entry that can be read; 1 if the log was never compacted."""

    @property
    @abstractmethod
    def last_index(self) -> int:
        """The index of the last entry, synced or not; ``first_index - 1`` if there is none."""

    @property
    @abstractmethod
    def last_term(self) -> int:
        """The term of the last entry, or of the snapshot if there is none."""

    @property
    @abstractmethod
    def snapshot(self) -> SnapshotBase:
        """The snapshot before the first entry. Its index, term and size are 0 if the log was never compacted."""

    @abstractmethod
    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or of the snapshot at its own index. None if there is neither."""

    @abstractmethod
    def term_runs(self) -> list[tuple[int, int]]:
        """Return ``(index, term)`` for the first entry and for each entry whose term differs from the one before."""

    @abstractmethod
    def config_indexes(self) -> list[int]:
        """Return the indexes of the CONFIG entries, in rising order."""

    @abstractmethod
    def append(self, batch: EntryBatch) -> None:
        """Add entries to the end of the log. They are durable only after `sync`.

        Raises ValueError unless ``batch.first_index == last_index + 1``, and StorageFailedError if this or an earlier
        write failed.
        """

    @abstractmethod
    def truncate_after(self, index: int) -> None:
        """Remove all entries above ``index``. This is durable only after `sync`.

        Raises ValueError if ``index`` is below ``first_index - 1``, and StorageFailedError if this or an earlier write
        failed.
        """

    @abstractmethod
    def sync(self) -> None:
        """Make all changes so far durable. Raises StorageFailedError if that fails, and every time after that."""

    def begin_sync(self) -> Callable[[], None] | None:
        """Return a function that makes all changes so far durable, or None if they are.

        The function may run in another thread while entries are appended. It raises the same errors as `sync`. Until it
        has returned, do not call `begin_sync` again or change the log in any other way.
        """
        self.sync()
        return None

    @abstractmethod
    def read(self, first: int, last: int, size_max: int) -> EntryBatch:
        """Return the entries from ``first`` to ``last``, or as many as fit into ``size_max`` bytes, but at least one.

        Raises ValueError if the range is empty or not within the log, and CorruptionError if the stored data is
        damaged.
        """

    def batches(self, first: int, last: int, size_max: int = _BATCH_SIZE_MAX) -> Iterator[EntryBatch]:
        """Return the entries from ``first`` to ``last`` in batches. See `read`, which may not be enough for a range."""
        while first <= last:
            batch = self.read(first, last, size_max)
            yield batch
            first = batch.last_index + 1

    def feed_state_machine(self, machine: StateMachineBase, last: int, term: int) -> None:
        """Bring a state machine to the state after the entry at ``last``, which must be committed.

        It is restored from the snapshot if necessary, and then gets the entries that it has not applied yet. ``term``
        is passed to `StateMachineBase.apply_entries`. Exceptions of the state machine are passed on.
        """
        applied, snapshot = machine.last_applied, self.snapshot
        if applied < snapshot.index:
            machine.restore(snapshot)
            applied = snapshot.index
        for batch in self.batches(applied + 1, last):
            machine.apply_entries(batch, term)

    @property
    @abstractmethod
    def request_index(self) -> RequestIndex:
        """The request ids of the entries: a ``RequestIndex(ttl_ms, count_max)`` of `zmqraft.storage.request_index`.

        The log updates it with each `append` and `truncate_after`. Compaction removes no ids from it.
        """

    def find_request(self, request_id: bytes) -> int | None:
        """Return the index of the entry with this request id, or None if the id is new or forgotten.

        The entry may be below the first index.
        """
        return self.request_index.find(request_id)

    @property
    def requests_forgotten_until(self) -> int:
        """The highest time in a request id that may be forgotten, in seconds since the epoch; 0 if none was forgotten.

        An unknown id with this time or an earlier one must be refused, because its update may be in the log already.
        """
        return self.request_index.forgotten_until

    @property
    def lacks_request_ids(self) -> bool:
        """Whether the snapshot lacks request ids that the log still remembers, because it comes from zmq-raft."""
        return self.snapshot.requests_forgotten_until > self.requests_forgotten_until

    @property
    def prune_index(self) -> int:
        """The index just below the first entry whose request id is remembered, or the last index if there is none."""
        return self.request_index.prune_index(self.last_index)

    # --- compaction (section 7): a snapshot replaces the first entries ------------------------------------------------

    @abstractmethod
    def size_between(self, first: int, last: int) -> int:
        """Return the size in bytes of the entries from ``first`` to ``last``, or 0 if there are none.

        All of them must be within the log.
        """

    def packed_requests(self, last: int) -> bytes:
        """Return the remembered request ids of the entries up to ``last``, in the form of
        `SnapshotContext.request_ids`."""
        return self.request_index.packed(last)

    @abstractmethod
    def begin_snapshot(self, index: int, context: SnapshotContext) -> Callable[[Iterable[bytes]], SnapshotBase]:
        """Return a function that writes a snapshot of the state at ``index`` from chunks of data.

        The function may run in another thread while the log is used. It returns the complete, durable snapshot. The log
        does not change until `begin_compaction` and `compact`. If the chunks raise an exception, the function raises
        it, too. If writing fails, it raises StorageFailedError. In both cases there is no snapshot, and nothing has
        changed. Write one snapshot at a time.

        Raises ValueError if ``index`` is not above the current snapshot, or is above the last entry.
        """

    @abstractmethod
    def begin_compaction(self, snapshot: SnapshotBase) -> Callable[[], None]:
        """Prepare to replace the log's snapshot with a newer one from `begin_snapshot`.

        Returns a function that makes the change durable. It may run in another thread while the log is used. Call
        `compact` after it. All entries up to the snapshot's index must be committed and synced.

        The function raises StorageFailedError, and so does any later write. If a newer snapshot was installed
        meanwhile, it does nothing, and `compact` raises ValueError.

        Raises ValueError if the snapshot's index is not above the current snapshot or is above the last entry, or if
        the entry at that index has another term.
        """

    @abstractmethod
    def compact(self, snapshot: SnapshotBase) -> None:
        """Use the snapshot that `begin_compaction` has made durable, and move the first index to the entry after it.

        Request ids stay, and readers of the previous snapshot can finish. Raises ValueError like `begin_compaction`.
        """

    def begin_prune(self, keep_files: int | None = 0) -> Callable[[], None] | None:
        """Return a function that deletes files that are no longer needed, or None if there are none.

        These are logs that a leader's snapshot has replaced, except the newest. They are also files whose entries the
        snapshot has replaced, except the newest ``keep_files`` (None keeps all). If the snapshot lacks request ids of
        these entries, the files stay until the ids are forgotten.

        The function may run in another thread while the log is used, and the deletion is durable when it returns. It
        raises StorageFailedError, and so does any later write.
        """
        return None

    def find_snapshot(self) -> SnapshotBase | None:
        """Return a complete snapshot that was written before a restart but not used for a compaction, or None.

        A damaged one is ignored. May be called from another thread, but only before the first `begin_snapshot`.
        """
        return None

    # --- snapshots from the leader (section 7) ------------------------------------------------------------------------

    @abstractmethod
    def begin_receive(self, index: int, term: int, size: int, context: SnapshotContext) -> SnapshotReceiver:
        """Start to receive a snapshot with ``size`` bytes of data from the leader.

        The log does not change until `install`. A snapshot that was begun before and not installed is given up.
        ``context`` also comes from the leader. If it sends none, pass `SnapshotContext.unknown`.

        Raises ValueError if ``index`` is not above the current snapshot. Raises StorageFailedError if writing fails;
        the log is still usable then.
        """

    @abstractmethod
    def install(self, snapshot: SnapshotBase) -> None:
        """Replace the log's snapshot with the one that was received last. This is durable on return.

        If the log contains the snapshot's last entry, with the same term, this is a compaction: the entries after it
        and all request ids stay. Otherwise the whole log is replaced: it has no entries, and remembers only the request
        ids in the snapshot's context, with its `requests_forgotten_until`. So the snapshot's index must be above the
        commit index.

        Functions from `begin_compaction` and `begin_prune` and a call of `prepare` may still be running. They do no
        harm.

        Raises ValueError if the snapshot is not the one received last, or is not above the current one. Raises
        StorageFailedError if writing fails, and so does any later write.
        """

    def shortage(self) -> str | None:
        """Return why the disk has too little room for updates, as a text for operators and clients, or None.

        The peer calls this several times a second. A leader then stops accepting updates, but a follower must still
        store what its leader sends, so `append` must go on working. Raises StorageError if the log cannot be used any
        more.
        """
        return None

    @property
    def needs_preparation(self) -> bool:
        """Whether `prepare` has something to do now."""
        return False

    def prepare(self) -> None:
        """Do work in advance that would delay a later append, such as creating the next file.

        May be called from another thread while the other methods are in use. Raises StorageFailedError if it fails, and
        so does any later write.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the files, without a sync. May be called twice."""
