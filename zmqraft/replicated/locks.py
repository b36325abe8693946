"""Named locks that are held for a lease. Every peer has them, next to the objects of the program.

No clocks are compared. A program may take over a lock after it has seen it for the whole lease without a renewal. The
holder gives up earlier, because it measures the lease from before its request. A lock that nobody wants any more is
removed a day after its last renewal, or two.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from zmqraft.errors import LeaseLostError
from zmqraft.replicated.objects import Replicated, command

__all__ = ["Lease", "LockTable", "end_of"]

#: A clock may run this much faster than that of another program.
_CLOCK_RATE_MAX = 1.1
#: How often to remove old locks. The time of the log may be wrong by hours, but not by a day.
_SWEEP_INTERVAL = timedelta(days=1)


class LockTable(Replicated):
    """The state of all locks."""

    def __init__(self) -> None:
        #: For each lock that is held: the fencing token, the log index of the last renewal, and the lease in seconds.
        self.held: dict[str, tuple[int, int, float]] = {}
        #: When to remove old locks, and the log index at which this was done the last time.
        self.sweep_at: datetime | None = None
        self.swept_index = 0

    @command
    def acquire(self, name: str, ttl: float, ended: int = 0) -> int | None:
        """Return a fencing token, or None if the lock is held.

        ``ended`` is the index of the last renewal if the caller has seen the lease expire.

        Raises:
            ValueError: ``ttl`` is not positive.
        """
        if not 0 < ttl < math.inf:
            raise ValueError(f"ttl must be a positive number of seconds, not {ttl!r}")
        if name in self.held and self.held[name][1] != ended:
            return None
        self.held[name] = (self.log_index, self.log_index, ttl)
        if self.sweep_at is None:
            self.sweep_at = self.now + _SWEEP_INTERVAL
        return self.log_index

    @command
    def renew(self, name: str, token: int, ttl: float) -> bool:
        """Return whether the lock was still held with this token."""
        if name not in self.held or self.held[name][0] != token:
            return False
        self.held[name] = (token, self.log_index, ttl)
        return True

    @command
    def release(self, name: str, token: int) -> None:
        """Release a lock, unless another program holds it by now."""
        if name in self.held and self.held[name][0] == token:
            del self.held[name]

    def expires_at(self) -> datetime | None:
        """Return when to remove old locks."""
        return self.sweep_at

    def expire(self) -> None:
        """Remove the locks that were not renewed since the last time, unless they have an even longer lease."""
        interval_s = _SWEEP_INTERVAL.total_seconds()
        for name, (_, renewed_index, ttl) in [*self.held.items()]:
            if renewed_index < self.swept_index and ttl < interval_s / 2:
                del self.held[name]
        self.swept_index = self.log_index
        self.sweep_at = self.now + _SWEEP_INTERVAL if self.held else None


@dataclass
class Lease:
    """A held lock, as yielded by `Peer.lock`.

    A process can stall for longer than its lease without noticing. To protect an external resource, send ``token`` with
    each write, and have the resource reject tokens lower than the highest one it has seen.

    Attributes:
        name: The name of the lock.
        token: The fencing token, which increases with each acquisition.
        ends_at: When the lease expires, on the `time.monotonic` clock.
    """

    name: str
    token: int
    ends_at: float
    _now: Callable[[], float] = field(default=time.monotonic, repr=False, compare=False)

    @property
    def remaining(self) -> float:
        """The seconds until the lease expires. Always at least 0.001, so that it is a valid ``timeout``."""
        return max(0.001, self.ends_at - self._now())

    @property
    def is_held(self) -> bool:
        """Whether the lease is still valid."""
        return self._now() < self.ends_at

    def check(self) -> None:
        """Verify that the lease is still valid.

        Raises:
            LeaseLostError: The lease has expired.
        """
        if not self.is_held:
            raise LeaseLostError(f"the lease on lock {self.name!r} has expired, so another process may hold it")


def end_of(began: float, ttl: float) -> float:
    """Return until when a lease surely lasts, if it was requested at ``began`` or later."""
    return began + ttl / _CLOCK_RATE_MAX
