"""Applies a log of SQL that gives the same results on all peers of 0.3.0, and prints the checksum and the rows.

The arguments are the folder of examples, the data directory, an action, and the habits to append. The action "write"
appends all kept habits by default, "snapshot" takes a snapshot, and "open" only opens the peer.
"""

import importlib
import json
import sqlite3
import sys

from zmqraft import CommandError, ZmqRaft
from zmqraft.contrib.sqlite import SqliteMachine

KEPT = {
    "changes": ["UPDATE notes SET text = text", "INSERT INTO notes VALUES (changes())"],
    "last row": ["INSERT INTO notes VALUES ('a')", "INSERT INTO notes VALUES (last_insert_rowid())"],
    "temp": ["CREATE TEMP TABLE t AS SELECT * FROM notes", "INSERT INTO notes SELECT * FROM t", "DROP TABLE t"],
    "dates": ["INSERT INTO notes VALUES (date('2024-02-28', '+2 days') || julianday('2024-01-01 12:00:01.5'))"],
    "savepoint": ["SAVEPOINT s", "DELETE FROM notes", "ROLLBACK TO s", "RELEASE s"],
    "alter": ["CREATE TABLE more (x)", "ALTER TABLE more ADD y", "CREATE INDEX ys ON more (y)", "ANALYZE"],
}
REFUSED = {
    "scratch": ["CREATE TEMP TABLE IF NOT EXISTS s (x)", "DELETE FROM s", "INSERT INTO notes VALUES ('scratch')"],
    "kept": ["INSERT INTO kept VALUES (1)", "INSERT INTO notes SELECT * FROM kept", "DELETE FROM kept"],
    "pragma": ["PRAGMA recursive_triggers = ON", "INSERT INTO notes VALUES (1)", "PRAGMA recursive_triggers = OFF"],
    "search": ["CREATE VIRTUAL TABLE search USING fts5(x)"],
    "counter": ["UPDATE notes SET text = text", "INSERT INTO notes VALUES (changes())"],
}

examples, directory, action, *names = sys.argv[1:]
sys.path.insert(0, examples)
checksum = importlib.import_module("replicated_sqlite").checksum


class Notes(SqliteMachine):
    schema = "CREATE TABLE notes (text); CREATE INDEX texts ON notes (text)"

    def connect(self):
        db = super().connect()
        db.execute("CREATE TEMP TABLE kept (x)")
        return db

    def apply(self, entry):
        try:
            for sql in (KEPT | REFUSED)[entry.data.decode()]:
                self.db.execute(sql)
        except sqlite3.Error as error:
            raise CommandError(str(error)) from error

    def query(self, data):
        return json.dumps([checksum(self.db).decode(), self.db.execute("SELECT * FROM notes").fetchall()]).encode()


with ZmqRaft.local(Notes, directory) as peer:
    for name in names or (KEPT if action == "write" else ()):
        peer.apply(name.encode(), timeout=60)
    if action == "snapshot":
        peer.compact(force=True, timeout=60)
    print(peer.query(b"", timeout=60).decode())
