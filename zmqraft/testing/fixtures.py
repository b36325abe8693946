"""Pytest fixtures that test a state machine in the simulator and on replicas in separate processes.

Enable them with ``pytest_plugins = ["zmqraft.testing.fixtures"]`` in conftest.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import pytest

import zmqraft.asyncio
from zmqraft.api import StateMachineBase
from zmqraft.testing.determinism import BlockingAdapter, as_blocking, canonical, check_determinism
from zmqraft.testing.simulator import RunResult, Workload, run_seed, shrink


class RaftSimulation:
    """Runs a state machine in simulated clusters with fault injection, and compares replicas after every entry."""

    def __call__(
        self,
        machine: Callable[[], StateMachineBase | zmqraft.asyncio.StateMachineBase],
        command: Callable[[Random], bytes],
        *,
        seeds: int = 10,
        first_seed: int = 1,
        state_of: Callable[[Any], object] = vars,
    ) -> list[RunResult]:
        """Simulate a cluster of 1 to 5 peers for each seed.

        Everything runs in one process, so use `raft_determinism` to detect a dependence on the hash seed.

        Args:
            machine: Creates the state machine each time a peer starts.
            command: Returns the data of a random update.
            seeds: The number of runs.
            first_seed: The seed of the first run.
            state_of: Returns the part of a state machine to compare. By default, all attributes.

        Returns:
            The result of each run.

        Raises:
            AssertionError: Replicas diverged, or another invariant was violated. The message has the seed, a minimized
                fault plan, and the end of the trace.
        """

        def state(replica: StateMachineBase) -> object:
            return canonical(state_of(replica.machine if isinstance(replica, BlockingAdapter) else replica))

        workload = Workload(lambda: as_blocking(machine()), command, state)
        results = []
        for seed in range(first_seed, first_seed + seeds):
            result = run_seed(seed, workload=workload)
            if result.violation is not None:
                raise AssertionError(f"seed {seed}: {result.message}\n{_failure_report(result, workload)}")
            results.append(result)
        return results


def _failure_report(result: RunResult, workload: Workload) -> str:
    shrunk = shrink(result, runs_max=20, workload=workload)
    faults = "\n".join(f"  {fault}" for fault in shrunk.faults)
    trace = "\n".join(f"  {line}" for line in shrunk.lines[-40:])
    return f"faults:\n{faults}\nend of the trace:\n{trace}"


@pytest.fixture
def raft_simulation() -> RaftSimulation:
    """Return a `RaftSimulation`. Call it with a state machine and a function that returns updates."""
    return RaftSimulation()


@pytest.fixture
def raft_determinism() -> Callable[[type[StateMachineBase | zmqraft.asyncio.StateMachineBase], Iterable[bytes]], int]:
    """Return the function `check_determinism`."""
    return check_determinism
