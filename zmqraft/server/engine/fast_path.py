"""The fast path: loop iterations that skip every step except replication (docs/design.md, "Write path").

In a stable cluster, only updates, entries and acknowledgments arrive, so most steps of a full iteration have nothing to
do. Each full iteration therefore enables the fast path for a limited time, and any unusual event suspends it until the
next full iteration. An idle peer goes further: it sends and acknowledges heartbeats without running an iteration.

`FastPath` decides when these shortcuts are allowed. The functions are compiled shortcuts for the common messages, with
pure-Python fallbacks in ``_fast_path.py``. None of this changes behavior: the simulator produces identical traces with
``--no-fast-path``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS
from zmqraft.core.raft import Raft, Role
from zmqraft.server.config.settings import Limits, Settings
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.peers.outbound import OutboundRpcs
from zmqraft.server.engine.peers.polling import Poller

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.server.engine._fast_path import deadline_of, has_to_send, take_append, take_reply
else:
    from zmqraft._speedups.fast_path import deadline_of, has_to_send, take_append, take_reply

# Only the names that exist in both builds: tests compare the builds by this list.
__all__ = ["deadline_of", "has_to_send", "take_append", "take_reply"]

#: Maximum time between two iterations of an idle peer, in seconds.
_IDLE_INTERVAL = 0.5
#: Duration of the fast path without new updates, as a multiple of `Limits.fast_path_s`.
_IDLE_FACTOR = 5


class FastPath:
    """Tracks whether iterations may skip steps, and whether heartbeats may skip iterations. Times are in seconds."""

    def __init__(
        self,
        raft: Raft,
        settings: Settings,
        limits: Limits,
        clients: ClientRequests,
        outbound: OutboundRpcs,
        poller: Poller,
    ) -> None:
        self._raft = raft
        self._has_keys = settings.keys is not None
        self._limits = limits
        self._clients = clients
        self._outbound = outbound
        self._poller = poller
        #: The deadline for the next full iteration; -inf while suspended.
        self.until = -math.inf
        #: The deadline for the next timer check, which also applies on the fast path.
        self.tick_at = -math.inf
        #: Whether the current iteration is on the fast path.
        self.is_active = False
        #: Whether updates wait in the intake because every link is busy. Any response may then unblock them.
        self.is_batching = False
        self._iteration_at = -math.inf

    def suspend(self) -> None:
        """Force a full iteration."""
        self.until = -math.inf

    def renew(self, now: float) -> None:
        """At the end of a full iteration, enable the fast path until the next timer, if the cluster is stable."""
        raft, clients = self._raft, self._clients
        if (
            clients.rejection_reason is not None
            or clients.config_updates.deadline < math.inf
            or raft.role is Role.LEARNER
            or (raft.role is Role.CANDIDATE and self._has_keys)
            or not raft.is_configuration_known
            or (raft.leader_id is not None and raft.leader_id not in raft.configuration)
            or (raft.is_leader and (raft.is_reconfiguring or raft.is_removed or raft.departing_peers))
            or (self._poller.reports and not raft.has_committed_in_term)  # A promotion may follow the first commit.
        ):
            self.suspend()
        else:
            self.until = min(
                now + _IDLE_FACTOR * self._limits.fast_path_s,
                clients.next_deadline(),
                self._outbound.next_query_at(),
                self._poller.deadline,
            )

    def begin_iteration(self, now: float) -> bool:
        """Return whether the iteration that begins now is on the fast path."""
        self._iteration_at = now
        self.is_active = now < self.until and not self._outbound.has_retried
        return self.is_active

    # --- idle heartbeats --------------------------------------------------------------------------------------------

    def is_idle(self, now: float) -> bool:
        """Return whether heartbeats may bypass the loop: an iteration ran recently, and the fast path is enabled."""
        is_recent = now < self._iteration_at + _IDLE_INTERVAL
        return is_recent and self.until > -math.inf and not self._outbound.has_retried

    def _is_idle_leader(self, now: float) -> bool:
        return self._raft.is_leader and self.is_idle(now) and not self.is_batching and not self._clients.has_reads

    def only_heartbeats_due(self, now: float) -> bool:
        """Return whether this peer is an idle leader whose only due work is to send heartbeats."""
        return (
            self._is_idle_leader(now)
            and now < min(self._clients.next_deadline(), self._poller.deadline)
            and self._outbound.all_zmqraft
        )

    def idle_until(self, now: float) -> float:
        """Return the deadline for reading responses from peers, or -inf if the host must read them immediately.

        An idle leader receives only heartbeat responses. It reads them when the next heartbeats are due, which saves a
        wake-up per response.
        """
        if self._is_idle_leader(now) and self._outbound.awaits_heartbeats_only(now):
            return self._raft.heartbeat_deadline(now)
        return -math.inf
