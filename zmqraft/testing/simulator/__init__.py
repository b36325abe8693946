"""Runs whole clusters in one thread and in virtual time: the real engine and storage, on simulated disks and links.

`run_seed` draws a cluster and its faults from a seed, and repeats exactly the same run for the same seed. ``python -m
zmqraft.testing`` runs many seeds. Use `SimulatedCluster` for scenarios written by hand, and for your own state
machines.
"""

from __future__ import annotations

from zmqraft.testing.simulator.clients import SimulatedClient
from zmqraft.testing.simulator.cluster import SimulatedCluster
from zmqraft.testing.simulator.fault_plan import Fault
from zmqraft.testing.simulator.machine import KeyValueMachine
from zmqraft.testing.simulator.protocol_invariants import Violation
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
