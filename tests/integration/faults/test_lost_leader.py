"""Clients continue with the new leader after the old one is killed, or paused with its connections open."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from pathlib import Path

import pytest

import zmqraft.asyncio
from support.local_cluster import wait_for
from support.process_cluster import SECRET, ProcessCluster
from zmqraft import RequestTimeoutError
from zmqraft.client import ZmqRaftClient
from zmqraft.server import ZmqRaft, build_peer
from zmqraft.server.config.loading import load_settings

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
            await asyncio.wrap_future(peer.update(b"before"))
            embedded = peer._host.local_updates._client
            assert embedded is not None
            embedded._session._timeout_s = TIMEOUT_S
            _transfer_leadership_away(peer)
            for update in (blocking.submit_update(b"before"), peer.update(b"before")):
                await asyncio.wrap_future(update)
            await client.request_update(None, b"before")
            before = [client.counters.searches, blocking.counters.searches, embedded.counters.searches]
            assert peer.leader_id is not None
            cluster.running[peer.leader_id].send_signal(number)
            await asyncio.gather(
                client.request_update(None, b"after"),
                asyncio.wrap_future(blocking.submit_update(b"after")),
                asyncio.wrap_future(peer.update(b"after")),
            )
            assert [client.counters.searches, blocking.counters.searches, embedded.counters.searches] == before


def _transfer_leadership_away(peer: ZmqRaft) -> None:
    """Make one of the other processes the leader, since this one cannot be killed."""

    def has_other_leader() -> bool:
        if peer.state == "leader":
            with contextlib.suppress(RequestTimeoutError, zmqraft.errors.NotLeaderError):
                peer.transfer_leadership().result(TIMEOUT_S)
        return peer.leader_id not in (None, peer.id)

    wait_for(has_other_leader, "another leader")
