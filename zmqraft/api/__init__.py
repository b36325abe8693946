"""The interfaces that applications implement: the state machine and, optionally, custom storage."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in

if TYPE_CHECKING:
    from zmqraft.api.log import LogBase
    from zmqraft.api.persistence import PeersValue, PersistenceBase
    from zmqraft.api.ready_emitter import ReadyEmitter
    from zmqraft.api.snapshot import SnapshotBase, SnapshotContext, SnapshotReceiver
    from zmqraft.api.state_machine import PeerHandle, StateMachineBase
    from zmqraft.api.stores import LogStore, SnapshotStore

__all__ = [
    "LogBase",
    "LogStore",
    "PeerHandle",
    "PeersValue",
    "PersistenceBase",
    "ReadyEmitter",
    "SnapshotBase",
    "SnapshotContext",
    "SnapshotReceiver",
    "SnapshotStore",
    "StateMachineBase",
]

# Clients need only `zmqraft.api.ready_emitter`.
export_lazily(
    globals(),
    {
        **names_in("zmqraft.api.log", "LogBase"),
        **names_in("zmqraft.api.persistence", "PeersValue", "PersistenceBase"),
        **names_in("zmqraft.api.ready_emitter", "ReadyEmitter"),
        **names_in("zmqraft.api.snapshot", "SnapshotBase", "SnapshotContext", "SnapshotReceiver"),
        **names_in("zmqraft.api.state_machine", "PeerHandle", "StateMachineBase"),
        **names_in("zmqraft.api.stores", "LogStore", "SnapshotStore"),
    },
)
