"""Run the ``zmqraft`` command in this process, and prepare ports and configuration files for it."""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import SystemRandom
from typing import Any
from unittest import mock

from zmqraft.cli import main

#: The timeout of every wait. It only detects hangs, so it is long enough for slow machines.
WAIT_TIMEOUT_S = 60.0
#: Below the ports of ``zmqraft demo``, and below the ephemeral ports, which start at 32768 (Linux) or 49152.
_PORT_MIN, _PORT_STOP = 10_000, 28_000
_PORTS = SystemRandom()
#: Each xdist worker uses a disjoint set of ports.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_used_ports: set[int] = set()


def run_command(*arguments: str | Path, input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run ``zmqraft`` in this process, which is much faster than starting a child process."""
    root = logging.getLogger()
    log_handlers, log_level = root.handlers[:], root.level
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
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
    """Return ports on the loopback interface that are free and were not returned before.

    They are outside the ephemeral range, so no outgoing connection can occupy one before a peer binds it.
    """
    ports: list[int] = []
    while len(ports) < count:
        port = _PORTS.randrange(_PORT_MIN + _WORKER, _PORT_STOP, _WORKERS)
        # Tests replace the ports 8000 to 8999 in examples one after another, so a replacement must not contain one.
        if port % 10_000 // 1000 != 8 and port not in _used_ports and _is_free(port):
            _used_ports.add(port)
            ports.append(port)
    return ports


def free_url() -> str:
    return f"tcp://127.0.0.1:{free_ports(1)[0]}"


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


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
