"""Runs `SqliteMachine.migrations`, so that all peers change the schema at the same index.

The table ``raft_migrations`` records each script that an entry has named, even a rejected one, because a replay with an
edited script would diverge. The first such entry creates that table, so that it appears at the same index on all peers.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Final

from zmqraft.contrib.sqlite.connection import Connection, is_statement_error, split
from zmqraft.contrib.sqlite.rules import Action
from zmqraft.contrib.sqlite.transactions import Transactions
from zmqraft.errors import CommandError, ConfigurationError
from zmqraft.protocol import LogEntry

#: ``ran_at`` is the index at which the script has succeeded, or NULL.
_CREATE_TABLE: Final = "CREATE TABLE IF NOT EXISTS raft_migrations (name PRIMARY KEY, script, ran_at) WITHOUT ROWID"


def read_scripts(owner: str, migrations: object, db: Connection) -> dict[bytes, str]:
    """Return the scripts of the code, and those that only the database knows, as after a rollback.

    Raises:
        ConfigurationError: The attribute has another type, or a script has changed since it was sent.
    """
    if not isinstance(migrations, Mapping) or not all(
        isinstance(name, bytes) and isinstance(script, str) for name, script in migrations.items()
    ):
        raise ConfigurationError(
            f"{owner}.migrations must map the bytes of an entry to a string of SQL; if yours means something else, "
            "rename it"
        )
    scripts = {**migrations}
    if not db.select("SELECT 1 FROM sqlite_master WHERE name = 'raft_migrations'"):
        return scripts
    for name, script in db.select("SELECT name, script FROM raft_migrations"):
        if scripts.setdefault(name, script) != script:
            raise ConfigurationError(
                f"{owner}.migrations[{name!r}] was {script!r} when it was sent, so a replay would diverge; undo that "
                "exactly, and add the new script under a new name"
            )
    return scripts


def migrate(transactions: Transactions, entry: LogEntry, script: str) -> bytes | CommandError:
    """Run a script in a transaction of its own, unless it has succeeded before.

    Returns:
        The entry's result. It differs between peers, and so raises their alarm, if the script or its index does.
    """
    writer = transactions.writer
    transactions.commit()
    with _own_settings(writer) as has_foreign_keys:
        transactions.begin_entry(entry)
        result: bytes | CommandError
        try:
            index = _find_earlier_run(writer, entry)
            if index is None:
                index = entry.index
                _run_script(transactions, script)
                if has_foreign_keys:
                    _check_foreign_keys(writer)
                _record(writer, entry, script, index)
            digest = hashlib.sha256(script.encode()).hexdigest()
            result = f"script {digest[:16]} ran at index {index}".encode()
        except sqlite3.Error as error:
            if not is_statement_error(error):
                raise
            Connection.on_error(writer, error)  # Unlike in a batch, a statement may roll this transaction back.
            writer.roll_back()
            transactions.store_index(entry.index)
            _record(writer, entry, script, None)
            result = CommandError(
                f"the migration has changed nothing ({error}); correct the rows and send it again, or add a corrected "
                "script under a new name"
            )
        writer.changed_schemas.add("main")
        transactions.commit()
    writer.load_catalog()  # That depends on the settings.
    return result


@contextmanager
def _own_settings(db: Connection) -> Iterator[bool]:
    """Turn foreign keys off, and yield whether they were on. Otherwise, rebuilding a table would delete child rows."""
    settings = {name: db.pragma(name) for name in ("foreign_keys", "legacy_alter_table")}
    db.command("PRAGMA foreign_keys = OFF")
    try:
        yield settings["foreign_keys"]
    finally:
        for name, value in settings.items():
            db.command(f"PRAGMA {name} = {value}")


def _run_script(transactions: Transactions, script: str) -> None:
    writer = transactions.writer
    writer.overrule = _judge
    writer.expire_statements()
    try:
        with closing(sqlite3.Cursor(writer)) as cursor:
            for statement in split(script):
                cursor.execute(statement).fetchall()
    finally:
        writer.overrule = None
    transactions.drop_temp_objects()


def _judge(action: Action) -> int | None:
    """Accept SQLite's procedure for rebuilding a table as it is written. `migrate` does the ignored steps."""
    if action.code == sqlite3.SQLITE_TRANSACTION and action.name != "rollback":
        return sqlite3.SQLITE_IGNORE
    if action.code != sqlite3.SQLITE_PRAGMA:
        return None
    if action.name in ("foreign_keys", "defer_foreign_keys", "wal_checkpoint"):
        return sqlite3.SQLITE_IGNORE
    return sqlite3.SQLITE_OK if action.name == "legacy_alter_table" else None


def _check_foreign_keys(db: Connection) -> None:
    for table, _, parent, _ in db.select("PRAGMA main.foreign_key_check"):
        raise sqlite3.IntegrityError(f"a row of {table} has no parent in {parent}, and a migration does not cascade")


def _find_earlier_run(db: Connection, entry: LogEntry) -> int | None:
    db.command(_CREATE_TABLE)
    rows = db.select("SELECT ran_at FROM raft_migrations WHERE name = ?", entry.data)
    return rows[0][0] if rows else None


def _record(db: Connection, entry: LogEntry, script: str, index: int | None) -> None:
    db.command(_CREATE_TABLE)
    db.command("REPLACE INTO raft_migrations VALUES (?, ?, ?)", entry.data, script, index)
