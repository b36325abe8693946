"""The performance regression check."""

from __future__ import annotations

import json
from itertools import chain, repeat

from bench.scenarios.check import ROUNDS, STORED, UPDATES, medians, regressions
from bench.scenarios.operations import Operations
from support.builds import PURE


def test_detects_drop_of_more_than_20_percent() -> None:
    stored = [{"frames": 10.0, "baseline": 0.5}]
    assert regressions(medians(repeat({"frames": 7.9, "baseline": 0.41}), stored), stored) == ["frames"]
    assert regressions(medians(repeat({"frames": 8.1, "baseline": 0.39}), stored), stored) == ["baseline"]


def test_ratios_must_match_a_single_profile() -> None:
    profiles = [{"frames": 10.0, "baseline": 0.5}, {"frames": 20.0, "baseline": 0.3}]
    assert regressions({"frames": 20.0, "baseline": 0.3}, profiles) == []
    assert regressions({"frames": 10.0, "baseline": 0.3}, profiles) == ["baseline"]


def test_retries_after_transient_slowdown() -> None:
    rounds = chain(repeat({"frames": 5.0}, ROUNDS), repeat({"frames": 9.9}))
    assert medians(rounds, [{"frames": 10.0}]) == {"frames": 9.9}


def test_every_ratio_is_stored() -> None:
    """A ratio without a stored value would never fail the check."""
    fractions = [f"fraction of baseline, {in_flight} in flight" for in_flight in UPDATES]
    for profile in json.loads(STORED.read_text()).values():
        assert list(profile) == [name for name, _ in Operations(PURE)] + fractions
