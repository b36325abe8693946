"""``zmqraft run`` starts, prints its URL and shuts down cleanly. Errors are reported in one line."""

from __future__ import annotations

import json
import os
import resource
import signal
import socket
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_ports, run_command, write_config
from support.missing import linux_only
from support.process import ZMQRAFT, Process, run_process, running_peer
from zmqraft.cli.run import _Supervisor, _watchdog, run_peer
from zmqraft.cli.signals import stop_signals
from zmqraft.client import ZmqRaftClient
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.errors import CorruptionError
from zmqraft.server import build_peer
from zmqraft.storage import OS_FILE_SYSTEM, DiskSpace, FileLog


@pytest.fixture
def one(tmp_path: Path) -> Path:
    """The configuration file of peer "a", the only member of its cluster."""
    return write_config(tmp_path, [["a", f"tcp://127.0.0.1:{free_ports(1)[0]}"]])


def test_prints_url_and_stops_on_signal(one: Path, tmp_path: Path) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        with running_peer(one, "a") as process:
            assert (process.stop(number), process.log) == (0, [])
    FileLog.open(tmp_path / "data/a/log", tmp_path / "data/a/snap").close()


@pytest.mark.parametrize(
    ("setup", "stops"),
    [("signal.SIG_DFL", True), ("signal.SIG_IGN", False), ("lambda *_: None", False)],
    ids=["default", "ignored", "handled"],
)
def test_sighup(one: Path, setup: str, stops: bool) -> None:
    code = f"import signal, zmqraft.cli; signal.signal(signal.SIGHUP, {setup}); raise SystemExit(zmqraft.cli.main())"
    with Process(sys.executable, "-P", "-c", code, "run", "-c", one, "a") as process:
        url = process.readline()
        process.send_signal(signal.SIGHUP)
        if not stops:
            with ZmqRaftClient(url, timeout=WAIT_TIMEOUT_S) as client:
                client.request_update(None, b"still running")
            process.send_signal(signal.SIGTERM)
        assert (process.finish(), process.log) == (0, [])


def test_process_1_does_not_stop_on_sighup() -> None:
    with mock.patch("os.getpid", return_value=1), mock.patch("signal.getsignal", return_value=signal.SIG_DFL):
        assert stop_signals() == [signal.SIGINT, signal.SIGTERM]


def test_json_log_of_a_read_replica(tmp_path: Path) -> None:
    member, spare = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
    config = write_config(tmp_path, [["a", member]], spares=[["r", spare]])
    with running_peer(config, "--log-format", "json", "r") as process:
        process.wait_until(lambda: any("read replica" in line for line in process.log), "the notice")
        assert process.stop() == 0
    assert any("member add" in message for message in [json.loads(line)["message"] for line in process.log])


@pytest.mark.parametrize(
    ("arguments", "status", "fragment"),
    [
        ("a --bind a..b", 2, "a..b"),
        ("a --log-level loud", 2, "loud"),
        ("a --state-machine broken.py:make", 1, "ZeroDivisionError"),
    ],
)
def test_json_log_of_an_error(
    one: Path, monkeypatch: pytest.MonkeyPatch, arguments: str, status: int, fragment: str
) -> None:
    monkeypatch.chdir(one.parent)
    Path("broken.py").write_text(
        "import warnings\nwarnings.simplefilter('always')\nmake = lambda: warnings.warn('old') or 1 / 0"
    )
    result = run_process(*ZMQRAFT, "run", "-c", one, *arguments.split(), "--log-format", "json")
    *_, last = map(json.loads, result.stderr.splitlines())
    assert (result.returncode, last["level"]) == (status, "error")
    assert fragment in last["message"]


@pytest.mark.parametrize("command", ["run", "kv run"])
@pytest.mark.parametrize(
    ("with_data", "verdict"),
    [
        ([], "Neither has data"),
        (["data"], "Its data is in {}/data/a."),
        (["volume"], "Its data is in {}/volume/a."),
        (["data", "volume"], "Both have data"),
    ],
)
def test_refuses_variable_with_another_data_directory(
    one: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, with_data: list[str], verdict: str
) -> None:
    for name in with_data:
        (tmp_path / name / "a").mkdir(parents=True)
        (tmp_path / name / "a/raft.pers").write_text("state")
    monkeypatch.setenv("ZMQRAFT_DATA_DIR", str(tmp_path / "volume"))
    monkeypatch.setattr("zmqraft.cli.run._run_until_stopped", lambda *_: 0)
    result = run_command(*command.split(), "-c", one, "a")
    directories = (f"{tmp_path}/volume/a", f"{tmp_path}/data/a")
    assert_fails_in_one_line(result, "ZMQRAFT_DATA_DIR", *directories, verdict.format(tmp_path), "nset the variable")
    assert result.returncode == 2


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(("path", "appends_id"), [("data", True), ("link", True), ("data/a", False)])
@pytest.mark.parametrize("variable", ["", "data", "./data/", "~/data", "link", "link/../data", "data/a"])
def test_accepts_variable_with_the_same_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, path: str, appends_id: bool, exists: bool
) -> None:
    (tmp_path / "link").symlink_to("data")
    if exists:
        (tmp_path / "data/a").mkdir(parents=True)
    config = write_config(tmp_path, [["a", "127.0.0.1:1"]], data={"path": path, "appendIdToPath": appends_id})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("ZMQRAFT_DATA_DIR", variable)
    monkeypatch.setattr("zmqraft.cli.run._run_until_stopped", lambda *_: 0)
    result = run_command("run", "-c", config, "a")
    assert (result.returncode, result.stderr) == (0, b"")


@linux_only("systemd's socket, whose path is too long elsewhere")
def test_notifies_systemd(one: Path, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(WAIT_TIMEOUT_S)
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "60000000"}
        with running_peer(one, "a", env=environment) as process:
            assert systemd.recv(100) == b"READY=1"
            assert (process.stop(), process.log) == (0, [])
        with running_peer(one, "a", env={**environment, "WATCHDOG_USEC": "200000"}) as process:
            while systemd.recv(100) != b"READY=1":
                pass  # keep-alives are also sent during startup
            assert [systemd.recv(100) for _ in range(3)] == [b"WATCHDOG=1"] * 3
            # The socket is no longer read, so the peer may warn that it cannot send.
            assert process.stop() == 0


@linux_only("abstract sockets")
def test_watchdog_stops_while_peer_hangs(one: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hangs, end = threading.Event(), threading.Event()

    def hang() -> None:
        hangs.set()
        end.wait(WAIT_TIMEOUT_S)

    def is_silent() -> bool:
        try:
            return not systemd.recv(100)
        except TimeoutError:
            return True

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, build_peer(load_settings(one, id="a")) as peer:
        systemd.bind("")  # Linux chooses a name, which begins with a null byte
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        monkeypatch.setenv("WATCHDOG_USEC", "100000")
        with _watchdog(lambda: peer):
            systemd.settimeout(WAIT_TIMEOUT_S)
            assert systemd.recv(100) == b"WATCHDOG=1"
            peer.call_soon(hang)
            assert hangs.wait(WAIT_TIMEOUT_S)
            systemd.settimeout(1)
            wait_for(is_silent, "silence")  # earlier messages may be queued
            end.set()
            systemd.settimeout(WAIT_TIMEOUT_S)
            assert systemd.recv(100) == b"WATCHDOG=1"


@pytest.mark.parametrize("module", ["click", "zmqraft.server.runtime.parts"])
def test_sigterm_during_imports(one: Path, module: str) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "zmqraft", "run", "-c", str(one), "a"]
    with Process(*command) as process:
        process.wait_until(lambda: any(line.endswith(f" {module}") for line in process.log), module)
        assert process.stop() == 0


def test_flags_override_config_file(tmp_path: Path) -> None:
    ports = free_ports(3)
    data = {"path": str(tmp_path / "data"), "appendIdToPath": True}
    config = write_config(tmp_path, [["a", f"tcp://127.0.0.1:{ports[0]}"]], data=data, id="a")
    bound = ("-b", f"127.0.0.1:{ports[1]}", "-p", f"127.0.0.1:{ports[2]}")
    with running_peer(config, *bound, "--log-level", "debug", "--log-format", "json") as process:
        socket.create_server(("127.0.0.1", ports[0])).close()
        for port in ports[1:]:
            socket.create_connection(("127.0.0.1", port)).close()
        assert process.stop() == 0
    for line in process.log:
        assert {"time", "level", "logger", "message"} <= json.loads(line).keys()
    with build_peer(load_settings(config)):
        pass


@linux_only("prlimit")
def test_write_failure_exits_1(one: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # coverage.py could not write its data either, and would add to the output.
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)
    settings = load_settings(one, id="a")
    url = settings.peers[0].url
    with running_peer(one, "a") as process, ZmqRaftClient(url, timeout=WAIT_TIMEOUT_S) as client:
        client.request_update(None, b"fits")
        # From now on, writing fails with EFBIG, as it would with ENOSPC on a full disk.
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
        update = client.submit_update(b"does not")
        assert process.finish() == 1
        assert not update.done()
        client.close(wait=False)
    (line,) = process.log
    assert "CRITICAL zmqraft.server.runtime.peer: a: stopped: " in line
    assert str(tmp_path / "data/a") in line
    assert "File too large" in line
    with build_peer(settings), ZmqRaftClient(url, timeout=WAIT_TIMEOUT_S) as client:
        assert [entry.data for entry in client.request_entries() if entry.is_state] == [b"fits"]


def test_full_disk_without_a_size_is_tried_again_after_a_pause(one: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: mock.Mock(f_bavail=0, f_blocks=0, f_frsize=4096, f_files=0))
    supervisor = mock.Mock(is_stopping=False, _settings=load_settings(one, id="a"))
    supervisor._wait.side_effect = [None]
    assert _Supervisor.wait_for_space(supervisor)
    assert supervisor._wait.call_count == 1


def test_waits_for_free_inodes(one: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Free bytes alone would restart the peer in a loop."""
    disk = mock.Mock(f_bavail=10**6, f_blocks=10**6, f_frsize=4096, f_files=200, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    assert "0 inodes are free" in (DiskSpace(OS_FILE_SYSTEM, "/data").shortage() or "")
    supervisor = mock.Mock(is_stopping=False, _settings=load_settings(one, id="a"))
    free_inodes = iter([0, 100])
    supervisor._wait.side_effect = lambda: disk.configure_mock(f_favail=next(free_inodes))
    assert _Supervisor.wait_for_space(supervisor)
    assert supervisor._wait.call_count == 2
    disk.configure_mock(f_files=0, f_favail=0)  # A file system without a limit.
    assert DiskSpace(OS_FILE_SYSTEM, "/data").shortage() is None


ONE = [{"id": "a", "url": "tcp://127.0.0.1:1"}]
INVALID_SETTINGS: list[tuple[str, dict[str, Any], list[str], str]] = [
    ("unknown key", {"electionTimeotMin": 1}, ["a"], "raft.electionTimeotMin: unknown setting; did you mean"),
    ("no id", {}, [], "raft.id: is missing"),
    ("unknown id", {}, ["x"], "raft.id: 'x' is not in the list of peers (a)"),
    (
        "two peers with one url",
        {"peers": [*ONE, ["b", "127.0.0.1:1"]]},
        ["a"],
        "raft.peers[1].url: 'tcp://127.0.0.1:1' is already",
    ),
    ("bad bind", {}, ["a", "-b", "127.0.0.1:1:1"], "raft.router.bind: invalid url"),
    ("bad pub", {}, ["a", "-p", "x:y"], "raft.broadcast.url: invalid url"),
    ("bad www", {}, ["a", "-w", "x"], "invalid url 'x'"),
    ("namespace", {}, ["a", "--ns", "other"], "the top-level key 'other' is missing"),
]


@pytest.mark.parametrize(
    ("settings", "arguments", "line"), [m[1:] for m in INVALID_SETTINGS], ids=[m[0] for m in INVALID_SETTINGS]
)
def test_invalid_setting_is_one_line(tmp_path: Path, settings: dict[str, Any], arguments: list[str], line: str) -> None:
    config = write_config(tmp_path, **{"peers": ONE, **settings})
    result = run_command("run", "-c", config, *arguments)
    assert_fails_in_one_line(result, f"zmqraft: {config}: ", line)
    assert not (tmp_path / "data").exists()


def test_data_dir_or_port_in_use(one: Path, tmp_path: Path) -> None:
    data = str(tmp_path / "data" / "a")
    (tmp_path / "other").mkdir()
    settings = load_settings(one, id="a", pub=f"127.0.0.1:{free_ports(1)[0]}")
    with build_peer(settings):
        free = f"127.0.0.1:{free_ports(1)[0]}"
        assert_fails_in_one_line(run_command("run", "-c", one, "a", "-b", free), data)
        other = write_config(tmp_path / "other", [["a", settings.peers[0].url]])
        assert_fails_in_one_line(run_command("run", "-c", other, "a"), settings.peers[0].url, "another process uses")
        pub = str(settings.broadcast.url)
        assert_fails_in_one_line(
            run_command("run", "-c", other, "a", "-b", free, "-p", pub), pub, "another process uses"
        )
    # The failed starts have not bound the peer's ID to the wrong URL.
    with build_peer(load_settings(write_config(tmp_path / "other", [["a", f"tcp://{free}"]]), id="a")):
        pass


def test_foreign_address_is_one_line(tmp_path: Path) -> None:
    config = write_config(tmp_path, [["a", "tcp://192.0.2.1:8047"]])
    assert_fails_in_one_line(run_command("run", "-c", config, "a"), "tcp://192.0.2.1:8047")


def test_unwritable_directory_is_one_line(one: Path, tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file, where the directory should be")
    assert_fails_in_one_line(run_command("run", "-c", one, "a"), str(tmp_path / "data" / "a"))


@pytest.mark.parametrize(
    ("peer_id", "secret"), [("b", "hush"), ("a", "another")], ids=["another peer", "another secret"]
)
def test_data_of_other_cluster_is_one_line(tmp_path: Path, peer_id: str, secret: str) -> None:
    url, data = f"tcp://127.0.0.1:{free_ports(1)[0]}", {"path": str(tmp_path / "data")}
    with build_peer(load_settings(write_config(tmp_path, [["a", url]], secret="hush", data=data), id="a")):
        pass
    config = write_config(tmp_path, [[peer_id, url]], secret=secret, data=data)
    assert_fails_in_one_line(run_command("run", "-c", config, peer_id), str(tmp_path / "data"))


def test_corrupt_data_is_one_line(one: Path, tmp_path: Path) -> None:
    directory = tmp_path / "data" / "a"
    directory.mkdir(parents=True)
    (directory / "snap").write_bytes(b"not a snapshot, but long enough to be one" * 10)
    assert_fails_in_one_line(run_command("run", "-c", one, "a"), str(directory / "snap"))


class FailingPeer:
    """A peer that fails as soon as it has started."""

    url = "tcp://127.0.0.1:8047"

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def on(self, event: str, listener: Callable[[], None]) -> None:
        listener()

    def start(self) -> None:
        pass

    def close(self) -> None:
        pass

    def wait_closed(self, timeout: float) -> bool:
        return True


@pytest.mark.parametrize(
    ("indexes", "starts"), [([5, 5], 2), ([5, 7, 5], 3), ([None], 1)], ids=["again", "another, then again", "no entry"]
)
def test_restarts_once_per_corrupt_entry(
    indexes: list[int | None], starts: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    peers = [FailingPeer(CorruptionError("damaged", path="a file", index=index)) for index in indexes]
    left = iter(peers)
    monkeypatch.setattr("zmqraft.cli.run.open_parts", lambda *_: None)
    monkeypatch.setattr("zmqraft.cli.run.peer_from_parts", lambda _: next(left))
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    assert run_peer(Settings(id="1", peers=(PeerAddress("1", FailingPeer.url),), data=DataSettings("unused"))) == 1
    assert len(list(left)) == len(peers) - starts
    assert capsys.readouterr().out == f"{FailingPeer.url}\n"


def test_argument_named_run_does_not_make_an_interrupt_succeed(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "run")
    # Opening the pipe waits until the demo has opened it too.
    with Process(*ZMQRAFT, "demo", "run", cwd=tmp_path) as process, (tmp_path / "run").open("wb"):
        assert process.stop() == -signal.SIGTERM
