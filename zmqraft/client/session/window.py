"""Keeps a client from queueing more updates at the leader than its state machine applies in about half a second.

The leader commits updates much faster than a slow state machine applies them, and every other call waits behind that
backlog. So the updates wait in their own client instead. See docs/decisions.md, "The window of updates".

The leader confirms an update after applying it. If ``n`` updates were in flight when it was sent, and it has waited
for ``t`` seconds, the state machine applies ``n / t`` of the client's updates per second (Little's law).
"""

from __future__ import annotations

import math
from typing import Final

from zmqraft.client.session.requests import LogInfo, Request

#: Seconds for which the updates of a single client may keep the state machine busy.
_BACKLOG_S: Final = 0.5
#: The first and smallest size of the window, in updates.
SIZE_MIN = 16
#: The window grows to at most this multiple of the updates that were in flight, because later ones may cost more.
_GROWTH_MAX: Final = 8
#: A full window has at least this many batches, so that the state machine need not wait for a round trip.
_BATCH_COUNT_MIN: Final = 4
#: Seconds over which the confirmations of one applied batch may arrive. An update that is sent meanwhile seems to wait
#: for the rest of that batch, so its own latency would overstate the speed of the state machine.
_BURST_S: Final = 0.05
#: Seconds that an update must have waited before the leader is asked for its backlog, and between such requests.
CHECK_INTERVAL_S: Final = 0.1


class UpdateWindow:
    """The limit on a session's updates in flight. It is also the sink of the requests for the leader's `LogInfo`."""

    def __init__(self) -> None:
        #: The number of updates in flight.
        self.count = 0
        #: No batch is sent while `count` is at least this.
        self.size: float = SIZE_MIN
        #: Whether the window limits nothing, because the client is about to end.
        self.is_lifted = False
        #: Whether a request for the leader's `LogInfo` is pending.
        self.is_checking = False
        # The fraction of the leader's pending entries that wait for the state machine, and not for a disk or a quorum.
        self._applying_share = 1.0
        # The fraction of the leader's pending entries that are this client's.
        self._own_share = 1.0
        # The least time that a batch takes, however small it is. The updates of other clients do not count.
        self._round_trip_s = math.inf
        # The longest recent latency, which limits the growth, and when it was measured; see `_BURST_S`.
        self._slowest_s = 0.0
        self._slowest_at = -math.inf

    @property
    def batch_count_max(self) -> float:
        """How many updates the next batch may have."""
        return math.inf if self.is_lifted else max(self.size // _BATCH_COUNT_MIN, 1)

    def on_confirm(self, request: Request, now: float) -> None:
        """Resize the window by how long the leader has taken to confirm a request."""
        latency_s = now - request.sent_at
        if latency_s >= self._slowest_s or request.sent_at > self._slowest_at + _BURST_S:
            self._slowest_s = latency_s
            self._slowest_at = now
        # The leader may have applied an earlier attempt, so a fast reply to a retry proves nothing.
        if not request.is_resent:
            self._round_trip_s = min(self._round_trip_s, latency_s * self._own_share)
        if latency_s > _BACKLOG_S and (factor := self._factor(latency_s)) < 1:
            self.size = max(request.in_flight_count * factor, SIZE_MIN)
        elif not request.is_resent and request.in_flight_count * _GROWTH_MAX > self.size:
            self.size = max(request.in_flight_count * self._factor(self._slowest_s), self.size)

    def _factor(self, latency_s: float) -> float:
        """Return the multiple of the updates in flight with which this latency would become the desired one."""
        round_trip_s = self._round_trip_s if self._round_trip_s < math.inf else 0.0
        # With the root, a client with a small share grows at the cost of the others, until all shares are equal.
        backlog_s = latency_s * self._applying_share * math.sqrt(self._own_share) - round_trip_s
        allowed_s = _BACKLOG_S + round_trip_s
        return allowed_s / max(backlog_s, allowed_s / _GROWTH_MAX)

    def set_result(self, info: LogInfo, /) -> None:
        """Learn from the leader's indexes what the updates in flight wait for."""
        self.is_checking = False
        pending_count = max(info.last_index - info.last_applied, 1)
        applying_share = max(info.commit_index - info.last_applied, 0) / pending_count
        # A single sample may catch the moment between two batches.
        self._applying_share = (self._applying_share + applying_share) / 2
        if self.count:
            self._own_share = min(self.count / pending_count, 1.0)

    def set_exception(self, _exception: BaseException, /) -> None:
        self.is_checking = False
