"""The contract of `zmqraft.api.LogBase`, as tests.

The tests check only what LogBase promises, so any log that passes them can replace zmqraft's own.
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
from zmqraft.testing.contracts.base import check, check_refused
from zmqraft.testing.entries import batch_of, forget_requests, make_entry, random_entry, read_all, request_id_at

_PEERS = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]


def _compact_log(log: LogBase, index: int, data: bytes) -> None:
    """Take a snapshot, and compact the log with it."""
    context = SnapshotContext(_PEERS, 1, log.packed_requests(index), 7)
    snapshot = log.begin_snapshot(index, context)([data])
    log.begin_compaction(snapshot)()
    log.compact(snapshot)


def _receive_snapshot(log: LogBase, index: int, term: int, data: bytes, context: SnapshotContext) -> SnapshotBase:
    """Receive a snapshot in chunks of 5 bytes, as if a leader had sent it."""
    receiver = log.begin_receive(index, term, len(data), context)
    for start in range(0, len(data), 5):
        check(receiver.offset, start, "the offset of the next piece")
        receiver.write(data[start : start + 5])
    return receiver.finish()


class LogContract(ABC):
    """Tests of a log. Derive from this class, and implement `open_log`."""

    #: The random tests run once for each seed.
    seeds: ClassVar[Sequence[int]] = range(12)

    @abstractmethod
    def open_log(self, name: str, snapshot: tuple[int, int, bytes] = (0, 0, b"")) -> LogBase:
        """Open the log called ``name``.

        The first time, it is empty, and starts after a snapshot with this index, term and data. Each later call closes
        the previous log of that name and opens it again, as a new process would. It must contain everything that was
        synced, and may contain more.
        """

    # --- random operations ------------------------------------------------------------------------------------------

    def test_random_operations_against_a_list(self) -> None:
        """Append, truncate, sync and open the log again in random order, and compare it with a list."""
        for seed in self.seeds:
            self._operate(Random(seed), f"random-{seed}")

    def _operate(self, random: Random, name: str) -> None:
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
                model.truncate_after(index)
            elif action < 0.85:
                log.sync()
            elif action < 0.95:
                log.sync()
                log = self.open_log(name)
            model.check(log, random)
        check(read_all(log), model.entries, f"all entries ({name})")
        log.close()

    def test_an_id_that_is_not_remembered_is_known_to_be_forgotten(self) -> None:
        """Every request id is either found or not newer than `requests_forgotten_until`. That value never goes back,
        even if the times in the ids do."""
        for seed in self.seeds:
            self._forget(Random(seed), f"forgetting-{seed}")

    def _forget(self, random: Random, name: str) -> None:
        log = self.open_log(name)
        entries: list[LogEntry] = []
        now, forgotten_until = 1_700_000_000, 0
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
                forgotten_until = 0
            check(log.requests_forgotten_until >= forgotten_until, True, "requests_forgotten_until does not go back")
            forgotten_until = log.requests_forgotten_until
            for entry in entries:
                index_found = log.find_request(entry.request_id)
                if index_found is None:
                    seconds = int.from_bytes(entry.request_id[:4], "big")
                    check(seconds <= forgotten_until, True, f"the id of {entry} counts as forgotten")
                else:
                    check(index_found, entry.index, f"find_request of {entry}")
        log.close()

    # --- single promises --------------------------------------------------------------------------------------------

    def test_an_empty_log(self) -> None:
        """An empty log begins with entry 1, after the empty snapshot."""
        log = self.open_log("empty")
        check((log.first_index, log.last_index, log.last_term), (1, 0, 0), "first_index, last_index, last_term")
        check((log.snapshot.index, log.snapshot.term, log.snapshot.size), (0, 0, 0), "the snapshot")
        check(log.snapshot.read(0, 10), b"", "the data of the snapshot")
        check((log.term_runs(), log.config_indexes(), log.prune_index), ([], [], 0), "runs, configs, prune_index")
        check(log.find_request(bytes(12)), None, "find_request of no id")
        check_refused(ValueError, "reading what is not there", log.read, 1, 1, 100)
        log.sync()
        log = self.open_log("empty")
        check((log.first_index, log.last_index), (1, 0), "first_index and last_index after opening it again")
        log.close()

    def test_what_was_synced_is_found_by_the_next_process(self) -> None:
        """Entries that were not synced may be lost, but they are not changed, and there is no gap."""
        log = self.open_log("synced")
        entries = [make_entry(index, 1 + index // 10, b"%d" % index) for index in range(1, 41)]
        log.append(batch_of(*entries[:25]))
        log.sync()
        log.append(batch_of(*entries[25:]))
        log = self.open_log("synced")
        found = read_all(log)
        check(found, entries[: max(len(found), 25)], "the entries after opening it again")
        log.close()

    def test_begin_sync(self) -> None:
        """The returned function syncs the existing entries in another thread, while new ones are appended."""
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
        check(read_all(log), entries, "the entries after opening it again")
        log.close()

    def test_a_slice_of_a_batch_is_appended_from_its_own_bytes(self) -> None:
        """A slice shares its bytes with the rest of the batch."""
        log = self.open_log("slice")
        whole = batch_of(*(make_entry(index, data=b"%d" % index) for index in range(1, 21)))
        log.append(whole.slice(1, 5))
        log.append(whole.slice(6, 17))
        check(read_all(log), list(whole)[:17], "the entries")
        log.close()

    def test_reading_within_a_size(self) -> None:
        """A read returns as many entries as fit into the size, but at least one."""
        log = self.open_log("reading")
        entries = [make_entry(index, data=b"x" * index) for index in range(1, 11)]
        log.append(batch_of(*entries))
        sizes = [len(entry.to_bytes()) for entry in entries]
        for size_max, count in ((0, 1), (sizes[0], 1), (sum(sizes[:3]) - 1, 2), (sum(sizes[:3]), 3), (1 << 30, 10)):
            check(list(log.read(1, 10, size_max)), entries[:count], f"the entries that fit in {size_max} bytes")
        check(list(log.read(4, 6, 1 << 30)), entries[3:6], "entries 4 to 6")
        for first, last in ((0, 1), (1, 11), (11, 11), (5, 4)):
            check_refused(ValueError, f"reading {first} to {last}", log.read, first, last, 100)
        log.close()

    def test_what_does_not_follow_is_refused_and_changes_nothing(self) -> None:
        """The index or the term of the entries does not fit."""
        log = self.open_log("refused")
        log.append(batch_of(make_entry(1, 2), make_entry(2, 3)))
        for bad in (
            batch_of(make_entry(2, 3)),
            batch_of(make_entry(4, 3)),
            batch_of(make_entry(3, 2)),
            batch_of(make_entry(3, 5), make_entry(4, 4)),
        ):
            check_refused(ValueError, f"appending {bad}", log.append, bad)
            state = (log.last_index, log.last_term, log.term_runs())
            check(state, (2, 3, [(1, 2), (2, 3)]), "last_index, last_term, term_runs")
            expected = 2 if bad.first_index == 2 else None
            check(log.find_request(bad.request_id(0)), expected, "find_request of what was refused")
        log.append(EntryBatch.empty(3))
        log.append(batch_of(make_entry(3, 3)))
        check(read_all(log), [make_entry(1, 2), make_entry(2, 3), make_entry(3, 3)], "the entries")
        log.close()

    def test_truncating(self) -> None:
        """The log can be truncated down to its first index. Truncating after its end does nothing."""
        log = self.open_log("truncating")
        log.append(batch_of(make_entry(1), make_entry(2)))
        check_refused(ValueError, "truncating after -1", log.truncate_after, -1)
        log.truncate_after(2)
        log.truncate_after(5)
        check(log.last_index, 2, "last_index")
        log.truncate_after(1)
        check((log.last_index, log.find_request(make_entry(2).request_id)), (1, None), "what is left of entry 2")
        log.truncate_after(0)
        check((log.last_index, log.last_term), (0, 0), "last_index and last_term")
        log.close()

    def test_appending_after_truncating_before_syncing(self) -> None:
        """After the log is opened again, the new entries are there, and none of the old ones."""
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
        check(log.find_request(make_entry(20).request_id), None, "find_request of an entry that was removed")
        log.close()

    def test_a_log_above_a_snapshot(self) -> None:
        """The log begins after the snapshot, and the snapshot's term counts as that of the previous entry."""
        log = self.open_log("above", (50, 6, b"snapshot"))
        state = (log.first_index, log.last_index, log.last_term, log.prune_index)
        check(state, (51, 50, 6, 50), "first_index, last_index, last_term, prune_index")
        check([log.term_at(index) for index in (49, 50, 51)], [None, 6, None], "term_at 49 to 51")
        check((log.snapshot.index, log.snapshot.term, log.snapshot.size), (50, 6, 8), "the snapshot")
        check(log.snapshot.read(4, 100), b"shot", "the data of the snapshot")
        check_refused(ValueError, "a term below the snapshot's", log.append, batch_of(make_entry(51, 5)))
        log.append(batch_of(make_entry(51, 6), make_entry(52, 7)))
        check(log.term_runs(), [(51, 6), (52, 7)], "term_runs")
        check_refused(ValueError, "truncating below the snapshot", log.truncate_after, 49)
        log.sync()
        log = self.open_log("above", (50, 6, b"snapshot"))
        check(read_all(log), [make_entry(51, 6), make_entry(52, 7)], "the entries after opening it again")
        log.truncate_after(50)
        check((log.last_index, log.last_term), (50, 6), "last_index and last_term")
        log.close()

    def test_compacting(self) -> None:
        """The log begins after the new snapshot, request ids are kept, and the old snapshot can still be read."""
        log = self.open_log("compacting")
        entries = [make_entry(index, 1 + index // 15) for index in range(1, 31)]
        log.append(batch_of(*entries))
        log.sync()
        sizes = [len(entry.to_bytes()) for entry in entries]
        for index in (1, 14, 15, 30):
            before = log.snapshot
            _compact_log(log, index, b"state at %d" % index)
            check((log.first_index, log.last_index), (index + 1, 30), "first_index and last_index")
            check((log.snapshot.index, log.snapshot.term), (index, entries[index - 1].term), "the snapshot")
            check(log.snapshot.read(0, 100), b"state at %d" % index, "the data of the snapshot")
            check(log.snapshot.context, SnapshotContext(_PEERS, 1, log.packed_requests(index), 7), "its context")
            check(
                before.read(0, 100), b"state at %d" % before.index if before.index else b"", "the data of the old one"
            )
            check([log.term_at(at) for at in (index - 1, index)], [None, log.snapshot.term], "term_at the snapshot")
            check(log.size_between(index + 1, 30), sum(sizes[index:]), "size_between")
            check(log.find_request(entries[0].request_id), 1, "find_request of an entry below the snapshot")
            check_refused(ValueError, "reading below the first index", log.read, index, 30, 100)
        log = self.open_log("compacting")
        check((log.first_index, log.last_index, log.last_term), (31, 30, 3), "what the next process finds")
        check(log.find_request(entries[0].request_id), 1, "find_request after opening it again")
        log.close()

    def test_what_is_no_compaction_is_refused(self) -> None:
        """A snapshot does not fit the log by its index or its term. Refusing it changes nothing."""
        log = self.open_log("no compaction")
        log.append(batch_of(*(make_entry(index) for index in range(1, 11))))
        log.sync()
        for index in (-1, 0, 11):
            check_refused(ValueError, f"a snapshot at {index}", log.begin_snapshot, index, SnapshotContext())
        stale = log.begin_snapshot(8, SnapshotContext())([b"state"])
        log.truncate_after(6)
        for call in (log.begin_compaction, log.compact):
            check_refused(ValueError, "a snapshot above the last index", call, stale)
        log.append(batch_of(make_entry(7, 2), make_entry(8, 2)))
        log.sync()
        for call in (log.begin_compaction, log.compact):
            check_refused(ValueError, "a snapshot of another term", call, stale)
        check((log.first_index, log.snapshot.index, len(read_all(log))), (1, 0, 8), "the log")
        log.close()

    def test_pruning_keeps_what_is_remembered(self) -> None:
        """Entries below the snapshot are removed only after their request ids are forgotten."""
        log = self.open_log("pruning")
        entries = [make_entry(index) for index in range(1, 61)]
        log.append(batch_of(*entries))
        log.sync()
        _compact_log(log, 50, b"state")
        for forgotten in (20, 60):
            forget_requests(log, int.from_bytes(entries[forgotten - 1].request_id[:4], "big") + 1)
            remove = log.begin_prune()
            if remove is not None:
                remove()
            check(
                [log.find_request(entry.request_id) for entry in entries[forgotten:]],
                [*range(forgotten + 1, 61)],
                "ids",
            )
            log = self.open_log("pruning")
            check(
                [log.find_request(entry.request_id) for entry in entries[forgotten:]],
                [*range(forgotten + 1, 61)],
                "ids",
            )
            check(read_all(log), entries[50:], "the entries")
        log.close()

    def test_preparing_changes_nothing(self) -> None:
        """`prepare` does part of a later append in advance."""
        log = self.open_log("preparing")
        entries = [make_entry(index) for index in range(1, 61)]
        for entry in entries:
            if log.needs_preparation:
                log.prepare()
            log.append(batch_of(entry))
        check(read_all(log), entries, "the entries")
        log.close()

    def test_closing_twice(self) -> None:
        """The second call does nothing."""
        log = self.open_log("closing")
        log.close()
        log.close()

    # --- snapshots from the leader ------------------------------------------------------------------------------------

    def test_receiving_a_snapshot_changes_nothing(self) -> None:
        """The log stays as it is until the snapshot is installed. A restart before that discards the snapshot."""
        log = self.open_log("receiving")
        entries = [make_entry(index) for index in range(1, 11)]
        log.append(batch_of(*entries))
        log.sync()
        receiver = log.begin_receive(20, 2, 8, SnapshotContext(_PEERS, 15))
        state = (receiver.index, receiver.term, receiver.size, receiver.offset)
        check(state, (20, 2, 8, 0), "index, term, size, offset of what is received")
        receiver.write(b"snap")
        check_refused(ValueError, "finishing before the end", receiver.finish)
        check_refused(ValueError, "a piece beyond the end", receiver.write, b"shot!")
        check(receiver.offset, 4, "the offset after what was refused")
        receiver.write(memoryview(b"shot"))
        received = receiver.finish()
        check((received.index, received.term, received.size), (20, 2, 8), "index, term and size of the snapshot")
        check(received.read(0, 100), b"snapshot", "its data")
        check(received.context.peers, _PEERS, "its configuration")
        receiver.abort()
        check_refused(StorageError, "a piece after the end", receiver.write, b"")
        check((log.snapshot.index, read_all(log)), (0, entries), "the log")
        other = log.begin_receive(21, 2, 1, SnapshotContext())
        check_refused(ValueError, "one that was received before the last", log.install, received)
        other.abort()
        check_refused(StorageError, "a piece of what was given up", other.write, b"x")
        again = log.begin_receive(22, 2, 3, SnapshotContext())
        last = log.begin_receive(22, 2, 3, SnapshotContext())
        check_refused(StorageError, "a piece of what was begun before the last", again.write, b"x")
        last.write(b"x")
        log = self.open_log("receiving")
        check((log.snapshot.index, read_all(log)), (0, entries), "what the next process finds")
        log.close()

    def test_what_cannot_be_received_is_refused(self) -> None:
        """A snapshot must be above the one of the log, and its context must be valid."""
        log = self.open_log("not received", (50, 6, b"state"))
        ids = request_id_at(1_700_000_001, 1) + (7).to_bytes(8, "little")
        for what, arguments in {
            "an index that is not above": (50, 6, 1, SnapshotContext()),
            "a term that goes back": (51, 5, 1, SnapshotContext()),
            "a negative size": (51, 6, -1, SnapshotContext()),
            "a configuration above it": (51, 6, 1, SnapshotContext(_PEERS, 52)),
            "a part of a request id": (51, 6, 1, SnapshotContext(request_ids=ids[:-1])),
            "request ids that go back": (51, 6, 1, SnapshotContext(request_ids=ids + ids)),
        }.items():
            check_refused(ValueError, what, log.begin_receive, *arguments)
        log.close()

    def test_installing_a_snapshot_in_the_place_of_the_log(self) -> None:
        """The log ends below the snapshot, or has another term at its index. Then only the snapshot is left."""
        for name, index, term in (("above", 50, 7), ("next", 31, 3), ("conflict", 12, 2), ("last", 30, 4)):
            log = self.open_log(f"installing {name}")
            entries = [make_entry(at, 1 + at // 15) for at in range(1, 31)]
            log.append(batch_of(*entries))
            log.sync()
            known = request_id_at(1_700_000_005, 5)
            context = SnapshotContext(_PEERS, 9, known + (11).to_bytes(8, "little"), 1_600_000_000)
            log.install(_receive_snapshot(log, index, term, b"state of the leader", context))
            for found in ("", "by the next process"):
                what = f"({name}) {found}"
                state = (log.first_index, log.last_index, log.last_term, log.snapshot.index, log.snapshot.term)
                check(state, (index + 1, index, term, index, term), f"the indexes and terms {what}")
                check(log.snapshot.read(0, 100), b"state of the leader", f"the snapshot's data {what}")
                check(log.snapshot.context, context, f"its context {what}")
                check((log.term_runs(), log.config_indexes()), ([], []), f"term_runs and config_indexes {what}")
                check((log.term_at(index), log.term_at(index + 1)), (term, None), f"term_at {what}")
                check(log.find_request(known), 11, f"an id of the snapshot's {what}")
                check(log.find_request(entries[3].request_id), None, f"an id of the log before {what}")
                check((log.prune_index, log.requests_forgotten_until), (10, 1_600_000_000), f"what is known {what}")
                log = self.open_log(f"installing {name}")
            new = [make_entry(at, term + 1) for at in range(index + 1, index + 30)]
            for entry in new:
                log.append(batch_of(entry))
            log.sync()
            log = self.open_log(f"installing {name}")
            check(read_all(log), new, "the entries after it")
            log.close()

    def test_installing_a_snapshot_without_context(self) -> None:
        """Request ids that the snapshot may cover must not be taken for new ones, even after reopening the log."""
        log = self.open_log("without context")
        log.append(batch_of(make_entry(1)))
        log.sync()
        log.install(_receive_snapshot(log, 9, 2, b"", SnapshotContext.unknown(1_700_000_100)))
        for _ in range(2):
            check((log.last_index, log.snapshot.context.peers), (9, None), "last_index, the configuration")
            check(log.requests_forgotten_until, 1_700_000_100, "requests_forgotten_until")
            check(log.find_request(make_entry(1).request_id), None, "an id of the log before")
            log = self.open_log("without context")
        log.close()

    def test_installing_a_snapshot_that_is_a_compaction(self) -> None:
        """The log contains the last entry of the snapshot. Then it keeps the entries after it, and all request ids."""
        log = self.open_log("installing a compaction")
        entries = [make_entry(index, 1 + index // 15) for index in range(1, 31)]
        log.append(batch_of(*entries[:20]))
        log.sync()
        log.append(batch_of(*entries[20:]))
        for index in (7, 25, 30):
            context = SnapshotContext(_PEERS, 3, b"", 1_600_000_000)
            before = log.snapshot
            log.install(_receive_snapshot(log, index, entries[index - 1].term, b"state at %d" % index, context))
            check(before.read(0, 100), b"state at %d" % before.index if before.index else b"", "the one before")
            for _ in range(2):
                check((log.snapshot.index, log.snapshot.read(0, 100)), (index, b"state at %d" % index), "the snapshot")
                check(read_all(log), entries[index:], "the entries after it")
                check([log.find_request(entry.request_id) for entry in entries], [*range(1, 31)], "the ids")
                log = self.open_log("installing a compaction")
        log.close()

    def test_what_was_begun_before_a_snapshot_was_installed_does_no_harm(self) -> None:
        """A compaction, the removal of files and a prepared file belong to a log that the snapshot has replaced."""
        log = self.open_log("overtaken")
        entries = [make_entry(index) for index in range(1, 61)]
        log.append(batch_of(*entries))
        log.sync()
        _compact_log(log, 40, b"state")
        forget_requests(log, 1_700_000_000 + 61)
        remove = log.begin_prune()
        stale = log.begin_snapshot(50, SnapshotContext())([b"state at 50"])
        place = log.begin_compaction(stale)
        late = log.begin_snapshot(55, SnapshotContext())
        log.install(_receive_snapshot(log, 100, 2, b"state at 100", SnapshotContext()))
        place()
        check_refused(ValueError, "a compaction that was overtaken", log.compact, stale)
        if remove is not None:
            remove()
        check_refused(ValueError, "one that is below", log.begin_compaction, late([b"state at 55"]))
        if log.needs_preparation:
            log.prepare()
        new = [make_entry(index, 2) for index in range(101, 131)]
        log.append(batch_of(*new))
        log.sync()
        for _ in range(2):
            state = (log.snapshot.index, log.snapshot.read(0, 100), read_all(log))
            check(state, (100, b"state at 100", new), "the log")
            log = self.open_log("overtaken")
        log.close()


class _Model:
    """A log as a plain list of entries."""

    def __init__(self) -> None:
        self.entries: list[LogEntry] = []

    def truncate_after(self, index: int) -> None:
        del self.entries[index:]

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
            check(first <= batch.last_index <= last, True, f"reading {first} to {last} ends within")
            check(len(batch) == 1 or batch.size <= size_max, True, f"{batch} is at most {size_max} bytes")
            joined = [entry for batch in log.batches(first, last, size_max) for entry in batch]
            check(joined, entries[first - 1 : last], f"entries {first} to {last} in batches")
            entry = entries[first - 1]
            check(log.term_at(first), entry.term, f"term_at {first}")
            check(log.find_request(entry.request_id), self.find(entry.request_id), f"find_request of {entry}")
