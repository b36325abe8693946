"""An `SqliteMachine` of each release continues with the database, the snapshot and the log of the other."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import run_command
from support.process import program, run_process
from upgrade.releases import NEW, PYTHON, ZMQRAFT, Release
from zmqraft import CommandError


@pytest.mark.parametrize("source", ["database", "snapshot"])
def test_event_store_is_upgraded_and_rolled_back(old: Release, tmp_path: Path, source: str) -> None:
    streams = ["ada", "bob", "cy"]
    for step, release in enumerate((old, NEW, old)):
        # All appends but the last are retries, whose stored digests must match.
        output = release.python(program("event_store_step"), release.root / "examples", tmp_path, *streams[: step + 1])
        assert json.loads(output) == {
            "has_database": step > 0 and source == "database",
            "streams": streams[:step],
            "outcomes": ["accepted"] * (step + 1),
        }
        if source == "snapshot":
            (database,) = tmp_path.rglob("sqlite")
            shutil.rmtree(database)


def run_habits(release: Release, old: Release, directory: Path, *arguments: str):
    """The checksum is always that of the previous release."""
    return run_process(*PYTHON, program("sqlite_habits"), old.root / "examples", directory, *arguments, env=release.env)


def state_of(*arguments) -> str:
    result = run_habits(*arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_deterministic_sql_keeps_its_result(old: Release, tmp_path: Path) -> None:
    expected = state_of(old, old, tmp_path / "old", "write")
    assert state_of(NEW, old, tmp_path / "new", "write") == expected
    assert state_of(NEW, old, tmp_path / "old", "open") == expected
    assert state_of(old, old, tmp_path / "new", "open") == expected
    shutil.rmtree(tmp_path / "old/local/sqlite")
    assert state_of(NEW, old, tmp_path / "old", "open") == expected


@pytest.mark.parametrize("habits", ["scratch", "kept", "pragma", "search counter"])
def test_refused_habit_needs_a_snapshot_before_the_upgrade(old: Release, tmp_path: Path, habits: str) -> None:
    expected = state_of(old, old, tmp_path / "replayed", "write", *habits.split())
    shutil.copytree(tmp_path / "replayed", tmp_path / "prepared")
    assert state_of(old, old, tmp_path / "prepared", "snapshot") == expected
    for name in ("replayed", "prepared"):
        shutil.rmtree(tmp_path / name / "local/sqlite")
    assert "but the state machine now rejects it" in run_habits(NEW, old, tmp_path / "replayed", "open").stderr
    assert state_of(NEW, old, tmp_path / "prepared", "open") == expected


def test_example_agrees_with_itself_in_a_rolling_upgrade_and_rollback(old: Release, tmp_path: Path) -> None:
    def start(peer_id: str, release: Release) -> None:
        cluster.command = (*ZMQRAFT, "run", "--state-machine", f"{release.root}/examples/replicated_sqlite.py:Database")
        cluster.start(peer_id, env=release.env)

    def run(sql: str) -> bytes | None:
        return client.apply(json.dumps(["2030-01-31T12:00:00.5+00:00", sql]).encode())

    def succeed(*command: str) -> None:
        wait_for(lambda: run_command(*command, "-c", cluster.config).returncode == 0, " ".join(command))

    with ProcessCluster(tmp_path, 3) as cluster:
        for peer_id in cluster.ids:
            start(peer_id, old)
        client = cluster.client()
        run("CREATE TABLE notes (at DEFAULT CURRENT_TIMESTAMP, text)")
        steps = [(peer_id, release) for release in (NEW, old) for peer_id in cluster.ids]
        for count, (peer_id, release) in enumerate(steps, 1):
            cluster.stop(peer_id)
            if peer_id == "2":  # This disk gets a snapshot, possibly of the other release.
                succeed("snapshot", "1")
                succeed("snapshot", "3")
                shutil.rmtree(cluster.data(peer_id))
            start(peer_id, release)
            assert run("INSERT INTO notes (text) VALUES (strftime('%f')) RETURNING rowid") == b"[[%d]]" % count
            for sql in ("SELECT random()", "CREATE TEMP TABLE t (x)", "PRAGMA foreign_keys = ON"):
                with pytest.raises(CommandError):
                    run(sql)
            succeed("alarm", "check", "checksum")
