"""The directory of a log: find its index files, and add and remove files durably.

Before anything relies on a new file or directory, the directory that contains it is synced.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Final

from zmqraft.errors import ConfigurationError, CorruptionError
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.file_system import FileSystem
from zmqraft.storage.fs.rotation import rotate_directory
from zmqraft.storage.fs.token_file import REMEDY
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile, index_file_name

_FOLDER_PATTERNS: Final = (re.compile(r"[0-9a-f]{5}", re.I), re.compile(r"[0-9a-f]{2}", re.I))
_FILE_PATTERN: Final = re.compile(r"[0-9a-f]{14}" + re.escape(INDEX_FILE_SUFFIX), re.I)


class LogDirectory:
    """The tree ``00000/00/00/00000000000001.rlog`` under one path. All methods may raise OSError."""

    def __init__(self, fs: FileSystem, path: str) -> None:
        self.fs = fs
        self.path = path
        # Files next to the log directory: one made ahead of time, and one that is being made because it is needed.
        self._spare_path = f"{path}.next"
        self._new_path = f"{path}.new"
        # An empty file. While it exists, a snapshot is replacing the log, which may be missing.
        self._replaced_path = f"{path}.replaced"

    def index_files(self) -> list[tuple[int, str]]:
        """Return ``(first index, path)`` of each index file, in rising order. The index comes from the name."""
        if self.fs.kind(self.path) is None:
            return []
        files = []
        for a in self._folders(self.path, _FOLDER_PATTERNS[0]):
            for b in self._folders(f"{self.path}/{a}", _FOLDER_PATTERNS[1]):
                for c in self._folders(f"{self.path}/{a}/{b}", _FOLDER_PATTERNS[1]):
                    folder = f"{self.path}/{a}/{b}/{c}"
                    for name in self.fs.listdir(folder):
                        if _FILE_PATTERN.fullmatch(name):
                            files.append((self._index_of(f"{a}{b}{c}", folder, name), f"{folder}/{name}"))
        return sorted(files)

    def check_exists(self) -> None:
        """Raise ConfigurationError if there is no index file, unless a snapshot was replacing the log."""
        if not self.index_files() and self.fs.kind(self._replaced_path) is None:
            raise ConfigurationError(
                f"the log {self.path} is missing, although this peer has been a member of a cluster: mount or restore "
                "it; if it is lost, delete the whole data directory, and the peer copies the log from the others"
            )

    def set_aside(self) -> None:
        """Rename the log to a name with the date, durably, because a snapshot replaces it. Until `end_replacing`, there
        may be no log."""
        self.fs.close(self.fs.open(self._replaced_path, write=True, truncate=True))
        self.fs.sync_directory(str(PurePath(self.path).parent))
        rotate_directory(self.fs, self.path)

    def end_replacing(self) -> None:
        """Record durably that there is a log again."""
        if self.fs.kind(self._replaced_path) is not None:
            self.remove_files([self._replaced_path])

    def _folders(self, path: str, pattern: re.Pattern[str]) -> Iterator[str]:
        for name in self.fs.listdir(path):
            if pattern.fullmatch(name) and self.fs.kind(f"{path}/{name}") == "directory":
                yield name

    def _index_of(self, digits: str, folder: str, name: str) -> int:
        if not name.lower().startswith(digits.lower()):
            raise CorruptionError(
                f"{folder}/{name}: the file does not belong in this folder; move it back. {REMEDY}",
                path=f"{folder}/{name}",
            )
        return int(name[: -len(INDEX_FILE_SUFFIX)], 16)

    def create_file(self, first_index: int, capacity: int) -> IndexFile:
        """Make an empty index file. On return, the file and its name are durable.

        The file gets its final name only when its content is durable, so a crash leaves no incomplete file in the log.
        """
        ensure_directory(self.fs, self.path)
        self._remove(self._new_path)
        file = IndexFile.create(self._new_path, first_index, capacity, fs=self.fs)
        try:
            self.place_spare(file)
        except BaseException:
            file.close()
            raise
        return file

    def create_spare(self, first_index: int, capacity: int) -> IndexFile:
        """Make an empty index file, durably, next to the log directory. `place_spare` moves it into the log.

        It cannot be in the log from the start: zmq-raft refuses a log with an empty file behind one that is not full.
        """
        self.remove_spare()
        return IndexFile.create(self._spare_path, first_index, capacity, fs=self.fs)

    def place_spare(self, spare: IndexFile) -> None:
        """Move a file from `create_spare` into the log. On return, its name is durable."""
        path = f"{self.path}/{index_file_name(spare.first_index)}"
        folder = str(PurePath(path).parent)
        ensure_directory(self.fs, folder)
        self.fs.rename(spare.path, path)
        spare.path = path
        self.fs.sync_directory(folder)

    def remove_spare(self) -> None:
        """Remove the file that `create_spare` made, in this process or an earlier one. Never write to it instead: after
        a crash, it may be a second name of a file in the log."""
        self._remove(self._spare_path)

    def _remove(self, path: str) -> None:
        if self.fs.kind(path) is not None:
            self.fs.unlink(path)

    def remove_files(self, paths: list[str]) -> None:
        """Unlink files in this order, each durably before the next.

        With a single sync at the end, a crash could keep a later unlink and lose an earlier one. That would leave a gap
        between the files.
        """
        for path in paths:
            self.fs.unlink(path)
            self.fs.sync_directory(str(PurePath(path).parent))

    def sync_path_of(self, path: str) -> None:
        """Sync every directory from that of an index file up to the parent of the log directory.

        An earlier process may have been killed after it made these names and before it synced them.
        """
        folder = PurePath(path).parent
        top = PurePath(self.path).parent
        while True:
            self.fs.sync_directory(str(folder))
            if folder == top:
                return
            folder = folder.parent
