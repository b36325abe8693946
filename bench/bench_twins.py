"""Times each compiled module and its pure twin: ``pytest bench/bench_twins.py``.

``python -m bench check`` compares the same operations with stored ratios.
"""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.ratios import Operations
from support.builds import BUILDS, PURE


@pytest.mark.parametrize("name", [name for name, _ in Operations(PURE)])
@pytest.mark.parametrize("build", BUILDS)
def test_operation(benchmark: BenchmarkFixture, build: str, name: str) -> None:
    benchmark.group = name
    benchmark(dict(Operations(build))[name])
