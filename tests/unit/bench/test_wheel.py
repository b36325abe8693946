"""The verdict of ``python -m bench wheel``."""

from __future__ import annotations

import pytest

from bench.harness.processes import BenchError
from bench.scenarios.wheel import Sample, check_ratio


def test_rejects_slow_wheel() -> None:
    with pytest.raises(BenchError, match=r"the wheel needs 1\.25 \(0\.50 to 1\.30\) times"):
        check_ratio([Sample(4, 5), Sample(4, 2), Sample(10, 13)])


def test_one_slow_sample_is_noise(capsys: pytest.CaptureFixture[str]) -> None:
    check_ratio([Sample(20, 23), Sample(4, 12), Sample(10, 10)])
    assert "the wheel needs 1.15 " in capsys.readouterr().out
