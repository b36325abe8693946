"""Workloads for `support.storage.crashes`: snapshot installation, repair of corrupt entries, and membership changes."""

from __future__ import annotations

from simulator.disk import SimulatedDisk
from support.storage.crashes import Scenario
from support.storage.logs import LogOracle, batch_of, make_entry, read_all, request_id_at
from zmqraft.api import SnapshotContext
from zmqraft.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryType, LogEntry, encode_json
from zmqraft.server.engine.startup import recover_configurations
from zmqraft.storage import FileLog, FileSystem, IndexFile, RaftPersistence, SnapshotFile
from zmqraft.storage.recovery.repair import find_corrupt_entries, restore_or_drop_entries

PEERS = [(str(number), f"tcp://host-{number}.example.org:8047") for number in range(1, 20)]


def open_log(fs: FileSystem, capacity: int, **options: int) -> FileLog:
    return FileLog.open("/data/log", "/data/snap", **{"capacity": capacity, "allocation_size": 4096, **options}, fs=fs)


def open_state(fs: FileSystem, size_max: int) -> RaftPersistence:
    return RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"", size_max=size_max, fs=fs)


def snapshot_data(index: int) -> bytes:
    return b"state after %d " % index * 100


# --- snapshot installation --------------------------------------------------------------------------------------------


class InstallOracle(LogOracle):
    """Also tracks snapshots. ``durable`` has the entries above the current snapshot."""

    def __init__(self) -> None:
        super().__init__()
        self.snapshots = {0}
        self.before: list[LogEntry] = []

    def check_log(self, log: FileLog) -> None:
        index = log.snapshot.index
        assert index in self.snapshots
        found = read_all(log, 100_000)
        durable = self.before if index == 0 else [entry for entry in self.durable if entry.index > index]
        assert found[: len(durable)] == durable
        assert all(entry in self.written[entry.index] for entry in found)
        if index:
            assert log.snapshot.read(0, 10_000) == snapshot_data(index)
            assert log.snapshot.context.peers == PEERS[:3]
            assert log.requests_expired_until == 1_600_000_000


#: A request id below the snapshot that only the leader's log contained.
LEADER_ONLY_ID = request_id_at(1_700_000_002, 77)


def install(log: FileLog, index: int, term: int) -> None:
    data = snapshot_data(index)
    context = SnapshotContext(PEERS[:3], 2, LEADER_ONLY_ID + (2).to_bytes(8, "little"), 1_600_000_000)
    receiver = log.begin_receive(index, term, len(data), context)
    for at in range(0, len(data), 700):
        receiver.write(data[at : at + 700])
    log.install(receiver.finish())


def install_scenario(index: int, term: int) -> Scenario:
    """Install a leader's snapshot over 20 durable entries of term 1 and 3 that are not durable."""
    replaces_log = (index, term) != (12, 1)

    def prepare(fs: SimulatedDisk, oracle: InstallOracle) -> None:
        log = open_log(fs, 8)
        oracle.append(log, 20, 1, 10)
        oracle.sync(log)
        oracle.before = oracle.durable
        log.close()

    def run(fs: FileSystem, oracle: InstallOracle) -> None:
        log = open_log(fs, 8)
        oracle.append(log, 3, 1, 10)
        oracle.snapshots.add(index)
        if replaces_log:
            oracle.durable = []
        install(log, index, term)
        oracle.snapshots = {index}
        oracle.durable = read_all(log)
        assert len(oracle.durable) == (0 if replaces_log else 11)
        oracle.append(log, 9, term, 30)
        oracle.sync(log)
        log.close()

    def check(disk: SimulatedDisk, oracle: InstallOracle) -> None:
        log = open_log(disk, 8, must_exist=True)
        assert disk.kind("/data/log.replaced") is None
        oracle.check_log(log)
        assert not [name for name in disk.listdir("/data") if name.startswith("snap.")]
        at = log.snapshot.index
        assert log.find_request(LEADER_ONLY_ID) == (2 if at and replaces_log else None)
        assert log.find_request(oracle.before[0].request_id) == (None if at and replaces_log else 1)
        assert log.term_at(at) == log.snapshot.term
        assert all(term_at >= log.snapshot.term for _, term_at in log.term_runs())
        oracle.snapshots.add(100)
        install(log, 100, 9)
        oracle.append(log, 3, 9, 30)
        log.sync()
        reopened = open_log(disk.crash(), 8)
        assert (reopened.snapshot.index, [entry.index for entry in read_all(reopened)]) == (100, [101, 102, 103])
        oracle.check_log(reopened)
        reopened.close()
        log.close()

    return prepare, run, InstallOracle, check


def finish_scenario() -> Scenario:
    """Open a log that ends before its snapshot, as a crash during snapshot installation leaves it."""

    def prepare(fs: SimulatedDisk, oracle: LogOracle) -> None:
        log = open_log(fs, 4)
        oracle.append(log, 9, 1)
        oracle.sync(log)
        log.close()
        SnapshotFile.create("/data/snap", 100, 4, [b"state"], fs=fs).close()

    def run(fs: FileSystem, oracle: LogOracle) -> None:
        open_log(fs, 4).close()

    def check(disk: SimulatedDisk, oracle: LogOracle) -> None:
        log = open_log(disk, 4, must_exist=True)
        assert log.snapshot.read(0, 100) == b"state"
        assert (log.first_index, log.last_index, log.last_term) == (101, 100, 4)
        log.close()

    return prepare, run, LogOracle, check


# --- repair -----------------------------------------------------------------------------------------------------------


def open_repaired(
    fs: FileSystem, entries: list[LogEntry], capacity: int, runs: list[tuple[int, int]] | None = None
) -> FileLog:
    """Open a log, repairing it from ``entries`` as if they came from other peers. Repaired ranges go in ``runs``."""
    runs = [] if runs is None else runs
    while True:
        try:
            return open_log(fs, capacity)
        except CorruptionError as error:
            corrupt = find_corrupt_entries(error, fs=fs)
            if corrupt is None:
                raise
            assert (corrupt.first, corrupt.last) not in runs
            runs.append((corrupt.first, corrupt.last))
            restore_or_drop_entries(corrupt.path, batch_of(*entries[corrupt.first - 1 : corrupt.last]), fs=fs)


def repair_scenario(*, closed: bool) -> Scenario:
    """Repair three adjacent entries, a single entry and an offset."""

    def prepare(fs: SimulatedDisk, oracle: LogOracle) -> None:
        log = open_log(fs, 64)
        for _ in range(3):
            oracle.append(log, 10, 1, 60)
            oracle.sync(log)
        if closed:
            log.close()
        path = "/data/log/00000/00/00/00000000000001.rlog"
        file = IndexFile.open(path, fs=fs, writable=False)
        handle = fs.open(path, write=True)
        for index in (3, 4, 5, 12):
            fs.pwrite(handle, b"\xff" * 30, file.file_offset(index) + 30)
        fs.pwrite(handle, b"\xff", 24 + 4 * 20)
        fs.fdatasync(handle)
        file.close()

    def run(fs: FileSystem, oracle: LogOracle) -> None:
        open_repaired(fs, oracle.durable, 64).close()

    def check(disk: SimulatedDisk, oracle: LogOracle) -> None:
        log = open_repaired(disk, oracle.durable, 64)
        assert read_all(log, 100_000) == oracle.durable
        log.close()

    return prepare, run, LogOracle, check


# --- membership changes -----------------------------------------------------------------------------------------------

SETTINGS = Settings(
    id="1", secret=b"", peers=(PeerAddress("1", "tcp://host-1.example.org:8047"),), data=DataSettings("/data")
)


class ConfigurationOracle:
    """The configurations that the log may contain: exactly one when it is known to be durable."""

    def __init__(self) -> None:
        self.configurations = [ClusterConfiguration.from_value(SETTINGS.peer_urls)]


def change_scenario() -> Scenario:
    """Append a joint configuration and its final one, then another joint one that is truncated.

    As in `Engine`, the log is written before the state file.
    """
    joint = ClusterConfiguration.from_value({"old": PEERS[:1], "new": PEERS[:3]})
    new = ClusterConfiguration.from_value(PEERS[:3])
    other = ClusterConfiguration.from_value({"old": PEERS[:3], "new": PEERS[:2]})

    def prepare(fs: SimulatedDisk, oracle: ConfigurationOracle) -> None:
        open_log(fs, 8).close()
        state = open_state(fs, 400)
        state.update_peers(SETTINGS.peer_urls, None, None)
        state.close()

    def run(fs: FileSystem, oracle: ConfigurationOracle) -> None:
        log, state = open_log(fs, 8), open_state(fs, 400)

        def append(index: int, term: int, configuration: ClusterConfiguration) -> None:
            oracle.configurations.append(configuration)
            data = encode_json(configuration.to_value())
            log.append(batch_of(make_entry(index, term, data, EntryType.CONFIG)))
            log.append(batch_of(make_entry(index + 1, term)))
            log.sync()
            oracle.configurations = [configuration]
            store(index, term, configuration)

        def store(index: int, term: int, configuration: ClusterConfiguration) -> None:
            state.update_peers(configuration.to_value(), make_entry(index, term).request_id, index)

        append(1, 1, joint)
        append(3, 1, new)
        append(5, 1, other)
        oracle.configurations.append(new)
        log.truncate_after(4)
        oracle.configurations = [new]
        store(3, 1, new)
        log.append(batch_of(make_entry(5, 2)))
        log.sync()
        log.close()
        state.close()

    def check(disk: SimulatedDisk, oracle: ConfigurationOracle) -> None:
        log, state = open_log(disk, 8), open_state(disk, 400)
        found = recover_configurations(SETTINGS, log, state)
        assert found.current in oracle.configurations
        assert found.current_index == max([0, *log.config_indexes()])
        state.close()
        log.close()

    return prepare, run, ConfigurationOracle, check
