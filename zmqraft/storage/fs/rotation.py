"""Replace a file or directory and keep the old one under a name with the date, like ``snap-2026-11-23-025359-4920``.

At any moment, and after a crash at any moment, the plain name of a file leads to the complete old or new content.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import re
from datetime import UTC, datetime
from pathlib import PurePath
from typing import Final

from zmqraft.constants import ROTATED_FILES_MAX
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.fs.file_system import FileSystem

_log = logging.getLogger(__name__)

#: The suffix of a file that is being written and will replace the one without the suffix.
TEMPORARY_SUFFIX: Final = ".tmp"

#: The errors of `link` on file systems where a file cannot have two names.
_NO_LINKS: Final = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})

_COPY_SIZE: Final = 1 << 20

_STAMP: Final = r"-\d{4}-\d{2}-\d{2}-\d{6}-\d{4}"


def _free_name(fs: FileSystem, path: str) -> str:
    """Return an unused path with the date (UTC), the milliseconds and one more digit. The time may be slightly late."""
    now_ms = int(fs.now_seconds() * 1000)
    attempt = 0
    while True:
        seconds, milliseconds = divmod(now_ms + attempt // 10, 1000)
        date = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d-%H%M%S")
        name = f"{path}-{date}-{milliseconds:03d}{attempt % 10}"
        if fs.kind(name) is None:
            return name
        attempt += 1


def old_names(fs: FileSystem, path: str, kept_max: int) -> list[str]:
    """Return the paths of the old versions of a file or directory, except for the newest ``kept_max``.

    That is none if the directory cannot be read.
    """
    folder, name = PurePath(path).parent, PurePath(path).name
    pattern = re.compile(re.escape(name) + _STAMP)
    try:
        names = [str(folder / entry) for entry in fs.listdir(str(folder)) if pattern.fullmatch(entry)]
    except OSError as error:
        _log.warning("cannot look for old versions of %s: %s", path, describe(error))
        return []
    return names[: max(len(names) - kept_max, 0)]


def remove_old(fs: FileSystem, names: list[str]) -> bool:
    """Remove files and directories. Return whether that succeeded: they merely take up room."""
    try:
        for name in names:
            remove_tree(fs, name)
    except OSError as error:
        _log.warning("cannot remove old files: %s", describe(error))
        return False
    return True


def replace_file(fs: FileSystem, source: str, path: str, *, kept_max: int = ROTATED_FILES_MAX) -> None:
    """Rename ``source``, which must be durable, over ``path``. Raises OSError.

    The old file is kept under a rotated name, and ``kept_max`` old files in all. It gets its second name first, so that
    ``path`` is never missing. If the file system has no hard links, the old file is not kept.
    """
    if kept_max and fs.kind(path) is not None:
        try:
            fs.link(path, _free_name(fs, path))
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            _log.warning("%s: cannot keep the old file: %s", path, describe(error))
    fs.rename(source, path)
    fs.sync_directory(str(PurePath(path).parent))
    remove_old(fs, old_names(fs, path, kept_max))


def rotate_directory(fs: FileSystem, path: str) -> str:
    """Give a directory a rotated name, durably, and return that name. Raises OSError."""
    name = _free_name(fs, path)
    fs.rename(path, name)
    fs.sync_directory(str(PurePath(path).parent))
    return name


def remove_tree(fs: FileSystem, path: str) -> None:
    """Remove a file, or a directory and everything in it. Raises OSError."""
    if fs.kind(path) != "directory":
        fs.unlink(path)
        return
    for name in fs.listdir(path):
        remove_tree(fs, f"{path}/{name}")
    fs.rmdir(path)


def backup_file(fs: FileSystem, path: str, folder: str) -> str:
    """Copy a file into ``folder`` under a rotated name, durably, and return its new path. Raises OSError."""
    name = _free_name(fs, str(PurePath(folder) / PurePath(path).name))
    temporary = name + TEMPORARY_SUFFIX
    with contextlib.ExitStack() as stack:
        source = fs.open(path)
        stack.callback(fs.close, source)
        target = fs.open(temporary, write=True, truncate=True)
        stack.callback(fs.close, target)
        offset = 0
        while piece := fs.pread(source, _COPY_SIZE, offset):
            fs.pwrite(target, piece, offset)
            offset += len(piece)
        fs.fdatasync(target)
    fs.rename(temporary, name)
    fs.sync_directory(folder)
    return name
