"""State files: a few named values, stored as a sequence of MessagePack maps (docs/protocol.md, "State files").

Each map, or record, holds only the values that changed, and the last value of a key counts. ``raft.pers`` and
``state.pers`` are such files. `state_records` explains what a record looks like, and how a torn one is told from a
damaged one.

A value changes in memory only after it has been written. Nothing is ever written behind a torn record: a new file with
all values replaces the old one instead.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, Final

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError, CorruptionError, StorageError
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.failure import FailStop, explained
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file
from zmqraft.storage.state.records import STATE_READ_SIZE_MAX, Field, TornRecord, encode_record, read_records

_log = logging.getLogger(__name__)

#: A file that would become larger than this is replaced by a new one, which starts with all values.
STATE_FILE_SIZE_MAX: Final = 512 * 1024


def decode_integer(value: object) -> int:
    """Return an integer from 0 to 2^53 - 1. An integral float counts, since zmq-raft writes floats from 2^31 on."""
    # Compare first: that is false for nan and infinity, which cannot be converted to an integer.
    if not isinstance(value, int | float) or isinstance(value, bool) or not 0 <= value <= INTEGER_MAX or value % 1:
        raise ValueError(f"{value!r} is not an integer from 0 to {INTEGER_MAX}")
    return int(value)


def encode_integer(value: int) -> int | float:
    """Return the value to store: a float64 from 2^31 on, like zmq-raft."""
    number = decode_integer(value)
    return float(number) if number >= 2**31 else number


class FilePersistence(FailStop):
    """Named values, in memory and in a file."""

    def __init__(
        self,
        path: str | PurePath,
        fields: Mapping[str, Field],
        *,
        marks: Mapping[str, str] | None = None,
        size_max: int = STATE_FILE_SIZE_MAX,
        always_durable: bool = True,
        fs: FileSystem = OS_FILE_SYSTEM,
    ) -> None:
        """Open a state file, or make an empty one. Its content is then durable. Keys that are not in ``fields`` are
        ignored.

        ``marks`` are texts by key that say whose file it is. They are part of the first record in a file.
        ``always_durable`` means that each record is synced before the next one is written, so a crash can only tear the
        last one. Raises ConfigurationError if the file has another text for one of the ``marks``, CorruptionError if
        the file is damaged, and StorageError if it cannot be opened, read or made.
        """
        self.path = str(PurePath(path))
        super().__init__(f"the state file {self.path}")
        self._fs = fs
        self._fields = fields
        self._values: dict[str, Any] = {key: field.default for key, field in fields.items()}
        self._marks = marks or {}
        self._marks_stored = False
        self._size_max = size_max
        self._always_durable = always_durable
        # -1 after `close`, and before the file is open.
        self._handle = -1
        self._size = 0
        # Whether the file ends with something that is not a record.
        self._torn = False
        # Whether there are unsynced writes.
        self._dirty = False
        try:
            with explained(f"open the state file {self.path}"):
                self._open()
        except BaseException:
            self.close()
            raise

    # --- reading --------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        folder = str(PurePath(self.path).parent)
        if self._fs.kind(self.path) is None:
            ensure_directory(self._fs, folder)
            self._handle = self._fs.open(self.path, write=True, create=True)
        else:
            self._handle = self._fs.open(self.path, write=True)
            self._size = self._fs.size(self._handle)
            content = self._fs.pread(self._handle, min(self._size, STATE_READ_SIZE_MAX + 1), 0)
            self._load(content)
            if content and self._always_durable:
                # If a sync failed in an earlier process, the page cache may hold pages that the kernel takes for clean:
                # they can be read, but are never written to the disk. So write them again.
                self._fs.pwrite(self._handle, content, 0)
        # Sync an existing file, too: an earlier process may have been killed before it did.
        self._fs.fdatasync(self._handle)
        self._fs.sync_directory(folder)
        if self._always_durable and not self._size:
            self._sync_parents(folder)

    def _sync_parents(self, folder: str) -> None:
        """Make a new data directory durable. Whoever has created it may not have."""
        for parent in PurePath(folder).parents:
            try:
                self._fs.sync_directory(str(parent))
            except OSError as error:
                if error.errno not in (errno.EACCES, errno.EPERM, errno.EINVAL, errno.EROFS):
                    raise

    def _load(self, content: bytes) -> None:
        for found in read_records(self.path, content, self._fields, self._always_durable):
            if isinstance(found, CorruptionError):
                raise found
            if isinstance(found, TornRecord):
                what = f"ignoring the bytes from offset {found.offset} to {self._size}, which are a torn record"
                place = {"file": self.path, "offset": found.offset}
                _log.warning("%s: %s (%s)", self.path, what, found.reason, extra=place)
                self._torn = True
            else:
                self._check_marks(found.content)
                self._values.update(found.values)

    def _check_marks(self, record: dict[Any, Any]) -> None:
        for key, text in self._marks.items():
            stored = record.get(key, text)
            if stored != text:
                raise ConfigurationError(
                    f"{self.path} belongs to another cluster or peer: its {key} is {stored!r}, not {text!r}; "
                    "use another data directory, or the id and the secret that it was created with"
                )
        self._marks_stored = self._marks_stored or all(key in record for key in self._marks)

    def __getitem__(self, key: str) -> Any:
        """Return the value of a key."""
        return self._values[key]

    # --- writing --------------------------------------------------------------------------------------------------

    def store(self, changes: Mapping[str, Any], *, durable: bool = True) -> None:
        """Store the values that have changed, in one record. With ``durable``, sync everything written so far.

        Raises ValueError, and stores nothing, if a field does not accept its value. Raises StorageFailedError if this
        or an earlier write failed.
        """
        self.check_writable()
        changed: dict[str, Any] = {}
        record: dict[str, Any] = {}
        for key, value in changes.items():
            if value != self._values[key]:
                record[key] = self._encode(key, value)
                changed[key] = value
        with self.writing(f"store {', '.join(changed)}" if changed else "sync"):
            if changed:
                self._write(record, {**self._values, **changed})
            if durable and self._dirty:
                self._fs.fdatasync(self._handle)
                self._fs.check_at(self._handle, self.path)
                self._dirty = False
        self._values.update(changed)

    def rotate(self) -> None:
        """Start a new file with only the current values, and keep the old one under a name with the date.

        This also happens by itself when the file gets too large. Raises StorageFailedError if this or an earlier write
        failed.
        """
        self.check_writable()
        with self.writing("start a new file"):
            self._start_file(self._values)

    def _encode(self, key: str, value: Any) -> Any:
        field = self._fields[key]
        if value is None:
            if not field.nullable:
                raise ValueError(f"{key} cannot be None")
            return None
        return field.encode(value)

    def _write(self, record: dict[str, Any], values: dict[str, Any]) -> None:
        data = encode_record(record if self._marks_stored else {**self._marks, **record})
        if self._torn or self._size + len(data) > self._size_max:
            self._start_file(values)
            return
        self._dirty = True
        self._fs.pwrite(self._handle, data, self._size)
        self._size += len(data)
        self._marks_stored = True

    def _start_file(self, values: dict[str, Any]) -> None:
        """Replace the file, durably, by one with a single record of all values."""
        record: dict[str, Any] = dict(self._marks)
        for key, value in values.items():
            if value is not None or self._fields[key].nullable:
                record[key] = self._encode(key, value)
        data = encode_record(record)
        temporary_path = self.path + TEMPORARY_SUFFIX
        handle = self._fs.open(temporary_path, write=True, truncate=True)
        try:
            self._fs.pwrite(handle, data, 0)
            self._fs.fdatasync(handle)
            replace_file(self._fs, temporary_path, self.path)
        except BaseException:
            self._fs.close(handle)
            raise
        self._fs.close(self._handle)
        self._handle, self._size = handle, len(data)
        self._torn = self._dirty = False
        self._marks_stored = True

    def close(self) -> None:
        """Close the file, without a sync. May be called twice."""
        if self._handle < 0:
            return
        handle, self._handle = self._handle, -1
        self.fail(StorageError("it is closed"))
        self._fs.close(handle)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} {self._values}>"
