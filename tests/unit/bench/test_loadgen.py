"""Parsing the load generator's output, and calibrating the length of a run."""

from __future__ import annotations

import pytest

from bench.harness.loadgen import Load, Measurement, measure_for
from bench.harness.processes import BenchError

LINE = '{"n":200,"in_flight":16,"size":128,"per_s":1000,"p50_ms":0.500,"p99_ms":2.000,"max_ms":3.250,"rejected":0}\n'


def test_parses_output() -> None:
    assert Measurement.parse(LINE) == Measurement(updates=200, per_s=1000.0, p50_ms=0.5, p99_ms=2.0)


@pytest.mark.parametrize("text", ["", "no leader\n", "[]", "{}", LINE.replace('"per_s":1000', '"per_s":null')])
def test_rejects_invalid_output(text: str) -> None:
    with pytest.raises(BenchError, match="invalid output"):
        Measurement.parse(text)


def test_fails_on_rejected_updates() -> None:
    with pytest.raises(BenchError, match="7 of 200 updates were rejected"):
        Measurement.parse(LINE.replace('"rejected":0', '"rejected":7'))


@pytest.mark.parametrize("per_s", [10.0, 400.0, 20_000.0, 500_000.0])
@pytest.mark.parametrize("load", [Load(1), Load(64)])
def test_calibrates_to_requested_duration(per_s: float, load: Load) -> None:
    result = measure_for(lambda _, count, timeout: Measurement(count, per_s, 1.0, 1.0), load, 3.0)
    assert result.duration_s == pytest.approx(3.0, rel=0.01) or result.updates == 2 * load.in_flight
