"""Files that root creates with a command are usable by the service that owns their directory."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.command import run_command, write_config
from zmqraft import KeyValue
from zmqraft.cli.keys import create_key
from zmqraft.cli.restore import listening
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, inherit_owner

_SERVICE = 12345


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A directory of the service."""
    (path := tmp_path / "service").mkdir(0o700)
    try:
        os.chown(path, _SERVICE, _SERVICE)
    except OSError:
        pytest.skip("requires root")
    return path


def run(*arguments: str | Path) -> bytes:
    result = run_command(*arguments)
    assert result.returncode == 0, result
    return result.stderr


def foreign(home: Path) -> list[str]:
    return [path.name for path in home.rglob("*") if (path.stat().st_uid, path.stat().st_gid) != (_SERVICE, _SERVICE)]


def test_keys_belong_to_service(home: Path) -> None:
    run("init", home / "etc/cluster", "127.0.0.1:8047")
    run("keys", "new", home / "etc/cluster/keys/app")
    # It is world-readable, and root would not trust it as a default file otherwise.
    assert foreign(home) == ["cluster.yaml"]


def test_init_ignores_strict_umask(tmp_path: Path) -> None:
    umask = os.umask(0o077)
    try:
        run("init", tmp_path / "cluster", "127.0.0.1:8047")
    finally:
        os.umask(umask)
    modes = [(tmp_path / "cluster" / name).stat().st_mode & 0o777 for name in (".", "cluster.yaml", "keys", "keys/a")]
    assert modes == [0o755, 0o644, 0o700, 0o600]


def test_data_belongs_to_service(home: Path) -> None:
    with EmbeddedCluster(home / "data", "a") as cluster:
        config = write_config(home, [*cluster.urls.items()], secret=cluster.options()["secret"])
        peer, store = cluster.start(KeyValue)
        peer.apply(store.put, "color", "red")
        run("backup", "-c", config, home / "backup")
    assert foreign(home) == [config.name]
    wait_for(lambda: not listening([*cluster.urls.values()]), "the port to close")
    shutil.rmtree(home / "data")
    assert b"chown" not in run("restore", "-c", config, home / "backup", "a")
    run("data", "recover", "-c", config, "--yes", "a")
    assert foreign(home) == [config.name]

    shutil.rmtree(home / "data")
    os.chown(home, 0, 0)
    assert b"chown -R" in run("restore", "-c", config, home / "backup", "a")


def test_links_give_nothing_away(home: Path, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").touch()
    (home / "soft").symlink_to(secret)
    inherit_owner(str(home / "soft"))
    (home / "hard").hardlink_to(secret)
    inherit_owner(str(home / "hard"))
    assert secret.stat().st_uid == 0


def test_root_does_not_write_through_link_of_service(home: Path, tmp_path: Path) -> None:
    (victim := tmp_path / "victim").write_text("precious")
    (link := home / "authorized_keys").symlink_to(victim)
    with pytest.raises(OSError, match="symbolic link"):
        create_key(home / "app", "writer")
    with pytest.raises(OSError, match="symbolic link"):
        OS_FILE_SYSTEM.open(str(link), truncate=True)
    assert victim.read_text() == "precious"
