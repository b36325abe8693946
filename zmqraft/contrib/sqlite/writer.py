"""The connection that applies entries, which is `SqliteMachine.db`."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any, Final

from zmqraft.contrib.sqlite import rules
from zmqraft.contrib.sqlite.connection import Connection, is_statement_error, quote
from zmqraft.contrib.sqlite.rules import Action, Catalog

_TEMP_VIEWS: Final = "SELECT name, sql FROM sqlite_temp_master WHERE type = 'view'"
#: Returns the number of rows that a connection has changed since it was opened.
count_changes: Final[Callable[[sqlite3.Connection], int]] = vars(sqlite3.Connection)["total_changes"].__get__


class Writer(Connection):
    """A connection that is read-only outside of `writing`, and that enforces the `rules`.

    Switching between reading and writing makes SQLite prepare all statements again. So the connection becomes read-only
    only when a query needs that, and no entry can reuse a statement that was authorized for a query.
    """

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        #: The thread that applies entries. Any other would read or change a batch that is not committed.
        self.owner: int | None = None
        #: None while the application sets up the connection, when it may still change any setting.
        self.catalog: Catalog | None = None
        #: Why the current transaction must not be committed.
        self.failure: BaseException | None = None
        #: The databases whose schema an entry may have changed since `load_catalog`.
        self.changed_schemas: set[str] = set()
        #: Whether any entry has begun a savepoint with its own SQL.
        self.has_raw_savepoints = False
        #: The verdict on an action that precedes the rules, or None. A migration has other rules than an entry.
        self.overrule: Callable[[Action], int | None] | None = None
        #: The connection's count of changed rows when the current entry began.
        self.earlier_changes = 0
        self.is_writing = False
        self._is_read_only = False
        self._temp_views: list[tuple[str, str]] = []
        self.open_to = get_ident()  # `SqliteMachine.connect` may write, for example to create a TEMP view.

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Let a block begin and commit transactions. Roll back what it does not commit."""
        # A query may have left a statement or a savepoint behind, which would affect only this peer's entries.
        self.roll_back()
        self._set_read_only(False)
        self.failure = None
        self.open_to = get_ident()
        self.is_writing = True
        try:
            yield
        except Exception:
            self.check_failure()  # Any later exception is a consequence.
            raise
        finally:
            self.is_writing = False
            self.open_to = None
            self.roll_back()

    def check_failure(self) -> None:
        """Raise the error that has doomed the transaction, if there is one."""
        if self.failure is not None:
            raise self.failure

    # The comments keep these statements apart from those of the application, which the cache would let through.

    def begin(self) -> None:
        """Begin a transaction."""
        self.command("BEGIN IMMEDIATE -- zmqraft")

    def finish(self) -> None:
        """Commit the transaction."""
        self.end_statements()
        self.command("COMMIT -- zmqraft")

    def roll_back(self) -> None:
        """Undo the transaction, if there is one."""
        self.end_statements()
        if self.in_transaction:
            self.command("ROLLBACK -- zmqraft")

    def end_statements(self) -> None:
        """Discard the unread rows of all cursors, which would make a DROP TABLE, a commit or a restore fail."""
        if self.cursors:
            for cursor in self.take_cursors():
                cursor.end_statement()

    def load_catalog(self) -> None:
        """Make the connection equal to a new one, after a change of the schema or the statistics.

        Otherwise, a restart could change a query plan, and so the order of rows.
        """
        if self.catalog is None:
            names = self.select("SELECT name FROM sqlite_temp_master")
            self.catalog = Catalog(temp_objects=frozenset(name.lower() for (name,) in names))
            self._temp_views = self.select(_TEMP_VIEWS)
        if self.changed_schemas != {"temp"}:
            self._reload_schema()
            self._restore_temp_views()
            names = self.select("SELECT name FROM sqlite_master WHERE type IN ('table', 'view')")
            self.catalog = self.catalog._replace(
                tables=frozenset(name.lower() for (name,) in names),
                has_virtual_tables=self._has_table_like("CREATE VIRTUAL %"),
                # A false match only costs time.
                has_deferred_keys=self._has_table_like("%INITIALLY%DEFERRED%") and self.pragma("foreign_keys") == 1,
            )
        self.changed_schemas.clear()
        self.expire_statements()

    def _reload_schema(self) -> None:
        """Undo a change of the schema, after which SQLite reads it again. There is no pragma for that before 3.37."""
        self.roll_back()
        self._set_read_only(False)
        if not self.is_writing:
            self.open_to = None
        self.begin()
        try:
            self.command('CREATE VIEW "zmqraft: never committed" AS SELECT 1')
        finally:
            self.roll_back()

    def _restore_temp_views(self) -> None:
        """ALTER TABLE rewrites the views of `SqliteMachine.connect`, but a restart brings their first text back."""
        current = self.select(_TEMP_VIEWS)
        for name, statement in self._temp_views:
            if (name, statement) not in current:
                self.command(f"DROP VIEW temp.{quote(name)}")
                self.command(statement.replace("CREATE", "CREATE TEMP", 1))

    def _has_table_like(self, pattern: str) -> bool:
        return bool(self.select("SELECT 1 FROM sqlite_master WHERE type = 'table' AND upper(sql) LIKE ?", pattern))

    def _set_read_only(self, is_read_only: bool) -> None:
        if is_read_only != self._is_read_only:
            self.command(f"PRAGMA query_only = {is_read_only}")
            self._is_read_only = is_read_only

    def admit_thread(self) -> None:
        thread = get_ident()
        if thread == self.open_to:
            return
        if self.owner not in (None, thread):
            raise RuntimeError("only the state machine's methods may use `db`; in other threads, use `read()`")
        self._set_read_only(True)
        self.open_to = self.owner

    def on_error(self, error: BaseException) -> None:
        """Doom the transaction if it has ended, or if other peers would not get this error."""
        super().on_error(error)
        if not self.is_writing or self.failure is not None:
            return
        if not is_statement_error(error):
            self._fail(error)
        elif not self.in_transaction:
            failure = RuntimeError(
                f"a statement has rolled back the whole batch of entries ({error}); use ABORT instead of ROLLBACK"
            )
            self._fail(failure)
            raise failure from error

    def _fail(self, failure: BaseException) -> None:
        self.failure = failure
        # The next statement makes the connection read-only. Without a transaction, it would commit by itself.
        self.open_to = None

    def judge(self, action: int, first: str | None, second: str | None, database: str | None) -> int:
        if self.catalog is None:
            return super().judge(action, first, second, database)
        report = (action, first, second, database)
        if self.overrule is not None and (verdict := self.overrule(Action.of(report))) is not None:
            return verdict
        ruling = rules.rule_on(report, self.catalog, not self._is_read_only)
        if ruling.refusal is not None:
            return self.deny(ruling.refusal)
        if ruling.changed_schema is not None:
            self.changed_schemas.add(ruling.changed_schema)
        if action == sqlite3.SQLITE_SAVEPOINT and not self._is_read_only:
            self.has_raw_savepoints = True
        return super().judge(action, first, second, database)

    @property
    def total_changes(self) -> int:
        """In an entry, the count begins with that entry, as on a new connection."""
        if not self.is_writing:
            return count_changes(self)
        if self.catalog is not None and self.catalog.has_virtual_tables:
            raise sqlite3.OperationalError(rules.COUNTER_RULE.format("total_changes"))
        return count_changes(self) - self.earlier_changes
