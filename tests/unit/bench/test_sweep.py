"""The order of measurements in the concurrency sweep, and its report."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from bench.harness.loadgen import Load, Measurement
from bench.harness.report import DOCS, replace_table
from bench.scenarios.sweep import run_rounds, throughput_table


def samples(*rates: float) -> list[Measurement]:
    return [Measurement(1000, per_s, 1.0, 2.0) for per_s in rates]


def test_interleaves_and_rotates_systems(tmp_path: Path) -> None:
    systems = MagicMock()
    for name in "ab":
        getattr(systems, name).configure_mock(name=name, measure=lambda *_: samples(1000)[0])
    results = run_rounds([systems.a, systems.b], [Load(1), Load(64)], tmp_path, rounds=2, seconds=0.1)
    assert "".join(name[0] for name, _, _ in systems.method_calls) == "abab" + "baba"
    assert results[Load(64)] == {"a": samples(1000, 1000), "b": samples(1000, 1000)}


def test_reports_median_and_fraction_of_baseline() -> None:
    results = {
        Load(64): {"baseline": samples(10_000, 20_000, 90_000), "zmqraft": samples(12_345, 100, 15_000)},
        Load(64, 4096): {"baseline": samples(10), "zmqraft": samples(5)},
    }
    assert throughput_table(results).splitlines()[2:] == [
        "| 64             |   20,000 | 12,345 (0.62) |",
        "| 64, 4 KiB each |       10 |      5 (0.50) |",
    ]


@pytest.mark.parametrize(
    "columns",
    [
        "system | latency",
        "benchmark | zmqraft",
        "variant | compared with",
        "the backup has | appends to replay",
        "in flight | baseline",
        "streaming | zmqraft",
        "calls | zmqraft",
        "SQL statements | zmqraft",
        "calls in flight | events per entry",
        "step | elapsed time",
        "item | bytes",
        "peak MiB with rows | snapshot",
        "operation | at 2 ms",
        "setup | leader's CPU time per write",
        "1,000,000 keys, 180 s | zmqraft",
    ],
)
def test_replaces_table_in_docs(tmp_path: Path, columns: str) -> None:
    page, new = tmp_path / "page.md", f"| {columns} |\n| --- | --- |\n| 1 | 2 |\n\nMeasured here."
    before = (DOCS / "performance.md").read_text()
    page.write_text(before)
    replace_table(page, new)
    head, found, tail = page.read_text().partition(f"\n\n{new}\n\n")
    assert found
    assert before.startswith(head)
    assert before.endswith(tail)


def test_describes_the_machine_once(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("Measured on a Xeon.\n\n| a | b |\n| 1 | 2 |\n\nOne run.\n\nText.\n")
    replace_table(page, "| a | b |\n| 3 | 4 |\n\nMeasured on an EPYC.\nTwo runs.")
    assert page.read_text() == "Measured on an EPYC.\n\n| a | b |\n| 3 | 4 |\n\nTwo runs.\n\nText.\n"


def test_table_without_a_caption_keeps_the_next_paragraph(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("| a | b |\n| 1 | 2 |\n\nText.\n\n")
    replace_table(page, "| a | b |\n| 3 | 4 |")
    assert page.read_text() == "| a | b |\n| 3 | 4 |\n\nText.\n\n"
