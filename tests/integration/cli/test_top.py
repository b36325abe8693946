"""``zmqraft top`` in a pipe and on a terminal."""

from __future__ import annotations

import os
import pty
import sys
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports, run_command
from support.local_cluster import RELAXED_TIMEOUTS, SECRET, cluster_settings, running_cluster, wait_for
from support.process import Process
from zmqraft.cli import top
from zmqraft.server import build_peer
from zmqraft.utils import NO_RESPONSE


@pytest.fixture(autouse=True)
def _sample_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top, "INTERVAL", 0)


def test_prints_table_once_in_pipe(tmp_path: Path) -> None:
    present, gone = cluster_settings(tmp_path, 2)
    with build_peer(present) as peer:
        result = run_command("top", "-u", peer.url, "-k", SECRET.decode(), "--timeout", str(WAIT_TIMEOUT_S))
    title, head, *rows = result.stdout.decode().splitlines()
    assert (result.returncode, result.stderr) == (1, b"")
    assert title == "no leader; 1 of 2 peers up"
    assert head.split()[:3] == ["id", "url", "state"]
    assert [row.split()[:2] for row in rows] == [["1", present.url], ["2", gone.url]]
    assert rows[1].endswith(NO_RESPONSE)


def test_urls_omit_keys(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    assert run_command("init", tmp_path, f"127.0.0.1:{port}").returncode == 0
    result = run_command("top", "-c", tmp_path / "cluster.yaml")
    assert result.stdout.decode().splitlines()[2].split() == ["a", f"tcp://127.0.0.1:{port}", *NO_RESPONSE.split()]
    result = run_command("kv", "get", "-c", tmp_path / "cluster.yaml", "--timeout", "0.1", "name")
    assert b"tcp://127.0.0.1:%d " % port in result.stderr
    assert b" 0.1 s: " in result.stderr


def test_shows_leader_change_reason(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1, **RELAXED_TIMEOUTS) as (peer,):
        result = run_command("top", "-u", peer.url, "-k", SECRET.decode(), "--timeout", str(WAIT_TIMEOUT_S))
    assert result.stdout.decode().splitlines()[-1].endswith("  1 became leader in term 1: 1 is the only member")


def test_keyboard_controls(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1, **RELAXED_TIMEOUTS) as (peer,):
        terminal, inside = pty.openpty()
        command = [sys.executable, "-m", "zmqraft", "top", "-u", peer.url, "-k", SECRET.decode()]
        environment = {"TERM": "xterm", "COLUMNS": "150", "LINES": "50"}
        with Process(*command, stdin=inside, stdout=inside, stderr=inside, env=environment) as process:
            os.close(inside)
            seen = bytearray()

            def shows(text: bytes) -> bool:
                seen.extend(os.read(terminal, 65536))
                return text in seen

            try:
                wait_for(lambda: shows(b"leader: 1 (term 1)"), "the leader")
                os.write(terminal, b"i")
                wait_for(lambda: shows(b"commitIndex"), "the details of the peer")
                os.write(terminal, b"p")
                wait_for(lambda: shows(b"(paused)"), "the pause")
                os.write(terminal, b"q")
                assert process.wait(WAIT_TIMEOUT_S) == 0
            finally:
                os.close(terminal)
