"""A replicated SQLite database. Start three peers with `python replicated_sqlite.py a` (and b and c), and then:

    with ZmqRaftClient(PEERS, secret="sqlite") as client:
        client.apply(statement("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE)"))
        client.apply(statement("INSERT INTO users (name) VALUES (?) RETURNING id", "Ada"))  # b'[[1]]'
        client.query(statement("SELECT * FROM users"))  # b'[[1, "Ada"]]'

Each statement is atomic. An update cannot use the clock or random numbers, so pass such values as parameters. All peers
need the same version of SQLite. The checks catch mistakes, not attacks: an endless statement blocks every peer, and
once a table has the largest possible rowid, SQLite picks further ones at random, or reports a full disk.
"""

import json
import re
import shutil
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from zmqraft import CommandError
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server import ZmqRaft

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}

# Other statements, such as COMMIT, ATTACH and PRAGMA, would escape from the transaction.
ALLOWED = re.compile(r"\s*(SELECT|INSERT|REPLACE|UPDATE|DELETE|WITH|CREATE|ALTER|DROP)\b", re.IGNORECASE)
# ON CONFLICT ROLLBACK would undo the whole batch. A virtual table can report a client's mistake as corruption, which
# stops the peer. The others are tables that differ between peers.
RESERVED = re.compile(r"\b(ROLLBACK|VIRTUAL|raft_progress|pragma_\w+|dbstat|sqlite_(stmt|dbpage))\b", re.IGNORECASE)
NONDETERMINISTIC = (
    *("random", "randomblob", "changes", "total_changes", "last_insert_rowid", "sqlite_version", "sqlite_source_id"),
    *("current_date", "current_time", "current_timestamp"),
    *("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"),  # these accept 'now'
)
# Every peer gets these errors for the same statement. Any other, such as a full disk, must stop the peer.
STATEMENT_ERRORS = {sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG}


def statement(sql: str, *parameters: str | float | None) -> bytes:
    return json.dumps([sql, *parameters]).encode()


def execute(connection: sqlite3.Connection, data: bytes) -> bytes:
    """Run a client's statement, and return its rows as JSON, with blobs in hex."""
    try:
        sql, *parameters = json.loads(data)
        if not ALLOWED.match(sql):
            raise CommandError("begin with SELECT, INSERT, REPLACE, UPDATE, DELETE, WITH, CREATE, ALTER or DROP")
        if word := RESERVED.search(sql):
            raise CommandError(f"{word[0]} is not allowed; if it is part of a value, pass that as a parameter")
        with closing(connection.execute(sql, parameters)) as rows:
            return json.dumps(rows.fetchall(), default=bytes.hex).encode()
    except RecursionError as error:  # Its message can differ between peers.
        raise CommandError("expected a JSON array of SQL and its parameters, without nesting") from error
    except (ValueError, TypeError, OverflowError) as error:
        raise CommandError(f"expected a JSON array of SQL and its parameters: {error}") from error
    except sqlite3.Error as error:
        # Python's own errors have no code. The low byte of a code is its category.
        if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF not in STATEMENT_ERRORS:
            raise
        if "user-defined function" in str(error):
            raise CommandError("an update cannot use a nondeterministic function; pass a parameter instead") from error
        raise CommandError(str(error)) from error


def refuse(*_: object) -> None:
    raise NotImplementedError


class Database(StateMachineBase):
    def __init__(self, directory: Path) -> None:
        self.path = directory / "database.sqlite"
        self.scratch = directory / "scratch"
        shutil.rmtree(self.scratch, ignore_errors=True)  # left over from a crash
        self.scratch.mkdir(parents=True)
        self.writer = self.connect()
        self.writer.execute("PRAGMA journal_mode = WAL")  # so that a snapshot does not block updates
        self.writer.execute("CREATE TABLE IF NOT EXISTS raft_progress AS SELECT 0 AS last_applied")
        for name in NONDETERMINISTIC:  # replacing them also covers triggers and column defaults
            self.writer.create_function(name, -1, refuse)
        self.reader = self.connect()
        self.reader.execute("PRAGMA query_only = ON")

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)

    @property
    def last_applied(self) -> int:
        return int(self.writer.execute("SELECT last_applied FROM raft_progress").fetchone()[0])

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes | CommandError | None] | None:
        with self.writer:  # commits the entries and their index together, or neither
            self.writer.execute("BEGIN IMMEDIATE")
            results = super().apply_entries(entries, term)
            self.writer.execute("UPDATE raft_progress SET last_applied = ?", [entries.last_index])
        return results

    def apply(self, entry: LogEntry) -> bytes:
        self.writer.execute("SAVEPOINT entry")
        try:
            rows = execute(self.writer, entry.data)
            if self.writer.execute("SELECT * FROM temp.sqlite_master").fetchall():
                raise CommandError("TEMP objects are not allowed, because a restart would lose them")
        except CommandError:
            self.writer.execute("ROLLBACK TO entry")
            self.writer.execute("RELEASE entry")
            raise
        self.writer.execute("RELEASE entry")
        return rows

    def query(self, data: bytes) -> bytes:
        try:
            return execute(self.reader, data)
        except sqlite3.Error as error:  # such as an attempt to write
            raise CommandError(str(error)) from error

    def snapshot(self) -> Iterator[bytes]:
        with closing(self.connect()) as source, TemporaryDirectory(dir=self.scratch) as directory:
            source.execute("BEGIN")
            source.execute("SELECT * FROM raft_progress").fetchall()  # the first read fixes what `source` sees
            yield b""  # the rest runs in another thread, while updates continue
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
        self.reader.close()
        self.writer.close()


if __name__ == "__main__":
    me = sys.argv[1]
    with ZmqRaft(me, PEERS, Database(Path("sqlite-data", me)), data_dir="sqlite-log", secret="sqlite") as peer:
        print("listening at", peer.url, flush=True)
        peer.wait_closed()
    sys.exit(f"stopped: {peer.error}")
