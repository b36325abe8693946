"""Wall-clock time with detection of clock jumps.

This time is used only to reject new request ids with implausible timestamps. Safety does not depend on it; see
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
    """Detects jumps of the wall clock by comparing it with the monotonic clock.

    After a jump, either the old or the new time may be correct. So `earliest` and `latest` span both, until the wall
    clock jumps back or `accept_jump` is called.
    """

    def __init__(self) -> None:
        #: The monotonic time of the last `update`.
        self.now = 0.0
        #: The lower and upper bound of the current Unix time, in seconds. They are equal unless the clock has jumped.
        self.earliest = 0.0
        self.latest = 0.0
        # The accepted offset of the wall clock from the monotonic clock.
        self._accepted_offset: float | None = None
        # The most recently measured offset.
        self._measured_offset = 0.0
        # The monotonic time of a jump that is not accepted yet, or None.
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
        expected_seconds = now + self._accepted_offset
        self.earliest = min(wall_seconds, expected_seconds)
        self.latest = max(wall_seconds, expected_seconds)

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
