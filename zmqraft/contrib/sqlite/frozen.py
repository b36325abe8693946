"""Refuses code whose schema or pragmas differ from those with which this peer's database began.

Each peer would see an edit at another index, and a peer with a new disk would replay all entries with it. The record is
a file beside the database, because a table would change the checksums that applications compare between their peers.
"""

from __future__ import annotations

import json
import os
from itertools import zip_longest
from pathlib import Path
from typing import Final, Literal

from zmqraft.errors import ConfigurationError, CorruptionError
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file

_FILE_NAME: Final = "frozen.json"
_REMEDIES: Final = {
    "schema": "undo that exactly, and make the change in `migrations`",
    "pragmas": 'undo that, or see docs/sqlite.md, "Changing a pragma"',
}


class Frozen:
    """The statements that the code had when it first opened the database in a directory.

    Raises:
        CorruptionError: The record is damaged.
    """

    def __init__(self, owner: str, directory: Path, *, is_new: bool) -> None:
        self._owner = owner
        self._path = directory / _FILE_NAME
        self._statements: dict[str, list[str]] = {}
        if is_new:
            self._path.unlink(missing_ok=True)
        if self._path.exists():
            try:
                self._statements = json.loads(self._path.read_bytes())
            except ValueError as error:
                raise CorruptionError(f"{self._path} is damaged ({error})", remedy="delete it") from error

    def check(self, kind: Literal["schema", "pragmas"], statements: list[str]) -> None:
        """Compare statements with the recorded ones, if there are any. Raises ConfigurationError."""
        for new, old in zip_longest(statements, self._statements.setdefault(kind, statements), fillvalue="nothing"):
            if new != old:
                raise ConfigurationError(
                    f"{self._owner} has {new!r} where its database began with {old!r}, so peers would diverge; "
                    f"{_REMEDIES[kind]}. If the database is disposable, or the only one that began so, move "
                    f"{self._path.parent} away instead"
                )

    def store(self) -> None:
        """Record the checked statements, unless there is a record."""
        if self._path.exists():
            return
        draft = f"{self._path}{TEMPORARY_SUFFIX}"
        with open(draft, "w", encoding="ascii") as file:
            print(json.dumps(self._statements, indent=2), file=file, flush=True)
            os.fsync(file.fileno())
        replace_file(OS_FILE_SYSTEM, draft, str(self._path), kept_max=0)
