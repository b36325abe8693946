"""A process is killed, its successor acknowledges writes, and only then the power fails.

The successor sees the killed process's directory entries in the page cache, whether or not they are durable.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
from collections.abc import Callable, Iterator

import pytest

from simulator.disk import PowerCut, SimulatedDisk
from support.storage.crash_scenarios import PEERS, install
from support.storage.logs import compact_to, expire_request_ids, fill, read_all
from zmqraft.api import SnapshotContext
from zmqraft.errors import ConfigurationError
from zmqraft.storage import FileLog, SnapshotFile, StatePersistence, lock_directory
from zmqraft.storage.fs.data_directory import ensure_directory

#: The first index whose file belongs in the second leaf directory of a log.
BORDER = 1 << 20
#: The snapshot has a directory of its own, so that no sync for the log covers it by accident.
SNAPSHOT = "/snapshots/a/snap"

Step = Callable[[SimulatedDisk], object]


def killed_disks(prepare: Step, work: Step) -> Iterator[SimulatedDisk]:
    """Yield the disk after a kill at each change of ``work``."""
    prepared = SimulatedDisk()
    prepare(prepared)
    for count in itertools.count():
        disk = prepared.crash()
        disk.cut_after = count
        with contextlib.suppress(PowerCut):
            work(disk)
            assert count
            return
        disk.kill()
        yield disk


def open_log(disk: SimulatedDisk) -> FileLog:
    return FileLog.open("/data/a/log", SNAPSHOT, capacity=4, allocation_size=0, fs=disk)


def do_nothing(disk: SimulatedDisk) -> None:
    pass


def write_below_border(disk: SimulatedDisk) -> None:
    ensure_directory(disk, "/snapshots/a")
    SnapshotFile.create(SNAPSHOT, BORDER - 4, 1, fs=disk).close()
    fill(open_log(disk), 3)


def append(disk: SimulatedDisk) -> None:
    fill(open_log(disk), 10)


def write_across_border(disk: SimulatedDisk) -> None:
    write_below_border(disk)
    append(disk)


def replace_log(disk: SimulatedDisk) -> None:
    log = open_log(disk)
    install(log, log.last_index + 100, 1)
    fill(log, 1)


def prune(disk: SimulatedDisk) -> None:
    log = open_log(disk)
    if log.snapshot.index < BORDER + 5:
        compact_to(log, BORDER + 5, SnapshotContext(PEERS[:1], 0, b"", 0))
    expire_request_ids(log, 1_700_000_000 + 2 * BORDER)
    remove = log.begin_prune()
    if remove is not None:
        remove()
    assert log.index_files()[0][1] == BORDER + 4


def check_log(prepare: Step, work: Step, resume: Step) -> None:
    """Kill ``work`` at each change. A power cut after ``resume`` must not change the log."""
    for disk in killed_disks(prepare, work):
        resume(disk)
        after_cut = open_log(disk.crash())
        expected = open_log(disk)
        assert after_cut.snapshot.index == expected.snapshot.index
        assert read_all(after_cut) == read_all(expected)


def test_log_survives_kill_during_first_start() -> None:
    check_log(do_nothing, open_log, append)


def test_log_survives_kill_during_rollover_into_new_directory() -> None:
    check_log(write_below_border, append, append)


@pytest.mark.slow
def test_log_survives_kill_during_snapshot_installation() -> None:
    check_log(write_below_border, replace_log, append)


def test_log_survives_kill_during_deletion_in_older_directory() -> None:
    check_log(write_across_border, prune, prune)


def test_state_file_survives() -> None:
    def update(disk: SimulatedDisk) -> None:
        StatePersistence.open("/data/a/state.pers", fs=disk).update(7, durable=True)

    for disk in killed_disks(do_nothing, update):
        update(disk)
        assert StatePersistence.open("/data/a/state.pers", fs=disk.crash()).last_applied == 7


def test_lock_makes_markers_durable() -> None:
    """A peer starts because a restore has deleted its marker. A marker that returns would let a restore delete data."""
    disk = SimulatedDisk()
    ensure_directory(disk, "/data")
    disk.close(disk.open("/data/marker", write=True, create=True))
    disk.sync_directory("/data")
    disk.unlink("/data/marker")
    lock_directory("/data", fs=disk).close()
    assert disk.crash().listdir("/data") == []


class DiskWithBadRoot(SimulatedDisk):
    def __init__(self, code: int) -> None:
        super().__init__()
        self._code = code
        self.mkdir("/data")

    def sync_directory(self, path: str) -> None:
        if path == "/":
            raise OSError(self._code, "cannot sync", path)
        super().sync_directory(path)


@pytest.mark.parametrize("code", [errno.EACCES, errno.EPERM, errno.EROFS, errno.EINVAL])
def test_parent_may_be_unreadable_or_read_only(code: int) -> None:
    disk = DiskWithBadRoot(code)
    with lock_directory("/data", fs=disk):
        fill(FileLog.open("/data/log", "/data/snap", capacity=4, allocation_size=0, fs=disk), 1)


def test_failed_sync_of_parent_is_reported() -> None:
    with pytest.raises(ConfigurationError, match="cannot sync"):
        lock_directory("/data", fs=DiskWithBadRoot(errno.EIO))
