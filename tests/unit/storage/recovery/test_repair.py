"""Repairing corrupt log entries from committed copies."""

from __future__ import annotations

from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.storage.crash_scenarios import open_log, open_repaired
from support.storage.logs import compact_to, make_entry, random_entry, read_all
from zmqraft.api import SnapshotContext
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.protocol.request_id import request_id_seconds
from zmqraft.storage import IndexFile
from zmqraft.storage.recovery.repair import find_corrupt_entries, read_intact, restore_entries, restore_or_drop_entries

DIRECTORY = "/data/log/00000/00/00"
PATHS = [f"{DIRECTORY}/{first:014x}.rlog" for first in (1, 32)]


def make_log(*, closed: bool) -> tuple[SimulatedDisk, list[LogEntry]]:
    """Write 50 entries in five sync groups and two files. Unless ``closed``, the last group can look torn."""
    random = Random(5)
    disk = SimulatedDisk()
    log = open_log(disk, 32)
    entries = [random_entry(random, index, 1 + index // 20) for index in range(1, 51)]
    for first in range(0, 50, 10):
        log.append(EntryBatch.from_entries(entries[first : first + 10]))
        log.sync()
    if closed:
        log.close()
    return disk.crash(), entries


def test_repairs_multiple_corrupt_ranges() -> None:
    intact, entries = make_log(closed=True)
    start = IndexFile.open(PATHS[0], fs=intact, writable=False).data_offset
    random = Random(7)
    for _ in range(20):
        disk = intact.crash()
        disk.put(PATHS[0], start + random.randrange(300), random.randbytes(400))
        disk.put(PATHS[0], start + 1000, b"\xff\xff\xff")
        disk.put(PATHS[1], start + 100, b"\xff\xff\xff")
        runs: list[tuple[int, int]] = []
        log = open_repaired(disk, entries, 32, runs)
        assert read_all(log) == entries
        log.close()
        assert len(runs) == 3
        assert runs[0][1] - runs[0][0] > 3
        reopened = open_log(disk.crash(), 32)
        assert read_all(reopened) == entries
        reopened.close()


@pytest.mark.parametrize("closed", [True, False])
@pytest.mark.parametrize("difference", ["term", "size", "bit"])
def test_truncates_at_uncommitted_corrupt_entry(closed: bool, difference: str) -> None:
    """The cluster has committed another entry at its index."""
    disk, entries = make_log(closed=closed)
    start = IndexFile.open(PATHS[0], fs=disk, writable=False).file_offset(12)
    disk.put(PATHS[0], start + 13, b"\xff")
    with pytest.raises(CorruptionError, match="entry 12 at offset") as caught:
        open_log(disk, 32)
    corrupt = find_corrupt_entries(caught.value, fs=disk)
    assert corrupt == (PATHS[0], 12, 12)
    local = entries[11]
    committed = {
        "term": LogEntry(12, local.term + 1, local.type, local.request_id, local.data),
        "size": LogEntry(12, local.term, local.type, local.request_id, local.data + b"x"),
        "bit": LogEntry(12, local.term, local.type, local.request_id, local.data[:-1] + bytes([local.data[-1] ^ 1])),
    }[difference]
    assert not restore_or_drop_entries(PATHS[0], EntryBatch.from_entries([committed]), fs=disk)
    log = open_log(disk.crash(), 32)
    assert read_all(log) == entries[:11]
    log.append(EntryBatch.from_entries([committed]))
    log.sync()
    assert read_all(log) == [*entries[:11], committed]
    log.close()


def test_rejects_entry_of_another_file() -> None:
    disk, _ = make_log(closed=True)
    before = disk.content(PATHS[0])
    with pytest.raises(CorruptionError, match="belongs to another file"):
        restore_or_drop_entries(PATHS[0], EntryBatch.from_entries([make_entry(33)]), fs=disk)
    assert disk.content(PATHS[0]) == before


def test_ignores_errors_not_caused_by_entries() -> None:
    disk, _ = make_log(closed=True)
    for error in (
        CorruptionError("no location"),
        CorruptionError("a snapshot", path="/data/snap", index=3),
        CorruptionError("no index", path=PATHS[0]),
        CorruptionError("a good entry", path=PATHS[0], index=3),
        CorruptionError("after the last", path=PATHS[1], index=51),
        CorruptionError("after the file", path=PATHS[1], index=5100),
        CorruptionError("before the file", path=PATHS[1], index=5),
    ):
        assert find_corrupt_entries(error, fs=disk) is None, error
    disk.put(PATHS[0], 8, b"\xff")
    assert find_corrupt_entries(CorruptionError("the header", path=PATHS[0], index=3), fs=disk) is None


def test_cannot_repair_without_checksums() -> None:
    disk = SimulatedDisk()
    log = open_log(disk, 32)
    log.append(EntryBatch.from_entries([make_entry(index) for index in range(1, 4)]))
    log.close()
    path = log.index_files()[0][0]
    content = disk.content(path)
    disk.put(path, content.index(b"CRCS"), b"OTHR")
    file = IndexFile.open(path, fs=disk, writable=False)
    disk.put(path, file.data_offset + 12, bytes([len(EntryType) + 9]))
    with pytest.raises(CorruptionError, match="entry 1 at offset") as caught:
        open_log(disk, 32)
    assert find_corrupt_entries(caught.value, fs=disk) is None


@pytest.mark.parametrize("closed", [True, False])
def test_skips_corruption_below_snapshot(closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    """Entries below the snapshot matter only for their request ids.

    Ids that were lost must not be accepted as new ones.
    """
    intact, entries = make_log(closed=closed)
    log = open_log(intact, 32)
    compact_to(log, 40, SnapshotContext(request_ids=log.packed_requests(40)), b"state")
    log.close()
    for indexes in ((1,), (31,), (32,), (39,), (5, 6, 7, 20), range(1, 40), (40,)):
        disk = intact.crash()
        disk.wall_seconds += 1000
        for index in indexes:
            path = PATHS[index >= 32]
            file = IndexFile.open(path, fs=disk, writable=False)
            disk.put(path, file.file_offset(index) + 14, b"\xff")
        caplog.clear()
        log = open_log(disk, 32)
        assert "below the snapshot" in caplog.text
        assert (log.first_index, read_all(log)) == (41, entries[40:])
        assert log.term_at(40) == entries[39].term
        known = open_log(intact.crash(), 32)
        for entry in entries[:40]:
            first = known.find_request(entry.request_id)
            if first is None or first not in indexes:
                assert log.find_request(entry.request_id) == first
            elif log.find_request(entry.request_id) is None:
                assert request_id_seconds(entry.request_id) <= log.requests_expired_until
        log.close()
        known.close()
    for index in (41, 50):
        disk = intact.crash()
        file = IndexFile.open(PATHS[1], fs=disk, writable=False)
        disk.put(PATHS[1], file.file_offset(index) + 14, b"\xff")
        with pytest.raises(CorruptionError, match=f"entry {index} at offset"):
            open_log(disk, 32)


def test_corrupt_log_serves_only_intact_entries() -> None:
    disk, entries = make_log(closed=True)
    file = IndexFile.open(PATHS[0], fs=disk, writable=False)
    disk.put(PATHS[0], file.file_offset(9) + 14, b"\xff")
    found = {first: list(read_intact("/data/log", first, 99, 1 << 20, fs=disk) or ()) for first in (0, 5, 9, 10, 51)}
    assert found == {0: [], 5: entries[4:8], 9: [], 10: entries[9:31], 51: []}
    disk.put(PATHS[1], 0, b"XXXX")
    assert read_intact("/data/log", 40, 40, 0, fs=disk) is None


def test_stale_copy_changes_nothing() -> None:
    """Not even if a flip in the term has made the stored entry equal to it."""
    log = open_log(disk := SimulatedDisk(), 32)
    log.append(EntryBatch.from_entries([LogEntry.checkpoint(1, 5), make_entry(2, 5)]))
    log.sync()
    log.close()
    disk.flip(PATHS[0], IndexFile.open(PATHS[0], fs=disk, writable=False).file_offset(1) + 13, 0)
    before = disk.content(PATHS[0])
    for stale in (LogEntry.checkpoint(1, 4), make_entry(1, 3)):
        assert restore_entries(PATHS[0], EntryBatch.from_entries([stale]), fs=disk) == 0
        assert disk.content(PATHS[0]) == before
    assert restore_entries(PATHS[0], EntryBatch.from_entries([LogEntry.checkpoint(1, 5)]), fs=disk) == 1
    assert open_log(disk, 32).last_index == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", [EntryType.CHECKPOINT, EntryType.STATE])
def test_bit_flip_is_not_mistaken_for_torn_write(kind: EntryType) -> None:
    """The last entry was acknowledged, but has zeros at a sector boundary, as a torn write would."""
    probe = SimulatedDisk()
    log = open_log(probe, 32)
    log.append(EntryBatch.from_entries([make_entry(1)]))
    log.sync()
    data_offset = IndexFile.open(PATHS[0], fs=probe, writable=False).data_offset
    last = (
        LogEntry.checkpoint(2, 3)
        if kind is EntryType.CHECKPOINT
        else LogEntry(2, 3, kind, b"request-id-2", b"\1" + bytes(9))
    )
    # The sector ends within the zeros at the start of a checkpoint, or where those at the end of the update begin.
    zeros_at = 8 if kind is EntryType.CHECKPOINT else 24
    padding = -(data_offset + ENTRY_HEADER_SIZE + zeros_at) % 512
    entries = [LogEntry(1, 1, EntryType.STATE, b"request-id-1", b"x" * padding), last]
    intact = SimulatedDisk()
    log = open_log(intact, 32)
    for entry in entries:
        log.append(EntryBatch.from_entries([entry]))
        log.sync()
    intact = intact.crash()
    content = intact.content(PATHS[0])
    file = IndexFile.open(PATHS[0], fs=intact, writable=False)
    assert (file.file_offset(2) + zeros_at) % 512 == 0
    slots = content.index(b"CRCS") + 28
    offsets = [*range(24, 32), *range(slots, slots + 8), *range(file.file_offset(2), file.file_offset(3))]
    for offset in offsets:
        for bit in range(8):
            disk = intact.crash()
            disk.put(PATHS[0], offset, bytes([content[offset] ^ 1 << bit]))
            log = open_repaired(disk, entries, 32)
            assert read_all(log) == entries, (offset, bit)
            log.close()


def test_lost_sector_with_only_a_term_needs_no_other_peer() -> None:
    """Without a request id, a header can have a single set bit. Its loss then looks like a flip."""
    probe = SimulatedDisk()
    open_log(probe, 32).append(EntryBatch.from_entries([make_entry(1)]))
    data_offset = IndexFile.open(PATHS[0], fs=probe, writable=False).data_offset
    padding = -(data_offset + ENTRY_HEADER_SIZE + 19) % 512
    entries = [
        LogEntry(index, 4, EntryType.STATE, bytes(12), b"x" * size) for index, size in enumerate((padding, 100), 1)
    ]
    log = open_log(disk := SimulatedDisk(), 32)
    for entry in entries:
        log.append(EntryBatch.from_entries([entry]))
        log.sync()
    disk = disk.crash()
    disk.put(PATHS[0], IndexFile.open(PATHS[0], fs=disk, writable=False).file_offset(2), bytes(19))
    assert read_all(open_log(disk, 32)) == entries
    assert read_all(open_log(disk.crash(), 32)) == entries
