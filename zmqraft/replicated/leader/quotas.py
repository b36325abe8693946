"""Logs when a quota of the replicated objects fills up, refuses calls, and has room again."""

from __future__ import annotations

import enum
import logging
import math
from typing import Final

from zmqraft._logging import get_logger

logger = get_logger(__name__)

#: The used fraction of a quota above which operators are warned.
USAGE_HIGH: Final = 0.8
#: A quota logs up to this many messages at once, and then one per `_LOG_INTERVAL` seconds.
_LOG_BURST: Final = 5
_LOG_INTERVAL: Final = 60.0


class _Level(enum.IntEnum):
    LOW = enum.auto()
    HIGH = enum.auto()
    EVICTING = enum.auto()
    REFUSING = enum.auto()


class QuotaLog:
    """Logs the changes of one quota's level. A change that exceeds the rate limit is logged later, if it has lasted.

    Args:
        peer_id: The id of the leader.
        setting: The name of the quota in `ObjectLimits`.
        consequence: What happens when the quota is full.
    """

    def __init__(self, peer_id: str, setting: str, consequence: str) -> None:
        self._prefix = f"{peer_id}: the quota ObjectLimits.{setting}"
        self._consequence = consequence
        self._level = _Level.LOW
        self._logged_level = _Level.LOW
        self._detail = ""
        # The usage below which the last refusal would not have happened.
        self._refused_from = 0.0
        # The rate limit is a leaky bucket, which is empty at this monotonic time.
        self._drained_at = -math.inf

    def on_refusal(self, error: Exception, usage_max: float) -> None:
        """Record that a call was refused, because the used fraction of the quota has reached ``usage_max``."""
        self._level = _Level.REFUSING
        self._detail = str(error)
        self._refused_from = usage_max

    def on_eviction(self, detail: str) -> None:
        """Record that old items were deleted to make room for a new one."""
        self._level = _Level.EVICTING
        self._detail = detail

    def update(self, usage: float, now: float) -> None:
        """Log the level if it has changed. ``usage`` is the used fraction of the quota."""
        if usage <= USAGE_HIGH:
            self._level = _Level.LOW
        elif self._level is _Level.LOW or (self._level is _Level.REFUSING and usage < self._refused_from):
            self._level = _Level.HIGH
        if self._level is self._logged_level or self._drained_at - now > (_LOG_BURST - 1) * _LOG_INTERVAL:
            return
        self._drained_at = max(self._drained_at, now) + _LOG_INTERVAL
        logger.log(*self._describe(usage))
        self._logged_level = self._level

    def _describe(self, usage: float) -> tuple[int, str]:
        if self._level is _Level.REFUSING:
            return logging.ERROR, f"{self._prefix} is refusing calls: {self._detail}"
        if self._level is _Level.EVICTING:
            return logging.WARNING, f"{self._prefix} is full, but has room for new calls: {self._detail}"
        if self._level > self._logged_level:
            return logging.WARNING, f"{self._prefix} is {usage:.0%} full. At 100%, {self._consequence}"
        return logging.WARNING, f"{self._prefix} has room again, and is {usage:.0%} full"
