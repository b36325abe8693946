"""The count of Python calls must not depend on how often timers fire."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from bench.scenarios.calls import _typical_calls


class FakeProcess:
    """Makes 10 calls per operation and 3 per sample. During four operations out of five, a timer makes 200 more."""

    def __init__(self) -> None:
        self._calls = Counter[tuple[str, str]]()
        self._operation_count = 0

    def repeat(self, count: int) -> None:
        for _ in range(count):
            self._operation_count += 1
            self._calls["peer", "operation"] += 10
            if self._operation_count % 5:
                self._calls["peer", "timer"] += 200

    def request(self) -> Counter[tuple[str, str]]:
        calls = self._calls
        self._calls = Counter()
        calls["main", "sample"] += 3
        return calls


def test_timers_and_sampling_are_not_counted() -> None:
    process: Any = FakeProcess()
    (counts,) = _typical_calls([process], process.repeat, 100)
    assert sum(counts.values()) == pytest.approx(10)
