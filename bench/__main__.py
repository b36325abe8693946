"""The command line: ``python -m bench``."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from types import FrameType

import click

from bench.features.command import features
from bench.harness.options import remove_working_directories
from bench.harness.processes import SIGNALS, BenchError, kill_all
from bench.scenarios.aging import aging
from bench.scenarios.builds import builds
from bench.scenarios.calls import calls
from bench.scenarios.check import check
from bench.scenarios.compare import compare
from bench.scenarios.distance import distance
from bench.scenarios.goals import goals
from bench.scenarios.large import large
from bench.scenarios.libraries import dqlite, hashicorp
from bench.scenarios.pipelining import pipelining
from bench.scenarios.resources import memory
from bench.scenarios.restore import restore
from bench.scenarios.retention import long_log
from bench.scenarios.scale import scale
from bench.scenarios.snapshots import snapshot_latency
from bench.scenarios.streaming import streaming
from bench.scenarios.sustained import sustained
from bench.scenarios.sweep import sweep
from bench.scenarios.wheel import wheel
from bench.systems.node import install_zmq_raft

_HELP = ["-h", "--help"]

cli = click.Group(
    help="Benchmark clusters on the loopback interface. The default command is compare.",
    context_settings={"help_option_names": _HELP, "show_default": True},
    commands=[
        aging,
        builds,
        calls,
        check,
        compare,
        distance,
        dqlite,
        features,
        goals,
        hashicorp,
        install_zmq_raft,
        large,
        long_log,
        memory,
        pipelining,
        restore,
        scale,
        snapshot_latency,
        streaming,
        sustained,
        sweep,
        wheel,
    ],
)


def _terminate(number: int, frame: FrameType | None) -> None:
    # Clean up here instead of raising: an exception could interrupt the cleanup of a ``with`` block.
    kill_all()
    remove_working_directories()
    os._exit(128 + number)


def main(arguments: Sequence[str]) -> int:
    """Run a command and return its exit status. Errors are printed as one line on standard error."""
    for number in SIGNALS:
        signal.signal(number, _terminate)
    if not arguments or (arguments[0].startswith("-") and arguments[0] not in _HELP):
        arguments = ["compare", *arguments]
    try:
        cli.main(arguments, prog_name="python -m bench", standalone_mode=False)
    except click.ClickException as error:
        print(f"bench: {error.format_message()}", file=sys.stderr)
        return error.exit_code
    except (BenchError, OSError) as error:
        print(f"bench: {' '.join(str(error).split())}", file=sys.stderr)
        return 1
    finally:
        kill_all()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
