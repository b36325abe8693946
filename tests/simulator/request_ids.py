"""Checks that any peer could deduplicate updates if it became the leader, however it has got its log."""

from __future__ import annotations

from collections import Counter

from simulator.cluster import SimulatedCluster
from simulator.environment import Violation
from zmqraft.protocol.request_id import request_id_seconds

#: A run is too short for an id to expire, unless a clock jumps or the entry with the id becomes unreadable.
_EXPIRING_FAULTS = ("clock jump", "bit flip", "disk damage")


def check_request_ids(cluster: SimulatedCluster, delivered: Counter[str]) -> None:
    """Check that no peer would refuse a young id, or accept a committed id again. ``delivered`` counts the faults."""
    may_expire = any(delivered[kind] for kind in _EXPIRING_FAULTS)
    for peer in cluster.alive:
        expired_until = peer.log.requests_expired_until
        # 1 only marks a downloaded snapshot.
        if expired_until > 1 and not may_expire:
            raise Violation("young id", f"{peer.id} would refuse request ids up to {expired_until}")
        last_index = min(peer.running.raft.commit_index, peer.log.last_index)
        for request_id, index in cluster.invariants.indexes.items():
            is_needed = index <= last_index and request_id_seconds(request_id) > expired_until
            if is_needed and peer.log.find_request(request_id) != index:
                raise Violation("forgotten id", f"{peer.id} does not know the request id of entry {index}")
