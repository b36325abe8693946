"""``zmqraft demo`` with small inputs, and its cleanup."""

from __future__ import annotations

import errno
import itertools
import json
import os
import signal
import sys
import urllib.request
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, run_command
from support.process import ZMQRAFT, Process
from zmqraft.cli.demo import Reporter
from zmqraft.cli.output import describe_version

EVENTS = [
    "starting three peers",
    " is the leader",
    "killed the leader, ",
    " is the new leader",
    "started ",
    "identical",
]


@pytest.fixture
def temporary(tmp_path: Path) -> dict[str, str]:
    """An environment in which temporary directories are created below ``tmp_path``."""
    (tmp_path / "tmp").mkdir()
    return {"TMPDIR": str(tmp_path / "tmp")}


def children(pid: int) -> list[int]:
    return [child.pid for child in psutil.Process(pid).children()]


@pytest.mark.quick
def test_replicates_user_file(tmp_path: Path, temporary: dict[str, str]) -> None:
    path = tmp_path / "input"
    path.write_bytes(b"\n\nsome\r\n\xff\n" * 100 + b"the end, without a newline")
    environment = temporary | {"ZMQRAFT_DATA_DIR": str(tmp_path / "of another cluster")}
    with Process(*ZMQRAFT, "demo", path, "--keep", env=environment) as process:
        assert process.finish() == 0, process
    output = "\n".join(process.output)
    for event in EVENTS:
        assert event in output
    assert output.count("identical, each line exactly once") == 4
    (directory,) = (tmp_path / "tmp").iterdir()
    assert process.log == [f"zmqraft: the peers' data is in {directory}"]
    assert {"a", "b", "c", "zmqraft.json"} <= set(os.listdir(directory))


@pytest.mark.parametrize("ok", [True, False])
def test_json_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ok: bool) -> None:
    def replicate(directory: Path, lines: list[bytes], *_: Any) -> dict[str, Any]:
        return {"ok": ok, "lines": len(lines)}

    monkeypatch.setattr("zmqraft.cli.demo._replicate", replicate)
    (tmp_path / "input").write_bytes(b"1\n2\n3\n4\n")
    result = run_command("demo", tmp_path / "input", "--json")
    found = json.loads(result.stdout)
    assert found == {"ok": ok, "lines": 4}
    assert result.returncode == (0 if ok else 1)


def test_progress_bar_on_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, terminal = os.openpty()
    with os.fdopen(terminal, "w") as stream:
        monkeypatch.setattr(sys, "stdout", stream)
        monkeypatch.setenv("TERM", "xterm")
        with Reporter() as reporter:
            reporter.message("b is the leader")
            reporter.progress(20, 20)
        stream.flush()
        shown = b""
        while b"20/20" not in shown:  # a pty read may be partial
            shown += os.read(reading, 65536)
    os.close(reading)
    assert b"b is the leader" in shown


def test_interrupt_cleans_up(temporary: dict[str, str]) -> None:
    with Process(*ZMQRAFT, "demo", env=temporary) as process:
        assert process.readline().startswith(f"{describe_version()}: starting three peers in ")
        assert "argparse.py" in process.readline()
        assert " is the leader" in process.readline()
        peers = children(process.pid)
        assert len(peers) == 3
        assert (process.stop(signal.SIGINT), "".join(process.log)) == (130, "")
    for pid in peers:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    assert os.listdir(temporary["TMPDIR"]) == []


@pytest.mark.parametrize("content", [b"", b"one line\n"])
def test_rejects_short_file(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "input"
    path.write_bytes(content)
    assert_fails_in_one_line(run_command("demo", path), str(path), "at least 2 lines")


def test_missing_default_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.cli.demo.DEFAULT_FILE", tmp_path / "missing.py")
    assert_fails_in_one_line(run_command("demo"), "missing.py does not exist", "zmqraft demo FILE")


def test_read_only_root_names_the_remedy() -> None:
    with mock.patch("zmqraft.cli.demo.tempfile") as temporary:
        temporary.mkdtemp.side_effect = FileNotFoundError(errno.ENOENT, "No usable temporary directory found")
        result = run_command("demo")
    assert_fails_in_one_line(result, "set TMPDIR to a writable directory")


def test_plain_progress_has_ten_steps(capsys: pytest.CaptureFixture[str]) -> None:
    reporter = Reporter()
    for done in range(1, 96):
        reporter.progress(done, 95)
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 10
    assert lines[0] == "10 of 95 lines are committed"
    assert lines[-1] == "95 of 95 lines are committed"


def test_dashboard_counts_calls(tmp_path: Path, temporary: dict[str, str]) -> None:
    with Process(*ZMQRAFT, "demo", "--dashboard", env=temporary) as process:
        try:
            url = process.readline().split()[4].rstrip(";")
            with urllib.request.urlopen(f"{url}/cluster", timeout=WAIT_TIMEOUT_S) as response:
                views = (json.loads(line[5:]) for line in itertools.islice(response, 100) if line.startswith(b"data:"))
                view = next(each for each in views if each["sample"]["rate"])
        finally:
            process.stop()
    assert [member["id"] for member in view["members"]] == ["a", "b", "c"]
    # The log need not be empty, because the observer warns if the cluster is slow to start.
    assert not process.has_logged("Traceback"), process
    assert [*(tmp_path / "tmp").iterdir()] == []
