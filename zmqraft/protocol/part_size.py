"""Chooses how much to request at a time, for a copy that has one request in flight.

With parts of a fixed size, a distant reader spends most of its time waiting. But large parts on a slow link delay the
writes and heartbeats that queue behind them. So parts grow only while they arrive quickly.
"""

from __future__ import annotations

from typing import Final

#: The most bytes that a reader may request at a time.
PART_SIZE_MAX: Final = 4 * 1024 * 1024
#: The round trips that a request should take. Its response occupies the link for all but one of them.
_ROUND_TRIPS: Final = 2.5
#: The limit of that time, in seconds, because the queue of a congested link looks like distance.
_SECONDS_MAX: Final = 0.3


def next_part_size(size: int, seconds: float, round_trip: float) -> int:
    """Return the bytes to request, after a request for ``size`` bytes has taken ``seconds``.

    Measure ``round_trip`` with a small response. Otherwise, the transfer would count as distance.
    """
    if seconds <= 0:  # The clock is too coarse for this link.
        return size
    target_seconds = min(_ROUND_TRIPS * min(round_trip, seconds), _SECONDS_MAX)
    return min(int(size * target_seconds / seconds), PART_SIZE_MAX)


def granted_part_size(requested: int, size_min: int) -> int:
    """Return the bytes to send to a reader, which may have requested any size."""
    return max(min(requested, PART_SIZE_MAX), size_min)
