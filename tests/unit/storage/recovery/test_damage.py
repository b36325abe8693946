"""Damage every sector and every file of a small data directory: nothing that was acknowledged is lost silently.

The exceptions are those of docs/recovery.md, "Fault model". ``-s`` prints the outcomes.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.storage.crash_scenarios import SETTINGS, open_log, open_state
from support.storage.logs import batch_of, compact_to, metadata_ranges, read_all, request_id_at
from zmqraft.api import SnapshotContext
from zmqraft.errors import RESYNC_REMEDY, ConfigurationError, CorruptionError
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.startup import open_raft
from zmqraft.storage import FileLog, IndexFile
from zmqraft.storage.recovery.repair import find_corrupt_entries, restore_or_drop_entries
from zmqraft.storage.recovery.verification import Severity, verify

#: Each table spans more than two sectors of 4,096 bytes, so that damage can hit offsets or checksums alone.
CAPACITY = 2048
#: The first indexes of the files. The older ones end early, to keep the test fast.
FIRST_INDEXES = (1, 121, 241)
SNAPSHOT_INDEX = 150
LAST_INDEX = 1336
GROUP_SIZE = 40
SNAPSHOT_DATA = b"state " * 1000
STATE_PATH = "/data/raft.pers"
#: The peer has seen, and voted in, some terms after that of its last entry.
LAST_TERM = 60

STARTS = "starts with everything"
REPAIRS = "repairs itself from a copy"
REFUSES = "refuses"
LOSES_LAST_GROUP = "undetectable: looks like a torn write of the last sync group"
LOSES_VOTE = "undetectable: loses a term or vote that is newer than the log"


def make_entries() -> list[LogEntry]:
    """Return entries of all shapes, including those whose zeros resemble a lost sector."""
    random = Random(1)
    entries = []
    for index in range(1, LAST_INDEX + 1):
        data = random.randbytes(random.randint(1, 8))
        if index % 500 == 0:
            data = bytes(1100)
        request_id = bytes(12) if index % 3 else request_id_at(1_700_000_000, index)
        entries.append(LogEntry(index, 1 + index // 40, EntryType.STATE, request_id, data))
    return entries


ENTRIES = make_entries()


def make_disk(*, is_closed: bool) -> SimulatedDisk:
    disk = SimulatedDisk()
    log = open_log(disk, CAPACITY)
    state = open_state(disk, 1 << 20)
    for term in range(1, LAST_TERM + 1):
        state.update_vote(term, None)
        state.update_vote(term, "2")
    for first in range(0, LAST_INDEX, GROUP_SIZE):
        if first + 1 in FIRST_INDEXES:
            log._file_to_end = log._files[-1]
        log.append(batch_of(*ENTRIES[first : first + GROUP_SIZE]))
        log.sync()
    context = SnapshotContext(SETTINGS.peer_urls, 0, log.packed_requests(SNAPSHOT_INDEX))
    compact_to(log, SNAPSHOT_INDEX, context, SNAPSHOT_DATA)
    if is_closed:
        log.close()
    return disk.crash()


@dataclass(frozen=True)
class Damage:
    path: str
    kind: str
    #: The affected bytes.
    span: range
    apply: Callable[[SimulatedDisk], None]


def damages(disk: SimulatedDisk, path: str) -> Iterator[Damage]:
    size = len(disk.content(path))
    random = Random(path)
    for sector_size in (512, 4096):
        for start in range(0, size, sector_size):
            span = range(start, min(start + sector_size, size))
            for kind, data in (("zeroed", bytes(len(span))), ("junk", random.randbytes(len(span)))):
                yield Damage(path, kind, span, partial(SimulatedDisk.put, path=path, offset=start, data=data))
    yield Damage(path, "deleted", range(size), partial(SimulatedDisk.unlink, path=path))
    for kept in sorted({0, 10, size - 1, *range(512, size, 4096), *random.sample(range(size), 10)}):
        yield Damage(path, "cut short", range(kept, size), partial(SimulatedDisk.cut, path=path, size=kept))


def open_repaired(disk: SimulatedDisk) -> tuple[FileLog, bool]:
    """Open the log, and return whether that needed copies of its entries."""
    for attempt in range(20):
        try:
            return open_log(disk, CAPACITY, must_exist=True), attempt > 0
        except CorruptionError as error:
            if (corrupt := find_corrupt_entries(error, fs=disk)) is None:
                raise
            restore_or_drop_entries(corrupt.path, batch_of(*ENTRIES[corrupt.first - 1 : corrupt.last]), fs=disk)
    raise AssertionError("the repair does not end")


def start(disk: SimulatedDisk) -> tuple[str, int]:
    """Open the data as a peer does, and return the outcome and the last index."""
    with contextlib.ExitStack() as stack:
        try:
            state = stack.enter_context(contextlib.closing(open_state(disk, 1 << 20)))
            log, is_repaired = open_repaired(disk)
            stack.callback(log.close)
            open_raft(SETTINGS, log, state, 0, 0.0, Random(1), record=AdmissionRecord())
        except (ConfigurationError, CorruptionError) as error:
            if RESYNC_REMEDY not in str(error):
                raise
            return REFUSES, 0
        found = read_all(log, 1 << 20)
        assert found == ENTRIES[log.snapshot.index : log.last_index]
        assert log.snapshot.read(0, 1 << 20) == (SNAPSHOT_DATA if log.snapshot.index else b"")
        if log.last_index < LAST_INDEX:
            return LOSES_LAST_GROUP, log.last_index
        if (state.current_term, state.voted_for) != (LAST_TERM, "2"):
            assert state.current_term >= log.last_term
            return LOSES_VOTE, LAST_INDEX
        return REPAIRS if is_repaired else STARTS, LAST_INDEX


def is_like_torn_write(intact: SimulatedDisk, damage: Damage, first_lost: int) -> bool:
    """Return whether a crash could have done this to the last sync group, and whether only that was lost."""
    if damage.kind == "junk" or damage.path != PATHS[-1]:
        return False
    first = LAST_INDEX - LAST_INDEX % GROUP_SIZE + 1
    with contextlib.closing(IndexFile.open(damage.path, fs=intact, writable=False)) as file:
        if damage.span.stop > file.file_offset(first):
            return first_lost >= first
        # The checksums hold the marks, so without them, the last group seems to begin earlier.
        return all(metadata_ranges(file, index)[1].start in damage.span for index in (first_lost, first))


PATHS = ["/data/snap", STATE_PATH, *(f"/data/log/00000/00/00/{first:014x}.rlog" for first in FIRST_INDEXES)]


@pytest.mark.quick("/data/raft.pers-kill")
@pytest.mark.parametrize("is_closed", [True, False], ids=["clean stop", "kill"])
@pytest.mark.parametrize("path", PATHS)
def test_no_damage_goes_unnoticed(path: str, is_closed: bool, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    intact = make_disk(is_closed=is_closed)
    assert start(intact.crash()) == (STARTS, LAST_INDEX)
    outcomes: Counter[tuple[str, str]] = Counter()
    for damage in damages(intact, path):
        disk = intact.crash()
        damage.apply(disk)
        is_bad = any(report.severity is Severity.BAD for report in verify("/data", fs=disk))
        try:
            outcome, last_index = start(disk)
        except AssertionError as error:
            raise AssertionError(f"{damage.kind}: {damage.span}") from error
        outcomes[damage.kind, outcome] += 1
        assert is_bad == (outcome in (REPAIRS, REFUSES)), (damage, outcome)
        if outcome == REFUSES:
            assert start(disk)[0] == REFUSES, damage
        elif outcome == LOSES_LAST_GROUP:
            assert not is_closed, damage
            assert is_like_torn_write(intact, damage, last_index + 1), damage
        elif outcome == LOSES_VOTE:
            assert (damage.path, damage.span.stop) == (STATE_PATH, len(intact.content(STATE_PATH))), damage
    print()
    for (kind, outcome), count in sorted(outcomes.items()):
        print(f"{path}, {kind}: {count} {outcome}")
