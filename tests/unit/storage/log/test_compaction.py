"""Log compaction in memory and on disk: the first index, request ids, and pruning of files."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import batch_of, compact_to, expire_request_ids, fill, make_entry, open_log, ranges, read_all
from support.zmq_raft.files import without_segment
from zmqraft.api import LogBase, SnapshotContext
from zmqraft.errors import CorruptionError, StorageFailedError
from zmqraft.storage import FileLog, MemoryLog, SnapshotFile, SnapshotWriter

PEERS = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]
START = 1_700_000_000


class Logs:
    """Holds a log. `crash` replaces it with the log recovered after a crash."""

    def __init__(self, kind: str) -> None:
        self.disk = SimulatedDisk()
        self.log: LogBase = open_log(self.disk) if kind == "files" else MemoryLog()

    def crash(self) -> LogBase:
        if isinstance(self.log, MemoryLog):
            self.log = self.log.crash()
        else:
            self.disk = self.disk.crash()
            self.log = open_log(self.disk)
        return self.log


@pytest.fixture(params=["memory", "files"])
def logs(request: pytest.FixtureRequest) -> Iterator[Logs]:
    logs = Logs(request.param)
    yield logs
    logs.log.close()


def compact(log: LogBase, index: int, data: bytes = b"state", context: SnapshotContext | None = None) -> None:
    context = context or SnapshotContext(PEERS, 1, log.packed_requests(index))
    compact_to(log, index, context, data)


def test_state_machine_failure_leaves_log_unchanged(logs: Logs) -> None:
    def chunks() -> Iterator[bytes]:
        yield b"some"
        raise RuntimeError("it fails")

    log = logs.log
    fill(log, 10)
    with pytest.raises(RuntimeError, match="it fails"):
        log.begin_snapshot(5, SnapshotContext())(chunks())
    assert (log.first_index, log.find_snapshot()) == (1, None)
    compact(log, 5)
    assert log.first_index == 6


def test_size_between(logs: Logs) -> None:
    log = logs.log
    fill(log, 30)
    size = make_entry(1).to_bytes()
    for first, last in ((1, 30), (1, 1), (5, 20), (7, 8), (8, 7), (30, 30), (16, 23)):
        assert log.size_between(first, last) == len(size) * max(last - first + 1, 0)
    compact(log, 10)
    assert log.size_between(11, 30) == len(size) * 20
    with pytest.raises(ValueError, match="not within the log"):
        log.size_between(10, 30)


@pytest.mark.quick("memory-0", "files-0")
@pytest.mark.parametrize("seed", range(10))
def test_random_compactions(logs: Logs, seed: int) -> None:
    random = Random(seed)
    log = logs.log
    entries = []
    snapshot = expired = 0
    for _ in range(40):
        kind = random.random()
        if kind < 0.5:
            count = random.choice((1, 3, 20))
            entries += [make_entry(log.last_index + number) for number in range(1, count + 1)]
            fill(log, count)
        elif kind < 0.7 and log.last_index > snapshot:
            snapshot = random.randint(snapshot + 1, log.last_index)
            compact(log, snapshot)
        elif kind < 0.8:
            expired = max(expired, random.randint(0, log.last_index))
            expire_request_ids(log, START + expired + 1)
            if (remove := log.begin_prune(random.randint(0, 2))) is not None:
                remove()
        elif kind < 0.9:
            index = random.randint(snapshot, log.last_index)
            log.truncate_after(index)
            log.sync()
            del entries[index:]
            expired = min(expired, index)
        else:
            log = logs.crash()
        assert read_all(log) == entries[snapshot:]
        for entry in random.sample(entries, min(len(entries), 5)):
            if entry.index > expired:
                assert log.find_request(entry.request_id) == entry.index


# --- request ids and the configuration -------------------------------------------------------------------------------


def test_request_ids_load_from_snapshot() -> None:
    """A peer that received the snapshot has no index files for these entries."""
    log = open_log(SimulatedDisk())
    fill(log, 10)
    context = SnapshotContext(PEERS, 4, log.packed_requests(7), 1234)
    log.close()
    other = SimulatedDisk()
    other.mkdir("/data")
    SnapshotWriter("/data/snap", 7, 1, fs=other, context=context).finish().close()
    for _ in range(2):
        log = open_log(other)
        assert [log.find_request(make_entry(index).request_id) for index in range(1, 9)] == [*range(1, 8), None]
        assert (log.prune_index, log.requests_expired_until) == (0, 1234)
        assert log.snapshot.context == context
        log.append(batch_of(make_entry(log.last_index + 1, 1, b"x")))
        log.sync()
        log.truncate_after(7)
        log.close()


@pytest.mark.parametrize(
    ("extensions", "part"),
    [
        (b"CONF\1\0\0\0\xc0\0\0\0", "bad configuration at offset"),
        (b"REQS\4\0\0\0\1\0\0\0", "bad request ids at offset"),
        (b"REQS\x0c\0\0\0\1" + bytes(11), "format 1, but only 2 is supported; keep the data, [^;]*$"),
    ],
)
def test_rejects_undecodable_context(extensions: bytes, part: str) -> None:
    disk = SimulatedDisk()
    SnapshotWriter("/snap", 9, 2, fs=disk).finish().close()
    handle = disk.open("/snap", write=True)
    content = disk.pread(handle, disk.size(handle), 0)
    content = without_segment(content, b"CRCS")
    disk.truncate(handle, 0)
    disk.pwrite(handle, content.replace(b"DATA", extensions + b"DATA"), 0)
    disk.close(handle)
    with pytest.raises(CorruptionError, match=part):
        SnapshotFile.open("/snap", fs=disk)


def test_rejects_unordered_request_ids() -> None:
    disk = SimulatedDisk()
    disk.mkdir("/data")
    context = SnapshotContext(PEERS, 1, b"a" * 12 + bytes([5, *bytes(7)]) + b"b" * 12 + bytes([4, *bytes(7)]))
    SnapshotWriter("/data/snap", 9, 2, fs=disk, context=context).finish().close()
    with pytest.raises(CorruptionError, match="the snapshot of index 9: the request id of entry 4 does not follow"):
        open_log(disk)


# --- files -----------------------------------------------------------------------------------------------------------


def test_prunes_immediately_if_snapshot_has_request_ids() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    fill(log, 40)
    compact(log, 30)
    remove = log.begin_prune()
    assert remove is not None
    remove()
    assert ranges(log) == [(24, 31), (32, 39), (40, 40)]
    log.close()
    log = open_log(disk.crash())
    assert [log.find_request(make_entry(index).request_id) for index in (1, 30, 40)] == [1, 30, 40]
    log.close()


def test_prunes_only_after_request_ids_expire() -> None:
    """The snapshot lacks request ids, like one of zmq-raft."""
    disk = SimulatedDisk()
    log = open_log(disk)
    fill(log, 40)
    all_files = [(1, 7), (8, 15), (16, 23), (24, 31), (32, 39), (40, 40)]
    assert ranges(log) == all_files
    compact(log, 30, context=SnapshotContext.unknown(START + 30))
    assert log.begin_prune() is None
    expire_request_ids(log, START + 16)
    assert log.prune_index == 15
    assert log.begin_prune(2) is None
    paths = [path for path, *_ in log.index_files()]
    assert log.removable_files() == paths[:2]
    remove = log.begin_prune(1)
    assert remove is not None
    remove()
    assert ranges(log) == all_files[1:]
    expire_request_ids(log, START + 1000)
    remove = log.begin_prune()
    assert remove is not None
    remove()
    assert ranges(log) == all_files[3:]
    assert [disk.kind(path) for path in paths] == [None, None, None, "file", "file", "file"]
    log.close()
    log = open_log(disk.crash())
    assert (ranges(log), log.first_index, log.capacity) == (all_files[3:], 31, 8)
    # The newest file always stays.
    compact(log, 40)
    expire_request_ids(log, START + 1000)
    assert log.removable_files() == [path for path, *_ in log.index_files()[:-1]]
    log.close()


def test_interrupted_prune_leaves_no_gap(disk: ProbeFileSystem, log: FileLog) -> None:
    fill(log, 40)
    compact(log, 30)
    expire_request_ids(log, START + 1000)
    remove = log.begin_prune()
    assert remove is not None
    disk.fail_at = len(disk.events) + 2
    with pytest.raises(StorageFailedError, match="cannot remove files that are no longer needed"):
        remove()
    with pytest.raises(StorageFailedError):
        fill(log, 1)
    log.close()
    disk.fail_at = None
    log = open_log(disk)
    assert [entry.index for entry in read_all(log)] == list(range(31, 41))
    log.close()


@pytest.mark.parametrize("number", range(20))
def test_io_error_at_each_compaction_step(number: int, disk: ProbeFileSystem) -> None:
    """A failure before the snapshot is activated leaves the log usable. A later one stops all writes."""
    log = open_log(disk)
    fill(log, 20)
    disk.fail_at = len(disk.events) + number
    activating = False
    try:
        snapshot = log.begin_snapshot(12, SnapshotContext(PEERS, 1))([b"state"])
        activate = log.begin_compaction(snapshot)
        activating = True
        activate()
        log.compact(snapshot)
    except StorageFailedError:
        assert (log.failure is not None) == activating
        assert log.first_index == 1
        if not activating:
            fill(log, 1)
            compact(log, 12)
    else:
        assert number > 8
    log.close()
    del log
    disk.fail_at = None
    log = open_log(disk)
    assert log.first_index in (1, 13)
    log.close()


def test_waiting_snapshot_survives_restart() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    fill(log, 20)
    log.begin_snapshot(12, SnapshotContext(PEERS, 1))([b"state"]).close()
    log.close()
    log = open_log(disk.crash())
    assert log.first_index == 1
    snapshot = log.find_snapshot()
    assert snapshot is not None
    log.begin_compaction(snapshot)()
    log.compact(snapshot)
    assert (log.first_index, log.find_snapshot()) == (13, None)
    log.close()


def test_discards_invalid_waiting_snapshot(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", old_snapshots_max=1)
    fill(log, 20)
    for index in (3, 4, 5):
        compact(log, index)
    assert len(list(tmp_path.glob("snap-*"))) == 1
    (tmp_path / "snap.next.tmp").write_bytes(b"")
    (tmp_path / "snap.next").write_bytes(b"SNAP")
    assert log.find_snapshot() is None
    SnapshotFile.create(tmp_path / "snap.next", 5, 1).close()
    assert log.find_snapshot() is None
    for part in ("incomplete", "is truncated", "not newer than the log's snapshot (index 5)"):
        assert part in caplog.text
    assert not list(tmp_path.glob("snap.*"))
    log.close()


def test_old_snapshot_closes_with_last_reader(disk: ProbeFileSystem, log: FileLog) -> None:
    fill(log, 20)
    compact(log, 5, b"old")
    old = log.snapshot
    compact(log, 12, b"new")
    assert (old.read(0, 9), log.snapshot.read(0, 9)) == (b"old", b"new")
    del old
    gc.collect()
    assert sorted(path for path in disk.open_paths.values() if "snap" in path) == ["/data/snap.next"]
    log.close()
    assert not [path for path in disk.open_paths.values() if "snap" in path]


# --- large snapshots --------------------------------------------------------------------------------------------------


def test_snapshot_syncs_are_bounded(disk: ProbeFileSystem) -> None:
    """Otherwise, syncing another file could take as long as writing a whole snapshot."""
    data = bytes(range(256)) * 4096 * 5
    snapshot = SnapshotFile.create("/snap", 1, 1, [data, b"", memoryview(b"end")], fs=disk)  # type: ignore[list-item]
    unsynced = 0
    for call, _, *details in disk.events:
        if call == "pwrite":
            assert len(details[0]) <= 1 << 18
            unsynced += len(details[0])
        elif call == "fdatasync":
            unsynced = 0
        assert unsynced < 2 << 18
    assert b"".join(snapshot.chunks(100_000)) == data + b"end"
    snapshot.close()


@pytest.mark.parametrize("sizes", [[65536], [1, 65535, 1], [70_000, 60_000, 1_000], [300_000], [10] * 7000, []])
def test_snapshot_reads_are_verified_against_writes(sizes: list[int]) -> None:
    disk = SimulatedDisk()
    random = Random(len(sizes))
    chunks = [random.randbytes(size) for size in sizes]
    new = SnapshotFile.create("/snap", 1, 1, chunks, fs=disk)
    opened = SnapshotFile.open("/snap", fs=disk)
    assert b"".join(new.chunks(50_000)) == b"".join(opened.chunks(50_000)) == b"".join(chunks)
    if chunks:
        handle = disk.open("/snap", write=True)
        disk.pwrite(handle, b"xyz", new.data_offset + new.size - 3)
        disk.close(handle)
        for snapshot in (new, opened):
            with pytest.raises(CorruptionError, match="has changed since it was opened"):
                snapshot.read(new.size - 5, 5)
    new.close()
    opened.close()


def test_mark_of_a_downloaded_snapshot_does_not_stop_pruning() -> None:
    with contextlib.closing(open_log(SimulatedDisk())) as log:
        fill(log, 40)
        compact_to(log, 30, SnapshotContext(request_ids=log.packed_requests(30), requests_expired_until=1), b"state")
        remove = log.begin_prune()
        assert remove is not None
        remove()
        assert ranges(log) == [(24, 31), (32, 39), (40, 40)]
