"""A base class for state machines that keep their state in SQLite. event_store.py shows how to use it.

Besides the database, the log and the last snapshot, keep three times the database's size free. Taking a snapshot needs
room for it and for a temporary copy. Installing one needs room for SQLite's write-ahead log as well.
"""

import shutil
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from zmqraft import CommandError, Settings, SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch


class SqliteMachine(StateMachineBase):
    """Resumes after a restart, and takes snapshots. A subclass's `apply` uses `writer`, and never commits."""

    def __init__(self, settings: Settings) -> None:
        directory = settings.data.directory / "sqlite"
        self.path = directory / "database.sqlite"
        self.scratch = directory / "scratch"
        shutil.rmtree(self.scratch, ignore_errors=True)  # left over from a crash
        self.scratch.mkdir(parents=True)
        self.writer = self.connect()
        self.set_up()

    def connect(self) -> sqlite3.Connection:
        # The constructor runs in another thread than the other methods, but never at the same time.
        return sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)

    def set_up(self) -> None:
        """Prepare the database, at every start. Extend this method to create your tables."""
        self.writer.execute("PRAGMA journal_mode = WAL")  # so that a snapshot does not block updates
        self.writer.execute("PRAGMA journal_size_limit = 16000000")  # frees the space that a restore has used
        self.writer.execute("CREATE TABLE IF NOT EXISTS raft_progress AS SELECT 0 AS last_applied")

    @property
    def last_applied(self) -> int:
        return int(self.writer.execute("SELECT last_applied FROM raft_progress").fetchone()[0])

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes | CommandError | None] | None:
        with self.writer:  # commits the entries and their index together, or neither
            self.writer.execute("BEGIN IMMEDIATE")
            results = super().apply_entries(entries, term)
            self.writer.execute("UPDATE raft_progress SET last_applied = ?", [entries.last_index])
        return results

    def snapshot(self) -> Iterator[bytes | None]:
        with closing(self.connect()) as source, TemporaryDirectory(dir=self.scratch) as directory:
            source.execute("BEGIN")
            source.execute("SELECT * FROM raft_progress").fetchall()  # the first read fixes what `source` sees
            yield None  # the rest runs in another thread, while updates continue
            path = Path(directory, "copy")
            with closing(sqlite3.connect(path)) as copy:
                source.backup(copy)
            source.execute("COMMIT")
            with path.open("rb") as file:
                while chunk := file.read(1 << 16):
                    yield chunk

    def restore(self, snapshot: SnapshotBase) -> None:
        with TemporaryDirectory(dir=self.scratch) as directory:
            path = Path(directory, "copy")
            with path.open("wb") as file:
                file.writelines(snapshot.chunks())
            with closing(sqlite3.connect(path)) as copy:
                copy.backup(self.writer)  # one transaction, so a crash leaves the old state or the new one

    def close(self) -> None:
        self.writer.close()
