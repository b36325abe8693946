"""Wall-clock time with detection of clock jumps.

It is used only to reject new request ids with implausible timestamps. Safety does not depend on it; see
`zmqraft.storage.request_index`.
"""

from __future__ import annotations

from typing import Final

#: Seconds by which the wall clock may deviate from the monotonic clock without counting as a jump. NTP corrections are
#: smaller, and request ids need no more precision.
_STEP_MAX: Final = 10.0
#: Seconds after which a persistent jump is accepted.
_JUMP_TIMEOUT: Final = 10.0


class WallClock:
    """Compares the wall clock with the monotonic clock. While they disagree, either may be correct."""

    def __init__(self) -> None:
        #: The monotonic time of the last `update`.
        self.now = 0.0
        #: The bounds of the plausible Unix time, in seconds.
        self.earliest = self.latest = 0.0
        # The offset of the wall clock from the monotonic clock: the accepted value and the last measurement.
        self._accepted: float | None = None
        self._measured = 0.0
        self._jumped_at: float | None = None

    def update(self, now: float, wall_seconds: float) -> None:
        """Compare the monotonic time ``now`` with the Unix time ``wall_seconds``."""
        self.now, self._measured = now, wall_seconds - now
        if self._accepted is None or abs(self._measured - self._accepted) <= _STEP_MAX:
            self._accepted, self._jumped_at = self._measured, None
            self.earliest = self.latest = wall_seconds
            return
        if self._jumped_at is None:
            self._jumped_at = now
        self.earliest, self.latest = sorted((wall_seconds, now + self._accepted))

    @property
    def lasting_jump(self) -> float:
        """The size of the jump in seconds if it has persisted long enough to be accepted, otherwise 0."""
        if self._jumped_at is None or self._accepted is None or self.now < self._jumped_at + _JUMP_TIMEOUT:
            return 0.0
        return self._measured - self._accepted

    def accept_jump(self) -> None:
        """Accept the current time of the wall clock."""
        self._accepted, self._jumped_at = self._measured, None
