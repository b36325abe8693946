"""The `scenario` decorator, and the command-line options that scenarios share."""

from __future__ import annotations

import functools
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import click

from bench.harness.machine import describe_python, file_system
from bench.harness.processes import defer_signals
from bench.harness.report import progress
from zmqraft._accel import BUILD

POSITIVE = click.IntRange(1)
DIRECTORY = click.Path(file_okay=False, path_type=Path)

# The first two are called with ``default=``.
rounds_option = functools.partial(click.option, "--rounds", type=POSITIVE, help="Number of repetitions.")
seconds_option = functools.partial(
    click.option, "--seconds", type=click.FloatRange(0.1, 60), help="Duration of one measurement."
)
size_option = click.option("--size", type=click.IntRange(1, 1 << 20), default=128, help="Update size in bytes.")
docs_option = click.option("--docs", is_flag=True, help="Write the results into docs/.")
zmq_raft_option = click.option("--zmq-raft", type=DIRECTORY, help="Also measure zmq-raft (see install-zmq-raft).")

_working_directories: list[str] = []


def scenario(function: Callable[..., None]) -> click.Command:
    """Turn a function into a command. Its first argument is a temporary directory, which is removed afterwards."""

    @click.command()
    @click.option("--data-dir", type=DIRECTORY, help="Directory on the disk to measure. [default: $TMPDIR]")
    @functools.wraps(function)
    def command(data_dir: Path | None, **options: object) -> None:
        if data_dir is not None:
            data_dir.mkdir(parents=True, exist_ok=True)
        with defer_signals():
            _working_directories.append(tempfile.mkdtemp(prefix="zmqraft-bench-", dir=data_dir))
        try:
            directory = Path(_working_directories[-1]).resolve()
            if (kind := file_system(directory)) in ("tmpfs", "ramfs"):
                progress(f"warning: fsync is free on {kind}; use --data-dir to select a directory on a disk")
            function(directory, **options)
            progress(f"measured with {describe_python()} and zmqraft ({BUILD})")
        finally:
            remove_working_directories()

    return command


def remove_working_directories() -> None:
    """Remove the temporary directories of all scenarios. Safe to call from a signal handler."""
    for directory in _working_directories:
        shutil.rmtree(directory, ignore_errors=True)
    _working_directories.clear()
