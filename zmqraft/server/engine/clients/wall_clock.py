"""Wall-clock time with detection of clock jumps.

It is used only to reject new request ids with implausible timestamps. Safety does not depend on it; see
`zmqraft.storage.request_index`.
"""

from __future__ import annotations

from typing import Final

#: Maximum deviation from the monotonic clock that does not count as a jump, in seconds. NTP corrections are
#: smaller, and request ids need no more precision.
_STEP_MAX: Final = 10.0
#: Delay before a persistent jump is accepted, in seconds.
_JUMP_TIMEOUT: Final = 10.0


class WallClock:
    """Compares the wall clock with the monotonic clock. While they disagree, either may be correct."""

    def __init__(self) -> None:
        #: The monotonic time of the last `update`.
        self.now = 0.0
        #: The bounds of the plausible Unix time, in seconds.
        self.earliest = 0.0
        self.latest = 0.0
        # The accepted offset of the wall clock from the monotonic clock.
        self._accepted_offset: float | None = None
        # The most recently measured offset.
        self._measured_offset = 0.0
        self._jumped_at: float | None = None

    def update(self, now: float, wall_seconds: float) -> None:
        """Compare the monotonic time ``now`` with the Unix time ``wall_seconds``."""
        self.now = now
        self._measured_offset = wall_seconds - now
        if self._accepted_offset is None or abs(self._measured_offset - self._accepted_offset) <= _STEP_MAX:
            self._accepted_offset = self._measured_offset
            self._jumped_at = None
            self.earliest = wall_seconds
            self.latest = wall_seconds
            return
        if self._jumped_at is None:
            self._jumped_at = now
        self.earliest, self.latest = sorted((wall_seconds, now + self._accepted_offset))

    @property
    def offset(self) -> float | None:
        """The Unix time minus the monotonic time, or None while that is in doubt."""
        return self._accepted_offset if self._jumped_at is None else None

    @property
    def persistent_jump(self) -> float:
        """The size of the jump in seconds if it has persisted long enough to be accepted, otherwise 0."""
        if self._jumped_at is None or self._accepted_offset is None or self.now < self._jumped_at + _JUMP_TIMEOUT:
            return 0.0
        return self._measured_offset - self._accepted_offset

    def accept_jump(self) -> None:
        """Accept the current wall-clock time."""
        self._accepted_offset = self._measured_offset
        self._jumped_at = None
