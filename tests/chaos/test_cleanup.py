"""Chaos runs leave no processes behind, however they end."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from chaos.run import VIOLATION, Report
from support.command import WAIT_TIMEOUT_S, command_lines
from support.local_cluster import wait_for
from support.namespaces import missing_for_network
from support.process import Process, program

CODE = "import sys; from chaos.command import main; sys.exit(main())"


def processes_of(directory: Path) -> list[str]:
    """Return the command lines that contain a directory."""
    return [command for command in command_lines() if str(directory) in command and CODE not in command]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("topology", [[], ["--proxies"]], ids=["namespaces", "proxies"])
def test_leaves_no_processes_or_mounts(tmp_path: Path, topology: list[str], number: signal.Signals) -> None:
    options = ["--runs", "3", "--jobs", "2", "--seconds", "30", "--directory", str(tmp_path), *topology]
    command = [sys.executable, "-c", CODE, *options]
    with Process(*command) as process:
        # Wait for the peers and clients of two runs.
        wait_for(lambda: sum("chaos.client" in each for each in processes_of(tmp_path)) >= 8, "clients")
        assert sum(" run -c " in each for each in processes_of(tmp_path)) >= 6
        process.send_signal(number)
        process.wait(WAIT_TIMEOUT_S)
    wait_for(lambda: not processes_of(tmp_path), "all processes to exit")
    if topology == [] and missing_for_network() is None:
        wait_for(lambda: str(tmp_path) not in Path("/proc/mounts").read_text(), "the mounts to disappear")


def test_sigterm_during_process_start(tmp_path: Path) -> None:
    arguments = ["--seed", "1", "--seconds", "30", "--directory", str(tmp_path), "--proxies"]
    with Process(sys.executable, program("interrupted_chaos_run"), *arguments) as process:
        assert process.wait(WAIT_TIMEOUT_S) != 0
    wait_for(lambda: not processes_of(tmp_path), "all processes to exit")
    assert Report.read(tmp_path).outcome == VIOLATION
