"""The verdicts of ``python -m bench goals``."""

from __future__ import annotations

import pytest

from bench.scenarios.goals import GOALS, result


@pytest.mark.parametrize(
    ("row", "ours", "other", "expected"),
    [
        ("put", [10, 3000, 9000], [1000, 1500, 1000], "3,000/s|NATS JetStream: 1,000/s|3.00 (0.01 to 9.00)|≥ 2|met"),
        ("put", [1900], [1000], "1,900/s|NATS JetStream: 1,000/s|1.90 (1.90 to 1.90)|≥ 2|missed"),
        ("put", [2900], None, "2,900/s|NATS JetStream: not installed|-|≥ 2|-"),
        ("get", [3], [5], "3.00 ms|etcd: 5.00 ms|0.60 (0.60 to 0.60)|≤ 0.6|met"),
        ("get", [4], [2], "4.00 ms|etcd: 2.00 ms|2.00 (2.00 to 2.00)|≤ 0.6|missed"),
        ("django", [5], [2], "5.00 ms|Redis: 2.00 ms|2.50 (2.50 to 2.50)|-|-"),
        ("log", None, None, "not measured|baseline: not installed|-|≥ 0.85|-"),
        ("failover", [50, 60, 900], None, "60.0 ms|-|-|≤ 80 ms|met"),
        ("flap", [0, 0, 1], None, "1|-|-|≤ 0|missed"),
    ],
)
def test_reports_ratio_and_result(row: str, ours: list[float] | None, other: list[float] | None, expected: str) -> None:
    goal = next(each for each in GOALS if each.row == row)
    samples = {figure: values for figure, values in ((goal.ours, ours), (goal.reference, other)) if values}
    assert "|".join(result(goal, samples)[1:]) == expected
