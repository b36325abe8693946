"""Run the ``zmqraft`` command in this process, and prepare ports and configuration files for it."""

from __future__ import annotations

import atexit
import contextlib
import io
import json
import logging
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from zmqraft.cli import main
from zmqraft.cli.signals import stop_signals

#: The timeout of every wait. It only detects hangs, so it is long enough for slow machines.
WAIT_TIMEOUT_S = 60.0
#: The sockets that hold the ports of `free_ports`, oldest first.
RESERVATIONS: list[socket.socket] = []


def run_command(*arguments: str | Path, input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run ``zmqraft`` in this process, which is much faster than starting a child process."""
    root = logging.getLogger()
    log_handlers, log_level = root.handlers[:], root.level
    handlers = {number: signal.getsignal(number) for number in stop_signals()}
    with contextlib.ExitStack() as stack:
        # The command needs streams with file descriptors.
        files = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(3)]
        stdin, stdout, stderr = (io.TextIOWrapper(file) for file in files)
        stdin.buffer.write(input)
        stdin.seek(0)
        with mock.patch.multiple(sys, stdin=stdin, stdout=stdout, stderr=stderr):
            try:
                status = main([str(argument) for argument in arguments])
            finally:
                root.handlers[:] = log_handlers
                # Unlike an assignment, this clears the levels that loggers in other threads have cached meanwhile.
                root.setLevel(log_level)
                for number, handler in handlers.items():
                    signal.signal(number, handler)
        output = []
        for stream in (stdout, stderr):
            stream.seek(0)
            output.append(stream.buffer.read())
        return subprocess.CompletedProcess(arguments, status, *output)


def printed(*arguments: str | Path, input: bytes = b"") -> bytes:
    """Run ``zmqraft``, which must succeed without a message, and return its standard output."""
    result = run_command(*arguments, input=input)
    assert (result.returncode, result.stderr.decode()) == (0, "")
    return result.stdout


def assert_fails_in_one_line(result: subprocess.CompletedProcess[bytes], *fragments: str) -> None:
    """Check that a command failed and printed only one line, to standard error, with all fragments."""
    lines = result.stderr.decode().splitlines()
    assert result.returncode not in (0, -signal.SIGKILL), result
    assert result.stdout == b"", result
    assert len(lines) == 1, result.stderr.decode()
    for fragment in fragments:
        assert fragment in lines[0]


def free_ports(count: int) -> list[int]:
    """Reserve ports until the innermost `releasing_ports` ends, which is with the test or the module's fixtures.

    The kernel gives them to no other socket, not even while their server is down. A server must set SO_REUSEADDR to
    bind one, as libzmq, Node.js and `socket.create_server` do.
    """
    holders = [socket.socket() for _ in range(count)]
    RESERVATIONS.extend(holders)
    for holder in holders:
        holder.bind(("", 0))
        # Only after the bind, which could otherwise share the port of another holder.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return [holder.getsockname()[1] for holder in holders]


def free_url() -> str:
    return f"tcp://127.0.0.1:{free_ports(1)[0]}"


@contextlib.contextmanager
def releasing_ports() -> Iterator[None]:
    """Release the ports that were reserved within the block, since each costs a file descriptor."""
    count_before = len(RESERVATIONS)
    try:
        yield
    finally:
        _release_ports(count_before)


@atexit.register
def _release_ports(count_kept: int = 0) -> None:
    while len(RESERVATIONS) > count_kept:
        RESERVATIONS.pop().close()


def replace_ports(text: str, ports: dict[int, int] | None = None) -> str:
    """Replace the ports 8000 to 8999 in an example. That takes one pass, because 38047 contains 8047.

    ``ports`` has the replacements. Missing ones are reserved and added, so that several texts can share them.
    """
    ports = {} if ports is None else ports

    def replacement(match: re.Match[str]) -> str:
        port = int(match[0])
        if port not in ports:
            (ports[port],) = free_ports(1)
        return str(ports[port])

    return re.sub(r"\b8\d{3}\b", replacement, text)


def command_lines() -> Iterator[str]:
    """Yield the command lines of all processes."""
    import psutil  # Most processes that import this module do not need it.

    for pid in psutil.pids():
        # The process may exit at any moment, or belong to another user.
        with contextlib.suppress(psutil.Error, OSError):
            yield " ".join(psutil.Process(pid).cmdline())


def write_config(directory: Path, peers: Sequence[Any], **settings: Any) -> Path:
    """Write a configuration file for peers with their data below ``directory``. Settings that are None are omitted."""
    section = {"peers": peers, "data": {"path": str(directory / "data"), "appendIdToPath": True}, **settings}
    path = directory / "zmqraft.json"
    path.write_text(json.dumps({"raft": {name: value for name, value in section.items() if value is not None}}))
    return path
