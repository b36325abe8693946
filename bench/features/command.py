"""The command line of ``python -m bench features``."""

from __future__ import annotations

import fnmatch
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from bench.features.inputs import KEYS, VALUES, Inputs
from bench.features.installation import Installation
from bench.features.rounds import measure
from bench.features.row import Row
from bench.features.rows import ROWS
from bench.features.table import summary, table
from bench.harness import machine
from bench.harness.options import rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError
from bench.harness.report import progress


@scenario
@click.argument("patterns", nargs=-1, metavar="[ROW]...")
@click.option("--list", "is_list", is_flag=True, help="Only print the names of the rows.")
@click.option("--alone", is_flag=True, help="Skip the references that no pattern matches.")
@click.option("--against", metavar="PYTHON", type=click.Path(exists=True, dir_okay=False), help="Also use its zmqraft.")
@rounds_option(default=3)
@click.option("--large/--small", "is_large", help="Most large inputs have ten times the size.")
@click.option("--scale", type=click.FloatRange(0, min_open=True), default=1.0, help="Multiply the sizes.")
@click.option("--entry-size", type=click.IntRange(2, 1 << 20), default=128, help="The size of a log entry in bytes.")
@click.option("--keys", type=click.Choice([*KEYS]), default="str", help="KeyValue takes only str and non-ascii.")
@click.option("--values", type=click.Choice([*VALUES]), help="[default: str, but dataclass in a table]")
@seconds_option(default=10.0, help="Duration of an idle row.")
def features(
    directory: Path,
    patterns: Sequence[str],
    is_list: bool,
    alone: bool,
    against: str | None,
    rounds: int,
    **options: Any,
) -> None:
    """Time every interface beside a reference.

    ROW is a name or a shell pattern. The default is all rows. With --against, the gain is the other installation's
    time divided by this one's, in the same round.
    """
    rows = _select(patterns or ["*"], alone)
    if is_list:
        print("\n".join(row.name for row in rows))
        return
    inputs = Inputs(**options)
    rows = [row for row in rows if _can_run(row, inputs)]
    environment = machine.describe(directory, rounds)
    installations = [Installation.current(directory)]
    if against:
        installations.append(Installation.of(against, directory))
    for installation in installations:
        installation.warm_up(directory)
    sides = " against ".join(str(installation.package) for installation in installations)
    progress(f"measuring {sides}")
    succeeded, failed = [], []
    for result in measure(rows, inputs, installations, rounds, directory):
        if result.sides:
            progress(summary(result))
            succeeded.append(result)
        else:
            failed.append(result.row.name)
    succeeded.sort(key=lambda result: result.row.name)
    print(f"{table(succeeded)}\n{environment}\nThe code is {sides}.")
    if failed:
        raise BenchError(f"these rows failed: {', '.join(failed)}")


def _select(patterns: Sequence[str], is_alone: bool) -> list[Row]:
    names: set[str | None] = set()
    for pattern in patterns:
        if not (matches := fnmatch.filter(ROWS, pattern)):
            raise click.UsageError(f"no row matches {pattern!r}; see --list")
        names.update(matches)
        if not is_alone:
            names.update(ROWS[name].reference for name in matches)
    return [row for row in ROWS.values() if row.name in names]


def _can_run(row: Row, inputs: Inputs) -> bool:
    reason = row.setup.missing_dependency()
    if inputs.values == "dataclass" and not row.takes_dataclasses:
        reason = "the command cannot read dataclasses"
    if reason:
        progress(f"skipping {row.name}: {reason}")
    return not reason
