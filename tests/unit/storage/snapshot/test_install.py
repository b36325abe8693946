"""Installing a leader's snapshot on disk, including I/O errors and crashes."""

from __future__ import annotations

import errno
from pathlib import Path
from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import batch_of, fill, make_entry, open_log, read_all, request_id_at
from zmqraft.api import SnapshotBase, SnapshotContext
from zmqraft.errors import RESYNC_REMEDY, RemoteProtocolError, StorageError, StorageFailedError
from zmqraft.storage import FileLog, SnapshotFile, SnapshotWriter
from zmqraft.storage.snapshot.context import encode_context, parse_context

PEERS = [("1", "tcp://127.0.0.1:8047"), ("2", "tcp://127.0.0.1:8147")]
CONTEXT = SnapshotContext(PEERS, 7, request_id_at(1_700_000_000, 1) + (9).to_bytes(8, "little"), 1_600_000_000)


def receive(log: FileLog, index: int, term: int = 2, data: bytes = b"state") -> SnapshotBase:
    receiver = log.begin_receive(index, term, len(data), CONTEXT)
    receiver.write(data)
    return receiver.finish()


def names(disk: SimulatedDisk | ProbeFileSystem) -> list[str]:
    return [name for name in disk.listdir("/data") if not name.startswith("snap-")]


def test_archives_replaced_log_and_snapshot(disk: ProbeFileSystem, log: FileLog) -> None:
    fill(log, 20)
    before = log.snapshot
    log.install(receive(log, 30))
    assert disk.listdir("/data") == ["log", "log-2023-11-14-221320-0000.old", "snap", "snap-2023-11-14-221320-0000.old"]
    assert log.index_files() == [("/data/log/00000/00/00/0000000000001f.rlog", 31, 30)]
    assert before.read(0, 9) == b""
    kept = FileLog.open("/data/log-2023-11-14-221320-0000.old", "/data/snap-2023-11-14-221320-0000.old", fs=disk)
    assert len(read_all(kept)) == 20
    kept.close()
    fill(log, 20, 2)
    log.close()


def test_keeps_newest_archived_logs() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    for index in range(30, 80, 10):
        fill(log, 20, index)
        disk.wall_seconds += 1
        log.install(receive(log, log.last_index + 10, index + 1))
    assert len([name for name in names(disk) if name.startswith("log-")]) == 5
    remove = log.begin_prune(None)
    assert remove is not None
    remove()
    assert names(disk) == ["log", "log-2023-11-14-221324-0000.old", "log-2023-11-14-221325-0000.old", "snap"]
    assert log.begin_prune(None) is None
    log.close()


def test_never_deletes_the_backups_of_others(tmp_path: Path) -> None:
    """zmq-raft and ``zmqraft data recover`` give their backups such names."""
    backups = [tmp_path / f"{name}-2024-03-01-120000-0000" for name in ("snap", "log")]
    backups[0].touch()
    backups[1].mkdir()
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", old_snapshots_max=0)
    log.install(receive(log, 30))
    remove = log.begin_prune()
    assert remove is not None
    remove()
    log.close()
    assert {*tmp_path.glob("*-*")} == {*backups}


def test_closes_files_of_replaced_log(disk: ProbeFileSystem, log: FileLog) -> None:
    fill(log, 60)
    log.preallocate()
    read_all(log)
    log.install(receive(log, 100))
    # The probe still uses the name under which the file was opened.
    assert [path for path in disk.open_paths.values() if "snap" not in path] == ["/data/log.new"]
    assert names(disk) == ["log", "log-2023-11-14-221320-0000.old", "snap"]
    fill(log, 20, 2)
    log.close()


@pytest.mark.parametrize("number", range(40))
def test_io_error_at_each_install_step(number: int, disk: ProbeFileSystem, log: FileLog) -> None:
    """A failure before the snapshot is complete leaves the log usable. A later one stops all writes."""
    fill(log, 20)
    before = read_all(log)
    disk.fail_at = len(disk.events) + number
    installing = False
    try:
        snapshot = receive(log, 30)
        installing = True
        log.install(snapshot)
        fill(log, 1, 2)
    except StorageFailedError:
        assert (log.failure is not None) == installing
        if installing:
            with pytest.raises(StorageFailedError):
                log.append(batch_of(make_entry(log.last_index + 1, 9)))
        else:
            assert read_all(log) == before
            log.install(receive(log, 30))
    else:
        assert number > 15
    log.close()
    disk.fail_at = None
    log = open_log(disk)
    if log.snapshot.index == 0:
        assert read_all(log) == before
    else:
        assert (log.first_index, log.snapshot.read(0, 9), log.snapshot.context) == (31, b"state", CONTEXT)
    assert "snap.received" not in names(disk)
    log.close()


def test_full_disk_while_receiving_keeps_log_usable(disk: ProbeFileSystem, log: FileLog) -> None:
    fill(log, 20)
    receiver = log.begin_receive(30, 2, 100, CONTEXT)
    disk.fail_call = "pwrite"
    disk.error = lambda: OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(StorageFailedError, match=r"snap\.received\.tmp: cannot write: No space left"):
        receiver.write(b"x")
    disk.fail_call = None
    with pytest.raises(StorageFailedError, match="an earlier write to the snapshot"):
        receiver.write(b"x")
    receiver.abort()
    assert names(disk) == ["log", "snap"]
    fill(log, 1)
    log.close()


def test_open_removes_partial_snapshots() -> None:
    disk = SimulatedDisk()
    log = open_log(disk)
    fill(log, 20)
    receive(log, 30).close()
    log.begin_receive(31, 2, 9, CONTEXT).write(b"some")
    SnapshotWriter("/data/snap", 40, 2, fs=disk).write(b"partial snapshot from a repair")
    disk.sync_directory("/data")
    disk = disk.crash()
    log = open_log(disk)
    assert (names(disk), log.snapshot.index, log.last_index) == (["log", "snap"], 0, 20)
    log.begin_receive(31, 2, 9, CONTEXT).write(b"some")
    log.close()
    assert names(disk) == ["log", "snap"]
    with pytest.raises(StorageError, match="is closed"):
        log.begin_receive(31, 2, 9, CONTEXT)


@pytest.mark.parametrize(
    ("sync_seconds", "synced_mebibytes"),
    [
        pytest.param([0.03] * 3, [1, 2, 3], id="slow disk"),
        pytest.param([0.001] * 9, [1, 3, 6, 10, 15, 21, 28, 36, 44], id="fast disk"),
        pytest.param([0.001, 0.001, 0.001, 0.04, 1, 1], [1, 3, 6, 10, 12, 13], id="disk slows down"),
    ],
)
def test_received_data_is_synced_incrementally(
    disk: ProbeFileSystem,
    log: FileLog,
    monkeypatch: pytest.MonkeyPatch,
    sync_seconds: list[float],
    synced_mebibytes: list[int],
) -> None:
    data = Random(1).randbytes(1 << 20) * synced_mebibytes[-1]
    receiver = log.begin_receive(30, 2, len(data), CONTEXT)
    offsets: list[int] = []
    with monkeypatch.context() as patch:
        patch.setattr(disk, "fdatasync", lambda _: offsets.append(receiver.offset))
        patch.setattr(disk, "now_seconds", lambda: sum(sync_seconds[: len(offsets)]))
        for at in range(0, len(data), 1 << 16):
            receiver.write(data[at : at + (1 << 16)])
    assert offsets == [size << 20 for size in synced_mebibytes]
    log.install(receiver.finish())
    opened = SnapshotFile.open("/data/snap", fs=disk)
    assert b"".join(opened.chunks()) == data
    assert opened.has_checksum
    opened.close()
    log.close()


# --- the context on the wire ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("context", [CONTEXT, SnapshotContext(), SnapshotContext.unknown(5), SnapshotContext(PEERS)])
def test_context_round_trip(context: SnapshotContext) -> None:
    assert parse_context(encode_context(context)) == context
    assert parse_context(b"NEWS\3\0\0\0abc\0" + encode_context(context)) == context


def test_context_must_have_a_usable_configuration() -> None:
    data = encode_context(SnapshotContext([("one", "tcp://a:1"), ("two", "tcp://a:2")]))
    with pytest.raises(RemoteProtocolError, match="duplicate peer id"):
        parse_context(data.replace(b"two", b"one"))


def test_malformed_context() -> None:
    """A truncated or changed context is either another valid context or a RemoteProtocolError."""
    data = encode_context(CONTEXT)
    random = Random(1)
    changed = [data[:size] for size in range(1, len(data))]
    for position in range(len(data)):
        copy = bytearray(data)
        copy[position] ^= random.randrange(1, 256)
        changed.append(bytes(copy))
    errors = []
    for other in changed:
        try:
            parse_context(other)
        except RemoteProtocolError as error:
            errors.append(str(error))
    assert len(errors) > 50
    assert not [error for error in errors if RESYNC_REMEDY in error]
