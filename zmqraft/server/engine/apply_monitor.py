"""Detects state machines that fall behind, so that leadership goes to a member that can serve requests.

The measure is the *apply delay*: how long the oldest committed entry has waited for the state machine, or how long the
state machine has been busy with its current call, whichever is longer. The delay grows during a snapshot restore, a log
replay, a backlog and a hang alike. The *stall* is the part of the delay since the last applied entry, so it tells a
hang from a backlog.

A follower that is behind sends periodic notices to the leader. When the notices stop, the leader assumes that the
follower has caught up. Nothing is sent while all state machines keep up. The delay does not affect voting, because a
peer whose state machine is stuck may have the only log that can win an election.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from zmqraft import constants
from zmqraft._logging import get_logger
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols
from zmqraft.protocol.peer_status import STALL_DELAY

logger = get_logger(__name__)

#: A follower is *behind* at this delay, in seconds, and is no successor. The wide gap to `STALL_DELAY` keeps leadership
#: from bouncing between equally slow peers.
BEHIND_DELAY: Final = 1.0
#: Minimum interval between a follower's notices, in seconds.
_NOTICE_INTERVAL = 0.25
#: Lifetime of a notice, in seconds. It is longer than the interval between the follower's calls of `check`.
_NOTICE_TTL = 2.0
#: Seconds for which a new leader only collects its followers' notices.
_GRACE_PERIOD = 1.5
#: Maximum number of samples, which would otherwise accumulate for as long as a state machine hangs.
_SAMPLES_MAX = 1000


class _Sample(NamedTuple):
    """A record that the entries up to ``last_index`` were ready to be applied at the time ``taken_at``."""

    last_index: int
    taken_at: float


class ApplyMonitor:
    """One peer's view of the state machines in the cluster. Times are in seconds."""

    def __init__(self, raft: Raft, secret: bytes) -> None:
        self._raft = raft
        self._secret = secret
        #: This peer's apply delay at the latest `check`.
        self.delay = 0.0
        #: Its stall at that time.
        self.stall = 0.0
        # The last applied index and the progress within the next batch, and when a `check` has last found them changed.
        self._progress = (0, 0)
        self._progress_at = -math.inf
        # The samples that the state machine has not reached yet, oldest first.
        self._samples: deque[_Sample] = deque()
        self._has_warned = False
        # For each other peer that is behind: when its last notice expires.
        self._behind_until: dict[str, float] = {}
        # The (leader id, term) at the last `check`.
        self._leader: tuple[str | None, int] = (None, 0)
        self._notice_at = -math.inf
        self._grace_period_end = -math.inf

    def check(self, now: float, last_applied: int, batch_progress: int, busy_since: float | None) -> None:
        """Measure the delay. Call this at least once a second, and after each change of the leader.

        See `HostedMachine` for the last two arguments.
        """
        raft = self._raft
        leader = (raft.leader_id, raft.current_term)
        if leader != self._leader:
            self._leader = leader
            self._notice_at = now
            self._grace_period_end = now + _GRACE_PERIOD
        self._update_samples(now, last_applied)
        if (last_applied, batch_progress) != self._progress:
            self._progress = (last_applied, batch_progress)
            self._progress_at = now
        waited = now - self._samples[0].taken_at if self._samples else 0.0
        busy = 0.0 if busy_since is None else now - busy_since
        self.delay = max(waited, busy)
        self.stall = max(min(waited, now - self._progress_at), busy)
        self._log_changes(last_applied + batch_progress)

    def _update_samples(self, now: float, last_applied: int) -> None:
        samples = self._samples
        while samples and samples[0].last_index <= last_applied:
            samples.popleft()
        # The state machine is not to blame for entries that wait for the disk.
        ready_index = min(self._raft.commit_index, self._raft.synced_index)
        sampled_index = samples[-1].last_index if samples else last_applied
        if ready_index > sampled_index and len(samples) < _SAMPLES_MAX:
            samples.append(_Sample(ready_index, now))

    def _log_changes(self, last_applied: int) -> None:
        if self.stall >= STALL_DELAY and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s: the state machine has kept work waiting for %.0f s, and has applied %d of %d committed entries. "
                "Unless it is writing or restoring a snapshot or replaying the log, look for a slow or hung call",
                self._raft.id,
                self.delay,
                last_applied,
                self._raft.commit_index,
            )
        elif self.delay < BEHIND_DELAY and self._has_warned:
            self._has_warned = False
            logger.warning("%s: the state machine has caught up", self._raft.id)

    def is_overdue_leader(self, now: float) -> bool:
        """Return whether this is a leader with a delay of `STALL_DELAY`, whose `_GRACE_PERIOD` has ended."""
        return self._raft.is_leader and self.delay >= STALL_DELAY and now >= self._grace_period_end

    def next_notice(self, now: float) -> tuple[str, list[bytes]] | None:
        """Return the leader's id and a notice for it, if this follower is behind and a notice is due."""
        raft = self._raft
        if raft.leader_id is None or raft.is_leader:
            return None
        if self.delay < BEHIND_DELAY or now < self._notice_at:
            return None
        self._notice_at = now + _NOTICE_INTERVAL
        return raft.leader_id, Protocols.APPLY_NOTICE.encode_request(constants.APPLY_NOTICE, self._secret, raft.id)

    def receive_notice(self, frames: Sequence[bytes], now: float) -> None:
        """Record that another peer is behind. Raise RemoteProtocolError if the notice is malformed."""
        _, _, peer_id = Protocols.APPLY_NOTICE.decode_request(frames)
        if peer_id in self._raft.configuration:
            self._behind_until[peer_id] = now + _NOTICE_TTL

    def is_behind(self, peer_id: str, now: float) -> bool:
        """Return whether another peer has recently reported that its state machine is behind."""
        return now < self._behind_until.get(peer_id, -math.inf)
