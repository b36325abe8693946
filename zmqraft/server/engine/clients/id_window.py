"""Decides which new request ids a leader accepts, by their timestamps. See docs/protocol.md, "Updates".

The log's request index remembers recent ids, so that a retry is not applied twice. Old ids are *evicted* from it. After
that, a late retry looks like a new update, and only its timestamp gives it away.
"""

from __future__ import annotations

import math
from collections import deque

from zmqraft._logging import get_logger
from zmqraft.api import LogBase
from zmqraft.config.settings import Settings
from zmqraft.core.raft import Raft
from zmqraft.protocol import request_id_seconds
from zmqraft.server.engine.clients.wall_clock import WallClock
from zmqraft.storage.fs.token_file import iso_date

logger = get_logger(__name__)

#: Minimum seconds between warnings about rejected request ids.
_REJECTION_LOG_INTERVAL = 10.0
#: Minimum seconds between warnings about early eviction of request ids.
_EVICTION_LOG_INTERVAL = 600.0
#: The number of recent request id timestamps from the log that `bounds` takes into account.
_LOG_TIMES_MAX = 16


class IdWindow:
    """The range of timestamps that a new request id may have."""

    def __init__(self, raft: Raft, log: LogBase, settings: Settings, clock: WallClock) -> None:
        self._raft = raft
        self._log = log
        self._settings = settings
        self._clock = clock
        # Rate limiting: the earliest time for the next warning of each kind.
        self._log_rejection_at = -math.inf
        self._log_eviction_at = -math.inf
        # Recent timestamps of request ids in the leader's log, at most one per batch.
        self._log_times: deque[int] = deque(maxlen=_LOG_TIMES_MAX)
        # The upper bound for the log's timestamps in `bounds`, as an offset from the monotonic clock. It is valid only
        # in the term `_ceiling_term`.
        self._ceiling_offset = 0.0
        self._ceiling_term = -1

    def accepts(self, request_id: bytes) -> bool:
        """Return whether the timestamp of a new request id is acceptable. Rejections are logged, rate-limited."""
        after_seconds, before_seconds = self.bounds()
        if after_seconds < request_id_seconds(request_id) < before_seconds:
            return True
        if self._clock.now >= self._log_rejection_at:
            self._log_rejection_at = self._clock.now + _REJECTION_LOG_INTERVAL
            self._log_rejection(request_id)
        return False

    def bounds(self) -> tuple[float, float]:
        """Return the exclusive bounds for the timestamps of new request ids.

        For safety, a new id must be newer than all evicted ids, because an older id might be a duplicate.

        The other bounds only exclude implausible timestamps. The window covers both the local clock and the latest ids
        in the log, so that a wrong local clock rejects no valid update. Several ids from the log are used, because a
        single id may have been created with the same wrong clock.

        Within a term, the upper bound advances no faster than real time. Otherwise, each id from the future would
        extend the window for the next id.
        """
        # The commit loop copies this in `_limit_updates`.
        ttl = self._settings.request_id_ttl
        index = self._log.request_index
        if ttl is None:
            # If nothing has been evicted, even timestamp 0 is acceptable, so the exclusive bound is -1.
            return float(index.expired_until or -1), math.inf
        margin = self._settings.request_id_ttl_accept_margin
        earliest = self._clock.earliest
        latest = self._clock.latest
        if (newest := index.newest_seconds) is not None:
            earliest = min(earliest, newest, *self._log_times)
            latest = max(latest, newest, *self._log_times)
        now = self._clock.now
        if self._ceiling_term != self._raft.current_term:
            self._ceiling_offset = latest - now
            self._ceiling_term = self._raft.current_term
        self._ceiling_offset = max(self._ceiling_offset, self._clock.latest - now)
        latest = min(latest, now + self._ceiling_offset)
        return max(earliest - (ttl - margin), index.expired_until), latest + margin

    def on_proposal(self, now: float) -> None:
        """Record the newest timestamp in the log, before a batch is appended."""
        if (newest := self._log.request_index.newest_seconds) is not None:
            self._warn_early_eviction(now)
            if not self._log_times or self._log_times[-1] != newest:
                self._log_times.append(newest)

    def _log_rejection(self, request_id: bytes) -> None:
        """Log which clock is wrong, or that the id has expired. The reply format has no field for the reason."""
        seconds = request_id_seconds(request_id)
        index = self._log.request_index
        newest = index.newest_seconds
        if max(seconds, self._clock.latest) <= index.expired_until:
            reason = (
                f"Ids up to {iso_date(index.expired_until)} may have been evicted, and that time is in the future. "
                "Correct the clocks and restart the peers. As a last resort, see `zmqraft data recover --help`."
            )
        elif seconds <= index.expired_until:
            reason = (
                f"Ids up to {iso_date(index.expired_until)} may have been evicted, so the update might be applied "
                "twice. If this is no late retry, the client's clock is behind: correct it, or raise requestIdCacheMax."
            )
        elif newest is None:
            reason = "The client's clock or the local clock is wrong."
        elif seconds > newest:
            reason = f"The newest id in the log is from {iso_date(newest)}, so the client's clock is ahead."
        else:
            reason = (
                f"The newest id in the log is from {iso_date(newest)}, so this id is too old, or the client's "
                "clock is behind."
            )
        logger.warning(
            "%s: rejected an update: its request id %s was created at %s, but the local time is %s. %s",
            self._settings.id,
            request_id.hex(),
            iso_date(seconds),
            iso_date(self._clock.latest),
            reason,
        )

    def _warn_early_eviction(self, now: float) -> None:
        """Log a warning if request ids are evicted before their configured TTL."""
        ttl = self._settings.request_id_ttl
        index = self._log.request_index
        if ttl is None or index.count_max is None:
            return
        if len(index) <= index.count_max or now < self._log_eviction_at:
            return
        window = (index.newest_seconds or 0) - index.expired_until
        if window < ttl:
            self._log_eviction_at = now + _EVICTION_LOG_INTERVAL
            logger.warning(
                "%s: request ids are retained for %d s instead of %d s (requestIdTtl), because there are more than "
                "%d (requestIdCacheMax); later retries are rejected",
                self._settings.id,
                window,
                ttl,
                index.count_max,
            )
