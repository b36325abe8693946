"""The log of sqlite_log.py, with its snapshots in the same database."""

import sqlite3
from pathlib import Path

from sqlite_log import SqliteLog

from zmqraft.api import SnapshotStore


class SqliteSnapshots(SnapshotStore):
    def __init__(self, db: sqlite3.Connection) -> None:
        self.db = db
        self.db.execute("CREATE TABLE IF NOT EXISTS snapshots (key TEXT PRIMARY KEY, value BLOB)")

    def keys(self) -> list[str]:
        return [key for (key,) in self.db.execute("SELECT key FROM snapshots")]

    def get(self, key: str) -> bytes:
        return bytes(self.db.execute("SELECT value FROM snapshots WHERE key = ?", (key,)).fetchone()[0])

    def put(self, key: str, value: bytes) -> None:
        with self.db:
            self.db.execute("REPLACE INTO snapshots VALUES (?, ?)", (key, value))

    def delete(self, key: str) -> None:
        with self.db:
            self.db.execute("DELETE FROM snapshots WHERE key = ?", (key,))


class SqliteLogWithSnapshots(SqliteLog):
    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.snapshots = SqliteSnapshots(self.db)
