"""Starts and ends the processes of the benchmarks, and reads what they use from /proc.

Start programs only with `Process`, which kills them on errors and on Ctrl-C. They run in sessions of their own, so
Ctrl-C reaches only the benchmark.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, TracebackType

from zmqraft._accel import EXTENSIONS

__all__ = [
    "HOST",
    "BenchError",
    "Process",
    "ThreadTimes",
    "cpu_s",
    "end_all",
    "exit_on_signals",
    "python",
    "run",
    "thread_times",
    "uninterrupted",
]

HOST = "127.0.0.1"
#: How long a killed process may take to end.
_END_PATIENCE_S = 20.0
_SAID_CHARACTERS_MAX = 600

#: The processes that have been started and not yet waited for.
_running: set[Process] = set()


class BenchError(Exception):
    """Something could not be measured. The message is a single line for the user."""


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Delay SIGINT, SIGTERM and SIGHUP until the end of the block.

    Use this while a process starts, because a signal handler cannot end a process whose id is not known yet.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    pending: list[int] = []

    def remember(number: int, frame: FrameType | None) -> None:
        pending.append(number)

    numbers: tuple[int, ...] = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handlers = {number: signal.signal(number, remember) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for number in dict.fromkeys(pending):
            signal.raise_signal(number)


def exit_on_signals() -> None:
    """Let SIGTERM and SIGHUP raise an exception, as Ctrl-C does, so that all processes are ended."""

    def leave(number: int, frame: FrameType | None) -> None:
        sys.exit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, leave)


def end_all() -> None:
    """Kill all processes that are still running, and wait for their end. Signal handlers may call this."""
    for process in list(_running):
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.killpg(process.pid, signal.SIGKILL)
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)


class Process:
    """A program whose output goes to a file. ``with`` starts it and, at the end, kills it with all its children.

    It runs in the directory of that file, because ``python -m`` imports from the working directory first.
    """

    def __init__(
        self, command: Sequence[str | Path], log: Path, *, environment: Mapping[str, str] | None = None
    ) -> None:
        self.command = [str(part) for part in command]
        self.log = log
        self._environment = dict(os.environ if environment is None else environment)
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Process:
        try:
            self.start()
        except BaseException:
            # A signal that arrived during the start is raised after it.
            self.kill()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.kill()

    def start(self) -> None:
        """Start the program, or restart it. The output is appended to the same file."""
        self.kill()
        with self.log.open("ab") as log, uninterrupted():
            try:
                self._process = subprocess.Popen(
                    self.command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=self._environment,
                    cwd=self.log.parent,
                    start_new_session=True,
                )
                _running.add(self)
            except OSError as error:
                raise BenchError(f"{self.command[0]} does not start: {error}") from None

    @property
    def pid(self) -> int:
        if self._process is None:
            raise BenchError(f"{self.command[0]} was not started")
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def check(self) -> None:
        """Raise BenchError with the program's output if it is not running."""
        if not self.running:
            status = "was not started" if self._process is None else f"ended with status {self._process.returncode}"
            raise BenchError(f"{self._name} {status}{self.said()}")

    def wait(self, timeout: float) -> int:
        """Wait for the end of the program, and return its status. Raises BenchError after ``timeout`` seconds."""
        if self._process is None:
            raise BenchError(f"{self._name} was not started")
        try:
            return self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise BenchError(f"{self._name} did not end within {timeout:.0f} s{self.said()}") from None

    def terminate(self) -> None:
        """Send SIGTERM to the program if it is running."""
        if self.running:
            os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill the program if it is running, and everything in its process group."""
        process = self._process
        if process is None:
            return
        with uninterrupted():
            # The kernel does not reuse a process id before the process has been waited for. After that, the id may
            # belong to another process group, so do not send the signal then.
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait(_END_PATIENCE_S)
            _running.discard(self)

    def said(self) -> str:
        """Return the end of the output as one line, as the last part of an error message."""
        try:
            text = " ".join(self.log.read_text(errors="replace").split())
        except OSError:
            return ""
        return f": {text[-_SAID_CHARACTERS_MAX:]}" if text else ""

    @property
    def _name(self) -> str:
        return " ".join(Path(part).name if "/" in part else part for part in self.command[:4])


def run(
    command: Sequence[str | Path], log: Path, timeout: float, *, environment: Mapping[str, str] | None = None
) -> str:
    """Run a program and return its output. Raises BenchError if it fails or takes longer than ``timeout`` seconds."""
    log.unlink(missing_ok=True)
    with Process(command, log, environment=environment) as process:
        if process.wait(timeout) != 0:
            process.check()
    return log.read_text(errors="replace")


def python() -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment that run Python with this zmqraft, the same build, and this package.

    Other ZMQRAFT_* variables are removed from the environment.
    """
    package = find_spec("zmqraft")
    if package is None or package.origin is None:
        raise BenchError("zmqraft is not here: run this in its checkout, or install it")
    roots = dict.fromkeys((Path(package.origin).resolve().parents[1], Path(__file__).resolve().parents[1]))
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMQRAFT_")}
    path = [*map(str, roots), *filter(None, [inherited.get("PYTHONPATH")])]
    build = "ZMQRAFT_REQUIRE_EXTENSIONS" if EXTENSIONS else "ZMQRAFT_NO_EXTENSIONS"
    return [sys.executable], {**inherited, "PYTHONPATH": os.pathsep.join(path), build: "1"}


@dataclass(frozen=True)
class ThreadTimes:
    """The processor time of a thread, in seconds."""

    name: str
    user_s: float
    system_s: float


def thread_times(pid: int) -> dict[int, ThreadTimes]:
    """Return the times of a process's threads by thread id, with a resolution of 10 ms."""
    ticks_s = 1 / os.sysconf("SC_CLK_TCK")
    times = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name, fields = _parse_stat((task / "stat").read_text())
            times[int(task.name)] = ThreadTimes(name, int(fields[11]) * ticks_s, int(fields[12]) * ticks_s)
    return times


def _parse_stat(text: str) -> tuple[str, list[str]]:
    """Return the name and the fields from the third on of /proc/PID/stat. The name may contain spaces and brackets."""
    before, _, after = text.rpartition(")")
    return before.partition("(")[2], after.split()


def cpu_s(pid: int) -> float:
    """Return the processor time of a process in seconds, exact to the nanosecond if the kernel supports that."""
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
        return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9
    except FileNotFoundError:
        return sum(times.user_s + times.system_s for times in thread_times(pid).values())
