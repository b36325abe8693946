"""Peers for testing applications, and contracts for testing custom storage backends.

A contract is a test suite for one of the base classes in `zmqraft.api`. Subclass it, and implement its abstract
method::

    class TestMyLog(LogContract):
        def open_log(self, name, snapshot=(0, 0, b"")):
            return MyLog(self.directory / name, snapshot)

pytest collects the subclass like any other test class.
"""

from __future__ import annotations

from zmqraft.testing.contracts.log import LogContract
from zmqraft.testing.contracts.persistence import PersistenceContract
from zmqraft.testing.contracts.snapshot import SnapshotContract
from zmqraft.testing.peers import AsyncMemoryPeer, MemoryPeer

__all__ = ["AsyncMemoryPeer", "LogContract", "MemoryPeer", "PersistenceContract", "SnapshotContract"]
