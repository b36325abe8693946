"""The log directory: list, create and remove index files durably.

After a file or directory is created, its parent directory is synced, so that the new name survives a crash.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Final

from zmqraft.errors import RESYNC_REMEDY, ConfigurationError, CorruptionError
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.file_system import FileSystem
from zmqraft.storage.fs.rotation import rotate_directory
from zmqraft.storage.log.index_file import INDEX_FILE_SUFFIX, IndexFile, index_file_name

_TOP_DIRECTORY_PATTERN: Final = re.compile(r"[0-9a-f]{5}", re.I)
_SUBDIRECTORY_PATTERN: Final = re.compile(r"[0-9a-f]{2}", re.I)
_FILE_PATTERN: Final = re.compile(r"[0-9a-f]{14}" + re.escape(INDEX_FILE_SUFFIX), re.I)


class LogDirectory:
    """The tree ``00000/00/00/00000000000001.rlog`` under one path. All methods may raise OSError."""

    def __init__(self, fs: FileSystem, path: str) -> None:
        self.fs = fs
        self.path = path
        # The spare file: the next index file, preallocated beside the log directory.
        self._spare_path = f"{path}.next"
        # Staging path for an index file that is created on demand.
        self._new_path = f"{path}.new"
        # A marker file. While it exists, a snapshot is replacing the log, so the log may be missing.
        self._replaced_path = f"{path}.replaced"

    def index_files(self) -> list[tuple[int, str]]:
        """Return ``(first index, path)`` of each index file in ascending order. The index is parsed from the name."""
        if self.fs.kind(self.path) is None:
            return []
        files = []
        for leaf in self._leaves():
            for name in self._file_names(leaf):
                files.append((self._index_of(leaf, name), f"{leaf}/{name}"))
        return sorted(files)

    def first_index(self) -> int | None:
        """Return the index at which the oldest index file starts, or None if there is no file."""
        files = self.index_files()
        return files[0][0] if files else None

    def check_exists(self) -> None:
        """Raise ConfigurationError if no index file exists, unless a snapshot was replacing the log."""
        if not self.index_files() and not self.is_being_replaced():
            raise ConfigurationError(
                f"the log {self.path} is missing, although this peer has been a cluster member; check that its "
                f"disk is mounted, and never use an older copy. If it is lost: {RESYNC_REMEDY}"
            )

    def is_being_replaced(self) -> bool:
        """Return whether a snapshot was replacing the log, which may therefore be missing."""
        return self.fs.kind(self._replaced_path) is not None

    def archive(self) -> None:
        """Durably rename the log to a timestamped name. Until `finish_replacement`, the log may be missing."""
        marker = self.fs.open(self._replaced_path, write=True, truncate=True)
        self.fs.close(marker)
        self.fs.sync_directory(str(PurePath(self.path).parent))
        rotate_directory(self.fs, self.path)

    def finish_replacement(self) -> None:
        """Durably record that the log exists again."""
        if self.is_being_replaced():
            self.remove_files([self._replaced_path])

    def _leaves(self) -> list[str]:
        """Return the directories that can hold index files, in ascending order."""
        leaves: list[str] = []
        for top in self._subdirectories(self.path, _TOP_DIRECTORY_PATTERN):
            for middle in self._subdirectories(top, _SUBDIRECTORY_PATTERN):
                leaves += self._subdirectories(middle, _SUBDIRECTORY_PATTERN)
        return leaves

    def _file_names(self, leaf: str) -> list[str]:
        return [name for name in self.fs.listdir(leaf) if _FILE_PATTERN.fullmatch(name)]

    def _subdirectories(self, path: str, pattern: re.Pattern[str]) -> Iterator[str]:
        for name in self.fs.listdir(path):
            if pattern.fullmatch(name) and self.fs.kind(f"{path}/{name}") == "directory":
                yield f"{path}/{name}"

    def _index_of(self, directory: str, name: str) -> int:
        """Return the first index in a file's name, which must begin with the names of its three directories."""
        digits = "".join(directory.split("/")[-3:])
        if not name.lower().startswith(digits.lower()):
            raise CorruptionError(
                f"{directory}/{name}: the file does not belong in this directory; move it back, or {RESYNC_REMEDY}",
                path=f"{directory}/{name}",
            )
        return int(name[: -len(INDEX_FILE_SUFFIX)], 16)

    def create_file(self, first_index: int, capacity: int) -> IndexFile:
        """Create an empty index file durably. It is renamed into the log last, so a crash leaves no partial file."""
        self._create_if_missing(self.path)
        self._remove(self._new_path)
        file = IndexFile.create(self._new_path, first_index, capacity, fs=self.fs)
        try:
            self.install_spare(file)
        except BaseException:
            file.close()
            raise
        return file

    def create_spare(self, first_index: int, capacity: int) -> IndexFile:
        """Create an empty index file next to the log directory, for `install_spare` to move into the log.

        The file cannot be created inside the log, because zmq-raft rejects a log in which an empty file follows a
        partially filled file.

        Returns:
            The durable, open file.
        """
        self.remove_spare()
        return IndexFile.create(self._spare_path, first_index, capacity, fs=self.fs)

    def install_spare(self, spare: IndexFile) -> None:
        """Durably move a file from `create_spare` into the log."""
        path = f"{self.path}/{index_file_name(spare.first_index)}"
        directory = str(PurePath(path).parent)
        self._create_if_missing(directory)
        self.fs.rename(spare.path, path)
        spare.path = path
        self.fs.sync_directory(directory)

    def _create_if_missing(self, directory: str) -> None:
        # An existing directory has been durable since `sync_tree`, so most rollovers need no further sync.
        if self.fs.kind(directory) != "directory":
            ensure_directory(self.fs, directory)

    def remove_spare(self) -> None:
        """Remove the spare file, if it exists."""
        # An old spare file is never reused. After a crash during `install_spare`, the same file may have both names.
        self._remove(self._spare_path)

    def _remove(self, path: str) -> None:
        if self.fs.kind(path) is not None:
            self.fs.unlink(path)

    def remove_files(self, paths: list[str]) -> None:
        """Unlink files in order, syncing after each.

        With a single sync at the end, a crash could persist a later unlink but not an earlier unlink, leaving a gap in
        the log.
        """
        for path in paths:
            self.fs.unlink(path)
            self.fs.sync_directory(str(PurePath(path).parent))

    def sync_tree(self) -> None:
        """Make durable what an earlier process has created, renamed or deleted in the log, if it was killed meanwhile.

        Otherwise, a later power failure could drop a directory with acknowledged entries, or bring back a deleted file
        whose successors are gone.
        """
        if self.fs.kind(self.path) is None:
            return
        leaves = self._leaves()
        # Compactions leave ever more empty directories behind. Only the last of them can have an unsynced deletion.
        first_used = next((position for position, leaf in enumerate(leaves) if self._file_names(leaf)), 0)
        directories = {PurePath(self.path), PurePath(self.path).parent}
        for leaf in map(PurePath, leaves[max(first_used - 1, 0) :]):
            directories.update((leaf, leaf.parent, leaf.parent.parent))
        for directory in sorted(directories, reverse=True):
            self.fs.sync_directory(str(directory))
