"""Data behind a symbolic link or a mount works, or is refused at the start."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.local_cluster import SteadyCluster, admitted, cluster_settings
from support.command import WAIT_TIMEOUT_S, run_command
from support.process import run_python
from support.storage.logs import compact_to, fill
from support.storage.loop_file_system import bound, mounted
from zmqraft.api import SnapshotBase, SnapshotContext, StateMachineBase
from zmqraft.cli.keys import create_key
from zmqraft.config.settings import Settings
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import LogEntry
from zmqraft.server import build_peer
from zmqraft.server.offline.recover import Recovery, recover_offline
from zmqraft.server.offline.restore import RestoredData, SnapshotHead, restore_offline
from zmqraft.server.runtime.parts import RESTORING, open_log, open_persistence
from zmqraft.storage import SnapshotFile
from zmqraft.storage.recovery.verification import Severity, verify

#: The names in a data directory, and their settings.
SETTINGS = {"log": "data.log", "snap": "data.snapshot", "raft.pers": "data.raft", "state.pers": "data.state"}
CAPACITY = 8
SERVICE = 12345


class Counter(StateMachineBase):
    def __init__(self) -> None:
        self.count = 0

    def apply(self, entry: LogEntry) -> None:
        self.count += 1

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, snapshot: SnapshotBase) -> None:
        self.count = int(b"".join(snapshot.chunks()))


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    """A single member with all of its files."""
    (settings,) = cluster_settings(tmp_path, 1, index_file_capacity=CAPACITY)
    admitted(settings).data.state_path.touch()
    return settings


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (path := tmp_path / "disk").mkdir()
    return path


@pytest.fixture
def real_disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "real", size_mib=128) as path:
        yield path


def link(settings: Settings, disk: Path, *names: str) -> None:
    """Move data to ``disk`` under other names, and leave links."""
    for name in names:
        path = settings.data.directory / name
        target = disk / f"{settings.id}-{name}"
        shutil.move(path, target)
        path.symlink_to(target)


def assert_only_links(settings: Settings, *names: str) -> None:
    """Check that the links are intact, and that no spare, temporary or rotated file is beside them."""
    found = [path for name in names for path in settings.data.directory.glob(f"{name}*")]
    # This file is not part of the log, and is never renamed.
    found = [path for path in found if path.name != "log.accepted"]
    assert [(path.name, path.is_symlink(), path.exists()) for path in found] == [(name, True, True) for name in names]


def recover(settings: Settings) -> Recovery:
    recovery = recover_offline(settings, lambda _: True)
    assert recovery is not None
    return recovery


def restore(settings: Settings) -> None:
    restore_offline(settings, lambda: RestoredData(1, [b"5"], SnapshotHead(index=5, term=1)))


# --- links ------------------------------------------------------------------------------------------------------------


@pytest.mark.loop_file_system
@pytest.mark.parametrize("has_keys", [False, True], ids=["plain", "keys"])
def test_cluster_works_through_links_to_another_file_system(tmp_path: Path, real_disk: Path, has_keys: bool) -> None:
    """The peers start new index files and compact, and a late one replaces its log with the leader's snapshot."""
    keys = tmp_path / "keys" if has_keys else None
    members = cluster_settings(tmp_path, 3, keys=keys, index_file_capacity=CAPACITY)
    if keys:
        create_key(keys / "writer", "writer")
    names = ("log", "snap", "raft.pers")
    with SteadyCluster() as cluster:
        for each in members:
            cluster.add(each, Counter())
        cluster.wait_applied()
    for each in members:
        link(each, real_disk, *names)
    with SteadyCluster() as cluster:
        for each in members[:2]:
            cluster.add(each, Counter())
        client = cluster.client(keys and keys / "writer")
        for _ in range(3 * CAPACITY):
            client.request_update(None, b"update")
        cluster.wait_applied()
        for peer in cluster.peers.values():
            peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
        cluster.add(members[2], late := Counter())
        cluster.wait_applied()
        assert late.count == 3 * CAPACITY
    assert list(real_disk.glob("3-log-*"))
    for each in members:
        assert_only_links(each, *names)


@pytest.mark.quick
def test_files_are_replaced_at_the_targets_of_links(settings: Settings, disk: Path) -> None:
    names = ("log", "snap", "raft.pers")
    link(settings, disk, *names)
    with contextlib.closing(open_persistence(settings)) as state:
        state.rotate()
    with contextlib.closing(open_log(settings)) as log:
        fill(log, CAPACITY - 2)
        log.preallocate()
        assert_only_links(settings, *names)
        compact_to(log, 2, SnapshotContext(), b"local")
        receiver = log.begin_receive(100, 2, 0, SnapshotContext())
        log.install(receiver.finish())
    assert_only_links(settings, *names)
    # A repair writes the snapshot directly.
    SnapshotFile.create(settings.data.snapshot_path, 100, 2).close()
    assert_only_links(settings, *names)


@pytest.mark.quick
def test_link_may_dangle_after_crash_in_log_replacement(settings: Settings, disk: Path) -> None:
    link(settings, disk, "log")
    with contextlib.closing(open_log(settings)) as log:
        directory = log._directory
    directory.archive()
    build_peer(settings).close()
    assert_only_links(settings, "log")


@pytest.mark.quick
@pytest.mark.parametrize("is_retry", [False, True])
def test_restore_into_linked_log(settings: Settings, disk: Path, is_retry: bool) -> None:
    link(settings, disk, "log")
    data = settings.data
    if is_retry:
        (data.directory / RESTORING).touch()
    else:
        for path in (data.raft_path, data.snapshot_path, data.state_path):
            path.unlink()
        with pytest.raises(ConfigurationError, match="never overwrites"):
            restore(settings)
        shutil.rmtree(data.log_path / "00000")
    restore(settings)
    assert_only_links(settings, "log")
    with contextlib.closing(open_log(settings)) as log:
        assert (log.first_index, log.last_index) == (6, 6)


@pytest.mark.quick
def test_recovery_finds_files_beside_targets_of_links(settings: Settings, disk: Path) -> None:
    link(settings, disk, "log", "snap")
    with contextlib.closing(open_persistence(settings)) as state, contextlib.closing(open_log(settings)) as log:
        state.update_vote(1, None)
        fill(log, 3)
        log.begin_snapshot(2, SnapshotContext(requests_expired_until=2**32 - 1))([b"2"]).close()
    copies = dict(recover(settings).backups)
    assert str(disk / "1-snap.next") in copies
    assert {Path(copy).parent for path, copy in copies.items() if path.endswith(".rlog")} == {disk}
    assert_only_links(settings, "log", "snap")


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize("name", [*SETTINGS, "."])
def test_link_to_missing_volume_is_refused(settings: Settings, disk: Path, name: str) -> None:
    """An empty mount point is all that is left of the volume. Nothing may be created in it."""
    path = settings.data.directory / name
    path.rename(disk.with_name("unmounted"))
    path.symlink_to(disk / "missing")
    for start in (build_peer, restore):
        with pytest.raises(ConfigurationError, match=f"{path} is a symbolic link to {disk}/missing, which does not"):
            start(settings)
    assert not list(disk.iterdir())


@pytest.mark.quick
@pytest.mark.parametrize("name", ["log", "snap"])
def test_copy_of_data_directory_cannot_use_links_of_running_peer(settings: Settings, disk: Path, name: str) -> None:
    link(settings, disk, name)
    copy = shutil.copytree(settings.data.directory, disk.with_name("copy"), symlinks=True)
    copied = replace(settings, data=replace(settings.data, path=copy))
    with contextlib.closing(build_peer(settings)):
        for start in (build_peer, restore, recover):
            with pytest.raises(ConfigurationError, match=f"{disk}/1-{name} is in use"):
                start(copied)
    build_peer(copied).close()


@pytest.mark.quick
def test_target_in_read_only_directory_is_refused(
    settings: Settings, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link(settings, disk, "log")
    # Permission bits would not stop root.
    monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(path) != disk)
    with pytest.raises(ConfigurationError, match=rf"cannot create files in {disk}.*data\.log"):
        build_peer(settings)


@pytest.mark.quick
@pytest.mark.skipif(os.geteuid() != 0, reason="requires root")
def test_root_follows_link_of_service_only_to_its_directories(settings: Settings, disk: Path) -> None:
    link(settings, disk, "snap")
    os.chown(settings.data.directory, SERVICE, SERVICE)
    with pytest.raises(ConfigurationError, match="root does not follow"):
        SnapshotFile.create(settings.data.snapshot_path, 1, 1)
    os.chown(disk, SERVICE, SERVICE)
    SnapshotFile.create(settings.data.snapshot_path, 1, 1).close()
    assert_only_links(settings, "snap")


@pytest.mark.quick
@pytest.mark.loop_file_system
@pytest.mark.parametrize("name", [*SETTINGS, "log/00000"])
def test_bind_mount_of_same_file_system_is_refused(settings: Settings, name: str) -> None:
    path = settings.data.directory / name
    with bound(path, path):
        for start in (build_peer, restore, recover):
            with pytest.raises(ConfigurationError, match=rf"mount.*set {SETTINGS[name.partition('/')[0]]} "):
                start(settings)


@pytest.mark.loop_file_system
@pytest.mark.parametrize("has_keys", [False, True], ids=["plain", "keys"])
@pytest.mark.parametrize("is_link", [False, True], ids=["mount", "link"])
def test_log_at_root_of_volume_is_refused(tmp_path: Path, real_disk: Path, is_link: bool, has_keys: bool) -> None:
    (settings,) = cluster_settings(tmp_path, 1, keys=tmp_path / "keys" if has_keys else None)
    log = settings.data.log_path
    log.parent.mkdir()
    with contextlib.ExitStack() as stack:
        if is_link:
            log.symlink_to(real_disk)
        else:
            log.mkdir()
            stack.enter_context(bound(real_disk, log))
        with pytest.raises(ConfigurationError, match=r"is a mount point.*set data\.log to 'log/log'"):
            build_peer(settings)
        settings = replace(settings, data=replace(settings.data, log="log/log"), index_file_capacity=CAPACITY)
        peer = stack.enter_context(SteadyCluster()).add(settings)
        for _ in range(2 * CAPACITY):
            peer.submit(b"update").result(WAIT_TIMEOUT_S)


# --- advice -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def log_elsewhere(settings: Settings, disk: Path) -> Settings:
    """A member whose log is on ``disk`` through its setting, so that the data directory shows no trace of it."""
    shutil.move(settings.data.log_path, disk / "log")
    settings = replace(settings, data=replace(settings.data, log=str(disk / "log")))
    with contextlib.closing(open_persistence(settings)) as state, contextlib.closing(open_log(settings)) as log:
        state.update_vote(1, None)
        fill(log, 3)
    return settings


@pytest.mark.quick
def test_resync_advice_covers_second_disk(log_elsewhere: Settings, disk: Path) -> None:
    log_elsewhere.data.directory.rename(disk.with_name("old"))
    with pytest.raises(ConfigurationError, match=r"move the data directory away.*data on other disks"):
        build_peer(log_elsewhere)


def test_verification_says_that_log_may_be_elsewhere(log_elsewhere: Settings) -> None:
    assert b"If you have changed data.log" in run_command("data", "verify", log_elsewhere.data.directory).stderr


@pytest.mark.quick
def test_unusable_path_may_be_missing_volume(
    log_elsewhere: Settings, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    shutil.rmtree(disk)
    # A service cannot write to the empty mount point, but permission bits would not stop root.
    monkeypatch.setattr(os, "mkdir", deny)
    with pytest.raises(ConfigurationError, match=r"data\.log.*disk is mounted"):
        build_peer(log_elsewhere)


# --- tools ------------------------------------------------------------------------------------------------------------


def placed(tmp_path: Path, **paths: str) -> Settings:
    """Return the settings of a single member, with other paths in ``data``."""
    (settings,) = cluster_settings(tmp_path, 1, index_file_capacity=CAPACITY)
    return replace(settings, data=replace(settings.data, **paths))


@pytest.mark.parametrize("place", ["../disk/log", "mounted/log"])
def test_log_of_a_running_peer_does_not_open(tmp_path: Path, place: str) -> None:
    settings = placed(tmp_path, log=place)
    paths = (str(settings.data.log_path), str(settings.data.snapshot_path))
    code = f"from zmqraft.server import FileLog; FileLog.open(*{paths}).close()"
    with build_peer(settings):
        assert "is in use by another process" in run_python(code, tmp_path).stderr
    assert run_python(code, tmp_path).returncode == 0


@pytest.mark.quick("log")
@pytest.mark.parametrize("name", ["log", "snapshot", "raft"])
def test_verify_reads_data_that_a_setting_puts_elsewhere(tmp_path: Path, disk: Path, name: str) -> None:
    settings = placed(tmp_path, **{name: str(disk / "data")})
    with build_peer(settings, state_machine=lambda _: Counter()) as peer:
        peer.apply(b"x", timeout=WAIT_TIMEOUT_S)
    reports = verify(settings.data.directory)
    assert {report.severity for report in reports} == {None}
    assert any(report.path.startswith(str(disk)) for report in reports)
    copy = shutil.copytree(settings.data.directory, tmp_path / "copy")
    assert all(report.path.startswith(str(copy)) for report in verify(copy))
    if name != "snapshot":
        shutil.rmtree(disk)
        assert Severity.BAD in {report.severity for report in verify(settings.data.directory)}


@pytest.mark.quick
def test_restart_needs_no_faccessat2(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    """Old container profiles deny that system call, which only a check of the effective ids uses."""
    monkeypatch.setattr(os, "access", lambda *_, effective_ids=False: not effective_ids)
    monkeypatch.setattr(os, "supports_effective_ids", {os.access})
    build_peer(settings).close()
