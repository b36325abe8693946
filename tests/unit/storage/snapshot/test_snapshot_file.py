"""Snapshot files: streaming writes, atomic replacement, chunked reads, and corruption."""

from __future__ import annotations

import errno
import itertools
from pathlib import Path

import pytest

from simulator.disk import SimulatedDisk
from support.storage.file_systems import ProbeFileSystem
from support.zmq_raft.files import without_segment
from zmqraft.api import SnapshotContext
from zmqraft.constants import ROTATED_FILES_MAX
from zmqraft.errors import CorruptionError, StorageError, StorageFailedError
from zmqraft.storage import SnapshotFile, SnapshotWriter
from zmqraft.storage.snapshot.context import SnapshotFormatError


def test_write_and_read(tmp_path: Path) -> None:
    path = tmp_path / "snap"
    snapshot = SnapshotFile.create(path, 12, 3, [b"abc", b"", b"defgh"])
    assert (snapshot.index, snapshot.term, snapshot.size) == (12, 3, 8)
    assert [snapshot.read(offset, 3) for offset in (0, 3, 6, 8, 9, 100)] == [b"abc", b"def", b"gh", b"", b"", b""]
    assert set(snapshot.meta) == {"created", "hostname"}
    snapshot.close()
    snapshot.close()
    content = path.read_bytes()
    assert content.startswith(b"SNAP\x1c\0\0\0\1\0\0\0" + b"\x0c" + bytes(7) + b"\3" + bytes(7) + b"\x08" + bytes(7))
    assert content.endswith(b"DATA\0\0\0\0abcdefgh")
    with pytest.raises(StorageError, match="is closed"):
        snapshot.read(0, 1)


def test_write_order() -> None:
    disk = ProbeFileSystem(SimulatedDisk())
    SnapshotFile.create("/snap", 0, 0, fs=disk).close()
    del disk.events[:]
    SnapshotFile.create("/snap", 1, 1, [b"a", b"b"], fs=disk).close()
    assert disk.calls() == [
        ("create", "/snap.tmp"),
        *[("pwrite", "/snap.tmp")] * 4,
        ("fdatasync", "/snap.tmp"),
        ("link", "/snap"),
        ("rename", "/snap.tmp"),
        ("sync_directory", "/"),
    ]
    assert disk.listdir("/") == ["snap", "snap-2023-11-14-221320-0000.old"]
    assert not disk.open_paths


def test_context_is_verified_on_every_read() -> None:
    disk = SimulatedDisk()
    snapshot = SnapshotFile.create("/snap", 1, 1, fs=disk, context=SnapshotContext(requests_expired_until=1))
    disk.flip("/snap", disk.content("/snap").index(b"REQS") + 12, 1)
    with pytest.raises(CorruptionError, match=r"the header .* has changed"):
        _ = snapshot.context


def test_keeps_newest_rotated_snapshots() -> None:
    disk = SimulatedDisk()
    for index in range(75):
        disk.wall_seconds += 0.25
        SnapshotFile.create("/snap", index, 1, fs=disk).close()
    names = disk.listdir("/")
    assert len(names) == 1 + ROTATED_FILES_MAX
    kept = []
    for name in names:
        snapshot = SnapshotFile.open(f"/{name}", fs=disk)
        kept.append(snapshot.index)
        snapshot.close()
    assert kept == [74, *range(74 - ROTATED_FILES_MAX, 74)]


def test_works_without_hard_links(caplog: pytest.LogCaptureFixture) -> None:
    disk = ProbeFileSystem(SimulatedDisk())
    SnapshotFile.create("/snap", 1, 1, [b"old"], fs=disk).close()
    disk.fail_at = len(disk.events) + 5
    disk.error = lambda: OSError(errno.EPERM, "Operation not permitted")
    snapshot = SnapshotFile.create("/snap", 2, 1, [b"new"], fs=disk)
    assert snapshot.read(0, 10) == b"new"
    assert disk.events[-3][0] == "link"
    assert disk.listdir("/") == ["snap"]
    assert "/snap: cannot keep the old file: Operation not permitted" in caplog.text


def test_abort_keeps_old_snapshot(tmp_path: Path) -> None:
    path = tmp_path / "snap"
    SnapshotFile.create(path, 1, 1, [b"old"]).close()
    with pytest.raises(RuntimeError), SnapshotWriter(path, 2, 1) as writer:  # noqa: PT012
        writer.write(b"new")
        raise RuntimeError("the state machine failed")
    assert [entry.name for entry in tmp_path.iterdir()] == ["snap"]
    with pytest.raises(StorageError, match="already finished or aborted"):
        writer.write(b"more")
    snapshot = SnapshotFile.open(path)
    assert snapshot.read(0, 10) == b"old"
    snapshot.close()


def test_overwrites_leftover_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "snap.tmp").write_bytes(b"x" * 1000)
    SnapshotFile.create(tmp_path / "snap", 1, 1, [b"state"]).close()
    snapshot = SnapshotFile.open(tmp_path / "snap")
    assert snapshot.read(0, 2000) == b"state"
    snapshot.close()


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("number", range(8))
def test_io_error_leaves_old_or_new_snapshot(number: int, code: int) -> None:
    disk = ProbeFileSystem(SimulatedDisk())
    SnapshotFile.create("/snap", 1, 1, [b"old"], fs=disk).close()
    disk.fail_at = len(disk.events) + number
    disk.error = lambda: OSError(code, "injected failure")
    with pytest.raises(StorageFailedError, match=r"the snapshot /snap\.tmp: cannot .*: injected failure"):
        SnapshotFile.create("/snap", 2, 1, [b"new"], fs=disk)
    assert disk.failed == 1
    assert not disk.open_paths
    snapshot = SnapshotFile.open("/snap", fs=disk)
    assert (snapshot.index, snapshot.read(0, 10)) in ((1, b"old"), (2, b"new"))


@pytest.mark.parametrize(
    ("offset", "data", "part"),
    [
        (0, b"XNAP", "begins with b'XNAP'"),
        (4, b"\x18", "the length 24 at offset 4 is below 28|the header is truncated|segment"),
        (8, b"\2", "version 2 at offset 8"),
        (18, b"\xff", "out of range"),
        (28, b"\x09", "bytes where .* are expected, 9 of data"),
    ],
)
def test_rejects_corrupt_header(tmp_path: Path, offset: int, data: bytes, part: str) -> None:
    path = tmp_path / "snap"
    SnapshotFile.create(path, 1, 1, [b"12345678"]).close()
    content = bytearray(path.read_bytes())
    content[offset : offset + len(data)] = data
    path.write_bytes(content)
    with pytest.raises(CorruptionError, match=f"{path}: .*({part})"):
        SnapshotFile.open(path)


@pytest.mark.quick("1", "29")
@pytest.mark.parametrize("host_name_size", range(1, 33, 4))
def test_each_flipped_bit_is_detected(host_name_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The host name moves the segments, which decides whether a damaged length skips to the start of another one."""
    disk = SimulatedDisk()
    monkeypatch.setattr(disk, "host_name", lambda: "h" * host_name_size)
    context = SnapshotContext([["a", "tcp://127.0.0.1:8047"]], 3, b"", 1000, is_zmqraft=True, is_rewritten=True)
    SnapshotFile.create("/snap", 7, 2, [b"the state"], fs=disk, context=context).close()
    intact = disk.content("/snap")
    handle = disk.open("/snap", write=True)
    for offset, bit in itertools.product(range(len(intact)), range(8)):
        damaged = bytearray(intact)
        damaged[offset] ^= 1 << bit
        disk.pwrite(handle, bytes(damaged), 0)
        with pytest.raises(CorruptionError) as caught:
            SnapshotFile.open("/snap", fs=disk)
        assert not isinstance(caught.value, SnapshotFormatError), "that would prevent the repair"


def test_ignores_unreadable_meta(tmp_path: Path) -> None:
    path = tmp_path / "snap"
    SnapshotFile.create(path, 1, 1, [b"12345678"]).close()
    content = bytearray(without_segment(path.read_bytes(), b"CRCS"))
    content[content.index(b"META") + 8] = 7
    path.write_bytes(content)
    snapshot = SnapshotFile.open(path)
    assert (snapshot.meta, snapshot.read(0, 9)) == ({}, b"12345678")
    snapshot.close()


def test_detects_block_modified_after_open(tmp_path: Path) -> None:
    path = tmp_path / "snap"
    data = bytes(range(256)) * 1024
    snapshot = SnapshotFile.create(path, 7, 1, [data[:100_000], data[100_000:]])
    content = bytearray(path.read_bytes())
    content[snapshot.data_offset + 150_000] ^= 1
    path.write_bytes(content)
    for offset, size in ((0, 65536), (0, 131072), (100, 131072 - 100), (196608, 65536), (200_000, 100_000)):
        assert snapshot.read(offset, size) == data[offset : offset + size]
    for offset, size in ((131072, 65536), (0, 131073), (150_001, 1), (196_607, 5)):
        with pytest.raises(CorruptionError, match=rf" from offset {snapshot.data_offset + 131072} on, .*index 7"):
            snapshot.read(offset, size)
    snapshot.close()
    with pytest.raises(CorruptionError, match="the snapshot of index 7 does not match its checksum"):
        SnapshotFile.open(path)


def test_missing_and_unusable_paths(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        SnapshotFile.open(tmp_path / "snap")
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageError, match=r"cannot open the snapshot .*Not a directory"):
        SnapshotFile.open(tmp_path / "file" / "snap")
    with pytest.raises(StorageFailedError, match="cannot create the file: Not a directory"):
        SnapshotWriter(tmp_path / "file" / "snap", 1, 1)
    with pytest.raises(ValueError, match="a snapshot cannot have index -1"):
        SnapshotWriter(tmp_path / "snap", -1, 1)
