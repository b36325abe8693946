"""Microbenchmarks of the compiled modules and their pure-Python fallbacks: ``pytest bench/bench_speedups.py``.

``python -m bench check`` compares the same operations with stored ratios.
"""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.scenarios.operations import Operations
from support.builds import BUILDS, PURE


@pytest.mark.parametrize("name", [name for name, _ in Operations(PURE)])
@pytest.mark.parametrize("build", BUILDS)
def test_operation(benchmark: BenchmarkFixture, build: str, name: str) -> None:
    benchmark.group = name
    benchmark(dict(Operations(build))[name])
