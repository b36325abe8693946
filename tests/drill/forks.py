"""Starts peers by forking a process that has imported zmqraft, because the imports cost a second of CPU time per start.

``python -m drill.forks`` is that process. It reads one JSON request per line, and answers with one line.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from drill import peer
from support.command import WAIT_TIMEOUT_S
from support.process import PYTHON, Process

#: The modules that a peer imports only when it starts.
_LATE_IMPORTS = ("zmqraft.cli.commands", "zmqraft.cli.run", "zmqraft.asyncio.peer", "zmqraft.server.monitor.server")


class ForkServer(Process):
    """The parent of all peers of a cluster. They are killed with it."""

    def __init__(self) -> None:
        super().__init__(*PYTHON, "-m", "drill.forks", group=True, env={"PYTHONDONTWRITEBYTECODE": None})

    def request(self, **fields: Any) -> Any:
        self.send(json.dumps(fields))
        return json.loads(self.readline())


class ForkedPeer:
    """A process that runs `peer.main` in ``directory``, with those methods of `Process` that a cluster needs.

    Its output is appended to the file "peer.log" there.
    """

    def __init__(self, server: ForkServer, directory: Path, arguments: Sequence[str | Path]) -> None:
        self._server = server
        self._log_path = directory / "peer.log"
        with self._log_path.open("a") as log:
            print(time.strftime("--- %T"), *arguments, file=log)
            self._log_offset = log.tell()
        self._status: int | None = None
        self._pid = server.request(directory=str(directory), arguments=[*map(str, arguments)])

    def __repr__(self) -> str:
        return "\n".join([f"{self._log_path}, exit status {self.poll()}:", *self.log[-20:]])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def log(self) -> list[str]:
        return self._log_path.read_bytes()[self._log_offset :].decode(errors="replace").splitlines()

    def poll(self) -> int | None:
        if self._status is None:
            self._status = self._server.request(pid=self._pid)
        return self._status

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int | None:
        """Send a signal, and return the exit status, or None if the process does not exit."""
        if self.poll() is None:
            os.kill(self._pid, number)
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while self.poll() is None and time.monotonic() < deadline:
            time.sleep(0.02)
        return self.poll()

    def close(self) -> None:
        self.stop(signal.SIGKILL)


def _become_peer(directory: str, arguments: list[str]) -> None:
    os.chdir(directory)
    with open("peer.log", "ab") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    sys.exit(peer.main(*arguments))


def _serve() -> None:
    for name in _LATE_IMPORTS:
        importlib.import_module(name)
    # The garbage collector of each child would copy all of these pages.
    gc.freeze()
    for line in sys.stdin:
        request = json.loads(line)
        if "pid" in request:
            pid, status = os.waitpid(request["pid"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        elif (response := os.fork()) == 0:
            _become_peer(**request)
        print(json.dumps(response), flush=True)
    # The drill is gone, and cannot stop its peers anymore.
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    _serve()
