"""Fail-stop writes and I/O error handling, shared by logs, snapshots and state files.

A failed sync must never be retried: the kernel may have dropped the data and would then report success
(tests/faults.md, row W15). Every write therefore runs inside `FailStop.writing` or reports to `FailStop.write_failed`.
After any exception during a write, including KeyboardInterrupt, the object rejects all further writes.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from typing import Final

from zmqraft.errors import StorageError, StorageFailedError, ZmqRaftError

#: The unit of atomic disk writes, in bytes.
SECTOR_SIZE: Final = 512


class FailStop:
    """Mixin that rejects all writes after the first failure.

    Args:
        name: Describes the object in error messages, including its path.

    Attributes:
        failure: The first write error, or None.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self.failure: BaseException | None = None

    def fail(self, cause: BaseException) -> None:
        """Reject all further writes. Only the first ``cause`` is kept."""
        if self.failure is None:
            self.failure = cause

    def check_writable(self) -> None:
        """Raise StorageFailedError if an earlier write failed."""
        if self.failure is not None:
            raise StorageFailedError(
                f"an earlier write to {self._name} failed ({describe(self.failure)}); fix the cause and "
                "restart the peer"
            ) from self.failure

    def write_failed(self, action: str, error: BaseException) -> None:
        """Record a failed write.

        Args:
            action: The failed operation, phrased to follow "cannot".
            error: The exception that the operation raised.

        Raises:
            StorageFailedError: Always, unless ``error`` is an interrupt or exit.
        """
        self.fail(error)
        if isinstance(error, Exception):
            raise StorageFailedError(f"{self._name}: cannot {action}: {describe(error)}") from error

    @contextlib.contextmanager
    def writing(self, action: str) -> Iterator[None]:
        """Guard a write: raise StorageFailedError if it fails, or if an earlier one has failed.

        Args:
            action: The operation, phrased to follow "cannot" in the error message.
        """
        self.check_writable()
        try:
            yield
        except BaseException as error:
            self.write_failed(action, error)
            raise


@contextlib.contextmanager
def wrap_os_errors(action: str) -> Iterator[None]:
    """Convert an OSError into a StorageError that names the failed action."""
    try:
        yield
    except ZmqRaftError:
        raise  # Our timeout errors are OSErrors too, and must pass unchanged.
    except OSError as error:
        raise StorageError(f"cannot {action}: {describe(error)}") from error


def lost_sectors(data: bytes, offset: int) -> list[range]:
    """Find the sectors of a write that a crash may have lost. A lost sector reads as zeros.

    Args:
        data: The bytes that were read back.
        offset: The file offset of ``data``, which determines the sector boundaries.

    Returns:
        A range of offsets within ``data`` for each sector whose part of ``data`` is all zeros.
    """
    parts = []
    start = 0
    while start < len(data):
        stop = start + SECTOR_SIZE - (offset + start) % SECTOR_SIZE
        if not any(data[start:stop]):
            parts.append(range(start, stop))
        start = stop
    return parts


def is_disk_full(error: BaseException | None) -> bool:
    """Check whether an error was caused by a full disk or an exceeded quota.

    Args:
        error: The error to check, including its ``__cause__`` chain.

    Returns:
        True if the chain contains ``ENOSPC`` or ``EDQUOT``.
    """
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return True
        error = error.__cause__
    return False


def describe(error: BaseException) -> str:
    """Return a one-line description of an error, omitting the errno of an OSError."""
    if isinstance(error, OSError) and error.strerror:
        if error.filename and error.errno == errno.EACCES:
            return f"{error.strerror}: {error.filename} (check that it and its directory belong to this process's user)"
        return f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    return str(error) or type(error).__name__
