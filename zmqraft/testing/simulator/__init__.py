"""Deterministic simulation of whole clusters: the real engine and storage, on simulated disks and networks.

Everything runs in one thread and in virtual time. `run_seed` derives a cluster and its faults from a seed, so the same
seed always reproduces the same run. ``python -m zmqraft.testing`` runs many seeds. Use `SimulatedCluster` for
handwritten scenarios and for your own state machines.
"""

from __future__ import annotations

from zmqraft.testing.simulator.clients import SimulatedClient
from zmqraft.testing.simulator.cluster import SimulatedCluster
from zmqraft.testing.simulator.environment import Violation
from zmqraft.testing.simulator.fault_plan import Fault
from zmqraft.testing.simulator.machine import KeyValueMachine
from zmqraft.testing.simulator.run import RunResult, Workload, run_seed, shrink

__all__ = [
    "Fault",
    "KeyValueMachine",
    "RunResult",
    "SimulatedClient",
    "SimulatedCluster",
    "Violation",
    "Workload",
    "run_seed",
    "shrink",
]
