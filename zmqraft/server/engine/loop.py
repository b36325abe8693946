"""The host loop: what a peer does in each turn, and in which order.

A real peer and the simulator run the same loop. They differ in their `Host`: its sockets, clocks and threads.
"""

from __future__ import annotations

import math
from typing import Protocol

from zmqraft.api import SnapshotBase
from zmqraft.protocol import EntryBatch
from zmqraft.server.engine.clients.commit_loop import ReplyQueue
from zmqraft.server.engine.engine import BackgroundSync, Changes, Engine
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.runtime.applier import APPLY_SIZE_MAX

__all__ = ["Host", "HostLoop"]

#: A turn that begins this many seconds after it was due was held up, by the program, the disk or the whole machine.
_LATE = 0.05


class Host(Protocol):
    """What surrounds the engine of a peer. Times are in seconds."""

    @property
    def has_capacity(self) -> bool:
        """Whether the state machine takes more entries now."""

    def now(self) -> float:
        """Return the monotonic time."""

    def wall_seconds(self) -> float:
        """Return the time since the epoch."""

    def receive(self, deadline: float) -> bool:
        """Wait for messages until ``deadline``, and pass them to the engine.

        Return whether a turn has something to do; see `Engine.receive_reply` and `Engine.receive_other`.
        """

    def send(self, actions: list[LinkAction]) -> None:
        """Send messages to other peers, and reset links."""

    def reply(self, replies: ReplyQueue) -> None:
        """Send replies to clients and other peers."""

    def sync(self, sync: BackgroundSync) -> None:
        """Run a sync in the background, and then call `Engine.synced` in the thread of the loop."""

    def apply(self, batch: EntryBatch, term: int) -> None:
        """Let the state machine apply entries, now or later, and then call `Engine.applied`."""

    def restore(self, snapshot: SnapshotBase) -> None:
        """Let the state machine restore a leader's snapshot, after the entries of earlier `apply` calls."""

    def changed(self, changes: Changes) -> None:
        """Follow what has changed. This is called before messages to new peers are sent."""

    def tick(self, now: float) -> float:
        """Do everything else that is due, and return when to call this again at the latest."""


class HostLoop:
    """Runs the engine of one peer, turn by turn.

    `begin` may find that there is nothing to do. Otherwise, call `finish` next. The simulator lets time pass in between
    if the disk is slow.
    """

    def __init__(self, engine: Engine, host: Host, *, apply_size_max: int = APPLY_SIZE_MAX) -> None:
        self._engine = engine
        self._host = host
        self._apply_size_max = apply_size_max
        #: When the next turn is due if no message arrives before.
        self.deadline = -math.inf
        self._host_deadline = -math.inf
        self._began = -math.inf

    def begin(self) -> bool:
        """Receive messages and begin a turn, unless it would have nothing to do. Return whether it has begun."""
        engine, host = self._engine, self._host
        has_work = host.receive(self.deadline)
        self._began = now = host.now()
        is_due = now >= self.deadline
        if is_due and not has_work and now < min(self._host_deadline, self.deadline + _LATE):
            heartbeats = engine.take_heartbeats(now)
            if heartbeats is not None:
                host.send(heartbeats)
                is_due = False
        if not has_work and not is_due:
            if engine.has_replies:
                host.reply(engine.take_heartbeat_replies())
            self.deadline = min(engine.next_deadline(now), self._host_deadline)
            return False
        if now > self.deadline + _LATE:
            engine.note_stall(now)
        if actions := engine.begin_iteration(now, host.wall_seconds()):
            host.send(actions)
        return True

    def finish(self) -> None:
        """Write and sync what is new, then reply, apply entries, and send messages to other peers."""
        engine, host, raft = self._engine, self._host, self._engine.raft
        synced_index, began = raft.synced_index, host.now()
        if began > self._began + _LATE and not raft.is_leader:
            # It has probably stored its vote. A candidate asks for those of the others next.
            raft.wrote(began - self._began, began)
        actions = engine.finish_iteration(began)
        finished = host.now()
        if (sync := engine.take_sync()) is not None:
            host.sync(sync)
        # Replies come first, because leaders and clients wait for them. The rest is mostly news of a commit.
        host.reply(engine.take_replies())
        if self._apply():
            host.reply(engine.take_replies())
        if raft.synced_index > synced_index:
            engine.counters.sync_seconds.add(finished - began)
            raft.wrote(finished - self._began, finished)
        engine.counters.committed(raft.commit_index, finished)
        if (changes := engine.take_changes()) is not None:
            if changes.leader:
                engine.leader_changed(finished, host.wall_seconds())
            host.changed(changes)
        if actions:
            host.send(actions)
        now = host.now()
        self._host_deadline = host.tick(now)
        self.deadline = min(engine.next_deadline(now), self._host_deadline)

    def _apply(self) -> bool:
        """Give the state machine what it has to apply. Return whether there was anything."""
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
