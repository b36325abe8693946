"""The verdicts of ``python -m bench goals``."""

from __future__ import annotations

import pytest

from bench.scenarios.goals import GOALS, result


@pytest.mark.parametrize(
    ("row", "ours", "other", "expected"),
    [
        ("put", [1, 3000, 9000], [1000], "3,000/s|NATS JetStream: 1,000/s|3.00|≥ 3|met"),
        ("put", [2900], [1000], "2,900/s|NATS JetStream: 1,000/s|2.90|≥ 3|missed"),
        ("put", [2900], None, "2,900/s|NATS JetStream: not installed|-|≥ 3|-"),
        ("watch", [2], [4], "2.00 ms|etcd: 4.00 ms|0.50|≤ 1|met"),
        ("watch", [4], [2], "4.00 ms|etcd: 2.00 ms|2.00|≤ 1|missed"),
        ("busy", [5], [2], "5.00 ms|idle: 2.00 ms|2.50|≤ 2.5|met"),
        ("log", [840], [1000], "840/s|baseline: 1,000/s|0.84|≥ 0.85|missed"),
        ("log", None, None, "not measured|baseline: not installed|-|≥ 0.85|-"),
        ("failover", [50, 60, 900], None, "60.0 ms|-|-|≤ 80 ms|met"),
        ("flap", [0, 0, 1], None, "1|-|-|≤ 0|missed"),
    ],
)
def test_reports_ratio_and_result(row: str, ours: list[float] | None, other: list[float] | None, expected: str) -> None:
    goal = next(each for each in GOALS if each.row == row)
    samples = {figure: values for figure, values in ((goal.ours, ours), (goal.reference, other)) if values}
    assert "|".join(result(goal, samples)[1:]) == expected
