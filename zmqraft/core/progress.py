"""What a leader knows about each follower's log, and what to send next: nextIndex and matchIndex of figure 2.

The states PROBE, REPLICATE and SNAPSHOT are those of etcd.
"""

from __future__ import annotations

import enum
import math
from collections import deque

__all__ = ["Progress", "ProgressState"]


class ProgressState(enum.Enum):
    """How the leader sends to a follower.

    PROBE: the match index is not known yet, so entries are sent one at a time. REPLICATE: it is known, so each message
    carries as many entries as fit. SNAPSHOT: the follower gets chunks of a snapshot, and nothing else.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The leader's view of one follower. Times are in seconds.

    ``0 <= match < next`` always holds. If the match index is known and no request is in flight, `next` is one above it.
    """

    def __init__(self, url: str, next_index: int, now: float) -> None:
        self.url = url
        self.match = 0
        self.next = next_index
        self.state = ProgressState.PROBE
        #: The (previous index, last index, commit index, newest read) of each request in flight, oldest first. `next`
        #: comes after the last of them.
        self.pending: deque[tuple[int, int, int, int]] = deque()
        #: The commit index that the follower was told: in a request that it has acknowledged, or in a notice, which has
        #: no reply.
        self.commit_told = 0
        self.heartbeat_at = now
        #: When to send the commit index in a notice, unless a request carries it before.
        self.notice_at = math.inf
        #: The program of the follower waits for the entries up to this index, so it is told of their commit at once.
        self.awaited_index = 0
        #: When the follower last answered. Starts at the present time, because a new leader or member needs time to get
        #: its first answer.
        self.last_contact = now
        #: Whether the follower has refused entries that it had acknowledged before.
        self.has_lost_data = False
        #: The newest reads that had arrived when a request was sent, and when one was sent that is answered by now; see
        #: `Raft.begin_read`.
        self.read_sent = self.read_acknowledged = 0
        #: When to stop sending to a peer that was removed from the cluster; infinity for a member.
        self.leaves_at = math.inf

    def sent(self, prev_index: int, last_index: int, commit_index: int, read: int) -> None:
        """Note that a request with entries up to ``last_index`` was sent after the read with this number arrived."""
        self.pending.append((prev_index, last_index, commit_index, read))
        self.next = last_index + 1
        self.notice_at = math.inf
        self.read_sent = read

    def _answered(self, count: int) -> tuple[int, int, int, int]:
        for _ in range(count - 1):
            self.pending.popleft()
        return self.pending.popleft()

    def maybe_update(self, count: int) -> bool:
        """Handle the success of the ``count`` oldest requests in flight. Return whether the match index has moved."""
        _, last_index, commit_index, self.read_acknowledged = self._answered(count)
        self.commit_told = max(self.commit_told, min(commit_index, last_index))
        self.state = ProgressState.REPLICATE
        self.has_lost_data = False
        moved = last_index > self.match
        self.match = max(self.match, last_index)
        self.next = max(self.next, self.match + 1)
        return moved

    def maybe_notify_commit(self, commit_index: int, now: float, delay: float) -> int | None:
        """Return the commit index to send in a notice now, or None. The follower then counts as told.

        A new commit index waits for ``delay`` seconds, because a request may carry it before that. It is never above
        the match index. If the notice gets lost, the next request makes up for it.
        """
        if not self.plan_notice(commit_index, now, delay):
            return None
        self.notice_at = math.inf
        self.commit_told = min(commit_index, self.match)
        return self.commit_told

    def plan_notice(self, commit_index: int, now: float, delay: float) -> bool:
        """Set `notice_at` if the follower does not know the commit index yet. Return whether the notice is due."""
        if self.state is not ProgressState.REPLICATE or min(commit_index, self.match) <= self.commit_told:
            return False
        if self.awaited_index > self.commit_told:
            self.notice_at = now
        elif self.notice_at == math.inf:
            self.notice_at = now + delay
        return now >= self.notice_at

    def installed(self, index: int) -> bool:
        """Note that the follower has the whole snapshot at ``index``. Return whether the match index has moved."""
        moved = index > self.match
        self.match = max(self.match, index)
        self.next = self.match + 1
        self.state = ProgressState.REPLICATE
        self.has_lost_data = False
        return moved

    def lost(self) -> None:
        """Forget the requests in flight, and start again where the first one began.

        The follower may have received them or not.
        """
        self.next = max(self.match, self.pending[0][0] if self.pending else 0) + 1
        self.pending.clear()
        self.state = ProgressState.PROBE
        self.read_sent = self.read_acknowledged

    def maybe_decrease(self, conflict_index: int | None, count: int) -> bool:
        """Handle a refusal: move `next` back, at most to the entry after the match index.

        The refusal answers the ``count`` oldest requests in flight. The requests after them are forgotten, since they
        will be refused, too. Returns False if the follower has refused entries that it had acknowledged.

        A ``conflict_index`` at or below the match index does not mean that. It says where the conflicting term begins,
        and the first entries of that term may be equal in both logs.
        """
        prev_index, _, _, read = self._answered(count)
        self.lost()
        wanted = prev_index if conflict_index is None else min(conflict_index, prev_index)
        self.next = max(wanted, self.match + 1)
        if prev_index <= self.match:
            return False
        self.read_sent = self.read_acknowledged = read
        return True

    def __repr__(self) -> str:
        return f"<Progress {self.state.value} match {self.match} next {self.next} pending {self.pending}>"
