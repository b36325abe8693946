"""Install zmq-raft from npm, and run our scripts for it. They find it through NODE_PATH."""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import shutil
import threading
from pathlib import Path
from typing import Any, Self

from support.command import WAIT_TIMEOUT_S
from support.process import Process, run_checked, run_process

#: With `ZMQRAFT_INTEROP_LONG=1`, the interop tests try more random cases and all combinations.
LONG = os.environ.get("ZMQRAFT_INTEROP_LONG", "0") != "0"
INTEROP = Path(__file__).resolve().parents[2] / "interop"
_INSTALL_TIMEOUT_S = 600.0
#: Compile zmq-raft's binding for the installed libzmq.
_INSTALL_VARIABLES = {"npm_config_zmq_external": "true"}
_TOOLS = ("node", "npm", "pkg-config", "c++")


class NodeCallError(Exception):
    """An error that zmq-raft raised in a script. ``name`` is the name of the JavaScript error."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(f"{name}: {message}")
        self.name = name
        self.message = message


def missing_for_node() -> str | None:
    """Return the first requirement of zmq-raft that this machine lacks, or None."""
    for tool in _TOOLS:
        if shutil.which(tool) is None:
            return f"{tool} is missing"
    found = run_process("pkg-config", "--exists", "libzmq")
    return None if found.returncode == 0 else "libzmq's headers are missing (Debian: libzmq3-dev)"


def install_modules(directory: Path) -> Path:
    """Return the node_modules for tests/interop/package.json below ``directory``. Install them if necessary."""
    manifest = directory / "package.json"
    expected = (INTEROP / "package.json").read_bytes()
    modules = directory / "node_modules"
    done = directory / "installed"
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        # One xdist worker installs them, and the others wait.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (done.exists() and manifest.read_bytes() == expected):
            done.unlink(missing_ok=True)
            shutil.rmtree(modules, ignore_errors=True)
            manifest.write_bytes(expected)
            command = ("npm", "install", "--no-audit", "--no-fund", "--no-package-lock")
            run_checked(*command, cwd=directory, env=_INSTALL_VARIABLES, timeout=_INSTALL_TIMEOUT_S)
            done.touch()
    return modules


class NodeProcess(Process):
    """One of our scripts for zmq-raft, which responds to calls and reports events. Threads may share it.

    Attributes:
        events: All events so far, oldest first.
    """

    def __init__(self, script: str, *arguments: str | Path) -> None:
        self.events: list[dict[str, Any]] = []
        self._responses: dict[int, dict[str, Any]] = {}
        self._numbers = itertools.count(1)
        self._sending = threading.Lock()
        super().__init__("node", INTEROP / "node" / script, *arguments)

    def __repr__(self) -> str:
        return f"{super().__repr__()}\n{str(self.events[-3:])[-2000:]}"

    def call(self, op: str, **parameters: Any) -> Any:
        """Call an operation of the script, and return its result. Raise NodeCallError if zmq-raft raised an error."""
        with self._sending:
            number = next(self._numbers)
            self.send(json.dumps({"call": number, "op": op, **parameters}))
        self.wait_until(lambda: number in self._responses, f"a response to {op}", 2 * WAIT_TIMEOUT_S)
        response = self._responses.pop(number)
        if "error" in response:
            raise NodeCallError(**response["error"])
        return response.get("value")

    def wait_event(self, *names: str) -> None:
        """Wait for an event with one of these names."""
        self.wait_until(lambda: any(each["event"] in names for each in self.events), f"one of the events {names}")

    def wait_ready(self) -> Self:
        self.wait_event("ready")
        return self

    def stop(self) -> int:
        """Close stdin, which makes the script shut down. Return the exit status."""
        self.stdin.close()
        return self.finish()

    def _on_output(self, line: str) -> None:
        message = json.loads(line)
        if "event" in message:
            self.events.append(message)
        else:
            self._responses[message["call"]] = message
