"""Tests for state machines, and for replacements of zmqraft's log, snapshots and state file.

A contract is a class with tests for one of the bases in `zmqraft.api`. Derive from it, and implement its one abstract
method::

    class TestMyLog(LogContract):
        def open_log(self, name, snapshot=(0, 0, b"")):
            return MyLog(self.directory / name, snapshot)

pytest collects the derived class like any other. Without pytest, call `run_contract`.

To test a state machine, use `zmqraft.testing.simulator`, which runs whole clusters in virtual time with many faults,
and `zmqraft.testing.determinism`, which compares replicas in separate processes. `zmqraft.testing.fixtures` has pytest
fixtures for both. `zmqraft.testing.histories` checks what clients saw. Only the fixtures need pytest.
"""

from __future__ import annotations

from zmqraft.testing.contracts.base import run_contract
from zmqraft.testing.contracts.log import LogContract
from zmqraft.testing.contracts.persistence import PersistenceContract
from zmqraft.testing.contracts.snapshot import SnapshotContract

__all__ = ["LogContract", "PersistenceContract", "SnapshotContract", "run_contract"]
