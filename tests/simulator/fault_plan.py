"""Derives the fault plan of a run from its seed.

The plan is a plain list, fixed before the run, so that `shrink` can replay subsets of it.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault.

    Attributes:
        kind: The type of fault, such as ``"partition"``. See tests/faults.md.
        at: The start time, in virtual seconds.
        duration: The duration, in virtual seconds.
        value: The intensity. Its meaning depends on ``kind``.
        number: The seed for the fault's random choices, such as its victim.
    """

    kind: str
    at: float
    duration: float
    value: float
    number: int

    def __str__(self) -> str:
        return f"{self.kind} at {self.at:.3f} s for {self.duration:.3f} s, intensity {self.value:.3g} (#{self.number})"


_Limits = tuple[float, float, float, float, int]

#: For each kind: its probability, maximum duration, lowest and highest intensity, and maximum count per run.
KINDS: dict[str, _Limits] = {
    "partition": (0.6, 3.0, -2, 7, 4),
    "connection loss": (0.3, 3.0, 0.02, 0.3, 2),
    "reply loss": (0.3, 3.0, 0.02, 0.3, 2),
    "duplicates": (0.3, 4.0, 0.05, 0.5, 2),
    "delay": (0.4, 3.0, 0.01, 0.1, 2),
    "slow link": (0.35, 3.0, 0.02, 0.5, 3),
    "reconnect": (0.4, 0.0, 1, 6, 4),
    "kill": (0.4, 2.0, 0, 1, 3),
    "power cut": (0.5, 2.0, 0, 25, 4),
    "cluster power cut": (0.15, 1.0, 0, 1, 1),
    "targeted power cut": (0.4, 1.0, 0, 8, 5),
    "pause": (0.3, 3.0, 0, 1, 2),
    "slow disk": (0.3, 2.0, 0.002, 0.2, 2),
    "stalled disk": (0.15, 1.0, 0.5, 2.0, 1),
    "failed sync": (0.25, 1.0, 0, 1, 2),
    "full disk": (0.2, 1.5, 0, 1, 1),
    "clock drift": (0.2, 3.0, 0.5, 2.0, 2),
    "clock jump": (0.2, 2.0, -32400, 32400, 2),
    "zmq-raft crash": (0.15, 1.0, 0, 1, 2),
    "bit flip": (0.15, 1.0, 0, 1, 2),
    "disk damage": (0.3, 0.0, 0, 1, 3),
    "compaction": (0.6, 0.0, 0, 1, 8),
    "membership change": (0.4, 0.0, 1, 5, 5),
    "leadership transfer": (0.2, 0.0, 0, 1, 3),
    "low disk space": (0.2, 3.0, 0, 1, 2),
    "misrouting": (0.3, 3.0, 0, 1, 2),
    "half-open connection": (0.2, 3.0, 0, 1, 2),
    "low bandwidth": (0.2, 2.0, 10_000, 60_000, 2),
    "disk wipe": (0.35, 0.5, 0, 1, 3),
    "peer list change": (0.25, 1.0, 1, 3, 2),
}
#: The fault kinds that may also occur during bootstrap.
_BOOTSTRAP_KINDS = ("partition", "slow link", "kill", "pause", "misrouting", "disk wipe")
#: The kinds that runs with replicated objects add or replace.
APPLICATION_KINDS: dict[str, _Limits] = {
    "code version change": (0.4, 0.6, 1, 4, 3),
    "rolling deploy": (0.3, 1.0, 1, 4, 1),
    "state corruption": (0.3, 0.0, 0, 1, 2),
    "application restart": (0.3, 0.0, 0, 1, 2),
    "application pause": (0.2, 1.5, 0, 1, 2),
    "raw update": (0.2, 0.0, 0, 1, 2),
    "cluster recovery": (0.12, 0.0, 1, 4, 1),
    # Locks are only exclusive if the rates of two clocks differ by less than 25%.
    "clock drift": (0.2, 2.0, 0.9, 1.11, 2),
    # Additional peers make a run slow.
    "membership change": (0.15, 0.0, 1, 5, 2),
    "peer list change": (0.05, 0.5, 1, 3, 1),
}
#: The kinds that runs with a spare add. Without the first, the spare runs from the start.
REPLICA_KINDS: dict[str, _Limits] = {
    "late spare": (0.3, 0.0, 0, 1, 1),
    "promotion or removal": (0.4, 0.0, 0, 1, 3),
}
#: The probability that a run has the fault "older disk", if it has three members, and if it has five.
_OLDER_DISK_SHARES = {3: 0.05, 5: 0.4}


def draw_faults(seed: int, seconds: float, *, with_applications: bool = False) -> list[Fault]:
    """Return a seed's faults, sorted by time. Each run enables a random, non-empty subset of the kinds."""
    random = Random(f"{seed} faults")
    possible = KINDS
    if with_applications:
        # These runs are shorter, and need some time with a leader.
        possible = {kind: _scaled(limits) for kind, limits in KINDS.items()} | APPLICATION_KINDS
    kinds = [kind for kind in possible if random.random() < possible[kind][0]] or [random.choice(list(possible))]
    faults = [fault for kind in kinds for fault in _plan_kind(kind, possible[kind], random, seconds)]
    return sorted(faults, key=lambda fault: (fault.at, fault.kind, fault.number))


def with_replica_faults(faults: list[Fault], seed: int, seconds: float) -> list[Fault]:
    """Return a seed's faults together with those of its spare, sorted by time."""
    random = Random(f"{seed} replica faults")
    kinds = [kind for kind, limits in REPLICA_KINDS.items() if random.random() < limits[0]]
    added = [fault for kind in kinds for fault in _plan_kind(kind, REPLICA_KINDS[kind], random, seconds)]
    return sorted(faults + added, key=lambda fault: fault.at)


def with_older_disk(faults: list[Fault], seed: int, size: int) -> list[Fault]:
    """Return a seed's faults, and sometimes the return of an older disk, ahead of most membership changes."""
    random = Random(f"{seed} older disk")
    if random.random() >= _OLDER_DISK_SHARES.get(size, 0.0):
        return faults
    start = random.uniform(0.3, 0.6)
    added = Fault("older disk", start, random.uniform(0.5, 1.5), random.random(), random.randrange(1 << 30))
    return sorted([*faults, added], key=lambda fault: fault.at)


def _scaled(limits: _Limits) -> _Limits:
    probability, longest, low, high, count_max = limits
    return probability * 0.6, longest * 0.5, low, high, (count_max + 1) // 2


def _plan_kind(kind: str, limits: _Limits, random: Random, seconds: float) -> list[Fault]:
    _, longest, low, high, count_max = limits
    faults = []
    for _ in range(random.randint(1, count_max)):
        start = random.uniform(0.3, seconds * 0.75)
        if kind in _BOOTSTRAP_KINDS and random.random() < 0.15:
            start = random.uniform(0.0, 0.015)
        # Squaring makes some faults so short that they end before an election does.
        duration = random.uniform(0.1, 1.0) ** random.choice((1, 2)) * longest
        faults.append(Fault(kind, start, duration, random.uniform(low, high), random.randrange(1 << 30)))
    return faults
