"""Child processes: launching, cleanup and CPU accounting.

Every process of the benchmarks is a `Process`, so none survives an error or a signal. Each runs in its own session, so
Ctrl-C reaches only the benchmark.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, Self

import zmqraft
from bench import CHECKOUT
from zmqraft._accel import EXTENSIONS

#: The signals that end a benchmark. With SIGHUP, closing the terminal leaves no cluster running.
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_KILL_TIMEOUT_S = 20.0
_OUTPUT_TAIL_CHARACTERS = 600

#: Processes that were started and not yet killed.
_started: set[Process] = set()
#: Whether children stay in the process group of this process. See `adopt_children`.
_shares_group = False


class BenchError(Exception):
    """A measurement failed. The message is a single line for the user."""


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Defer `SIGNALS` until the end of the block, so that a new resource is registered before cleanup can run."""
    pending: list[int] = []
    handlers = {number: signal.signal(number, lambda received, _: pending.append(received)) for number in SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for received in dict.fromkeys(pending):
            signal.raise_signal(received)


def kill_all() -> None:
    """Kill all running processes and wait for them to exit. Safe to call from a signal handler."""
    for process in list(_started):
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.killpg(process.pid, signal.SIGKILL)
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)


def adopt_children() -> None:
    """Keep further children in this process's group. Call it in a `Worker`, so that killing it kills them too."""
    global _shares_group
    _shares_group = True


def python_environment() -> dict[str, str]:
    """Return an environment in which Python imports this package and the same build of zmqraft as this process."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMQRAFT_")}
    path = [Path(zmqraft.__file__).resolve().parents[1], CHECKOUT, *filter(None, [inherited.get("PYTHONPATH")])]
    build = "ZMQRAFT_REQUIRE_EXTENSIONS" if EXTENSIONS else "ZMQRAFT_NO_EXTENSIONS"
    return {**inherited, "PYTHONPATH": os.pathsep.join(map(str, path)), build: "1"}


class Process:
    """A child process that appends its output to ``log``. ``with`` starts it, and kills its process group on exit.

    It runs in the directory of ``log``, because Python imports from the working directory first. Keyword arguments
    are additional environment variables. Start and kill it only from the main thread.
    """

    _popen: subprocess.Popen[bytes]

    def __init__(self, command: Sequence[object], log: Path, **environment: str) -> None:
        self._command = list(map(str, command))
        self._log = log
        self._environment = python_environment() | environment
        self.name = " ".join(Path(part).name for part in self._command[:4])

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            # A deferred signal is raised after the process has started, and then __exit__ is not called.
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self, stdin: int = subprocess.DEVNULL) -> None:
        """Start the process, or restart it after `kill`."""
        with self._log.open("ab") as log, defer_signals():
            try:
                self._popen = subprocess.Popen(
                    self._command,
                    stdin=stdin,
                    stdout=log,
                    stderr=log,
                    env=self._environment,
                    cwd=self._log.parent,
                    start_new_session=not _shares_group,
                )
            except OSError as error:
                raise BenchError(f"cannot start {self._command[0]}: {error}") from None
            _started.add(self)

    @property
    def pid(self) -> int:
        return self._popen.pid

    @property
    def running(self) -> bool:
        return self in _started and self._popen.poll() is None

    def check(self) -> None:
        """Raise `BenchError` if the process has exited without being killed."""
        if self in _started and not self.running:
            raise self._error(f"exited with status {self._popen.returncode}")

    def wait(self, timeout: float | None) -> None:
        """Wait for the process to exit. Raise `BenchError` if it fails or times out.

        With a timeout, `subprocess` polls, which adds up to 50 ms.
        """
        try:
            if self._popen.wait(timeout) != 0:
                self.check()
        except subprocess.TimeoutExpired:
            raise self._error(f"did not exit within {timeout:.0f} s") from None

    def kill(self) -> None:
        """Kill the process group, if the process is running."""
        with defer_signals():
            # Once the process has been reaped, its ID may belong to another process group.
            if self in _started and self._popen.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    kill = os.kill if _shares_group else os.killpg
                    kill(self.pid, signal.SIGKILL)
                self._popen.wait(_KILL_TIMEOUT_S)
            _started.discard(self)

    def _error(self, problem: str) -> BenchError:
        tail = " ".join(self._log.read_text(errors="replace").split())[-_OUTPUT_TAIL_CHARACTERS:]
        return BenchError(f"{self.name} {problem}: {tail or 'no output'}")


def run(command: Sequence[object], log: Path, timeout: float, **environment: str) -> str:
    """Run a command and return its output. Raise `BenchError` if it fails or times out."""
    log.unlink(missing_ok=True)
    with Process(command, log, **environment) as process:
        process.wait(timeout)
    return log.read_text(errors="replace")


class Worker(Process):
    """A Python process that runs ``function(connection, *arguments)`` and then sends back its return value.

    ``connection`` is a duplex pipe to this object. The function may be async. It and its arguments must be picklable.
    """

    def __init__(
        self,
        log: Path,
        function: Callable[..., object],
        *arguments: object,
        python: str = sys.executable,
        **environment: str,
    ) -> None:
        command = [python, "-c", f"from {__name__} import _worker_main; _worker_main()"]
        super().__init__(command, log, **environment)
        self.name = function.__name__
        self._task = function, arguments

    def start(self, stdin: int = subprocess.DEVNULL) -> None:
        self._connection, child = Pipe()
        with child:
            super().start(stdin=child.fileno())
        self.send(self._task)

    def send(self, message: object) -> None:
        self._connection.send(message)

    def receive(self, timeout: float = 600.0) -> Any:
        """Return the next message from the worker. Raise `BenchError` if the worker fails or times out."""
        if not self._connection.poll(timeout):
            raise self._error(f"did not respond within {timeout:.0f} s")
        try:
            return self._connection.recv()
        except (EOFError, ConnectionResetError):
            self.wait(_KILL_TIMEOUT_S)
            raise self._error("exited without a response") from None

    def request(self, message: object = None) -> Any:
        """Send a message and return the response."""
        self.send(message)
        return self.receive()


def _worker_main() -> None:
    connection = Connection(os.dup(sys.stdin.fileno()))
    function, arguments = connection.recv()
    result = function(connection, *arguments)
    connection.send(asyncio.run(result) if asyncio.iscoroutine(result) else result)
    # Stay alive until killed, so that the CPU time can still be read.
    connection.poll(None)


def wait_until(condition: Callable[[], Any], what: str, processes: Sequence[Process], interval: float = 0.01) -> Any:
    """Poll ``condition`` and return its first true result. Raise `BenchError` on timeout or if a process exits."""
    deadline = time.monotonic() + 120
    while not (result := condition()):
        for process in processes:
            process.check()
        if time.monotonic() > deadline:
            raise BenchError(f"timed out waiting for {what}")
        time.sleep(interval)
    return result


def cpu_time(*processes: Process) -> float:
    """Return the total CPU time of processes in seconds, including that of their threads that have exited."""
    # Python lacks clock_getcpuclockid(). This is how Linux numbers the CPU clock of a process.
    return sum(time.clock_gettime(~process.pid << 3 | 2) for process in processes)


def total_cpu_time() -> float:
    """Return the CPU time of this process and of all its children, whether they are running or have exited."""
    running = [process for process in _started if process.running]
    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + cpu_time(*running) + exited.ru_utime + exited.ru_stime
