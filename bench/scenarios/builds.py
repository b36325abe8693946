"""What the compiled modules gain over their pure-Python fallbacks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from bench.harness import machine
from bench.harness.loadgen import Load
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError
from bench.harness.report import DOCS, markdown_table, ratio, replace_table
from bench.scenarios.operations import ENTRY_COUNT, Operations, cpu_timer
from bench.scenarios.sweep import run_rounds
from bench.systems.zmqraft import SLOW_ELECTIONS, ZmqRaft
from support.builds import COMPILED, PURE
from zmqraft._accel import EXTENSIONS

_OPERATIONS = {
    "frames: encode entries": f"encoding {ENTRY_COUNT:,} entries as frames",
    "log_index: batch from frames": f"indexing {ENTRY_COUNT:,} entries",
}
_SINGLE = Load(1)
_FULL = Load(1024)


class _PureZmqRaft(ZmqRaft):
    name = "pure Python"
    command = ("env", "ZMQRAFT_REQUIRE_EXTENSIONS=0", "ZMQRAFT_NO_EXTENSIONS=1", *ZmqRaft.command)


def _row(
    label: str, form: str, compiled: Sequence[float], pure: Sequence[float], *, is_rate: bool = False
) -> list[str]:
    speedup = ratio(compiled, pure, digits=1) if is_rate else ratio(pure, compiled, digits=1)
    return [label, form.format(median(pure)), speedup]


def _operation_rows(rounds: int) -> Iterator[list[str]]:
    operations = [dict(Operations(build)) for build in (COMPILED, PURE)]
    for name, label in _OPERATIONS.items():
        timers = [cpu_timer(each[name]) for each in operations]
        samples = [[timer() * 1e6 for timer in timers] for _ in range(rounds)]
        yield _row(label, "{:,.0f} µs", *zip(*samples, strict=True))


def _cluster_rows(directory: Path, rounds: int, seconds: float) -> Iterator[list[str]]:
    systems = [ZmqRaft(**SLOW_ELECTIONS), _PureZmqRaft(**SLOW_ELECTIONS)]
    results = run_rounds(systems, [_SINGLE, _FULL], directory, rounds, seconds)
    latencies = [[each.p50_ms for each in results[_SINGLE][system.name]] for system in systems]
    yield _row("one write to three peers", "{:.2f} ms", *latencies)
    rates = [[each.per_s for each in results[_FULL][system.name]] for system in systems]
    yield _row(f"writes, {_FULL.in_flight:,} in flight", "{:,.0f}/s", *rates, is_rate=True)


@scenario
@rounds_option(default=3)
@seconds_option(default=1.0)
@docs_option
def builds(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Compare the compiled build with pure Python."""
    if not EXTENSIONS:
        raise BenchError("this needs the compiled modules")
    environment = machine.describe(directory, rounds)
    rows = [*_operation_rows(rounds), *_cluster_rows(directory, rounds, seconds)]
    table = markdown_table(["operation", "pure Python", "speedup if compiled (range)"], rows)
    text = f"{table}\n\n{environment}"
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
