"""Deterministic simulation of whole clusters: the real engine and storage, on simulated disks and networks.

Everything runs in one thread and in virtual time. `run_seed` derives a cluster and its faults from a seed, so the same
seed always reproduces the same run. ``python -m tests.simulator`` runs many seeds. Use `SimulatedCluster` for
handwritten scenarios.
"""
