"""Refuses, at the start, the links and mounts on which a peer would fail later.

A peer creates files beside its log, snapshot and state files, and renames them into place. It also renames the log
itself. A rename cannot cross a mount or replace a mount point. But the first rename may come weeks after the start, and
then at the same entry on all peers, which would stop the whole cluster.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from zmqraft.config.settings import DataSettings
from zmqraft.errors import ConfigurationError
from zmqraft.storage import OS_FILE_SYSTEM, lock_directory
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.log.directory import LogDirectory

#: Matches the three levels of directories in a log.
_LOG_DIRECTORIES = "?????/??/??/"


def check_layout(data: DataSettings) -> None:
    """Check that the log, the snapshot and the state files can be replaced. Nothing is written.

    Raises:
        ConfigurationError: A link has no target, a mount is in the way, or a directory is read-only.
        StorageError: A path cannot be examined.
    """
    with wrap_os_errors(f"examine the data in {data.directory}"):
        for name, path in _paths(data).items():
            for parent in path.parents:
                _check_link(parent, "create that directory")
            target = OS_FILE_SYSTEM.resolve(path)
            if name != "log":
                _check_link(path, f"remove the link, and set data.{name} to its target")
            elif os.path.islink(path) and not LogDirectory(OS_FILE_SYSTEM, target).is_being_replaced():
                _check_link(path, "create that directory")
            # A missing path needs no check: if it is used, it is created at the start.
            if os.path.exists(target):
                _check_replaceable(data, name, Path(target))


@contextlib.contextmanager
def lock_outside_data(data: DataSettings) -> Iterator[None]:
    """Lock the data that the data directory's lock does not cover. A copy of that directory has the same links.

    Raises:
        ConfigurationError: Another peer or command uses the data, or a lock cannot be created.
    """
    directory = os.path.realpath(data.directory)
    with contextlib.ExitStack() as stack:
        for name, path in _paths(data).items():
            target = OS_FILE_SYSTEM.resolve(path)
            # `FileLog.open` looks for a lock only beside the log, and on its parent.
            if os.path.dirname(os.path.realpath(target)) == directory:
                continue
            try:
                # A lock on the target itself would be lost when the target is replaced.
                stack.enter_context(lock_directory(f"{target}.lock"))
            except ConfigurationError as error:
                if not isinstance(error.__cause__, BlockingIOError):
                    raise ConfigurationError(
                        f"data.{name} leads to {target}; check that its disk is mounted ({error})"
                    ) from error.__cause__
                raise ConfigurationError(
                    f"{target} is in use by a peer with another data directory; let data.{name}, or the link {path}, "
                    "lead to a path of its own"
                ) from error.__cause__
        yield


def _paths(data: DataSettings) -> dict[str, Path]:
    """Return the paths that a peer replaces, by the names of their settings."""
    return {"log": data.log_path, "snapshot": data.snapshot_path, "raft": data.raft_path, "state": data.state_path}


def _check_link(path: Path, remedy: str) -> None:
    """Refuse a dangling link. Creating its target would put data below the mount point of a missing volume."""
    if os.path.islink(path) and not os.path.exists(path):
        raise ConfigurationError(
            f"{path} is a symbolic link to {path.readlink()}, which does not exist or is not accessible; check that "
            f"its disk is mounted. If this peer has no data there yet, {remedy}"
        )


def _check_replaceable(data: DataSettings, name: str, path: Path) -> None:
    """Check the existing ``path``, to which the setting ``data.{name}`` leads."""
    if _is_on_other_mount(path, path.parent):
        remedy = f"mount the directory that contains it instead, and set data.{name} to the file's path there"
        if name == "log":
            subdirectory = f"{data.log}/log"
            remedy = f"move the log's files, if any, into {path}/log, and set data.log to {subdirectory!r}"
        raise ConfigurationError(f"{path} is a mount point, so the peer could not replace it later; {remedy}")
    # Effective ids need the system call faccessat2, which old container profiles deny.
    has_other_ids = (os.geteuid(), os.getegid()) != (os.getuid(), os.getgid())
    if not os.access(path.parent, os.W_OK | os.X_OK, effective_ids=has_other_ids):
        raise ConfigurationError(
            f"this user cannot create files in {path.parent}, so the peer could not replace {path} later; make that "
            f"directory writable, or move {path.name} into one that is, and update data.{name} or its link"
        )
    if name != "log":
        return
    for directory in path.glob(_LOG_DIRECTORIES):
        if _is_on_other_mount(directory, path):
            raise ConfigurationError(
                f"{directory} is on another mount than {path}, so the peer could not add files to it; move the whole "
                "log to one disk, and set data.log to its path"
            )


def _is_on_other_mount(path: Path, directory: Path) -> bool:
    # The device also tells Btrfs subvolumes apart. But on overlayfs, a file may report another one than its directory.
    if path.is_dir() and path.stat().st_dev != directory.stat().st_dev:
        return True
    # A bind mount may have the same device.
    return _mount_id(path) != _mount_id(directory)


def _mount_id(path: Path) -> str | None:
    """Return the id of the mount that holds ``path``, or None on systems other than Linux, or without /proc."""
    if not hasattr(os, "O_PATH"):
        return None
    handle = os.open(path, os.O_PATH)
    try:
        with contextlib.suppress(OSError), open(f"/proc/self/fdinfo/{handle}", encoding="ascii") as lines:
            for line in lines:
                if line.startswith("mnt_id:"):
                    return line.split()[1]
        return None
    finally:
        os.close(handle)
