"""What a peer counts and tells about itself, for operators.

Everything is counted once per turn or batch, not once per entry, so that it costs next to nothing.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from zmqraft.core.raft import Role
from zmqraft.server.config.validation import camel_case

if TYPE_CHECKING:
    from zmqraft.server.engine.clients.requests import ClientRequests
    from zmqraft.server.engine.disk_space import DiskMonitor
    from zmqraft.server.engine.engine import Engine
    from zmqraft.server.engine.peers.outbound import OutboundRpcs

__all__ = ["ENTRIES", "SECONDS", "Counters", "Histogram", "describe"]

#: The upper ends of the ranges in histograms of times, and of numbers of entries.
SECONDS: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
ENTRIES: Final = (1, 4, 16, 64, 256, 1024, 4096, 16384)

#: Settings that should be the same on all peers.
_SHARED_SETTINGS: Final = (
    "election_timeout_min",
    "election_timeout_max",
    "append_entries_heartbeat_interval",
    "max_log_entry_data_size",
    "request_id_ttl",
    "request_id_cache_max",
)
#: Each new value counts this much in `Histogram.recent`.
_RECENT_WEIGHT: Final = 1 / 16
#: How many of the latest changes of the leader are remembered.
_LEADERS_MAX: Final = 20
#: The names of the roles in the web monitor of zmq-raft.
_STATES: Final = {role: role.value.capitalize() for role in Role}


class Histogram:
    """Counts how many values are in each range. One thread may add values while others read."""

    __slots__ = ("_ends", "counts", "recent", "sum")

    def __init__(self, ends: Sequence[float]) -> None:
        """``ends`` are the upper ends of the ranges, which belong to them. The last range has no end."""
        self._ends = ends
        self.counts = [0] * (len(ends) + 1)
        self.sum = 0.0
        #: The mean of the latest values.
        self.recent: float | None = None

    def add(self, value: float) -> None:
        self.counts[bisect_left(self._ends, value)] += 1
        self.sum += value
        self.recent = value if self.recent is None else self.recent + (value - self.recent) * _RECENT_WEIGHT

    def to_value(self) -> dict[str, Any]:
        """Return the counts and the sum, as in the status of a peer."""
        return {"counts": list(self.counts), "sum": self.sum}


class Counters:
    """What the engine and its host count. Times are in seconds."""

    def __init__(self, now: float) -> None:
        #: How long it took to write and sync new entries.
        self.sync_seconds = Histogram(SECONDS)
        #: How long a leader's batches took until they were committed.
        self.commit_seconds = Histogram(SECONDS)
        #: How many updates were in each of these batches.
        self.batch_entries = Histogram(ENTRIES)
        #: How often this peer has asked for votes, and how often it has heard of a new leader.
        self.elections = self.leader_changes = 0
        #: When the leader, or that there is none, became known.
        self.leader_since = now
        #: The latest changes of the leader, oldest first: (id or None, term, seconds since the epoch, reason).
        self.leaders: deque[tuple[str | None, int, float, str]] = deque(maxlen=_LEADERS_MAX)
        # The last index of each of the leader's batches that is not committed yet, and when it was proposed.
        self._proposed: deque[tuple[int, float]] = deque()

    def proposed(self, last_index: int, count: int, now: float) -> None:
        """Note that a leader has appended a batch of updates."""
        self.batch_entries.add(count)
        self._proposed.append((last_index, now))

    def committed(self, index: int, now: float) -> None:
        """Note that everything up to ``index`` is committed."""
        proposed = self._proposed
        while proposed and proposed[0][0] <= index:
            self.commit_seconds.add(now - proposed.popleft()[1])

    def leadership_lost(self) -> None:
        """Forget the batches that are not committed, because another leader may replace them."""
        self._proposed.clear()

    def leader_changed(self, leader_id: str | None, term: int, reason: str, now: float, wall_seconds: float) -> None:
        """Note that another leader is known, or none."""
        self.leader_since = now
        self.leader_changes += leader_id is not None
        self.leaders.append((leader_id, term, wall_seconds, reason))


def describe(
    engine: Engine, clients: ClientRequests, calls: OutboundRpcs, room: DiskMonitor, now: float
) -> dict[str, Any]:
    """Return the status of a peer, as docs/monitoring.md, "Status", describes it."""
    raft, log, counters = engine.raft, engine.log, engine.counters
    heard_at = raft.heard_at(now)
    return {
        # These are the names and values of zmq-raft's web monitor.
        "state": _STATES[raft.role],
        "currentTerm": raft.current_term,
        "votedFor": raft.voted_for,
        "lastApplied": engine.last_applied,
        "commitIndex": raft.commit_index,
        "firstIndex": log.first_index,
        "lastIndex": log.last_index,
        "snapshot": {"logTerm": log.snapshot.term, "logIndex": log.snapshot.index, "dataSize": log.snapshot.size},
        # These are ours.
        "id": raft.id,
        "peers": [list(peer) for peer in raft.configuration.urls.items()],
        "leaderId": raft.known_leader_id,
        "leaderSeconds": now - counters.leader_since,
        "contactSeconds": None if heard_at == -math.inf else now - heard_at,
        "followers": {
            peer_id: {
                "matchIndex": progress.match,
                "contactSeconds": now - progress.last_contact,
                "roundTripSeconds": calls.peers[peer_id].round_trip if peer_id in calls.peers else None,
                "hasLostData": progress.has_lost_data,
            }
            for peer_id, progress in raft.progress.items()
        },
        "leaderChanges": counters.leader_changes,
        "leaders": [list(leader) for leader in counters.leaders],
        "elections": counters.elections,
        "updatesPending": clients.waiting_count,
        "updatesRefused": dict(clients.refused),
        "reads": clients.read_count,
        "dropped": dict(engine.dropped),
        "logSize": log.size_between(log.first_index, log.last_index),
        "requestIds": len(log.request_index),
        "compactionWaitsFor": clients.compaction_waits_for,
        "unknownMembers": engine.zmq_raft_members(),
        "copies": clients.identities.copies,
        "clusterId": engine.cluster_id,
        "admission": None if raft.is_admitted else engine.admission.status(now),
        "removed": sorted(raft.removed - raft.configuration.urls.keys()),
        "rejections": {
            peer_id: {"reason": reason.value, "by": responder_id}
            for peer_id, (reason, responder_id) in clients.identities.rejections(now).items()
        },
        "settings": {camel_case(name): getattr(engine.settings, name) for name in _SHARED_SETTINGS},
        "diskShortage": room.shortage,
        "wrongSecrets": {sender: now - at for sender, at in engine.strangers.items()},
        "recentSyncSeconds": counters.sync_seconds.recent,
        "consumers": dict(raft.configuration.consumers),
        "syncSeconds": counters.sync_seconds.to_value(),
        "commitSeconds": counters.commit_seconds.to_value(),
        "batchEntries": counters.batch_entries.to_value(),
    }
