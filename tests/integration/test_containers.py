"""Peers and commands as process 1, for which Linux discards signals without a handler, and in a sandbox."""

from __future__ import annotations

import os
import platform
import signal
import sys
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.command import free_url
from support.missing import missing_for_namespace
from support.network.fake_peers import SECRET, fake_peers
from support.process import ZMQRAFT, Process, program, run_process

CONTAINER = ("unshare", "--map-root-user", "--pid", "--kill-child")
HANGING_MACHINE = """
import time

def make():
    print("hangs", flush=True)
    time.sleep(3600)
"""


@pytest.fixture(autouse=True)
def _namespaces() -> None:
    if problem := missing_for_namespace():
        pytest.skip(problem)


@pytest.fixture
def env() -> dict[str, str]:
    return {"ZMQRAFT_ID": "a", "ZMQRAFT_PEERS": f"a={free_url()}", "ZMQRAFT_SECRET": "s", "ZMQRAFT_DATA_DIR": "data"}


def terminate(container: Process) -> None:
    """Send SIGTERM to process 1 of a container, as ``docker stop`` does."""
    for pid in Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text().split():
        os.kill(int(pid), signal.SIGTERM)


@pytest.mark.parametrize(("kind", "status"), [("log", 15), ("objects", 15), ("start_peer", 15), ("handler", 7)])
def test_failed_peer_ends_process_one(tmp_path: Path, env: dict[str, str], kind: str, status: int) -> None:
    with Process(*CONTAINER, sys.executable, program("failing_server"), kind, env=env, cwd=tmp_path) as server:
        assert server.finish() == status, server


def test_command_ends_on_sigterm() -> None:
    with fake_peers(1) as peers:
        peers["1"].silent = True
        options = ("-u", peers["1"].url, "-k", SECRET.decode(), "--timeout", "3600")
        with Process(*CONTAINER, *ZMQRAFT, "member", "list", *options) as command:
            wait_for(lambda: peers["1"].received, "the command's request")
            terminate(command)
            assert command.finish() == 128 + signal.SIGTERM


def test_second_sigterm_ends_a_hanging_peer(tmp_path: Path, env: dict[str, str]) -> None:
    (tmp_path / "machine.py").write_text(HANGING_MACHINE)
    with Process(*CONTAINER, *ZMQRAFT, "run", "--state-machine", "machine:make", env=env, cwd=tmp_path) as peer:
        assert peer.readline() == "hangs"

        def has_ended() -> bool:
            terminate(peer)  # Two signals in a row could count as one.
            return peer.poll() is not None

        wait_for(has_ended, "the end of the peer")
        assert peer.finish() == 128 + signal.SIGTERM


@pytest.mark.skipif(platform.machine() not in ("x86_64", "aarch64"), reason="unknown system call numbers")
@pytest.mark.parametrize(
    ("layer", "host", "expected"),
    [("log", "127.0.0.1", "allow AF_NETLINK"), ("objects", "127.0.0.1", "allow AF_NETLINK"), ("log", "*", "runs")],
)
def test_without_netlink(tmp_path: Path, layer: str, host: str, expected: str) -> None:
    """libzmq lists the network interfaces for any address but the wildcard, and aborts if that fails."""
    # In a network of its own, the wildcard stands only for loopback.
    network = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
    arguments = (layer, "127.0.0.1:8047", f"tcp://{host}:8047")
    result = run_process(*network, sys.executable, program("without_netlink"), *arguments, cwd=tmp_path)
    if "no seccomp" in result.stderr:
        pytest.skip("this kernel or emulator has no seccomp")
    assert result.returncode == 0, result.stderr
    assert expected in result.stdout
