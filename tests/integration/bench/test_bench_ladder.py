"""How long each measurement runs, and in which order systems are measured."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.ladder import Load, measure_for, run_rounds
from bench.systems import Measure, Measurement, Peer, Running, System

LOADS = (Load(1, 128), Load(64, 128))


class Fake(System):
    """A system that handles a constant number of updates per second, and records when it ran."""

    def __init__(self, name: str, history: list[str]) -> None:
        self.name = name
        self._history = history

    def _peers(self, directory: Path) -> list[Peer]:
        return []

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Running]:
        self._history.append(self.name)
        yield Running([], constant(1000.0, []))


def constant(per_s: float, counts: list[int]) -> Measure:
    def measure(count: int, in_flight: int, size_bytes: int, timeout: float) -> Measurement:
        counts.append(count)
        return Measurement(count, per_s, 1.0, 1.0, 1.0)

    return measure


@pytest.mark.parametrize("per_s", [10.0, 400.0, 20_000.0, 500_000.0])
@pytest.mark.parametrize("load", LOADS)
def test_a_measurement_takes_as_long_as_asked_for(per_s: float, load: Load) -> None:
    result = measure_for(constant(per_s, []), load, 3.0)
    assert result.duration_s == pytest.approx(3.0, rel=0.01) or result.count == 2 * load.in_flight


def test_systems_alternate_within_a_round_and_change_places_between_rounds(tmp_path: Path) -> None:
    history: list[str] = []
    systems = [Fake("limit", history), Fake("ours", history)]
    results = run_rounds(systems, LOADS, tmp_path, rounds=2, seconds=0.1)
    assert history == ["limit", "ours"] * 2 + ["ours", "limit"] * 2
    assert {name: len(rounds) for name, rounds in results.measurements[LOADS[1]].items()} == {"limit": 2, "ours": 2}
