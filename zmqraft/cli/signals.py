"""The signals that stop ``zmqraft run`` and ``zmqraft kv run``."""

from __future__ import annotations

import os
import signal
import sys
import types


def exit_at_once(number: int, frame: types.FrameType | None) -> None:
    """Handle a signal while no peer runs yet, with the status of a clean shutdown."""
    os._exit(0)


def stop_signals() -> list[signal.Signals]:
    """Return SIGINT and SIGTERM, and also SIGHUP if it would kill the process.

    SIGHUP does not kill a process under ``nohup``, process 1, or an application that has a handler for it.
    """
    numbers = [signal.SIGINT, signal.SIGTERM]
    if sys.platform == "win32" or os.getpid() == 1:
        return numbers
    if signal.getsignal(signal.SIGHUP) in (signal.SIG_DFL, exit_at_once):
        numbers.append(signal.SIGHUP)
    return numbers
