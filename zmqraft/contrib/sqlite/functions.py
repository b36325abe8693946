"""Replaces the SQL functions that read the clock, the time zone or random numbers, so that peers cannot diverge.

An authorizer would miss the defaults of columns, and cannot see arguments. SQLite itself still computes each result, on
another connection. Outside of an entry, the functions give what they always do.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any, Final, NoReturn

from zmqraft.contrib.sqlite.connection import Connection
from zmqraft.contrib.sqlite.writer import Writer
from zmqraft.protocol import LogEntry

_TIMESTAMP: Final = "%Y-%m-%d %H:%M:%S"
_KEYWORDS: Final = {"current_timestamp": _TIMESTAMP, "current_date": "%Y-%m-%d", "current_time": "%H:%M:%S"}
#: For each date function, the positions of its time values. Any later arguments are modifiers.
_DATE_FUNCTIONS: Final = {
    "date": range(1),
    "time": range(1),
    "datetime": range(1),
    "julianday": range(1),
    "strftime": range(1, 2),
    **({"unixepoch": range(1)} if sqlite3.sqlite_version_info >= (3, 38) else {}),
    **({"timediff": range(2)} if sqlite3.sqlite_version_info >= (3, 43) else {}),
}
#: The time values that stand for the current time with its milliseconds.
_SUBSECONDS: Final = ("subsec", "subsecond")
_TIME_ZONES: Final = ("localtime", "utc")
_IMPURE_WORDS: Final = frozenset(("now", *_SUBSECONDS, *_TIME_ZONES))
_IMPURE: Final = object()
_PEER_FUNCTIONS: Final = ("random", "randomblob", "sqlite_source_id", "sqlite_version")
_TABLES_AND_INDEXES: Final = "SELECT sql FROM sqlite_master WHERE type IN ('table', 'index') AND sql NOT NULL"


def _word(value: object) -> str | None:
    """Return an argument as SQLite compares it with its keywords, or None if it is not text."""
    if type(value) is bytes:
        value = value.decode("latin-1")
    return value.partition("\0")[0].lower() if type(value) is str else None


@cache
def _call_of(name: str, argument_count: int) -> str:
    return f"SELECT {name}({','.join('?' * argument_count)})"


class Functions:
    """The replacements on the connection that writes.

    They accept any number of arguments, so that a function of the application with the same name outranks them.

    Args:
        writer: That connection.
        empty: An empty database with the application's functions.
    """

    def __init__(self, writer: Writer, empty: Connection) -> None:
        #: The entry that is being applied.
        self.entry: LogEntry | None = None
        self._writer = writer
        self._empty = empty
        self._builtins = sqlite3.connect(":memory:", check_same_thread=False).cursor()
        self._cached_date = lru_cache(maxsize=4096, typed=True)(self._pure_date)
        # The result of `_is_stored` by function, for the schema in `_statements`.
        self._stored: dict[str, bool] = {}
        self._statements: list[tuple[str]] = []
        self._catalog = writer.catalog
        for name, pattern in _KEYWORDS.items():
            writer.create_function(name, -1, partial(self._now, pattern))
        for name in _DATE_FUNCTIONS:
            # An index may use only a deterministic function.
            writer.create_function(name, -1, partial(self._date, name), deterministic=True)
        for name in _PEER_FUNCTIONS:
            writer.create_function(name, -1, partial(self._of_peer, name))
        writer.create_function("total_changes", -1, self._total_changes)

    def close(self) -> None:
        """Close the connection that computes the results."""
        self._builtins.connection.close()

    def _now(self, pattern: str) -> str:
        return time.strftime(pattern, time.gmtime(None if self.entry is None else self.entry.timestamp))

    def _of_peer(self, name: str, *arguments: object) -> Any:
        if self.entry is not None:
            self._refuse(f"{name}() differs between peers; let the caller put the value into the entry")
        return self._call_builtin(name, arguments)

    def _total_changes(self) -> int:
        try:
            return self._writer.total_changes
        except sqlite3.OperationalError as error:
            self._refuse(str(error))

    def _date(self, name: str, *arguments: object) -> Any:
        """This may run for each row of a scan, so the usual case comes first."""
        if self.entry is None:
            return self._call_builtin(name, arguments)
        result = self._cached_date(name, *arguments)
        return self._impure_date(name, arguments) if result is _IMPURE else result

    def _pure_date(self, name: str, *arguments: object) -> Any:
        """Return a result that depends only on the arguments, or `_IMPURE`."""
        if len(arguments) <= _DATE_FUNCTIONS[name].start or not _IMPURE_WORDS.isdisjoint(map(_word, arguments)):
            return _IMPURE
        return self._call_builtin(name, arguments)

    def _impure_date(self, name: str, arguments: tuple[object, ...]) -> Any:
        times = _DATE_FUNCTIONS[name]
        values = [*arguments]
        if len(values) == times.start:
            values.append("now")  # The time value is optional.
        for position, word in enumerate([*map(_word, values)]):
            if position >= times.stop and word in _TIME_ZONES:
                self._refuse(f"'{word}' uses the peer's time zone; use an offset, such as '+2 hours'")
            if position in times and (word == "now" or word in _SUBSECONDS):
                values[position] = self._now_for(name)
                if word != "now" and name != "timediff":
                    values.append(word)
        return self._call_builtin(name, tuple(values))

    def _now_for(self, name: str) -> str:
        # A replacement cannot see who calls it, and an index of 'now' would be corrupt once the time has passed.
        if self._is_stored(name):
            self._refuse(f"an index or a generated column uses {name}(), so pass it CURRENT_TIMESTAMP instead of 'now'")
        return self._now(_TIMESTAMP)

    def _is_stored(self, name: str) -> bool:
        """Return whether an index or a generated column calls a function. SQLite refuses that if it is impure."""
        writer = self._writer
        if writer.catalog is not self._catalog or writer.changed_schemas:
            self._catalog = writer.catalog
            if (statements := writer.select(_TABLES_AND_INDEXES)) != self._statements:
                self._statements = statements
                self._stored.clear()
        if name not in self._stored:
            self._stored[name] = self._count_valid_statements(impure=name) < self._count_valid_statements(impure=None)
        return self._stored[name]

    def _count_valid_statements(self, impure: str | None) -> int:
        empty = self._empty
        for name in _DATE_FUNCTIONS:
            empty.create_function(name, -1, lambda *_: None, deterministic=name != impure)
        count = 0
        empty.command("BEGIN")
        try:
            for (statement,) in self._statements:
                with suppress(sqlite3.OperationalError):  # SQLite also creates some tables by itself.
                    empty.command(statement)
                    count += 1
        finally:
            empty.command("ROLLBACK")
        return count

    def _call_builtin(self, name: str, arguments: tuple[object, ...]) -> Any:
        return self._builtins.execute(_call_of(name, len(arguments)), arguments).fetchone()[0]

    def _refuse(self, reason: str) -> NoReturn:
        self._writer.deny(reason)  # The module sqlite3 discards the exception of a function.
        raise ValueError(reason)
