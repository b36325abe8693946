"""Tells whether a read replica follows its cluster, and why not.

A replica that is cut off keeps serving local reads, and no member misses it. So the replica itself must report that, in
its status, its log and its readiness.
"""

from __future__ import annotations

import math
from typing import Any

from zmqraft._logging import get_logger
from zmqraft.config.settings import Settings
from zmqraft.core.raft import Raft
from zmqraft.errors import RESYNC_REMEDY
from zmqraft.protocol.peer_status import Rejection
from zmqraft.server.engine.peers.catch_up import DIVERGED, CatchUp
from zmqraft.server.engine.peers.identities import Identities

logger = get_logger(__name__)

#: Seconds by which a feed may be delayed before that counts as a problem.
_FEED_DELAY_MAX = 3.0
#: Seconds for which an outage must last before the first warning.
_WARNING_DELAY = 3.0
#: Seconds between the warnings of a read replica that cannot follow its cluster.
_WARNING_INTERVAL = 60.0
#: The most bytes of a peer's reason for a denial that are kept.
_DENIAL_SIZE_MAX = 200


class ReplicaHealth:
    """The diagnostics of a read replica. Times are in seconds."""

    def __init__(self, raft: Raft, settings: Settings, identities: Identities, catch_up: CatchUp) -> None:
        self._raft = raft
        self._keys = settings.keys
        self._identities = identities
        self._catch_up = catch_up
        # Why and when a peer has last denied a request.
        self._denial = ""
        self._denied_at = -math.inf
        # When this replica may next warn that it cannot follow its cluster. None until its first request.
        self._warning_at: float | None = None
        # Whether it has warned of its current problem.
        self._has_warned = False

    def receive_denial(self, peer_id: str, reason: bytes, now: float) -> None:
        """Record that a peer has denied a request, because this peer's key lacks the permission."""
        self._denial = f"{peer_id} denies its requests: {reason[:_DENIAL_SIZE_MAX].decode(errors='replace')}"
        if self._keys is not None:
            self._denial += f". Check that authorized_keys on every member has the key {self._keys.public}"
        self._denied_at = now

    def status(self, last_applied: int, now: float) -> dict[str, Any]:
        """Describe this read replica; see docs/status.md."""
        catch_up = self._catch_up
        problem = self._outage(now)
        delay = catch_up.feed_delay(now)
        is_delayed = problem is None and delay > _FEED_DELAY_MAX
        if is_delayed:
            # The leader's commit index is queued behind the entries, so the lag in entries is unknown.
            problem = f"it is at least {delay:.0f} s behind, because its link is too slow for the cluster's writes"
        lag = catch_up.target_index - last_applied if problem is None else None
        silence = None if catch_up.served_at == -math.inf else round(now - catch_up.served_at, 3)
        return {"lagEntries": lag, "lastContactSeconds": silence, "problem": problem, "isDelayed": is_delayed}

    def check(self, now: float) -> None:
        """Forget a leader that does not serve this replica, so that it is not ready, and log why."""
        raft = self._raft
        if raft.leader_id is not None:
            raft.become_follower(raft.current_term, now, f"{raft.id} is no longer a member")
        outage = self._outage(now)
        if outage is None or self._warning_at is None:
            self._warning_at = now + _WARNING_DELAY
        if outage is None:
            if self._has_warned:
                self._has_warned = False
                logger.warning("%s: this read replica now follows the cluster", raft.id)
            return
        raft.leader_hint = None
        if now >= self._warning_at:
            self._warning_at = now + _WARNING_INTERVAL
            self._has_warned = True
            logger.warning("%s: this read replica does not follow the cluster: %s", raft.id, outage)

    def _outage(self, now: float) -> str | None:
        """Return why this replica gets no entries, or None if it does."""
        catch_up = self._catch_up
        if catch_up.diverged_term > catch_up.matched_term:
            return DIVERGED
        if catch_up.is_served(now):
            return None
        rejections = self._identities.rejections(now)
        if foreign := sorted(id for id, (reason, _) in rejections.items() if reason is Rejection.WRONG_CLUSTER):
            return (
                f"its data belongs to another cluster than that of {', '.join(foreign)}, as after a restore or zmqraft "
                f"data recover. Check that the leader has the data that you want to keep. Then, {RESYNC_REMEDY}"
            )
        if mismatched := self._identities.mismatched_peers(now):
            return self._identities.explain_mismatch(mismatched)
        return self._denial if self._denied_at > catch_up.served_at else "no leader responds"
