"""A leader is killed, is paused with its connections open, or only loses its connections."""

from __future__ import annotations

import asyncio
import signal
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import zmq

import zmqraft.asyncio
from support.clusters.local_cluster import transfer_leadership, wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_url, write_config
from support.network.tcp_proxy import Links
from zmqraft.client import ZmqRaftClient
from zmqraft.client.io.io_thread import IoThread
from zmqraft.config.loading import load_settings
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols
from zmqraft.server import ZmqRaft, build_peer
from zmqraft.server.engine.engine import Engine

#: The response timeout. It is longer than any election, so `counters.searches` shows whether a client waited for it.
TIMEOUT_S = 20.0


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_clients_fail_over_without_waiting_for_timeout(tmp_path: Path, number: signal.Signals) -> None:
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start("1", "2")
        peer = cluster.enter_context(build_peer(load_settings(cluster.config, id="3")))
        asyncio.run(_lose_leader(cluster, peer, number))


async def _lose_leader(cluster: ProcessCluster, peer: ZmqRaft, number: signal.Signals) -> None:
    urls = cluster.endpoints
    async with zmqraft.asyncio.ZmqRaftClient(urls, secret=SECRET, rpc_timeout=TIMEOUT_S) as client:
        with ZmqRaftClient(urls, secret=SECRET, rpc_timeout=TIMEOUT_S) as blocking:
            await asyncio.wrap_future(peer.submit(b"before"))
            embedded = peer._host.local_updates.client(IoThread).session
            embedded.detector.base_timeout_s = TIMEOUT_S
            _transfer_leadership_away(peer)
            for update in (blocking.submit_update(b"before"), peer.submit(b"before")):
                await asyncio.wrap_future(update)
            await client.request_update(None, b"before")
            before = [client.counters.searches, blocking.counters.searches, embedded.counters.searches]
            assert peer.leader_id is not None
            cluster.running[peer.leader_id].send_signal(number)
            await asyncio.gather(
                client.request_update(None, b"after"),
                asyncio.wrap_future(blocking.submit_update(b"after")),
                asyncio.wrap_future(peer.submit(b"after")),
            )
            assert [client.counters.searches, blocking.counters.searches, embedded.counters.searches] == before


def test_connection_resets_cause_no_election(tmp_path: Path) -> None:
    with Links() as links, ProcessCluster(tmp_path, 3, electionTimeoutMin=3000, electionTimeoutMax=4000) as cluster:
        cluster.insert_proxies(links)
        cluster.start()
        client = cluster.client()
        before = cluster.wait_applied(client.request_update(None, b"before"))
        for _ in range(10):
            counts = [link.connections for link in links.links]
            for link in links.links:
                links.cut(link)
                links.restore(link)
            for link, count in zip(links.links, counts, strict=True):
                wait_for(lambda link=link, count=count: link.connections > count, "a new connection")
            # Otherwise, the next reset could precede any heartbeat, and the series would be one long partition.
            after = cluster.wait_applied(client.request_update(None, b"after"))
        assert {info.term for info in after.values()} == {info.term for info in before.values()}


def test_reset_is_no_evidence_of_crash(tmp_path: Path) -> None:
    """The test above would miss that: a heartbeat usually restores the lease before an early election begins."""
    with (
        mock.patch.object(Engine, "link_lost", autospec=True, side_effect=Engine.link_lost) as link_lost,
        mock.patch.object(Raft, "on_peer_down") as on_peer_down,
        zmq.Context() as context,
        context.socket(zmq.ROUTER) as other,
        Links() as links,
    ):
        link = links.open(other.bind_to_random_port("tcp://127.0.0.1"))
        config = write_config(tmp_path, [["a", free_url()], ["b", f"tcp://127.0.0.1:{link.port}"]])
        with build_peer(load_settings(config, id="a")) as peer:

            def is_connected() -> bool:
                return bool(peer.status(timeout=WAIT_TIMEOUT_S)["links"].get("b", {}).get("state") == "connected")

            wait_for(is_connected, "a connection")
            count = link_lost.call_count
            links.cut(link)
            wait_for(lambda: link_lost.call_count > count, "the reset")
            links.restore(link)
            # The status comes from the thread that handles the reset.
            wait_for(is_connected, "a new connection")
            on_peer_down.assert_not_called()


def test_killed_leader_is_replaced_without_election_timeout(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3, electionTimeoutMin=600_000, electionTimeoutMax=700_000) as cluster:
        cluster.configure("1", electionTimeoutMin=2000, electionTimeoutMax=2100)
        cluster.start()
        client = cluster.client()
        cluster.wait_applied(client.request_update(None, b"before"))
        assert client.request_config().leader_id == "1"
        for peer_id in ("2", "3"):
            wait_for(partial(_is_connected, cluster, peer_id, "1"), "a link to the leader")
        cluster.kill("1")
        client.request_update(None, b"after")


def _is_connected(cluster: ProcessCluster, source: str, target: str) -> bool:
    with cluster.peer_client(source) as client:
        (status,) = client.request(Protocols.PEER_STATUS)
        return bool(status["links"][target]["state"] == "connected")


def _transfer_leadership_away(peer: ZmqRaft) -> None:
    """Make one of the other processes the leader, since this one cannot be killed."""

    def has_other_leader() -> bool:
        if peer.state == "leader":
            transfer_leadership(peer)
        return peer.leader_id not in (None, peer.id)

    wait_for(has_other_leader, "another leader")
