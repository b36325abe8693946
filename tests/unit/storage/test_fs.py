"""The OS file system, free space, and the data directory lock."""

from __future__ import annotations

import ast
import errno
import math
import os
from pathlib import Path

import pytest

import zmqraft.storage
from simulator.disk import SimulatedDisk
from support.clusters.local_cluster import wait_for
from support.process import PYTHON, Process, run_python
from support.storage.file_systems import ProbeFileSystem
from zmqraft.errors import ConfigurationError, StorageError
from zmqraft.storage import OS_FILE_SYSTEM, DiskSpace, FileLog, OsFileSystem, is_disk_full, lock_directory
from zmqraft.storage.fs.overlay import OverlayFileSystem

FS = OS_FILE_SYSTEM

#: What storage modules may import besides zmqraft. Nothing in it opens files or reads the clock, since pathlib is used
#: only for PurePath, and datetime only to format a given time.
ALLOWED = {
    "__future__", "abc", "array", "base64", "bisect", "collections", "contextlib", "copy", "dataclasses", "datetime",
    "enum", "errno", "hashlib", "itertools", "json", "logging", "math", "msgpack", "operator", "pathlib", "re",
    "struct", "sys", "threading", "types", "typing", "weakref",
}  # fmt: skip


def test_only_file_system_module_does_io() -> None:
    modules = sorted(Path(zmqraft.storage.__path__[0]).rglob("*.py"))
    assert len(modules) > 10
    for path in modules:
        if path.name == "file_system.py":
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                names = [name.name for name in node.names]
            elif isinstance(node, ast.ImportFrom):
                names = [node.module or "."]
                if node.module == "pathlib":
                    assert [name.name for name in node.names] == ["PurePath"], path
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id != "open", f"{path}:{node.lineno}"
                continue
            else:
                continue
            if (path.name, names) == ("_request_index.py", ["time"]):
                continue  # only the default of its parameter ``clock``
            if (path.name, names) == ("stored_snapshots.py", ["time"]):
                continue  # only to let another thread take a lock
            for name in names:
                inward = name in ("zmqraft.core.configuration", "zmqraft._process") or name.split(".")[:2] in (
                    ["zmqraft", part]
                    for part in ("errors", "constants", "_logging", "_accel", "_speedups", "api", "protocol", "storage")
                )
                assert inward or name.split(".")[0] in ALLOWED, f"{path} imports {name}"


def test_reads_and_writes(tmp_path: Path) -> None:
    path = str(tmp_path / "file")
    handle = FS.open(path, write=True, create=True)
    FS.pwrite(handle, b"hello", 3)
    FS.pwrite(handle, memoryview(b"xHEx")[1:3], 3)
    assert FS.pread(handle, 100, 0) == b"\0\0\0HEllo"
    assert FS.pread(handle, 100, 8) == FS.pread(handle, 100, 50) == FS.pread(handle, 0, 0) == b""
    assert FS.size(handle) == 8
    FS.truncate(handle, 4)
    FS.allocate(handle, 0, 10)
    assert FS.pread(handle, 100, 0) == b"\0\0\0H" + bytes(6)
    FS.fdatasync(handle)
    FS.close(handle)
    with pytest.raises(FileExistsError):
        FS.open(path, write=True, create=True)
    handle = FS.open(path)
    with pytest.raises(OSError, match="Bad file descriptor"):
        FS.pwrite(handle, b"x", 0)
    FS.close(handle)
    handle = FS.open(path, write=True, truncate=True)
    assert FS.size(handle) == 0
    FS.close(handle)


def test_short_reads_and_writes_are_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pread, pwrite = os.pread, os.pwrite
    monkeypatch.setattr(os, "pread", lambda handle, size, offset: pread(handle, min(size, 3), offset))
    monkeypatch.setattr(os, "pwrite", lambda handle, data, offset: pwrite(handle, memoryview(data)[:2], offset))
    handle = FS.open(str(tmp_path / "file"), write=True, create=True)
    FS.pwrite(handle, b"0123456789", 1)
    assert FS.pread(handle, 100, 0) == b"\x000123456789"
    assert FS.pread(handle, 5, 2) == b"12345"
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)
    with pytest.raises(OSError, match="made no progress"):
        FS.pwrite(handle, b"x", 0)
    FS.close(handle)


def test_directories(tmp_path: Path) -> None:
    directory = str(tmp_path / "directory")
    assert FS.kind(directory) is None
    FS.mkdir(directory)
    FS.sync_directory(directory)
    assert FS.kind(directory) == "directory"
    for name in ("b", "a"):
        FS.close(FS.open(f"{directory}/{name}", write=True, create=True))
    assert FS.kind(f"{directory}/a") == "file"
    assert FS.kind("/dev/null") == "other"
    FS.link(f"{directory}/a", f"{directory}/c")
    FS.rename(f"{directory}/a", f"{directory}/b")
    assert FS.listdir(directory) == ["b", "c"]
    FS.unlink(f"{directory}/c")
    assert FS.listdir(directory) == ["b"]
    with pytest.raises(NotADirectoryError):
        FS.kind(f"{directory}/b/x")
    with pytest.raises(NotADirectoryError):
        FS.sync_directory(f"{directory}/b")
    assert FS.host_name()
    assert FS.now_seconds() > 1_700_000_000


def test_free_space_threshold_has_hysteresis() -> None:
    disk = SimulatedDisk()
    space = DiskSpace(disk, "/data")
    results = []
    for free_kib in (65_536, 65_535, 80_896, 81_920, 65_536):
        disk.free_size = free_kib << 10
        results.append(space.shortage())
    assert [result is None for result in results] == [True, False, False, True, True]
    assert results[2] == "80,896 KiB are free at /data, and 81,920 KiB are needed to accept writes"


@pytest.mark.parametrize("update_mib", [10, 16, 100])
def test_disk_without_room_for_the_largest_update_is_short(update_mib: int) -> None:
    disk = SimulatedDisk()
    for free_mib in range(64, 200):
        disk.free_size = free_mib << 20
        space = DiskSpace(disk, "/data")
        if space.shortage(update_size=update_mib << 20) is None:
            assert space.room >= update_mib << 20
        else:
            assert update_mib == 100
            assert free_mib < 176


def test_shortage_leaves_spare_space_for_deletes_and_a_snapshot() -> None:
    disk = SimulatedDisk()
    space, disk.free_size = DiskSpace(disk, "/data"), 100 << 20
    assert space.shortage(36 << 20) is None
    assert "including 37,888 KiB for a snapshot" in (space.shortage(37 << 20) or "")
    assert space.spare_size() == 84 << 20


def test_is_disk_full() -> None:
    full, broken, wrapped = OSError(errno.ENOSPC, "full"), OSError(errno.EIO, "broken"), StorageError("cannot append")
    wrapped.__cause__ = full
    assert [is_disk_full(error) for error in (full, wrapped, broken, None)] == [True, True, False, False]


# --- the lock ---------------------------------------------------------------------------------------------------------


def test_forked_child_releases_lock(tmp_path: Path) -> None:
    lock = lock_directory(tmp_path)
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
    try:
        with pytest.raises(ConfigurationError):
            lock_directory(tmp_path)
        lock.close()
        wait_for(lambda: is_free(tmp_path), "the child to close its copy")
    finally:
        os.close(writer)
        os.close(reader)
        os.waitpid(child, 0)


def is_free(directory: Path) -> bool:
    try:
        lock_directory(directory).close()
    except ConfigurationError:
        return False
    return True


@pytest.mark.slow
def test_cannot_open_log_of_running_peer(tmp_path: Path) -> None:
    """Opening it would destroy entries, because a log that is being written looks torn."""
    code = f"from zmqraft.server import FileLog; FileLog.open({str(tmp_path / 'log')!r}, {str(tmp_path / 'snap')!r})"
    with lock_directory(tmp_path):
        FileLog.open(tmp_path / "log", tmp_path / "snap").close()
        assert "is in use by another process" in run_python(code, tmp_path).stderr
    assert run_python(code, tmp_path).returncode == 0


def test_lock_is_exclusive(tmp_path: Path) -> None:
    path = tmp_path / "new" / "data"
    lock = lock_directory(path)
    with pytest.raises(ConfigurationError, match=rf"data directory {path} is in use by .* a peer in this process"):
        lock_directory(path)
    lock.close()
    lock.close()
    with lock_directory(path):
        pass


def test_lock_is_released_when_process_dies(tmp_path: Path) -> None:
    code = (
        "import sys; from zmqraft.storage import lock_directory; lock = lock_directory(sys.argv[1]);"
        "print('locked', flush=True); sys.stdin.read()"
    )
    with Process(*PYTHON, "-c", code, tmp_path) as process:
        assert process.readline() == "locked"
        with pytest.raises(ConfigurationError, match="is in use by another process"):
            lock_directory(tmp_path)
    lock_directory(tmp_path).close()


def test_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    for path in (tmp_path / "file", tmp_path / "file" / "data"):
        with pytest.raises(ConfigurationError, match=rf"cannot use the data directory {path}: ") as caught:
            lock_directory(path)
        assert "\n" not in str(caught.value)
    disk = ProbeFileSystem(SimulatedDisk())
    disk.fail_at = 0
    disk.error = lambda: PermissionError(13, "Permission denied", "/data")
    with pytest.raises(ConfigurationError, match="cannot use the data directory /data: Permission denied: /data"):
        lock_directory("/data", fs=disk)


def test_concurrent_creation_of_parent_directory(tmp_path: Path) -> None:
    """Both peers find the directory missing, and one creates it first. This happened to peers that started together."""

    class RacingFileSystem(OsFileSystem):
        def mkdir(self, path: str) -> None:
            if path == str(tmp_path / "data"):
                os.mkdir(path)
            super().mkdir(path)

    lock_directory(tmp_path / "data" / "1", fs=RacingFileSystem()).close()
    assert (tmp_path / "data" / "1").is_dir()


def test_overlay_never_modifies_the_disk() -> None:
    disk = SimulatedDisk()
    disk.mkdir("/directory")
    disk.close(disk.open("/file", write=True, create=True))
    overlay = OverlayFileSystem(disk)
    assert (overlay.free_space("/"), overlay.host_name()) == (disk.free_space("/"), disk.host_name())
    with overlay.open_scoped("/file", write=True) as handle, pytest.raises(OSError, match="read-only"):
        overlay.allocate(handle, 0, 100)
    with pytest.raises(OSError, match="read-only"):
        overlay.mkdir("/new")
    with pytest.raises(OSError, match="read-only"):
        overlay.link("/file", "/new")
    with pytest.raises(OSError, match="read-only"):
        overlay.lock("/directory")
    overlay.rmdir("/directory")
    overlay.rename("/file", "/new")
    assert overlay.changed_paths == ["/directory", "/file"]
    assert (disk.listdir("/"), disk.content("/file")) == (["directory", "file"], b"")


@pytest.mark.parametrize(
    ("code", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "raised"])]
)
def test_macos_syncs_files_and_directories_fully(
    code: int, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full_sync(*_: int) -> None:
        calls.append("full")
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr("zmqraft.storage.fs.file_system._FULL_SYNC", 51)
    monkeypatch.setattr("fcntl.fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    for sync in (lambda: OS_FILE_SYSTEM.fdatasync(0), lambda: OS_FILE_SYSTEM.sync_directory(str(tmp_path))):
        calls: list[str] = []
        try:
            sync()
        except OSError:
            calls.append("raised")
        assert calls == expected


def test_each_write_is_charged_to_its_own_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    free_mib = {"fast": 100, "large": 1000, "data": 100}
    monkeypatch.setattr(disk, "disk_id", lambda path: path.split("/")[1])
    monkeypatch.setattr(disk, "free_space", lambda path: (free_mib[disk.disk_id(path)] << 20, 1 << 40))
    log = FileLog.open("/fast/log", "/large/snap", fs=disk)
    log.disks.watch("/data")
    assert log.shortage(900 << 20) is None
    assert (log.spare_size() >> 20, log.snapshot_spare_size() >> 20) == (84, 984)
    assert "free at /large," in (log.shortage(950 << 20) or "")
    free_mib["data"] = 1
    assert log.shortage() == "1,024 KiB are free at /data, and 65,536 KiB are needed to accept writes"


def test_disk_without_a_size_is_not_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as ramfs, a tmpfs with size=0, and FUSE without a statfs handler."""
    disk = SimulatedDisk()
    monkeypatch.setattr(disk, "disk_id", lambda path: path.split("/")[1])
    monkeypatch.setattr(disk, "free_space", lambda path: (1 << 30, 1 << 40) if path == "/data" else (0, 0))
    log = FileLog.open("/fuse/log", "/fuse/snap", fs=disk)
    assert log.shortage(1 << 40) is None
    assert log.disks.room == math.inf
    assert min(log.spare_size(), log.snapshot_spare_size()) > 1 << 40
    unknown = {"diskFree": None, "diskPath": None, "logDiskFree": None, "logDiskSize": None}
    assert log.disks.status() == unknown
    log.disks.watch("/data")
    assert log.disks.status() == unknown | {"diskFree": 1 << 30, "diskPath": "/data"}
