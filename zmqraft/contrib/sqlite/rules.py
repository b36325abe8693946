"""Which statements the connection that writes refuses, because their effect or result would differ between peers.

SQLite reports each action of a statement to an authorizer, when it prepares the statement. So no SQL is parsed here.
"""

from __future__ import annotations

import sqlite3
from functools import lru_cache
from typing import Final, NamedTuple

#: The pragmas whose argument changes only the database, this peer's resources, or nothing. Any other could change what
#: later entries do, but only until a restart.
_HARMLESS_PRAGMAS: Final = {
    *("application_id", "incremental_vacuum", "user_version"),
    *("foreign_key_check", "integrity_check", "optimize", "quick_check", "wal_checkpoint"),
    *("foreign_key_list", "index_info", "index_list", "index_xinfo", "table_info", "table_list", "table_xinfo"),
    *("busy_timeout", "cache_size", "cache_spill", "max_page_count", "mmap_size", "secure_delete", "synchronous"),
    *("journal_size_limit", "soft_heap_limit", "temp_store_directory", "threads", "wal_autocheckpoint"),
}
#: The pragmas that write to the database which they name.
_WRITING_PRAGMAS: Final = {"application_id", "user_version"}
#: These describe a peer's file or connection, and not the replicated tables.
_LOCAL_PRAGMAS: Final = {"database_list", "freelist_count", "page_count", "schema_version", "wal_checkpoint"}
_LOCAL_TABLES: Final = {"dbstat", "sqlite_dbpage", "sqlite_stmt"}
_OWN_TABLES: Final = {"raft_progress", "raft_migrations"}
_ROW_WRITES: Final = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
_TABLE_CREATIONS: Final = {sqlite3.SQLITE_CREATE_TABLE, sqlite3.SQLITE_CREATE_VIEW, sqlite3.SQLITE_CREATE_VTABLE}
_OTHER_SCHEMA_CHANGES: Final = {
    sqlite3.SQLITE_ALTER_TABLE,
    sqlite3.SQLITE_ANALYZE,
    sqlite3.SQLITE_CREATE_INDEX,
    sqlite3.SQLITE_CREATE_TEMP_INDEX,
    sqlite3.SQLITE_CREATE_TEMP_TABLE,
    sqlite3.SQLITE_CREATE_TEMP_TRIGGER,
    sqlite3.SQLITE_CREATE_TEMP_VIEW,
    sqlite3.SQLITE_CREATE_TRIGGER,
    sqlite3.SQLITE_DROP_INDEX,
    sqlite3.SQLITE_DROP_TABLE,
    sqlite3.SQLITE_DROP_TEMP_INDEX,
    sqlite3.SQLITE_DROP_TEMP_TABLE,
    sqlite3.SQLITE_DROP_TEMP_TRIGGER,
    sqlite3.SQLITE_DROP_TEMP_VIEW,
    sqlite3.SQLITE_DROP_TRIGGER,
    sqlite3.SQLITE_DROP_VIEW,
    sqlite3.SQLITE_DROP_VTABLE,
}
#: A savepoint makes FTS5 write the words of earlier entries in the batch, and SQLite counts those writes.
COUNTER_RULE: Final = "beside a virtual table, {} depends on how a peer has batched the entries; use cursor.rowcount"

#: The arguments of an authorizer: the code of the action, its two details, and the database.
Report = tuple[int, str | None, str | None, str | None]


class Action(NamedTuple):
    """A part of a statement, with its names in lower case."""

    code: int
    #: The table, index, trigger, view, pragma or function.
    name: str
    #: The argument of a pragma.
    argument: str | None
    database: str

    @classmethod
    def of(cls, report: Report) -> Action:
        """Return the action that SQLite has reported."""
        code, first, second, database = report
        if code == sqlite3.SQLITE_ALTER_TABLE:
            database = first
        name = second if code in (sqlite3.SQLITE_ALTER_TABLE, sqlite3.SQLITE_FUNCTION) else first
        return cls(code, (name or "").lower(), second, (database or "main").lower())


class Catalog(NamedTuple):
    """What the rules need to know of the schema. Names are in lower case."""

    #: The tables and views of the database.
    tables: frozenset[str] = frozenset()
    #: The TEMP objects with which the application has set up the connection.
    temp_objects: frozenset[str] = frozenset()
    has_virtual_tables: bool = False
    #: Whether only a commit may notice a violated foreign key.
    has_deferred_keys: bool = False


class Ruling(NamedTuple):
    """What the rules say about an action."""

    #: Why it is refused, or None.
    refusal: str | None
    #: The database whose schema it may change, or None.
    changed_schema: str | None = None


@lru_cache(maxsize=1024)
def rule_on(report: Report, catalog: Catalog, is_entry: bool) -> Ruling:
    """Judge an action of an entry or a query. Each switch between those prepares all statements again."""
    action = Action.of(report)
    refusal = _find_lasting_setting(action)
    if not is_entry:
        return Ruling(refusal)
    refusal = refusal or _find_local_dependency(action, catalog) or _find_lost_write(action, catalog)
    return Ruling(refusal, action.database if _changes_schema(action, catalog) else None)


def _changes_schema(action: Action, catalog: Catalog) -> bool:
    """Return whether an action may change the schema, or the statistics that SQLite loads with it."""
    if action.code in _TABLE_CREATIONS:
        # SQLite reports CREATE TABLE IF NOT EXISTS even if that does nothing.
        return action.database != "main" or action.name not in catalog.tables
    if action.code in _ROW_WRITES:
        return action.name.startswith("sqlite_stat")
    return action.code in _OTHER_SCHEMA_CHANGES


def _find_lasting_setting(action: Action) -> str | None:
    """Return why an action is refused, if it would change what later entries do until this peer restarts."""
    if action.code in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
        return "a restart would undo ATTACH and DETACH; attach databases in connect()"
    if action.code != sqlite3.SQLITE_PRAGMA or action.argument is None or action.name in _HARMLESS_PRAGMAS:
        return None
    if action.name == "defer_foreign_keys":
        return "PRAGMA defer_foreign_keys would affect later entries; declare the key DEFERRABLE INITIALLY DEFERRED"
    return f"PRAGMA {action.name} would affect later entries, but not on every peer; set it in connect()"


def _find_local_dependency(action: Action, catalog: Catalog) -> str | None:
    """Return why an entry must not use an action, if its result depends on the peer or the batch."""
    if action.code == sqlite3.SQLITE_FUNCTION and action.name == "changes" and catalog.has_virtual_tables:
        return COUNTER_RULE.format("changes()")
    is_pragma = action.code == sqlite3.SQLITE_PRAGMA
    if is_pragma and action.name == "optimize":
        return "PRAGMA optimize depends on the queries that this peer has run; use ANALYZE"
    reads_local_table = action.code == sqlite3.SQLITE_READ and action.name in _LOCAL_TABLES - catalog.tables
    if reads_local_table or (is_pragma and action.name in _LOCAL_PRAGMAS):
        return f"{action.name} differs between peers; read it in a query"
    return None


def _find_lost_write(action: Action, catalog: Catalog) -> str | None:
    """Return why an entry must not use an action, if a restart or a snapshot would lose what it writes."""
    sets_header = action.code == sqlite3.SQLITE_PRAGMA and action.name in _WRITING_PRAGMAS and action.argument
    if not (sets_header or action.code in _ROW_WRITES or action.code in _OTHER_SCHEMA_CHANGES):
        return None
    if action.database == "main":
        is_own = action.name in _OWN_TABLES and action.code != sqlite3.SQLITE_ANALYZE
        return f"only SqliteMachine may change {action.name}" if is_own else None
    if action.database != "temp":
        return f"the attached database {action.database} is not replicated; use an ordinary table of the main one"
    if sets_header or action.name in catalog.temp_objects:
        return f"temp.{action.name} outlasts the entry, but is not replicated; use an ordinary table"
    return None
