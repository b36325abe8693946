"""Scenarios of tests/faults.md that need the real storage. The simulator checks the invariants after each event."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from simulator.clients import SimulatedClient
from simulator.cluster import SimulatedCluster
from simulator.disk import SimulatedDisk
from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from zmqraft.constants import CAPABILITIES, INSTALL_SNAPSHOT
from zmqraft.errors import StorageFailedError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage import FileLog, RaftPersistence


class Scenario:
    """A running cluster with one manually driven client."""

    def __init__(self, size: int = 3, seed: int = 1, **options: object) -> None:
        self.cluster = SimulatedCluster(size, seed, **options)  # type: ignore[arg-type]
        self.cluster.start()
        self.client = SimulatedClient(self.cluster, "c", Random(seed))
        self.client.stop()

    def leader(self) -> SimulatedPeer:
        self.cluster.run_until(self.cluster.leader)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    def update(self, count: int = 1) -> None:
        """Send updates sequentially, and wait for each acknowledgement."""
        for _ in range(count):
            before = len(self.client.acknowledged)
            self.client.update()
            self.cluster.run_until(lambda before=before: len(self.client.acknowledged) > before)  # type: ignore[misc]

    def all_applied(self) -> bool:
        return self.cluster.invariants.logs_are_equal(self.cluster.ids)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("background", [False, True], ids=["inline", "background"])
def test_acknowledged_updates_survive_cluster_power_cut(size: int, background: bool) -> None:
    """All machines repeatedly lose power right after an acknowledgement (tests/faults.md, rows 3, 19 and 21)."""
    scenario = Scenario(size, syncs_in_background=background)
    for _ in range(10):
        scenario.update(3)
        for peer in scenario.cluster.alive:
            scenario.cluster.power_cut(peer.id)
        scenario.cluster.start()
    scenario.update()
    scenario.cluster.run_until(scenario.all_applied)
    for request_id, _, index in scenario.client.acknowledged:
        for log in scenario.cluster.invariants.logs.values():
            assert log[index - 1].request_id == request_id


@pytest.mark.quick("1")
@pytest.mark.parametrize("seed", range(1, 41))
def test_acknowledged_updates_survive_the_return_of_an_older_disk(seed: int) -> None:
    """A member is readmitted without its volume, helps to commit, and then meets the member that has missed that."""
    random = Random(seed)
    scenario = Scenario(seed=seed)
    cluster = scenario.cluster
    scenario.update(3)
    cluster.run_until(lambda: all(map(cluster.invariants.is_admitted, cluster.ids)))
    holder, absent, returning = random.sample(cluster.ids, 3)
    cluster.network.loss = random.choice((0.0, 0.1))
    mount = cluster.unmount(returning)
    cluster.start(returning)
    cluster.run_until(lambda: cluster.invariants.is_admitted(returning))
    cluster.run(random.choice((0.0, 0.1, 1.0)))
    cluster.power_cut(absent)
    scenario.update(3)
    for peer_id in (holder, returning):
        cluster.power_cut(peer_id)
    mount()
    failures: list[str] = []
    cluster.crash_handler = lambda peer, failure: failures.append(f"{peer.id}: {failure}")
    cluster.start(absent, returning)
    cluster.run(5.0)
    assert cluster.leader() is None
    (failure,) = failures
    assert failure.startswith(f"{returning}: the data of {returning} is outdated")
    cluster.start(holder)
    scenario.update()
    cluster.wipe(returning)
    cluster.start(returning)
    cluster.run_until(scenario.all_applied)
    for request_id, _, index in scenario.client.acknowledged:
        for log in cluster.invariants.logs.values():
            assert log[index - 1].request_id == request_id


def test_unsynced_data_directory_survives_power_cut() -> None:
    """The directory was created by an operator, or by a first start that crashed before syncing it."""
    disk = SimulatedDisk()
    disk.mkdir("/data")
    disk.mkdir("/data/a")
    RaftPersistence.open("/data/a/raft.pers", peer_id="a", cluster=b"", fs=disk).update_vote(1, "b")
    assert RaftPersistence.open("/data/a/raft.pers", peer_id="a", cluster=b"", fs=disk.crash()).voted_for == "b"


def test_failed_sync_stops_peer() -> None:
    """The sync is not retried, and nothing is acknowledged (tests/faults.md, rows 45 and W13 to W15)."""
    scenario = Scenario()
    leader = scenario.leader()
    scenario.update()
    ended: list[tuple[str, BaseException]] = []
    scenario.cluster.crash_handler = lambda peer, failure: ended.append((peer.id, failure))
    leader.disk.syncs_to_fail = 1
    scenario.client.update()
    scenario.cluster.run_until(lambda: ended)
    ((peer_id, failure),) = ended
    assert peer_id == leader.id
    assert isinstance(failure, StorageFailedError)
    assert leader.disk.syncs_to_fail == 0
    # The others continue. The failed peer restarts from the actual content of its disk.
    scenario.cluster.run_until(lambda: len(scenario.client.acknowledged) == 2)
    scenario.cluster.start(leader.id)
    scenario.cluster.run_until(scenario.all_applied)


@pytest.mark.quick("0.3-123", "1.0-1")
@pytest.mark.parametrize("slow", ["123", "12", "1"])
@pytest.mark.parametrize("sync_s", [0.3, 1.0])
def test_slow_disks_do_not_trigger_elections(slow: str, sync_s: float) -> None:
    """Disks may be slow from the start, or become slow later."""
    scenario = Scenario()

    def slow_down() -> None:
        for peer_id in slow:
            scenario.cluster.peers[peer_id].disk.sync_s = sync_s

    def update() -> tuple[str, int]:
        scenario.update(5)
        leader = scenario.leader()
        return leader.id, leader.running.raft.current_term

    slow_down()
    elected = update()
    assert update() == elected
    for peer in scenario.cluster.alive:
        peer.disk.sync_s = 0.0
    assert update() == elected
    slow_down()
    assert update() == elected


@pytest.mark.parametrize("who", ["leader", "follower"])
def test_full_disk_stops_only_affected_peer(who: str) -> None:
    """The peer is not re-elected repeatedly, and recovers once it has space (tests/faults.md, rows 47 and 48)."""
    scenario = Scenario()
    leader = scenario.leader()
    victim = leader if who == "leader" else next(p for p in scenario.cluster.peers.values() if p is not leader)
    ended: list[str] = []
    scenario.cluster.crash_handler = lambda peer, failure: ended.append(peer.id)
    victim.disk.is_full = True
    for _ in range(400):
        scenario.update()
        if ended:
            break
    assert ended == [victim.id]
    scenario.update(10)
    victim.disk.is_full = False
    scenario.cluster.start(victim.id)
    scenario.cluster.run_until(scenario.all_applied)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_entries_in_new_file_survive_power_cut(seed: int) -> None:
    """The name of a new index file is durable before an entry in it is acknowledged.

    See tests/faults.md, rows 27 and W20.
    """
    scenario = Scenario(1, seed, index_file_capacity=4)
    for _ in range(30):
        scenario.update()
        scenario.cluster.power_cut("1")
        scenario.cluster.start("1")
    assert len(scenario.client.acknowledged) == 30


def test_truncation_survives_power_cut() -> None:
    """Overwritten entries must not reappear after a crash (tests/faults.md, row 23)."""
    for seed in range(20):
        disk = SimulatedDisk()
        log = FileLog.open("/data/log", "/data/snap", capacity=4, allocation_size=4096, fs=disk)
        entries = [LogEntry(i, 1, EntryType.STATE, bytes([i] * 12), b"data" * 60) for i in range(1, 11)]
        log.append(EntryBatch.from_entries(entries))
        log.sync()
        log.truncate_after(5)
        disk.power_cut(Random(seed))
        log = FileLog.open("/data/log", "/data/snap", capacity=4, allocation_size=4096, fs=disk)
        assert log.last_index == 5
        log.close()


@pytest.mark.slow
def test_power_cut_during_snapshot_installation() -> None:
    """Power fails at each step of a follower's snapshot installation (tests/faults.md, rows 22 to 25)."""
    for cut_after in range(0, 40, 3):
        scenario = Scenario(3, peer_msg_data_size=64)
        cluster = scenario.cluster
        scenario.update(3)
        leader = scenario.leader()
        victim = next(peer for peer in cluster.peers.values() if peer is not leader)
        cluster.power_cut(victim.id)
        scenario.update(20)
        for peer in cluster.alive:
            peer.host.compactor.request(force=True, install=False)
            peer.wake()
        cluster.run(0.5)
        assert leader.log.first_index > 10
        cluster.crash_handler = lambda peer, failure, cluster=cluster: cluster.start(peer.id)  # type: ignore[misc]
        cluster.start(victim.id)
        victim.disk.cut_after = cut_after
        scenario.update(5)
        cluster.run_until(scenario.all_applied)
        assert victim.log.snapshot.index > 10


@pytest.mark.slow
@pytest.mark.parametrize("who", ["leader", "follower"])
def test_power_cut_during_membership_change(who: str) -> None:
    """The peer always starts, whichever of the log and the state file is ahead (tests/faults.md, row W8)."""
    cut = 0
    # The seed decides which unsynced writes survive.
    for seed, cut_after in product(range(1, 5), range(12)):
        scenario = Scenario(seed=seed)
        cluster = scenario.cluster
        leader = scenario.leader()
        cluster.add("4", ["1", "2", "3"])
        cluster.start("4")
        scenario.update()
        victim = leader if who == "leader" else next(peer for peer in cluster.peers.values() if peer is not leader)
        ended: list[str] = []

        cluster.crash_handler = lambda peer, failure, ended=ended: ended.append(peer.id)  # type: ignore[misc]
        victim.disk.cut_after = cut_after
        scenario.client.change_members(["1", "2", "3", "4"])
        cluster.run_until(lambda ended=ended, scenario=scenario: ended or scenario.client.changes == 1)  # type: ignore[misc]
        if ended:
            cluster.start(victim.id)
        cluster.run_until(lambda scenario=scenario: scenario.client.changes == 1)  # type: ignore[misc]
        scenario.update()
        cluster.run_until(scenario.all_applied)
        cut += bool(ended)
    assert cut >= 24


def test_power_cut_between_joint_commit_and_final_configuration() -> None:
    """The leader commits the joint configuration and writes the final one in one iteration, which never ends.

    The checker must still learn of that commit.
    """
    scenario = Scenario(1)
    cluster, leader = scenario.cluster, scenario.leader()
    cluster.add("2", ["1"])
    cluster.start("2")
    cluster.crash_handler = lambda peer, failure: None
    scenario.client.change_members(["1", "2"])
    cluster.run_until(lambda: leader.running.raft.configuration.is_joint)
    # The leader also stores that its new member runs zmqraft. That write must not be the one that is cut.
    cluster.run_until(lambda: "runs_zmqraft" in leader.persistence.admission)
    assert len(cluster.invariants.committed) < leader.log.last_index
    joint_index, leader.disk.cut_after = leader.log.last_index, 0
    cluster.run_until(lambda: leader.engine is None)
    assert len(cluster.invariants.committed) == joint_index


@pytest.mark.slow
def test_compaction_preserves_unknown_configuration() -> None:
    """A peer misses a membership change, and installs a snapshot without a configuration.

    After compaction and a restart, it must still treat its configuration as possibly stale.
    See tests/faults.md, rows 25 and W6.
    """
    scenario = Scenario()
    cluster = scenario.cluster
    leader = scenario.leader()
    behind = next(peer for peer in cluster.peers.values() if peer is not leader)

    def as_zmq_raft(is_reply: bool, source: str, target: str, frames: list[bytes]) -> bool:
        """Simulate zmq-raft: drop Capabilities, and the configuration that comes with a snapshot."""
        if frames[1] == INSTALL_SNAPSHOT:
            del frames[10:]
        return is_reply or frames[1] != CAPABILITIES

    cluster.run_until(lambda: behind.running.raft.is_admitted)
    cluster.network.filter = as_zmq_raft
    cluster.network.routing_id = lambda source, target: None
    cluster.power_cut(behind.id)
    for new in ("4", "5"):
        cluster.add(new, ["1", "2", "3"])
        cluster.start(new)
    scenario.client.change_members(["1", "2", "3", "4", "5"])
    cluster.run_until(lambda: scenario.client.changes == 1)
    scenario.update(10)
    for peer in cluster.alive:
        peer.host.compactor.request(force=True, install=False)
        peer.wake()
    cluster.run(0.5)
    cluster.start(behind.id)
    scenario.update(5)
    cluster.run_until(lambda: behind.log.snapshot.index > 0)
    assert not behind.running.raft.is_configuration_known
    before = behind.log.snapshot.index
    scenario.update(3)
    cluster.run_until(lambda: behind.running.last_applied > before)
    request = behind.host.compactor.request(force=True, install=False)
    behind.wake()
    cluster.run_until(request.done)
    assert behind.log.snapshot.index > before
    cluster.power_cut(behind.id)
    cluster.start(behind.id)
    assert not behind.running.raft.is_configuration_known


def test_detects_loss_of_durable_entries() -> None:
    """The simulator detects a restart with an empty disk, even if the peer cannot."""
    scenario = Scenario()
    scenario.update(3)
    scenario.cluster.run_until(scenario.all_applied)
    scenario.cluster.power_cut("1")
    scenario.cluster.peers["1"].disk = SimulatedDisk()
    with pytest.raises(Violation, match="durability"):
        scenario.cluster.start("1")


class TestDroppedPages:
    """After a failed sync, the kernel marks the pages as clean (tests/faults.md, rows 45 and W15).

    They remain readable, but are never written back. So a starting peer must rewrite everything that it relies on, or a
    power failure could lose acknowledged data.
    """

    @staticmethod
    def disk() -> SimulatedDisk:
        disk = SimulatedDisk()
        disk.drops_pages = True
        return disk

    def test_vote_is_rewritten_on_open(self) -> None:
        disk = self.disk()

        def opened() -> RaftPersistence:
            return RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"secret", fs=disk)

        state = opened()
        state.update_vote(4, "2")
        disk.syncs_to_fail = 1
        with pytest.raises(StorageFailedError):
            state.update_vote(5, "3")
        disk.kill()
        # This vote is in the page cache, so the peer would refuse its vote to another candidate of term 5.
        assert opened().voted_for == "3"
        disk.power_cut(Random(1))
        assert opened().voted_for == "3"

    def test_entries(self) -> None:
        disk = self.disk()

        def opened() -> FileLog:
            return FileLog.open("/data/log", "/data/snap", capacity=16, allocation_size=4096, fs=disk)

        def entries(first: int) -> EntryBatch:
            ids = range(first, first + 5)
            return EntryBatch.from_entries(
                [LogEntry(index, 1, EntryType.STATE, bytes([index] * 12), b"data" * 300) for index in ids]
            )

        log = opened()
        log.append(entries(1))
        log.sync()
        log.append(entries(6))
        disk.syncs_to_fail = 1
        with pytest.raises(StorageFailedError):
            log.sync()
        disk.kill()
        # These entries are in the page cache, so the peer would acknowledge them.
        assert opened().last_index == 10
        disk.power_cut(Random(1))
        assert opened().last_index == 10
