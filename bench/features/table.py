"""Formats the results."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from bench.features.rounds import Result, Sample
from bench.harness.report import markdown_table, spread

_HEADER = ("row", "size", "time", "per operation", "CPU per operation")
_GAIN_HEADER = ("other time", "gain", "CPU gain")
_REFERENCE_HEADER = ("reference", "ratio")
_LEGEND = (
    "An operation is an entry, a key, a call, a start, or a MiB of a snapshot. The idle rows show CPU time per second."
    "\nCPU time includes the servers. The ratio divides the time per operation by that of the reference."
)


def summary(result: Result) -> str:
    """Return one line about a row that has succeeded."""
    gain = f", gain {_gain_cells(result)[1]}" if len(result.sides) > 1 else ""
    return f"{result.row.name}: {_time(result.sides[0])}{gain}"


def table(results: Sequence[Result]) -> str:
    """Return a Markdown table of rows that have succeeded, and its legend."""
    has_gains = any(len(result.sides) > 1 for result in results)
    times_s = {result.row.name: _per_operation_s(result.sides[0]) for result in results}
    lines = []
    for result in results:
        row, samples = result.row, result.sides[0]
        cpu_s = median(sample.cpu_s / sample.operations for sample in samples)
        cells = [row.name, f"{result.count:,}", _time(samples), _duration(times_s[row.name]), _duration(cpu_s)]
        if has_gains:
            cells += _gain_cells(result)
        if times_s.get(row.reference):
            cells += [row.reference, f"{times_s[row.name] / times_s[row.reference]:.2f}"]
        else:
            cells += ["", ""]
        lines.append(cells)
    header = [*_HEADER, *(_GAIN_HEADER if has_gains else ()), *_REFERENCE_HEADER]
    return f"{markdown_table(header, lines)}\n\n{_LEGEND}"


def _gain_cells(result: Result) -> list[str]:
    if len(result.sides) == 1:
        return ["", "", ""]
    own, other = result.sides
    gain = _ratios([each.seconds for each in other], [each.seconds for each in own])
    cpu_gain = _ratios([each.cpu_s for each in other], [each.cpu_s for each in own])
    return [_time(other), gain, cpu_gain]


def _ratios(dividends: Sequence[float], divisors: Sequence[float]) -> str:
    # Some kernels count CPU time in ticks, so a short row may have none.
    if not all(divisors):
        return "too short"
    return spread([dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)])


def _per_operation_s(samples: Sequence[Sample]) -> float:
    return median(sample.seconds / sample.operations for sample in samples)


def _time(samples: Sequence[Sample]) -> str:
    return _duration(median(sample.seconds for sample in samples))


def _duration(seconds: float) -> str:
    if seconds >= 1:
        return f"{seconds:.2f} s"
    return f"{seconds * 1e3:.2f} ms" if seconds >= 1e-3 else f"{seconds * 1e6:.2f} µs"
