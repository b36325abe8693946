"""A peer's metrics and status fields, which `zmqraft.protocol.status` declares.

Metrics are recorded once per iteration or batch, never per entry, so their overhead is negligible.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final

from zmqraft.api import LogBase
from zmqraft.config.settings import Settings
from zmqraft.config.validation import camel_case
from zmqraft.core.raft import Raft
from zmqraft.protocol.peer_status import is_planned
from zmqraft.protocol.status import ENTRIES, SECONDS
from zmqraft.server.engine.peers.remote_peer import RemotePeer

#: The settings that should be equal on all peers.
_SHARED_SETTINGS: Final = (
    "election_timeout_min",
    "election_timeout_max",
    "append_entries_heartbeat_interval",
    "max_log_entry_data_size",
    "request_id_ttl",
    "request_id_cache_max",
)
#: Smoothing factor of `Histogram.recent`.
_RECENT_WEIGHT: Final = 1 / 16
#: Length of the leader history.
_LEADERS_MAX: Final = 20
#: Maximum number of tracked senders with a wrong secret.
_WRONG_SECRETS_MAX: Final = 16
#: Interval between warnings about the same sender, in seconds.
_WARNING_INTERVAL: Final = 3600.0


class Histogram:
    """A histogram with inclusive upper ``bounds`` and an overflow bucket. One thread may write while others read."""

    __slots__ = ("_bounds", "counts", "recent", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0
        #: Exponential moving average.
        self.recent: float | None = None

    def add(self, value: float) -> None:
        self.counts[bisect_left(self._bounds, value)] += 1
        self.sum += value
        if self.recent is None:
            self.recent = value
        else:
            self.recent += (value - self.recent) * _RECENT_WEIGHT

    def to_value(self) -> dict[str, Any]:
        """Return the bucket counts and the sum, in the format of the status."""
        return {"counts": list(self.counts), "sum": self.sum}


class Counters:
    """Metrics recorded by the engine and its host. Times are in seconds."""

    def __init__(self, now: float) -> None:
        #: Latency of writing and syncing new entries.
        self.sync_seconds = Histogram(SECONDS)
        #: Latency from proposal to commit, per batch.
        self.commit_seconds = Histogram(SECONDS)
        #: Updates per proposed batch.
        self.batch_entries = Histogram(ENTRIES)
        #: The number of elections that this peer has started.
        self.elections = 0
        #: The number of new leaders that this peer has seen.
        self.leader_changes = 0
        #: The number of leader changes that were not planned. The first leader after the start does not count.
        self.failovers = 0
        #: Time of the last leader change.
        self.leader_since = now
        #: Recent leader changes, oldest first: (id or None, term, Unix time, reason).
        self.leaders: deque[tuple[str | None, int, float, str]] = deque(maxlen=_LEADERS_MAX)
        # (last index, proposal time) of each uncommitted batch.
        self._proposed: deque[tuple[int, float]] = deque()
        # The time of each sender's last wrong secret.
        self._wrong_secret_at: dict[str, float] = {}
        # The earliest time for the next warning about each sender.
        self._warn_at: dict[str, float] = {}

    def record_proposal(self, last_index: int, count: int, now: float) -> None:
        """Record a proposed batch of updates."""
        self.batch_entries.add(count)
        self._proposed.append((last_index, now))

    def record_commit(self, index: int, now: float) -> None:
        """Record the commit latency of the batches up to ``index``."""
        proposed = self._proposed
        while proposed:
            last_index, proposed_at = proposed[0]
            if last_index > index:
                break
            proposed.popleft()
            self.commit_seconds.add(now - proposed_at)

    def on_leadership_lost(self) -> None:
        """Discard the uncommitted batches, because another leader may overwrite them."""
        self._proposed.clear()

    def record_leader_change(
        self, leader_id: str | None, term: int, reason: str, now: float, wall_seconds: float
    ) -> None:
        """Record a new leader, or the loss of the leader if ``leader_id`` is None."""
        self.leader_since = now
        if leader_id is not None:
            if self.leader_changes > 0 and not is_planned(reason):
                self.failovers += 1
            self.leader_changes += 1
        self.leaders.append((leader_id, term, wall_seconds, reason))

    def record_wrong_secret(self, sender: str, now: float) -> bool:
        """Record a wrong secret, and return whether to warn. ``sender`` is a peer id, or "" for any client."""
        if sender not in self._warn_at and len(self._warn_at) >= _WRONG_SECRETS_MAX:
            return False
        self._wrong_secret_at[sender] = now
        if now < self._warn_at.get(sender, -math.inf):
            return False
        self._warn_at[sender] = now + _WARNING_INTERVAL
        return True

    def status(self, now: float) -> dict[str, Any]:
        """Return the status fields of these metrics."""
        return {
            "leaderSeconds": now - self.leader_since,
            "leaderChanges": self.leader_changes,
            "failovers": self.failovers,
            "leaders": [list(leader) for leader in self.leaders],
            "elections": self.elections,
            "wrongSecrets": {sender: now - seen_at for sender, seen_at in self._wrong_secret_at.items()},
            "recentSyncSeconds": self.sync_seconds.recent,
            "syncSeconds": self.sync_seconds.to_value(),
            "commitSeconds": self.commit_seconds.to_value(),
            "batchEntries": self.batch_entries.to_value(),
        }


def raft_status(raft: Raft, peers: Mapping[str, RemotePeer], now: float) -> dict[str, Any]:
    """Return the status fields of Raft. The first four have the names that zmq-raft's web monitor expects."""
    contact_at = raft.last_contact(now)
    return {
        "state": raft.role.value.capitalize(),
        "currentTerm": raft.current_term,
        "votedFor": raft.voted_for,
        "commitIndex": raft.commit_index,
        "id": raft.id,
        "peers": [list(peer) for peer in raft.configuration.urls.items()],
        "removed": sorted(raft.removed - raft.configuration.urls.keys()),
        "leaderId": raft.known_leader_id,
        "contactSeconds": None if contact_at == -math.inf else now - contact_at,
        "followers": {
            peer_id: {
                "matchIndex": progress.match,
                "contactSeconds": now - progress.last_contact,
                "roundTripSeconds": peers[peer_id].round_trip if peer_id in peers else None,
                "hasLostData": progress.has_lost_data,
            }
            for peer_id, progress in raft.progress.items()
        },
    }


def log_status(log: LogBase) -> dict[str, Any]:
    """Return the status fields of the log. The first three have the names that zmq-raft's web monitor expects."""
    return {
        "firstIndex": log.first_index,
        "lastIndex": log.last_index,
        "snapshot": {"logTerm": log.snapshot.term, "logIndex": log.snapshot.index, "dataSize": log.snapshot.size},
        "logSize": log.size_between(log.first_index, log.last_index),
        "requestIds": len(log.request_index),
    }


def shared_settings(settings: Settings) -> dict[str, Any]:
    """Return the settings that should be equal on all peers."""
    return {camel_case(name): settings.file_value(name) for name in _SHARED_SETTINGS}
