"""The base class for state machines in SQLite."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from pathlib import Path
from threading import get_ident
from types import MappingProxyType
from typing import Final, TypeVar

from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.api.state_machine import apply_each
from zmqraft.config.settings import Settings
from zmqraft.contrib.sqlite.connection import Connection
from zmqraft.contrib.sqlite.frozen import Frozen
from zmqraft.contrib.sqlite.functions import Functions
from zmqraft.contrib.sqlite.migrations import migrate, read_scripts
from zmqraft.contrib.sqlite.readers import Loan, Pool, Reader
from zmqraft.contrib.sqlite.schema import create_schema, read_definitions
from zmqraft.contrib.sqlite.snapshots import Snapshots
from zmqraft.contrib.sqlite.transactions import WAL_SIZE_MAX, Result, Savepoint, Transactions
from zmqraft.contrib.sqlite.writer import Writer
from zmqraft.errors import CommandError, ConfigurationError
from zmqraft.protocol import EntryBatch, LogEntry

_PRAGMAS: Final = {
    # Readers and snapshots must not block updates.
    "main.journal_mode": "WAL",
    "journal_size_limit": WAL_SIZE_MAX,
    # `Transactions` says why a commit is not synced, and makes the checkpoints.
    "synchronous": "NORMAL",
    "wal_autocheckpoint": 0,
    # On macOS, fsync() does not flush the drive's cache.
    "fullfsync": "ON",
    # 64 MiB. With SQLite's 2 MB, a batch that inserts random keys reads and writes a page per row.
    "cache_size": -64 * 1024,
}
#: These change what a statement does.
_FROZEN_PRAGMAS: Final = ("foreign_keys", "recursive_triggers")

_ConnectionT = TypeVar("_ConnectionT", bound=Connection)


class SqliteMachine(StateMachineBase):
    """A state machine in SQLite, with transactions, restarts and snapshots. Subclasses implement ``apply``.

    Give the peer your class, not an instance. docs/sqlite.md has the rules for the SQL of ``apply``, and shows how to
    change the schema. This class is provisional.

    Args:
        settings: The peer's settings.

    Attributes:
        schema: The ``CREATE`` statements of the empty database. Once a peer has started, they can never change.
        migrations: SQL scripts, each by the data of the entry that runs it instead of ``apply``. Deploy a script, and
            then send that entry. A script succeeds at most once, and can never change once its entry was sent.
        db: The `sqlite3.Connection` for the state machine's own methods. Outside of ``apply``, it is read-only.
        path: The database file, ``sqlite/database.sqlite`` in the peer's data directory.

    Raises:
        ConfigurationError: The schema is invalid or has changed, a migration has changed, or the database was filled
            by another program.
    """

    schema: str = ""
    migrations: Mapping[bytes, str] = MappingProxyType({})

    def __init__(self, settings: Settings) -> None:
        self.path: Path = settings.data.directory / "sqlite" / "database.sqlite"
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.__name = type(self).__name__
        with ExitStack() as self.__resources:
            # The schema may need the functions of `connect`, so that opens the empty database, too.
            self.__empty = self.__resources.enter_context(closing(self.__open(Connection)))
            self.__definitions = read_definitions(self.__name, self.schema, self.__empty)
            self.__writer = self.__open(Writer)
            self.db: sqlite3.Connection = self.__writer
            self.__kind: type[Connection] = Reader  # The application may call `connect`, too.
            self.__readers = self.__resources.enter_context(closing(Pool(lambda: self.__open(Reader))))
            self.__transactions = Transactions(self.__writer, self.__functions, self.path)
            self.__snapshots = Snapshots(self.__writer, self.path)
            self.__set_up()
            self.__resources = self.__resources.pop_all()

    def connect(self) -> sqlite3.Connection:
        """Open a connection, for ``db`` or `read`. Extend this to set pragmas, functions or a row factory."""
        target = ":memory:" if self.__kind is Connection else self.path
        # The constructor runs in another thread than the other methods, so `Writer` checks the thread itself.
        connection = sqlite3.connect(target, isolation_level=None, check_same_thread=False, factory=self.__kind)
        if isinstance(connection, Writer):
            self.__resources.callback(connection.close)
            # These come first, so that the application can replace them.
            self.__functions = self.__resources.enter_context(closing(Functions(connection, self.__empty)))
        return connection

    def savepoint(self) -> AbstractContextManager[None]:
        """Undo the changes of a ``with`` block if it raises. Blocks can be nested."""
        return Savepoint(self.__transactions)

    def read(self) -> AbstractContextManager[sqlite3.Connection]:
        """Borrow a read-only connection for a ``with`` block, in any thread. Updates continue meanwhile.

        To reach the instance, give the peer a factory that keeps it.

        Returns:
            A context manager of a connection that sees one state of this peer. Unlike the result of a query, that may
            be stale. In ``apply``, it is ``db``, because another connection would miss earlier entries of the batch.
        """
        if self.__writer.is_writing and self.__writer.owner == get_ident():
            return nullcontext(self.db)
        return Loan(self.__readers)

    @property
    def last_applied(self) -> int:
        self.__end_set_up()  # The peer reads this after the constructor and `start`, and before any other method.
        return int(sqlite3.Cursor(self.__writer).execute("SELECT last_applied FROM raft_progress").fetchall()[0][0])

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes | CommandError | None] | None:
        self.__end_set_up()
        self.__writer.owner = get_ident()
        with self.__transactions.batch(entries.last_index):
            return apply_each(self, entries, apply=self.__apply_entry)

    def snapshot(self) -> Iterator[bytes | None]:
        return self.__snapshots.take()

    def restore(self, snapshot: SnapshotBase) -> None:
        self.__end_set_up()
        self.__snapshots.restore(snapshot)
        self.__adopt_database()
        self.__writer.load_catalog()
        self.__transactions.maybe_checkpoint()

    def close(self) -> None:
        self.__resources.close()

    def __apply_entry(self, entry: LogEntry) -> Result:
        if self.__scripts and (script := self.__scripts.get(entry.data)) is not None:
            return migrate(self.__transactions, entry, script)
        self.__transactions.begin_entry(entry)
        result: Result
        try:
            result = self.apply(entry)
        except CommandError as error:
            result = error
        return self.__transactions.end_entry(result)

    def __open(self, kind: type[_ConnectionT]) -> _ConnectionT:
        self.__kind = kind
        connection = self.connect()
        if not isinstance(connection, kind):
            raise ConfigurationError("connect() must return the connection of super().connect()")
        return connection

    def __set_up(self) -> None:
        writer = self.__writer
        if writer.select("PRAGMA trusted_schema") == [(0,)]:
            raise ConfigurationError(
                "with PRAGMA trusted_schema = OFF, defaults and triggers cannot use the date functions of "
                "SqliteMachine; turn it on in connect()"
            )
        names = {name for (name,) in writer.select("SELECT name FROM sqlite_master")}
        if names and "raft_progress" not in names:
            raise ConfigurationError(
                f"{self.path} has tables that are not in the log, so a peer with a new disk would lack them; move the "
                "file away, and import its rows as updates"
            )
        self.__frozen = Frozen(self.__name, self.path.parent, is_new=not names)
        self.__frozen.check("schema", [each.text for each in self.__definitions])
        for name, value in _PRAGMAS.items():
            writer.select(f"PRAGMA {name} = {value}")
        self.__adopt_database()

    def __adopt_database(self) -> None:
        """Check the database against the code, and create the tables that it lacks."""
        writer = self.__writer
        self.__scripts = read_scripts(self.__name, self.migrations, writer)
        with writer.writing():
            writer.begin()
            create_schema(self.__name, self.__definitions, writer)
            writer.finish()

    def __end_set_up(self) -> None:
        """Check the settings, which a constructor may have changed too, and enforce the rules from now on."""
        writer = self.__writer
        if writer.catalog is None:
            self.__frozen.check("pragmas", [f"PRAGMA {name} = {writer.pragma(name)}" for name in _FROZEN_PRAGMAS])
            self.__frozen.store()
            writer.load_catalog()
