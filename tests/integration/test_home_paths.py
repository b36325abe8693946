"""Every path that a user gives expands ``~``, and data in a directory of that name is never left behind."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from support.clusters.variants import Words
from support.command import assert_fails_in_one_line, free_url, printed, run_command, write_config
from zmqraft import Client, ConfigurationError, KeyValue, Peer, ZmqRaft
from zmqraft.config.classes import load_attribute
from zmqraft.config.loading import env_for_clients, load_settings, settings_from_env
from zmqraft.server import DataSettings, FileLog, RaftPersistence
from zmqraft.storage import SnapshotFile


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty home directory. The working directory is the empty ``work`` beside it."""
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


def start_and_stop(config: Path) -> None:
    with ZmqRaft.from_config(config, Words(), id="a") as peer:
        peer.apply(b"word")


@pytest.mark.quick
def test_settings(home: Path) -> None:
    assert run_command("init", "~/cluster", free_url(), "--data-dir=~/data").returncode == 0
    assert load_settings("~/cluster/cluster.yaml", id="a").data.directory == home / "data/a"
    key = printed("keys", "public", "~/cluster/keys/a").decode().strip()
    names = ("raft", "log", "snapshot", "state")
    data = {"path": "~/data", "compact": {"install": "~/new"}, **{name: f"~/{name}" for name in names}}
    monitor = {"bind": {"cert": "~/cert"}}
    write_config(home, [["a", f"{free_url()}?key={key}"]], keys="~/cluster/keys", data=data, webmonitor=monitor)
    settings = load_settings("~/zmqraft.json", id="a")
    assert settings.keys is not None
    assert (settings.keys.path, settings.webmonitor.bind.cert) == (home / "cluster/keys/a", str(home / "cert"))
    assert (settings.data.directory, settings.data.compact_install_path) == (home / "data", home / "new")
    assert [getattr(settings.data, f"{name}_path") for name in names] == [home / name for name in names]


def test_environment(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_command("keys", "new", home / "keys/a", "--role", "peer").returncode == 0
    key = printed("keys", "public", home / "keys/a").decode().strip()
    monkeypatch.setenv("ZMQRAFT_PEERS", f"a={free_url()}?key={key}")
    monkeypatch.setenv("ZMQRAFT_KEYS", "~/keys")
    monkeypatch.setenv("ZMQRAFT_DATA_DIR", "~/data")
    assert settings_from_env(id="a").data.directory == home / "data/a"
    assert env_for_clients().keys == str(home / "keys/a")


def test_local_peer_accepts_variable_for_its_own_file(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZMQRAFT_CONFIG", "~/data/zmqraft.json")
    with Peer.local(KeyValue(), "~/data"), Client.from_env() as client:
        assert client.apply(KeyValue.put, "color", "blue")


def test_constructors_and_commands(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    assert run_command("keys", "new", "~/a", "--role", "peer").returncode == 0
    url = f"{free_url()}?key={printed('keys', 'public', '~/a').decode().strip()}"
    with Peer("a", {"a": url}, store := KeyValue(), data_dir="~/data", keys="~/a") as peer:
        peer.apply(store.put, "color", "blue")
        assert run_command("backup", "~/backup", "--url", url, "--keys=~/a").returncode == 0
    assert b"blue" in printed("state", "--backup=~/backup")
    assert run_command("data", "verify", "~/data/a").returncode == 0
    run_command("check", "--app-dir=~/app", "--backup=~/backup", "zmqraft:KeyValue")
    assert sys.path[0] == str(home / "app")
    write_config(home, [["a", url]], keys="~/a", data={"path": "~/restored"})
    assert run_command("restore", "-c", "~/zmqraft.json", "~/backup", "a").returncode == 0
    assert sorted(path.name for path in home.iterdir()) == ["a", "backup", "data", "restored", "zmqraft.json"]
    assert not [*Path().iterdir()]


def test_storage_classes(home: Path) -> None:
    FileLog.open("~/log", "~/snap").close()
    RaftPersistence.open("~/raft.pers", peer_id="a", cluster=None).close()
    SnapshotFile.open("~/snap").close()
    assert {"log", "snap", "raft.pers"} <= {path.name for path in home.iterdir()}
    assert not [*Path().iterdir()]


def test_class_file(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "at_home.py").write_text("NAME = 'found'")
    monkeypatch.setitem(sys.modules, "at_home", None)
    assert load_attribute("~/at_home.py:NAME") == "found"


def test_leading_dot_prevents_expansion(home: Path) -> None:
    assert run_command("init", "./~", free_url()).returncode == 0
    assert printed("keys", "public", "./~/keys/a")
    keys = load_settings("./~/cluster.yaml", id="a").keys
    assert keys is not None
    assert keys.path == Path.cwd() / "~/keys/a"
    assert not [*home.iterdir()]


@pytest.mark.quick
def test_unknown_home_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"data\.path: .*no home directory"):
        DataSettings("~no-such-user/data")


@pytest.mark.quick("path")
@pytest.mark.parametrize("name", ["path", "raft", "log", "snapshot"])
def test_data_under_literal_tilde_is_not_left_behind(home: Path, name: str) -> None:
    peers = [["a", free_url()]]

    def configure(path: str) -> Path:
        data: dict[str, Any] = {"path": "data", "appendIdToPath": True, name: path}
        return write_config(home, peers, data=data)

    literal = Path.cwd() / ("~/old" if name == "path" else "data/a/~/old")
    start_and_stop(configure("./~/old"))
    config = configure("~/old")
    with pytest.raises(ConfigurationError, match=rf"data\.{name}: .*{re.escape(str(literal))}"):
        start_and_stop(config)
    assert_fails_in_one_line(run_command("data", "recover", "-c", config, "a"), str(literal))
    assert [*home.iterdir()] == [config]
    # Follow the advice.
    for path in ("./~/old", str(literal)):
        start_and_stop(configure(path))


def test_literal_tilde_may_link_to_home(home: Path) -> None:
    (home / "data").mkdir()
    Path("~").symlink_to(home)
    assert DataSettings("~/data").directory == home / "data"


def test_recorded_paths_are_expanded(home: Path) -> None:
    """The data tools do not expand what they read, because another user may run them."""
    start_and_stop(write_config(home, [["a", free_url()]], data={"path": "data", "log": "~/log"}))
    assert json.loads(Path("data/paths.json").read_text())["paths"]["log"] == str(home / "log")


def test_recorded_tilde_stays_literal(home: Path) -> None:
    """Release 0.2.0 has recorded the setting as it was written, and has not expanded it."""
    start_and_stop(write_config(home, [["a", free_url()]], data={"path": "data", "log": "./~/log"}))
    record = Path("data/paths.json")
    record.write_text(record.read_text().replace("./~/log", "~/log"))
    assert b"data/~/log/" in printed("data", "verify", "--json", "data")
