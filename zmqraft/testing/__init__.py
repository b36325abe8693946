"""In-memory peers for objects, a cluster and a check for state machines, and contract tests for custom storage."""

from __future__ import annotations

from zmqraft.testing.cluster import LocalCluster
from zmqraft.testing.contracts.log import LogContract as LogContract
from zmqraft.testing.contracts.persistence import PersistenceContract
from zmqraft.testing.contracts.snapshot import SnapshotContract as SnapshotContract
from zmqraft.testing.contracts.stores import LogStoreContract
from zmqraft.testing.machines import check_state_machine
from zmqraft.testing.peers import AsyncMemoryPeer, MemoryPeer

__all__ = [
    "AsyncMemoryPeer",
    "LocalCluster",
    "LogStoreContract",
    "MemoryPeer",
    "PersistenceContract",
    "check_state_machine",
]
