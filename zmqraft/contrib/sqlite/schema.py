"""Creates `SqliteMachine.schema`, which is the database at index 0.

The table ``raft_schema`` records what the schema has created, so that a snapshot can be checked against the code, too.
A snapshot from before the schema was `Frozen` may lack whole tables, and gets those.
SQLite itself says what each statement creates, so no SQL is parsed here.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from zmqraft.contrib.sqlite.connection import Connection, quote, split
from zmqraft.errors import ConfigurationError

#: A table that every database has.
_ANY_TABLE: Final = "raft_progress"
_REMEDY: Final = "undo that exactly, and make the change in `migrations`"


class Definition(NamedTuple):
    """A table, view, index or trigger of the schema."""

    statement: str
    name: str
    #: The statement as SQLite stores it, with single spaces.
    text: str
    #: The table of a trigger or an index. A view can make any ALTER TABLE fail, so it has `_ANY_TABLE`.
    affected_table: str | None


def read_definitions(owner: str, schema: str, empty: Connection) -> list[Definition]:
    """Run a schema on an empty database, as a peer with a new disk will, and undo that. Raises ConfigurationError."""
    definitions = []
    empty.command("BEGIN -- zmqraft")
    for statement in split(schema):
        try:
            definitions += _try_statement(statement, empty)
        except sqlite3.Error as error:
            raise ConfigurationError(
                f"{owner}.schema cannot run {statement.strip()!r} on an empty database ({error}); use only CREATE "
                "statements, change rows and columns in `migrations`, and set pragmas in connect()"
            ) from error
    empty.command("ROLLBACK -- zmqraft")
    return definitions


def _try_statement(statement: str, empty: Connection) -> list[Definition]:
    """Return what a statement creates, or nothing if it is only a comment."""
    ((last_row,),) = empty.select("SELECT coalesce(max(rowid), 0) FROM sqlite_master")
    executed: list[str] = []
    empty.set_trace_callback(executed.append)
    sqlite3.Cursor(empty).execute(statement).fetchall()
    empty.set_trace_callback(None)
    if not executed:
        return []
    # Further rows belong to the first one, such as the index of a primary key.
    sql = "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE rowid > ? ORDER BY rowid"
    for kind, name, table, text in empty.select(sql, last_row):
        if len(empty.select("SELECT 1 FROM sqlite_master WHERE name = ? COLLATE NOCASE", name)) > 1:
            raise sqlite3.OperationalError("a trigger needs a name of its own")  # The records have only names.
        affected_table = {"table": None, "view": _ANY_TABLE}.get(kind, table)
        definition = Definition(statement, name, " ".join(text.split()), affected_table)
        if _has_rows(empty, definition):
            raise sqlite3.OperationalError("it inserts rows")
        return [definition]
    raise sqlite3.OperationalError("it creates nothing")


def create_schema(owner: str, definitions: list[Definition], db: Connection) -> None:
    """Run the definitions that are new to a database, in its current transaction. Raises ConfigurationError."""
    db.command("CREATE TABLE IF NOT EXISTS raft_progress AS SELECT 0 AS last_applied")
    db.command("UPDATE raft_progress SET rowid = 0")  # That is the row which `Transactions` replaces.
    has_entries = bool(db.select("SELECT 1 FROM raft_progress WHERE last_applied"))
    has_records = _exists(db, "raft_schema")
    if not has_records:
        if not definitions:
            return
        db.select("CREATE TABLE raft_schema (name PRIMARY KEY COLLATE NOCASE, text, affected_table COLLATE NOCASE)")
    new = [each for each in definitions if not db.select("SELECT 1 FROM raft_schema WHERE name = ?", each.name)]
    problem = _find_edit(definitions, db) or _find_removal(definitions, db)
    if problem is None and has_entries:
        problem = _find_unsafe_addition(new, db, has_records=has_records)
    if problem is not None:
        raise ConfigurationError(f"{owner}.schema {problem}, so peers would diverge; {_REMEDY}")
    # A definition runs only once. If `apply` drops or renames its table, a restart must not bring that back.
    for each in new:
        if not _exists(db, each.name):
            db.select(each.statement)
            if _has_rows(db, each):
                raise ConfigurationError(f"{owner}.schema copies rows to {each.name}, which could diverge; {_REMEDY}")
        db.select("INSERT OR IGNORE INTO raft_schema VALUES (?, ?, ?)", each.name, each.text, each.affected_table)


def _find_edit(definitions: list[Definition], db: Connection) -> str | None:
    sql = "SELECT text FROM raft_schema WHERE name = ? AND text != ?"
    for each in definitions:
        for (text,) in db.select(sql, each.name, each.text):
            return f"has changed the statement {text!r}"
    return None


def _find_removal(definitions: list[Definition], db: Connection) -> str | None:
    """A rollback may remove a trigger or an index only together with its table."""
    names = {each.name.lower() for each in definitions}
    for table in [_ANY_TABLE, *(each.name for each in definitions)]:
        for (name,) in db.select("SELECT name FROM raft_schema WHERE affected_table = ?", table):
            if name.lower() not in names:
                return f"no longer has {name}, which affects existing tables"
    return None


def _find_unsafe_addition(new: list[Definition], db: Connection, *, has_records: bool) -> str | None:
    for each in new:
        # A database without records stems from a state machine that created its own tables.
        if _exists(db, each.name):
            if has_records:
                return f"adds {each.name}, which apply() has created"
        elif each.affected_table is not None and _exists(db, each.affected_table):
            return f"adds {each.name}, which affects existing tables"
    return None


def _has_rows(db: Connection, definition: Definition) -> bool:
    """Return whether a definition is an ordinary table with rows, as after ``CREATE TABLE ... AS``."""
    return definition.text.startswith("CREATE TABLE") and bool(
        db.select(f"SELECT 1 FROM {quote(definition.name)} LIMIT 1")
    )


def _exists(db: Connection, name: str) -> bool:
    return bool(db.select("SELECT 1 FROM sqlite_master WHERE name = ? COLLATE NOCASE", name))
