"""Runs the rows, with one installation or two.

Each side is a `Worker` with its own setup. The sides take turns, and a turn ends only once the side is idle again.
"""

from __future__ import annotations

import contextlib
import gc
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from bench.features.inputs import Inputs
from bench.features.installation import Installation
from bench.features.row import Row, Trial
from bench.features.rows import ROWS
from bench.harness.processes import BenchError, Worker, adopt_children, total_cpu_time, wait_until
from bench.harness.report import progress

#: A side that uses less than this fraction of a core is idle. Heartbeats take a few percent.
_IDLE_USAGE_MAX = 0.1
_IDLE_SAMPLE_S = 0.1


class Sample(NamedTuple):
    """The result of one `Trial`."""

    #: The elapsed time or, for an idle row, the CPU time.
    seconds: float
    cpu_s: float
    operations: float


class Result(NamedTuple):
    row: Row
    count: int
    #: The samples of each side, by round. Empty if the row has failed.
    sides: list[list[Sample]]


def measure(
    rows: Iterable[Row], inputs: Inputs, installations: Sequence[Installation], rounds: int, directory: Path
) -> Iterator[Result]:
    """Yield the result of each row. A row that fails is reported, and the others continue on a new setup."""
    groups: dict[object, list[Row]] = {}
    for row in rows:
        size = inputs.count(row.sizes) if row.setup.is_sized else None
        groups.setdefault((row.setup, size, row.uses_zmqraft), []).append(row)
    for pending in groups.values():
        while pending:
            try:
                with _prepared_sides(pending[0], inputs, installations, directory) as sides:
                    while pending:
                        samples = _take_turns(pending[0], sides, rounds)
                        row = pending.pop(0)
                        yield Result(row, inputs.count(row.sizes), samples)
            except BenchError as error:
                row = pending.pop(0)
                progress(f"{row.name} failed: {error}")
                yield Result(row, inputs.count(row.sizes), [])


@contextlib.contextmanager
def _prepared_sides(
    row: Row, inputs: Inputs, installations: Sequence[Installation], base: Path
) -> Iterator[list[Worker]]:
    with contextlib.ExitStack() as stack:
        sides = []
        for installation in installations if row.uses_zmqraft else installations[:1]:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=base, ignore_cleanup_errors=True)))
            arguments = (installation, row.name, inputs, directory)
            side = Worker(
                directory / "side.out", _serve, *arguments, python=installation.python, **installation.environment
            )
            side.name = installation.python
            sides.append(stack.enter_context(side))
        for side in sides:
            side.receive()
        yield sides


def _take_turns(row: Row, sides: Sequence[Worker], rounds: int) -> list[list[Sample]]:
    samples: dict[Worker, list[Sample]] = {side: [] for side in sides}
    for number in range(rounds):
        for side in reversed(sides) if number % 2 else sides:
            with _watching([other for other in sides if other is not side], row):
                samples[side].append(side.request(row.name))
    return list(samples.values())


@contextlib.contextmanager
def _watching(idle_sides: Sequence[Worker], row: Row) -> Iterator[None]:
    """Warn if a side does not stay idle during the block, for example because it takes a snapshot."""
    started = time.perf_counter()
    cpu_before = [side.request() for side in idle_sides]
    yield
    for side, before in zip(idle_sides, cpu_before, strict=True):
        usage = (side.request() - before) / (time.perf_counter() - started)
        if usage > _IDLE_USAGE_MAX:
            progress(f"warning: {row.name}: {side.name} used {usage:.0%} of a core during the other side's turn")


def _serve(connection: Connection, installation: Installation, first: str, inputs: Inputs, directory: Path) -> None:
    """Prepare the setup of a row. Then respond to a row's name with a `Sample`, and to None with the CPU time."""

    def new_trial(row: Row) -> Trial:
        return Trial(inputs, inputs.count(row.sizes), directory)

    adopt_children()
    installation.verify(directory)
    with ROWS[first].setup.prepare(new_trial(ROWS[first])) as prepared:
        _wait_until_idle()
        connection.send("ready")
        while True:
            if (name := connection.recv()) is None:
                connection.send(total_cpu_time())
                continue
            row = ROWS[name]
            trial = new_trial(row)
            row.function(prepared, trial)
            _wait_until_idle()
            connection.send(Sample(trial.cpu_s if row.is_idle else trial.wall_s, trial.cpu_s, trial.operations))


def _wait_until_idle() -> None:
    def is_idle() -> bool:
        before = total_cpu_time()
        time.sleep(_IDLE_SAMPLE_S)
        return total_cpu_time() - before < _IDLE_USAGE_MAX * _IDLE_SAMPLE_S

    gc.collect()
    wait_until(is_idle, "the servers to become idle", [], interval=0)
