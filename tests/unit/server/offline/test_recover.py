"""Recovery of a cluster from one stopped survivor, including crashes at every step."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePath
from random import Random

import pytest

from simulator.disk import PowerCut, SimulatedDisk
from support.storage.crashes import Crashes, Scenario
from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import batch_of, make_entry, read_all
from zmqraft.api import SnapshotContext
from zmqraft.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.raft import Role
from zmqraft.errors import ConfigurationError, CorruptionError, ZmqRaftError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, encode_json, new_request_id
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.startup import open_raft, recover_configurations
from zmqraft.server.offline.recover import Recovery, RecoveryPlan, recover_offline
from zmqraft.storage import FileLog, FileSystem, RaftPersistence, SnapshotFile, SnapshotWriter, StatePersistence
from zmqraft.storage.fs.rotation import backup_file

STATES = int(os.environ.get("ZMQRAFT_CRASH_STATES", "100"))
PEERS = tuple(PeerAddress(peer_id, f"tcp://h:{peer_id}") for peer_id in "123")
SETTINGS = Settings(id="1", peers=PEERS, data=DataSettings("/data"), index_file_capacity=8)
ALONE = [("1", "tcp://h:1")]
OLD_CLUSTER = "0123456789abcdef"
ENTRIES = [make_entry(index, 1 + index // 8) for index in range(1, 30)]


def urls(*ids: str) -> list[tuple[str, str]]:
    return [(peer_id, f"tcp://h:{peer_id}") for peer_id in ids]


def config_entry(index: int, term: int, value: object) -> LogEntry:
    return LogEntry(index, term, EntryType.CONFIG, new_request_id(0), encode_json(value))


def open_log(fs: FileSystem) -> FileLog:
    return FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=4096, fs=fs)


def open_state(fs: FileSystem, secret: bytes = b"") -> RaftPersistence:
    return RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=secret, fs=fs)


def write_data(fs: FileSystem, entries: Sequence[LogEntry], *, term: int = 0, sync: bool = True) -> None:
    """Write the files of peer 1 with these entries. With ``sync``, close them cleanly."""
    with contextlib.closing(open_state(fs)) as state:
        state.update_peers(urls("1", "2", "3"), None, None)
        state.update_cluster_id(OLD_CLUSTER)
        state.update_vote(max([term, *(entry.term for entry in entries)]), "2")
    log = open_log(fs)
    if entries:
        log.append(EntryBatch.from_entries(entries))
    if sync:
        log.sync()
        log.close()


def disk_with(entries: Sequence[LogEntry] = ENTRIES, *, term: int = 0) -> SimulatedDisk:
    disk = SimulatedDisk()
    write_data(disk, entries, term=term)
    return disk


def recover(fs: FileSystem, settings: Settings = SETTINGS) -> Recovery:
    recovery = recover_offline(settings, lambda _: True, fs=fs)
    assert recovery is not None
    return recovery


def contents(fs: FileSystem, folder: str = "/data") -> dict[str, bytes]:
    """Return the bytes of all files below a directory, by path."""
    found: dict[str, bytes] = {}
    for name in fs.listdir(folder):
        path = f"{folder}/{name}"
        if fs.kind(path) == "directory":
            found |= contents(fs, path)
        else:
            handle = fs.open(path)
            found[path] = fs.pread(handle, fs.size(handle), 0)
            fs.close(handle)
    return found


@dataclass
class Opened:
    """The state of a peer that has started from these files."""

    entries: list[LogEntry]
    configuration: ClusterConfiguration
    index: int
    term: int
    voted_for: str | None
    role: Role


def start(fs: FileSystem) -> Opened:
    with contextlib.closing(open_state(fs)) as state, contextlib.closing(open_log(fs)) as log:
        raft = open_raft(SETTINGS, log, state, 0, 0.0, Random(1), record=AdmissionRecord())
        history = recover_configurations(SETTINGS, log, state)
        stored = (state.current_term, state.voted_for)
        return Opened(read_all(log), history.current, history.current_index, *stored, raft.role)


def test_survivor_leads_alone_in_new_term() -> None:
    disk = disk_with(term=7)
    recovery = recover(disk)
    assert recovery.index == 30
    assert recovery.term >= 1007
    opened = start(disk.crash())
    assert opened.entries[:-1] == ENTRIES
    added = opened.entries[-1]
    assert (added.index, added.term, added.type) == (30, recovery.term, EntryType.CONFIG)
    assert (opened.configuration.urls, opened.configuration.is_joint) == (dict(ALONE), False)
    assert (opened.term, opened.voted_for) == (recovery.term, "1")
    # The survivor becomes the leader immediately.
    assert opened.role is Role.LEADER
    with contextlib.closing(open_state(disk)) as state:
        assert (state.peers, state.peers_index, state.peers_update_request) == (ALONE, 30, added.request_id)
        assert (
            state.cluster_id == AdmissionRecord.decode(state.admission).cluster_id == recovery.cluster_id != OLD_CLUSTER
        )


def test_declined_plan_changes_nothing() -> None:
    disk = disk_with([*ENTRIES, config_entry(30, 4, {"old": urls("1", "2", "3"), "new": urls("1", "4")})])
    with contextlib.closing(StatePersistence.open("/data/state.pers", fs=disk)) as applied:
        applied.update(20)
    plans: list[RecoveryPlan] = []
    before = contents(disk)
    assert recover_offline(SETTINGS, lambda plan: bool(plans.append(plan)), fs=disk) is None
    # The plan was declined, so no file has changed.
    assert contents(disk) == before
    (plan,) = plans
    assert plan.old == ClusterConfiguration(tuple(urls("1", "4")), tuple(urls("1", "2", "3")))
    assert plan.new == ClusterConfiguration(tuple(ALONE))
    assert (plan.last_index, plan.last_term, plan.commit_index) == (30, 4, 20)
    assert (plan.has_cluster_id, plan.has_new_secret) == (True, False)
    assert plan.files == ("/data/raft.pers", "/data/log/00000/00/00/00000000000018.rlog")
    recover(disk)
    assert start(disk).configuration.urls == dict(ALONE)


@pytest.mark.parametrize("count", [1, 7, 29])
def test_backs_up_modified_files(count: int) -> None:
    """The last file is backed up even if the new entry starts a new file."""
    disk = disk_with(ENTRIES[:count])
    before = contents(disk)
    recovery = recover(disk)
    after = contents(disk)
    changed = {path for path in before if after[path] != before[path]}
    copies = dict(recovery.backups)
    assert changed <= set(copies)
    for path, copy in copies.items():
        assert after[copy] == before[path]
        assert PurePath(copy).parent == PurePath("/data")
        assert PurePath(copy).name.startswith(f"{PurePath(path).name}-2023-11-14-")
    assert not [path for path in after if path.endswith(".tmp")]


@pytest.mark.parametrize("corrupt", [[2], [7], [8], [29], [10, 11, 26]], ids=str)
def test_truncates_before_corrupt_entry(corrupt: list[int]) -> None:
    entries = [make_entry(index, 1, b"<entry %d>" % index) for index in range(1, 30)]
    disk = disk_with(entries)
    with contextlib.closing(StatePersistence.open("/data/state.pers", fs=disk)) as applied:
        applied.update(20)
    for path, data in contents(disk).items():
        for index in corrupt:
            if (offset := data.find(b"<entry %d>" % index)) >= 0:
                with disk.open_scoped(path, write=True) as handle:
                    disk.pwrite(handle, b"??", offset)
    before = contents(disk)
    first = corrupt[0]
    with pytest.raises(CorruptionError, match=f"--truncate .*lost: {30 - first} of 29"):
        recover(disk)
    assert contents(disk) == before
    recovery = recover_offline(SETTINGS, lambda _: True, truncate=True, fs=disk)
    assert recovery is not None
    disk = disk.crash()
    after = contents(disk)
    copies = dict(recovery.backups)
    assert {path: after[copies.get(path, path)] for path in before} == before
    assert start(disk).entries[:-1] == entries[: first - 1]
    with contextlib.closing(StatePersistence.open("/data/state.pers", fs=disk)) as applied:
        assert applied.last_applied < first


@pytest.mark.slow
def test_state_file_stays_deleted_after_kill_and_power_cut() -> None:
    """The file has a directory of its own. If it returned, the state machine would be ahead of the truncated log."""
    settings = replace(SETTINGS, data=DataSettings("/data", state="state/state.pers"))
    path = str(settings.data.state_path)
    prepared = disk_with([make_entry(index, 1, b"<entry %d>" % index) for index in range(1, 6)])
    StatePersistence.open(path, fs=prepared).update(5, durable=True)
    file = "/data/log/00000/00/00/00000000000001.rlog"
    prepared.put(file, prepared.content(file).index(b"<entry 3>"), b"??")
    for count in itertools.count():
        disk = prepared.crash()
        disk.kill_after = count
        with contextlib.suppress(PowerCut):
            recover_offline(settings, lambda _: True, truncate=True, fs=disk)
        if disk.kind(path) is None:
            break
    disk.kill()
    recover_offline(settings, lambda _: True, truncate=True, fs=disk)
    assert disk.crash().kind(path) is None


def test_backup_is_durable() -> None:
    disk = disk_with()
    copy = backup_file(disk, "/data/raft.pers", "/data")
    after = contents(disk.crash())
    assert after[copy] == after["/data/raft.pers"]


def test_every_recovery_starts_another_history() -> None:
    """Even from two copies of one disk, and for a peer that is already the only member."""
    disk = disk_with()
    recoveries = [
        recover_offline(SETTINGS, lambda _: True, fs=fs, random=Random(seed))
        for seed, fs in enumerate((disk_with(), disk, disk))
    ]
    assert len({recovery.cluster_id for recovery in recoveries if recovery}) == 3
    assert len({recovery.term for recovery in recoveries if recovery}) == 3


def test_adopts_new_secret() -> None:
    """Only a new secret keeps out old members that run zmq-raft."""
    disk = disk_with()
    settings = replace(SETTINGS, secret=b"new")
    assert recover_offline(settings, lambda plan: plan.has_new_secret, fs=disk) is not None
    disk = disk.crash()
    with contextlib.closing(open_state(disk, b"new")) as state:
        assert state.peers == ALONE
    with pytest.raises(ConfigurationError, match="belongs to another cluster"):
        open_state(disk)


def test_rejects_data_of_other_peer() -> None:
    disk = disk_with()
    before = contents(disk)
    with pytest.raises(ConfigurationError, match="its peerId is '1', not '2'"):
        recover(disk, Settings(id="2", peers=PEERS, data=DataSettings("/data")))
    assert contents(disk) == before


def test_rejects_missing_data() -> None:
    disk = SimulatedDisk()
    with pytest.raises(ConfigurationError, match="no data found for peer '1': /data/"):
        recover(disk)
    assert disk.kind("/data") is None
    disk.mkdir("/data")
    open_state(disk).close()
    with pytest.raises(ConfigurationError, match="no log found at /data/log"):
        recover(disk)
    with pytest.raises(ConfigurationError, match="the log at /data/log is empty, so there is nothing to recover"):
        recover(disk_with([]))


def test_recovers_joined_peer_absent_from_settings() -> None:
    disk = SimulatedDisk()
    settings = Settings(id="4", peers=PEERS, data=DataSettings("/data"), router_bind="tcp://*:4")
    with contextlib.closing(RaftPersistence.open("/data/raft.pers", peer_id="4", cluster=b"", fs=disk)) as state:
        state.update_vote(3, None)
    log = open_log(disk)
    log.append(batch_of(make_entry(1)))
    log.sync()
    with pytest.raises(ConfigurationError, match="is a wildcard"):
        recover(disk, settings)
    log.append(EntryBatch.from_entries([config_entry(2, 3, urls("1", "2", "3", "4"))]))
    log.sync()
    log.close()
    recovery = recover(disk, settings)
    with contextlib.closing(open_log(disk)) as log:
        (entry,) = log.read(recovery.index, recovery.index, 0)
        assert entry.data == encode_json(urls("4"))


@pytest.mark.parametrize("name", ["multifile", "truncated", "compacted", "installed"])
def test_recovers_zmq_raft_files(tmp_path: Path, name: str) -> None:
    source = Path(__file__).parents[3] / "compat/data"
    shutil.copytree(source / name, tmp_path, dirs_exist_ok=True)
    shutil.copy(source / "raft.pers", tmp_path / "raft.pers")
    settings = Settings(id="1", peers=PEERS, data=DataSettings(tmp_path))
    last_index = json.loads((source / "expected.json").read_text())[name]["last_index"]
    recovery = recover_offline(settings, lambda plan: plan.last_index == last_index and not plan.has_cluster_id)
    assert recovery is not None
    assert recovery.index == last_index + 1
    for path, copy in recovery.backups:
        assert Path(copy).parent == tmp_path
        original = source / "raft.pers" if path.endswith(".pers") else source / name / Path(path).relative_to(tmp_path)
        assert Path(copy).read_bytes() == original.read_bytes()
    with contextlib.closing(FileLog.open(tmp_path / "log", tmp_path / "snap")) as log:
        assert log.config_indexes()[-1] == recovery.index


def test_rejects_log_with_interrupted_install() -> None:
    """The peer crashed after a leader's snapshot was in place, but before the old log was replaced."""
    disk = disk_with(term=9)
    with SnapshotWriter("/data/snap", 50, 9, fs=disk, kept_max=0) as writer:
        writer.write(b"state")
        writer.finish().close()
    before = contents(disk)
    with pytest.raises(ConfigurationError, match="/data/log needs crash recovery"):
        recover(disk)
    assert contents(disk) == before
    start(disk)
    assert recover(disk).index == 51
    assert start(disk).configuration.urls == dict(ALONE)


# --- crashes and failures --------------------------------------------------------------------------------------------


@dataclass
class Progress:
    """The files before the recovery, and whether it has reported success."""

    before: dict[str, bytes] = field(default_factory=dict)
    done: bool = False


def scenario(count: int, *, torn: bool) -> Scenario:
    """Recover a log with ``count`` entries. If it is ``torn``, the process was killed while it appended more."""

    def prepare(fs: SimulatedDisk, progress: Progress) -> SimulatedDisk | None:
        write_data(fs, ENTRIES[:count])
        if torn:
            log = open_log(fs)
            log.append(EntryBatch.from_entries(ENTRIES[count : count + 2]))
            fs = fs.crash(fs.draw(Random(count)))
        progress.before = contents(fs)
        return fs if torn else None

    def run(fs: FileSystem, progress: Progress) -> None:
        recover(fs)
        progress.done = True

    def check(disk: SimulatedDisk, progress: Progress) -> None:
        check_copies(disk, progress)
        opened = start(disk)
        is_new = opened.configuration.urls == dict(ALONE)
        assert is_new or (not progress.done and opened.configuration.urls == dict(urls("1", "2", "3")))
        states = [entry for entry in opened.entries if not entry.is_config]
        assert len(states) >= count
        assert states == ENTRIES[: len(states)]
        assert opened.role is (Role.LEADER if is_new else Role.FOLLOWER)
        with contextlib.closing(open_state(disk)) as state:
            assert not (is_new and state.cluster_id == OLD_CLUSTER)
        if progress.done:
            assert (opened.term, opened.voted_for) == (opened.entries[-1].term, "1")
        # A second attempt completes the recovery, wherever the first one stopped.
        recover(disk)
        again = start(disk.crash())
        assert again.configuration.urls == dict(ALONE)
        assert again.entries[: len(opened.entries)] == opened.entries
        assert again.role is Role.LEADER

    return prepare, run, Progress, check


def check_copies(disk: FileSystem, progress: Progress) -> None:
    """Check that every file is unchanged or has a copy."""
    after = contents(disk)
    kept = list(after.values())
    for path, content in progress.before.items():
        assert after.get(path) == content or content in kept, path


@pytest.mark.slow
@pytest.mark.parametrize(("count", "torn"), [(1, False), (7, True), (20, False)])
def test_survives_crash_at_every_step(count: int, torn: bool, seed: int) -> None:
    *_, check = made = scenario(count, torn=torn)
    states = 0
    finished = 0
    for disk, progress in Crashes(made, STATES // 3, seed):
        check(disk, progress)
        states += 1
        finished += progress.done
    assert states > min(30, STATES // 6)
    assert finished


NUMBERED = [make_entry(index, 2, b"<entry %d>" % index) for index in range(1, 30)]


def corrupt(fs: FileSystem, index: int) -> None:
    for path, data in contents(fs).items():
        if (offset := data.find(b"<entry %d>" % index)) >= 0:
            with fs.open_scoped(path, write=True) as handle:
                fs.pwrite(handle, b"??", offset)
                fs.fdatasync(handle)


def defer_snapshot(fs: FileSystem, index: int, term: int = 2) -> None:
    context = SnapshotContext(urls("1", "2", "3"))
    SnapshotFile.create("/data/snap.next", index, term, [b"state"], context=context, fs=fs).close()


@pytest.mark.quick("first")
@pytest.mark.parametrize(
    ("damaged", "term", "first", "last"),
    [([1], 2, 21, 29), ([10, 20], 2, 21, 29), ([10, 25], 2, 21, 24), ([25], 2, 1, 24), ([10], 1, 1, 9)],
    ids=["first", "covered", "partly covered", "not covered", "another history"],
)
def test_waiting_snapshot_replaces_corrupt_entries(damaged: list[int], term: int, first: int, last: int) -> None:
    disk = disk_with(NUMBERED)
    defer_snapshot(disk, 20, term)
    for index in damaged:
        corrupt(disk, index)
    before = contents(disk)
    assert recover_offline(SETTINGS, lambda _: False, truncate=True, fs=disk) is None
    assert before.items() <= contents(disk).items()
    recover_offline(SETTINGS, lambda _: True, truncate=last < 29, fs=disk)
    assert before["/data/snap"] in contents(disk).values()
    assert start(disk.crash()).entries[:-1] == NUMBERED[first - 1 : last]


def corrupt_snapshot(fs: FileSystem, path: str) -> None:
    with fs.open_scoped(path, write=True) as handle:
        fs.pwrite(handle, b"??", 0)
        fs.fdatasync(handle)


def test_waiting_snapshot_replaces_corrupt_snapshot_and_truncates_only_on_request() -> None:
    disk = disk_with(NUMBERED)
    defer_snapshot(disk, 20)
    corrupt_snapshot(disk, "/data/snap")
    corrupt(disk, 25)
    with pytest.raises(CorruptionError, match="--truncate"):
        recover(disk)
    recover_offline(SETTINGS, lambda _: True, truncate=True, fs=disk)
    assert start(disk.crash()).entries[:-1] == NUMBERED[20:24]


@pytest.mark.parametrize("problem", ["missing", "corrupt", "another history"])
def test_unusable_waiting_snapshot_replaces_nothing(problem: str) -> None:
    disk = disk_with(NUMBERED)
    corrupt_snapshot(disk, "/data/snap")
    if problem != "missing":
        defer_snapshot(disk, 20, 1 if problem == "another history" else 2)
    if problem == "corrupt":
        corrupt_snapshot(disk, "/data/snap.next")
    before = contents(disk)
    with pytest.raises(CorruptionError) as raised:
        recover(disk)
    assert raised.value.path == "/data/snap"
    assert contents(disk) == before


@pytest.mark.slow
@pytest.mark.parametrize("deferred_index", [0, 5])
def test_truncation_survives_crash_at_every_step(seed: int, deferred_index: int) -> None:
    def prepare(fs: SimulatedDisk, progress: Progress) -> None:
        write_data(fs, NUMBERED)
        corrupt(fs, 10)
        if deferred_index:
            defer_snapshot(fs, deferred_index)
            corrupt(fs, 3)

    def run(fs: FileSystem, progress: Progress) -> None:
        recover_offline(SETTINGS, lambda _: True, truncate=True, fs=fs)

    def check(disk: SimulatedDisk, progress: Progress) -> None:
        run(disk, progress)
        assert [entry for entry in start(disk).entries if not entry.is_config] == NUMBERED[deferred_index:9]
        assert any(b"<entry 29>" in data for data in contents(disk).values())
        with contextlib.closing(open_state(disk)) as state:
            assert AdmissionRecord.decode(state.admission).first_lost == 10

    for disk, progress in Crashes((prepare, run, Progress, check), STATES, seed):
        check(disk, progress)


@pytest.mark.slow
def test_io_error_at_every_step_loses_nothing() -> None:
    number = 0
    while True:
        probe = ProbeFileSystem(disk := disk_with())
        progress = Progress(contents(disk))
        probe.fail_at = number
        with contextlib.suppress(ZmqRaftError):
            recover(probe)
        if not probe.failed:
            break
        check_copies(disk, progress)
        assert start(disk).entries[: len(ENTRIES)] == ENTRIES
        recover(disk)
        assert start(disk).configuration.urls == dict(ALONE)
        number += 1
    assert number > 20
    assert start(disk).configuration.urls == dict(ALONE)


def test_restart_retains_future_request_ids() -> None:
    now = SimulatedDisk().now_seconds()
    entries = [LogEntry(n, 1, EntryType.STATE, new_request_id(now + 890 * n), b"x") for n in range(1, 100)]
    with contextlib.closing(open_log(disk_with(entries))) as log:
        assert (log.requests_expired_until, log.find_request(entries[0].request_id)) == (0, 1)


def test_resets_snapshot_with_future_timestamp() -> None:
    disk = disk_with()
    index, now = recover(disk).index, int(disk.now_seconds())
    with contextlib.closing(open_log(disk)) as log:
        context = SnapshotContext(ALONE, index, log.packed_requests(index), now + 10**6)
        log.begin_compaction(snapshot := log.begin_snapshot(index, context)([b"state"]))()
        log.compact(snapshot)
    assert disk.kind(dict(recover(disk).backups)["/data/snap"]) == "file"
    with contextlib.closing(open_log(disk)) as log:
        assert log.requests_expired_until == now - 1
        assert (log.snapshot.context.request_ids, b"".join(log.snapshot.chunks())) == (context.request_ids, b"state")
    assert "/data/snap" not in dict(recover(disk).backups)
