"""Peers repair corrupt entries from each other, in virtual time. The simulator checks that nothing durable is lost."""

from __future__ import annotations

from random import Random
from unittest.mock import patch

import pytest

from simulator.clients import SimulatedClient
from simulator.cluster import SimulatedCluster
from simulator.peer import SimulatedPeer
from simulator.repair import SimulatedRepair
from support.storage.logs import request_id_at
from zmqraft.constants import REQUEST_ENTRIES, REQUEST_UPDATE
from zmqraft.errors import CorruptionError
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers import copies


class Scenario:
    """Three peers that have committed some updates. Each repairs its log when it starts."""

    def __init__(self) -> None:
        self.cluster = cluster = SimulatedCluster(3, 1, index_file_capacity=64)
        cluster.on_start_failure = self._repair
        cluster.start()
        self.client = SimulatedClient(cluster, "c", Random(1))
        self.client.stop()
        self.update(10)
        self.wait_for_equal_logs()

    def _repair(self, peer: SimulatedPeer, error: BaseException) -> None:
        assert isinstance(error, CorruptionError), error
        SimulatedRepair(self.cluster, peer, error, lambda _: self.cluster.start(peer.id))

    def update(self, count: int = 1) -> None:
        for _ in range(count):
            expected = len(self.client.acknowledged) + 1
            self.client.update()
            self.cluster.run_until(lambda expected=expected: len(self.client.acknowledged) == expected)

    def wait_for_equal_logs(self) -> None:
        cluster = self.cluster
        cluster.run_until(lambda: len(cluster.alive) == 3 and cluster.invariants.logs_are_equal(cluster.ids))

    def corrupt(self, peer_id: str, index: int) -> None:
        """Stop a peer, and flip a bit in one of its entries."""
        peer = self.cluster.peers[peer_id]
        location = peer.log.locate(index)
        assert location is not None
        self.cluster.close(peer_id)
        peer.disk.flip(location[0], location[2] - 1, 0)

    def compact(self, peer_id: str) -> None:
        peer = self.cluster.peers[peer_id]
        index = peer.running.last_applied
        peer.host.compactor.request(force=True, install=False)
        peer.wake()
        self.cluster.run_until(lambda: peer.log.snapshot.index >= index)
        self.cluster.run(1)

    def corrupt_snapshot(self, peer_id: str, offset: int = 12) -> None:
        peer = self.cluster.peers[peer_id]
        self.cluster.close(peer_id)
        peer.disk.flip(str(peer.settings.data.snapshot_path), offset, 1)

    def write_alone(self, count: int) -> tuple[SimulatedPeer, list[str]]:
        """Make the leader store entries that no other peer gets. Return it, and the ids of the others."""
        cluster = self.cluster
        leader = cluster.leader()
        assert leader is not None
        others = [peer_id for peer_id in cluster.ids if peer_id != leader.id]
        for peer_id in others:
            cluster.close(peer_id)
        last_index = leader.log.last_index + count
        for number in range(count):
            request_id = request_id_at(int(leader.wall_seconds()), number)
            leader.deliver("", [b"client", request_id, REQUEST_UPDATE, leader.settings.secret, b"never committed"])
        cluster.run_until(lambda: leader.running.raft.synced_index == last_index)
        cluster.run(0.05)  # The entries must not be in flight when the others start again.
        return leader, others


@pytest.fixture
def scenario() -> Scenario:
    return Scenario()


def test_copy_needs_no_leader(scenario: Scenario) -> None:
    cluster = scenario.cluster
    scenario.corrupt("1", 5)
    cluster.close("2")
    cluster.close("3")
    cluster.start("1", "2")
    scenario.update()


def test_reconnects_after_reaching_the_wrong_peer(scenario: Scenario) -> None:
    cluster = scenario.cluster
    scenario.corrupt("1", 5)
    cluster.network.misrouted.update({("1", "2"): "3", ("1", "3"): "2"})
    cluster.start("1")
    cluster.run(2)
    assert "1" in cluster.repairs
    cluster.network.misrouted.clear()
    scenario.wait_for_equal_logs()


def test_members_repair_each_other(scenario: Scenario) -> None:
    scenario.corrupt("1", 5)
    scenario.corrupt("2", 7)
    scenario.cluster.close("3")
    scenario.cluster.start("1", "2")
    assert scenario.cluster.repairs.keys() == {"1", "2"}
    scenario.update()


def test_asks_listed_peers_that_have_replaced_the_members(scenario: Scenario) -> None:
    cluster = scenario.cluster
    scenario.corrupt("1", 5)
    cluster.add("4", "123")
    cluster.start("4")
    cluster.run_until(lambda: cluster.invariants.logs_are_equal("234"))
    cluster.close("2")
    cluster.close("3")
    cluster.set_peer_list("1", "14")
    cluster.start("1")
    cluster.run_until(lambda: cluster.peers["1"].engine)


def test_snapshot_needs_no_leader(scenario: Scenario) -> None:
    cluster = scenario.cluster
    compacted = cluster.peers["2"]
    compacted.host.compactor.request(force=True, install=False)
    compacted.wake()
    cluster.run_until(lambda: compacted.log.snapshot.index > 5)
    scenario.corrupt("1", 5)
    cluster.close("2")
    cluster.close("3")
    cluster.start("1", "2")
    scenario.update()
    assert cluster.peers["1"].log.snapshot.index == compacted.log.snapshot.index


@pytest.mark.quick("empty-index")
@pytest.mark.parametrize("offset", [0, 8, 12], ids=["token", "version", "index"])
@pytest.mark.parametrize("order", ["", "12", "21"], ids=["empty", "newer", "older"])
def test_damaged_snapshot_needs_no_leader(order: str, offset: int, scenario: Scenario) -> None:
    cluster = scenario.cluster
    for peer_id in order:
        scenario.compact(peer_id)
        scenario.update(3)
    scenario.corrupt_snapshot("1", offset)
    cluster.close("2")
    cluster.close("3")
    cluster.start("1", "2")
    assert "1" in cluster.repairs
    scenario.update()
    assert cluster.peers["1"].log.snapshot.index == cluster.peers["2"].log.snapshot.index


@pytest.mark.quick("donor is gone")
@pytest.mark.parametrize("event", ["newer snapshot", "donor is gone"])
def test_interrupted_download_starts_over(monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    monkeypatch.setattr(copies, "COPY_SIZE_MAX", 1)
    monkeypatch.setattr("zmqraft.protocol.part_size.PART_SIZE_MAX", 1)
    scenario = Scenario()
    cluster = scenario.cluster
    for peer_id in cluster.ids:
        scenario.compact(peer_id)
    scenario.update(3)
    scenario.wait_for_equal_logs()
    cluster.run(1)
    scenario.corrupt_snapshot("1")
    cluster.close("3")
    cluster.start("1")
    cluster.run_until(lambda: "copying the snapshot of 2, 1 of" in cluster.repairs["1"].describe())
    if event == "newer snapshot":
        donor = "2"
        scenario.compact(donor)
    else:
        donor = "3"
        cluster.close("2")
        cluster.start(donor)
    cluster.run_until(lambda: "1" not in cluster.repairs)
    copy = cluster.peers["1"].log.snapshot
    original = cluster.peers[donor].log.snapshot
    assert (copy.index, copy.read(0, copy.size)) == (original.index, original.read(0, original.size))
    scenario.update()


@pytest.mark.slow
def test_waits_for_snapshot_that_reaches_the_log(scenario: Scenario) -> None:
    cluster = scenario.cluster
    scenario.compact("2")
    scenario.update(70)
    scenario.compact("1")
    scenario.corrupt_snapshot("1")
    cluster.close("3")
    cluster.start("1")
    cluster.run(3)
    assert "2 has a snapshot of index" in cluster.repairs["1"].describe()
    scenario.compact("2")
    scenario.update()


def test_missing_copy_proves_nothing(scenario: Scenario) -> None:
    """The member that is down may have committed the entry together with the corrupt one."""
    cluster = scenario.cluster
    cluster.close("2")
    scenario.update(2)
    index = cluster.peers["1"].log.last_index
    scenario.corrupt("1", index)
    cluster.close("3")
    cluster.start("1", "2")
    started_at = cluster.now
    cluster.run_until(lambda: cluster.now > started_at + 5)
    assert "1" in cluster.repairs
    cluster.start("3")
    scenario.wait_for_equal_logs()
    assert cluster.peers["1"].log.last_index >= index


def test_idle_leader_proves_that_entry_was_never_committed(scenario: Scenario) -> None:
    """Its log ends before the entry, so it has nothing to send."""
    leader, others = scenario.write_alone(3)
    scenario.corrupt(leader.id, leader.log.last_index)
    scenario.cluster.start()
    scenario.wait_for_equal_logs()
    assert scenario.cluster.peers[others[0]].log.last_index == leader.log.last_index


def test_other_committed_entry_proves_that_entry_was_never_committed(scenario: Scenario) -> None:
    leader, others = scenario.write_alone(3)
    scenario.corrupt(leader.id, leader.log.last_index - 1)
    scenario.cluster.start(*others)
    scenario.update(5)
    scenario.cluster.start(leader.id)
    scenario.wait_for_equal_logs()


def test_stops_the_leaders_stream_after_one_part(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.server.engine.clients.entry_streams.REQUEST_ENTRIES_COUNT_MAX", 1)
    leader, others = scenario.write_alone(3)
    index = leader.log.last_index
    for damaged in (index - 2, index - 1):
        path, _, end = leader.log.locate(damaged)
        leader.disk.flip(path, end - 1, 0)
    scenario.corrupt(leader.id, index)
    scenario.cluster.start(*others)
    scenario.update(5)
    with patch.object(scenario.cluster.network, "send", wraps=scenario.cluster.network.send) as send:
        scenario.cluster.start(leader.id)
        scenario.wait_for_equal_logs()
    messages = [call.args[2] for call in send.call_args_list]
    request, stop = [frames for frames in messages if frames[1] == REQUEST_ENTRIES]
    assert stop[0] == request[0]
    _, _, _, count, *_ = Protocols.REQUEST_ENTRIES.decode_request(stop[1:])
    assert count == 0


def test_oversized_chunk_restarts_download(scenario: Scenario) -> None:
    cluster = scenario.cluster
    for peer_id in cluster.ids:
        scenario.compact(peer_id)
    snapshot = cluster.peers["2"].log.snapshot
    content = snapshot.read(0, 1 << 20)
    scenario.corrupt_snapshot("1")

    def pad_first_chunk(is_reply: bool, source: str, target: str, frames: list[bytes]) -> bool:
        if is_reply and content in frames:
            frames[frames.index(content)] += b"!"
            cluster.network.filter = None
        return True

    cluster.network.filter = pad_first_chunk
    cluster.start("1")
    scenario.wait_for_equal_logs()
    assert cluster.network.filter is None
    assert cluster.peers["1"].log.snapshot.read(0, 1 << 20) == content
