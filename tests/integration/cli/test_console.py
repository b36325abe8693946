"""``zmqraft console``: its commands against a real peer, from a pipe and at a prompt."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from support.clusters.local_cluster import SECRET, WITH_SECRET
from support.command import run_command
from zmqraft.cli import main
from zmqraft.cli.console import prompted_lines
from zmqraft.testing import LocalCluster


@pytest.fixture(autouse=True)
def _own_environment() -> Any:
    with mock.patch.dict(os.environ):
        yield


def test_piped_commands() -> None:
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster:
        peer = cluster.leader()
        options = ("--url", peer.url, "--secret", SECRET.decode(), "--timeout", "60")
        result = run_command(
            "console", *options, input=b"log append 'two  words'\n\n# a comment\nstatus --json\nquit\nnever\n"
        )
        index, info = result.stdout.decode().splitlines()
        assert (int(index) > 0, peer.url in info, result.returncode) == (True, True, 0)
        result = run_command("console", *options, input=f"'\nnever\nlog read --from {index}\n".encode())
        assert (result.stdout, result.returncode) == (b"two  words\n", 1)
        assert len(result.stderr.splitlines()) == 2


def test_prompt_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("prompt_toolkit")
    from prompt_toolkit.input import create_pipe_input
    from prompt_toolkit.output import DummyOutput

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with create_pipe_input() as keys:
        keys.send_text("inf\t\ninfo\n\x03\x04")
        lines = prompted_lines(["info"], input=keys, output=DummyOutput())
        assert list(lines)[1:] == ["info"]
    assert "+info" in (tmp_path / "zmqraft" / "console_history").read_text()


def test_missing_prompt_toolkit_suggests_extra(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "prompt_toolkit", None)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    assert main(["console"]) == 1
    assert "pip install 'zmqraft[console]'" in capsys.readouterr().err


def test_interrupt_ends_piped_commands() -> None:
    with mock.patch("zmqraft.cli.status.status.callback", side_effect=KeyboardInterrupt):
        result = run_command("console", "--url", "tcp://127.0.0.1:1", input=b"status\nhelp\n")
    assert (result.returncode, result.stdout) == (130, b"")
