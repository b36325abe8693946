"""Replace a file or directory, keeping the old version under a name like ``snap-2026-11-23-025359-4920.old``.

An old version under such a name is called *rotated*, and is deleted once there are enough newer ones. A timestamped
name without the suffix is a backup, made by zmq-raft or by ``zmqraft data recover``, and is never deleted.

Replacing a file is atomic: even after a crash, its path refers to the complete old or the complete new content.
"""

from __future__ import annotations

import errno
import re
from datetime import UTC, datetime
from pathlib import PurePath
from typing import Final

from zmqraft._logging import get_logger
from zmqraft.constants import ROTATED_FILES_MAX
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.fs.file_system import FileSystem

logger = get_logger(__name__)

#: Suffix of a replacement file while it is being written.
TEMPORARY_SUFFIX: Final = ".tmp"

#: Errors from `link` on file systems without hard links.
_NO_LINKS: Final = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})

_COPY_SIZE: Final = 1 << 20

_TIMESTAMP: Final = r"-\d{4}-\d{2}-\d{2}-\d{6}-\d{4}"
_ROTATED_SUFFIX: Final = ".old"


def _timestamped_name(fs: FileSystem, path: str, suffix: str = "") -> str:
    """Return an unused name for an old version of ``path``."""
    # The name has the UTC time, the milliseconds and one counter digit. If all ten digits are taken, the next
    # millisecond is used, so that the names still sort by age.
    now_ms = int(fs.now_seconds() * 1000)
    attempt = 0
    while True:
        seconds, milliseconds = divmod(now_ms + attempt // 10, 1000)
        date = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d-%H%M%S")
        name = f"{path}-{date}-{milliseconds:03d}{attempt % 10}{suffix}"
        if fs.kind(name) is None:
            return name
        attempt += 1


def rotated_paths(fs: FileSystem, path: str, kept_max: int) -> list[str]:
    """Return the rotated versions of a path except the newest ``kept_max``, or [] if listing fails."""
    directory = PurePath(path).parent
    name = PurePath(path).name
    pattern = re.compile(re.escape(name) + _TIMESTAMP + re.escape(_ROTATED_SUFFIX))
    try:
        names = [str(directory / entry) for entry in fs.listdir(str(directory)) if pattern.fullmatch(entry)]
    except OSError as error:
        logger.warning("cannot look for old versions of %s: %s", path, describe(error))
        return []
    # The names are sorted, so the oldest versions come first.
    surplus_count = max(len(names) - kept_max, 0)
    return names[:surplus_count]


def try_remove(fs: FileSystem, names: list[str]) -> bool:
    """Remove obsolete files and directories, and return whether that succeeded. Failure only wastes space."""
    try:
        for name in names:
            remove_tree(fs, name)
    except OSError as error:
        logger.warning("cannot remove old files: %s", describe(error))
        return False
    return True


def replace_file(fs: FileSystem, source: str, path: str, *, kept_max: int = ROTATED_FILES_MAX) -> None:
    """Rename the already durable file ``source`` over ``path``, keeping ``kept_max`` rotated versions.

    The old file is hard-linked to its rotated name first, so ``path`` always exists. On a file system without hard
    links, the old file is not kept.

    Raises:
        OSError: Linking, renaming or syncing failed.
    """
    if kept_max and fs.kind(path) is not None:
        try:
            fs.link(path, _timestamped_name(fs, path, _ROTATED_SUFFIX))
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            logger.warning("%s: cannot keep the old file: %s", path, describe(error))
    fs.rename(source, path)
    fs.sync_directory(str(PurePath(path).parent))
    try_remove(fs, rotated_paths(fs, path, kept_max))


def rotate_directory(fs: FileSystem, path: str) -> None:
    """Durably rename a directory to a timestamped name."""
    fs.rename(path, _timestamped_name(fs, path, _ROTATED_SUFFIX))
    fs.sync_directory(str(PurePath(path).parent))


def remove_tree(fs: FileSystem, path: str) -> None:
    """Remove a file or a directory tree."""
    if fs.kind(path) != "directory":
        fs.unlink(path)
        return
    for name in fs.listdir(path):
        remove_tree(fs, f"{path}/{name}")
    fs.rmdir(path)


def backup_file(fs: FileSystem, path: str, directory: str) -> str:
    """Durably copy a file into ``directory`` under a timestamped name, and return the copy's path."""
    name = _timestamped_name(fs, str(PurePath(directory) / PurePath(path).name))
    temporary = name + TEMPORARY_SUFFIX
    with fs.open_scoped(path) as source, fs.open_scoped(temporary, write=True, truncate=True) as target:
        offset = 0
        while chunk := fs.pread(source, _COPY_SIZE, offset):
            fs.pwrite(target, chunk, offset)
            offset += len(chunk)
        fs.fdatasync(target)
    fs.rename(temporary, name)
    fs.sync_directory(directory)
    return name
