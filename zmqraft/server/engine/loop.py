"""The host loop: the steps of each iteration, in order.

A real peer and the simulator run the same loop. They differ only in their `Host`: sockets, clocks and threads.
"""

from __future__ import annotations

import logging
import math
from typing import Protocol

from zmqraft.api import SnapshotBase
from zmqraft.protocol import EntryBatch
from zmqraft.server.engine.clients.commit_loop import ReplyQueue
from zmqraft.server.engine.engine import Changes, Engine
from zmqraft.server.engine.log_writer import BackgroundSync
from zmqraft.server.engine.peers.outbound import LinkAction

logger = logging.getLogger(__name__)

#: Approximate maximum size of a batch passed to the state machine, in bytes.
APPLY_SIZE_MAX = 1024 * 1024
#: Minimum delay of an iteration, in seconds, that counts as a stall of the application, the disk or the machine.
_STALL_THRESHOLD = 0.05


class Host(Protocol):
    """The environment of an engine: I/O, clocks and the state machine. Times are in seconds."""

    @property
    def has_capacity(self) -> bool:
        """Whether the state machine can accept more entries."""

    def now(self) -> float:
        """Return the monotonic time."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def receive(self, deadline: float) -> bool:
        """Wait for messages until ``deadline``, and pass them to the engine.

        Returns whether an iteration is needed; see `Engine.receive_reply` and `Engine.receive_request`.
        """

    def send(self, actions: list[LinkAction]) -> None:
        """Send messages to other peers, and reset links."""

    def reply(self, replies: ReplyQueue) -> None:
        """Send replies to clients and other peers."""

    def sync(self, sync: BackgroundSync) -> None:
        """Run a sync in the background, then call `LogWriter.finish_sync` in the loop's thread."""

    def apply(self, batch: EntryBatch, term: int) -> None:
        """Apply entries to the state machine, possibly asynchronously, then call `Engine.on_apply`."""

    def restore(self, snapshot: SnapshotBase) -> None:
        """Restore the state machine from a leader's snapshot, after the entries of earlier `apply` calls."""

    def on_changes(self, changes: Changes) -> None:
        """Handle a change of role, leader, configuration or links. Called before any message is sent to a new peer."""

    def tick(self, now: float) -> float:
        """Run the host's own due work, and return the deadline for the next call."""


class HostLoop:
    """Driver of one peer's engine.

    An iteration is a call of `begin` and, if that returns True, of `finish`. It is split so that the simulator can
    advance time in between, to model a slow disk.
    """

    def __init__(self, engine: Engine, host: Host, *, apply_size_max: int = APPLY_SIZE_MAX) -> None:
        self._engine = engine
        self._host = host
        self._apply_size_max = apply_size_max
        #: The deadline for the next iteration if no message arrives first.
        self.deadline = -math.inf
        self._host_deadline = -math.inf
        self._started_at = -math.inf

    def begin(self) -> bool:
        """Receive messages, and begin an iteration if necessary. Return whether an iteration has begun."""
        engine, host = self._engine, self._host
        has_work = host.receive(self.deadline) or engine.needs_iteration
        self._started_at = now = host.now()
        is_due = now >= self.deadline
        if is_due and not has_work and now < min(self._host_deadline, self.deadline + _STALL_THRESHOLD):
            heartbeats = engine.take_heartbeats(now)
            if heartbeats is not None:
                host.send(heartbeats)
                is_due = False
        if not has_work and not is_due:
            if engine.has_replies:
                host.reply(engine.take_heartbeat_replies())
            self.deadline = min(engine.next_deadline(now), self._host_deadline)
            return False
        if now > self.deadline + _STALL_THRESHOLD:
            engine.raft.record_stall(now)
        if actions := engine.begin_iteration(now, host.wall_seconds()):
            host.send(actions)
        return True

    def finish(self) -> None:
        """Write and sync, then reply, apply committed entries, and send messages to other peers."""
        engine, host, raft = self._engine, self._host, self._engine.raft
        synced_index, sync_start = raft.synced_index, host.now()
        if sync_start > self._started_at + _STALL_THRESHOLD and not raft.is_leader:
            # The delay probably came from persisting the vote. Allow for it before a candidate requests votes.
            raft.record_write(sync_start - self._started_at, sync_start)
        actions = engine.finish_iteration(sync_start)
        sync_end = host.now()
        if (sync := engine.writer.take_sync()) is not None:
            host.sync(sync)
        # Replies go first, because leaders and clients are waiting for them. The rest is mostly commit notices.
        host.reply(engine.take_replies())
        if self._apply():
            host.reply(engine.take_replies())
        if raft.synced_index > synced_index:
            engine.counters.sync_seconds.add(sync_end - sync_start)
            raft.record_write(sync_end - self._started_at, sync_end)
        engine.counters.record_commit(raft.commit_index, sync_end)
        if (changes := engine.take_changes()) is not None:
            if changes.leader:
                self._report_leader(sync_end, host.wall_seconds())
            host.on_changes(changes)
        if actions:
            host.send(actions)
        now = host.now()
        self._host_deadline = host.tick(now)
        self.deadline = min(engine.next_deadline(now), self._host_deadline)

    def _apply(self) -> bool:
        """Pass an installed snapshot and committed entries to the state machine. Return whether there were any."""
        engine, host, raft, has_applied = self._engine, self._host, self._engine.raft, False
        if (snapshot := engine.take_restore()) is not None:
            host.restore(snapshot)
            has_applied = True
        while engine.submitted_index < raft.commit_index and host.has_capacity:
            batch = engine.take_committed(self._apply_size_max)
            if batch is None:
                break
            host.apply(batch, raft.current_term)
            has_applied = True
        return has_applied

    def _report_leader(self, now: float, wall_seconds: float) -> None:
        """Count and log a leader change."""
        raft = self._engine.raft
        leader_id, term, reason = raft.leader_id, raft.current_term, raft.leader_change_reason
        if leader_id != raft.known_leader_id:
            return  # A learner's leader hint has no term.
        self._engine.counters.record_leader_change(leader_id, term, reason, now, wall_seconds)
        logger.info(
            "%s: %s in term %d: %s",
            raft.id,
            "no leader" if leader_id is None else f"{leader_id} is the leader",
            term,
            reason,
            extra={"event": "leader", "leader": leader_id, "term": term, "reason": reason},
        )
