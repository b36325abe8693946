"""Random logs of SQL, and what plain SQLite makes of them if each entry has its own connection and transaction.

The clock of plain SQLite is set below SQL, in a VFS, so that it shares no code with `SqliteMachine`.
"""

from __future__ import annotations

import _sqlite3
import contextlib
import ctypes
import functools
import json
import random
import sqlite3
from dataclasses import dataclass
from pathlib import Path

from zmqraft import CommandError
from zmqraft.protocol import EntryType, new_request_id
from zmqraft.protocol.log_index import BatchBuilder

LOG_LENGTH = 60
SCHEMA = [
    "CREATE TABLE users (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE, n DEFAULT 0 CHECK (n < 6))",
    "CREATE TABLE posts (id INTEGER PRIMARY KEY, user REFERENCES users ON DELETE CASCADE, body)",
    "CREATE TABLE audit (what, value)",
    "CREATE TABLE stamps (x, a DEFAULT CURRENT_TIMESTAMP, b DEFAULT (datetime('now', '+1 day')))",
    "CREATE TRIGGER stamped AFTER INSERT ON stamps BEGIN INSERT INTO audit VALUES (CURRENT_DATE, julianday()); END",
    "CREATE TABLE tokens (x, token DEFAULT (hex(randomblob(4))))",
    "CREATE TABLE days (day, twice AS (double(day)) NOT NULL)",
    "CREATE INDEX by_day ON days (date(day))",
    "CREATE TABLE tags (name PRIMARY KEY, n) WITHOUT ROWID",
    "CREATE TRIGGER untagged AFTER DELETE ON tags BEGIN INSERT INTO audit VALUES ('untagged', old.name); END",
    "CREATE TABLE pairs (a, b)",
    "CREATE INDEX by_a ON pairs (a)",
    "CREATE INDEX by_b ON pairs (b)",
]
SEARCH = [
    "CREATE VIRTUAL TABLE search USING fts5(body)",
    "CREATE TRIGGER added AFTER INSERT ON posts BEGIN INSERT INTO search VALUES (new.body); END",
]
DEFERRED = "CREATE TABLE IF NOT EXISTS likes (post REFERENCES posts DEFERRABLE INITIALLY DEFERRED)"
#: The steps of each feature. "|" separates the statements of a step, and "#" becomes a small random number.
#: A statement that ends in "-- WORD" must be refused, with that word in its remedy.
STEPS = {
    "core": [
        *["INSERT INTO users (name) VALUES ('u#')", "INSERT INTO posts (user, body) VALUES (#, 'w# w#')"] * 3,
        "INSERT INTO users (name) VALUES ('u#') ON CONFLICT (name) DO UPDATE SET n = n + #",
        "INSERT OR FAIL INTO users (name) VALUES ('u#'), ('u#'), ('u#')",
        "INSERT OR IGNORE INTO users (name) VALUES ('u#')",
        "INSERT INTO audit VALUES (last_insert_rowid(), #)",
        "DELETE FROM users WHERE id = #",
        "DELETE FROM posts WHERE id = # RETURNING body",
        "UPDATE users SET n = 0 RETURNING CASE id WHEN # THEN CAST(x'ff' AS TEXT) END",
        "REPLACE INTO tags VALUES ('t#', #)",
        "SELECT * FROM missing",
        "SELECT * FROM kept_view",
        "INSERT INTO days VALUES ('2024-02-0#')",
        "INSERT INTO days VALUES ('now')",
        "DELETE FROM days WHERE date(day) = '2024-02-0#'",
        "PRAGMA user_version = #",
        "SELECT value FROM json_each('[#]')",
        "CREATE TABLE IF NOT EXISTS audit (what, value)",
    ],
    "search": ["INSERT INTO search VALUES ('w#')", "SELECT rowid FROM search('w#') ORDER BY rank, rowid"] * 2,
    "clock": [
        "INSERT INTO stamps (x) VALUES (#)",
        "DELETE FROM stamps WHERE a < datetime('NOW', '-# hours')",
        "INSERT INTO audit VALUES (CURRENT_TIME, strftime('%s %f'))",
        "INSERT INTO days VALUES (date(CURRENT_TIMESTAMP))",
        "SELECT time(x'6e6f77'), datetime('subsec'), datetime('now', 'start of month', 'weekday #'), time('utc')",
        "SELECT unixepoch(), unixepoch('subsec'), strftime('now', 0), strftime()",
        "SELECT timediff('now', '2020-01-0#'), timediff('subsec', 'now')",
    ],
    "refused": [
        "INSERT INTO tokens (x) VALUES (#) -- entry",
        "SELECT random(), sqlite_version() -- entry",
        "SELECT datetime(#, 'localtime') -- offset",
        "SELECT time('12:00', 'UTC') -- offset",
        "ATTACH '' AS more -- connect()",
        "INSERT INTO other.t VALUES (#) -- ordinary",
        "INSERT INTO kept VALUES (#) -- ordinary",
        "DROP TABLE kept -- ordinary",
        "PRAGMA recursive_triggers = ON -- connect()",
        "PRAGMA ignore_check_constraints = ON -- connect()",
        "PRAGMA optimize -- ANALYZE",
        "PRAGMA page_count -- query",
        "PRAGMA wal_checkpoint -- query",
        "PRAGMA defer_foreign_keys = ON -- DEFERRED",
        "COMMIT -- savepoint()",
    ],
    "counters": [
        "UPDATE users SET n = 1 WHERE id < #|SAVEPOINT c|RELEASE c|INSERT INTO audit VALUES ('changes', changes())",
        "INSERT INTO audit VALUES ('total', total_changes())",
    ],
    "temp": [
        "CREATE TEMP TABLE t AS SELECT id FROM users|INSERT INTO audit SELECT 't', id FROM t|DROP TABLE t",
        "CREATE TABLE IF NOT EXISTS temp.t (id)|INSERT INTO t VALUES (#)",
        "CREATE TEMP TRIGGER erase AFTER INSERT ON users BEGIN DELETE FROM tags; END",
        "CREATE TEMP VIEW audit AS SELECT 1, 2",
        "SELECT * FROM t",
        "DROP TRIGGER IF EXISTS erase",
    ],
    "savepoints": ["SAVEPOINT a", "SAVEPOINT a", "ROLLBACK TO a", "RELEASE a", "ENTER"],
    "analyze": [
        "INSERT INTO pairs VALUES (#, #), (#, #), (1, #)",
        "ANALYZE main",
        "SAVEPOINT z|ANALYZE pairs|ROLLBACK TO z|RELEASE z",
        "UPDATE sqlite_stat1 SET stat = CASE idx WHEN 'by_a' THEN '#000 #' ELSE '#000 #' END WHERE tbl = 'pairs'",
        "DELETE FROM sqlite_stat1 WHERE tbl = 'pairs'",
        *["SELECT rowid FROM pairs WHERE a IN (1, 2, 3, 4) AND b IN (1, 2, 3, 4)"] * 3,
    ],
    "deferred": [DEFERRED, "INSERT INTO likes VALUES (#)", "INSERT INTO likes VALUES (#)", "DELETE FROM likes"],
    "migrations": [
        "UPDATE users SET price = #",
        "INSERT INTO labels VALUES (#, 'l')",
        "REPLACE INTO marks VALUES (#, #)",
    ],
}
#: A migration has these steps between its statements, if it follows SQLite's procedure for rebuilding a table.
PROCEDURE = (
    "PRAGMA foreign_keys = OFF",
    "BEGIN",
    "COMMIT",
    "PRAGMA foreign_keys = ON",
    "PRAGMA wal_checkpoint(TRUNCATE)",
)
SCRIPTS = {
    b"add": ["ALTER TABLE users ADD price DEFAULT 1", "CREATE INDEX prices ON users (price) -- a comment; really\n"],
    b"new": [
        "CREATE TABLE labels (user REFERENCES users ON DELETE CASCADE, name)",
        "INSERT INTO labels SELECT id, ';' FROM users",
    ],
    b"rename": ["ALTER TABLE tags RENAME TO marks"],
    b"rebuild": [
        *PROCEDURE[:2],
        "CREATE TABLE new (id INTEGER PRIMARY KEY, name NOT NULL UNIQUE, n DEFAULT 0)",
        "INSERT INTO new SELECT id, name, n FROM users",
        "DROP TABLE users",
        "PRAGMA legacy_alter_table = ON",
        "ALTER TABLE new RENAME TO users",
        "PRAGMA foreign_key_check",
        *PROCEDURE[2:],
    ],
    b"drop": ["DROP TABLE days", PROCEDURE[4]],
    # This depends on the rows, so a retry may succeed.
    b"unique": ["DELETE FROM audit", "CREATE UNIQUE INDEX once ON posts (user)"],
    b"orphans": ["DELETE FROM users WHERE id < 3"],
    b"typo": ["DELETE FROM posts", "ALTER TABLE users ADD COLUMN ("],
    b"rollback": ["DELETE FROM audit", "INSERT OR ROLLBACK INTO users (name) VALUES ('u1'), ('u1')"],
    b"backfill": ["CREATE TEMP TABLE t AS SELECT id FROM users", "INSERT INTO audit SELECT id, time('now') FROM t"],
    b"recent": ["CREATE TABLE r AS SELECT 1 AS x", "CREATE INDEX recent ON r (x) WHERE x > datetime('now')"],
    b"defer": [DEFERRED],
}
#: The outcomes whose text the model does not predict.
MIGRATED, UNDONE, LEFT_TEMP = "migrated", "undone", "left a TEMP object"


class _Vfs(ctypes.Structure):
    _fields_ = (
        ("numbers", ctypes.c_int * 3),
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("earlier_members", ctypes.c_void_p * 13),
        ("clock", ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(ctypes.c_int64))),
        ("later_members", ctypes.c_void_p * 3),
    )


@functools.cache
def _register_vfs() -> _Vfs:
    """Register the VFS "log", whose time is its attribute ``seconds``."""

    def read_clock(_, julian_ms):
        julian_ms[0] = vfs.seconds * 1000 + 210_866_760_000_000
        return 0

    library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
    library.sqlite3_vfs_find.restype = ctypes.POINTER(_Vfs)
    vfs = _Vfs.from_buffer_copy(library.sqlite3_vfs_find(None).contents)
    vfs.name = b"log"
    vfs.clock = type(vfs.clock)(read_clock)
    library.sqlite3_vfs_register(ctypes.byref(vfs), 0)
    return vfs


def configure(db, *, has_foreign_keys=True):
    """Do what the application does to each connection."""
    db.create_function("double", 1, lambda x: x * 2, deterministic=True)
    db.executescript(f"PRAGMA foreign_keys = {has_foreign_keys}; CREATE TEMP TABLE kept (x)")
    db.execute("CREATE TEMP VIEW kept_view AS SELECT name FROM tags")
    db.executescript("ATTACH ':memory:' AS other; CREATE TABLE other.t (x)")
    return db


def run_entry(data, execute, savepoint, abandoned):
    """Be the application. An entry is atomic, or continues after errors. ``abandoned`` gets the open savepoints."""
    is_atomic, *statements = json.loads(data)
    outcomes = []
    with savepoint() if is_atomic else contextlib.nullcontext():
        for sql in statements:
            if sql == "ENTER":
                if not is_atomic:
                    abandoned.append(savepoint())
                    abandoned[-1].__enter__()
                continue
            try:
                cursor = execute(sql)
                outcomes.append([cursor.fetchall(), cursor.lastrowid, cursor.rowcount])
            except sqlite3.Error as error:
                outcomes.append(["error", sql.partition(" -- ")[2] in str(error)])
                if is_atomic:
                    raise CommandError(repr(outcomes)) from error
    return repr(outcomes).encode()


def dump(db):
    """Return all that a database holds, except for the records of `SqliteMachine`, and the layout of the search."""
    found = db.execute("PRAGMA user_version").fetchall()
    listing = (
        "SELECT type, name, sql FROM main.sqlite_master WHERE tbl_name NOT GLOB 'raft_*' AND name NOT GLOB 'search_*'"
    )
    for kind, name, sql in db.execute(listing).fetchall():
        found.append((name, sql))
        if name.startswith("sqlite_stat"):
            found += db.execute(f"SELECT * FROM {name} WHERE tbl = 'pairs' ORDER BY 2, 3, 1").fetchall()
        elif kind == "table":
            found += db.execute(
                f"SELECT {'' if 'WITHOUT' in sql else 'rowid,'} * FROM main.{name} NOT INDEXED"
            ).fetchall()
    return found


class _PlainSavepoint:
    def __init__(self, db):
        self._db = db

    def __enter__(self):
        self._db.execute("SAVEPOINT s")

    def __exit__(self, error_type, *_):
        if error_type:
            self._db.execute("ROLLBACK TO s")
        self._db.execute("RELEASE s")


class Plain:
    """Plain SQLite, which refuses only the marked statements."""

    def __init__(self, path: Path, schema):
        self._vfs = _register_vfs()
        self._uri = f"{path.as_uri()}?vfs=log"
        self._migrated = set()
        with self._connect() as db:
            db.executescript(";".join(schema))
            self.tables = dump(db)

    def _connect(self):
        db = configure(sqlite3.connect(self._uri, uri=True, isolation_level=None))
        db.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
        return contextlib.closing(db)

    def apply(self, data, timestamp):
        """Return the outcome of an entry, and update `tables`."""
        self._vfs.seconds = timestamp
        with self._connect() as db:
            db.execute(f"PRAGMA foreign_keys = {data not in SCRIPTS}")
            db.execute("BEGIN")
            try:
                outcome = self._migrate(db, data) if data in SCRIPTS else self._update(db, data)
                db.commit()
            except sqlite3.Error:
                db.rollback()
                outcome = UNDONE
            self.tables = dump(db)
        return outcome

    def _migrate(self, db, name):
        if name not in self._migrated:
            for sql in SCRIPTS[name]:
                if sql not in PROCEDURE:
                    db.execute(sql).fetchall()
            if db.execute("PRAGMA foreign_key_check").fetchall():
                raise sqlite3.IntegrityError
            self._migrated.add(name)
        return MIGRATED

    def _update(self, db, data):
        def execute(sql):
            if remedy := sql.partition(" -- ")[2]:
                if "changes()" in sql:
                    db.execute(f"EXPLAIN {sql}").close()  # An error of SQLite's own comes first.
                raise sqlite3.OperationalError(remedy)
            cursor = db.execute(sql)
            return _Fetched(cursor) if "RETURNING" in sql else cursor

        try:
            result = run_entry(data, execute, lambda: _PlainSavepoint(db), [])
        except CommandError as error:
            return ("rejected", str(error))
        return (
            LEFT_TEMP
            if db.execute("SELECT 1 FROM sqlite_temp_master WHERE name NOT GLOB 'kept*'").fetchall()
            else result
        )


class _Fetched:
    """A cursor whose statement has ended, even if reading its rows has failed."""

    def __init__(self, cursor):
        with contextlib.closing(cursor):
            self.fetchall = cursor.fetchall().copy
            self.lastrowid = cursor.lastrowid
            self.rowcount = cursor.rowcount


@dataclass
class History:
    """A random log. The lists are indexed like the log."""

    schema: str
    #: In the order of their releases.
    scripts: dict[bytes, str]
    log: object
    data: list[bytes | None]
    outcomes: list[object]
    tables: list[object]


def _draw_update(draw, steps, has_search):
    if (step := draw.choice(steps)) == DEFERRED:
        return json.dumps([True, step]).encode()  # An entry cannot both create a deferred key and violate it.
    chosen = [step, *draw.choices([each for each in steps if each != DEFERRED], k=draw.randrange(3))]
    text = "".join(str(draw.randrange(1, 7)) if character == "#" else character for character in "|".join(chosen))
    statements = [f"{sql} -- rowcount" if has_search and "changes()" in sql else sql for sql in text.split("|")]
    return json.dumps([draw.random() < 0.5, *statements]).encode()


def draw_history(draw: random.Random, directory: Path) -> History:
    features = ["core", *(name for name in [*STEPS][1:] if draw.random() < 0.4)]
    schema = SCHEMA + SEARCH * ("search" in features) + [DEFERRED] * ("deferred" in features and draw.random() < 0.3)
    steps = [step for name in features for step in STEPS[name]]
    names = draw.sample([*SCRIPTS], 6) if "migrations" in features else []
    plain = Plain(directory / "plain", schema)
    scripts = {name: ";".join(SCRIPTS[name]) for name in names}
    history = History(";".join(schema), scripts, None, [None], [None], [plain.tables])
    builder = BatchBuilder()
    for index in range(1, LOG_LENGTH + 1):
        timestamp = 1_700_000_000 + draw.randrange(40_000)
        if index == 1 or draw.random() < 0.05:
            data = None
        elif names and draw.random() < 0.2:
            data = draw.choice(names[: 1 + index // 8])
        else:
            data = _draw_update(draw, steps, "search" in features)
        kind = EntryType.STATE if data else EntryType.CHECKPOINT
        builder.append_entry(new_request_id(timestamp), kind, 1, data or b"\xc0")
        history.data.append(data)
        history.outcomes.append(data and plain.apply(data, timestamp))
        history.tables.append(plain.tables)
    history.log = builder.finish(1)
    return history
