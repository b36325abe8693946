"""Benchmarks: ``python -m bench`` for clusters, ``pytest bench/bench_speedups.py`` for the compiled modules.

Run them from a checkout or the source archive, with the ``test`` extra installed.
"""

from __future__ import annotations

import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[1]

# The benchmarks share code with the tests.
sys.path.insert(0, str(CHECKOUT / "tests"))

from support.checkout import prefer_compiled_package  # noqa: E402

prefer_compiled_package()
