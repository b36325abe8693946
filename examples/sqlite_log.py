"""A peer's log in SQLite: pass `log=open_log` to `ZmqRaft` or `build_peer`."""

import sqlite3
from collections.abc import Sequence
from pathlib import Path

from zmqraft.api import LogStore
from zmqraft.protocol import LogEntry
from zmqraft.server import Settings


class SqliteLog(LogStore):
    def __init__(self, path: Path) -> None:
        self.db = sqlite3.connect(path, check_same_thread=False)
        self.db.execute("PRAGMA journal_mode = WAL")
        self.db.execute("PRAGMA synchronous = FULL")  # a commit must survive a power failure
        self.db.execute("CREATE TABLE IF NOT EXISTS log (id INTEGER PRIMARY KEY, entry BLOB)")

    def bounds(self) -> tuple[int, int] | None:
        first, last = self.db.execute("SELECT min(id), max(id) FROM log").fetchone()
        return None if first is None else (first, last)

    def read(self, first: int, last: int) -> list[LogEntry]:
        rows = self.db.execute("SELECT id, entry FROM log WHERE id BETWEEN ? AND ? ORDER BY id", (first, last))
        return [LogEntry.from_bytes(entry, index) for index, entry in rows]

    def append(self, entries: Sequence[LogEntry]) -> None:
        with self.db:
            self.db.executemany("INSERT INTO log VALUES (?, ?)", [(each.index, each.to_bytes()) for each in entries])

    def delete(self, first: int, last: int) -> None:
        with self.db:
            self.db.execute("DELETE FROM log WHERE id BETWEEN ? AND ?", (first, last))

    def close(self) -> None:
        self.db.close()


def open_log(settings: Settings) -> SqliteLog:
    return SqliteLog(settings.data.directory / "log.db")
