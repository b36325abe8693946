"""The time since the epoch, protected against jumps of the machine's clock.

It is used only to refuse new request ids whose time is far off. Safety does not depend on it; see
`zmqraft.storage.request_index`.
"""

from __future__ import annotations

from typing import Final

#: The wall clock may deviate by this many seconds from what the monotonic clock predicts. Time servers correct it by
#: less, and request ids do not need more precision.
_STEP_MAX: Final = 10.0
#: A jump that lasts for this many seconds is accepted.
_PATIENCE: Final = 10.0


class WallClock:
    """Compares the wall clock with the monotonic clock. While they contradict each other, either may be right."""

    def __init__(self) -> None:
        #: The monotonic time of the last `update`.
        self.now = 0.0
        #: The two times that may be right, in seconds since the epoch.
        self.earliest = self.latest = 0.0
        # How far the wall clock is ahead of the monotonic one: the accepted value, and the last measurement.
        self._believed: float | None = None
        self._measured = 0.0
        self._jumped_at: float | None = None

    def update(self, now: float, wall_seconds: float) -> None:
        """Compare the clocks: ``now`` is monotonic, ``wall_seconds`` counts from the epoch."""
        self.now, self._measured = now, wall_seconds - now
        if self._believed is None or abs(self._measured - self._believed) <= _STEP_MAX:
            self._believed, self._jumped_at = self._measured, None
            self.earliest = self.latest = wall_seconds
            return
        if self._jumped_at is None:
            self._jumped_at = now
        self.earliest, self.latest = sorted((wall_seconds, now + self._believed))

    @property
    def lasting_jump(self) -> float:
        """How far the wall clock has jumped, in seconds, if the jump has lasted long enough to be accepted; else 0."""
        if self._jumped_at is None or self._believed is None or self.now < self._jumped_at + _PATIENCE:
            return 0.0
        return self._measured - self._believed

    def accept_jump(self) -> None:
        """Accept the current time of the wall clock."""
        self._believed, self._jumped_at = self._measured, None
