"""Each mutant is found by its own tests and by a seed of the simulator, so these tests are able to fail."""

from __future__ import annotations

import pytest
from _pytest.outcomes import Failed

from support.mutant import Mutant, MutantError, Scenario, changed
from support.mutants import MUTANTS, NOT_SIMULATED, RARELY_FOUND, first_seed, workload_for
from zmqraft.core.raft import Raft
from zmqraft.errors import ZmqRaftError
from zmqraft.testing.simulator import run_seed

#: What a test may raise when it fails: an assertion, a Violation, an error of a peer that noticed the bug, or a missing
#: reply.
_FAILURES = (AssertionError, LookupError, ZmqRaftError, ValueError, Failed)


@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [(mutant, scenario) for mutant in MUTANTS for scenario in mutant.scenarios],
    ids=lambda value: value.name if isinstance(value, Mutant) else value.test.rpartition("::")[2],
)
def test_the_scenario_finds_it(mutant: Mutant, scenario: Scenario) -> None:
    scenario.run()
    with mutant.patch(), pytest.raises(_FAILURES):
        scenario.run()


@pytest.mark.parametrize(
    "mutant",
    [each for each in MUTANTS if each.name not in RARELY_FOUND | NOT_SIMULATED],
    ids=lambda mutant: mutant.name,
)
def test_random_seeds_find_it(mutant: Mutant) -> None:
    """One of the first 200 seeds finds the mutant, and passes without it."""
    found = first_seed(mutant, 200)
    assert found is not None
    assert run_seed(found.seed, workload=workload_for(mutant)).violation is None


def test_the_names_of_mutants() -> None:
    names = {mutant.name for mutant in MUTANTS}
    assert len(names) == len(MUTANTS)
    assert names > RARELY_FOUND | NOT_SIMULATED


def test_a_mutant_of_what_is_not_there_is_an_error() -> None:
    for patch in (changed(Raft, "tick", "no such text", ""), changed(Raft, "no_such_method", "x", "y")):
        with pytest.raises((MutantError, AttributeError)), patch():
            pass
