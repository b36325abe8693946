"""Contract tests for `zmqraft.api.LogStore` and its `zmqraft.api.SnapshotStore`."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import ClassVar

from zmqraft.api import LogBase, LogStore, SnapshotContext
from zmqraft.constants import INTEGER_MAX
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.storage.log.store_log import StoreLog, close_store
from zmqraft.testing.contracts.base import check, check_true
from zmqraft.testing.contracts.entries import batch_of, make_entry
from zmqraft.testing.contracts.log import LogContract, compact_log, receive_snapshot


class LogStoreContract(LogContract):
    """Contract tests for a `LogStore`, and for its `SnapshotStore` if it has one.

    Subclass it under a name that pytest collects, and implement `open_store`. The tests call the store directly, and
    also through a log. They cannot simulate a power failure, so they do not detect a missing ``fsync``.

    Each test passes a different ``directory`` to `open_store`, and checks that the data survives a restart. If your
    store keeps its data elsewhere, such as on a database server, set ``is_local`` to False, and derive a table name
    from ``directory``, so that the tests do not share data.

    Attributes:
        is_local: Whether a store keeps all its data in its directory. If so, the tests also copy the directory of an
            open store, to see what a killed process would leave behind. Set it to False for a database server.
    """

    is_local: ClassVar[bool] = True
    seeds: ClassVar[Sequence[int]] = range(4)

    @abstractmethod
    def open_store(self, directory: Path) -> LogStore:
        """Open a store, or reopen it after it was closed.

        Args:
            directory: An existing directory that identifies the store. The store must be empty the first time.

        Returns:
            The store under test.
        """

    def setup_method(self) -> None:
        """Create a temporary directory. pytest calls this before each test."""
        self._cleanup = contextlib.ExitStack()
        self._root = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._logs: dict[str, LogBase] = {}

    def teardown_method(self) -> None:
        """Close the stores, and delete the directory. pytest calls this after each test."""
        self._cleanup.close()

    def _directory(self, name: str) -> Path:
        directory = self._root / name.replace(" ", "-")
        directory.mkdir(exist_ok=True)
        return directory

    def open_log(self, name: str, snapshot: tuple[int, int, bytes] = (0, 0, b"")) -> LogBase:
        """Return the log that a peer builds on the store. See `LogContract.open_log`."""
        if name in self._logs:
            self._logs[name].close()
        directory = self._directory(name)
        log = StoreLog(self.open_store(directory), directory / "snap")
        self._cleanup.callback(log.close)
        index, term, data = snapshot
        is_new = name not in self._logs
        if is_new and index:
            log.install(receive_snapshot(log, index, term, data, SnapshotContext()))
        self._logs[name] = log
        return log

    @contextlib.contextmanager
    def _opened(self, directory: Path) -> Iterator[LogStore]:
        store = self.open_store(directory)
        try:
            yield store
        finally:
            close_store(store)

    @contextlib.contextmanager
    def _writing(self, entries: list[LogEntry], values: dict[str, bytes], what: str) -> Iterator[LogStore]:
        """Open the store for the block's writes, and then check its contents, also after a kill and after a restart.

        Args:
            entries: The entries that the store must have after the block.
            values: The values that its `SnapshotStore` must have after the block, by key.
            what: Describes the writes in failure messages.

        Yields:
            The open store. All calls within one test use the same directory.
        """
        directory = self._directory("store")
        with self._opened(directory) as store:
            yield store
            _check_contents(store, entries, values, f"after {what}")
            if self.is_local:
                # A copy of the open store's directory is what a killed process would leave behind.
                copy = shutil.copytree(directory, tempfile.mkdtemp(dir=self._root), dirs_exist_ok=True)
                with self._opened(Path(copy)) as survivor:
                    _check_contents(survivor, entries, values, f"after {what} and a kill")
        with self._opened(directory) as store:
            _check_contents(store, entries, values, f"after {what} and a restart")

    def test_store_appends_and_deletes(self) -> None:
        """Each write is visible and durable when it returns, and an empty store can start at any index."""
        entries = [make_entry(index, data=b"%d" % index) for index in range(1, 301)]
        with self._writing([], {}, "creating the store"):
            pass
        with self._writing(entries, {}, "append()") as store:
            store.append(entries[:1])
            store.append(entries[1:])
        with self._writing(entries[:280], {}, "delete(281, 300)") as store:
            store.delete(281, 300)
        with self._writing(entries[8:280], {}, "delete(1, 8)") as store:
            store.delete(1, 8)
        with self._writing([], {}, "deleting all entries") as store:
            store.delete(9, 280)
        with self._writing(entries[98:101], {}, "append() at another index") as store:
            store.append(entries[98:101])

    def test_store_preserves_entries(self) -> None:
        """All fields are preserved: every type, binary and large data, and the largest index and term."""
        entries = [
            LogEntry.checkpoint(INTEGER_MAX - 2, 2**32),
            LogEntry(INTEGER_MAX - 1, INTEGER_MAX, EntryType.CONFIG, b"\xff" * 11 + b"\0", bytes(range(256))),
            LogEntry(INTEGER_MAX, INTEGER_MAX, EntryType.STATE, bytes(12), Random(1).randbytes(1 << 20)),
        ]
        with self._writing(entries, {}, "append()") as store:
            store.append(entries)

    def test_store_works_in_any_thread(self) -> None:
        """A peer opens the store in one thread, and uses it in others."""
        entries = [make_entry(1)]
        with self._writing(entries, {}, "append() in another thread") as store, ThreadPoolExecutor(1) as executor:
            executor.submit(store.append, entries).result()
            executor.submit(_check_contents, store, entries, {}, "in another thread").result()

    def test_store_keeps_snapshots(self) -> None:
        """A snapshot of several MiB survives a restart. If there is a `SnapshotStore`, each write to it does too."""
        data = Random(1).randbytes(2_500_000)
        log = self.open_log("large")
        log.append(batch_of(make_entry(1)))
        log.sync()
        compact_log(log, 1, data)
        log = self.open_log("large")
        check_true(b"".join(log.snapshot.chunks(100_000)) == data, "the snapshot's data matches")

        # Each write is a key and a value. The value None deletes the key.
        writes = [("1-0", data[: 1 << 20]), ("1-01", b"\0"), ("current", b"old"), ("current", b"new"), ("1-0", None)]
        # `_writing` reads this dict after the block, so it sees the updates that the block makes.
        values: dict[str, bytes] = {}
        for key, value in writes:
            method = "delete" if value is None else "put"
            with self._writing([], values, f"{method}({key!r})") as store:
                if store.snapshots is None:
                    return
                if value is None:
                    store.snapshots.delete(key)
                    del values[key]
                else:
                    store.snapshots.put(key, value)
                    values[key] = value


def _check_contents(store: LogStore, entries: list[LogEntry], values: dict[str, bytes], when: str) -> None:
    bounds = store.bounds()
    # Accept any sequence, such as a row from a database driver.
    found_bounds = tuple(bounds) if bounds else bounds
    expected_bounds = (entries[0].index, entries[-1].index) if entries else None
    check(found_bounds, expected_bounds, f"bounds() {when}")
    for part in (entries, entries[:1], entries[1:-1], entries[-1:]):
        if part:
            first = part[0].index
            last = part[-1].index
            check(list(store.read(first, last)), part, f"read({first}, {last}) {when}")
    if store.snapshots is not None:
        check(sorted(store.snapshots.keys()), sorted(values), f"snapshots.keys() {when}")
        for key, value in values.items():
            check(store.snapshots.get(key), value, f"snapshots.get({key!r}) {when}")
