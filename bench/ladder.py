"""The loads, and the code that runs them long enough for a stable result.

In each round, all systems get the same load one after the other, each on a new cluster. So a slow minute of the machine
affects all of them. Each round begins with another system.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from bench.processes import BenchError
from bench.systems import Measure, Measurement, System

__all__ = ["LADDER", "Load", "Results", "measure_for", "run_rounds"]

#: If a measurement takes less than this fraction of the requested time, it is repeated once.
_SHORT = 2 / 3
#: The minimum duration of the run that estimates the rate of updates, in seconds.
_GUESS_S = 0.3
_GUESSES_MAX = 6
_GUESS_GROWTH = 8
_COUNT_MAX = 3_000_000
#: The timeout of a run is this many times its expected duration, plus `_PATIENCE_S` for the load generator, which
#: itself waits 10 s for an answer.
_SLOWNESS = 10
_PATIENCE_S = 30.0


@dataclass(frozen=True)
class Load:
    """A number of updates in flight, and their size."""

    in_flight: int
    size_bytes: int

    def __str__(self) -> str:
        size = f", {self.size_bytes // 1024} KiB each" if self.size_bytes >= 1024 else ""
        return f"{self.in_flight}{size}"


LADDER = (Load(1, 128), Load(16, 128), Load(64, 128), Load(256, 128), Load(1024, 128), Load(64, 4096))


@dataclass
class Results:
    """All results. Each load and system (by name) has one measurement per round."""

    measurements: dict[Load, dict[str, list[Measurement]]] = field(default_factory=dict)

    def add(self, load: Load, system: str, measurement: Measurement) -> None:
        self.measurements.setdefault(load, {}).setdefault(system, []).append(measurement)

    def of(self, load: Load, system: str) -> list[Measurement]:
        return self.measurements[load][system]


def measure_for(measure: Measure, load: Load, seconds: float) -> Measurement:
    """Measure a load for about ``seconds``. The runs that find out the number of updates also warm up the system."""
    timeout = _SLOWNESS * seconds + _PATIENCE_S

    def run(count: int) -> Measurement:
        return measure(count, load.in_flight, load.size_bytes, timeout)

    guess = run(max(50, 4 * load.in_flight))
    for _ in range(_GUESSES_MAX):
        if guess.duration_s >= min(_GUESS_S, seconds):
            break
        guess = run(min(guess.count * _GUESS_GROWTH, _COUNT_MAX))
    result = run(_count_for(guess, load, seconds))
    # A system that warms up slowly, such as one with a JIT compiler, is faster than estimated.
    if result.duration_s < _SHORT * seconds and result.count < _COUNT_MAX:
        result = run(_count_for(result, load, seconds))
    return result


def _count_for(guess: Measurement, load: Load, seconds: float) -> int:
    return max(2 * load.in_flight, min(int(guess.per_s * seconds), _COUNT_MAX))


def run_rounds(
    systems: Sequence[System],
    loads: Sequence[Load],
    directory: Path,
    *,
    rounds: int,
    seconds: float,
    progress: Callable[[str], None] = lambda line: None,
) -> Results:
    """Run every load on every system in every round. Raises BenchError if a system fails."""
    results = Results()
    for number in range(rounds):
        shift = number % len(systems)
        order = [*systems[shift:], *systems[:shift]]
        for load in loads:
            for system in order:
                try:
                    with system.running(directory) as running:
                        measurement = measure_for(running.measure, load, seconds)
                except BenchError as error:
                    raise BenchError(f"{system.name} at {load} in flight: {error}") from None
                results.add(load, system.name, measurement)
                progress(
                    f"round {number + 1}/{rounds}  {load!s:>15}  {system.name:16} {measurement.per_s:>9,.0f}/s"
                    f"  p50 {measurement.p50_ms:.3f} ms  in {measurement.duration_s:.1f} s"
                )
    return results
