"""The comparison with the commit loop notices a changed rule in each Python function that the loop copies."""

from __future__ import annotations

import functools

import pytest

from simulator.comparison import DIFFERENCE, compare_seed
from simulator.drifts import DRIFTS, Drift
from simulator.run import Workload
from support.builds import BUILDS, COMPILED

pytestmark = [pytest.mark.slow, pytest.mark.skipif(COMPILED not in BUILDS, reason="needs the compiled modules")]

#: `.ci/run` compares this many seeds of the kinds that the drifts use.
_SEED_COUNT = 40


@functools.cache
def is_equal_without_drift(seed: int, workload: Workload) -> bool:
    return compare_seed(seed, workload=workload).violation is None


@pytest.mark.parametrize("drift", DRIFTS, ids=str)
def test_drift_is_noticed(drift: Drift) -> None:
    for seed in range(1, _SEED_COUNT + 1):
        with drift.patch():
            result = compare_seed(seed, workload=drift.workload)
        if result.violation == DIFFERENCE:
            assert is_equal_without_drift(seed, drift.workload)
            print(f"{drift}: seed {seed}")
            return
    pytest.fail("no seed differs; extend simulator/steady.py, so that it reaches this rule")
