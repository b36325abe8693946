"""The ``zmqraft`` command. Requires the ``cli`` extra.

Each command or command group is a module or package of the same name. Errors are printed as one line on standard
error, with a nonzero exit status; a traceback is a bug.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
from collections.abc import Iterator, Sequence

from zmqraft._process import restore_default_action
from zmqraft.cli.signals import exit_at_once, stop_signals

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status. ``arguments`` defaults to ``sys.argv[1:]``."""
    _reserve_standard_streams()
    # Detect "zmqraft run" and "zmqraft kv run". A caller that passes arguments keeps its own signal handlers.
    is_server = arguments is None and (sys.argv[1:2] == ["run"] or sys.argv[1:3] == ["kv", "run"])
    if is_server:
        # Importing the server can take a second, and only then does `run_peer` install its signal handlers. Until
        # then, a signal must end the process with the status of a clean shutdown.
        for number in stop_signals():
            signal.signal(number, exit_at_once)
    elif arguments is None and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        restore_default_action(signal.SIGTERM)  # As process 1 of a container, the command would ignore the signal.
    try:
        try:
            # A caller that passes arguments also keeps its own garbage collector.
            with _permanent_objects() if arguments is None else contextlib.nullcontext():
                from zmqraft.cli.commands import preload, run_command

                if arguments is None and len(sys.argv) > 1:
                    preload(sys.argv[1])
        except ModuleNotFoundError as error:
            if error.name != "click":
                raise
            print(
                "zmqraft: click is not installed; in a checkout of zmqraft, run: pip install '.[cli]'", file=sys.stderr
            )
            return 2
        from zmqraft._logging import EXIT_WAIT, LOG_QUEUE

        status = run_command(arguments)
        if arguments is None and status != 0 and not is_server:
            _drop_unwritable_output()
        is_flushed = LOG_QUEUE.flush(EXIT_WAIT) and _flush_stderr()
        if is_server and not is_flushed:
            # A log handler is blocked, or standard error is a broken pipe. A normal exit would wait for the handler,
            # or report the broken pipe as a failure of the service.
            os._exit(status)
        return status
    except KeyboardInterrupt:
        return 128 + signal.SIGINT  # The shell's exit status for a process that a signal has killed.


@contextlib.contextmanager
def _permanent_objects() -> Iterator[None]:
    """Hide what the block imports from the garbage collector, which would scan it in vain, also at the exit."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _drop_unwritable_output() -> None:
    """Keep a write that has failed from failing again at the exit, where Python would replace the status with 120."""
    from zmqraft.cli.output import discard_output

    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError:
        discard_output()


def _flush_stderr() -> bool:
    """Flush standard error, and return whether that has worked."""
    try:
        if sys.stderr is not None:
            sys.stderr.flush()
    except OSError:
        return False
    return True


def _reserve_standard_streams() -> None:
    """Open /dev/null in place of each closed standard stream.

    Otherwise the next file opened, such as a log file, would reuse the descriptor, and anything that a library prints
    would be written into that file.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # uses the lowest free descriptor
