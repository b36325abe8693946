"""Reports the limits at which a peer drops pending requests.

The sender of a dropped request gets no error, and retransmits it. Without a report, an overload would show only as
late changes and timeouts. See docs/protocol.md for the limits.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

from zmqraft._logging import get_logger
from zmqraft.protocol.peer_status import Backlog, PendingLimit

logger = get_logger(__name__)

#: Minimum seconds between warnings about one kind of request.
_WARNING_INTERVAL: Final = 60.0


class _Drop(NamedTuple):
    limit: PendingLimit
    dropped_at: float


class OverloadMonitor:
    """Logs the drops at each limit, and keeps the latest one for the status. Times are monotonic, in seconds."""

    def __init__(self, peer_id: str) -> None:
        self._peer_id = peer_id
        self._latest: dict[Backlog, _Drop] = {}
        self._warn_at: dict[Backlog, float] = {}

    def record(self, backlog: Backlog, limit: PendingLimit, now: float) -> None:
        """Record that a request was dropped."""
        self._latest[backlog] = _Drop(limit, now)
        if now >= self._warn_at.get(backlog, -math.inf):
            self._warn_at[backlog] = now + _WARNING_INTERVAL
            logger.warning(
                "%s: dropping requests, because %s. %s", self._peer_id, _explain(backlog, limit), backlog.remedy
            )

    def status(self, now: float) -> dict[str, Any]:
        """Return the status field, which is absent until a request is dropped."""
        overloads = {
            backlog.name.lower(): {
                "seconds": now - drop.dropped_at,
                "problem": _explain(backlog, drop.limit),
                "remedy": backlog.remedy,
            }
            for backlog, drop in self._latest.items()
        }
        return {"overloads": overloads} if overloads else {}


def _explain(backlog: Backlog, limit: PendingLimit) -> str:
    text = f"too many {backlog.requests} are pending: the limit is {limit.count_max:,}, or {limit.size_max >> 20} MiB"
    if backlog is Backlog.COMMANDS:
        return text
    if backlog is Backlog.SCHEDULED_READS:
        return f"{text}, per encryption key"
    return f"{text}, per encryption key, and twice that in total"
