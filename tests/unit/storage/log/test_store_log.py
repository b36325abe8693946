"""The log on top of a `LogStore`: its contract, crash recovery, and stores that fail or lose data."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.apps.sqlite_stores import SqliteLog, SqliteLogWithSnapshots, SqliteSnapshots
from support.process import PYTHON, run_process
from support.storage.logs import batch_of, compact_to, expire_request_ids, make_entry, read_all
from zmqraft.api import LogBase, LogStore, SnapshotContext, SnapshotStore
from zmqraft.errors import ConfigurationError, CorruptionError, StorageError, StorageFailedError
from zmqraft.protocol import LogEntry
from zmqraft.storage.log.snapshots import DamagedSnapshotError
from zmqraft.storage.log.store_log import StoreLog
from zmqraft.testing import LogStoreContract
from zmqraft.testing.contracts.log import receive_snapshot


class TestSqliteLog(LogStoreContract):
    def open_store(self, directory: Path) -> LogStore:
        return SqliteLog(directory / "log.db")


class TestSqliteLogWithSnapshots(LogStoreContract):
    """Without the cache, so that every read reaches the store."""

    seeds = range(2)

    @pytest.fixture(autouse=True)
    def _no_cache(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("zmqraft.storage.log.store_log.TAIL_CACHE_SIZE_MAX", 0)

    def open_store(self, directory: Path) -> LogStore:
        return SqliteLogWithSnapshots(directory / "log.db")


@pytest.mark.slow
def test_contracts_need_no_pytest() -> None:
    result = run_process(*PYTHON, "-c", "import sys; sys.modules['pytest'] = None; import zmqraft.testing")
    assert (result.returncode, result.stderr) == (0, "")


# --- the contract detects broken stores -------------------------------------------------------------------------------


class CommitsOnClose(SqliteLog):
    def append(self, entries: Sequence[LogEntry]) -> None:
        self.db.executemany("INSERT INTO log VALUES (?, ?)", [(each.index, each.to_bytes()) for each in entries])

    def close(self) -> None:
        self.db.commit()
        super().close()


class DeletesWithoutCommit(SqliteLog):
    def delete(self, first: int, last: int) -> None:
        self.db.execute("DELETE FROM log WHERE id BETWEEN ? AND ?", (first, last))


class DeletesTooFew(SqliteLog):
    def delete(self, first: int, last: int) -> None:
        super().delete(first, last - 1)


class SortsAsText(SqliteLog):
    def read(self, first: int, last: int) -> list[LogEntry]:
        return sorted(super().read(first, last), key=lambda entry: str(entry.index))


class AlwaysStartsAtOne(SqliteLog):
    def bounds(self) -> tuple[int, int] | None:
        bounds = super().bounds()
        return bounds and (1, bounds[1])


class NeverReplaces(SqliteSnapshots):
    def put(self, key: str, value: bytes) -> None:
        with self.db:
            self.db.execute("INSERT OR IGNORE INTO snapshots VALUES (?, ?)", (key, value))


class KeepsOldSnapshot(SqliteLog):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.snapshots = NeverReplaces(self.db)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (CommitsOnClose, r"bounds\(\) after append\(\) and a kill"),
        (DeletesWithoutCommit, r"bounds\(\) after delete\(281, 300\) and a kill"),
        (DeletesTooFew, r"bounds\(\) after delete\(281, 300\):"),
        (SortsAsText, r"read\(1, 300\) after append\(\):"),
        (AlwaysStartsAtOne, r"bounds\(\) after delete\(1, 8\):"),
        (KeepsOldSnapshot, r"snapshots.get\('current'\) after put\('current'\):"),
    ],
)
def test_contract_detects_broken_store(kind: Callable[[Path], LogStore], message: str) -> None:
    class Contract(LogStoreContract):
        def open_store(self, directory: Path) -> LogStore:
            return kind(directory / "log.db")

    contract = Contract()
    test = contract.test_store_keeps_snapshots if kind is KeepsOldSnapshot else contract.test_store_appends_and_deletes
    contract.setup_method()
    with pytest.raises(AssertionError, match=message):
        test()
    contract.teardown_method()


# --- crashes and failures ---------------------------------------------------------------------------------------------


class DictSnapshots(SnapshotStore):
    def __init__(self, before_write: Callable[[], None]) -> None:
        self.values: dict[str, bytes] = {}
        self.before_write = before_write

    def keys(self) -> Iterable[str]:
        return iter(self.values)

    def get(self, key: str) -> bytes:
        return self.values[key]

    def put(self, key: str, value: bytes) -> None:
        self.before_write()
        self.values[key] = value

    def delete(self, key: str) -> None:
        self.before_write()
        del self.values[key]


class ListStore(LogStore):
    """Checks what the peer promises to a store, and fails once ``writes_left`` is used up."""

    snapshots: DictSnapshots

    def __init__(self, writes_left: int = -1) -> None:
        self.entries: list[LogEntry] = []
        self.snapshots = DictSnapshots(self.before_write)
        self.writes_left = writes_left

    def before_write(self) -> None:
        if self.writes_left == 0:
            raise ConnectionError("the database is gone")
        self.writes_left -= 1

    def bounds(self) -> tuple[int, int] | None:
        return (self.entries[0].index, self.entries[-1].index) if self.entries else None

    def read(self, first: int, last: int) -> list[LogEntry]:
        assert self.entries[0].index <= first <= last <= self.entries[-1].index
        return [entry for entry in self.entries if first <= entry.index <= last]

    def append(self, entries: Sequence[LogEntry]) -> None:
        assert not self.entries or entries[0].index == self.entries[-1].index + 1
        self.before_write()
        self.entries += entries

    def delete(self, first: int, last: int) -> None:
        assert self.read(first, last)
        assert first == self.entries[0].index or last == self.entries[-1].index
        self.before_write()
        self.entries = [entry for entry in self.entries if not first <= entry.index <= last]


def write(log: LogBase, first: int, last: int, term: int = 1) -> None:
    log.append(batch_of(*(make_entry(index, term) for index in range(first, last + 1))))
    log.sync()


def compact(log: LogBase, index: int, data: bytes) -> None:
    compact_to(log, index, SnapshotContext(request_ids=log.packed_requests(index)), data)


def prune(log: LogBase) -> None:
    if (remove := log.begin_prune()) is not None:
        remove()


def install(log: LogBase, index: int, term: int) -> None:
    context = SnapshotContext(request_ids=log.packed_requests(index) if log.term_at(index) == term else b"")
    log.install(receive_snapshot(log, index, term, b"state at %d" % index, context))


def contents(log: LogBase) -> tuple[object, ...]:
    return log.snapshot.index, log.snapshot.read(0, 100), read_all(log), log.packed_requests(log.last_index)


STEPS: list[Callable[[LogBase], None]] = [
    lambda log: write(log, 1, 20),
    lambda log: log.truncate_after(0),
    lambda log: write(log, 1, 20, 2),
    lambda log: compact(log, 8, b"state at 8"),
    prune,
    lambda log: install(log, 10, 2),  # keeps the later entries
    lambda log: install(log, 15, 3),  # conflicts
    lambda log: write(log, 16, 18, 3),
    prune,
    lambda log: install(log, 30, 4),  # is beyond the end
    lambda log: write(log, 31, 33, 4),
]


def test_crash_at_every_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reopened log is the one from before or after the interrupted step."""
    monkeypatch.setattr("zmqraft.storage.log.store_log._PRUNE_COUNT", 3)
    log = StoreLog(ListStore(), tmp_path / "complete/snap")
    states = [contents(log)]
    for step in STEPS:
        step(log)
        states.append(contents(log))
    interrupted = set()
    for count in itertools.count():
        store = ListStore(writes_left=count)
        log = StoreLog(store, tmp_path / f"{count}/snap")
        done = 0
        with contextlib.suppress(StorageFailedError):
            for step in STEPS:
                step(log)
                done += 1
        if done == len(STEPS):
            break
        interrupted.add(done)
        store.writes_left = -1
        log = StoreLog(store, tmp_path / f"{count}/snap")
        assert contents(log) in states[done : done + 2]
        write(log, log.last_index + 1, log.last_index + 1, 9)
        assert contents(StoreLog(store, tmp_path / f"{count}/snap")) == contents(log)
    assert interrupted == set(range(len(STEPS)))


def test_failed_write_is_never_retried(tmp_path: Path) -> None:
    store = ListStore(writes_left=0)
    log = StoreLog(store, tmp_path / "snap")
    with pytest.raises(StorageFailedError, match="the log in ListStore: cannot append entries: the database is gone"):
        write(log, 1, 1)
    store.writes_left = -1
    with pytest.raises(StorageFailedError, match="an earlier write"):
        log.sync()
    assert store.entries == []


def test_log_is_usable_during_background_sync(tmp_path: Path) -> None:
    store = ListStore()
    log = StoreLog(store, tmp_path / "snap")
    began = threading.Event()
    may_end = threading.Event()
    store.before_write = lambda: began.set() or may_end.wait(60)  # type: ignore[method-assign]
    log.append(batch_of(make_entry(1)))
    with ThreadPoolExecutor(1) as executor:
        synced = executor.submit(log.begin_sync())
        assert began.wait(60)
        log.append(batch_of(make_entry(2)))
        assert (read_all(log), store.entries) == ([make_entry(1), make_entry(2)], [])
        may_end.set()
        log.sync()
        assert store.entries == [make_entry(1), make_entry(2)]
        synced.result()


def compacted(tmp_path: Path) -> tuple[ListStore, StoreLog]:
    store = ListStore()
    log = StoreLog(store, tmp_path / "snap")
    write(log, 1, 20)
    compact(log, 10, b"state")
    prune(log)
    return store, log


@pytest.mark.parametrize(
    ("damage", "error", "message"),
    [
        (lambda store: store.entries.clear(), ConfigurationError, "is empty, although"),
        (lambda store: store.entries.pop(5), CorruptionError, "instead of 10 to 20"),
        (lambda store: store.entries.append(make_entry(21, 0)), CorruptionError, "the term decreases"),
        (lambda store: store.entries.append(None), StorageError, "cannot open the log in ListStore: AttributeError"),
        (lambda store: store.snapshots.values.clear(), CorruptionError, "entries 1 to 9 are missing"),
        (lambda store: store.snapshots.put("current", b"garbage"), CorruptionError, "'current' .* checksum"),
        (lambda store: store.snapshots.put("1-0", b"garbage"), CorruptionError, "'1-0' .* checksum"),
    ],
)
def test_refuses_damaged_store(
    tmp_path: Path, damage: Callable[[ListStore], None], error: type[Exception], message: str
) -> None:
    store, _ = compacted(tmp_path)
    damage(store)
    with pytest.raises(error, match=message):
        StoreLog(store, tmp_path / "snap")


def test_replacement_of_damaged_snapshot_file_must_reach_the_store(tmp_path: Path) -> None:
    with contextlib.closing(StoreLog(SqliteLog(tmp_path / "log.db"), tmp_path / "snap")) as log:
        install(log, 10, 1)
        write(log, 11, 20)
    (tmp_path / "snap").write_bytes(b"garbage")
    with pytest.raises(DamagedSnapshotError) as raised:
        StoreLog(SqliteLog(tmp_path / "log.db"), tmp_path / "snap")
    assert raised.value.index_min == 10


def test_obsolete_data_is_deleted_once_it_has_no_reader(tmp_path: Path) -> None:
    store, log = compacted(tmp_path)
    old = log.snapshot
    compact(log, 15, b"newer")
    prune(log)
    assert (store.bounds(), old.read(0, 10)) == ((15, 20), b"state")
    del old
    log.begin_receive(30, 1, 2 << 20, SnapshotContext()).write(bytes(1 << 20))
    prune(log)
    assert sorted(store.snapshots.values) == ["2-0", "3-0", "current", "next"]
    log = StoreLog(store, tmp_path / "snap")
    prune(log)
    assert sorted(store.snapshots.values) == ["2-0", "current", "next"]
    assert log.begin_prune() is None


def test_entries_stay_while_the_snapshot_lacks_their_request_ids(tmp_path: Path) -> None:
    store, log = compacted(tmp_path)
    log.install(receive_snapshot(log, 18, 1, b"", SnapshotContext.unknown(1_700_000_100)))
    expire_request_ids(log, 1_700_000_013)
    prune(log)
    assert store.bounds() == (13, 20)
    assert StoreLog(store, tmp_path / "snap").find_request(make_entry(13).request_id) == 13


def test_waiting_snapshot_survives_restart(tmp_path: Path) -> None:
    store, log = compacted(tmp_path)
    assert log.find_snapshot() is None
    log.begin_snapshot(15, SnapshotContext())([b"pending"])
    log = StoreLog(store, tmp_path / "snap")
    prune(log)
    pending = log.find_snapshot()
    assert pending is not None
    assert (log.snapshot.index, pending.index, pending.read(0, 10)) == (10, 15, b"pending")
    store.snapshots.values["2-0"] = b"garbage"
    assert StoreLog(store, tmp_path / "snap").find_snapshot() is None
