"""Runs the entries of a batch in one transaction, with the same outcome as if each had its own.

Peers batch the log differently, so no entry may notice the others. What an entry leaves on the connection is therefore
reset, and a commit follows an entry if nothing else can do that.

Each transaction stores the index of its last entry in the table ``raft_progress``. Otherwise, a restart would skip an
entry or apply it twice. A commit is not synced, because the peer's log and snapshot already have its entries. A power
cut may undo the last transactions, each together with its index, and the peer then applies them again.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import ContextDecorator, contextmanager
from pathlib import Path
from typing import Final

from zmqraft.contrib.sqlite.connection import ERRORS, quote
from zmqraft.contrib.sqlite.functions import Functions
from zmqraft.contrib.sqlite.writer import Writer, count_changes
from zmqraft.errors import CommandError
from zmqraft.protocol import LogEntry

#: The bytes beyond which the write-ahead log gets a checkpoint, and to which it then shrinks.
WAL_SIZE_MAX: Final = 16_000_000
#: This also resets ``last_insert_rowid()`` and ``lastrowid`` to 0.
_STORE_INDEX: Final = "REPLACE INTO raft_progress (rowid, last_applied) VALUES (0, ?)"
#: A virtual table comes before the tables that hold its data, and any other table before those that it may refer to.
_TEMP_OBJECTS: Final = (
    "SELECT type, name FROM sqlite_temp_master WHERE name NOT GLOB 'sqlite_*' "
    "ORDER BY sql GLOB 'CREATE VIRTUAL *' DESC, rowid DESC"
)

Result = bytes | CommandError | None


class Transactions:
    """Begins and ends the entries on a connection."""

    def __init__(self, writer: Writer, functions: Functions, path: Path) -> None:
        self.writer = writer
        #: The blocks of `Savepoint` that the current entry or query is in.
        self.savepoints: list[Savepoint] = []
        self._functions = functions
        self._wal_path = f"{path}-wal"
        # The index of the latest entry.
        self._index = 0
        # Whether that entry runs in a savepoint, whose release also ends those that the entry leaves open.
        self._is_enclosed = False

    @contextmanager
    def batch(self, last_index: int) -> Iterator[None]:
        """Let a block apply entries, and commit them with the index of the batch's end, even if that is no update."""
        self._index = 0
        self.savepoints.clear()
        with self.writer.writing():
            try:
                yield
            finally:
                self._functions.entry = None
            if self._index != last_index:
                self.store_index(last_index)
            self.commit()

    def store_index(self, index: int) -> None:
        """Store an index in the current transaction, or in a new one."""
        if not self.writer.in_transaction:
            self.writer.begin()
        self.writer.command(_STORE_INDEX, index)
        self._index = index

    def begin_entry(self, entry: LogEntry) -> None:
        """Prepare the connection for an entry."""
        writer = self.writer
        self.store_index(entry.index)
        self._functions.entry = entry
        writer.earlier_changes = count_changes(writer)
        self._is_enclosed = writer.has_raw_savepoints
        if self._is_enclosed:
            writer.command("SAVEPOINT zmqraft_entry")

    def end_entry(self, result: Result) -> Result:
        """Remove what an entry has left on the connection. Return its result, or an error if its end is refused."""
        writer = self.writer
        if writer.failure is not None or writer.cursors:  # Most entries need neither call.
            writer.check_failure()
            writer.end_statements()
        assert writer.catalog is not None
        # Only a commit checks a deferred key. And for the rest of a transaction that has changed the schema, each
        # rollback to a savepoint would abort the running statements.
        if writer.catalog.has_deferred_keys or writer.changed_schemas:
            return self._commit_entry(result)
        if self._is_enclosed:
            self.savepoints.clear()
            writer.command("RELEASE zmqraft_entry")
        elif self.savepoints or writer.has_raw_savepoints:
            self.commit()
        return result

    def _commit_entry(self, result: Result) -> Result:
        if (names := self.drop_temp_objects()) and not isinstance(result, CommandError):
            result = CommandError(
                f"the entry has left the TEMP object {names[-1]} behind, which a restart would lose. That was dropped, "
                "but the entry's other changes remain. Drop it in the same entry, or use an ordinary table"
            )
        try:
            self.commit()
        except sqlite3.IntegrityError as error:
            assert self.writer.catalog is not None
            if not self.writer.catalog.has_deferred_keys:
                error.add_note("create a table with a deferred foreign key in `migrations`")
                raise  # A rollback would also undo the earlier entries.
            self.writer.roll_back()
            self.store_index(self._index)
            self.commit()
            return CommandError(f"{error} at the end of the entry, so all of its changes were undone")
        return result

    def drop_temp_objects(self) -> list[str]:
        """Drop the TEMP objects that the current entry has created, and return their names."""
        writer = self.writer
        assert writer.catalog is not None
        names = []
        for kind, name in writer.select(_TEMP_OBJECTS) if writer.changed_schemas else []:
            if name.lower() not in writer.catalog.temp_objects:
                writer.command(f"DROP {kind} IF EXISTS temp.{quote(name)}")
                names.append(name)
        return names

    def commit(self) -> None:
        """Commit the entries so far, if there are any."""
        writer = self.writer
        if not writer.in_transaction:
            return
        writer.finish()
        self.savepoints.clear()
        if writer.changed_schemas:
            writer.load_catalog()
        self.maybe_checkpoint()

    def maybe_checkpoint(self) -> None:
        """Sync and empty a large write-ahead log. Unlike an automatic checkpoint, this raises if a sync fails."""
        if os.path.getsize(self._wal_path) > WAL_SIZE_MAX:
            self.writer.select("PRAGMA main.wal_checkpoint")


class Savepoint(ContextDecorator):
    """A ``with`` block whose changes are undone if it raises. If it outlasts its entry, its changes remain."""

    def __init__(self, transactions: Transactions) -> None:
        self._writer = transactions.writer
        self._open = transactions.savepoints

    def __enter__(self) -> None:
        self._run("SAVEPOINT zmqraft -- zmqraft")
        self._open.append(self)

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self not in self._open:
            return
        self._open.remove(self)
        if not self._writer.in_transaction:
            return
        if error_type is not None:
            self._run("ROLLBACK TO zmqraft -- zmqraft")
        self._run("RELEASE zmqraft -- zmqraft")

    def _run(self, sql: str) -> None:
        self._writer.admit_thread()
        try:
            self._writer.command(sql)
        except ERRORS as error:
            self._writer.on_error(error)
            raise
