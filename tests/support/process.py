"""Child processes of the tests. `process_cluster` builds clusters from them."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Self

import zmqraft
from support.command import RESERVATIONS, WAIT_TIMEOUT_S

PYTHON = (sys.executable, "-W", "error")
ZMQRAFT = (*PYTHON, "-m", "zmqraft")
#: Lets child processes import the zmqraft under test, and the test packages.
PYTHONPATH = os.pathsep.join([str(Path(zmqraft.__file__).resolve().parents[1]), str(Path(__file__).parents[1])])
#: The environment of peers that reach each other through proxies.
PROXIED = {"PYTHONPATH": os.pathsep.join([str(Path(__file__).parent / "network/proxied"), PYTHONPATH])}

#: The line that a peer with objects logs on its first start.
NEW_CLUSTER_WARNING = re.compile(r"^\w+: (?:created a new, empty cluster|for development only).*\n", re.MULTILINE)
#: Signs of a crash, of damaged data, or of an exception in one of our threads, in an error or in any output.
ALARMING = re.compile(
    r"diverged|InvariantError|stopped by an|Exception in thread|UnhandledThread|Fatal Python error|Assertion failed:"
    r"|(assert|returncode=|status) ?-(6|7|11)\b"
)

#: Changes to the environment of a child process. None removes a variable.
Env = Mapping[str, str | None] | None


def _environment(env: Env) -> dict[str, str]:
    variables = {**os.environ, "PYTHONPATH": PYTHONPATH, **(env or {})}
    return {name: value for name, value in variables.items() if value is not None}


class Process(subprocess.Popen[bytes]):
    """A child process whose output is collected in the background. Leaving ``with`` kills it.

    Args:
        command: The executable and its arguments.
        env: Changes to the environment.
        group: Start a process group, and kill all of it. Use this for processes that fork workers.
        options: Further arguments of `subprocess.Popen`. The standard streams default to pipes.

    Attributes:
        output: The lines of stdout so far, without newlines.
        log: The lines of stderr so far, without newlines.
    """

    def __init__(self, *command: str | Path, env: Env = None, group: bool = False, **options: Any) -> None:
        self.output: list[str] = []
        self.log: list[str] = []
        self._group = group
        self._lines_read = 0
        self._changed = threading.Condition()
        options = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | options
        super().__init__([*map(str, command)], env=_environment(env), start_new_session=group, **options)
        sinks = {self.stdout: self._on_output, self.stderr: self.log.append}
        self._open_pipes = {pipe for pipe in sinks if pipe is not None}
        for pipe in [*self._open_pipes]:
            threading.Thread(target=self._drain, args=(pipe, sinks[pipe]), daemon=True).start()

    def __repr__(self) -> str:
        return "\n".join([f"{str(self.args)[-200:]}, exit status {self.poll()}:", *self.output[-5:], *self.log[-20:]])

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, line: str) -> None:
        """Write a line to stdin."""
        assert self.poll() is None, self
        self.stdin.write(f"{line}\n".encode())
        self.stdin.flush()

    def readline(self, timeout: float = WAIT_TIMEOUT_S) -> str:
        """Wait for the next line of stdout, and return it."""
        self.wait_until(lambda: len(self.output) > self._lines_read, "a line of output", timeout)
        self._lines_read += 1
        return self.output[self._lines_read - 1]

    def has_logged(self, text: str) -> bool:
        return any(text in line for line in self.log)

    def wait_logged(self, text: str) -> str:
        """Wait for a line of stderr that contains ``text``, and return it."""
        return self.wait_until(lambda: next((line for line in self.log if text in line), None), repr(text))

    def wait_ready(self) -> Self:
        """Wait until a peer has printed its URL, which it does once it is listening."""
        self.wait_until(lambda: self.output, "the URL")
        assert self.output[0].startswith("tcp://"), self
        return self

    def wait_until(self, condition: Callable[[], Any], what: str, timeout: float = WAIT_TIMEOUT_S) -> Any:
        """Wait until a condition on the output holds, and return its value. Fail early if the process exits."""
        with self._changed:
            self._changed.wait_for(lambda: condition() or not self._open_pipes, timeout)
            if not (value := condition()):
                raise AssertionError(f"did not get {what} from {self}")
            return value

    def finish(self) -> int:
        """Wait until the process has exited and all output is collected. Return the exit status."""
        status = self.wait(WAIT_TIMEOUT_S)
        self.wait_until(lambda: not self._open_pipes, "the end of the output")
        return status

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a signal, and `finish`."""
        self.send_signal(number)
        return self.finish()

    def close(self) -> int:
        """Kill the process if it is still running, and release its pipes. Return the exit status."""
        if self._group:
            # Only once, because the id of the group may be reused.
            self._group = False
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self.kill()
        if self.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self.stdin.close()
        status = self.finish()
        # The test may fail with a mere timeout, so show the cause, which also prevents a rerun.
        for line in filter(ALARMING.search, [*self.log, f"exit status {status}"]):
            print(f"process {self.pid}: {line}")
        return status

    def _on_output(self, line: str) -> None:
        self.output.append(line)

    def _drain(self, pipe: IO[bytes], sink: Callable[[str], None]) -> None:
        try:
            for line in pipe:
                with self._changed:
                    sink(line.decode(errors="replace").removesuffix("\n"))
                    self._changed.notify_all()
        finally:
            pipe.close()
            with self._changed:
                self._open_pipes.remove(pipe)
                self._changed.notify_all()


@contextlib.contextmanager
def running_peer(config: Path, *arguments: str, env: Env = None) -> Iterator[Process]:
    """Start ``zmqraft run``, and wait until the peer is ready."""
    with Process(*ZMQRAFT, "run", "-c", config, *arguments, env=env) as process:
        yield process.wait_ready()


def run_process(*command: str | Path, env: Env = None, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command to completion, and capture its output. ``options`` are passed to `subprocess.run`."""
    options = {"input": "", "text": True, "timeout": WAIT_TIMEOUT_S} | options
    return subprocess.run(command, env=_environment(env), capture_output=True, check=False, **options)


def run_checked(*command: str | Path, **options: Any) -> str:
    """Run a command, and return its stdout. Raise OSError if it fails."""
    result = run_process(*command, **options)
    if result.returncode != 0:
        raise OSError(f"{' '.join(map(str, command))}: {(result.stderr or result.stdout).strip()}")
    return result.stdout


def run_python(code: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[str]:
    """Run ``python -c code`` without the inherited ZMQRAFT_* variables.

    ``cwd`` should not be the checkout: ``-c`` puts it on the path, where it would hide an installed zmqraft.
    """
    return run_process(sys.executable, "-c", code, cwd=cwd, env=_unset_zmqraft_variables() | env)


def pytest_command(directory: Path) -> list[str]:
    """Return the command for a nested pytest. By default, it would delete the temporary files of earlier runs."""
    return [sys.executable, "-m", "pytest", f"--basetemp={directory / 'pytest'}"]


def program(name: str) -> Path:
    """Return the path of a program in tests/programs. ``name`` has no suffix."""
    return Path(__file__).parents[1] / "programs" / f"{name}.py"


def program_text(name: str) -> str:
    """Return the source of a `program`, for tests that execute it as a part of another one."""
    return program(name).read_text(encoding="utf-8")


def run_program(name: str, *arguments: object, cwd: Path) -> subprocess.CompletedProcess[str]:
    """Run a `program` without the inherited ZMQRAFT_* variables."""
    return run_process(sys.executable, program(name), *map(str, arguments), cwd=cwd, env=_unset_zmqraft_variables())


def _unset_zmqraft_variables() -> dict[str, str | None]:
    return {name: None for name in os.environ if name.startswith("ZMQRAFT_")}


def disk_usage_mib(directory: Path) -> float:
    size = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_blocks * 512
    return size / (1 << 20)


def open_descriptors() -> dict[int, os.stat_result]:
    """Return the file descriptors of this process, with their status, except those that reserve ports."""
    found = {}
    for descriptor in {*map(int, os.listdir("/dev/fd"))} - {holder.fileno() for holder in RESERVATIONS}:
        # It may have been closed by now, like the one that listed the directory.
        with contextlib.suppress(OSError):
            found[descriptor] = os.fstat(descriptor)
    return found


def resident_kib(pid: int, *, peak: bool = False) -> int:
    """Return the current or peak resident memory of a process, in KiB. Only Linux reports the peak."""
    if sys.platform != "linux" and not peak:
        import psutil  # The benchmarks use this function, too, and do not depend on psutil.

        return int(psutil.Process(pid).memory_info().rss) // 1024
    status = Path(f"/proc/{pid}/status").read_text()
    name = "VmHWM:" if peak else "VmRSS:"
    return next(int(line.split()[1]) for line in status.splitlines() if line.startswith(name))
