"""Runs the command of ``zmqraft lock``, and stops it and its descendants before the lease expires.

This is a process of its own, so that it still acts if ``zmqraft lock`` is killed or paused. It runs as a script, and
imports only the standard library. Its arguments are the descriptor of a pipe, the ttl, and the command. Each `MESSAGE`
on the pipe postpones the expiry. The end of the pipe means that the lock is lost.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import select
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final

#: The `boot_time` at which the lease expires, and a signal for the command or 0.
MESSAGE: Final = struct.Struct("dq")
#: The exit status if the lock was lost. This one and the next two are those of timeout(1).
STATUS_LOST: Final = 124
_STATUS_NOT_EXECUTABLE: Final = 126
_STATUS_NOT_FOUND: Final = 127

#: The fractions of the ttl before the expiry at which to send SIGTERM and SIGKILL.
_TERMINATE_AT: Final = 0.2
_KILL_AT: Final = 0.1
#: Seconds between checks of the clock and the children.
_INTERVAL: Final = 0.01
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_IS_LINUX: Final = sys.platform == "linux"


def boot_time() -> float:
    """Return a time in seconds that all processes share, and that advances during a suspend."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def shell_status(code: int) -> int:
    """Convert a return code, which is negative after a signal, as a shell does."""
    return code if code >= 0 else 128 - code


def handle_signals(names: str, handler: Callable[[int, FrameType | None], object]) -> None:
    """Handle signals, except for ignored ones, which the command must inherit, as under nohup."""
    for name in names.split():
        if signal.getsignal(number := signal.Signals[name]) is not signal.SIG_IGN:
            signal.signal(number, handler)


def _prctl(option: int, value: int) -> None:
    if _IS_LINUX and ctypes.CDLL(None, use_errno=True).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), "prctl failed")


def _descendants() -> list[int]:
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # The process may exit at any moment.
            parent = int((path / "stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(path.name))
    found = children.pop(os.getpid(), [])
    for pid in found:
        found += children.pop(pid, [])
    return found


def _reap(command: subprocess.Popen[bytes]) -> bool:
    """Collect the children that have exited, including adopted ones, and return whether any are left."""
    try:
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == command.pid:
                command.returncode = os.waitstatus_to_exitcode(exited[1])
    except ChildProcessError:
        return False
    return True


def _send(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _stop_all(command: subprocess.Popen[bytes], kill_at: float) -> None:
    is_first = True
    while _reap(command):
        # SIGKILL is repeated, because a process may fork between the search and the signal.
        if (is_late := boot_time() >= kill_at) or is_first:
            _send(_descendants() if _IS_LINUX else [command.pid], signal.SIGKILL if is_late else signal.SIGTERM)
        is_first = False
        time.sleep(_INTERVAL)


def supervise(pipe: int, ttl: float, arguments: list[str]) -> int:
    """Run a command until it exits or the lock is lost, and return the exit status."""
    # Signals for the whole process group must not end the supervision.
    handle_signals("SIGHUP SIGINT SIGQUIT SIGTERM SIGTSTP", lambda *_: None)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    command: subprocess.Popen[bytes] | None = None
    expires_at = math.inf
    while command is None or (_reap(command) and command.returncode is None):
        if select.select([pipe], [], [], _INTERVAL)[0]:
            if not (message := os.read(pipe, MESSAGE.size)):
                break
            expires_at, number = MESSAGE.unpack(message)
            if number and command is not None:
                _send([command.pid], number)
            elif number:
                return shell_status(-number)
        elif boot_time() >= expires_at - _TERMINATE_AT * ttl:
            break
        elif command is None and expires_at < math.inf:
            try:
                command = subprocess.Popen(arguments, preexec_fn=partial(_prctl, _PR_SET_PDEATHSIG, signal.SIGKILL))
            except OSError as error:
                sys.stderr.write(f"zmqraft: cannot run {arguments[0]}: {error.strerror}\n")
                return _STATUS_NOT_FOUND if isinstance(error, FileNotFoundError) else _STATUS_NOT_EXECUTABLE
    if command is None:
        return STATUS_LOST
    status = STATUS_LOST if command.returncode is None else shell_status(command.returncode)
    _stop_all(command, expires_at - _KILL_AT * ttl)
    return status


if __name__ == "__main__":
    sys.exit(supervise(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]))
