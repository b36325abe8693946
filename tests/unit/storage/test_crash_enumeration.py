"""Recover from every possible crash state: no acknowledged write is lost, and the log accepts appends.

`support.storage.crashes` enumerates the states. If there are too many, ``--seed`` selects a sample.
``ZMQRAFT_CRASH_STATES`` sets its approximate size (default: 1,000), and ``-s`` prints the actual counts::

    ZMQRAFT_CRASH_STATES=200000 pytest tests/unit/storage/test_crash_enumeration.py -s
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from simulator.disk import PowerCut, SimulatedDisk
from support.storage.crash_scenarios import (
    PEERS,
    change_scenario,
    finish_scenario,
    install_scenario,
    open_log,
    open_state,
    repair_scenario,
    snapshot_data,
)
from support.storage.crashes import Crashes, Scenario
from support.storage.logs import LogOracle, expire_request_ids, read_all
from zmqraft.api import SnapshotContext
from zmqraft.constants import INDEX_FILE_DATA_SIZE_MAX
from zmqraft.storage import FileLog, FileSystem, RaftPersistence, SnapshotFile, StatePersistence

STATES = int(os.environ.get("ZMQRAFT_CRASH_STATES", "1000"))


# --- the log ---------------------------------------------------------------------------------------------------------


def log_scenario(
    capacity: int,
    before: Callable[[FileLog, LogOracle], None],
    workload: Callable[[FileLog, LogOracle], None],
    *,
    closed: bool = False,
    torn: int | None = None,
    cut_after: int | None = None,
    data_size_max: int = INDEX_FILE_DATA_SIZE_MAX,
) -> Scenario:
    """Run ``workload`` on a log that ``before`` has written.

    The first process either closed the log or crashed. After a crash, the seed ``torn`` determines which unsynced
    changes survived. With ``cut_after``, it crashed in a truncation, after this many changes.
    """

    def open_(fs: FileSystem) -> FileLog:
        return open_log(fs, capacity, data_size_max=data_size_max)

    def prepare(fs: SimulatedDisk, oracle: LogOracle) -> SimulatedDisk | None:
        log = open_(fs)
        before(log, oracle)
        if torn is not None:
            if torn == KILLED:
                return fs
            random = Random(torn)
            items = [item for item in fs.unsynced() if item.number or torn != OFFSETS]
            return fs.crash(item for item in items if torn == OFFSETS or random.random() < 0.7)
        oracle.sync(log)
        if cut_after is not None:
            fs.cut_after = cut_after
            with pytest.raises(PowerCut):
                oracle.truncate_after(log, 4)
            return fs.crash(fs.draw(Random(cut_after)))
        if closed:
            log.close()
        return None

    def run(fs: FileSystem, oracle: LogOracle) -> None:
        log = open_(fs)
        workload(log, oracle)
        log.close()

    def check(disk: SimulatedDisk, oracle: LogOracle) -> None:
        log = open_(disk)
        found = read_all(log, 100_000)
        oracle.check(found)
        oracle.durable = found
        oracle.append(log, 3, 99, 30)
        oracle.sync(log)
        reopened = open_(disk.crash())
        assert read_all(reopened, 100_000) == oracle.durable
        reopened.close()
        log.close()

    return prepare, run, LogOracle, check


#: As a seed: everything survives except the offsets of the first entries.
OFFSETS = -1
#: As a seed: only the process was killed, so everything survives, but unsynced changes are still not durable.
KILLED = -2


def write_nothing(log: FileLog, oracle: LogOracle) -> None:
    pass


def write_some(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 3, 1, 20)
    oracle.sync(log)
    oracle.append(log, 2, 1, 200)


def write_unsynced(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 2, 1, 40)
    oracle.sync(log)
    oracle.append(log, 90, 1, 25)


def append_one(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 1, 2, 10)
    oracle.sync(log)


def append_large(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 3, 2, 300)
    oracle.sync(log)
    oracle.append(log, 1, 2, 1)
    oracle.append(log, 1, 2, 500)
    oracle.sync(log)


def append_some(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 30, 2, 70)
    oracle.sync(log)


def append_many(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 1000, 2, 8)
    oracle.sync(log)


def append_across_files(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 20, 2, 15)
    oracle.sync(log)
    log.preallocate()
    oracle.append(log, 3, 2, 100)
    oracle.sync(log)


def roll_over_early(log: FileLog, oracle: LogOracle) -> None:
    """Large entries force an early rollover, before the index at which the spare file starts."""
    log.preallocate()
    oracle.append(log, 2, 2, 200)
    oracle.sync(log)
    log.preallocate()
    oracle.truncate_after(log, 5)
    oracle.append(log, 2, 3)
    log.preallocate()
    oracle.sync(log)


def append_while_syncing(log: FileLog, oracle: LogOracle) -> None:
    for _ in range(3):
        oracle.append(log, 2, 2, 60)
        known = read_all(log, 100_000)
        finish = log.begin_sync()
        oracle.append(log, 3, 2, 60)
        assert finish is not None
        finish()
        oracle.durable = known
        oracle.sync(log)


def truncate_within_file(log: FileLog, oracle: LogOracle) -> None:
    oracle.truncate_after(log, log.last_index - 2)
    oracle.append(log, 2, 3, 40)
    oracle.sync(log)


def truncate_across_files(log: FileLog, oracle: LogOracle) -> None:
    oracle.truncate_after(log, 4)
    oracle.append(log, 5, 3, 40)
    oracle.sync(log)


def truncate_unsynced(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 12, 2, 40)
    oracle.truncate_after(log, 9)
    oracle.append(log, 1, 3, 40)
    oracle.truncate_after(log, 9)
    oracle.append(log, 2, 4, 140)
    oracle.sync(log)


def write_three_files(log: FileLog, oracle: LogOracle) -> None:
    oracle.append(log, 20, 1, 30)


# --- compaction ------------------------------------------------------------------------------------------------------


class CompactionOracle(LogOracle):
    """Also tracks the indexes of the current snapshot and of snapshots that may have replaced it."""

    def __init__(self) -> None:
        super().__init__()
        self.snapshots = {0}


def compact(log: FileLog, oracle: CompactionOracle, index: int) -> None:
    context = SnapshotContext(PEERS[:index], index, log.packed_requests(index), 7)
    data = snapshot_data(index)
    snapshot = log.begin_snapshot(index, context)(data[at : at + 600] for at in range(0, len(data), 600))
    activate = log.begin_compaction(snapshot)
    oracle.snapshots.add(index)
    activate()
    oracle.snapshots = {index}
    log.compact(snapshot)


def compaction_scenario() -> Scenario:
    """Compact twice, the second time past the retained request ids, and prune obsolete files."""

    def prepare(fs: SimulatedDisk, oracle: CompactionOracle) -> None:
        log = open_log(fs, 8)
        oracle.append(log, 20, 1, 10)
        oracle.sync(log)
        log.close()

    def run(fs: FileSystem, oracle: CompactionOracle) -> None:
        log = open_log(fs, 8)
        compact(log, oracle, 3)
        oracle.append(log, 4, 1, 10)
        log.sync()
        oracle.durable = [*oracle.durable[: log.snapshot.index], *read_all(log)]
        compact(log, oracle, 18)
        expire_request_ids(log, 1_700_000_000 + 19)
        for remove in (log.begin_prune(1), log.begin_prune()):
            assert remove is not None
            remove()
        assert log.begin_prune() is None
        log.close()

    def check(disk: SimulatedDisk, oracle: CompactionOracle) -> None:
        log = open_log(disk, 8)
        index = log.snapshot.index
        assert index in oracle.snapshots
        found = read_all(log, 100_000)
        assert found[: len(oracle.durable) - index] == oracle.durable[index:]
        assert log.last_index >= len(oracle.durable)
        if index:
            assert log.snapshot.read(0, 10_000) == snapshot_data(index)
            assert log.snapshot.context.peers == PEERS[:index]
        for entry in oracle.durable[18:]:
            assert log.find_request(entry.request_id) == entry.index
        if index < 18:
            assert log.find_request(oracle.durable[0].request_id) == 1
        pending = log.find_snapshot()
        if pending is not None:
            assert pending.read(0, 10_000) == snapshot_data(pending.index)
            pending.close()
        if index < 18:
            compact(log, oracle, 18)
        expire_request_ids(log, 1_700_000_000 + 19)
        if (remove := log.begin_prune()) is not None:
            remove()
        assert log.index_files()[0][1] == 16
        oracle.append(log, 3, 9, 30)
        log.sync()
        found = read_all(log)
        reopened = open_log(disk.crash(), 8)
        assert (reopened.snapshot.index, read_all(reopened)) == (18, found)
        reopened.close()
        log.close()

    return prepare, run, CompactionOracle, check


# --- state files and the snapshot ------------------------------------------------------------------------------------


def state_of(state: RaftPersistence) -> tuple[Any, ...]:
    return state.current_term, state.voted_for, state.peers, state.peers_index


def state_scenario(size_max: int) -> Scenario:
    def prepare(fs: SimulatedDisk, oracle: list[Any]) -> None:
        state = open_state(fs, size_max)
        state.update_vote(1, "1")
        oracle[:] = [state_of(state)]

    def update(fs: FileSystem, oracle: list[Any]) -> None:
        """Record the last durable values, and the values that are being stored."""
        state = open_state(fs, size_max)
        for term in range(2, 6):
            oracle[1:] = [(term, f"peer {term}", state.peers, state.peers_index)]
            state.update_vote(term, f"peer {term}")
            oracle[:] = [state_of(state)]
            oracle[1:] = [(term, f"peer {term}", PEERS[:term], term)]
            state.update_peers(PEERS[:term] if term < 5 else PEERS, b"123456789012", term)
            oracle[:] = [state_of(state)]
        state.close()

    def check(disk: SimulatedDisk, oracle: list[Any]) -> None:
        state = open_state(disk, size_max)
        values = state_of(state)
        # In the last update, the list of peers does not match the index.
        assert values in oracle or (values[3] == 5 and values[2] == PEERS)
        state.update_vote(50, "1")
        state.close()
        state = open_state(disk.crash(), size_max)
        assert state_of(state) == (50, "1", *values[2:])
        state.close()

    return prepare, update, list, check


def applied_scenario() -> Scenario:
    def open_applied(fs: FileSystem) -> StatePersistence:
        return StatePersistence.open("/data/state.pers", size_max=700, fs=fs)

    def prepare(fs: SimulatedDisk, oracle: list[int]) -> None:
        open_applied(fs).update(1)

    def update(fs: FileSystem, oracle: list[int]) -> None:
        """Record the last durable index."""
        state = open_applied(fs)
        for index in range(2, 60):
            state.update(index, durable=index % 7 == 0)
            if index % 7 == 0:
                oracle[:] = [index]
        state.close()

    def check(disk: SimulatedDisk, oracle: list[int]) -> None:
        state = open_applied(disk)
        assert (oracle or [1])[0] <= state.last_applied < 60
        state.update(100)
        state.close()
        assert open_applied(disk.crash()).last_applied == 100

    return prepare, update, list, check


def snapshot_scenario() -> Scenario:
    chunks = [b"old state" * 50, b"new state" * 200]

    def prepare(fs: SimulatedDisk, oracle: list[int]) -> None:
        fs.mkdir("/data")
        fs.sync_directory("/")
        SnapshotFile.create("/data/snap", 1, 1, [chunks[0]], fs=fs).close()

    def replace(fs: FileSystem, oracle: list[int]) -> None:
        SnapshotFile.create("/data/snap", 2, 1, [chunks[1][:700], chunks[1][700:]], fs=fs).close()
        oracle.append(2)

    def check(disk: SimulatedDisk, oracle: list[int]) -> None:
        snapshot = SnapshotFile.open("/data/snap", fs=disk)
        assert snapshot.read(0, 10_000) == chunks[snapshot.index - 1]
        assert not oracle or snapshot.index == 2
        snapshot.close()

    return prepare, replace, list, check


SCENARIOS: dict[str, Scenario] = {
    "new log": log_scenario(8, write_nothing, append_one),
    "append one": log_scenario(64, write_some, append_one),
    "append one to a closed log": log_scenario(64, write_some, append_one, closed=True),
    "append large entries": log_scenario(64, write_some, append_large),
    "append 1000": log_scenario(2048, write_some, append_many),
    "append across files": log_scenario(8, write_some, append_across_files),
    "append while syncing": log_scenario(64, write_some, append_while_syncing),
    "truncate within a file": log_scenario(64, write_some, truncate_within_file),
    "truncate a multi-sector table": log_scenario(512, append_many, truncate_within_file),
    "truncate across files": log_scenario(8, write_three_files, truncate_across_files, closed=True),
    "truncate unsynced entries": log_scenario(8, write_some, truncate_unsynced),
    "early rollover": log_scenario(8, write_some, roll_over_early, data_size_max=1000),
    **{
        f"open a half-truncated log {at}": log_scenario(8, write_three_files, append_one, cut_after=at)
        for at in (5, 15, 25)
    },
    **{f"open a torn log {seed}": log_scenario(512, write_unsynced, append_one, torn=seed) for seed in range(3)},
    "append where offsets were lost": log_scenario(512, write_unsynced, append_large, torn=OFFSETS),
    "append after being killed": log_scenario(512, write_unsynced, append_one, torn=KILLED),
    "state update": state_scenario(10_000),
    "state rotation": state_scenario(400),
    "last applied": applied_scenario(),
    "snapshot": snapshot_scenario(),
    "compaction": compaction_scenario(),
    "install above the log": install_scenario(50, 3),
    "install over a conflict": install_scenario(12, 3),
    "install a compaction": install_scenario(12, 1),
    "finish an installation": finish_scenario(),
    "repair a closed log": repair_scenario(closed=True),
    "repair a log": repair_scenario(closed=False),
    "configuration change": change_scenario(),
    # This one has too many states to enumerate, so it runs last and uses the remaining quota.
    "append 30": log_scenario(64, write_some, append_some),
}


@pytest.mark.quick("append one")
@pytest.mark.parametrize(
    "name",
    ["append one", "truncate within a file", "state update", "snapshot", "finish an installation", "repair a log"],
)
def test_recovers_from_sample_of_crashes(name: str, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """Plain ``pytest`` runs these few scenarios. The slow tests below run all of them, with one quota of states."""
    caplog.set_level(logging.ERROR)
    scenario = SCENARIOS[name]
    *_, check = scenario
    for disk, oracle in Crashes(scenario, 25, seed):
        check(disk, oracle)


counts: dict[str, int] = {}


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", SCENARIOS)
def test_recovers_from_every_crash(name: str, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    scenario = SCENARIOS[name]
    # Scenarios with few states leave their quota to the later ones.
    quota = (STATES - sum(counts.values())) // max(len(SCENARIOS) - len(counts), 1)
    states = 0
    for disk, oracle in Crashes(scenario, max(quota, 25), seed):
        scenario[3](disk, oracle)
        states += 1
    counts[name] = states
    print(f"{name}: {states} states, seed {seed}")


@pytest.mark.slow
def test_enough_states_were_covered() -> None:
    if len(counts) == len(SCENARIOS):
        print(f"{sum(counts.values())} states")
        assert sum(counts.values()) >= 0.9 * STATES
