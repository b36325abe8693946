"""Opening corrupt and incomplete logs: what is repaired, what prevents startup, and the error messages."""

from __future__ import annotations

import logging
import shutil
import time
from pathlib import Path

import pytest

from simulator.disk import SimulatedDisk
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import batch_of, entries, make_entry, read_all
from support.zmq_raft.files import (
    TABLE,
    assert_corrupt,
    assert_opens,
    file,
    make_log,
    make_plain_log,
    open_log,
    patch,
    without_checksums,
    without_segment,
)
from zmqraft.errors import CorruptionError
from zmqraft.storage import FileLog, SnapshotFile


def slot(path: Path, position: int) -> int:
    return int.from_bytes(path.read_bytes()[TABLE + 4 * position :][:4], "little")


def set_slot(path: Path, position: int, value: int) -> None:
    patch(path, TABLE + 4 * position, value.to_bytes(4, "little"))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The last index file of a log in ``tmp_path``, with the entries 8 to 12 and no checksums."""
    make_plain_log(tmp_path, 12)
    return file(tmp_path, 8)


# --- an incomplete newest file ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 7])
def test_removes_newest_file_with_truncated_header(tmp_path: Path, last: int, caplog: pytest.LogCaptureFixture) -> None:
    make_plain_log(tmp_path / "whole", last + 1)
    newest = file(tmp_path / "whole", last + 1)
    header = newest.read_bytes().index(b"ITMZ") + 8
    for size in (0, 8, 23, 40, header - 9, header - 8, header - 1):
        path = tmp_path / str(size)
        make_plain_log(path, last)
        content = bytearray(newest.read_bytes()[:size])
        content[TABLE:28] = bytes(len(content[TABLE:28]))
        file(path, last + 1).write_bytes(content)
        caplog.clear()
        assert_opens(path, entries(1, last))
        assert "unfinished index file" in caplog.text


@pytest.mark.parametrize("zeros", [(0, 512), (512, 1024), (0, 1024), (4000, 5000)])
def test_removes_newest_file_with_lost_header_sectors(tmp_path: Path, zeros: tuple[int, int]) -> None:
    """A crash can lose some sectors of the header, even if later ones were written."""
    make_log(tmp_path, entries(1, 1023), capacity=1024)
    without_checksums(tmp_path)
    whole = file(tmp_path, 1).read_bytes()
    header = whole[: whole.index(b"ITMZ") + 8]
    new = bytearray(header[:12] + (1024).to_bytes(4, "little") + (1024).to_bytes(8, "little"))
    new[4:8] = (16 + 4096).to_bytes(4, "little")
    new += bytes(4096) + header[header.index(b"META") :]
    new[zeros[0] : zeros[1]] = bytes(zeros[1] - zeros[0])
    file(tmp_path, 1024).write_bytes(new)
    assert_opens(tmp_path, entries(1, 1023), 1024)


@pytest.mark.parametrize(("last", "size"), [(10, 8), (10, 28), (8, TABLE + 4 * 8)])
def test_rejects_zeroed_header_before_entries(tmp_path: Path, last: int, size: int) -> None:
    make_plain_log(tmp_path, last)
    patch(file(tmp_path, 8), 0, bytes(size))
    assert_corrupt(tmp_path, str(file(tmp_path, 8)), "the header is truncated at offset 0")


@pytest.mark.parametrize("size", [28, 60])
def test_rejects_truncated_header_with_entries_in_table(tmp_path: Path, size: int) -> None:
    make_plain_log(tmp_path, 10)
    path = file(tmp_path, 8)
    path.write_bytes(path.read_bytes()[:size])
    assert_corrupt(tmp_path, str(path))


def test_rejects_older_file_with_incomplete_header(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 10)
    file(tmp_path, 1).write_bytes(b"")
    assert_corrupt(tmp_path, str(file(tmp_path, 1)), "the header is truncated at offset 0 of 0 bytes")


# --- the tail --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("last", "missing"), [(3, 1), (7, 2), (12, 3)])
def test_trims_entries_beyond_eof(tmp_path: Path, last: int, missing: int, caplog: pytest.LogCaptureFixture) -> None:
    make_plain_log(tmp_path, last)
    newest = file(tmp_path, 1 if last < 8 else 8)
    content = newest.read_bytes()
    newest.write_bytes(content[: -24 * missing])
    assert_opens(tmp_path, entries(1, last - missing))
    assert f"removing entries {last - missing + 1} to {last}, which were not written completely" in caplog.text


@pytest.mark.parametrize("cut", [1, 12, 23])
def test_rejects_ambiguous_partial_last_entry(tmp_path: Path, cut: int, path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:-cut])
    assert_corrupt(
        tmp_path, str(path), f"the file ends at {len(content) - cut}, within its last entry 12", "stored at 40"
    )


@pytest.mark.parametrize("cut", [25, 36, 47])
def test_trims_multiple_partial_entries(tmp_path: Path, cut: int, path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-cut])
    assert_opens(tmp_path, entries(1, 10))


def test_corrupt_last_offset_removes_no_entry(tmp_path: Path, path: Path) -> None:
    for bit in range(0, 32, 3):
        copy = tmp_path / f"bit{bit}"
        shutil.copytree(tmp_path / "log", copy / "log")
        shutil.copy(tmp_path / "snap", copy / "snap")
        set_slot(file(copy, 8), 4, slot(path, 4) ^ 1 << bit)
        assert_corrupt(copy, str(file(copy, 8)))


def test_corrupt_free_offset_adds_no_entry(tmp_path: Path) -> None:
    make_plain_log(tmp_path / "whole", 12)
    for bit in range(0, 32, 3):
        path = tmp_path / str(bit)
        shutil.copytree(tmp_path / "whole", path)
        set_slot(file(path, 8), 5, 1 << bit)
        if 1 << bit <= 5 * 24:
            assert_corrupt(path, "does not exceed the previous offset")
        else:
            assert_opens(path, entries(1, 12))


@pytest.mark.parametrize("zeroed", [1, 3, 5])
def test_removes_all_zero_tail_entries(tmp_path: Path, zeroed: int, caplog: pytest.LogCaptureFixture) -> None:
    make_plain_log(tmp_path, 12)
    path = file(tmp_path, 8)
    patch(path, len(path.read_bytes()) - 24 * zeroed, bytes(24 * zeroed))
    assert_opens(tmp_path, entries(1, 12 - zeroed))
    assert f"removing entries {12 - zeroed + 1} to 12" in caplog.text


def test_rejects_zeros_before_valid_entries(tmp_path: Path, path: Path) -> None:
    offset = len(path.read_bytes()) - 48
    patch(path, offset, bytes(24))
    assert_corrupt(tmp_path, f"entry 11 at offset {offset} has term 0, below term 1")


def test_rejects_short_older_file(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 12)
    path = file(tmp_path, 1)
    size = len(path.read_bytes())
    path.write_bytes(path.read_bytes()[:-24])
    assert_corrupt(tmp_path, str(path), f"should end at {size}, but the file ends at {size - 24}")


def test_clears_leftover_offsets(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make_plain_log(tmp_path, 12)
    path = file(tmp_path, 8)
    set_slot(path, 2, 0)
    log = open_log(tmp_path)
    log.close()
    assert "zeroing 2 offsets after entry 9" in caplog.text
    assert [slot(path, position) for position in range(2, 8)] == [0] * 6
    assert_opens(tmp_path, entries(1, 9))


def test_removes_files_emptied_by_truncation(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 30)
    for first in (16, 24):
        set_slot(file(tmp_path, first), 0, 0)
    set_slot(file(tmp_path, 8), 3, 0)
    assert_opens(tmp_path, entries(1, 10))


def test_keeps_empty_next_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make_plain_log(tmp_path, 9)
    for position in (1, 0):
        set_slot(file(tmp_path, 8), position, 0)
    with caplog.at_level(logging.WARNING):
        assert_opens(tmp_path, entries(1, 7))
    assert not caplog.text


# --- fatal corruption -------------------------------------------------------------------------------------------------


def test_rejects_unordered_offsets(tmp_path: Path, path: Path) -> None:
    set_slot(path, 2, slot(path, 1))
    assert_corrupt(tmp_path, str(path), "offset 48 of entry 10, stored at 32, does not exceed the previous offset, 48")


def test_rejects_missing_file(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 30)
    file(tmp_path, 16).unlink()
    assert_corrupt(tmp_path, str(file(tmp_path, 24)), "begins with entry 24", "ends with entry 15")


def test_rejects_missing_first_file(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 30)
    file(tmp_path, 1).unlink()
    assert_corrupt(tmp_path, str(file(tmp_path, 8)), "entries 1 to 7 are missing")


def test_rejects_gap_after_older_file(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 30)
    set_slot(file(tmp_path, 8), 5, 0)
    assert_corrupt(tmp_path, str(file(tmp_path, 16)), "begins with entry 16", "ends with entry 12")


def test_rejects_misnamed_file(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 12)
    file(tmp_path, 8).rename(file(tmp_path, 9))
    assert_corrupt(tmp_path, str(file(tmp_path, 9)), "first index 8 at offset 16 contradicts the file name, 9")


def test_rejects_file_in_wrong_directory(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 12)
    (tmp_path / "log/00000/00/01").mkdir()
    file(tmp_path, 8).rename(tmp_path / "log/00000/00/01/00000000000008.rlog")
    assert_corrupt(tmp_path, "log/00000/00/01/00000000000008.rlog", "does not belong in this directory")


def test_rejects_decreasing_term(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 12, term=5))
    without_checksums(tmp_path)
    path = file(tmp_path, 8)
    patch(path, path.read_bytes().index(b"ITMZ") + 8 + 24 + 13, b"\3")
    offset = path.read_bytes().index(b"ITMZ") + 8 + 24
    assert_corrupt(tmp_path, str(path), f"entry 9 at offset {offset} has term 3, below term 5")


def test_rejects_unknown_entry_type(tmp_path: Path, path: Path) -> None:
    offset = path.read_bytes().index(b"ITMZ") + 8 + 24
    patch(path, offset + 12, b"\7")
    assert_corrupt(tmp_path, str(path), f"entry 9 at offset {offset}: ")


@pytest.mark.parametrize(
    ("offset", "data", "part"),
    [
        (0, b"XLOG", "begins with b'XLOG'"),
        (4, b"\x31", "segment"),
        (8, b"\2", "version 2 at offset 8"),
        (12, b"\7", "capacity 7 at offset 12"),
        (16, b"\0", "first index 0 at offset 16"),
    ],
)
def test_rejects_corrupt_header(tmp_path: Path, offset: int, data: bytes, part: str) -> None:
    make_plain_log(tmp_path, 12)
    patch(file(tmp_path, 8), offset, data)
    with pytest.raises(CorruptionError, match=r"00000000000008\.rlog"):
        open_log(tmp_path)
    if part != "segment":
        assert_corrupt(tmp_path, part)


# --- the snapshot ----------------------------------------------------------------------------------------------------


def test_recreates_missing_empty_snapshot(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 12)
    (tmp_path / "snap").unlink()
    assert_opens(tmp_path, entries(1, 12))
    assert (tmp_path / "snap").exists()


def test_snapshot_advances_first_index(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 30)
    SnapshotFile.create(tmp_path / "snap", 10, 1, [b"state"]).close()
    log = open_log(tmp_path)
    assert (log.first_index, log.last_index) == (11, 30)
    assert read_all(log) == entries(11, 30)
    assert log.find_request(make_entry(3).request_id) == 3
    log.close()


@pytest.mark.parametrize(("index", "term"), [(31, 1), (100, 4), (20, 2)])
def test_completes_interrupted_snapshot_install(
    tmp_path: Path, index: int, term: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The log ends below the snapshot or conflicts with it, so it was about to be replaced.

    See tests/faults.md, row W18.
    """
    make_plain_log(tmp_path, 30)
    SnapshotFile.create(tmp_path / "snap", index, term, [b"state"]).close()
    log = open_log(tmp_path)
    assert (log.first_index, log.last_index, log.last_term) == (index + 1, index, term)
    assert "with the snapshot of entry" in caplog.text
    (old,) = tmp_path.glob("log-*")
    log.append(batch_of(make_entry(index + 1, term)))
    log.sync()
    log.close()
    old_log = FileLog.open(old, tmp_path / "other-snap")
    assert read_all(old_log) == entries(1, 30)
    old_log.close()
    log = open_log(tmp_path)
    assert read_all(log) == [make_entry(index + 1, term)]
    log.close()


def test_archiving_is_durable_before_new_log() -> None:
    disk = ProbeFileSystem(SimulatedDisk())
    FileLog.open("/data/log", "/data/snap", fs=disk).close()
    SnapshotFile.create("/data/snap", 10, 1, fs=disk).close()
    del disk.events[:]
    FileLog.open("/data/log", "/data/snap", fs=disk).close()
    calls = disk.calls()
    renamed = calls.index(("rename", "/data/log"))
    assert calls[renamed + 1 : renamed + 4] == [
        ("sync_directory", "/data"),
        ("sync_directory", "/"),
        ("mkdir", "/data/log"),
    ]


def test_rejects_gap_after_snapshot(tmp_path: Path) -> None:
    SnapshotFile.create(tmp_path / "snap", 20, 1).close()
    make_log(tmp_path, entries(21, 21))
    SnapshotFile.create(tmp_path / "snap", 10, 1).close()
    assert_corrupt(tmp_path, "entries 11 to 20 are missing")


def test_rejects_term_below_snapshot(tmp_path: Path) -> None:
    SnapshotFile.create(tmp_path / "snap", 20, 1).close()
    make_log(tmp_path, entries(21, 21))
    SnapshotFile.create(tmp_path / "snap", 20, 3).close()
    assert_corrupt(tmp_path, "entry 21 has term 1, below term 3")


# --- request ids -----------------------------------------------------------------------------------------------------


def test_open_expires_same_ids_as_append(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 50)
    for _ in range(2):
        log = FileLog.open(tmp_path / "log", tmp_path / "snap", request_id_ttl=9.5)
        # The times of entries 33 to 48 decide at entry 48.
        assert (log.prune_index, log.requests_expired_until) == (22, 1_700_000_022)
        assert log.find_request(make_entry(22).request_id) is None
        assert log.find_request(make_entry(23).request_id) == 23
        log.close()


def test_zmq_raft_snapshot_advances_expiry_watermark(tmp_path: Path) -> None:
    """The snapshot has no request ids, so any older id could be a duplicate and is rejected."""
    SnapshotFile.create(tmp_path / "snap", 20, 1).close()
    before = open_log(tmp_path)
    assert before.requests_expired_until == 0
    before.close()
    content = without_segment((tmp_path / "snap").read_bytes(), b"CRCS")
    (tmp_path / "snap").write_bytes(content)
    created_at = int(time.time())
    for _ in range(2):
        log = open_log(tmp_path)
        assert created_at - 60 <= log.requests_expired_until <= created_at + 1
        log.close()


def test_skips_unknown_segments(tmp_path: Path) -> None:
    make_plain_log(tmp_path, 12)
    for first in (1, 8):
        content = file(tmp_path, first).read_bytes()
        at = content.index(b"ITMZ")
        extension = b"XTRA" + (5).to_bytes(4, "little") + b"\1\2\3\4\5\0\0\0"
        file(tmp_path, first).write_bytes(content[:at] + extension + content[at:])
    snapshot = without_segment((tmp_path / "snap").read_bytes(), b"CRCS")
    at = snapshot.index(b"DATA")
    (tmp_path / "snap").write_bytes(snapshot[:at] + b"XTRA\1\0\0\0x\0\0\0" + snapshot[at:])
    assert_opens(tmp_path, entries(1, 12))
