"""State files: named values stored as an append-only sequence of MessagePack maps (docs/protocol.md, "State files").

Each map (a record) holds only the changed values, and the last value of a key wins. ``raft.pers`` and ``state.pers``
use this format. `zmqraft.storage.state.records` describes the records and how torn writes are distinguished from
corruption.

A value changes in memory only after it has been written. Nothing is ever appended after a torn record (a record
that a crash left incomplete). Instead, the file is *rotated*: a new file with all current values replaces it.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, Final

from zmqraft._logging import get_logger
from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError, CorruptionError, StorageError
from zmqraft.storage.fs.data_directory import ensure_directory, sync_if_permitted
from zmqraft.storage.fs.failure import FailStop, wrap_os_errors
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.rotation import TEMPORARY_SUFFIX, replace_file
from zmqraft.storage.state.records import STATE_READ_SIZE_MAX, Field, TornRecord, encode_record, read_records

logger = get_logger(__name__)

#: Size in bytes at which a state file is rotated. The new file starts with all current values.
STATE_FILE_SIZE_MAX: Final = 512 * 1024


def decode_integer(value: object) -> int:
    """Validate an integer from 0 to 2^53 - 1. Whole floats are accepted: zmq-raft stores 2^31 and up as floats."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        # The range check comes first because it also rejects NaN and infinity.
        is_valid = 0 <= value <= INTEGER_MAX and value % 1 == 0
        if is_valid:
            return int(value)
    raise ValueError(f"{value!r} is not an integer from 0 to {INTEGER_MAX}")


def encode_integer(value: int) -> int | float:
    """Return the value to store. Like zmq-raft, this stores integers of 2^31 and up as floats."""
    number = decode_integer(value)
    return float(number) if number >= 2**31 else number


class FilePersistence(FailStop):
    """A set of named values backed by a state file.

    The constructor opens or creates the file and syncs it. Read values with ``persistence[key]``.

    Args:
        path: The state file.
        fields: The schema, by key. Other keys in the file are ignored.
        identity: Strings that identify the file's owner, by key. They are written with the first record.
        size_max: The size limit in bytes, at which the file is rotated.
        always_durable: Whether each record is synced before the next is written, so that a crash can tear only the last
            record.
        fs: The file system to use.

    Attributes:
        path: The state file.

    Raises:
        ConfigurationError: The file has a different ``identity``.
        CorruptionError: The file is corrupt.
        StorageError: The file cannot be opened, read or created.
    """

    def __init__(
        self,
        path: str | PurePath,
        fields: Mapping[str, Field],
        *,
        identity: Mapping[str, str] | None = None,
        size_max: int = STATE_FILE_SIZE_MAX,
        always_durable: bool = True,
        fs: FileSystem = OS_FILE_SYSTEM,
    ) -> None:
        self.path = fs.resolve(path)
        super().__init__(f"the state file {self.path}")
        self._fs = fs
        self._fields = fields
        self._values: dict[str, Any] = {key: field.default for key, field in fields.items()}
        # Whether the last record has no checksum, which means that zmq-raft wrote it.
        self._is_unverified = False
        self._identity = identity or {}
        # Whether a record in the file contains the whole identity.
        self._identity_stored = False
        self._size_max = size_max
        self._always_durable = always_durable
        # The handle is -1 before the file is open, and after `close`.
        self._handle = -1
        self._size = 0
        # Whether the file ends with a torn record.
        self._torn = False
        # Whether there are unsynced writes.
        self._dirty = False
        try:
            with wrap_os_errors(f"open the state file {self.path}"):
                self._open()
        except BaseException:
            self.close()
            raise

    # --- reading --------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        directory = str(PurePath(self.path).parent)
        if self._fs.kind(self.path) is None:
            ensure_directory(self._fs, directory)
            self._handle = self._fs.open(self.path, write=True, create=True)
        else:
            self._handle = self._fs.open(self.path, write=True)
            self._size = self._fs.size(self._handle)
            # One byte more than the limit is enough for `read_records` to reject an oversized file.
            content = self._fs.pread(self._handle, min(self._size, STATE_READ_SIZE_MAX + 1), 0)
            self._load(content)
            if content and self._always_durable:
                # After a failed sync in an earlier process, the page cache may hold pages that are marked clean but
                # never reached the disk. Rewriting marks them dirty again.
                self._fs.pwrite(self._handle, content, 0)
        # Sync an existing file, too: an earlier process may have been killed between a write and its sync.
        self._fs.fdatasync(self._handle)
        self._fs.sync_directory(directory)
        if self._always_durable and not self._size:
            self._sync_parents(directory)

    def _sync_parents(self, directory: str) -> None:
        """Make a new data directory durable, in case its creator did not sync it."""
        for parent in PurePath(directory).parents:
            sync_if_permitted(self._fs, str(parent))

    def _load(self, content: bytes) -> None:
        for item in read_records(self.path, content, self._fields, self._always_durable):
            if isinstance(item, CorruptionError):
                raise item
            if isinstance(item, TornRecord):
                message = f"ignoring the bytes from offset {item.offset} to {self._size}, which are a torn record"
                extra = {"file": self.path, "offset": item.offset}
                logger.warning("%s: %s (%s)", self.path, message, item.reason, extra=extra)
                self._torn = True
            else:
                self._check_identity(item.content)
                self._values.update(item.values)
                self._is_unverified = not item.has_checksum

    def _check_identity(self, record: dict[Any, Any]) -> None:
        for key, expected in self._identity.items():
            if key not in record:
                continue
            stored = record[key]
            if stored != expected:
                raise ConfigurationError(
                    f"{self.path} belongs to another cluster or peer: its {key} is {stored!r}, not {expected!r}; "
                    "use another data directory, or the id and the secret that it was created with"
                )
        if all(key in record for key in self._identity):
            self._identity_stored = True

    def __getitem__(self, key: str) -> Any:
        """Return the value of a key."""
        return self._values[key]

    # --- writing --------------------------------------------------------------------------------------------------

    def store(self, changes: Mapping[str, Any], *, durable: bool = True) -> None:
        """Append the changed values as one record.

        Args:
            changes: New values by key. Unchanged values are skipped.
            durable: Whether to sync everything written so far.

        Raises:
            ValueError: A value is invalid for its field. Nothing is stored.
            StorageFailedError: This or an earlier write failed.
        """
        self.check_writable()
        changed: dict[str, Any] = {}
        record: dict[str, Any] = {}
        for key, value in changes.items():
            # After a record of zmq-raft, even unchanged values are written, so that the last record is zmqraft's.
            if value != self._values[key] or self._is_unverified:
                record[key] = self._encode(key, value)
                changed[key] = value
        action = f"store {', '.join(changed)}" if changed else "sync"
        with self.writing(action):
            if changed:
                self._write(record, {**self._values, **changed})
            if durable and self._dirty:
                self._fs.fdatasync(self._handle)
                self._fs.check_at(self._handle, self.path)
                self._dirty = False
        self._values.update(changed)
        self._is_unverified = False

    def rotate(self) -> None:
        """Start a new file with only the current values, keeping the old file under a timestamped name.

        This happens automatically when the file reaches its size limit.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """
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
        """Append ``record``. If the file is torn or full, start a new file with all ``values`` instead."""
        if not self._identity_stored:
            record = {**self._identity, **record}
        data = encode_record(record)
        if self._torn or self._size + len(data) > self._size_max:
            self._start_file(values)
            return
        self._dirty = True
        self._fs.pwrite(self._handle, data, self._size)
        self._size += len(data)
        self._identity_stored = True

    def _start_file(self, values: dict[str, Any]) -> None:
        """Durably replace the file with a new file that holds all values in a single record."""
        record: dict[str, Any] = dict(self._identity)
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
        self._handle = handle
        self._size = len(data)
        self._torn = False
        self._dirty = False
        self._identity_stored = True

    def close(self) -> None:
        """Close the file without syncing. Idempotent."""
        if self._handle < 0:
            return
        handle = self._handle
        self._handle = -1
        self.fail(StorageError("it is closed"))
        self._fs.close(handle)
