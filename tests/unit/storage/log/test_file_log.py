"""FileLog: file layout, write and sync ordering, rollover, and failures."""

from __future__ import annotations

import contextlib
import errno
import threading
from pathlib import Path

import pytest

from simulator.disk import SimulatedDisk
from support.clusters.local_cluster import wait_for
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import batch_of, entries, make_entry, open_log, ranges, read_all
from zmqraft.errors import ConfigurationError, StorageError, StorageFailedError
from zmqraft.protocol import EntryBatch
from zmqraft.storage import FileLog, SnapshotFile
from zmqraft.storage.checksums import checksum_bytes
from zmqraft.storage.fs.rotation import remove_tree
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import IndexFile
from zmqraft.storage.log.opening import log_capacity

DIRECTORY = "/data/log/00000/00/00"


def batch(first: int, last: int, term: int = 1, data: bytes = b"data") -> EntryBatch:
    return batch_of(*entries(first, last, term, data))


def file(index: int) -> str:
    return f"{DIRECTORY}/{index:014x}.rlog"


#: Every file is created under this name. The probe keeps using the name under which a file was opened.
NEW = "/data/log.new"


@pytest.mark.parametrize("count", [3, 7])
def test_deleted_log_rejects_writes(count: int, disk: ProbeFileSystem, log: FileLog) -> None:
    """The log must notice this even if the next entry begins a new file, whose directories would be created again."""
    log.append(batch(1, count))
    log.sync()
    remove_tree(disk, "/data/log")

    def write() -> None:
        log.append(batch(count + 1, count + 2))
        log.sync()

    with pytest.raises(StorageFailedError, match="deleted or replaced while it was in use"):
        write()
    log.close()


@pytest.mark.parametrize("moment", ["before", "during"])
def test_log_moved_at_a_rollover_can_be_put_back(moment: str, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    log.append(batch(1, 7))
    log.sync()
    install = LogDirectory.install_spare

    def move_and_install(directory: LogDirectory, spare: IndexFile) -> None:
        disk.rename("/data/log", "/data/moved")
        install(directory, spare)

    if moment == "before":
        disk.rename("/data/log", "/data/moved")
    else:
        monkeypatch.setattr(LogDirectory, "install_spare", move_and_install)
    with pytest.raises(StorageFailedError, match="deleted or replaced while it was in use"):
        log.append(batch(8, 8))
    log.close()
    monkeypatch.undo()

    if moment == "during":
        remove_tree(disk, "/data/log")
    assert disk.kind("/data/log") is None, "mv would put the log inside of this directory"
    disk.rename("/data/moved", "/data/log")
    with contextlib.closing(open_log(disk)) as log:
        assert log.last_index == 7


# --- layout ----------------------------------------------------------------------------------------------------------


def test_files_align_to_capacity() -> None:
    log = open_log(SimulatedDisk())
    log.append(batch(1, 30))
    assert log.index_files() == [(file(1), 1, 7), (file(8), 8, 15), (file(16), 16, 23), (file(24), 24, 30)]


@pytest.mark.quick("1")
@pytest.mark.parametrize("first", [1, 7, 8, 9, 15, 16])
def test_unaligned_log_keeps_capacity(first: int) -> None:
    disk = SimulatedDisk()
    disk.mkdir("/data")
    SnapshotFile.create("/data/snap", first - 1, 1, fs=disk).close()
    log = open_log(disk)
    log.append(batch(first, first + 40))
    log.sync()
    log.close()
    for _ in range(2):
        log = open_log(disk)
        assert log.capacity == 8
        assert all(end % 8 == 7 for _, end in ranges(log)[:-1])
        log.append(batch(log.last_index + 1, log.last_index + 20))
        log.sync()
        log.close()


def test_existing_log_keeps_capacity() -> None:
    disk = SimulatedDisk()
    log = open_log(disk, capacity=4)
    log.append(batch(1, 5))
    log.sync()
    log.close()
    log = open_log(disk, capacity=16384)
    log.append(batch(6, 9))
    assert log.capacity == 4
    assert ranges(log) == [(1, 3), (4, 7), (8, 9)]


@pytest.mark.parametrize(
    ("first_index", "first_file", "configured", "capacity"),
    [
        (1, 7, 16384, 8),
        (1, 16383, 8, 16384),
        (51, 5, 16384, 8),
        # The size of an unaligned first file is ambiguous, so the configured capacity wins if it is consistent.
        (16382, 2, 16384, 16384),
        (16382, 2, 1024, 1024),
        (16382, 2, 65536, 2),
        (16384, 16384, 16384, 16384),
        (1, 1, 2, 2),
        (2, 1, 1, 1),
        (1, 2**24 - 1, 16384, 2**23),
    ],
)
def test_infers_log_capacity(first_index: int, first_file: int, configured: int, capacity: int) -> None:
    assert log_capacity(first_index, first_file, configured) == capacity


@pytest.mark.parametrize("capacity", [0, 3, 6, 2**24, -8])
def test_rejects_invalid_capacity(capacity: int) -> None:
    with pytest.raises(ConfigurationError, match=f"power of two up to 16777215, not {capacity}"):
        open_log(SimulatedDisk(), capacity=capacity)


def test_rolls_over_at_data_size_limit() -> None:
    disk = SimulatedDisk()
    log = open_log(disk, data_size_max=100, capacity=64)
    # Each entry has 24 bytes, so four of them stay below 100 bytes.
    log.append(batch(1, 6))
    log.append(batch(7, 7, data=b"x" * 79))
    log.append(batch(8, 8))
    assert ranges(log) == [(1, 4), (5, 6), (7, 7), (8, 8)]
    with pytest.raises(ValueError, match="entry 10 has 100 bytes, but must have fewer than 100"):
        log.append(batch_of(make_entry(9), make_entry(10, data=b"x" * 80)))
    log.sync()
    log.close()
    log = open_log(disk, data_size_max=100, capacity=64)
    assert log.capacity == 64
    assert [entry.index for entry in read_all(log)] == list(range(1, 9))


def test_read_stops_at_file_boundary() -> None:
    log = open_log(SimulatedDisk(), tail_cache_size_max=0)
    log.append(batch(1, 30))
    assert [log.read(first, 30, 10_000).last_index for first in (1, 7, 8, 24)] == [7, 7, 15, 30]


@pytest.mark.slow
def test_limits_open_files(disk: ProbeFileSystem) -> None:
    log = open_log(disk, open_files_max=4)
    log.append(batch(1, 200))
    log.sync()
    for first in (1, 100, 50, 190, 9, 77, 150, 1):
        assert list(log.read(first, first, 100)) == entries(first, first)
    # The snapshot is open too, and a file is opened before another one is closed.
    assert disk.open_max <= 4 + 2
    log.close()
    assert not disk.open_paths
    log = open_log(disk, open_files_max=4)
    assert read_all(log) == entries(1, 200)
    assert disk.open_max <= 4 + 2
    log.close()
    assert not disk.open_paths


# --- the order of writes and syncs -----------------------------------------------------------------------------------


def test_new_log_syncs_every_directory(disk: ProbeFileSystem) -> None:
    open_log(disk)
    created = disk.calls()
    for path in ("/data", "/data/log", "/data/log/00000", "/data/log/00000/00", DIRECTORY):
        assert created.index(("mkdir", path)) + 1 == created.index(
            ("sync_directory", str(Path(path).parent)), created.index(("mkdir", path))
        )
    assert created.index(("fdatasync", NEW)) < created.index(("rename", NEW))
    renamed = created.index(("rename", NEW))
    assert created[renamed : renamed + 3] == [("rename", NEW), ("sync_directory", DIRECTORY), ("allocate", NEW)]
    # Zeros are written ahead, so that later syncs need not update the file's metadata.
    assert set(created[renamed + 3 :]) == {("pwrite", NEW), ("fdatasync", NEW)}


def test_append_write_order(disk: ProbeFileSystem, log: FileLog) -> None:
    del disk.events[:]
    whole = batch(1, 3)
    log.append(whole)
    assert disk.calls() == [("pwrite", NEW)] * 3
    (_, _, data, data_offset), (_, _, checksums, checksums_offset), (_, _, offsets, table_offset) = disk.events
    assert data == bytes(whole.data)
    assert checksums == checksum_bytes(whole, 0, 1)
    assert 24 + 4 * 7 < checksums_offset < data_offset - 4 * 7
    assert offsets == b"".join(end.to_bytes(4, "little") for end in whole.ends)
    assert table_offset == 24 < data_offset
    log.sync()
    log.sync()
    assert disk.calls()[3:] == [("fdatasync", NEW)]


def marks(disk: ProbeFileSystem) -> list[list[int]]:
    """Return the marks in the checksums of each append since the last call."""
    # Each append writes the data, the checksums and the offsets.
    writes = [event[2] for event in disk.events if event[0] == "pwrite"]
    del disk.events[:]
    return [[byte & 3 for byte in checksums[::4]] for checksums in writes[1::3]]


def test_marks_first_entry_of_sync_group(disk: ProbeFileSystem, log: FileLog) -> None:
    del disk.events[:]
    log.append(batch(1, 2))
    log.append(batch(3, 3))
    log.sync()
    log.append(batch(4, 5))
    assert marks(disk) == [[1, 0], [0], [1, 0]]
    log.truncate_after(3)
    del disk.events[:]
    log.append(batch(4, 5, 2))
    finish = log.begin_sync()
    assert finish is not None
    # This one is marked differently, because the sync before it has not returned.
    log.append(batch(6, 7, 2))
    finish()
    assert marks(disk) == [[1, 0], [2, 0]]


def test_close_releases_preallocated_space(disk: ProbeFileSystem) -> None:
    log = open_log(disk, allocation_size=4096)
    log.append(batch(1, 9))
    log.sync()
    sizes = {path: disk.size(disk.open(path)) for path in (file(1), file(8))}
    header = sizes[file(1)] - 7 * 24
    assert header < 200
    # The file has one more offset and checksum.
    assert sizes[file(8)] == header + 8 + 2 * 24 + 1024
    log.close()
    assert disk.size(disk.open(file(8))) == header + 8 + 2 * 24


def test_prepare_extends_allocation(disk: ProbeFileSystem) -> None:
    log = open_log(disk, allocation_size=400, capacity=64)
    assert not log.needs_preallocation
    log.append(batch(1, 2))
    assert log.needs_preallocation
    log.preallocate()
    assert not log.needs_preallocation
    before = disk.calls().count(("allocate", NEW))
    for index in range(3, 16):
        log.append(batch(index, index))
    assert disk.calls().count(("allocate", NEW)) == before
    log.close()


def test_fully_allocated_file_needs_no_preallocation(disk: ProbeFileSystem) -> None:
    log = open_log(disk, allocation_size=400, data_size_max=500, capacity=64)
    for index in range(1, 40):
        log.append(batch(index, index))
        log.preallocate()
        assert not log.needs_preallocation
    log.close()


def test_writer_releases_partial_background_allocation(disk: ProbeFileSystem) -> None:
    log = open_log(disk, allocation_size=400, capacity=64)
    log.append(batch(1, 2))
    disk.error = lambda: OSError(errno.ENOSPC, "no space")
    disk.fail_call = "allocate"
    assert log.needs_preallocation
    log.preallocate()
    assert disk.calls()[-1] == ("allocate", NEW)
    assert not log.needs_preallocation
    log.append(batch(3, 3))
    assert [call for call, _ in disk.calls()[-4:]] == ["truncate", "pwrite", "pwrite", "pwrite"]
    log.append(batch(4, 40))
    log.sync()
    assert disk.failed == 1
    log.close()
    log = open_log(disk.inner.crash(), capacity=64)  # type: ignore[attr-defined]
    assert read_all(log) == entries(1, 40)
    log.close()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EOPNOTSUPP])
def test_files_grow_without_preallocation(code: int, disk: ProbeFileSystem) -> None:
    disk.error = lambda: OSError(code, "no space")
    disk.fail_call = "allocate"
    log = open_log(disk)
    assert disk.calls()[-1] == ("truncate", NEW)
    log.append(batch(1, 5))
    log.preallocate()
    # This is the next file, to which nothing has been written yet.
    assert disk.calls()[-1] == ("truncate", "/data/log.next")
    log.append(batch(6, 20))
    log.sync()
    assert disk.failed >= 2
    log.close()
    log = open_log(disk.inner.crash())  # type: ignore[attr-defined]
    assert read_all(log) == entries(1, 20)
    log.close()


def test_file_is_durable_before_rollover(disk: ProbeFileSystem, log: FileLog) -> None:
    del disk.events[:]
    log.append(batch(1, 10))
    log.sync()
    assert disk.calls() == [
        *[("pwrite", NEW)] * 3,
        ("fdatasync", NEW),
        ("create", NEW),
        ("pwrite", NEW),
        ("fdatasync", NEW),
        ("rename", NEW),
        ("sync_directory", DIRECTORY),
        # The record of the full file now says that another one follows.
        ("truncate", NEW),
        ("pwrite", NEW),
        ("fdatasync", NEW),
        ("allocate", NEW),
        *[("pwrite", NEW)] * 3,
        ("fdatasync", NEW),
    ]


def truncated(path: str) -> list[tuple[str, str]]:
    write, sync = ("pwrite", path), ("fdatasync", path)
    # Write the record, then the offsets, then the checksums, the data and the record again.
    return [write, sync, write, sync, write, ("truncate", path), write, sync]


def test_truncation_write_order(disk: ProbeFileSystem, log: FileLog) -> None:
    log.append(batch(1, 20))
    log.sync()
    log.close()
    log = open_log(disk)
    del disk.events[:]
    log.truncate_after(5)
    assert disk.calls() == [
        *truncated(file(16)),
        *truncated(file(8)),
        *truncated(file(1)),
        ("unlink", file(16)),
        ("sync_directory", DIRECTORY),
        ("unlink", file(8)),
        ("sync_directory", DIRECTORY),
    ]
    assert ranges(log) == [(1, 5)]
    log.append(batch(6, 7))
    log.truncate_after(5)
    assert log.begin_sync() is None
    log.append(batch(6, 10, 2))
    assert read_all(log) == entries(1, 5) + entries(6, 10, 2)


def test_newest_file_stays_open(disk: ProbeFileSystem) -> None:
    log = open_log(disk, open_files_max=2)
    log.append(batch(1, 60))
    log.sync()
    assert list(log.read(17, 17, 100)) == entries(17, 17)
    log.truncate_after(17)
    log.append(batch(18, 18, 2))
    for first in (1, 8, 1, 8):
        assert list(log.read(first, first, 100)) == entries(first, first)
    assert file(16) in disk.open_paths.values()
    log.sync()
    assert disk.calls()[-1] == ("fdatasync", file(16))


def test_full_truncation_keeps_empty_first_file(disk: ProbeFileSystem, log: FileLog) -> None:
    log.append(batch(1, 20))
    log.truncate_after(0)
    assert ranges(log) == [(1, 0)]
    log.close()
    log = open_log(disk)
    log.append(batch(1, 9, 3))
    assert read_all(log) == entries(1, 9, 3)


def test_directories_of_high_indexes() -> None:
    disk = SimulatedDisk()
    disk.mkdir("/data")
    SnapshotFile.create("/data/snap", 0x1ABCDEE, 1, fs=disk).close()
    log = open_log(disk, capacity=16)
    log.append(batch(0x1ABCDEF, 0x1ABCDF1))
    assert [path for path, _, _ in log.index_files()] == [
        "/data/log/00000/00/1a/00000001abcdef.rlog",
        "/data/log/00000/00/1a/00000001abcdf0.rlog",
    ]


# --- failures --------------------------------------------------------------------------------------------------------


def workload(log: FileLog) -> None:
    log.append(batch(1, 3))
    log.sync()
    log.append(batch(4, 20))
    log.sync()
    log.truncate_after(6)
    log.append(batch(7, 9, 2))
    log.sync()


@pytest.mark.slow
def test_io_error_is_permanent() -> None:
    number = 0
    while True:
        disk = ProbeFileSystem(SimulatedDisk())
        log = open_log(disk, allocation_size=1024)
        disk.fail_at = len(disk.events) + number
        with contextlib.suppress(StorageFailedError):
            workload(log)
        if not disk.failed:
            break
        assert "Input/output error" in str(log.failure)
        after = len(disk.events)
        for write in (
            lambda log=log: log.append(batch(log.last_index + 1, log.last_index + 1, 9)),
            lambda log=log: log.truncate_after(0),
            log.sync,
        ):
            with pytest.raises(StorageFailedError, match="an earlier write to the log"):
                write()
        # The failed call is not retried, and no other call follows.
        assert (disk.failed, len(disk.events)) == (1, after)
        log.close()
        assert not disk.open_paths
        disk.fail_at = None
        log = open_log(disk)
        found = read_all(log)
        assert [entry.index for entry in found] == list(range(1, len(found) + 1))
        log.close()
        number += 1
    assert number > 40


def test_interrupt_during_write_is_permanent(disk: ProbeFileSystem, log: FileLog) -> None:
    disk.fail_at = len(disk.events) + 1
    disk.error = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        log.append(batch(1, 3))
    assert log.last_index == 0
    with pytest.raises(StorageFailedError, match="KeyboardInterrupt"):
        log.sync()


def test_closed_log_rejects_io(disk: ProbeFileSystem, log: FileLog) -> None:
    log.append(batch(1, 3))
    log.close()
    assert not disk.open_paths
    with pytest.raises(StorageError, match="is closed"):
        log.read(1, 3, 100)
    with pytest.raises(StorageFailedError, match="it is closed"):
        log.append(batch(4, 4))
    assert not disk.open_paths


@pytest.mark.parametrize("where", ["log", "snap", "both"])
def test_unusable_paths(tmp_path: Path, where: str) -> None:
    (tmp_path / "file").write_text("x")
    below = tmp_path / "file" / "x"
    log_path = below if where in ("log", "both") else tmp_path / "log"
    snapshot_path = below if where in ("snap", "both") else tmp_path / "snap"
    with pytest.raises(StorageError, match=r"Not a directory: .*file/x") as caught:
        FileLog.open(log_path, snapshot_path)
    assert "\n" not in str(caught.value)


def test_permission_denied(disk: ProbeFileSystem) -> None:
    disk.fail_at = 0
    disk.error = lambda: PermissionError(errno.EACCES, "Permission denied", "/data")
    with pytest.raises(StorageError, match="cannot open the log /data/log: Permission denied: /data"):
        open_log(disk)
    assert not disk.open_paths


# --- the spare file ---------------------------------------------------------------------------------------------------


SPARE = "/data/log.next"


def test_rollover_uses_spare_file() -> None:
    probe = ProbeFileSystem(SimulatedDisk())
    log = open_log(probe)
    log.append(batch(1, 3))
    assert not log.needs_preallocation
    log.append(batch(4, 4))
    assert log.needs_preallocation
    log.preallocate()
    assert not log.needs_preallocation
    log.preallocate()
    assert probe.inner.kind(SPARE) == "file"
    assert ranges(log) == [(1, 4)]
    log.append(batch(5, 7))
    log.sync()
    probe.events.clear()
    log.append(batch(8, 8))
    assert [call for call, _ in probe.calls()] == [
        *("rename", "sync_directory"),
        *("truncate", "pwrite", "fdatasync"),
        *("pwrite", "pwrite", "pwrite"),
    ]
    assert (probe.inner.kind(SPARE), probe.inner.kind(file(8))) == (None, "file")
    assert ranges(log) == [(1, 7), (8, 8)]
    log.close()


@pytest.mark.parametrize("name", ["append", "truncate", "close"])
def test_zero_filling_does_not_block_writer(name: str) -> None:
    """On a slow disk, zero-filling can take longer than an election timeout."""
    change = {
        "append": lambda: log.append(batch(8, 8)),
        "truncate": lambda: log.truncate_after(6),
        "close": lambda: log.close(),
    }
    waiting = threading.Thread(target=change[name])

    class Disk(ProbeFileSystem):
        def pwrite(self, handle: int, data: bytes | memoryview, offset: int) -> None:
            super().pwrite(handle, data, offset)
            if self.open_paths[handle] == SPARE and not any(data) and waiting.ident is None:
                waiting.start()
                wait_for(lambda: log._files_contended, "another thread that needs the files")

    disk = Disk(SimulatedDisk())
    log = open_log(disk, allocation_size=4 << 20)
    log.append(batch(1, 7))
    log.preallocate()
    waiting.join()
    assert len([event for event in disk.events if event[:2] == ("pwrite", SPARE) and not any(event[2])]) == 1
    log.close()


def test_truncation_replaces_spare_file() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    log.append(batch(1, 14))
    log.preallocate()
    log.truncate_after(5)
    assert log.needs_preallocation
    log.preallocate()
    log.append(batch(6, 17, 2))
    log.sync()
    assert ranges(log) == [(1, 7), (8, 15), (16, 17)]
    assert [entry.term for entry in read_all(log)] == [1] * 5 + [2] * 12
    log.close()
    log = open_log(disk.crash())
    assert [entry.term for entry in read_all(log)] == [1] * 5 + [2] * 12
    log.close()


def test_spare_file_is_removed_on_close_and_recreated_after_crash() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    log.append(batch(1, 6))
    log.sync()
    log.preallocate()
    disk.sync_directory("/data")
    crashed = disk.crash()
    log.close()
    assert disk.kind(SPARE) is None
    assert crashed.kind(SPARE) == "file"
    log = open_log(crashed)
    log.append(batch(7, 7))
    log.preallocate()
    log.append(batch(8, 12))
    assert read_all(log) == entries(1, 12)
    log.close()


def test_failed_preallocation_stops_log() -> None:
    probe = ProbeFileSystem(SimulatedDisk())
    log = open_log(probe)
    log.append(batch(1, 6))
    probe.fail_at = len(probe.events)
    with pytest.raises(StorageFailedError, match="preallocate the file for entry 8"):
        log.preallocate()
    assert not log.needs_preallocation
    with pytest.raises(StorageFailedError):
        log.append(batch(7, 7))
    log.close()
    log.preallocate()


def test_commit_loop_cannot_write_after_a_failure() -> None:
    probe = ProbeFileSystem(SimulatedDisk())
    with contextlib.closing(open_log(probe)) as log:
        log.append(batch(1, 2))
        assert log.open_tail(3, size_max=1000) is not None
        probe.fail_at = len(probe.events)
        with pytest.raises(StorageFailedError):
            log.sync()
        assert log.open_tail(3, size_max=1000) is None


def test_concurrent_prepare(tmp_path: Path) -> None:
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8)
    stop = threading.Event()
    failures: list[BaseException] = []

    def prepare() -> None:
        try:
            while not stop.is_set():
                log.preallocate()
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=prepare)
    thread.start()
    try:
        for _ in range(40):
            log.append(batch(log.last_index + 1, log.last_index + 5))
            if log.last_index % 15 == 0:
                log.truncate_after(log.last_index - 7)
    finally:
        stop.set()
        thread.join()
    last = log.last_index
    log.sync()
    log.close()
    assert failures == []
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8)
    assert [entry.index for entry in read_all(log)] == list(range(1, last + 1))
    log.close()
