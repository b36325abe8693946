"""The leader's replication state for each follower: nextIndex and matchIndex in figure 2 of the Raft paper.

The states PROBE, REPLICATE and SNAPSHOT follow etcd's tracker package.

A *commit notice* is a message that carries only the commit index; see `CommitNotice`. *Read sequence numbers* tell
which linearizable reads a follower's reply confirms; see `Raft.begin_read`.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from typing import NamedTuple


class ProgressState(enum.Enum):
    """How the leader replicates to a follower.

    Attributes:
        PROBE: The match index is unknown, so entries are sent one at a time.
        REPLICATE: The match index is known, so each message carries as many entries as fit.
        SNAPSHOT: The follower receives only snapshot chunks.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class PendingAppend(NamedTuple):
    """An AppendEntries request in flight, with the entries after ``prev_index`` up to ``last_index``."""

    prev_index: int
    last_index: int
    commit_index: int
    #: The sequence number of the latest read that a reply confirms; see `Raft.begin_read`.
    read: int


class Progress:
    """The leader's view of one follower. Times are in seconds.

    Invariant: ``0 <= match < next``. If the match index is known and no request is in flight, ``next == match + 1``.
    """

    # The commit loop assigns these. After a rename, that must fail.
    __slots__ = (
        "awaited_index",
        "commit_sent",
        "has_lost_data",
        "heartbeat_at",
        "last_contact",
        "leaves_at",
        "match",
        "next",
        "notice_at",
        "pending",
        "read_acknowledged",
        "read_sent",
        "state",
        "url",
    )

    def __init__(self, url: str, next_index: int, now: float) -> None:
        self.url = url
        #: The highest index up to which the follower's log is known to match the leader's.
        self.match = 0
        #: The index of the next entry to send.
        self.next = next_index
        self.state = ProgressState.PROBE
        #: The requests in flight, oldest first. `next` is the index after the newest request.
        self.pending: deque[PendingAppend] = deque()
        #: The highest commit index sent to the follower in an acknowledged request or in a notice.
        self.commit_sent = 0
        #: When the next heartbeat is due.
        self.heartbeat_at = now
        #: When to send a commit notice, unless a request carries the commit index first. Infinity if none is planned.
        self.notice_at = math.inf
        #: The highest index that the follower's application is waiting for. Commit notices up to it are not delayed.
        self.awaited_index = 0
        #: The time of the follower's last response. It starts at ``now``, to give a new leader or member time for a
        #: first response.
        self.last_contact = now
        #: Whether the follower has rejected entries that it had previously acknowledged.
        self.has_lost_data = False
        #: The read sequence number of the last sent request; see `Raft.begin_read`.
        self.read_sent = 0
        #: The read sequence number of the last acknowledged request.
        self.read_acknowledged = 0
        #: The time at which replication to a removed peer stops; infinity for a member.
        self.leaves_at = math.inf

    def record_sent(self, prev_index: int, last_index: int, commit_index: int, read: int) -> None:
        """Record a request with the entries up to ``last_index``, sent after read number ``read`` arrived."""
        # The commit loop copies this in `_on_sent`.
        self.pending.append(PendingAppend(prev_index, last_index, commit_index, read))
        self.next = last_index + 1
        self.notice_at = math.inf
        self.read_sent = read

    def _pop_pending(self, count: int) -> PendingAppend:
        """Remove the ``count`` oldest requests in flight, and return the newest of them."""
        for _ in range(count - 1):
            self.pending.popleft()
        return self.pending.popleft()

    def maybe_update(self, count: int) -> bool:
        """Handle the success of the ``count`` oldest requests in flight. Return whether the match index advanced."""
        # The commit loop copies this in `_on_success`.
        _, last_index, commit_index, read = self._pop_pending(count)
        self.read_acknowledged = read
        self.commit_sent = max(self.commit_sent, min(commit_index, last_index))
        self.state = ProgressState.REPLICATE
        self.has_lost_data = False
        has_advanced = last_index > self.match
        self.match = max(self.match, last_index)
        self.next = max(self.next, self.match + 1)
        return has_advanced

    def maybe_notify_commit(self, commit_index: int, now: float, delay: float) -> int | None:
        """If a commit notice is due, record it as sent and return its commit index. Otherwise return None.

        A notice is delayed by ``delay`` seconds, in case a request carries the commit index first. Its commit index is
        capped at the match index. If the notice is lost, the next request carries the commit index anyway.
        """
        # The commit loop copies this in `_maybe_send_notice`.
        if self.state is not ProgressState.REPLICATE or min(commit_index, self.match) <= self.commit_sent:
            return None
        if self.notice_at == math.inf:
            self.notice_at = now + delay
        is_awaited = self.awaited_index > self.commit_sent
        if now < self.notice_at and not is_awaited:
            return None
        self.notice_at = math.inf
        self.commit_sent = min(commit_index, self.match)
        return self.commit_sent

    def record_snapshot(self, index: int) -> bool:
        """Record that the follower has installed the snapshot at ``index``. Return whether the match index advanced."""
        has_advanced = index > self.match
        self.match = max(self.match, index)
        self.next = self.match + 1
        self.state = ProgressState.REPLICATE
        self.has_lost_data = False
        return has_advanced

    def abandon_pending(self) -> None:
        """Abandon the requests in flight, which may or may not have arrived, and probe from the oldest request."""
        prev_index = self.pending[0].prev_index if self.pending else 0
        self.next = max(self.match, prev_index) + 1
        self.pending.clear()
        self.state = ProgressState.PROBE
        self.read_sent = self.read_acknowledged

    def maybe_decrease(self, conflict_index: int | None, count: int) -> bool:
        """Handle the rejection of the ``count`` oldest requests in flight: decrease `next`, at most to ``match + 1``.

        Later requests are abandoned, because they will be rejected too. Returns False if the follower has rejected
        entries that it had acknowledged.

        A ``conflict_index`` at or below the match index does not imply data loss. It marks the start of the conflicting
        term, whose first entries may be equal in both logs.
        """
        prev_index, _, _, read = self._pop_pending(count)
        self.abandon_pending()
        hint = prev_index if conflict_index is None else min(conflict_index, prev_index)
        self.next = max(hint, self.match + 1)
        if prev_index <= self.match:
            return False
        # Even a rejection proves that the follower accepts this leader, so it confirms reads.
        self.read_sent = read
        self.read_acknowledged = read
        return True
