"""Identify a path as a data directory, log or single file, and inspect file headers.

A file is recognized by its content, so a renamed copy can be inspected, or else by the name that a peer gives it.
Weaker evidence would let a destroyed backup pass for a torn state file. Nothing is written, created or locked.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from enum import Enum
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from zmqraft.errors import CorruptionError, StorageError
from zmqraft.protocol.request_id import request_id_to_base64
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.file_system import FileSystem
from zmqraft.storage.fs.token_file import read_segments
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile
from zmqraft.storage.state.raft_persistence import is_state_file, read_state_file
from zmqraft.storage.state.records import TornRecord

#: The names in a data directory.
_LOG: Final = "log"
_SNAPSHOT: Final = "snap"
_STATES: Final = ("raft.pers", "state.pers")
#: A JSON file with the `DataPaths` of the last start, unless those are the defaults.
_PATHS: Final = "paths.json"

#: The header of an index file or a snapshot consists of segments, each named by a *token* of 4 bytes; see
#: ``fs/token_file.py``. This maps the first token of a header to the token that ends the header.
_LAST_TOKENS: Final = {b"RLOG": b"ITMZ", b"SNAP": b"DATA"}


class PathKind(Enum):
    """The kinds of paths that hold peer data."""

    DATA = "data directory"
    LOG = "log"
    INDEX = "index file"
    SNAPSHOT = "snapshot"
    STATE = "state file"


class DataFile(NamedTuple):
    """A data file. For an index file in a log, ``first_index`` is the index in its name."""

    kind: PathKind
    path: str
    first_index: int | None = None


class FileInfo(NamedTuple):
    """A file's header fields, keyed by their JSON names, and the corruption found in it, if any."""

    values: dict[str, Any]
    error: CorruptionError | None = None


class DataPaths(NamedTuple):
    """Where a peer keeps its files. The tools get only the data directory, but the settings can name other paths."""

    log: str = _LOG
    snapshot: str = _SNAPSHOT
    raft: str = _STATES[0]
    state: str = _STATES[1]

    @classmethod
    def of(cls, fs: FileSystem, directory: str) -> DataPaths:
        """Return the paths with which the peer of a data directory has last started, or the defaults in a copy."""
        paths = cls()
        with (
            contextlib.suppress(OSError, ValueError, TypeError, KeyError),
            fs.open_scoped(f"{directory}/{_PATHS}") as handle,
        ):
            record = json.loads(fs.pread(handle, fs.size(handle), 0))
            # The paths in a copy of the directory lead to the original's files.
            if fs.is_at(handle, record["file"]):
                paths = cls(**record["paths"])
        return cls(*(str(PurePath(directory, str(path))) for path in paths))

    def record(self, fs: FileSystem, directory: str) -> None:
        """Store these paths, which are absolute or relative to a data directory. A peer can run without that."""
        path = f"{directory}/{_PATHS}"
        with contextlib.suppress(OSError):
            if self == DataPaths():
                fs.unlink(path)
                return
            record = {"file": fs.absolute(path), "paths": self._asdict()}
            with fs.open_scoped(path, write=True, truncate=True) as handle:
                fs.pwrite(handle, json.dumps(record).encode(), 0)


def detect_kind(fs: FileSystem, path: str) -> PathKind:
    """Identify a path, or raise StorageError if it is unreadable or holds no peer data."""
    with wrap_os_errors(f"read {path}"):
        kind = fs.kind(path)
        if kind == "directory":
            return _kind_of_directory(fs, path)
        if kind is None:
            raise StorageError(f"{path}: no such file or directory")
        if kind != "file":
            raise StorageError(f"{path}: neither a file nor a directory")
        return _kind_of_file(fs, path)


def _kind_of_directory(fs: FileSystem, path: str) -> PathKind:
    has_files = any(fs.kind(f"{path}/{name}") == "file" for name in (_SNAPSHOT, *_STATES, _PATHS))
    if has_files or LogDirectory(fs, f"{path}/{_LOG}").index_files():
        return PathKind.DATA
    if LogDirectory(fs, path).index_files():
        return PathKind.LOG
    raise StorageError(
        f"{path}: not the data directory of a peer: it has no {', '.join((*_STATES, _SNAPSHOT))} or index files; "
        "pass one peer's directory (named after the peer id with data.appendIdToPath)"
    )


def _kind_of_file(fs: FileSystem, path: str) -> PathKind:
    with fs.open_scoped(path) as handle:
        start = fs.pread(handle, 4, 0)  # The first token, if the file has tokens.
    name = PurePath(path).name
    if start == b"RLOG":
        return PathKind.INDEX
    if start == b"SNAP":
        return PathKind.SNAPSHOT
    if name.endswith(INDEX_FILE_SUFFIX):
        return PathKind.INDEX
    if name == _SNAPSHOT:
        return PathKind.SNAPSHOT
    if name in _STATES or is_state_file(fs, path):
        return PathKind.STATE
    found = f"begins with {start!r}" if start else "is empty"
    raise StorageError(
        f"{path}: damaged, or an unknown kind of file: it {found}; if it is a state file, pass a copy named "
        f"{' or '.join(_STATES)}"
    )


def data_files(fs: FileSystem, path: str) -> Iterator[DataFile]:
    """Yield the files at a path: the snapshot, the index files, then the state files."""
    kind = detect_kind(fs, path)
    if kind is PathKind.LOG:
        yield from _index_files(fs, path)
    elif kind is PathKind.DATA:
        paths = DataPaths.of(fs, path)
        if fs.kind(paths.snapshot) == "file":
            yield DataFile(PathKind.SNAPSHOT, paths.snapshot)
        yield from _index_files(fs, paths.log)
        for state_path in (paths.raft, paths.state):
            if fs.kind(state_path) == "file":
                yield DataFile(PathKind.STATE, state_path)
    else:
        yield DataFile(kind, path)


def _index_files(fs: FileSystem, path: str) -> Iterator[DataFile]:
    with wrap_os_errors(f"read the log {path}"):
        files = LogDirectory(fs, path).index_files()
    for first_index, file in files:
        yield DataFile(PathKind.INDEX, file, first_index)


def inspect_file(fs: FileSystem, file: DataFile) -> FileInfo:
    """Read a file's header, or the values of a state file. Raise StorageError if it is unreadable."""
    with wrap_os_errors(f"read {file.path}"):
        if file.kind is PathKind.INDEX:
            return _inspect_index_file(fs, file.path)
        if file.kind is PathKind.SNAPSHOT:
            return _inspect_snapshot(fs, file.path)
        return _inspect_state_file(fs, file.path)


def _inspect_index_file(fs: FileSystem, path: str) -> FileInfo:
    try:
        file = IndexFile.open(path, fs=fs, writable=False, tolerant=True)
    except CorruptionError as error:
        return FileInfo(_size_and_segments(fs, path), error)
    with contextlib.closing(file):
        record = file.record
        values = {
            "firstIndex": file.first_index,
            "lastIndex": file.last_index,
            "entries": file.count,
            "capacity": file.capacity,
            "dataOffset": file.data_offset,
            "dataSize": file.data_size,
            "checksums": file.has_checksums,
            "state": record.state.name.lower() if record is not None else None,
            "changedByOthers": file.modified_by_zmq_raft,
            "leftovers": file.leftover_count,
            "meta": file.meta,
        }
        return FileInfo({**values, **_size_and_segments(fs, path)}, file.table_error)


def _inspect_snapshot(fs: FileSystem, path: str) -> FileInfo:
    try:
        snapshot = SnapshotFile.open(path, fs=fs)
    except CorruptionError as error:
        return FileInfo(_size_and_segments(fs, path), error)
    except FileNotFoundError:
        raise StorageError(f"{path}: no such file or directory") from None
    with contextlib.closing(snapshot):
        values = {
            "index": snapshot.index,
            "term": snapshot.term,
            "dataOffset": snapshot.data_offset,
            "dataSize": snapshot.size,
            "checksums": snapshot.has_checksum,
            "meta": snapshot.meta,
        }
        return FileInfo({**values, **_size_and_segments(fs, path)})


def _size_and_segments(fs: FileSystem, path: str) -> dict[str, Any]:
    """Return a file's size and, if its header is readable, the locations of its segments."""
    values: dict[str, Any] = {}
    with fs.open_scoped(path) as handle, contextlib.suppress(CorruptionError):
        values["fileSize"] = fs.size(handle)
        first = fs.pread(handle, 4, 0)
        if first in _LAST_TOKENS:
            segments = read_segments(fs, handle, path, first, _LAST_TOKENS[first])
            values["segments"] = [
                {"token": token.decode("latin-1"), "offset": segment.offset, "size": segment.length}
                for token, segment in segments.items()
            ]
    return values


def _inspect_state_file(fs: FileSystem, path: str) -> FileInfo:
    values: dict[str, Any] = {}
    records = 0
    has_checksums = True
    torn_offset: int | None = None
    error: CorruptionError | None = None
    size, content = read_state_file(fs, path)
    for item in content:
        if isinstance(item, CorruptionError):
            if error is None:
                error = item
        elif isinstance(item, TornRecord):
            torn_offset = item.offset
        else:
            records += 1
            if not item.has_checksum:
                has_checksums = False
            # Report the fields that identify the file's owner, too. They are only in the raw record (``item.content``),
            # not among the fields of the schema (``item.values``). They are strings, so filter by type, which leaves
            # out the record's checksum.
            raw_strings = {key: value for key, value in item.content.items() if isinstance(value, str)}
            values.update(raw_strings)
            values.update(item.values)
    request_id = values.get("peersUpdateRequest")
    if isinstance(request_id, bytes):
        values["peersUpdateRequest"] = request_id_to_base64(request_id)
    counts = {"records": records, "checksums": has_checksums, "tornAt": torn_offset, "fileSize": size}
    return FileInfo({**values, **counts}, error)
