"""The streaming benchmark reports no figure for a stream that is wrong."""

from __future__ import annotations

import pytest

from bench.harness.processes import BenchError
from bench.scenarios.streaming import Verifier, make_entry


@pytest.mark.parametrize(("number", "size"), [(0, 32), (2, 32), (1, 31)], ids=["duplicate", "gap", "truncated"])
def test_rejects_a_wrong_entry(number: int, size: int) -> None:
    verifier = Verifier(count=2, size=32)
    assert not verifier.receive(make_entry(0, 32))
    with pytest.raises(BenchError):
        verifier.receive(make_entry(number, size))
    assert verifier.receive(make_entry(1, 32))
