"""Opening logs with checksums: torn entries, corrupt entries, and entries written by zmq-raft (see `torn_tail`)."""

from __future__ import annotations

import contextlib
import logging
import shutil
import struct
from pathlib import Path
from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.storage.logs import entries, make_entry, random_entry, read_all
from support.zmq_raft.files import (
    TABLE,
    append_as_zmq_raft,
    assert_corrupt,
    assert_opens,
    data_offset,
    file,
    make_log,
    open_log,
    patch,
    truncate_as_zmq_raft,
    without_checksums,
)
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.storage import FileLog, IndexFile, SnapshotFile
from zmqraft.storage.checksums import crc32c
from zmqraft.storage.log.checksum_segment import FileState, Record


def flip(path: Path, offset: int) -> None:
    patch(path, offset, bytes([path.read_bytes()[offset] ^ 0x40]))


def checksum_offset(path: Path, position: int) -> int:
    return path.read_bytes().index(b"CRCS") + 8 + 20 + 4 * position


def entry_offset(path: Path, position: int) -> int:
    content = path.read_bytes()
    end = int.from_bytes(content[TABLE + 4 * position - 4 :][:4], "little") if position else 0
    return data_offset(content) + end


# --- corruption -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("closed", [True, False])
@pytest.mark.parametrize(("index", "first"), [(3, 1), (12, 8)])
@pytest.mark.parametrize("byte", [0, 19])
def test_detects_corrupt_entry(tmp_path: Path, closed: bool, index: int, first: int, byte: int) -> None:
    make_log(tmp_path / "log", entries(1, 12), entries(13, 13), closed=closed)
    path = file(tmp_path / "log", first)
    offset = entry_offset(path, index - first)
    flip(path, offset + byte)
    stored = checksum_offset(path, index - first)
    assert_corrupt(
        tmp_path / "log", f"{path}: entry {index} at offset {offset} does not match its checksum, stored at {stored}"
    )


def test_restores_offset_near_maximum(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 12))
    patch(file(tmp_path, 8), TABLE + 4 * 2, b"\xff" * 4)
    assert_opens(tmp_path, entries(1, 12))


def test_read_detects_corruption_after_open(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 30))
    log = open_log(tmp_path)
    assert read_all(log) == entries(1, 30)
    offset = entry_offset(file(tmp_path, 16), 3)
    flip(file(tmp_path, 16), offset + 21)
    assert list(log.read(16, 23, 10_000)) == entries(16, 18)
    with pytest.raises(CorruptionError, match=f"entry 19 at offset {offset} does not match"):
        log.read(19, 23, 10_000)
    assert list(log.read(20, 23, 10_000)) == entries(20, 23)
    log.close()


@pytest.mark.parametrize("closed", [True, False])
@pytest.mark.parametrize("position", range(5))
def test_restores_zeroed_offset(tmp_path: Path, closed: bool, position: int, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "log"
    make_log(path, entries(1, 8), *([make_entry(index)] for index in range(9, 13)), closed=closed)
    patch(file(path, 8), TABLE + 4 * position, bytes(4))
    assert_opens(path, entries(1, 8) + [make_entry(index) for index in range(9, 13)])
    assert f"restoring the offsets of entries {8 + position} to " in caplog.text


def test_closed_file_without_offset_and_data_is_corrupt(tmp_path: Path) -> None:
    """A short table is no evidence that zmq-raft has truncated the file."""
    make_log(tmp_path, entries(1, 12))
    path = file(tmp_path, 8)
    flip(path, entry_offset(path, 3) + 20)
    patch(path, TABLE + 4 * 3, bytes(8))
    assert_corrupt(tmp_path, "entry 11 is missing, although the entries up to 12 were durable")


def test_status_record_is_in_one_sector_with_its_token() -> None:
    """Otherwise a zeroed sector could turn a closed file into an open one without marks."""
    for capacity in range(1, 140):
        file = IndexFile.create("/file", 1, capacity, fs=SimulatedDisk())
        assert (file.checksums_offset - 28) // SECTOR == (file.checksums_offset - 1) // SECTOR


def test_refuses_status_record_of_another_version(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 3))
    record = struct.pack("<IIII", 2, 2, 3, 72)
    patch(file(tmp_path, 1), checksum_offset(file(tmp_path, 1), 0) - 20, record + struct.pack("<I", crc32c(record)))
    assert_corrupt(tmp_path, "the checksums have version 2")


@pytest.mark.parametrize("bit", range(8))
@pytest.mark.parametrize("index", [12, 15])
@pytest.mark.parametrize("end_of", ["the entry before", "its entry"])
def test_corrupt_offset_at_snapshot_keeps_later_entries(tmp_path: Path, index: int, bit: int, end_of: str) -> None:
    """Other peers may have compacted the snapshot's last entry, whose end offset locates the next entry."""
    make_log(tmp_path, entries(1, 20))
    SnapshotFile.create(tmp_path / "snap", index, 1, [b"state"]).close()
    path = file(tmp_path, 8)
    at = TABLE + 4 * (index - 8 - (end_of == "the entry before"))
    patch(path, at, bytes([path.read_bytes()[at] ^ 1 << bit]))
    log = open_log(tmp_path)
    assert read_all(log) == entries(index + 1, 20)
    log.close()


def test_detects_loss_of_entries_durable_at_open(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 12))
    log = open_log(tmp_path)
    shutil.copytree(tmp_path, tmp_path / "crashed")
    log.close()
    path = file(tmp_path / "crashed", 8)
    patch(path, entry_offset(path, 3), bytes(48))
    patch(path, TABLE + 4 * 3, bytes(8))
    assert_corrupt(tmp_path / "crashed", "entry 11 is missing")


# --- torn writes ------------------------------------------------------------------------------------------------------

SECTOR = 512


def big(first: int, last: int, term: int = 1) -> list[LogEntry]:
    return entries(first, last, term, b"0123456789" * 60)


@pytest.mark.quick("True-0", "False-7")
@pytest.mark.parametrize("lost", range(8))
@pytest.mark.parametrize("with_checksums", [True, False])
def test_trims_last_group_with_lost_sector(tmp_path: Path, lost: int, with_checksums: bool) -> None:
    path = tmp_path / "log"
    make_log(path, big(1, 2), big(3, 6), closed=False, capacity=64)
    newest = file(path, 1)
    start, stop = entry_offset(newest, 2), entry_offset(newest, 6)
    sectors = range(start // SECTOR, -(-stop // SECTOR))
    low, high = max(sectors[lost % len(sectors)] * SECTOR, start), (sectors[lost % len(sectors)] + 1) * SECTOR
    expected = [entry for entry in range(2, 6) if entry_offset(newest, entry + 1) <= low]
    patch(newest, low, bytes(high - low))
    if not with_checksums:
        patch(newest, checksum_offset(newest, 2), bytes(4 * 4))
    assert_opens(path, big(1, 2 + len(expected)), 64)


def test_lost_sector_before_last_group_is_corruption(tmp_path: Path) -> None:
    path = tmp_path / "log"
    make_log(path, big(1, 2), big(3, 6), big(7, 7), closed=False, capacity=64)
    newest = file(path, 1)
    start = -(-entry_offset(newest, 3) // SECTOR) * SECTOR
    patch(newest, start, bytes(SECTOR))
    with pytest.raises(CorruptionError, match="entry 4 at offset"):
        open_log(path)


@pytest.mark.parametrize("count", range(5))
def test_backfills_lost_checksums(tmp_path: Path, count: int, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "log"
    make_log(path, entries(1, 2), entries(3, 6), closed=False)
    newest = file(path, 1)
    patch(newest, checksum_offset(newest, 6 - count), bytes(4 * count))
    assert_opens(path, entries(1, 6))
    assert (f"adding the checksums of {count} entries, from {7 - count} on" in caplog.text) == bool(count)


@pytest.mark.parametrize("is_only_member", [True, False])
@pytest.mark.parametrize("lost_size", [1, 100])
def test_lost_sector_with_one_set_bit(tmp_path: Path, is_only_member: bool, lost_size: int) -> None:
    """A bit flip explains that, too. If there are few candidates, the checksum restores the bit."""
    make_log(tmp_path / "probe", entries(1, 1))
    padding = -(entry_offset(file(tmp_path / "probe", 1), 1) + 20) % SECTOR + SECTOR
    last = make_entry(2, 1, b"x" * padding + bytes(lost_size - 1) + b"\1")
    path = tmp_path / "log"
    make_log(path, entries(1, 1), [last], closed=False)
    patch(file(path, 1), entry_offset(file(path, 1), 2) - 1, b"\0")
    if lost_size > 1 and not is_only_member:
        assert_corrupt(path, "entry 2 at offset", "is torn, or has a flipped bit")
        return
    with contextlib.closing(FileLog.open(path / "log", path / "snap", is_only_member=is_only_member)) as log:
        assert read_all(log) == entries(1, 1) + ([last] if lost_size == 1 else [])


def test_trims_file_truncated_in_last_group(tmp_path: Path) -> None:
    for cut in (1, 24, 25, 96):
        path = tmp_path / str(cut)
        make_log(path, entries(1, 2), entries(3, 6), closed=False)
        newest = file(path, 1)
        content = newest.read_bytes()[: entry_offset(newest, 6) - cut]
        newest.write_bytes(content)
        assert_opens(path, entries(1, 6 - -(-cut // 24)))


# --- zmq-raft --------------------------------------------------------------------------------------------------------


def test_checksums_not_added_to_zmq_raft_files(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 12))
    without_checksums(tmp_path)
    log = open_log(tmp_path)
    log.append(EntryBatch.from_entries(entries(13, 20)))
    log.sync()
    log.close()
    assert [b"CRCS" in file(tmp_path, first).read_bytes() for first in (1, 8, 16)] == [False, False, True]
    assert_opens(tmp_path, entries(1, 20))


def test_commit_loop_cannot_write_to_a_file_without_checksums(tmp_path: Path) -> None:
    """It writes a checksum for each entry, and such a file has no room for them."""
    make_log(tmp_path, entries(1, 6))
    without_checksums(tmp_path)
    with contextlib.closing(open_log(tmp_path)) as log:
        assert log.open_tail(7, size_max=1000) is None
        log.append(EntryBatch.from_entries(entries(7, 9)))
        assert log.open_tail(10, size_max=1000) is not None


def test_zmq_raft_appends(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make_log(tmp_path, entries(1, 9))
    append_as_zmq_raft(file(tmp_path, 8), *entries(10, 12, 2))
    with caplog.at_level(logging.WARNING):
        log = open_log(tmp_path)
    assert "adding the checksums of 3 entries, from 10 on" in caplog.text
    log.close()
    assert_opens(tmp_path, entries(1, 9) + entries(10, 12, 2))
    # Now the entries have checksums, so corruption is detected.
    flip(file(tmp_path, 8), entry_offset(file(tmp_path, 8), 3) + 20)
    assert_corrupt(tmp_path, "entry 11 at offset")


@pytest.mark.quick("1-0", "5-4")
@pytest.mark.parametrize("kept", [0, 2, 4])
@pytest.mark.parametrize("written", [1, 2, 5])
def test_zmq_raft_replaces_entries(tmp_path: Path, kept: int, written: int) -> None:
    make_log(tmp_path, entries(1, 8), entries(9, 11))
    truncate_as_zmq_raft(file(tmp_path, 8), kept)
    replacements = entries(8 + kept, 7 + kept + written, 3, b"their data")[: 8 - kept]
    append_as_zmq_raft(file(tmp_path, 8), *replacements)
    assert_opens(tmp_path, entries(1, 7 + kept) + replacements)


@pytest.mark.parametrize("kept", range(3))
def test_entries_return_unless_zmq_raft_has_replaced_them(tmp_path: Path, kept: int) -> None:
    """Its truncation looks like lost offsets, and undoing it is safe."""
    make_log(tmp_path, entries(1, 11))
    truncate_as_zmq_raft(file(tmp_path, 8), kept)
    assert_opens(tmp_path, entries(1, 11))


def test_zmq_raft_appends_after_zmqraft_crash(tmp_path: Path) -> None:
    path = tmp_path / "log"
    make_log(path, entries(1, 9), closed=False)
    append_as_zmq_raft(file(path, 8), *entries(10, 12, 2))
    assert_opens(path, entries(1, 9) + entries(10, 12, 2))


@pytest.mark.parametrize("kind", ["checkpoint", "zeros"])
def test_zeros_in_entries_of_zmq_raft_after_zmqraft_crash(tmp_path: Path, kind: str) -> None:
    """A checkpoint is never mistaken for a torn write. For other zeros, that takes the evidence of the state file."""
    make_log(tmp_path / "probe", entries(1, 1))
    padding = -(entry_offset(file(tmp_path / "probe", 1), 1) + 20 + 5) % SECTOR + SECTOR
    with_zeros = LogEntry.checkpoint(3, 2) if kind == "checkpoint" else make_entry(3, 2, bytes(2 * SECTOR))
    theirs = [make_entry(2, 1, b"x" * padding), with_zeros, make_entry(4, 2)]
    path = tmp_path / "log"
    make_log(path, entries(1, 1), closed=False)
    append_as_zmq_raft(file(path, 1), *theirs)
    with contextlib.closing(FileLog.open(path / "log", path / "snap", follows_zmq_raft=kind == "zeros")) as log:
        assert read_all(log) == entries(1, 1) + theirs


def test_maintenance_protects_last_entries_of_open_file(tmp_path: Path) -> None:
    """Without their checksums and marks, the zeros in these entries would look like a torn write."""
    written = entries(1, 5, 1, bytes(2 * SECTOR))
    with contextlib.closing(open_log(tmp_path / "running")) as log:
        log.append(EntryBatch.from_entries(written))
        log.maintain()
        assert log._files[-1].record == Record(FileState.OPEN)
        log.sync()
        log.maintain()
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    path = file(tmp_path / "killed", 1)
    patch(path, checksum_offset(path, 0), bytes(4 * 5))
    assert_opens(tmp_path / "killed", written)


def test_maintenance_protects_entries_while_syncs_never_pause(tmp_path: Path) -> None:
    written = entries(1, 5, 1, bytes(2 * SECTOR))
    with contextlib.closing(open_log(tmp_path / "running")) as log:
        for entry in written:
            log.append(EntryBatch.from_entries([entry]))
            sync = log.begin_sync()
            assert sync is not None
            log.maintain()
            sync()
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    path = file(tmp_path / "killed", 1)
    patch(path, checksum_offset(path, 0), bytes(4 * 5))
    assert_opens(tmp_path / "killed", written[:-1])


def test_detects_corruption_before_zmq_raft_entries(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 11))
    flip(file(tmp_path, 8), entry_offset(file(tmp_path, 8), 1) + 20)
    append_as_zmq_raft(file(tmp_path, 8), *entries(12, 13, 2))
    assert_corrupt(tmp_path, "entry 9 at offset")


def test_zmq_raft_starts_new_file(tmp_path: Path) -> None:
    """The last zmqraft file is then full and no longer the newest."""
    make_log(tmp_path, entries(1, 9))
    append_as_zmq_raft(file(tmp_path, 8), *entries(10, 15, 2))
    make_log(tmp_path / "theirs", entries(1, 18, 2))
    without_checksums(tmp_path / "theirs")
    shutil.copy(file(tmp_path / "theirs", 16), file(tmp_path, 16))
    assert_opens(tmp_path, entries(1, 9) + entries(10, 18, 2))


def test_trims_torn_zmq_raft_write(tmp_path: Path) -> None:
    make_log(tmp_path, entries(1, 9))
    truncate_as_zmq_raft(file(tmp_path, 8), 1)
    append_as_zmq_raft(file(tmp_path, 8), *entries(9, 12, 2, b"their data"))
    content = file(tmp_path, 8).read_bytes()
    file(tmp_path, 8).write_bytes(content[:-40])
    assert_opens(tmp_path, entries(1, 8) + entries(9, 10, 2, b"their data"))


@pytest.mark.slow
@pytest.mark.parametrize("draw", range(4))
def test_alternating_writers_lose_nothing(tmp_path: Path, draw: int, seed: int) -> None:
    """zmqraft and zmq-raft alternate, each closing the log before the other opens it."""
    random = Random(1000 * seed + draw)
    term = 1
    expected: list[LogEntry] = []
    closed_with = expected

    def next_entries() -> list[LogEntry]:
        return [random_entry(random, len(expected) + 1 + number, term) for number in range(random.randint(1, 4))]

    for _ in range(25):
        log = open_log(tmp_path, 128)
        found = read_all(log)
        # Entries that zmq-raft has removed, but not overwritten, may reappear.
        assert found[: len(expected)] == expected
        assert found == expected or found == closed_with[: len(found)]
        expected = found
        for _ in range(random.randrange(3)):
            if expected and random.random() < 0.4:
                expected = expected[: random.randint(0, len(expected))]
                log.truncate_after(len(expected))
                term += 1
            elif len(expected) < 110:
                more = next_entries()
                log.append(EntryBatch.from_entries(more))
                expected = expected + more
            log.sync()
        log.close()
        closed_with = expected
        for _ in range(random.randrange(3)):
            if expected and random.random() < 0.5:
                expected = expected[: random.randint(max(len(expected) - 5, 0), len(expected))]
                truncate_as_zmq_raft(file(tmp_path, 1), len(expected))
                term += 1
            elif len(expected) < 110:
                more = next_entries()
                append_as_zmq_raft(file(tmp_path, 1), *more)
                expected = expected + more
