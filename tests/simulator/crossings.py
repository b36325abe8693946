"""Measures which thresholds the seeds cross, because one that is shrunk but never reached tests nothing.

The result is a lower bound. Comparisons in compiled code are invisible, so the pure-Python build shows more.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from simulator.run import Workload, run_seed
from simulator.thresholds import THRESHOLDS

#: The maximum number of extra runs for a threshold that the code does not compare directly.
_RERUNS_MAX: Final = 2


def _observed(compare: Callable[[float, Any], bool]) -> Callable[[_Probe, Any], bool]:
    def observed(probe: _Probe, other: Any) -> bool:
        probe.is_compared = True
        if isinstance(other, int | float) and float(other) >= float(probe):
            probe.is_reached = True
        return compare(float(probe), other)

    return observed


class _Probe(int):
    """A threshold that records whether it was compared with a value that is at least as large."""

    is_compared = False
    is_reached = False

    __lt__ = _observed(float.__lt__)
    __le__ = _observed(float.__le__)
    __gt__ = _observed(float.__gt__)
    __ge__ = _observed(float.__ge__)
    __eq__ = _observed(float.__eq__)
    __hash__ = int.__hash__


def report_crossings(seeds: range, workload: Workload) -> None:
    """Print which thresholds a value reaches, or else change the trace, in at least one of the seeds."""
    crossed: set[tuple[str, str]] = set()
    reruns: Counter[tuple[str, str]] = Counter()
    for seed in seeds:
        drawn = workload.thresholds_of(seed)
        if drawn.keys() <= crossed:
            continue
        probes = {key: _Probe(value) for key, value in drawn.items()}
        trace_hash = run_seed(seed, workload=replace(workload, thresholds=probes)).trace_hash
        crossed.update(key for key, probe in probes.items() if probe.is_reached)
        for key, probe in probes.items():
            is_unused = key[0].startswith("replicated.") and not workload.has_applications
            if key in crossed or probe.is_compared or is_unused or reruns[key] == _RERUNS_MAX:
                continue
            reruns[key] += 1
            others = {other: _Probe(value) for other, value in drawn.items() if other != key}
            if run_seed(seed, workload=replace(workload, thresholds=others)).trace_hash != trace_hash:
                crossed.add(key)
    keys = [(owner, name) for owner, row in THRESHOLDS.items() for name in row]
    for key in keys:
        print("crossed" if key in crossed else "missed", ".".join(key))
    print(f"{len(crossed)} of {len(keys)} thresholds crossed")
