"""A snapshot is a copy of the database file.

It replaces the log, and goes to new peers and into backups. So a copy of a damaged file would spread the damage, and
delete the entries that can repair it. Each copy is therefore checked first.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from zmqraft.api import SnapshotBase
from zmqraft.contrib.sqlite.connection import is_statement_error
from zmqraft.contrib.sqlite.writer import Writer
from zmqraft.errors import ConfigurationError, CorruptionError

#: The bytes per chunk of a snapshot.
_CHUNK_SIZE: Final = 64 * 1024
#: SQLite reports a mistake with a virtual table as SQLITE_CORRUPT_VTAB, even in a sound file.
_DAMAGE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_REMEDY: Final = (
    "stop this peer, move the directory sqlite out of its data directory, and start it again, so that it rebuilds the "
    "database from its snapshot and log"
)


class Snapshots:
    """Copies a database to and from snapshots, by way of a temporary file beside it."""

    def __init__(self, writer: Writer, path: Path) -> None:
        self._writer = writer
        self._path = path
        self._scratch = path.with_name("scratch")
        shutil.rmtree(self._scratch, ignore_errors=True)  # A crash may have left a copy of the database.
        self._scratch.mkdir()

    def take(self) -> Iterator[bytes | None]:
        """Yield None once the state is captured, and then the chunks. Raise CorruptionError if a page is damaged."""
        with (
            self._reporting_damage(),
            closing(sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)) as source,
            self._temporary_path() as path,
        ):
            functions = self._writer.select("PRAGMA function_list")
            collations = self._writer.select("PRAGMA collation_list")
            source.execute("BEGIN")
            source.execute("SELECT * FROM raft_progress").fetchall()  # The first read fixes what `source` sees.
            yield None
            with closing(_connect_to_copy(path)) as copy:
                source.backup(copy)
                source.execute("COMMIT")
                # SQLite prepares no check unless all that the schema names exists. The results do not matter.
                for name in {name for name, is_builtin, *_ in functions if not is_builtin}:
                    copy.create_function(name, -1, lambda *_: None, deterministic=True)
                for name in {name for _, name in collations} - {"BINARY", "NOCASE", "RTRIM"}:
                    copy.create_collation(name, lambda *_: 0)
                if (damage := _find_damage(copy)) is not None:
                    raise self._damaged(damage)
            with path.open("rb") as file:
                while chunk := file.read(_CHUNK_SIZE):
                    yield chunk

    def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the database. Raise ConfigurationError if the snapshot has another page size."""
        with self._temporary_path() as path:
            with path.open("wb") as file:
                file.writelines(snapshot.chunks())
            try:
                with closing(_connect_to_copy(path)) as copy:
                    copy.execute("UPDATE raft_progress SET last_applied = ?", [snapshot.index])
                    self._check_page_size(copy)
                    self._writer.roll_back()
                    # This is one transaction, so a crash leaves the old state or the new one.
                    copy.backup(self._writer)
            except sqlite3.Error as error:
                error.add_note(f"while restoring the snapshot at index {snapshot.index} as a database of SqliteMachine")
                raise

    def _check_page_size(self, copy: sqlite3.Connection) -> None:
        ((size,),) = copy.execute("PRAGMA page_size")
        if size != (own_size := self._writer.pragma("page_size")):
            raise ConfigurationError(
                f"the snapshot has a page size of {size}, but {self._path} has {own_size}, and SQLite cannot change "
                f"that; set PRAGMA page_size = {size} in connect(), move {self._path.parent} away, and start again"
            )

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", None) in _DAMAGE_CODES:
                raise self._damaged(str(error)) from error
            raise

    def _damaged(self, finding: str) -> CorruptionError:
        return CorruptionError(f"{self._path} is damaged ({finding})", remedy=_REMEDY, path=str(self._path))

    @contextmanager
    def _temporary_path(self) -> Iterator[Path]:
        with TemporaryDirectory(dir=self._scratch) as directory:
            yield Path(directory, "copy")


def _connect_to_copy(path: Path) -> sqlite3.Connection:
    copy = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    try:
        copy.execute("PRAGMA synchronous = OFF")  # A restart deletes this file.
    except BaseException:
        copy.close()
        raise
    return copy


def _find_damage(db: sqlite3.Connection) -> str | None:
    """Return what is wrong with the pages of a database, or None.

    SQLite checks the pages first, and marks those findings. Its later checks, of the rows and of virtual tables, can
    also fail in a sound file, where every peer has the same rows.
    """
    db.text_factory = bytes
    db.execute("PRAGMA ignore_check_constraints = ON")
    try:
        finding: bytes = db.execute("PRAGMA quick_check(1)").fetchone()[0]
    except sqlite3.DatabaseError as error:
        if is_statement_error(error) or error.sqlite_errorcode == sqlite3.SQLITE_CORRUPT_VTAB:
            return None
        raise
    return finding.splitlines()[-1].decode(errors="replace") if finding.startswith(b"***") else None
