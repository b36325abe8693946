"""The two clocks that a leader stamps on its entries.

The *cluster time* is `Replicated.now`. It advances with the leader's monotonic clock, and is corrected only as far as
the wall clocks of a majority agree. So one wrong clock can neither advance nor delay it. A single member cannot tell
a wrong clock from a long outage, so it follows a large leap only after a delay. Only an admin can set the time back.

The *uptime* advances only while there is a leader that can commit, and ignores wall clocks. It never runs faster than
real time, so a lease that expires by it lasts at least as long as its holder assumes.

Members report their wall clocks periodically, so these reports also tell the leader which members are running.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from zmqraft.errors import CommandError
from zmqraft.replicated.store.records import Store

#: Seconds between a member's reports of its wall clock.
REPORT_INTERVAL: Final = 5.0
#: The most seconds between two readings that count as uptime. During a longer stall, nobody could renew a lease.
UPTIME_STEP_MAX: Final = 0.5

#: The most seconds by which the uptime is ahead of the committed one, since nobody can renew a lease while the disk
#: hangs or is full. It must exceed the interval between entries while there are leases.
_UPTIME_LEAD_MAX: Final = 1.5
_REPORT_TTL: Final = 2.5 * REPORT_INTERVAL
#: An upgrade stops waiting for a member that is silent for this many seconds. It is below the default timeout of calls,
#: which wait meanwhile.
_SILENCE_MAX: Final = 1.5 * REPORT_INTERVAL
#: A new leader trusts its own clock at once if it is at most this many seconds after the last entry.
_TOLERANCE: Final = 1.0
#: A new leader that does not trust its own clock waits this many seconds for the reports of a majority.
_WAIT_MAX: Final = 2.0
#: The rate of the cluster time while the clocks of a majority are behind it.
_SLOW_RATE: Final = 0.9
#: The only member follows a clock that is ahead by more than this many seconds only after `LEAP_DELAY`. A leap fires
#: timers for good, whereas time synchronization soon corrects the clock of a machine that has just booted.
_LEAP_MIN: Final = 30 * 86400
LEAP_DELAY: Final = 300.0
#: While a leap is pending, one record with an empty key: the wall clock when it was first seen. So the delay continues
#: after a restart, or a program that only runs briefly would stay in the past.
LEAP: Final = "#leap"
#: The most seconds by which the clock of an admin may differ from those of the members, to set the time back.
_CONFIRMATION_TOLERANCE: Final = 60.0


class LeaderClock:
    """The clocks of one term. Times are in seconds, and ``now`` is monotonic.

    One thread may call `read` and `set_back`, and another one the other methods. If ``is_frozen``, the cluster time
    follows the wall clock exactly, because a test controls that. If ``is_local``, it follows a leap at once, because a
    developer's data often rests for months.
    """

    def __init__(self, store: Store, now: float, *, is_frozen: bool = False, is_local: bool = False) -> None:
        self._leap_min = math.inf if is_local else _LEAP_MIN
        self._is_frozen = is_frozen
        #: The uptime of the last committed entry. The owner must keep it current.
        self.committed_uptime_us = store.uptime_us
        #: The leap that the cluster time has not made yet, or 0.
        self.pending_leap_us = 0
        self._leap_at = 0.0
        self._leap_seen_us = int.from_bytes(store.space(LEAP).get(b"") or b"")
        self._time_us = store.time_us
        self._uptime_us = store.uptime_us
        self.started_at = now
        self._read_at = now
        self._is_set = False
        # By member id: when its report arrived, and its wall clock then. Replaced instead of modified.
        self._reports: dict[str, tuple[float, int]] = {}
        # The members that were asked to take over since their last report. Replaced instead of modified.
        self._asked: frozenset[str] = frozenset()

    def report(self, member_id: str, wall_us: int, now: float) -> None:
        """Record the wall clock of another member."""
        self._reports = self._reports | {member_id: (now, wall_us)}
        self._asked -= {member_id}

    def mark_asked(self, member_id: str) -> None:
        """Leave a member out of `candidates` until its next report."""
        self._asked |= {member_id}

    def reachable(self, members: Collection[str], now: float) -> dict[str, int]:
        """Return the other members that have reported recently, with their current wall clocks in microseconds."""
        clocks = {}
        for member_id, (reported_at, wall_us) in self._reports.items():
            if member_id in members and now < reported_at + _REPORT_TTL:
                clocks[member_id] = wall_us + int((now - reported_at) * 1e6)
        return clocks

    def candidates(self, members: Collection[str], now: float) -> Collection[str]:
        """Return the members that may be asked to take over now."""
        return self.reachable(members, now).keys() - self._asked

    def awaited(self, members: Collection[str], now: float) -> Collection[str]:
        """Return the members that may be reachable: all of them, until they have had time to report to this leader."""
        if now < self.started_at + REPORT_INTERVAL:
            return members
        return self.reachable(members, now)

    def alive(self, members: Collection[str], now: float) -> Collection[str]:
        """Return the `awaited` members that have not missed a report."""
        silent = {member_id for member_id, (at, _) in self._reports.items() if now >= at + _SILENCE_MAX}
        return {*self.awaited(members, now)} - silent

    def estimate(self, now: float) -> float | None:
        """Return the approximate cluster time in seconds, or None while it is unknown or frozen."""
        if not self._is_set or self._is_frozen:
            return None
        return self._time_us / 1e6 + now - self._read_at

    def resume(self, store: Store) -> None:
        """Undo a `set_back` that is not part of ``store``, because the log has refused it."""
        self._time_us = max(self._time_us, store.time_us)

    def set_back(self, members: Collection[str], now: float, wall_seconds: float, admin_seconds: float) -> int:
        """Set the cluster time back to the clocks of a majority, and return it in microseconds.

        Raises:
            CommandError: Too few clocks are known, the admin's clock disagrees with them, or the time is not ahead.
        """
        clocks = sorted([int(wall_seconds * 1e6), *self.reachable(members, now).values()])
        majority = len(members) // 2 + 1
        if len(clocks) < majority:
            raise CommandError("too few members have reported their clocks to the leader; try again in a few seconds")
        time_us = clocks[majority - 1]
        difference = admin_seconds - time_us / 1e6
        if not abs(difference) <= _CONFIRMATION_TOLERANCE:
            raise CommandError(
                f"the clock of this host differs from those of the members by {difference:+,.0f} s; correct it or them"
            )
        if self._time_us <= time_us + _TOLERANCE * 1e6:
            raise CommandError("the cluster time is not ahead of the members' clocks")
        self._time_us = time_us
        self._read_at = now
        return time_us

    def read(self, members: Collection[str], now: float, wall_seconds: float) -> tuple[int, int] | None:
        """Return the cluster time and the uptime in microseconds, or None while the time is unknown."""
        wall_us = int(wall_seconds * 1e6)
        majority = len(members) // 2 + 1
        clocks = sorted([wall_us, *self.reachable(members, now).values()])
        elapsed_us = max(int((now - self._read_at) * 1e6), 0)
        time_us = self._time_us + elapsed_us
        previous_leap_us = self.pending_leap_us
        self.pending_leap_us = 0
        seen_us = self._leap_seen_us
        self._leap_seen_us = 0
        if self._is_frozen:
            time_us = wall_us
        elif majority == 1 and self._time_us and wall_us - time_us > self._leap_min * 1e6:
            if not previous_leap_us:
                # Part of the delay may have passed before a restart.
                waited_us = max(wall_us - seen_us, 0) if seen_us else 0
                self._leap_at = now + LEAP_DELAY - waited_us / 1e6
            if now < self._leap_at:
                self.pending_leap_us = wall_us - time_us
            else:
                time_us = wall_us
        elif len(clocks) >= majority:
            # If a majority is behind, slow down instead of going backward. If a majority is ahead, jump forward.
            if time_us > clocks[majority - 1]:
                time_us = max(clocks[majority - 1], self._time_us + int(elapsed_us * _SLOW_RATE))
            time_us = max(time_us, clocks[-majority])
        elif not self._is_set:  # a new leader without enough reports
            if abs(wall_us - self._time_us) <= _TOLERANCE * 1e6:
                time_us = max(self._time_us, wall_us)
            elif now < self.started_at + _WAIT_MAX or not self._time_us:
                return None
        self._is_set = True
        self._read_at = now
        self._time_us = time_us
        uptime_us = self._uptime_us + min(elapsed_us, int(UPTIME_STEP_MAX * 1e6))
        self._uptime_us = min(uptime_us, self.committed_uptime_us + int(_UPTIME_LEAD_MAX * 1e6))
        return self._time_us, self._uptime_us
