"""Updates submitted through a peer in the same process return the results of its state machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random

import pytest

import zmqraft.asyncio
from simulator.clients import SimulatedClient
from simulator.cluster import SimulatedCluster
from support.clusters.local_cluster import cluster_settings, wait_for
from support.clusters.variants import begin
from support.command import WAIT_TIMEOUT_S
from zmqraft import ClosedError, PeerFailedError, RequestTimeoutError, ResultForgottenError
from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.errors import LocalProtocolError, RequestError
from zmqraft.protocol import EntryBatch, LogEntry, new_request_id
from zmqraft.protocol.results import FORGOTTEN
from zmqraft.server import build_peer
from zmqraft.testing import LocalCluster


class Sum(StateMachineBase):
    """Adds up numbers, and returns the sum after each update."""

    def __init__(self) -> None:
        self.sum = 0

    def apply(self, entry: LogEntry) -> bytes:
        self.sum += int(entry.data)
        return b"%d" % self.sum


def test_forked_process_cannot_use_peer() -> None:
    """Calls raise instead of blocking forever."""
    with LocalCluster(Sum, 1) as cluster:
        peer = cluster.leader()
        assert peer.submit(b"1").result(WAIT_TIMEOUT_S) == b"1"
        calls = [partial(peer.apply, b"1"), partial(peer.wait_applied, 1), peer.read_index, peer.compact, peer.status]
        calls.append(partial(peer.submit, b"1"))
        child = os.fork()
        if child == 0:
            refused = 0
            try:
                for call in calls:
                    with contextlib.suppress(ClosedError):
                        call(timeout=5.0)
                        break
                    refused += 1
            finally:
                os._exit(refused)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == len(calls)


def test_wait_applied() -> None:
    with LocalCluster(Sum) as cluster:
        follower = next(peer for peer in cluster.peers.values() if peer.state == "follower")
        ahead = begin(follower, "wait_applied", 1000)
        index = cluster.client().request_update(None, b"7")
        assert follower.wait_applied(index, timeout=WAIT_TIMEOUT_S) >= index
        assert cluster.machines[follower.id].sum == 7
        assert not ahead.done()
        for peer in cluster.peers.values():
            peer.close()
        with pytest.raises(ClosedError):
            ahead.result(WAIT_TIMEOUT_S)
        with pytest.raises(ClosedError):
            follower.wait_applied(1)
        with pytest.raises(ClosedError):
            follower.submit(b"1")


def test_idle_follower_reports_what_it_has_applied() -> None:
    with LocalCluster(Sum) as cluster:
        follower = next(peer for peer in cluster.peers.values() if peer.state == "follower")
        with ZmqRaftPeerClient(follower.url, secret=follower.secret, timeout=WAIT_TIMEOUT_S) as client:
            for _ in range(5):
                follower.apply(b"1")
                index = follower.last_applied
                wait_for(lambda: follower._host.apply_queue.applied_index >= index, "the applier")  # noqa: B023
                assert client.request_log_info().last_applied >= index


def test_last_applied_is_current_in_callback() -> None:
    with LocalCluster(Sum, 1) as cluster:
        peer = cluster.leader()
        seen: list[int] = []
        applying = begin(peer, "wait_applied", 2)
        applying.add_done_callback(lambda applied: seen.append(peer.last_applied - applied.result()))
        peer.submit(b"1").result(WAIT_TIMEOUT_S)
        assert seen == [0]


def test_linearizable_local_read() -> None:
    with LocalCluster(Sum) as cluster:
        client = cluster.client()
        peers = [*cluster.peers.values()]
        for number in range(1, 20):
            index = client.request_update(None, b"1")
            for peer in peers:
                assert peer.read_index(timeout=WAIT_TIMEOUT_S) >= index
                assert cluster.machines[peer.id].sum == number
        reading = begin(peers[0], "read_index")
        reading.cancel()
        waiting = [begin(peers[0], "read_index") for _ in range(100)]
        # The leader may append a checkpoint entry at any time, after an election or to admit a peer.
        assert min(future.result(WAIT_TIMEOUT_S) for future in waiting) >= index
    with pytest.raises(ClosedError):
        peers[0].read_index()


def test_read_waits_for_missing_entries() -> None:
    cluster = SimulatedCluster(3)
    cluster.start()
    cluster.run_until(cluster.leader)
    leader = cluster.leader()
    assert leader is not None
    follower = next(peer for peer in cluster.alive if peer is not leader)
    blocked = (leader.id, follower.id)
    cluster.network.filter = lambda is_reply, source, target, _: is_reply or (source, target) != blocked
    applied = leader.running.last_applied
    SimulatedClient(cluster, "writer", Random(0))
    cluster.run_until(lambda: leader.running.last_applied > applied + 1)
    applied = leader.running.last_applied
    reading = follower.host.local_updates.read_index(None)
    cluster.run(0.05)
    assert not reading.done()
    cluster.network.filter = None
    cluster.run_until(reading.done)
    assert follower.host.last_applied >= applied


@pytest.mark.parametrize("restarts", [False, True])
def test_joined_peers_find_leader_without_first_member(restarts: bool) -> None:
    """Their settings list only the first member, which is gone."""
    cluster = SimulatedCluster(1)
    joined = [cluster.add(peer_id, ["1"]) for peer_id in "23"]
    cluster.start()
    cluster.run_until(cluster.leader)
    for peer in joined:
        # Their clients learn the members when there is only one.
        cluster.run_until(peer.host.local_updates.read_index(None).done)
    operator = SimulatedClient(cluster, "operator", Random(0))
    operator.stop()
    operator.change_members("123")
    cluster.run_until(lambda: operator.is_idle and all("3" in peer.running.raft.configuration for peer in joined))
    cluster.kill("1")
    if restarts:
        for peer in joined:
            cluster.kill(peer.id)
            cluster.start(peer.id)
    for peer in joined:
        reading = peer.host.local_updates.read_index(None)
        cluster.run_until(reading.done)
        assert reading.result() >= 1


def test_timeout_and_cancellation(tmp_path: Path) -> None:
    (settings, *_) = cluster_settings(tmp_path, 3)
    with build_peer(settings, state_machine=lambda _: Sum()) as alone:
        with pytest.raises(RequestTimeoutError):
            alone.submit(b"1", timeout=0.1).result(WAIT_TIMEOUT_S)
        with pytest.raises(LocalProtocolError):
            alone.submit(b"")
        cancelled = alone.submit(b"1")
        assert cancelled.cancel()
        wait_for(lambda: not alone._host.local_updates.pending, "nothing to wait for")
        waiting = alone.submit(b"1")
        alone.close(wait=False)
    with pytest.raises(ClosedError):
        waiting.result(WAIT_TIMEOUT_S)


@pytest.mark.quick
def test_wrong_result_count_stops_peer(tmp_path: Path) -> None:
    class Wrong(StateMachineBase):
        def apply_entries(self, entries: EntryBatch, term: int) -> list[int]:
            return [1, 2, 3, 4, 5]

    (settings,) = cluster_settings(tmp_path, 1)
    with build_peer(settings, state_machine=lambda _: Wrong()) as peer:
        assert peer.wait_closed(WAIT_TIMEOUT_S)
        assert isinstance(peer.error, PeerFailedError)
        assert "5 results for 1 entries" in str(peer.error)


@pytest.mark.quick
def test_pending_result_outlives_cache() -> None:
    with LocalCluster(Sum, 1) as cluster:
        peer = cluster.leader()
        peer._host._results.get = lambda first, last: [FORGOTTEN] * (last + 1 - first)
        request_id = new_request_id()
        assert peer.apply(b"5", request_id=request_id) == b"5"
        with pytest.raises(ResultForgottenError, match="committed as entry 2"):
            peer.apply(b"5", request_id=request_id)
        assert peer.apply(b"1") == b"6"


class Log(zmqraft.asyncio.StateMachineBase):
    """An async state machine that stores the data of its entries, and responds to messages with their count."""

    def __init__(self) -> None:
        self.data: list[bytes] = []
        self.loop = asyncio.get_running_loop()
        self.roles: list[str] = []

    async def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[bytes]:
        for entry in entries:
            await asyncio.sleep(0)
            assert asyncio.get_running_loop() is self.loop
            self.data += [entry.data] * entry.is_state
        return [b"%d" % entry.index for entry in entries]

    async def snapshot(self) -> list[bytes]:
        return [*self.data]

    async def restore(self, snapshot: SnapshotBase) -> None:
        assert asyncio.get_running_loop() is self.loop
        self.data = [b"".join(snapshot.chunks())]

    async def start(self, peer: PeerHandle) -> None:
        self.handle = peer

    async def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.handle.send(route, [b"%d" % {b"count": len(self.data)}[message_type]])

    async def on_role_change(self, role: str, term: int) -> None:
        self.roles.append(role)


def test_async_state_machine(tmp_path: Path) -> None:
    async def scenario() -> None:
        machine = Log()
        (settings,) = cluster_settings(tmp_path, 1)
        async with zmqraft.asyncio.build_peer(settings, state_machine=lambda _: machine) as peer:
            results = await asyncio.gather(*(peer.apply(b"%d" % number) for number in range(20)))
            indexes = [*map(int, results)]
            assert len(set(indexes)) == 20
            assert sorted(machine.data) == sorted(b"%d" % number for number in range(20))
            assert await peer.wait_applied(max(indexes)) >= max(indexes)
            async with zmqraft.asyncio.ZmqRaftClient(
                peer.url, secret=settings.secret, timeout=WAIT_TIMEOUT_S
            ) as client:
                assert await client.request_message(b"count") == [b"20"]
                with pytest.raises(RequestError, match="raised KeyError"):
                    await client.request_message(b"unknown", timeout=20)
            waiting = asyncio.ensure_future(peer.wait_closed())
            assert (peer.state, peer.leader_id, peer.error) == ("leader", "1", None)
            assert (peer.commit_index, peer.last_applied, peer.prune_index) == (21, 21, 1)
            assert peer.term == peer.peer.engine.log.last_term
            assert peer.peers == {"1": peer.url}
        await waiting
        assert "leader" in machine.roles
        assert peer.state == "closed"
        await peer.wait_closed()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(scenario())


def test_async_state_machine_restores_in_event_loop(tmp_path: Path) -> None:
    async def scenario() -> None:
        first, second = Log(), Log()
        (settings,) = cluster_settings(tmp_path, 1)
        async with zmqraft.asyncio.build_peer(settings, state_machine=lambda _: first) as peer:
            await peer.apply(b"a")
            await peer.apply(b"b")
            await peer.compact(force=True)
        async with zmqraft.asyncio.build_peer(settings, state_machine=lambda _: second):
            assert second.data == [b"ab"]

    asyncio.run(scenario())
