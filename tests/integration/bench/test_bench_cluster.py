"""Short runs of ``python -m bench`` on real clusters. They check that it works, not how fast anything is."""

from __future__ import annotations

import contextlib
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from bench import compare
from bench.__main__ import main
from bench.processes import python
from support.command import WAIT_TIMEOUT_S, command_lines
from support.local_cluster import wait_for


@contextlib.contextmanager
def started(bench_root: Path, *arguments: str | Path) -> Iterator[subprocess.Popen[str]]:
    _, environment = python()
    process = subprocess.Popen(
        [sys.executable, "-W", "error", "-m", "bench", *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment,
        cwd=bench_root,
    )
    with process:
        try:
            yield process
        finally:
            # Terminate it cleanly, so that it ends the processes that it has started.
            process.terminate()


def processes_about(directory: Path) -> list[str]:
    """Return the command lines of all processes that name a directory, except the benchmark itself."""
    return [text for text in command_lines() if str(directory) in text and "-m bench" not in text]


def peers_of_the_limit(directory: Path) -> int:
    return sum("/limit leader " in text or "/limit follower " in text for text in processes_about(directory))


def test_ours_beside_the_limit(bench_root: Path, tmp_path: Path) -> None:
    load = ("--rounds", "1", "--seconds", "0.1", "--in-flight", "4")
    with started(bench_root, "cluster", *load, "--data", tmp_path) as process:
        output, errors = process.communicate(timeout=2 * WAIT_TIMEOUT_S)
    assert process.returncode == 0, errors
    assert re.search(
        r"^\| in flight \| +limit \| +zmqraft( pure)? \|\n.*\n\| 4 +\| +[\d,]+ \| +[\d,]+ \([\d.]+\) \|$", output, re.M
    )
    assert list(tmp_path.iterdir()) == []
    assert processes_about(tmp_path) == []


def test_subscribers(bench_root: Path, tmp_path: Path) -> None:
    options = ("--subscribers", "3", "--updates", "500", "--deliveries", "3000", "--rounds", "1", "--data", tmp_path)
    with started(bench_root, "subscribers", *options) as process:
        output, errors = process.communicate(timeout=2 * WAIT_TIMEOUT_S)
    assert (process.returncode, errors) == (0, "")
    assert re.search(r"^\| 3 +\| +[\d,]+, ", output, re.M)
    assert list(tmp_path.iterdir()) == []


def test_everything_ends_when_it_is_interrupted(bench_root: Path, tmp_path: Path) -> None:
    options = ("--rounds", "1", "--seconds", "60", "--in-flight", "4", "--data", tmp_path)
    with started(bench_root, "cluster", *options) as process:
        wait_for(lambda: process.poll() is not None or peers_of_the_limit(tmp_path) == 3, "three peers")
        process.send_signal(signal.SIGHUP)
        _, errors = process.communicate(timeout=WAIT_TIMEOUT_S)
    assert process.returncode == 129, errors
    assert processes_about(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def call(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Return a function that runs a command in this process, and returns its status and output."""
    monkeypatch.setattr(signal, "signal", lambda *_: None)

    def run(*arguments: str | Path) -> tuple[int, str, str]:
        return main(list(map(str, arguments))), *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["nothing"], "No such command 'nothing'."),
        (["cluster", "--in-flight", "0"], "Invalid value for '--in-flight'"),
        (["profile", "--who", "nobody"], "'nobody' is not one of"),
    ],
)
def test_a_mistake_is_one_line(call: Callable[..., tuple[int, str, str]], arguments: list[str], line: str) -> None:
    status, output, errors = call(*arguments)
    assert (status != 0, output, errors.count("\n")) == (True, "", 1)
    assert errors.startswith("bench: ")
    assert line in errors


def test_without_a_compiler_it_says_so(
    call: Callable[..., tuple[int, str, str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CXX", "/nowhere/g++")
    reason = "bench: no C++ compiler (/nowhere/g++): install g++, or name another in CXX\n"
    assert call("cluster", "--data", tmp_path) == (1, "", reason)
    assert list(tmp_path.iterdir()) == []


def test_a_log_is_measured(call: Callable[..., tuple[int, str, str]], tmp_path: Path) -> None:
    status, output, _ = call("log", "--entries", "3000", "--size", "20", "--data", tmp_path)
    heading, *lines = output.splitlines()
    assert (status, heading.startswith("A log of 3,000 entries of 20 bytes, ")) == (0, True)
    names = ["open, s", "append 1000 at a time, entries/s", "read and check, entries/s"]
    assert [line.partition(":")[0] for line in lines] == names
    assert list(tmp_path.iterdir()) == []


def test_without_a_command_systems_are_compared(
    call: Callable[..., tuple[int, str, str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compare, "SYSTEMS", [compare.ZmqRaftPeer])
    data, chart = tmp_path / "data", tmp_path / "speed.svg"
    status, output, errors = call("--rounds", "1", "--seconds", "0.1", "--data", data, "--chart", chart)
    assert status == 0, errors
    assert re.search(r"^\| zmqraft .* 0 of \d+ \|$", output, re.MULTILINE)
    assert ">zmqraft</text>" in chart.read_text()
    assert list(data.iterdir()) == []
