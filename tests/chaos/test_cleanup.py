"""Chaos runs leave no processes behind, however they end."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from chaos.run import VIOLATION, Report
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, command_lines
from support.network.namespaces import missing_for_network
from support.process import Process, program

CODE = "import sys; from chaos.command import main; sys.exit(main())"


def processes_of(directory: Path) -> list[str]:
    """Return the command lines that contain a directory."""
    return [command for command in command_lines() if str(directory) in command and CODE not in command]


def is_under_way(directory: Path) -> bool:
    """Return whether two runs have peers, and at least one of them has a client.

    A run on a busy machine starts over soon after its clients have started, so both may never have clients at once.
    """
    commands = processes_of(directory)
    peers = " ".join(command for command in commands if " run -c " in command)
    has_client = any("chaos.client" in command for command in commands)
    return has_client and "/seed-1-" in peers and "/seed-2-" in peers


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.parametrize("topology", [[], ["--proxies"]], ids=["namespaces", "proxies"])
def test_leaves_no_processes_or_mounts(tmp_path: Path, topology: list[str], number: signal.Signals) -> None:
    options = ["--runs", "3", "--jobs", "2", "--seconds", "30", "--directory", str(tmp_path), *topology]
    command = [sys.executable, "-c", CODE, *options]
    with Process(*command) as process:
        wait_for(lambda: is_under_way(tmp_path), "the peers of two runs, and a client")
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
