"""``zmqraft lock``: run a command while holding a distributed lock."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections import deque
from typing import Final

import click

from zmqraft.cli import supervisor
from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import notice
from zmqraft.errors import LeaseLostError, LockTimeoutError
from zmqraft.replicated import Client, Lock
from zmqraft.replicated.locks import TTL

#: EX_TEMPFAIL of sysexits.h.
_STATUS_HELD: Final = 75
#: Seconds between messages to the supervisor.
_INTERVAL: Final = 0.05


@click.command()
@click.option(
    "--ttl",
    type=click.FloatRange(min=1),
    default=TTL,
    show_default=True,
    metavar="SECONDS",
    help="Time after which the lock of a dead holder is released.",
)
@click.option(
    "--wait", type=click.FloatRange(min=0), metavar="SECONDS", help="Give up after this time.  [default: no limit]"
)
@click.option("--skip-if-held", is_flag=True, help="Exit silently with 0 if the lock is held (after --wait, if given).")
@click.option("--label", help="How 'zmqraft locks list' shows this process.  [default: HOST:PID]")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND [ARGUMENT]...")
@cluster_options
def lock(
    cluster: ClusterAddress,
    name: str,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
    skip_if_held: bool,
    label: str | None,
) -> int:
    """Run a command while holding a distributed lock.

    COMMAND gets the fencing token in ZMQRAFT_LOCK_TOKEN. If the lock is lost, COMMAND gets SIGTERM, and SIGKILL before
    anyone else can get the lock. On Linux, so do its descendants, including those that remain after it has exited.

    Exits with the status of COMMAND, with 75 if --wait has expired, or with 124 if the lock was lost.
    """
    if os.name != "posix":
        raise click.ClickException("this command needs a POSIX system")
    with Client(cluster.urls, timeout=cluster.timeout, **cluster.credentials) as client:
        try:
            attempt = client.lock(name, ttl=ttl, timeout=0 if wait is None and skip_if_held else wait, label=label)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        # A waiter that is terminated leaves the queue, instead of delaying the others by its ttl.
        supervisor.handle_signals("SIGTERM", signal.default_int_handler)
        try:
            with attempt:
                return _run(attempt, ttl, command)
        except LockTimeoutError as error:
            if skip_if_held:
                return 0
            notice(str(error))
            return _STATUS_HELD
        except LeaseLostError as error:
            notice(str(error))
            return supervisor.STATUS_LOST


def _run(lock: Lock, ttl: float, command: tuple[str, ...]) -> int:
    """Run a command under a supervisor, and return its exit status once all its processes have ended."""
    signals: deque[int] = deque()

    def forward(number: int, _frame: object) -> None:
        # A terminal sends Ctrl-C to the command too, and a second one often means "abort the cleanup".
        if number not in (signal.SIGINT, signal.SIGQUIT) or not _is_in_foreground():
            signals.append(number)

    supervisor.handle_signals("SIGHUP SIGINT SIGQUIT SIGTERM", forward)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    arguments = [sys.executable, "-I", "-S", supervisor.__file__, str(reader), str(ttl), *command]
    environment = os.environ | {"ZMQRAFT_LOCK_TOKEN": str(lock.token)}
    with subprocess.Popen(arguments, pass_fds=[reader], env=environment) as process:
        os.close(reader)
        try:
            while process.poll() is None:
                now, seconds = supervisor.boot_time(), lock.expires_in
                if not seconds:
                    break
                with contextlib.suppress(BlockingIOError, BrokenPipeError):
                    os.write(writer, supervisor.MESSAGE.pack(now + seconds, signals.popleft() if signals else 0))
                lock.wait_lost(_INTERVAL)
        finally:
            os.close(writer)
    return supervisor.shell_status(process.returncode)


def _is_in_foreground() -> bool:
    with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
