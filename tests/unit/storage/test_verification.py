"""`verify` finds everything at which a peer would stop, says where it is, and changes nothing."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from support.crash_scenarios import open_repaired
from support.logs import batch_of, make_entry, random_entry, read_all
from support.zmq_raft_files import append_as_zmq_raft, truncate_as_zmq_raft, without_checksums
from zmqraft.errors import ConfigurationError, CorruptionError, StorageError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.storage import FileLog, IndexFile, RaftPersistence, SnapshotFile
from zmqraft.storage.recovery.verification import FileReport, Severity, verify
from zmqraft.testing.simulator.disk import SimulatedDisk

COMPAT = Path(__file__).parents[2] / "compat" / "data"
FIRST = "/data/log/00000/00/00/00000000000001.rlog"
SECOND = "/data/log/00000/00/00/00000000000008.rlog"


def sealed(disk: SimulatedDisk) -> SimulatedDisk:
    """Return a copy of the disk that allows no changes."""
    copy = disk.crash()
    copy.cut_after = 0
    return copy


def open_log(disk: SimulatedDisk) -> FileLog:
    return FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=256, fs=disk)


def log_disk(*, closed: bool) -> SimulatedDisk:
    """Return a disk with 12 entries in two files, written in units of 3."""
    random = Random(3)
    disk = SimulatedDisk()
    disk.mkdir("/data")
    disk.sync_directory("/")
    log = open_log(disk)
    for first in range(1, 13, 3):
        log.append(EntryBatch.from_entries([random_entry(random, first + n, 1 + first // 6, 20) for n in range(3)]))
        log.sync()
    if closed:
        log.close()
    return disk.crash()


def changed(disk: SimulatedDisk, path: str, change: Callable[[bytearray], object]) -> SimulatedDisk:
    """Return a copy of the disk with a changed file."""
    copy = disk.crash()
    content = bytearray(copy.content(path))
    change(content)
    copy.cut(path, len(content))
    copy.put(path, 0, content)
    return copy


def flipped(disk: SimulatedDisk, path: str) -> Iterator[tuple[SimulatedDisk, int, int]]:
    """Yield copies of the disk, each with one byte of a file changed, the offset of that byte, and how many bits."""
    for offset, byte in enumerate(disk.content(path)):
        for value in sorted({byte ^ 0x40, 0} - {byte}):
            copy = disk.crash()
            copy.put(path, offset, bytes([value]))
            yield copy, offset, (value ^ byte).bit_count()


def found(reports: list[FileReport], severity: Severity) -> list[tuple[str, int | None, int | None]]:
    return [
        (report.path, finding.offset, finding.index)
        for report in reports
        for finding in report.findings
        if finding.severity is severity
    ]


def entries_after_opening(disk: SimulatedDisk) -> list[LogEntry] | None:
    """Return the entries that a peer finds, or None if it does not start."""
    try:
        log = open_log(disk)
        entries = read_all(log)
        log.close()
    except CorruptionError:
        return None
    return entries


@pytest.mark.parametrize("path", [FIRST, SECOND])
@pytest.mark.parametrize("closed", [True, False])
def test_each_byte_of_a_log_flipped(path: str, closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    """`verify` reports damage exactly if a peer does not start, and a torn file if it starts with fewer entries.

    A peer that can ask others gets every damaged entry, checksum and offset back.
    """
    caplog.set_level(logging.CRITICAL)
    whole = log_disk(closed=closed)
    expected = entries_after_opening(whole.crash())
    assert expected is not None
    assert len(expected) == 12
    content = whole.content(path)
    with contextlib.closing(IndexFile.open(path, fs=whole, writable=False)) as file:
        slots = content.index(b"CRCS") + 28
        data = range(file.data_offset, len(content))
        mendable = {*range(24, 24 + 4 * file.count), *range(slots, slots + 4 * file.count), *data}
    mended, refused = 0, []
    for disk, offset, bits in flipped(whole, path):
        reports = verify("/data", fs=sealed(disk))
        entries = entries_after_opening(disk.crash())
        bad, torn = found(reports, Severity.BAD), found(reports, Severity.TORN)
        if entries is not None:
            assert not bad, (offset, bad)
            assert entries == expected[: len(entries)]
            # Only the last unit of a log that was not closed can look torn, and never because of a single bit.
            assert len(entries) == 12 or (torn and bits > 1 and not closed and path == SECOND and len(entries) >= 9)
            continue
        assert path in {place[0] for place in bad}, offset
        assert all(place[1:] != (None, None) for place in bad), (offset, bad)
        runs: list[tuple[int, int]] = []
        try:
            log = open_repaired(disk, expected, 8, runs)
        except CorruptionError as error:
            assert offset not in mendable
            refused.append(str(error))
            continue
        assert read_all(log) == expected, offset
        log.close()
        mended += 1
        assert all(low <= high <= low + 1 for low, high in runs)
        if offset in data and not closed:
            assert disk.content(path)[data.start :].rstrip(b"\0") == content[data.start :].rstrip(b"\0")
    assert mended > 200
    assert len(refused) > 20
    assert all(message.startswith(f"{path}: ") and "backup" in message for message in refused)


def test_each_byte_of_a_state_file_flipped(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    whole = SimulatedDisk()

    def open_state(disk: SimulatedDisk) -> RaftPersistence:
        return RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"secret", fs=disk)

    state = open_state(whole)
    for term in range(1, 6):
        state.update_vote(term, None)
        state.update_vote(term, str(term % 3))
    state.update_peers([("1", "tcp://127.0.0.1:8047")], b"123456789012", 40)
    state.close()
    damaged = 0
    for disk, offset, _ in flipped(whole, "/data/raft.pers"):
        reports = verify("/data/raft.pers", fs=sealed(disk))
        try:
            state = open_state(disk)
        except ConfigurationError:
            continue
        except CorruptionError:
            damaged += 1
            bad = found(reports, Severity.BAD)
            assert bad, offset
            assert None not in [place[1] for place in bad]
        else:
            # Damage goes unnoticed only in the name of the checksum.
            assert not found(reports, Severity.BAD), offset
            assert (state.current_term, state.voted_for, state.peers_index) == (5, "2", 40)
            assert b"crc32c" in whole.content("/data/raft.pers")[max(offset - 6, 0) : offset + 7]
            state.close()
    assert damaged > 200


def test_each_byte_of_a_snapshot_flipped() -> None:
    whole = SimulatedDisk()
    SnapshotFile.create("/snap", 12, 3, [b"the state of it"], fs=whole).close()
    whole.sync_directory("/")
    for disk, offset, _ in flipped(whole, "/snap"):
        reports = verify("/snap", fs=sealed(disk))
        try:
            snapshot = SnapshotFile.open("/snap", fs=disk)
        except CorruptionError:
            assert found(reports, Severity.BAD), offset
        else:
            # The changed byte was in the name or length of a segment, or in the version.
            assert not found(reports, Severity.BAD), offset
            assert (snapshot.index, snapshot.term, snapshot.read(0, 99)) == (12, 3, b"the state of it")
            snapshot.close()


@pytest.mark.parametrize("path", [FIRST, SECOND])
@pytest.mark.parametrize("closed", [True, False])
def test_a_log_that_was_cut_off(path: str, closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    whole = log_disk(closed=closed)
    for size in range(0, len(whole.content(path)), 3):

        def cut(content: bytearray, size: int = size) -> None:
            del content[size:]

        disk = changed(whole, path, cut)
        reports = verify("/data", fs=sealed(disk))
        if entries_after_opening(disk) is None:
            assert path in {place[0] for place in found(reports, Severity.BAD)}, size
        else:
            assert not found(reports, Severity.BAD), size


def test_every_problem_is_found_not_only_the_first() -> None:
    whole = log_disk(closed=True)
    files = [IndexFile.open(path, fs=whole, writable=False) for path in (FIRST, SECOND)]
    places = {index: files[index > 7].file_offset(index) for index in (2, 5, 9)}

    def damage(content: bytearray, indexes: tuple[int, ...]) -> None:
        for index in indexes:
            content[places[index] + 3] ^= 1

    disk = changed(whole, FIRST, lambda content: damage(content, (2, 5)))
    disk = changed(disk, SECOND, lambda content: damage(content, (9,)))
    SnapshotFile.create("/data/snap", 0, 0, [b"x" * 10], fs=disk).close()
    disk = changed(disk, "/data/snap", lambda content: content.pop())
    reports = verify("/data", fs=sealed(disk))
    bad = found(reports, Severity.BAD)
    assert bad[1:] == [(FIRST, places[2], 2), (FIRST, places[5], 5), (SECOND, places[9], 9)]
    assert bad[0][0] == "/data/snap"
    assert [found(verify(path, fs=sealed(disk)), Severity.BAD) for path in (FIRST, SECOND)] == [bad[1:3], bad[3:]]


def test_a_torn_end_is_bad_in_a_file_that_is_not_the_newest() -> None:
    whole = log_disk(closed=False)

    def tear(content: bytearray) -> None:
        del content[len(content.rstrip(b"\0")) - 5 :]

    disk = changed(whole, SECOND, tear)
    (newest,) = verify(SECOND, fs=sealed(disk))
    assert newest.severity is Severity.TORN
    disk = changed(whole, FIRST, tear)
    (older,) = verify(FIRST, fs=sealed(disk))
    assert older.severity is Severity.BAD
    assert found(verify("/data", fs=sealed(disk)), Severity.BAD) == found([older], Severity.BAD)


def test_a_missing_file_is_a_gap() -> None:
    disk = log_disk(closed=True)
    disk.unlink(FIRST)
    assert found(verify("/data", fs=disk), Severity.BAD) == [(SECOND, 16, 8)]
    # Without a snapshot next to it, a log may begin with any entry.
    disk.unlink("/data/snap")
    disk.rename("/data/log", "/old")
    assert not found(verify("/old", fs=disk), Severity.BAD)


def test_a_file_in_a_wrong_folder() -> None:
    disk = log_disk(closed=True)
    disk.mkdir("/data/log/00001")
    disk.mkdir("/data/log/00001/00")
    disk.mkdir("/data/log/00001/00/00")
    wrong = "/data/log/00001/00/00/00000000000008.rlog"
    disk.rename(SECOND, wrong)
    assert found(verify("/data", fs=disk), Severity.BAD) == [(wrong, None, None)]


def test_a_file_that_cannot_be_read() -> None:
    whole = log_disk(closed=True)

    class BadSector(SimulatedDisk):
        def pread(self, handle: int, size: int, offset: int) -> bytes:
            if size > 100 and self._handles[handle] is self._find(FIRST) and offset > 150:
                raise OSError(5, "Input/output error")
            return super().pread(handle, size, offset)

    disk = BadSector()
    disk.root = whole.root
    (first, *_) = [report for report in verify("/data", fs=disk) if report.path == FIRST]
    assert [finding.text for finding in first.findings] == ["cannot be read: Input/output error"]


@pytest.mark.parametrize("name", ["compacted", "installed", "multifile", "truncated", "raft.pers", "raft-torn.pers"])
def test_what_zmq_raft_wrote_is_unknown_not_bad(name: str) -> None:
    before = {file: file.read_bytes() for file in COMPAT.rglob("*") if file.is_file()}
    reports = verify(COMPAT / name)
    assert {report.severity for report in reports} <= {Severity.UNKNOWN, Severity.TORN}
    assert any(found(reports, Severity.UNKNOWN))
    assert bool(found(reports, Severity.TORN)) == (name == "raft-torn.pers")
    assert {file: file.read_bytes() for file in COMPAT.rglob("*") if file.is_file()} == before


def test_a_log_that_both_wrote(tmp_path: Path) -> None:
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8)
    log.append(batch_of(*(make_entry(index) for index in range(1, 11))))
    log.sync()
    log.close()
    newest = tmp_path / "log/00000/00/00/00000000000008.rlog"
    append_as_zmq_raft(newest, make_entry(11), make_entry(12))
    reports = verify(tmp_path)
    assert [(report.severity, [f.index for f in report.findings]) for report in reports] == [
        (None, []),
        (None, []),
        (Severity.UNKNOWN, [11]),
    ]
    truncate_as_zmq_raft(newest, 1)
    assert [report.severity for report in verify(tmp_path)] == [None, None, None]
    without_checksums(tmp_path)
    assert [report.severity for report in verify(tmp_path)] == [None, Severity.UNKNOWN, Severity.UNKNOWN]


def test_a_half_made_newest_file_is_torn() -> None:
    disk = log_disk(closed=True)
    third = "/data/log/00000/00/00/00000000000010.rlog"
    handle = disk.open(third, write=True, create=True)
    disk.pwrite(handle, b"RLOG", 0)
    reports = verify("/data", fs=disk)
    assert found(reports, Severity.BAD) == []
    assert found(reports, Severity.TORN) == [(third, None, None)]
    assert found(verify(third, fs=disk), Severity.TORN) == [(third, None, None)]


def test_a_log_below_its_snapshot_gives_way() -> None:
    disk = log_disk(closed=True)
    SnapshotFile.create("/data/snap", 50, 9, [b"state"], fs=disk).close()
    reports = verify("/data", fs=sealed(disk.crash()))
    assert found(reports, Severity.BAD) == []
    assert found(reports, Severity.TORN) == [("/data/log", None, None)]
    (report,) = [report for report in reports if report.path == "/data/log"]
    assert "with the snapshot of entry 50" in report.findings[0].text


def test_what_is_no_data_of_a_peer(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="not the data directory"):
        verify(tmp_path)
    with pytest.raises(StorageError, match="no such file"):
        verify(tmp_path / "nothing")
    (tmp_path / "text").write_text("hello")
    with pytest.raises(StorageError, match="begins with b'hell'"):
        verify(tmp_path / "text")


def test_repairs_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """`verify` repairs nothing, so it must not log any repairs."""
    whole = log_disk(closed=False)
    torn = changed(whole, SECOND, lambda content: content.__delitem__(slice(len(content.rstrip(b"\0")) - 5, None)))
    assert found(verify("/data", fs=sealed(torn)), Severity.TORN)
    assert caplog.records == []


class Changing(SimulatedDisk):
    """A disk on which a running peer has written only half of a change when it is first read."""

    def __init__(self, torn: SimulatedDisk, whole: SimulatedDisk) -> None:
        super().__init__()
        self.root = torn.root
        self._whole = whole

    def listdir(self, path: str) -> list[str]:
        names = super().listdir(path)
        if path == "/data/log":
            self._looks = getattr(self, "_looks", 0) + 1
            if self._looks > 1:
                self.root = self._whole.root
        return names


def test_what_was_only_seen_once_does_not_count() -> None:
    whole = log_disk(closed=False)
    torn = changed(whole, FIRST, lambda content: content.__setitem__(-3, 7))
    assert found(verify("/data", fs=sealed(torn)), Severity.BAD)
    assert not found(verify("/data", fs=Changing(torn, whole)), Severity.BAD)


@pytest.mark.parametrize("number", range(8))
def test_nothing_that_a_crash_leaves_is_bad(number: int, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """After any power failure, a peer starts, and `verify` predicts with which entries."""
    caplog.set_level(logging.CRITICAL)
    random = Random(seed * 1000 + number)
    disk = SimulatedDisk()
    disk.mkdir("/data")
    disk.sync_directory("/")
    log = open_log(disk)
    for _ in range(15):
        if random.random() < 0.75 or not log.last_index:
            first = log.last_index + 1
            entries = [make_entry(first + n, log.last_term + 1, b"x" * random.randint(1, 600)) for n in range(4)]
            log.append(EntryBatch.from_entries(entries))
        else:
            log.truncate_after(random.randint(0, log.last_index))
        if random.random() < 0.5:
            log.sync()
        unsynced = disk.unsynced()
        crashed = disk.crash([item for item in unsynced if random.random() < 0.5])
        reports = verify("/data", fs=sealed(crashed))
        assert not found(reports, Severity.BAD)
        entries_then = entries_after_opening(crashed)
        assert entries_then is not None
        unknown = found(reports, Severity.UNKNOWN)
        if not found(reports, Severity.TORN) and not unknown and entries_then:
            last = [report.values["lastIndex"] for report in reports if "lastIndex" in report.values]
            assert max(last) == entries_then[-1].index
    log.close()
