"""Mutation tests: each mutant must be caught by its own scenarios and, unless it is rare, by the simulator."""

from __future__ import annotations

import pytest
from _pytest.outcomes import Failed

from simulator.run import run_seed
from support.mutant import Mutant, MutantError, Scenario, changed
from support.mutants import MUTANTS, first_seed, workload_for
from zmqraft.core.raft import Raft
from zmqraft.errors import ZmqRaftError

pytestmark = pytest.mark.slow

#: How a scenario may fail: an assertion, a Violation, an error from a peer that detected the bug, or a missing reply.
_FAILURES = (AssertionError, LookupError, TimeoutError, ZmqRaftError, ValueError, Failed)


@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [(mutant, scenario) for mutant in MUTANTS for scenario in mutant.scenarios],
    ids=lambda value: value.name if isinstance(value, Mutant) else value.test.rpartition("::")[2],
)
def test_scenario_catches_mutant(mutant: Mutant, scenario: Scenario) -> None:
    scenario.run()
    with mutant.patch(), pytest.raises(_FAILURES):
        scenario.run()


@pytest.mark.parametrize("mutant", [each for each in MUTANTS if type(each) is Mutant], ids=lambda mutant: mutant.name)
def test_simulator_catches_mutant(mutant: Mutant) -> None:
    """One of the first 200 seeds catches the mutant, and passes without it."""
    found = first_seed(mutant, 200)
    assert found is not None
    assert run_seed(found.seed, workload=workload_for(mutant)).violation is None


def test_patching_missing_code_fails() -> None:
    for patch in (changed(Raft, "tick", "no such text", ""), changed(Raft, "no_such_method", "x", "y")):
        with pytest.raises((MutantError, AttributeError)), patch():
            pass
