"""Refuse every write after the first one that failed. Logs, snapshots and state files have this in common.

A failed sync must not be tried again: the kernel may have dropped the data, and would then report success
(docs/faults.md, row W15). So every call that writes runs in `FailStop.writing`, or reports to `FailStop.write_failed`.
Any exception in it, even an interrupt of the program, is final for the object.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from types import TracebackType
from typing import Final

from zmqraft.errors import StorageError, StorageFailedError

#: A disk writes a sector completely or not at all.
SECTOR_SIZE: Final = 512


class FailStop:
    """`failure` is the first error of a write, or None. After an error, every write is refused."""

    def __init__(self, what: str) -> None:
        """``what`` names the object in error messages, with its path."""
        self._what = what
        self.failure: BaseException | None = None

    def fail(self, cause: BaseException) -> None:
        """Refuse all later writes, as after a failed one. The first cause is kept."""
        if self.failure is None:
            self.failure = cause

    def check_writable(self) -> None:
        """Raise StorageFailedError if an earlier write failed."""
        if self.failure is not None:
            raise StorageFailedError(
                f"an earlier write to {self._what} failed ({describe(self.failure)}); remove the cause and "
                "restart the peer"
            ) from self.failure

    def write_failed(self, action: str, error: BaseException) -> None:
        """Refuse all later writes after this error. Raises StorageFailedError unless the program was interrupted."""
        self.fail(error)
        if isinstance(error, Exception):
            raise StorageFailedError(f"{self._what}: cannot {action}: {describe(error)}") from error

    def writing(self, action: str) -> _Writing:
        """Return a context manager for a write. If the write fails, this and all later ones raise StorageFailedError.

        Entering it raises StorageFailedError if an earlier write failed.
        """
        return _Writing(self, action)


class _Writing:
    """The context manager of `FailStop.writing`."""

    __slots__ = ("_action", "_owner")

    def __init__(self, owner: FailStop, action: str) -> None:
        self._owner = owner
        self._action = action

    def __enter__(self) -> None:
        self._owner.check_writable()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if error is not None:
            self._owner.write_failed(self._action, error)


@contextlib.contextmanager
def explained(action: str) -> Iterator[None]:
    """Raise a StorageError that says what cannot be done in place of an OSError."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"cannot {action}: {describe(error)}") from error


def has_lost_sector(data: bytes, offset: int) -> bool:
    """Return whether a sector of what is written at an offset, or the part of the first one, is all zero."""
    start = 0
    while start < len(data):
        stop = start + SECTOR_SIZE - (offset + start) % SECTOR_SIZE
        if not any(data[start:stop]):
            return True
        start = stop
    return False


def is_disk_full(error: BaseException | None) -> bool:
    """Return whether an error, or its cause, says that a disk or a quota is full."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return True
        error = error.__cause__
    return False


def describe(error: BaseException) -> str:
    """Describe an error in one line. For errors of the operating system, that is the text and file, without number."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    return str(error) or type(error).__name__
