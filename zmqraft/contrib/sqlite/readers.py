"""The read-only connections of `SqliteMachine.read`. They are pooled, because opening one parses the whole schema."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from threading import get_ident
from typing import Any, Final

from zmqraft.contrib.sqlite.connection import Connection

#: The most idle connections that a pool keeps.
_IDLE_COUNT_MAX: Final = 16
#: The methods of a connection whose effect would outlast a block.
_SETTERS: Final = (
    *("close", "deserialize", "enable_load_extension", "load_extension", "setconfig", "setlimit"),
    *("create_aggregate", "create_collation", "create_function", "create_window_function"),
    *("set_authorizer", "set_progress_handler", "set_trace_callback", "blobopen"),
)


class Reader(Connection):
    """A connection that notices when a block changes it, so that no other block gets that change."""

    is_changed = False
    #: True between two blocks.
    is_idle = False

    def admit_thread(self) -> None:
        if self.is_idle:
            raise sqlite3.ProgrammingError("the connection of read() works only inside its `with` block")

    def judge(self, action: int, first: str | None, second: str | None, database: str | None) -> int:
        if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH) or (action == sqlite3.SQLITE_PRAGMA and second):
            self.is_changed = True
        return super().judge(action, first, second, database)


def _noticing(method: Callable[..., object]) -> Callable[..., object]:
    def call(reader: Reader, /, *arguments: object, **keywords: object) -> object:
        reader.is_changed = True
        return method(reader, *arguments, **keywords)

    return call


for _name in _SETTERS:
    if hasattr(Connection, _name):  # Some depend on the version of Python, or on its build.
        setattr(Reader, _name, _noticing(getattr(Connection, _name)))


class Pool:
    """The idle readers of a database. Thread-safe."""

    def __init__(self, connect: Callable[[], Reader]) -> None:
        self._connect = connect
        self._idle: list[Reader] = []
        self._is_closed = False

    def take(self) -> Reader:
        """Return an idle or a new reader."""
        try:
            return self._idle.pop()
        except IndexError:
            reader = self._connect()
        reader.command("PRAGMA query_only = ON")
        reader.is_changed = False
        return reader

    def give_back(self, reader: Reader) -> None:
        """Keep a reader that has no transaction, or close it."""
        if len(self._idle) >= _IDLE_COUNT_MAX:
            reader.close()
            return
        self._idle.append(reader)
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Close the idle readers, and the others when their blocks end."""
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().close()


class Loan:
    """A ``with`` block that has a reader, in one transaction."""

    __slots__ = ("_pool", "_reader", "_row_factory", "_text_factory")

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def __enter__(self) -> sqlite3.Connection:
        reader = self._reader = self._pool.take()
        self._row_factory: Any = reader.row_factory
        self._text_factory = reader.text_factory
        reader.command("BEGIN -- zmqraft")
        # SQLite notices a change of the schema only when a statement runs, too late for one that it cannot prepare.
        reader.command("SELECT 1 FROM raft_progress LIMIT 0")
        reader.is_idle = False
        reader.open_to = get_ident()
        return reader

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        reader = self._reader
        reader.is_idle = True
        reader.open_to = None
        # An exception may have ended the transaction, or have interrupted the connection anywhere.
        if error_type is not None or reader.is_changed or not reader.in_transaction:
            reader.close()
            return
        if reader.cursors:
            for cursor in reader.take_cursors():
                cursor.close()  # A later fetch must raise, instead of finding no more rows.
        reader.command("ROLLBACK -- zmqraft")
        reader.row_factory = self._row_factory
        reader.text_factory = self._text_factory
        self._pool.give_back(reader)
