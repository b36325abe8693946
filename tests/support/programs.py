"""Programs as users write them, in processes of their own."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import zmqraft
from support.command import WAIT_TIMEOUT_S, free_ports
from support.local_cluster import wait_for

#: The addresses in the programs, which are those of the peers a, b and c.
ADDRESSES = ("127.0.0.1:8047", "127.0.0.1:8147", "127.0.0.1:8247")


class Programs:
    """Programs in a directory, and their processes. What each process prints and logs goes to files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        #: The addresses that the peers get instead.
        self.peers = dict(zip("abc", (f"127.0.0.1:{port}" for port in free_ports(3)), strict=True))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def write(self, name: str, source: str) -> None:
        """Write a program to the directory, with free ports."""
        for old, new in zip(ADDRESSES, self.peers.values(), strict=True):
            assert old in source
            source = source.replace(old, new)
        (self.directory / name).write_text(source, encoding="utf-8")

    def start(
        self, process: str, *arguments: str, prefix: Sequence[str] = (), **environment: str
    ) -> subprocess.Popen[bytes]:
        """Run Python with some arguments, and call the process by a name. ``prefix`` is a command that runs it."""
        # In one file, a message could come between a printed line and its end, which `print` writes separately.
        out, err = self._files(process)
        with out.open("ab") as output, err.open("ab") as errors:
            self.processes[process] = subprocess.Popen(
                [*prefix, sys.executable, "-u", *arguments],
                cwd=self.directory,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=errors,
                env={**os.environ, "PYTHONPATH": str(Path(zmqraft.__file__).parents[1]), **environment},
                # The workers of a web server must end with it.
                start_new_session=True,
            )
        return self.processes[process]

    def kill(self, process: str) -> None:
        with self.processes.pop(process) as killed, contextlib.suppress(ProcessLookupError):
            os.killpg(killed.pid, signal.SIGKILL)

    def stop(self, process: str) -> None:
        """End a process as Ctrl-C does, and wait for that."""
        self.processes[process].send_signal(signal.SIGINT)
        self.processes[process].wait(WAIT_TIMEOUT_S)
        self.kill(process)

    def close(self) -> None:
        """Kill all processes."""
        for process in [*self.processes]:
            self.kill(process)

    def lines(self, process: str) -> list[str]:
        """Return what a process has printed, and then what it has logged."""
        return [line for file in self._files(process) for line in file.read_text(encoding="utf-8").splitlines()]

    def _files(self, process: str) -> tuple[Path, Path]:
        return self.directory / f"{process}.out", self.directory / f"{process}.err"

    def wait_for_lines(self, process: str, pattern: str, count: int = 1) -> list[str]:
        """Wait until a process has printed some lines that match a pattern. Return all of them."""

        def found() -> list[str]:
            return [line for line in self.lines(process) if re.fullmatch(pattern, line)]

        try:
            wait_for(lambda: len(found()) >= count, f"{count} lines like {pattern!r}")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{process} printed {self.lines(process)}") from None
        return found()
