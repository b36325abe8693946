"""Contract tests for `zmqraft.api.LogBase`.

The tests check only the documented guarantees, so any log that passes can replace `FileLog`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import ClassVar

from zmqraft.api.log import LogBase
from zmqraft.api.snapshot import SnapshotBase, SnapshotContext
from zmqraft.errors import StorageError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.testing.contracts.base import check, check_raises
from zmqraft.testing.contracts.entries import (
    batch_of,
    expire_request_ids,
    make_entry,
    random_entry,
    read_all,
    request_id_at,
)

_PEERS = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]


def compact_log(log: LogBase, index: int, data: bytes) -> None:
    """Take a snapshot, and compact the log with it."""
    context = SnapshotContext(_PEERS, 1, log.packed_requests(index), 7)
    snapshot = log.begin_snapshot(index, context)([data])
    log.begin_compaction(snapshot)()
    log.compact(snapshot)


def receive_snapshot(log: LogBase, index: int, term: int, data: bytes, context: SnapshotContext) -> SnapshotBase:
    """Receive a snapshot in chunks of 5 bytes, as if a leader had sent it."""
    receiver = log.begin_receive(index, term, len(data), context)
    for start in range(0, len(data), 5):
        check(receiver.offset, start, "the offset of the next chunk")
        receiver.write(data[start : start + 5])
    return receiver.finish()


class LogContract(ABC):
    """Contract tests for a log. Subclass it and implement `open_log`.

    Attributes:
        seeds: The seeds for the randomized tests.
    """

    seeds: ClassVar[Sequence[int]] = range(12)

    @abstractmethod
    def open_log(self, name: str, snapshot: tuple[int, int, bytes] = (0, 0, b"")) -> LogBase:
        """Open a log, or close and reopen it as a restarted process would.

        Args:
            name: Identifies the log. It is empty on the first call with this name.
            snapshot: ``(index, term, data)`` of the snapshot that precedes a new log.

        Returns:
            The log under test. A reopened log must contain every synced entry, and may contain unsynced
            entries.
        """

    # --- random operations ------------------------------------------------------------------------------------------

    def test_random_operations_match_model(self) -> None:
        """Random appends, truncations, syncs and restarts give the same result as a plain list."""
        for seed in self.seeds:
            self._run_operations(Random(seed), f"random-{seed}")

    def _run_operations(self, random: Random, name: str) -> None:
        model = _Model()
        log = self.open_log(name)
        term = 1
        for _ in range(60):
            action = random.random()
            if action < 0.6:
                entries = []
                for index in range(log.last_index + 1, log.last_index + 1 + random.choice([1, 1, 2, 5, 12, 30])):
                    term += random.random() < 0.05
                    entries.append(random_entry(random, index, term))
                log.append(EntryBatch.from_entries(entries))
                model.entries += entries
            elif action < 0.75:
                index = random.randint(0, log.last_index) if random.random() < 0.3 else max(log.last_index - 3, 0)
                log.truncate_after(index)
                del model.entries[index:]
            elif action < 0.85:
                log.sync()
            elif action < 0.95:
                log.sync()
                log = self.open_log(name)
            model.check(log, random)
        check(read_all(log), model.entries, f"all entries ({name})")
        log.close()

    def test_request_id_is_found_or_expired(self) -> None:
        """Every request id is indexed or below the expiry watermark, which never decreases, even with clock skew."""
        for seed in self.seeds:
            self._run_expiry(Random(seed), f"expiry-{seed}")

    def _run_expiry(self, random: Random, name: str) -> None:
        log = self.open_log(name)
        entries: list[LogEntry] = []
        now = 1_700_000_000
        expired_until = 0
        for _ in range(30):
            now += random.choice([0, 1, 100, 3600, 40_000])
            for _ in range(random.choice([1, 5, 20])):
                seconds = now + random.choice([0, 0, 0, -5, 300, -100_000, 100_000])
                index = log.last_index + 1
                entries.append(LogEntry(index, 1, EntryType.STATE, request_id_at(seconds, index), b"data"))
                log.append(batch_of(entries[-1]))
            if random.random() < 0.2:
                log.truncate_after(log.last_index - random.randint(0, min(len(entries), 9)))
                del entries[log.last_index :]
            if random.random() < 0.2:
                log.sync()
                log = self.open_log(name)
                expired_until = 0
            check(log.requests_expired_until >= expired_until, True, "requests_expired_until does not decrease")
            expired_until = log.requests_expired_until
            for entry in entries:
                index_found = log.find_request(entry.request_id)
                if index_found is None:
                    seconds = int.from_bytes(entry.request_id[:4], "big")
                    check(seconds <= expired_until, True, f"the id of {entry} is expired")
                else:
                    check(index_found, entry.index, f"find_request of {entry}")
        log.close()

    # --- individual guarantees ----------------------------------------------------------------------------------------

    def test_empty_log(self) -> None:
        """An empty log begins with entry 1, after the empty snapshot."""
        log = self.open_log("empty")
        check((log.first_index, log.last_index, log.last_term), (1, 0, 0), "first_index, last_index, last_term")
        check((log.snapshot.index, log.snapshot.term, log.snapshot.size), (0, 0, 0), "the snapshot")
        check(log.snapshot.read(0, 10), b"", "the snapshot data")
        check((log.term_runs(), log.config_indexes(), log.prune_index), ([], [], 0), "runs, configs, prune_index")
        check(log.find_request(bytes(12)), None, "find_request of the zero id")
        check_raises(ValueError, "reading a missing entry", log.read, 1, 1, 100)
        log.sync()
        log = self.open_log("empty")
        check((log.first_index, log.last_index), (1, 0), "first_index and last_index after reopening")
        log.close()

    def test_synced_entries_survive_restart(self) -> None:
        """Unsynced entries may be lost, but are never altered and leave no gap."""
        log = self.open_log("synced")
        entries = [make_entry(index, 1 + index // 10, b"%d" % index) for index in range(1, 41)]
        log.append(batch_of(*entries[:25]))
        log.sync()
        log.append(batch_of(*entries[25:]))
        log = self.open_log("synced")
        found = read_all(log)
        check(found, entries[: max(len(found), 25)], "the entries after reopening")
        log.close()

    def test_begin_sync(self) -> None:
        """The returned function syncs the existing entries in another thread, concurrently with appends."""
        log = self.open_log("begin-sync")
        entries = [make_entry(index) for index in range(1, 11)]
        log.append(batch_of(*entries[:5]))
        finish = log.begin_sync()
        if finish is not None:
            with ThreadPoolExecutor(1) as executor:
                synced = executor.submit(finish)
                log.append(batch_of(*entries[5:8]))
                synced.result()
        log.append(batch_of(*entries[log.last_index :]))
        log.sync()
        check(log.begin_sync(), None, "begin_sync when everything is durable")
        log = self.open_log("begin-sync")
        check(read_all(log), entries, "the entries after reopening")
        log.close()

    def test_append_batch_slice(self) -> None:
        """A slice shares its bytes with the rest of the batch."""
        log = self.open_log("slice")
        whole = batch_of(*(make_entry(index, data=b"%d" % index) for index in range(1, 21)))
        log.append(whole.slice(1, 5))
        log.append(whole.slice(6, 17))
        check(read_all(log), list(whole)[:17], "the entries")
        log.close()

    def test_read_respects_size_limit(self) -> None:
        """A read returns as many entries as fit into the size, but at least one."""
        log = self.open_log("reading")
        entries = [make_entry(index, data=b"x" * index) for index in range(1, 11)]
        log.append(batch_of(*entries))
        sizes = [len(entry.to_bytes()) for entry in entries]
        for size_max, count in ((0, 1), (sizes[0], 1), (sum(sizes[:3]) - 1, 2), (sum(sizes[:3]), 3), (1 << 30, 10)):
            check(list(log.read(1, 10, size_max)), entries[:count], f"the entries that fit in {size_max} bytes")
        check(list(log.read(4, 6, 1 << 30)), entries[3:6], "entries 4 to 6")
        for first, last in ((0, 1), (1, 11), (11, 11), (5, 4)):
            check_raises(ValueError, f"reading {first} to {last}", log.read, first, last, 100)
        log.close()

    def test_rejects_non_contiguous_append(self) -> None:
        """Entries with the wrong index or a lower term are rejected without side effects."""
        log = self.open_log("rejected")
        log.append(batch_of(make_entry(1, 2), make_entry(2, 3)))
        for bad in (
            batch_of(make_entry(2, 3)),
            batch_of(make_entry(4, 3)),
            batch_of(make_entry(3, 2)),
            batch_of(make_entry(3, 5), make_entry(4, 4)),
        ):
            check_raises(ValueError, f"appending {bad}", log.append, bad)
            state = (log.last_index, log.last_term, log.term_runs())
            check(state, (2, 3, [(1, 2), (2, 3)]), "last_index, last_term, term_runs")
            expected = 2 if bad.first_index == 2 else None
            check(log.find_request(bad.request_id(0)), expected, "find_request of a rejected entry")
        log.append(EntryBatch.empty(3))
        log.append(batch_of(make_entry(3, 3)))
        check(read_all(log), [make_entry(1, 2), make_entry(2, 3), make_entry(3, 3)], "the entries")
        log.close()

    def test_truncate(self) -> None:
        """The log can be truncated down to its first index. Truncating past its end is a no-op."""
        log = self.open_log("truncating")
        log.append(batch_of(make_entry(1), make_entry(2)))
        check_raises(ValueError, "truncating after -1", log.truncate_after, -1)
        log.truncate_after(2)
        log.truncate_after(5)
        check(log.last_index, 2, "last_index")
        log.truncate_after(1)
        check(
            (log.last_index, log.find_request(make_entry(2).request_id)),
            (1, None),
            "last_index and the id of truncated entry 2",
        )
        log.truncate_after(0)
        check((log.last_index, log.last_term), (0, 0), "last_index and last_term")
        log.close()

    def test_append_after_truncate(self) -> None:
        """After a restart, the log has the new entries, but no truncated entry."""
        log = self.open_log("replacing")
        log.append(batch_of(*(make_entry(index) for index in range(1, 31))))
        log.sync()
        log.truncate_after(5)
        new = [make_entry(6, 2, b"new"), make_entry(7, 2, b"x" * 100, EntryType.CONFIG)]
        log.append(batch_of(*new))
        log.sync()
        log = self.open_log("replacing")
        check(read_all(log), [*(make_entry(index) for index in range(1, 6)), *new], "the entries")
        check(log.config_indexes(), [7], "config_indexes")
        check(log.find_request(make_entry(20).request_id), None, "find_request of a truncated entry")
        log.close()

    def test_log_starts_after_snapshot(self) -> None:
        """The snapshot's term serves as the term of the entry before ``first_index``."""
        log = self.open_log("above", (50, 6, b"snapshot"))
        state = (log.first_index, log.last_index, log.last_term, log.prune_index)
        check(state, (51, 50, 6, 50), "first_index, last_index, last_term, prune_index")
        check([log.term_at(index) for index in (49, 50, 51)], [None, 6, None], "term_at 49 to 51")
        check((log.snapshot.index, log.snapshot.term, log.snapshot.size), (50, 6, 8), "the snapshot")
        check(log.snapshot.read(4, 100), b"shot", "the snapshot data")
        check_raises(ValueError, "a term below the snapshot's", log.append, batch_of(make_entry(51, 5)))
        log.append(batch_of(make_entry(51, 6), make_entry(52, 7)))
        check(log.term_runs(), [(51, 6), (52, 7)], "term_runs")
        check_raises(ValueError, "truncating below the snapshot", log.truncate_after, 49)
        log.sync()
        log = self.open_log("above", (50, 6, b"snapshot"))
        check(read_all(log), [make_entry(51, 6), make_entry(52, 7)], "the entries after reopening")
        log.truncate_after(50)
        check((log.last_index, log.last_term), (50, 6), "last_index and last_term")
        log.close()

    def test_compact(self) -> None:
        """The log begins after the new snapshot, request ids are kept, and the old snapshot can still be read."""
        log = self.open_log("compacting")
        entries = [make_entry(index, 1 + index // 15) for index in range(1, 31)]
        log.append(batch_of(*entries))
        log.sync()
        sizes = [len(entry.to_bytes()) for entry in entries]
        for index in (1, 14, 15, 30):
            before = log.snapshot
            compact_log(log, index, b"state at %d" % index)
            check((log.first_index, log.last_index), (index + 1, 30), "first_index and last_index")
            check((log.snapshot.index, log.snapshot.term), (index, entries[index - 1].term), "the snapshot")
            check(log.snapshot.read(0, 100), b"state at %d" % index, "the snapshot data")
            check(log.snapshot.context, SnapshotContext(_PEERS, 1, log.packed_requests(index), 7), "the context")
            check(before.read(0, 100), b"state at %d" % before.index if before.index else b"", "the previous snapshot")
            check([log.term_at(i) for i in (index - 1, index)], [None, log.snapshot.term], "term_at the snapshot")
            check(log.size_between(index + 1, 30), sum(sizes[index:]), "size_between")
            check(log.find_request(entries[0].request_id), 1, "find_request of an entry below the snapshot")
            check_raises(ValueError, "reading below the first index", log.read, index, 30, 100)
        log = self.open_log("compacting")
        check((log.first_index, log.last_index, log.last_term), (31, 30, 3), "the log after reopening")
        check(log.find_request(entries[0].request_id), 1, "find_request after reopening")
        log.close()

    def test_rejects_invalid_compaction(self) -> None:
        """A snapshot whose index or term does not match the log is rejected without side effects."""
        log = self.open_log("no compaction")
        log.append(batch_of(*(make_entry(index) for index in range(1, 11))))
        log.sync()
        for index in (-1, 0, 11):
            check_raises(ValueError, f"a snapshot at {index}", log.begin_snapshot, index, SnapshotContext())
        stale = log.begin_snapshot(8, SnapshotContext())([b"state"])
        log.truncate_after(6)
        for call in (log.begin_compaction, log.compact):
            check_raises(ValueError, "a snapshot above the last index", call, stale)
        log.append(batch_of(make_entry(7, 2), make_entry(8, 2)))
        log.sync()
        for call in (log.begin_compaction, log.compact):
            check_raises(ValueError, "a snapshot of another term", call, stale)
        check((log.first_index, log.snapshot.index, len(read_all(log))), (1, 0, 8), "the log")
        log.close()

    def test_prune_keeps_unexpired_request_ids(self) -> None:
        """Pruning compacted entries does not lose their unexpired request ids."""
        log = self.open_log("pruning")
        entries = [make_entry(index) for index in range(1, 61)]
        log.append(batch_of(*entries))
        log.sync()
        compact_log(log, 50, b"state")
        for expired in (20, 60):
            expire_request_ids(log, int.from_bytes(entries[expired - 1].request_id[:4], "big") + 1)
            remove = log.begin_prune()
            if remove is not None:
                remove()
            for _ in range(2):
                found = [log.find_request(entry.request_id) for entry in entries[expired:]]
                check(found, [*range(expired + 1, 61)], "the unexpired ids")
                log = self.open_log("pruning")
            check(read_all(log), entries[50:], "the entries")
        log.close()

    def test_prepare_preserves_entries(self) -> None:
        """Preallocation with ``preallocate()`` has no visible effect."""
        log = self.open_log("preparing")
        entries = [make_entry(index) for index in range(1, 61)]
        for entry in entries:
            if log.needs_preallocation:
                log.preallocate()
            log.append(batch_of(entry))
        check(read_all(log), entries, "the entries")
        log.close()

    def test_close_is_idempotent(self) -> None:
        """Closing twice is harmless."""
        log = self.open_log("closing")
        log.close()
        log.close()

    # --- snapshots from the leader ------------------------------------------------------------------------------------

    def test_receive_does_not_modify_log(self) -> None:
        """A received snapshot has no effect until it is installed. A restart before that discards it."""
        log = self.open_log("receiving")
        entries = [make_entry(index) for index in range(1, 11)]
        log.append(batch_of(*entries))
        log.sync()
        receiver = log.begin_receive(20, 2, 8, SnapshotContext(_PEERS, 15))
        state = (receiver.index, receiver.term, receiver.size, receiver.offset)
        check(state, (20, 2, 8, 0), "index, term, size, offset of the receiver")
        receiver.write(b"snap")
        check_raises(ValueError, "finishing before the end", receiver.finish)
        check_raises(ValueError, "a chunk beyond the end", receiver.write, b"shot!")
        check(receiver.offset, 4, "the offset after a rejected chunk")
        receiver.write(memoryview(b"shot"))
        received = receiver.finish()
        check((received.index, received.term, received.size), (20, 2, 8), "index, term and size of the snapshot")
        check(received.read(0, 100), b"snapshot", "the received data")
        check(received.context.peers, _PEERS, "the received configuration")
        receiver.abort()
        check_raises(StorageError, "a chunk after finish", receiver.write, b"")
        check((log.snapshot.index, read_all(log)), (0, entries), "the log")
        other = log.begin_receive(21, 2, 1, SnapshotContext())
        check_raises(ValueError, "installing a superseded snapshot", log.install, received)
        other.abort()
        check_raises(StorageError, "a chunk after abort", other.write, b"x")
        superseded = log.begin_receive(22, 2, 3, SnapshotContext())
        last = log.begin_receive(22, 2, 3, SnapshotContext())
        check_raises(StorageError, "a chunk for a superseded receiver", superseded.write, b"x")
        last.write(b"x")
        log = self.open_log("receiving")
        check((log.snapshot.index, read_all(log)), (0, entries), "the log after reopening")
        log.close()

    def test_rejects_invalid_incoming_snapshot(self) -> None:
        """An incoming snapshot must be newer than the current snapshot and have a valid context."""
        log = self.open_log("not received", (50, 6, b"state"))
        ids = request_id_at(1_700_000_001, 1) + (7).to_bytes(8, "little")
        for what, arguments in {
            "a stale index": (50, 6, 1, SnapshotContext()),
            "a lower term": (51, 5, 1, SnapshotContext()),
            "a negative size": (51, 6, -1, SnapshotContext()),
            "a configuration index beyond the snapshot": (51, 6, 1, SnapshotContext(_PEERS, 52)),
            "a partial request id": (51, 6, 1, SnapshotContext(request_ids=ids[:-1])),
            "request ids out of order": (51, 6, 1, SnapshotContext(request_ids=ids + ids)),
        }.items():
            check_raises(ValueError, what, log.begin_receive, *arguments)
        log.close()

    def test_install_replaces_log(self) -> None:
        """If the log ends before the snapshot or conflicts with its term, only the snapshot remains."""
        for name, index, term in (("above", 50, 7), ("next", 31, 3), ("conflict", 12, 2), ("last", 30, 4)):
            log = self.open_log(f"installing {name}")
            entries = [make_entry(i, 1 + i // 15) for i in range(1, 31)]
            log.append(batch_of(*entries))
            log.sync()
            known_id = request_id_at(1_700_000_005, 5)
            context = SnapshotContext(_PEERS, 9, known_id + (11).to_bytes(8, "little"), 1_600_000_000)
            log.install(receive_snapshot(log, index, term, b"state of the leader", context))
            for phase in ("", "after reopening"):
                what = f"({name}) {phase}"
                state = (log.first_index, log.last_index, log.last_term, log.snapshot.index, log.snapshot.term)
                check(state, (index + 1, index, term, index, term), f"the indexes and terms {what}")
                check(log.snapshot.read(0, 100), b"state of the leader", f"the snapshot's data {what}")
                check(log.snapshot.context, context, f"the context {what}")
                check((log.term_runs(), log.config_indexes()), ([], []), f"term_runs and config_indexes {what}")
                check((log.term_at(index), log.term_at(index + 1)), (term, None), f"term_at {what}")
                check(log.find_request(known_id), 11, f"an id from the snapshot {what}")
                check(log.find_request(entries[3].request_id), None, f"an id from the replaced log {what}")
                check(
                    (log.prune_index, log.requests_expired_until),
                    (10, 1_600_000_000),
                    f"prune_index and the watermark {what}",
                )
                log = self.open_log(f"installing {name}")
            new = [make_entry(i, term + 1) for i in range(index + 1, index + 30)]
            for entry in new:
                log.append(batch_of(entry))
            log.sync()
            log = self.open_log(f"installing {name}")
            check(read_all(log), new, "the entries after the snapshot")
            log.close()

    def test_install_without_context(self) -> None:
        """Request ids that the snapshot may cover are not accepted as new, even after a restart."""
        log = self.open_log("without context")
        log.append(batch_of(make_entry(1)))
        log.sync()
        log.install(receive_snapshot(log, 9, 2, b"", SnapshotContext.unknown(1_700_000_100)))
        for _ in range(2):
            check((log.last_index, log.snapshot.context.peers), (9, None), "last_index, the configuration")
            check(log.requests_expired_until, 1_700_000_100, "requests_expired_until")
            check(log.find_request(make_entry(1).request_id), None, "an id from the replaced log")
            log = self.open_log("without context")
        log.close()

    def test_install_keeps_matching_suffix(self) -> None:
        """If the log contains the snapshot's last entry, it keeps the later entries and all request ids."""
        log = self.open_log("installing a compaction")
        entries = [make_entry(index, 1 + index // 15) for index in range(1, 31)]
        log.append(batch_of(*entries[:20]))
        log.sync()
        log.append(batch_of(*entries[20:]))
        for index in (7, 25, 30):
            context = SnapshotContext(_PEERS, 3, b"", 1_600_000_000)
            before = log.snapshot
            log.install(receive_snapshot(log, index, entries[index - 1].term, b"state at %d" % index, context))
            check(before.read(0, 100), b"state at %d" % before.index if before.index else b"", "the previous snapshot")
            for _ in range(2):
                check((log.snapshot.index, log.snapshot.read(0, 100)), (index, b"state at %d" % index), "the snapshot")
                check(read_all(log), entries[index:], "the entries after the snapshot")
                check([log.find_request(entry.request_id) for entry in entries], [*range(1, 31)], "the ids")
                log = self.open_log("installing a compaction")
        log.close()

    def test_install_supersedes_pending_operations(self) -> None:
        """Compaction, pruning and preallocation begun before an install cannot affect the new log."""
        log = self.open_log("superseded")
        entries = [make_entry(index) for index in range(1, 61)]
        log.append(batch_of(*entries))
        log.sync()
        compact_log(log, 40, b"state")
        expire_request_ids(log, 1_700_000_000 + 61)
        remove = log.begin_prune()
        stale = log.begin_snapshot(50, SnapshotContext())([b"state at 50"])
        activate = log.begin_compaction(stale)
        late = log.begin_snapshot(55, SnapshotContext())
        log.install(receive_snapshot(log, 100, 2, b"state at 100", SnapshotContext()))
        activate()
        check_raises(ValueError, "a superseded compaction", log.compact, stale)
        if remove is not None:
            remove()
        check_raises(ValueError, "a compaction below the snapshot", log.begin_compaction, late([b"state at 55"]))
        if log.needs_preallocation:
            log.preallocate()
        new = [make_entry(index, 2) for index in range(101, 131)]
        log.append(batch_of(*new))
        log.sync()
        for _ in range(2):
            state = (log.snapshot.index, log.snapshot.read(0, 100), read_all(log))
            check(state, (100, b"state at 100", new), "the log")
            log = self.open_log("superseded")
        log.close()


class _Model:
    """A reference model of a log: a plain list of entries."""

    def __init__(self) -> None:
        self.entries: list[LogEntry] = []

    def find(self, request_id: bytes) -> int | None:
        """Return the index of the first entry with a request id."""
        same = (entry.index for entry in self.entries if entry.request_id == request_id and not entry.is_checkpoint)
        return next(same, None) if any(request_id) else None

    def check(self, log: LogBase, random: Random) -> None:
        entries = self.entries
        check((log.first_index, log.last_index), (1, len(entries)), "first_index and last_index")
        check(log.last_term, entries[-1].term if entries else 0, "last_term")
        check(log.term_runs(), EntryBatch.from_entries(entries).term_runs() if entries else [], "term_runs")
        check(log.config_indexes(), [entry.index for entry in entries if entry.is_config], "config_indexes")
        check((log.term_at(0), log.term_at(len(entries) + 1)), (0, None), "term_at before and after the entries")
        for _ in range(5 if entries else 0):
            first = random.randint(1, len(entries))
            last = random.randint(first, len(entries))
            size_max = random.choice([0, 1, 50, 200, 10_000])
            batch = log.read(first, last, size_max)
            check(list(batch), entries[first - 1 : batch.last_index], f"entries {first} to {batch.last_index}")
            check(first <= batch.last_index <= last, True, f"reading {first} to {last} stays in range")
            check(len(batch) == 1 or batch.size <= size_max, True, f"{batch} is at most {size_max} bytes")
            joined = [entry for batch in log.batches(first, last, size_max) for entry in batch]
            check(joined, entries[first - 1 : last], f"entries {first} to {last} in batches")
            entry = entries[first - 1]
            check(log.term_at(first), entry.term, f"term_at {first}")
            check(log.find_request(entry.request_id), self.find(entry.request_id), f"find_request of {entry}")
