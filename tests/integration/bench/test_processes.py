"""The benchmarks report failed processes, and never leak any."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.harness.processes import BenchError, Process, Worker, cpu_time, kill_all, run, wait_until
from support.command import WAIT_TIMEOUT_S, free_ports
from support.missing import linux_only

pytestmark = linux_only("the benchmarks")

SLEEP = ["sleep", "600"]


def test_free_ports_are_unique() -> None:
    """Without a reservation, the kernel would repeat a port within 400 allocations."""
    assert len({port for _ in range(400) for port in free_ports(1)}) == 400


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["sh", "-c", "echo first; echo second; exit 3"], "exited with status 3: first second$"),
        (["/nonexistent"], "cannot start /nonexistent"),
    ],
)
def test_reports_failure(tmp_path: Path, command: list[str], message: str) -> None:
    with pytest.raises(BenchError, match=message):
        run(command, tmp_path / "log", WAIT_TIMEOUT_S)


def test_reports_worker_exception(tmp_path: Path) -> None:
    with pytest.raises(BenchError, match=r"status 1: .*TypeError"), Worker(tmp_path / "log", len) as worker:
        worker.receive()


def test_cpu_time_includes_threads_that_have_exited(tmp_path: Path) -> None:
    """Summing over the threads also failed if one of them exited meanwhile."""
    script = """if True:
        import pathlib, sys, threading, time
        def spin():
            while time.thread_time() < 0.2: pass
        (thread := threading.Thread(target=spin)).start()
        thread.join()
        pathlib.Path(sys.argv[1]).touch()
        time.sleep(600)
    """
    with Process([sys.executable, "-S", "-c", script, str(tmp_path / "done")], tmp_path / "log") as process:
        wait_until((tmp_path / "done").exists, "the thread", [process])
        assert cpu_time(process) >= 0.2


def test_kills_process_on_timeout(tmp_path: Path) -> None:
    process = Process(SLEEP, tmp_path / "log")
    with pytest.raises(BenchError, match="did not exit within"), process:
        process.wait(0.01)
    with pytest.raises(ProcessLookupError):
        os.kill(process.pid, 0)


def test_kills_descendants(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    grandchild = f"import time; pipe = open({str(pipe)!r}, 'w'); print('ready', file=pipe, flush=True); time.sleep(600)"
    child = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {grandchild!r}])"
    with Process([sys.executable, "-c", child], tmp_path / "log"):
        reader = pipe.open()
        assert reader.readline() == "ready\n"
    with reader:
        # EOF means that no process has the pipe open for writing.
        assert reader.read() == ""


def test_kills_process_interrupted_during_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    popen, started = subprocess.Popen, []

    def interrupted(*arguments: Any, **options: Any) -> Any:
        started.append(popen(*arguments, **options))
        signal.raise_signal(signal.SIGINT)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", interrupted)
    with pytest.raises(KeyboardInterrupt), Process(SLEEP, tmp_path / "log"):
        pytest.fail("the interrupt was lost")
    assert started[0].returncode == -signal.SIGKILL
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_kill_all_is_idempotent(tmp_path: Path) -> None:
    with Process(SLEEP, tmp_path / "log") as process:
        kill_all()
        kill_all()
        assert not process.running
