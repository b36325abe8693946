"""A minimal exclusive state machine, for tests of the log layer."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgpack

from zmqraft.api import SnapshotBase
from zmqraft.constants import OBJECT_CALL
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.keys import Caller
from zmqraft.server.engine.engine import Changes
from zmqraft.server.engine.queues import CommandQueue, Wakeup
from zmqraft.server.host.host import Host, HostedMachine
from zmqraft.server.host.interface import MachineKind


class Appender(HostedMachine):
    """Appends the frames of each call, and replies once they are applied. Other requests get the caller's identity."""

    peer: Host
    kind = MachineKind.OBJECTS
    is_inline = True

    def __init__(self) -> None:
        #: The applied payloads.
        self.data: list[bytes] = []
        self.retention: str | None = None
        self.is_snapshot_wanted = False
        #: The known leader at each call of `on_changes`.
        self.leaders: list[str | None] = []
        #: Called after each batch and in each tick.
        self.after_apply: Callable[[], object] = lambda: None
        self.on_tick: Callable[[], object] = lambda: None
        self._routes: dict[int, tuple[bytes, bytes]] = {}

    def start(self, peer: Host) -> None:
        self.peer = peer

    def append(self, *payloads: bytes, term: int | None = None) -> int | None:
        """Propose entries, by default in the current term. Return the last index, or None if they are refused."""
        engine = self.peer.engine
        engine.commands = commands = CommandQueue(engine.raft.current_term if term is None else term, Wakeup(), 1, 1)
        try:
            commands.propose(0, [*payloads], [], [])
            return commands.take_indexes()[0] if engine.accept_proposals() else None
        finally:
            engine.commands = None

    def on_request(
        self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes], caller: Caller
    ) -> None:
        if message_type != OBJECT_CALL:
            self.peer.send(route, [caller.key.encode(), caller.name.encode(), caller.role.name.encode()])
        elif (index := self.append(*frames)) is None:
            self.peer.send(route, [b"refused"])
        else:
            self._routes[index] = route

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            if entry.is_state:
                self.data.append(entry.data)
            if (route := self._routes.pop(entry.index, None)) is not None:
                self.peer.send(route, [b"applied"])
        self.after_apply()

    def tick(self, now: float) -> None:
        self.on_tick()

    def on_changes(self, changes: Changes) -> None:
        self.leaders.append(self.peer.engine.raft.known_leader_id)

    def snapshot(self) -> bytes:
        return bytes(msgpack.packb(self.data))

    def restore(self, snapshot: SnapshotBase) -> None:
        self.data = msgpack.unpackb(snapshot.read(0, snapshot.size))

    def retention_reason(self, index: int, wall_seconds: float) -> str | None:
        return self.retention

    def log_fullness(self, wall_seconds: float) -> float:
        return float("inf") if self.is_snapshot_wanted else 0.0
