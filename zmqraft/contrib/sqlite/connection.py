"""The connection and the cursor that the application gets. They see each statement and error before it does."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice, repeat
from threading import get_ident
from typing import Any, Final, Self, TypeVar
from weakref import ref

#: SQLite's lack of memory arrives as a MemoryError.
ERRORS: Final = (sqlite3.Error, MemoryError)
TRANSACTION_RULE: Final = (
    "SqliteMachine commits each batch of entries together with its index. To undo changes, use `with self.savepoint():`"
)
_STATEMENT_ERRORS: Final = {
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_AUTH,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_RANGE,
    sqlite3.SQLITE_TOOBIG,
}

_T = TypeVar("_T")


def category(error: BaseException) -> int:
    """Return SQLite's primary result code. The errors of Python's own checks count as those of the statement."""
    if isinstance(error, MemoryError):
        return sqlite3.SQLITE_NOMEM
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF


def is_statement_error(error: BaseException) -> bool:
    """Return whether a statement gets this error on every peer. Any other, such as a full disk, is one peer's fault."""
    return category(error) in _STATEMENT_ERRORS


def quote(name: str) -> str:
    """Return a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def split(script: str) -> list[str]:
    """Return the statements of a script. SQLite itself says where each one ends."""
    statements = [""]
    for part in script.split(";"):
        if sqlite3.complete_statement(statements[-1]):
            statements.append("")
        statements[-1] += f"{part};"
    return statements


class Cursor(sqlite3.Cursor):
    """Reads the rows of RETURNING at once, because no savepoint can begin or end while some are unread."""

    connection: Connection
    _rows: Iterator[Any] | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        connection = self.connection
        if connection.open_to != get_ident():
            connection.admit_thread()
        self._rows = None
        try:
            sqlite3.Cursor.execute(self, sql, parameters)
        except ERRORS as error:
            connection.track(self)
            connection.on_error(error)
            raise
        if self.description is not None:
            connection.track(self)
            if "returning" in sql.lower():
                self._read_ahead()
        return self

    def _read_ahead(self) -> None:
        try:
            self._rows = iter(self.fetchall())
        except BaseException:
            self.end_statement()  # The traceback would keep it running.
            raise

    def end_statement(self) -> None:
        """Discard the unread rows."""
        self._rows = None
        with suppress(sqlite3.ProgrammingError):  # The cursor is closed.
            sqlite3.Cursor.execute(self, "")

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        return self._run(sqlite3.Cursor.executemany, sql, parameters)

    def executescript(self, script: str, /) -> Self:
        return self._run(sqlite3.Cursor.executescript, script)

    def _run(self, method: Callable[..., object], *arguments: object) -> Self:
        self.connection.admit_thread()
        self.connection.track(self)
        self._rows = None
        try:
            method(self, *arguments)
        except ERRORS as error:
            self.connection.on_error(error)
            raise
        return self

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        # This saves a call of `__next__` for each row.
        try:
            yield from self._rows or map(sqlite3.Cursor.__next__, repeat(self))
        except ERRORS as error:
            self.connection.on_error(error)
            raise

    def __next__(self) -> Any:
        return self._fetch(sqlite3.Cursor.__next__) if self._rows is None else next(self._rows)

    def fetchone(self) -> Any:
        return self._fetch(sqlite3.Cursor.fetchone) if self._rows is None else next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return [*islice(self, self.arraysize if size is None else size)]

    def fetchall(self) -> list[Any]:
        return self._fetch(sqlite3.Cursor.fetchall) if self._rows is None else [*self._rows]

    def _fetch(self, method: Callable[[sqlite3.Cursor], _T]) -> _T:
        try:
            return method(self)
        except ERRORS as error:
            self.connection.on_error(error)
            raise


class Connection(sqlite3.Connection):
    """A connection whose transactions the application cannot begin or end.

    The authorizer refuses those statements. The overridden methods only add better errors.
    """

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        #: The thread that may run a statement without `admit_thread`, if any.
        self.open_to: int | None = None
        #: The cursors that may still hold a statement. A WeakSet would cost as much as a simple statement.
        self.cursors: set[ref[Cursor]] = set()
        #: Why the authorizer or a function has refused the current statement. SQLite's error does not say so.
        self.refusal: str | None = None
        self._is_trusted = False
        self._own_cursor = sqlite3.Cursor(self)
        self._application_authorizer: Callable[..., int] | None = None
        self.expire_statements()

    def command(self, sql: str, *parameters: object) -> None:
        """Run one of our own statements, which has no rows, and which no authorizer may refuse."""
        self._is_trusted = True
        try:
            self._own_cursor.execute(sql, parameters)
        finally:
            self._is_trusted = False

    def select(self, sql: str, *parameters: object) -> list[Any]:
        """Like `command`, but return the rows, without the application's row factory and text factory."""
        text_factory = self.text_factory
        self.text_factory = str
        self._is_trusted = True
        try:
            return sqlite3.Cursor(self).execute(sql, parameters).fetchall()
        finally:
            self._is_trusted = False
            self.text_factory = text_factory

    def pragma(self, name: str) -> Any:
        """Return the value of a pragma."""
        return self.select(f"PRAGMA {name}")[0][0]

    def expire_statements(self) -> None:
        """Make SQLite prepare all cached statements again, and so authorize them again."""
        super().set_authorizer(self._authorize)

    def track(self, cursor: Cursor) -> None:
        """Note that a cursor may hold a statement, without keeping it alive."""
        self.cursors.add(ref(cursor, self.cursors.discard))

    def take_cursors(self) -> list[Cursor]:
        """Return the tracked cursors, and forget them."""
        references = [*self.cursors]
        self.cursors.clear()
        return [cursor for reference in references if (cursor := reference()) is not None]

    def admit_thread(self) -> None:
        """Prepare for a statement of the application in this thread, or refuse it."""

    def on_error(self, error: BaseException) -> None:
        """Put the reason for a refusal into the message, which may be all that an application tells its caller."""
        if self.refusal is not None:
            error.args = (f"not authorized: {self.refusal}",)
            self.refusal = None
        elif category(error) == sqlite3.SQLITE_READONLY:
            error.add_note("only apply() may change the database of an SqliteMachine")

    def judge(self, action: int, first: str | None, second: str | None, database: str | None) -> int:
        """Return the verdict on a part of an application's statement, as an authorizer does."""
        return self.deny(TRANSACTION_RULE) if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK

    def deny(self, reason: str) -> int:
        """Record why the current statement is refused, and return that verdict."""
        self.refusal = reason
        return sqlite3.SQLITE_DENY

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, trigger: str | None
    ) -> int:
        if self._is_trusted:
            return sqlite3.SQLITE_OK
        verdict = self.judge(action, first, second, database)
        if verdict != sqlite3.SQLITE_OK or self._application_authorizer is None:
            return verdict
        return self._application_authorizer(action, first, second, database, trigger)

    def _refuse_in_transaction(self, name: str) -> None:
        if self.in_transaction:
            raise RuntimeError(f"{name} would end the transaction, but {TRANSACTION_RULE}")

    # --- `sqlite3.Connection` -----------------------------------------------------------------------------------------

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Add the application's authorizer to ours, instead of replacing it."""
        self._application_authorizer = authorizer_callback
        self.expire_statements()

    def cursor(self) -> sqlite3.Cursor:  # type: ignore[override]
        return sqlite3.Connection.cursor(self, Cursor)

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        return sqlite3.Connection.cursor(self, Cursor).execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        self._refuse_in_transaction("executescript()")
        return self.cursor().executescript(script)

    def blobopen(self, *arguments: Any, **keywords: Any) -> sqlite3.Blob:
        self.admit_thread()
        return super().blobopen(*arguments, **keywords)

    def close(self) -> None:
        # A statement would keep the files open.
        for cursor in [self._own_cursor, *self.take_cursors()]:
            with suppress(sqlite3.ProgrammingError):  # The connection is closed.
                cursor.close()
        super().close()

    def commit(self) -> None:
        self._refuse_in_transaction("commit()")

    def rollback(self) -> None:
        self._refuse_in_transaction("rollback()")

    def __enter__(self) -> Self:
        self._refuse_in_transaction("`with connection:`")
        return self
