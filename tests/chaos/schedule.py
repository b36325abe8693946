"""Generate the faults of a run, and their times, from its seed.

FaultInjector come in storms of two or three at a time: each storm has that many lanes, and the faults of a lane run in
sequence. Each storm is followed by a quiet period, in which the cluster must make progress. The same seed, duration
and kinds give the same faults.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection
from dataclasses import dataclass
from random import Random


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. Times are in seconds, and ``at`` counts from the start of the first storm.

    ``at`` is the earliest start: a fault waits for the one before it in its lane, and for the storm before its own.
    ``number`` is the seed for the details. ``victim`` is a peer that must be prepared before it starts.
    """

    storm: int
    lane: int
    kind: str
    at: float
    duration: float
    number: int
    victim: str | None = None

    def __str__(self) -> str:
        of = f" of {self.victim}" if self.victim else ""
        return f"{self.kind}{of} at {self.at:.1f} s for {self.duration:.1f} s (#{self.number})"


#: The weight of each kind, and the range of its duration.
KINDS: dict[str, tuple[float, float, float]] = {
    "kill": (3, 0.3, 4),
    "minority kill": (2, 0.3, 4),
    "cluster kill": (1, 0.3, 2),
    "pause": (3, 0.3, 20),
    "partition": (5, 0.4, 8),
    "slow disk": (2, 0.5, 6),
    "failing sync": (2, 0.5, 4),
    "full disk": (1.5, 0.5, 4),
    "missing log": (1.5, 0.5, 4),
    "clock step": (2, 1.5, 8),
    "membership change": (2.5, 0.3, 4),
    "paused client": (2, 0.3, 8),
    "wiped disk": (1.5, 0.3, 4),
    "edited peer list": (1, 1, 4),
    "swapped addresses": (1.5, 1, 8),
    "forgotten connections": (2, 2, 10),
    "resolver outage": (1.5, 1, 10),
    "limited bandwidth": (2, 0.5, 8),
}
#: Kinds whose victim is chosen before the start.
_PREPARED = ("full disk", "clock step")
_STORM_S = (2.0, 22.0)
_QUIET_S = (2.0, 4.0)
#: The first faults of a storm start within this time. That is shorter than any fault, so they overlap.
_JITTER_S = 0.25
_SHORTEST_S = 0.3


def draw_size(seed: int) -> int:
    """Return the number of peers for a seed."""
    return 3 if seed % 2 else 5


def draw_workload(seed: int) -> str:
    """Return "log" or "store". A cluster with replicated objects refuses other updates, so a run has only one."""
    return "store" if seed // 2 % 2 else "log"


def draw_has_keys(seed: int) -> bool:
    """Return whether a run uses encryption keys.

    Of an odd seed and the next one, exactly one does. Any eight consecutive seeds cover each size and workload, with
    and without keys.
    """
    return (seed + (seed - 1) // 4) % 2 == 1


def draw_faults(seed: int, seconds: float, kinds: Collection[str]) -> list[Fault]:
    """Return the faults of a seed, sorted by their start. All are over after ``seconds``."""
    random = Random(f"{seed} faults")
    # Vary the weights between runs (swarm testing).
    weights = {kind: KINDS[kind][0] * random.choice((0.3, 1, 3)) for kind in KINDS if kind in kinds}
    prepared = {kind: str(random.randint(1, draw_size(seed))) for kind in _PREPARED}
    faults: list[Fault] = []
    start = 0.0
    for storm in itertools.count():
        if seconds - start < 2 * _SHORTEST_S + _JITTER_S:
            break
        end = min(start + log_uniform(random, *_STORM_S), seconds)
        for lane in range(random.choice((2, 2, 3))):
            at = start + random.uniform(0, _JITTER_S)
            while end - at >= _SHORTEST_S:
                kind = random.choices(list(weights), list(weights.values()))[0]
                _, shortest, longest = KINDS[kind]
                duration = log_uniform(random, shortest, longest)
                if at + duration > end - _JITTER_S - _SHORTEST_S:
                    # There is no time for another fault. Extend this one to the end, so that faults always overlap.
                    duration = end - at
                faults.append(Fault(storm, lane, kind, at, duration, random.randrange(1 << 30), prepared.get(kind)))
                at += duration + random.uniform(0, _JITTER_S)
        start = end + random.uniform(*_QUIET_S)
    return sorted(faults, key=lambda fault: (fault.storm, fault.at, fault.number))


def log_uniform(random: Random, low: float, high: float) -> float:
    """Return a log-uniform random number."""
    return float(low * (high / low) ** random.random())
