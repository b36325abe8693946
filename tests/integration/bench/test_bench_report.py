"""Medians, ratios and tables in the reports of the benchmark, and the check that nothing became slower."""

from __future__ import annotations

from itertools import chain, repeat
from pathlib import Path

import pytest

from bench import ratios
from bench.ladder import Load, Results
from bench.report import rates_table, replace_table, spread_line
from bench.systems import Measurement

MANY, LARGE = Load(64, 128), Load(64, 4096)


def measured(per_s: float, p50_ms: float = 1.0, p99_ms: float = 2.0) -> Measurement:
    return Measurement(1000, per_s, p50_ms, p99_ms, 9.0)


def results_of(**rates: list[float]) -> Results:
    results = Results()
    for system, rounds in rates.items():
        for per_s in rounds:
            results.add(MANY, system, measured(per_s))
    return results


def test_the_spread_is_that_of_the_rounds() -> None:
    results = results_of(limit=[1000, 2000, 4000], ours=[500, 500, 2800])
    assert spread_line(results, "ours", "limit") == "64: 0.25 to 0.70"


def test_rates_stand_beside_their_ratio_to_the_limit() -> None:
    results = results_of(limit=[20000.0], ours=[12345.0])
    results.add(LARGE, "limit", measured(10.0))
    results.add(LARGE, "ours", measured(5.0))
    lines = rates_table(results, ["limit", "ours"], "limit").splitlines()
    assert [cell.strip() for cell in lines[2].split("|")[1:-1]] == ["64", "20,000", "12,345 (0.62)"]
    assert [cell.strip() for cell in lines[3].split("|")[1:-1]] == ["64, 4 KiB each", "10", "5 (0.50)"]


@pytest.mark.parametrize(
    ("name", "columns"), [("comparison", "system | one change"), ("performance", "in flight | limit")]
)
def test_a_table_replaces_the_one_in_the_page(checkout: Path, tmp_path: Path, name: str, columns: str) -> None:
    page, new = tmp_path / "page.md", f"| {columns} |\n| --- | --- |\n| 1 | 2 |\n\nMeasured here."
    before = (checkout / f"docs/{name}.md").read_text()
    page.write_text(before)
    replace_table(page, new)
    after = page.read_text()
    assert f"\n\n{new}\n\n" in after
    assert before.startswith(after.partition(new)[0])
    assert before.endswith(after.partition(new)[2])


def test_a_ratio_that_falls_by_more_than_a_fifth_is_noticed() -> None:
    stored = {"frames": 10.0, "limit": 0.5}
    slower = {"frames": 7.9, "limit": 0.41}
    assert ratios.fallen(ratios.medians(repeat(slower), stored), stored) == ["frames"]
    assert ratios.fallen(ratios.medians(repeat({"frames": 8.1, "limit": 0.39}), stored), stored) == ["limit"]


def test_a_disturbance_is_no_such_fall() -> None:
    stored = {"frames": 10.0}
    rounds = chain(repeat({"frames": 5.0}, ratios.ROUNDS), repeat({"frames": 9.9}))
    assert ratios.medians(rounds, stored) == {"frames": 9.9}
