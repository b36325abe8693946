"""``zmqraft data compact`` on the log of a stopped peer."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_ports, run_command, write_config
from support.process import program_text
from support.storage.logs import make_entry
from zmqraft.config.loading import load_settings
from zmqraft.protocol import EntryBatch
from zmqraft.server import build_peer
from zmqraft.storage import FileLog, RaftPersistence, StatePersistence


@pytest.fixture
def machine(tmp_path: Path) -> str:
    path = tmp_path / "lines.py"
    path.write_text(program_text("line_machines"))
    return f"{path}:Lines"


def configure(tmp_path: Path, count: int = 1, **compact: Any) -> Path:
    peers = [[name, f"tcp://127.0.0.1:{port}"] for name, port in zip("abc", free_ports(count), strict=False)]
    data = {"path": str(tmp_path / "data"), "appendIdToPath": True, "compact": compact}
    return write_config(tmp_path, peers, data=data, indexFileCapacity=8)


def fill(tmp_path: Path, count: int) -> None:
    """Write ``count`` entries, and 32 entries of the next day, so that the earlier request ids expire."""
    log = FileLog.open(tmp_path / "data/a/log", tmp_path / "data/a/snap", capacity=8)
    entries = [make_entry(at, 1, b"%d" % at) for at in range(1, count + 33)]
    for position, entry in enumerate(entries[count:], count):
        seconds = int.from_bytes(entry.request_id[:4], "big") + 86_400
        entries[position] = replace(entry, request_id=seconds.to_bytes(4, "big") + entry.request_id[4:])
    log.append(EntryBatch.from_entries(entries))
    log.sync()
    log.close()
    state = RaftPersistence.open(tmp_path / "data/a/raft.pers", peer_id="a", cluster=b"")
    state.update_vote(1, "a")
    state.close()


def files_of(tmp_path: Path) -> list[str]:
    return sorted(map(str, (tmp_path / "data/a/log").rglob("*.rlog")))


def test_single_peer(tmp_path: Path, machine: str) -> None:
    config = configure(tmp_path, state={"path": machine, "options": {"level": 9}})
    fill(tmp_path, 20)
    files = files_of(tmp_path)
    result = run_command("data", "compact", "-c", config, "a")
    assert (result.returncode, result.stdout.decode().split()) == (0, files[:2])
    assert b"wrote a snapshot up to index 20, term 1, " in result.stderr
    assert b"index files that --prune would delete: 2" in result.stderr
    assert files_of(tmp_path) == files
    result = run_command("data", "compact", "-c", config, "--prune", "a")
    assert (result.returncode, result.stdout.decode().split()) == (0, files[:2])
    assert b"nothing to compact: found a snapshot up to index 20" in result.stderr
    assert files_of(tmp_path) == files[2:]
    settings = load_settings(config, id="a")
    with build_peer(settings) as peer:
        peer.submit(b"more").result(WAIT_TIMEOUT_S)
        assert peer.last_applied == 54
        assert_fails_in_one_line(run_command("data", "compact", "-c", config, "a"), "in use by another process")
    # The new request ids have not expired, so only --force compacts their entries.
    for flags, index in (((), 20), (("--force",), 55)):
        result = run_command("data", "compact", "-c", config, *flags, "a")
        assert (result.returncode, b"index %d, " % index in result.stderr) == (0, True), result.stderr
        with build_peer(settings) as peer:
            wait_for(lambda peer=peer: peer.state == "leader", "a leader")
    log = FileLog.open(tmp_path / "data/a/log", tmp_path / "data/a/snap")
    assert log.snapshot.context.peers == [("a", settings.peers[0].url)]
    log.close()


def test_member_needs_commit_index(tmp_path: Path, machine: str) -> None:
    config = configure(tmp_path, 3)
    fill(tmp_path, 20)
    command = ("data", "compact", "-c", config, "-s", machine, "a")
    assert_fails_in_one_line(run_command(*command), "commit index unknown (log range 1 to 52)")
    assert_fails_in_one_line(run_command(*command, "--index", "53"), "index 53 is out of range")
    result = run_command(*command, "--index", "9")
    assert (result.returncode, b"index 9, " in result.stderr) == (0, True)
    state = StatePersistence.open(tmp_path / "data/a/state.pers")
    state.update(14)
    state.close()
    result = run_command(*command)
    assert (result.returncode, b"index 14, " in result.stderr) == (0, True)


@pytest.mark.parametrize(
    ("name", "part"),
    [
        (None, "no state machine: use --state-machine, or set data.compact.state.path"),
        ("lines", "a class must be given as module:Class or file.py:Class, not 'lines'"),
        ("no_such_module:Lines", "cannot load 'no_such_module:Lines': No module named"),
        ("{}/missing.py:Lines", "No such file or directory"),
        ("{}/lines.py:Missing", "is not a class derived from StateMachineBase"),
        ("{}/lines.py:number", "is not a class derived from StateMachineBase"),
        ("{}/lines.py:Bare", "Bare does not implement snapshot()"),
    ],
)
def test_invalid_state_machine(tmp_path: Path, machine: str, name: str | None, part: str) -> None:
    config = configure(tmp_path)
    fill(tmp_path, 5)
    named = [] if name is None else ["-s", name.format(tmp_path)]
    assert_fails_in_one_line(run_command("data", "compact", "-c", config, *named, "a"), part)
    assert_fails_in_one_line(run_command("data", "compact", "-c", config, "-s", machine, "b"), "b")


def test_missing_log_and_invalid_options(tmp_path: Path, machine: str) -> None:
    config = configure(tmp_path, state={"path": machine, "options": {"speed": 1}})
    assert_fails_in_one_line(run_command("data", "compact", "-c", config, "a"), "no log found at")
    fill(tmp_path, 5)
    assert_fails_in_one_line(run_command("data", "compact", "-c", config, "a"), "does not accept the options ['speed']")


def test_refuses_a_log_with_discard(tmp_path: Path, machine: str) -> None:
    config = configure(tmp_path, keepBytes=1, discard=True)
    fill(tmp_path, 20)
    files = files_of(tmp_path)
    for options in ((), ("-s", machine)):
        result = run_command("data", "compact", "-c", config, "--force", "--prune", *options, "a")
        assert_fails_in_one_line(result, "data.compact.discard is set", "lower data.compact.keepBytes")
    assert files_of(tmp_path) == files
