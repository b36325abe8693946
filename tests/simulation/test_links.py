"""Clusters with default settings on slow, long, half-open and misrouted links, in the simulator."""

from __future__ import annotations

from functools import partial
from random import Random
from unittest.mock import Mock

import pytest

from simulator.clients import SimulatedClient
from simulator.cluster import SECRET, SimulatedCluster
from simulator.peer import SimulatedPeer
from simulator.subscribers import Subscribers, SubscriptionDriver
from zmqraft.api import StateMachineBase
from zmqraft.client.session.entries_request import Snapshots, item_size
from zmqraft.client.session.session import ClientSession
from zmqraft.client.session.subscription import Subscription


class Blob(StateMachineBase):
    """Keeps the largest entry."""

    data = b""

    def apply_entries(self, entries, term):
        self.data = max(self.data, *(entry.data for entry in entries), key=len)

    def snapshot(self):
        return [self.data]

    def restore(self, snapshot):
        self.data = snapshot.read(0, snapshot.size)


class BlobCluster(SimulatedCluster):
    """Peers with a `Blob` as their state machine, and a client that writes commands of a given size."""

    def __init__(self, size: int = 3, seed: int = 1, *, round_trip: float = 0.001) -> None:
        super().__init__(size, seed)
        self.make_machine = lambda peer: Blob()
        self.network.delay_min, self.network.delay_max = round_trip / 2, round_trip / 2 * 1.05
        self.size = 1
        self.client = SimulatedClient(self, "c", Random(seed), timeout=1.0, command=lambda _: b"x" * self.size)
        self.client.stop()
        self.start()
        self.write()

    def write(self, size: int = 1, timeout: float = 20.0) -> None:
        self.size = size
        self.client.update()
        self.run_until(lambda: self.client.is_idle, timeout, "the write")

    def settle(self) -> list[SimulatedPeer]:
        """Wait for the logs to converge. Return the peers, leader first."""
        self.run_until(lambda: self.leader() and self.invariants.logs_are_equal(self.ids), 20.0)
        return sorted(self.alive, key=lambda peer: peer.role != "leader")

    def compact_now(self, peer: SimulatedPeer) -> None:
        compaction = peer.host.compactor.request(force=True, install=False)
        peer.wake()
        self.run_until(compaction.done)

    def leader_changes(self) -> list[int]:
        """Return the number of leader changes that each peer has seen."""
        return [len(peer.running.counters.leaders) for peer in self.alive]


@pytest.mark.quick("1-300000-0.001")
@pytest.mark.parametrize(
    ("megabits", "size", "round_trip"),
    [(100, 7_000_000, 0.001), (20, 3_000_000, 0.001), (1, 300_000, 0.001), (100, 7_000_000, 0.15)],
)
def test_large_entry_is_sent_once_over_slow_link(megabits: int, size: int, round_trip: float) -> None:
    cluster = BlobCluster(round_trip=round_trip)
    leader, *_ = cluster.settle()
    cluster.network.bandwidth = dict.fromkeys(cluster.ids, megabits * 1e6 / 8)
    before = cluster.leader_changes()
    cluster.write(size, timeout=1.3 * 2 * size / (megabits * 1e6 / 8) + 30 * round_trip)
    cluster.settle()
    assert cluster.leader_changes() == before
    assert 2 * size < cluster.network.sent_sizes[leader.id] < 2.1 * size


@pytest.mark.slow
@pytest.mark.parametrize("compacts", [False, True], ids=["entry", "snapshot"])
@pytest.mark.parametrize("is_wiped", [False, True], ids=["restarted", "wiped"])
def test_peer_catches_up_over_slow_link(compacts: bool, is_wiped: bool) -> None:
    cluster, size = BlobCluster(), 4_000_000
    leader, behind, _ = cluster.settle()
    # Start from an idle leader. One that has yet to learn the follower's capabilities sends the entry whole, and twice.
    cluster.run(1.0)
    (cluster.wipe if is_wiped else cluster.kill)(behind.id)
    cluster.write(size)
    if compacts:
        cluster.compact_now(leader)
    cluster.network.bandwidth[leader.id] = 1e6
    cluster.start(behind.id)
    cluster.settle()
    cluster.run(2.0)
    assert (behind.role, len(behind.machine.data)) == ("follower", size)
    assert len(cluster.invariants.leaders) == 1
    assert size < cluster.network.sent_sizes[leader.id] < 1.1 * size


def read_log(cluster: BlobCluster, leader: SimulatedPeer) -> int:
    """Read the log with a finite subscription, as a backup and ``zmqraft log read`` do. Return the bytes read."""
    session = ClientSession([(None, cluster.url_of(leader.id))], secret=SECRET, timeout=0.5, grace_delay_s=0.1)
    sink = Mock()
    subscription = Subscription(
        session,
        sink,
        last_index=0,
        follow=False,
        snapshots=Snapshots.ALL,
        idle_timeout_s=1.0,
        retry_delay_s=0.1,
        buffer_size_max=1 << 20,
    )
    driver = SubscriptionDriver(Subscribers(cluster), "reader", session, subscription, Random(1))
    sink.put.side_effect = lambda item: driver.post(partial(subscription.consumed, item_size(item)))
    cluster.run_until(lambda: sink.set_result.called, 60.0)
    return sum(item_size(*call.args) for call in sink.put.call_args_list)


@pytest.mark.quick("subscriber-snapshot-12")
@pytest.mark.parametrize(
    ("reader", "source", "round_trips_max"),
    [
        ("member", "snapshot", 17),  # One is for announcing the readmission.
        ("member", "entries", 10),
        ("subscriber", "snapshot", 12),
        ("subscriber", "entries", 11),
    ],
)
def test_round_trips_of_transfer(reader: str, source: str, round_trips_max: int) -> None:
    """With the starting windows, the data alone would take 69 round trips as a snapshot, and 30 as entries."""
    size = 9_000_000
    round_trip = 0.07
    cluster = BlobCluster(round_trip=round_trip)
    leader, new, _ = cluster.settle()
    cluster.wipe(new.id)
    if source == "snapshot":
        cluster.write(size)
        cluster.compact_now(leader)
    else:
        for _ in range(30):
            cluster.write(size // 30)
    started_at = cluster.now
    if reader == "member":
        cluster.start(new.id)
        cluster.run_until(lambda: new.log.last_index >= leader.log.last_index, 60.0)
    else:
        assert read_log(cluster, leader) > size
    assert (cluster.now - started_at) / round_trip <= round_trips_max


@pytest.mark.slow
def test_backup_and_join_finish_at_two_megabits() -> None:
    size = 2_000_000
    cluster = BlobCluster(round_trip=0.07)
    leader, new, _ = cluster.settle()
    cluster.wipe(new.id)
    cluster.write(size)
    cluster.compact_now(leader)
    cluster.network.bandwidth[leader.id] = 2e6 / 8
    assert read_log(cluster, leader) > size
    cluster.start(new.id)
    cluster.settle()
    assert len(cluster.invariants.leaders) == 1
    assert cluster.network.sent_sizes[leader.id] < 2.2 * size


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip", "seed"), [(0.07, 0), (0.15, 1), (0.4, 2)])
def test_stable_leader_and_failover_with_high_latency(round_trip: float, seed: int) -> None:
    cluster = BlobCluster(seed=seed, round_trip=round_trip)
    leader, *_ = cluster.settle()
    before = cluster.leader_changes()
    for _ in range(8):
        cluster.write(timeout=4 * round_trip)
        cluster.run(5.0)
    assert cluster.leader_changes() == before
    cluster.kill(leader.id)
    cluster.run_until(cluster.leader, 30 * round_trip)
    cluster.write()


def test_replaces_half_open_connections_without_keepalive() -> None:
    """Behind a proxy, TCP keepalive cannot detect a half-open connection."""
    cluster = BlobCluster()
    leader, follower, _ = cluster.settle()
    cluster.network.make_half_open(follower.id, None)
    cluster.write()
    cluster.run_until(lambda: follower.log.last_index == leader.log.last_index, 3.0)
    for peer_id in cluster.ids:
        cluster.network.make_half_open(peer_id, None)
    cluster.kill(leader.id)
    cluster.run_until(cluster.leader, 3.5)


def test_misrouted_follower_is_not_counted_twice(caplog: pytest.LogCaptureFixture) -> None:
    cluster = BlobCluster(5)
    leader, x, y, *rest = cluster.settle()
    cluster.network.misrouted[leader.id, y.id] = x.id
    cluster.network.close(leader.id, y.id)  # The leader is not notified.
    cluster.write()
    cluster.run(1.0)
    assert leader.running.status(leader.now())["rejections"] == {y.id: {"reason": "wrong peer", "by": x.id}}
    assert caplog.text.count(f"the address of peer {y.id!r} points to peer {x.id!r}") == 1
    cluster.partition([leader.id, x.id], [y.id, *(peer.id for peer in rest)])
    cluster.write()
    assert leader.role != "leader"
    assert leader.running.raft.commit_index < len(cluster.invariants.committed)


def test_misrouted_link_recovers_after_dns_fix() -> None:
    cluster = BlobCluster()
    leader, x, y = cluster.settle()
    cluster.network.misrouted[leader.id, y.id] = x.id
    cluster.network.reset(leader.id, y.id)
    cluster.write()
    cluster.run(1.0)
    cluster.network.misrouted.clear()
    cluster.run_until(lambda: y.log.last_index == leader.log.last_index, 1.0)
