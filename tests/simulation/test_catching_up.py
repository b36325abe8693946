"""Replicas that copy a large state over a slow or distant link, while the leader keeps writing and compacting."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from random import Random

import pytest

from simulator.applications import _RaftPeer
from simulator.callers import SimulatedObjectPeer
from simulator.cluster import SECRET, SimulatedCluster
from simulator.peer import SimulatedPeer
from simulator.repair import SimulatedRepair
from simulator.runner import Process
from zmqraft import KeyValue
from zmqraft.config.settings import ObjectLimits
from zmqraft.protocol.part_size import PART_SIZE_MAX, granted_part_size, next_part_size
from zmqraft.replicated.agent.agent import Agent, AgentConfig
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.agent.member import Member

VALUE_SIZE, KEY_COUNT = 50_000, 60
STATE_SIZE = VALUE_SIZE * KEY_COUNT
#: In bytes per second.
WRITE_RATE = 150_000
KINDS = ["follower", "learner", "observer"]
#: In seconds.
ROUND_TRIP = 0.07
COPIES = ["observer", "repair"]


class LaggingCluster(SimulatedCluster):
    """Three members with a key-value store that is overwritten at `WRITE_RATE`. One of them is down."""

    def __init__(self) -> None:
        super().__init__(3, seed=2)
        self.limits.catch_up_margin = 0
        self.callers: dict[str, SimulatedObjectPeer] = {}
        self.processes: list[Process] = []
        self.make_machine = self._make_member
        self.start()
        self.run(1.0)
        self.source, self.behind, healthy = sorted(self.alive, key=lambda peer: peer.role != "leader")
        # The healthy follower has a fast link of its own, so commits do not slow down.
        transmit = self.network._transmit
        self.network._transmit = lambda sender, link, frames: (
            self.now if link.receiver == healthy.id else transmit(sender, link, frames)
        )
        self.kill(self.behind.id)
        self._numbers = itertools.count()
        self._write()
        self.run(4.0)

    def _add_agent(self, host: SimulatedPeer, config: AgentConfig) -> Agent:
        self.processes.append(process := Process(self, host, f"process {len(self.processes)}", Random(1)))
        process.incarnation = host.incarnation if config.open_peer else None
        agent = Agent(config, catalog_of({"KeyValue": KeyValue()}, []), process)
        self.callers[config.id] = SimulatedObjectPeer(process, agent)
        process.call_later(0.0, agent.start)
        return agent

    def _make_member(self, peer: SimulatedPeer) -> Member:
        urls, limits = dict(peer.settings.peer_urls), ObjectLimits(history_size=2 * VALUE_SIZE)
        config = AgentConfig(peer.id, urls, SECRET, lambda *_: _RaftPeer(peer, lambda: None), limits=limits)
        agent = self._add_agent(peer, config)
        agent.open_peer(lambda: False)
        return agent._opened[0]

    def _write(self) -> None:
        number, caller = next(self._numbers), self.callers[self.source.id]
        values = {str(number % KEY_COUNT): Random(number).randbytes(VALUE_SIZE)}
        caller.process.spawn(caller._apply(caller._agent.catalog.instances["KeyValue"].update, (values,), {}))
        self.call_at(self.now + (0.01 if number < KEY_COUNT else VALUE_SIZE / WRITE_RATE), self._write)

    @property
    def status(self) -> dict:
        return self.source.running.status(self.source.now())

    def set_link(self, rate: float) -> None:
        """Limit the bytes per second from the leader to the reader."""
        self.network.bandwidth[self.source.id] = rate

    def start_reader(self, kind: str) -> Agent:
        if kind == "observer":
            return self._add_agent(self.source, AgentConfig(kind, dict(self.source.settings.peer_urls), SECRET))
        if kind == "learner":
            self.wipe(self.behind.id)
        self.start(self.behind.id)
        return self.callers[self.behind.id]._agent

    def await_catch_up(self, agent: Agent) -> None:
        self.run_until(lambda: agent.local_copy.state.position.log_index >= self.source.log.last_index - 1, 60.0)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[LaggingCluster]:
    monkeypatch.setattr("zmqraft.replicated.leader.reads.BATCH_SIZE", VALUE_SIZE)
    monkeypatch.setattr("zmqraft.replicated.store.records._PART_SIZE", VALUE_SIZE)
    monkeypatch.setattr("zmqraft.server.engine.peers.copies.COPY_SIZE_MAX", VALUE_SIZE)
    monkeypatch.setattr("zmqraft.protocol.part_size.PART_SIZE_MAX", 4 * VALUE_SIZE)
    yield (cluster := LaggingCluster())
    for process in cluster.processes:
        process.close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_one_snapshot_is_enough_at_twice_the_write_rate(cluster: LaggingCluster, kind: str) -> None:
    cluster.set_link(2 * WRITE_RATE)
    started_at = cluster.now
    cluster.await_catch_up(cluster.start_reader(kind))
    written_size = (cluster.now - started_at) * WRITE_RATE
    assert cluster.network.sent_sizes[cluster.source.id] - written_size < 1.4 * STATE_SIZE
    assert cluster.status["laggingReaders"] == {}
    cluster.run_until(lambda: cluster.source.log.last_index - cluster.source.log.first_index < KEY_COUNT / 2, 10.0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_slow_reader_is_reported_until_it_catches_up(cluster: LaggingCluster, kind: str) -> None:
    cluster.set_link(WRITE_RATE / 2)
    agent = cluster.start_reader(kind)
    cluster.run(12.0)
    index = cluster.source.log.snapshot.index
    cluster.run_until(lambda: cluster.source.log.snapshot.index > index, 30.0, "the end of the wait")
    assert agent.local_copy.state.store.size < STATE_SIZE
    name = {"follower": cluster.behind.id, "learner": "a joining peer", "observer": "an observer"}[kind]
    assert cluster.status["laggingReaders"] == {name: "slow"}
    cluster.set_link(100 * WRITE_RATE)
    cluster.await_catch_up(agent)
    cluster.run(12.0)
    assert cluster.status["laggingReaders"] == {}


@pytest.mark.slow
def test_dead_reader_releases_the_log(cluster: LaggingCluster) -> None:
    cluster.set_link(WRITE_RATE)
    cluster.start_reader("follower")
    cluster.run(8.0)
    assert cluster.status["compactionWaitsFor"].startswith(f"{cluster.behind.id} is catching up")
    index = cluster.source.log.snapshot.index
    cluster.kill(cluster.behind.id)
    cluster.run_until(lambda: cluster.source.log.snapshot.index > index, 12.0)
    assert cluster.status["laggingReaders"] == {}


@pytest.mark.slow
def test_full_disk_releases_the_log(cluster: LaggingCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.set_link(WRITE_RATE)
    cluster.start_reader("follower")
    cluster.run(8.0)
    monkeypatch.setattr(type(cluster.source.host.compactor.policy), "_has_space", False)
    cluster.run(4.0)
    assert cluster.status["laggingReaders"] == {cluster.behind.id: "disk"}


def copy_at_a_distance(cluster: LaggingCluster, kind: str, rate: float, lost_part: int = 0) -> tuple[float, list[int]]:
    """Return the round trips from the first part of a copy to its end, and the number of values in each part."""
    cluster._write = lambda: None
    cluster.run(0.5)
    times = []
    counts = []

    def record(is_reply: bool, _source: str, _target: str, frames: list[bytes]) -> bool:
        count = sum(map(len, frames)) // VALUE_SIZE
        if not is_reply or not count:
            return True
        times.append(cluster.now)
        counts.append(count)
        return len(counts) != lost_part

    cluster.network.filter = record
    cluster.network.delay_min = cluster.network.delay_max = ROUND_TRIP / 2
    cluster.set_link(rate)
    if kind == "observer":
        cluster.await_catch_up(cluster.start_reader(kind))
    else:
        repair_snapshot(cluster)
    return (cluster.now - times[0]) / ROUND_TRIP, counts


def repair_snapshot(cluster: LaggingCluster) -> None:
    source = cluster.source
    source.host.compactor.request(force=True, install=False)
    source.wake()
    cluster.run_until(lambda: source.log.snapshot.index == source.log.last_index)
    damaged = cluster.behind
    damaged.disk.flip(str(damaged.settings.data.snapshot_path), 0, 1)
    outcomes = []
    cluster.on_start_failure = lambda peer, error: SimulatedRepair(cluster, peer, error, outcomes.append)
    cluster.start(damaged.id)
    cluster.run_until(lambda: outcomes == [None], 90.0)


@pytest.mark.parametrize("kind", COPIES)
def test_parts_grow_on_a_fast_link_and_take_one_round_trip_each(cluster: LaggingCluster, kind: str) -> None:
    round_trips, counts = copy_at_a_distance(cluster, kind, rate=1e9)
    assert round_trips < KEY_COUNT / 4 + 4
    assert max(counts) == 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", COPIES)
def test_parts_stay_small_on_a_slow_link(cluster: LaggingCluster, kind: str) -> None:
    _, counts = copy_at_a_distance(cluster, kind, rate=VALUE_SIZE / (2 * ROUND_TRIP))
    assert counts == [1] * KEY_COUNT


@pytest.mark.slow
def test_repair_repeats_a_lost_chunk_but_no_slow_one(cluster: LaggingCluster) -> None:
    _, counts = copy_at_a_distance(cluster, "repair", rate=VALUE_SIZE, lost_part=5)
    assert counts == [1] * (KEY_COUNT + 1)


def test_long_queue_does_not_count_as_distance() -> None:
    assert next_part_size(VALUE_SIZE, seconds=0.4, round_trip=0.3) < VALUE_SIZE


def test_sender_limits_the_requested_size() -> None:
    assert granted_part_size(2**32, size_min=1) == PART_SIZE_MAX
