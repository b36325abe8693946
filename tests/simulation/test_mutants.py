"""Mutation tests: each mutant must be caught by its own scenarios and, unless it is rare, by the simulator."""

from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from _pytest.outcomes import Failed

from simulator.run import Workload, run_seed
from support.builds import BUILDS, COMPILED
from support.mutants import commit_loop
from support.mutants.catalog import MUTANTS, first_seed, workload_for
from support.mutants.patches import TESTS, Mutant, MutantError, Scenario, changed
from zmqraft.core.raft import Raft
from zmqraft.errors import ZmqRaftError

pytestmark = pytest.mark.slow

#: How a scenario may fail: an assertion, a Violation, an error from a peer that detected the bug, or a missing reply.
_FAILURES = (AssertionError, LookupError, TimeoutError, ZmqRaftError, ValueError, Failed)
#: The seed that last caught each mutant, which is tried first. An outdated seed only costs time.
_SEEDS = Path(__file__).with_name("mutant_seeds.json")


@functools.cache
def _passes(seed: int, workload: Workload) -> bool:
    return run_seed(seed, workload=workload).violation is None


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
def test_simulator_catches_mutant(mutant: Mutant, pytestconfig: pytest.Config) -> None:
    """One of the first 200 seeds catches the mutant, and passes without it."""
    known = json.loads(_SEEDS.read_text(encoding="utf-8"))
    found = first_seed(mutant, dict.fromkeys([known.get(mutant.name, 1), *range(1, 201)]))
    assert found is not None
    assert _passes(found.seed, workload_for(mutant))
    if pytestconfig.getoption("--rewrite"):
        known[mutant.name] = found.seed
        seeds = {each.name: known[each.name] for each in MUTANTS if known.get(each.name, 1) > 1}
        _SEEDS.write_text(json.dumps(seeds, indent=2) + "\n", encoding="utf-8")


@pytest.mark.skipif(COMPILED not in BUILDS or not shutil.which("gcc"), reason="needs the compiled modules and gcc")
def test_simulator_catches_mutants_of_commit_loop(tmp_path: Path) -> None:
    """This is one test, so that the module is built only once."""
    pytest.importorskip("Cython")
    command = [sys.executable, "-m", commit_loop.__name__, str(commit_loop.build(tmp_path))]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), *sys.path])}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count(": seed ") == len(commit_loop.MUTANTS)


def test_patching_missing_code_fails() -> None:
    for patch in (changed(Raft, "tick", "no such text", ""), changed(Raft, "no_such_method", "x", "y")):
        with pytest.raises((MutantError, AttributeError)), patch():
            pass
