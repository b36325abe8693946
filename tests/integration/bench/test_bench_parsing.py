"""Parsing of the benchmark's input: output of load generators, /proc, and profiles."""

from __future__ import annotations

import pytest

from bench.processes import BenchError
from bench.systems import Measurement

LINE = '{"n":200,"in_flight":16,"size":128,"per_s":1000,"p50_ms":0.500,"p99_ms":2.000,"max_ms":3.250,"refused":0}\n'


def test_a_line_of_the_load_generator() -> None:
    measurement = Measurement.parse(LINE)
    assert measurement == Measurement(200, 1000.0, 0.5, 2.0, 3.25)
    assert measurement.duration_s == 0.2


@pytest.mark.parametrize("text", ["", "no leader\n", "[]", "{}", LINE.replace('"per_s":1000', '"per_s":null')])
def test_what_is_no_such_line_is_refused(text: str) -> None:
    with pytest.raises(BenchError, match="not what a load generator prints"):
        Measurement.parse(text)


def test_refused_updates_are_no_measurement() -> None:
    with pytest.raises(BenchError, match="7 of 200 updates were refused"):
        Measurement.parse(LINE.replace('"refused":0', '"refused":7'))
