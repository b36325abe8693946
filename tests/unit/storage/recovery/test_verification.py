"""`verify` finds and locates everything that would stop a peer, without modifying any file."""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from simulator.disk import SimulatedDisk
from support.storage.crash_scenarios import open_repaired
from support.storage.logs import batch_of, make_entry, random_entry, read_all
from support.zmq_raft.files import append_as_zmq_raft, truncate_as_zmq_raft, without_checksums
from zmqraft.errors import RESYNC_REMEDY, CorruptionError, StorageError
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.storage import OS_FILE_SYSTEM, FileLog, FileSystem, IndexFile, RaftPersistence, SnapshotFile
from zmqraft.storage.fs.token_file import encode_segment
from zmqraft.storage.recovery.verification import FileReport, Severity, verify

COMPAT = Path(__file__).parents[3] / "compat" / "data"
FIRST = "/data/log/00000/00/00/00000000000001.rlog"
SECOND = "/data/log/00000/00/00/00000000000008.rlog"


def read_only(disk: SimulatedDisk) -> SimulatedDisk:
    """Return a copy of the disk that allows no changes."""
    copy = disk.crash()
    copy.cut_after = 0
    return copy


def open_log(disk: SimulatedDisk) -> FileLog:
    return FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=256, fs=disk)


def store_term(path: str | Path, fs: FileSystem = OS_FILE_SYSTEM) -> None:
    """Write a state file whose term is above those of all entries."""
    with contextlib.closing(RaftPersistence.open(path, peer_id="1", cluster=b"", fs=fs)) as state:
        state.update_vote(99, None)


def log_disk(*, closed: bool) -> SimulatedDisk:
    """Return a disk with 12 entries in two files, written in sync groups of 3."""
    random = Random(3)
    disk = SimulatedDisk()
    disk.mkdir("/data")
    disk.sync_directory("/")
    log = open_log(disk)
    store_term("/data/raft.pers", disk)
    for first in range(1, 13, 3):
        log.append(EntryBatch.from_entries([random_entry(random, first + n, 1 + first // 6, 20) for n in range(3)]))
        log.sync()
    if closed:
        log.close()
    return disk.crash()


def modified(disk: SimulatedDisk, path: str, change: Callable[[bytearray], object]) -> SimulatedDisk:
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


@pytest.mark.slow
@pytest.mark.parametrize(("path", "closed"), [(FIRST, False), (SECOND, False), (SECOND, True)])
def test_flip_each_byte_of_log(path: str, closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    """`verify` reports BAD exactly if a peer fails to start, and TORN if it starts with fewer entries.

    Repair from other peers restores every corrupt entry, checksum and offset.
    """
    caplog.set_level(logging.CRITICAL)
    intact = log_disk(closed=closed)
    expected = entries_after_opening(intact.crash())
    assert expected is not None
    assert len(expected) == 12
    content = intact.content(path)
    with contextlib.closing(IndexFile.open(path, fs=intact, writable=False)) as file:
        slots = content.index(b"CRCS") + 28
        data = range(file.data_offset, len(content))
        repairable = {*range(24, 24 + 4 * file.count), *range(slots, slots + 4 * file.count), *data}
    repaired, rejected = 0, []
    for disk, offset, bits in flipped(intact, path):
        reports = verify("/data", fs=read_only(disk))
        entries = entries_after_opening(disk.crash())
        bad, torn = found(reports, Severity.BAD), found(reports, Severity.TORN)
        if entries is not None:
            assert not bad, (offset, bad)
            assert entries == expected[: len(entries)]
            # Only the last sync group of a log that was not closed can look torn, and never because of a single bit.
            assert len(entries) == 12 or (torn and bits > 1 and not closed and path == SECOND and len(entries) >= 9)
            continue
        assert path in {location[0] for location in bad}, offset
        assert all(location[1:] != (None, None) for location in bad), (offset, bad)
        runs: list[tuple[int, int]] = []
        try:
            log = open_repaired(disk, expected, 8, runs)
        except CorruptionError as error:
            assert offset not in repairable
            rejected.append(str(error))
            continue
        assert read_all(log) == expected, offset
        log.close()
        repaired += 1
        assert all(low <= high <= low + 1 for low, high in runs)
        if offset in data and not closed:
            assert disk.content(path)[data.start :].rstrip(b"\0") == content[data.start :].rstrip(b"\0")
    assert repaired > 200
    assert len(rejected) > 20
    assert all(message.startswith(f"{path}: ") and RESYNC_REMEDY in message for message in rejected)


@pytest.mark.slow
def test_flip_each_byte_of_state_file(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    intact = SimulatedDisk()

    def open_state(disk: SimulatedDisk) -> RaftPersistence:
        return RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"secret", fs=disk)

    state = open_state(intact)
    for term in range(1, 6):
        state.update_vote(term, None)
        state.update_vote(term, str(term % 3))
    state.update_peers([("1", "tcp://127.0.0.1:8047")], b"123456789012", 40)
    state.close()
    for disk, offset, _ in flipped(intact, "/data/raft.pers"):
        bad = found(verify("/data/raft.pers", fs=read_only(disk)), Severity.BAD)
        assert bad, offset
        assert None not in [location[1] for location in bad]
        with pytest.raises(CorruptionError):
            open_state(disk)


def test_flip_each_byte_of_snapshot() -> None:
    intact = SimulatedDisk()
    SnapshotFile.create("/snap", 12, 3, [b"the state of it"], fs=intact).close()
    intact.sync_directory("/")
    for disk, offset, _ in flipped(intact, "/snap"):
        reports = verify("/snap", fs=read_only(disk))
        try:
            snapshot = SnapshotFile.open("/snap", fs=disk)
        except CorruptionError:
            assert found(reports, Severity.BAD), offset
        else:
            # The changed byte was in the name or length of a segment.
            assert not found(reports, Severity.BAD), offset
            assert (snapshot.index, snapshot.term, snapshot.read(0, 99)) == (12, 3, b"the state of it")
            snapshot.close()


@pytest.mark.parametrize(
    ("path", "label", "size"), [("/data/snap", b"CRCS", 12), (FIRST, b"CRCS", 8), ("/data/raft.pers", b"crc32c", 6)]
)
def test_flipped_bit_does_not_turn_off_checksums(path: str, label: bytes, size: int) -> None:
    intact = log_disk(closed=True)
    start = intact.content(path).index(label)
    for offset, bit in itertools.product(range(start, start + size), range(8)):
        disk = intact.crash()
        disk.flip(path, offset, bit)
        assert found(verify(path, fs=disk), Severity.BAD), (offset, bit)


@pytest.mark.parametrize("path", ["/data/snap", FIRST])
def test_checksums_of_unknown_size_are_bad(path: str) -> None:
    disk = log_disk(closed=True)
    disk.put(path, 0, disk.content(path).replace(b"CRCS", encode_segment(b"CRCS", bytes(200)) + b"OTHR"))
    assert found(verify(path, fs=disk), Severity.BAD)


@pytest.mark.slow
@pytest.mark.parametrize("path", [FIRST, SECOND])
@pytest.mark.parametrize("closed", [True, False])
def test_truncated_log(path: str, closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    intact = log_disk(closed=closed)
    for size in range(0, len(intact.content(path)), 3):

        def cut(content: bytearray, size: int = size) -> None:
            del content[size:]

        disk = modified(intact, path, cut)
        reports = verify("/data", fs=read_only(disk))
        if entries_after_opening(disk) is None:
            assert path in {location[0] for location in found(reports, Severity.BAD)}, size
        else:
            assert not found(reports, Severity.BAD), size


def test_reports_all_problems() -> None:
    intact = log_disk(closed=True)
    files = [IndexFile.open(path, fs=intact, writable=False) for path in (FIRST, SECOND)]
    offsets = {index: files[index > 7].file_offset(index) for index in (2, 5, 9)}

    def corrupt(content: bytearray, indexes: tuple[int, ...]) -> None:
        for index in indexes:
            content[offsets[index] + 3] ^= 1

    disk = modified(intact, FIRST, lambda content: corrupt(content, (2, 5)))
    disk = modified(disk, SECOND, lambda content: corrupt(content, (9,)))
    SnapshotFile.create("/data/snap", 0, 0, [b"x" * 10], fs=disk).close()
    disk = modified(disk, "/data/snap", lambda content: content.pop())
    reports = verify("/data", fs=read_only(disk))
    bad = found(reports, Severity.BAD)
    assert bad[1:] == [(FIRST, offsets[2], 2), (FIRST, offsets[5], 5), (SECOND, offsets[9], 9)]
    assert bad[0][0] == "/data/snap"
    assert [found(verify(path, fs=read_only(disk)), Severity.BAD) for path in (FIRST, SECOND)] == [bad[1:3], bad[3:]]


def test_torn_tail_is_bad_in_older_file() -> None:
    intact = log_disk(closed=False)

    def tear(content: bytearray) -> None:
        del content[len(content.rstrip(b"\0")) - 5 :]

    disk = modified(intact, SECOND, tear)
    (newest,) = verify(SECOND, fs=read_only(disk))
    assert newest.severity is Severity.TORN
    disk = modified(intact, FIRST, tear)
    (older,) = verify(FIRST, fs=read_only(disk))
    assert older.severity is Severity.BAD
    assert found(verify("/data", fs=read_only(disk)), Severity.BAD) == found([older], Severity.BAD)


def test_missing_file_is_gap() -> None:
    disk = log_disk(closed=True)
    disk.unlink(FIRST)
    assert found(verify("/data", fs=disk), Severity.BAD) == [(SECOND, 16, 8)]
    # Without a snapshot next to it, a log may begin with any entry.
    disk.unlink("/data/snap")
    disk.rename("/data/log", "/old")
    assert not found(verify("/old", fs=disk), Severity.BAD)


def test_file_in_wrong_directory() -> None:
    disk = log_disk(closed=True)
    disk.mkdir("/data/log/00001")
    disk.mkdir("/data/log/00001/00")
    disk.mkdir("/data/log/00001/00/00")
    wrong = "/data/log/00001/00/00/00000000000008.rlog"
    disk.rename(SECOND, wrong)
    assert found(verify("/data", fs=disk), Severity.BAD) == [(wrong, None, None)]


def test_unreadable_file() -> None:
    intact = log_disk(closed=True)

    class BadSector(SimulatedDisk):
        def pread(self, handle: int, size: int, offset: int) -> bytes:
            if size > 100 and self._handles[handle] is self._find(FIRST) and offset > 150:
                raise OSError(5, "Input/output error")
            return super().pread(handle, size, offset)

    disk = BadSector()
    disk.root = intact.root
    (first, *_) = [report for report in verify("/data", fs=disk) if report.path == FIRST]
    assert [finding.text for finding in first.findings] == ["cannot be read: Input/output error"]


@pytest.mark.parametrize("name", ["compacted", "installed", "multifile", "truncated", "raft.pers", "raft-torn.pers"])
def test_zmq_raft_files_are_unknown(name: str) -> None:
    before = {file: file.read_bytes() for file in COMPAT.rglob("*") if file.is_file()}
    # The recorded directories have no state file.
    reports = [report for report in verify(COMPAT / name) if Path(report.path).exists()]
    assert {report.severity for report in reports} <= {Severity.UNKNOWN, Severity.TORN}
    assert any(found(reports, Severity.UNKNOWN))
    assert bool(found(reports, Severity.TORN)) == (name == "raft-torn.pers")
    assert {file: file.read_bytes() for file in COMPAT.rglob("*") if file.is_file()} == before


def test_log_written_by_both_implementations(tmp_path: Path) -> None:
    log = FileLog.open(tmp_path / "log", tmp_path / "snap", capacity=8)
    log.append(batch_of(*(make_entry(index) for index in range(1, 11))))
    log.sync()
    log.close()
    newest = tmp_path / "log/00000/00/00/00000000000008.rlog"
    append_as_zmq_raft(newest, make_entry(11), make_entry(12))
    store_term(tmp_path / "raft.pers")
    reports = verify(tmp_path)
    assert [(report.severity, [f.index for f in report.findings]) for report in reports] == [
        (None, []),
        (None, []),
        (Severity.UNKNOWN, [11]),
        (None, []),
    ]
    truncate_as_zmq_raft(newest, 1)
    assert [report.severity for report in verify(tmp_path)] == [None, None, Severity.TORN, None]
    without_checksums(tmp_path)
    assert [report.severity for report in verify(tmp_path)] == [None, Severity.UNKNOWN, Severity.UNKNOWN, None]


def test_incomplete_newest_file_is_torn() -> None:
    disk = log_disk(closed=True)
    third = "/data/log/00000/00/00/00000000000010.rlog"
    handle = disk.open(third, write=True, create=True)
    disk.pwrite(handle, b"RLOG", 0)
    reports = verify("/data", fs=disk)
    assert found(reports, Severity.BAD) == []
    assert found(reports, Severity.TORN) == [(third, None, None)]
    assert found(verify(third, fs=disk), Severity.TORN) == [(third, None, None)]


def test_predicts_log_replacement() -> None:
    disk = log_disk(closed=True)
    SnapshotFile.create("/data/snap", 50, 9, [b"state"], fs=disk).close()
    reports = verify("/data", fs=read_only(disk.crash()))
    assert found(reports, Severity.BAD) == []
    assert found(reports, Severity.TORN) == [("/data/log", None, None)]
    (report,) = [report for report in reports if report.path == "/data/log"]
    assert "with the snapshot of entry 50" in report.findings[0].text


def test_corrupt_entry_is_harmless_once_the_snapshot_covers_it() -> None:
    disk = log_disk(closed=True)
    with contextlib.closing(IndexFile.open(SECOND, writable=False, fs=disk)) as file:
        start = file.file_offset(9)
    with contextlib.closing(open_log(disk)) as log:
        disk.flip(SECOND, start, 0)
        assert [damage.path for damage in log.begin_scrub(log.last_index) if damage] == [SECOND]
    assert found(verify("/data", fs=read_only(disk)), Severity.BAD) == [(SECOND, start, 9)]
    SnapshotFile.create("/data/snap", 10, 2, [b"state"], fs=disk).close()
    reports = verify("/data", fs=read_only(disk))
    assert found(reports, Severity.BAD) == []
    assert found(reports, Severity.TORN) == [(SECOND, start, 9)]
    assert [entry.index for entry in entries_after_opening(disk) or []] == [11, 12]


def test_rejects_non_data_paths(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()  # as in /var
    with pytest.raises(StorageError, match="not the data directory"):
        verify(tmp_path)
    with pytest.raises(StorageError, match="no such file"):
        verify(tmp_path / "nothing")
    (tmp_path / "text").write_text("hello")
    with pytest.raises(StorageError, match="begins with b'hell'"):
        verify(tmp_path / "text")


@pytest.mark.parametrize("name", ["monday", "orders.persistence.backup", "orders.pers", "snapshot.backup"])
def test_file_with_another_name_is_identified_by_content(name: str, tmp_path: Path) -> None:
    path = tmp_path / name
    store_term(path)
    assert [report.severity for report in verify(path)] == [None]
    path.write_bytes(b"\x81\xablastApplied\x07")
    assert [report.severity for report in verify(path)] == [Severity.UNKNOWN]
    for destroyed in (b"", bytes(600), b"\x81\xc5\xff\xffrest", b"\x80" * 9, b"\x81\xa1a\x01"):
        path.write_bytes(destroyed)
        with pytest.raises(StorageError, match="unknown kind of file"):
            verify(path)


def test_ignores_other_files_in_data_directory() -> None:
    disk = log_disk(closed=True)
    disk.pwrite(disk.open("/data/log.accepted", write=True, create=True), b"torn", 0)
    assert {report.severity for report in verify("/data", fs=disk)} == {None}


def test_repairs_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """`verify` repairs nothing, so it must not log any repairs."""
    intact = log_disk(closed=False)
    torn = modified(intact, SECOND, lambda content: content.__delitem__(slice(len(content.rstrip(b"\0")) - 5, None)))
    assert found(verify("/data", fs=read_only(torn)), Severity.TORN)
    assert caplog.records == []


class ConcurrentlyWrittenDisk(SimulatedDisk):
    """A disk on which a running peer has written only half of an update when it is first read."""

    def __init__(self, torn: SimulatedDisk, intact: SimulatedDisk) -> None:
        super().__init__()
        self.root = torn.root
        self._intact = intact

    def listdir(self, path: str) -> list[str]:
        names = super().listdir(path)
        if path == "/data/log":
            self._listings = getattr(self, "_listings", 0) + 1
            if self._listings > 1:
                self.root = self._intact.root
        return names


def test_ignores_transient_findings() -> None:
    intact = log_disk(closed=False)
    torn = modified(intact, FIRST, lambda content: content.__setitem__(-3, 7))
    assert found(verify("/data", fs=read_only(torn)), Severity.BAD)
    assert not found(verify("/data", fs=ConcurrentlyWrittenDisk(torn, intact)), Severity.BAD)


@pytest.mark.quick("0", "1")
@pytest.mark.parametrize("number", range(8))
def test_crash_states_are_never_bad(number: int, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """After any power failure, a peer starts, and `verify` predicts with which entries."""
    caplog.set_level(logging.CRITICAL)
    random = Random(seed * 1000 + number)
    disk = SimulatedDisk()
    disk.mkdir("/data")
    disk.sync_directory("/")
    log = open_log(disk)
    store_term("/data/raft.pers", disk)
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
        reports = verify("/data", fs=read_only(crashed))
        assert not found(reports, Severity.BAD)
        recovered = entries_after_opening(crashed)
        assert recovered is not None
        unknown = found(reports, Severity.UNKNOWN)
        if not found(reports, Severity.TORN) and not unknown and recovered:
            last = [report.values["lastIndex"] for report in reports if "lastIndex" in report.values]
            assert max(last) == recovered[-1].index
    log.close()


def test_corrupt_first_entry_of_single_file_is_bad() -> None:
    disk = log_disk(closed=True)
    with contextlib.closing(IndexFile.open(SECOND, fs=disk, writable=False)) as file:
        offset = file.data_offset
    disk.flip(SECOND, offset, 0)
    assert found(verify(SECOND, fs=disk), Severity.BAD) == [(SECOND, offset, 8)]


def test_interrupted_truncation_revives_no_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = log_disk(closed=True)
    with monkeypatch.context() as patch, contextlib.closing(IndexFile.open(SECOND, fs=disk, writable=True)) as file:
        # The offsets are zeroed, but the entries and their checksums remain.
        patch.setattr(IndexFile, "_clear_tail", Mock(side_effect=SystemExit))
        with pytest.raises(SystemExit):
            file.truncate(2)
        crashed = disk.crash()
    assert not found(verify("/data", fs=read_only(crashed)), Severity.BAD)
    with contextlib.closing(open_log(crashed)) as log:
        assert log.last_index == 9
