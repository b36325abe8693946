"""Clients with keys use a cluster that includes a zmq-raft peer."""

from __future__ import annotations

from pathlib import Path

from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S, free_ports
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient


def test_encrypted_clients_in_mixed_cluster(tmp_path: Path) -> None:
    """The zmqraft peers have two URLs. zmq-raft uses the unencrypted one."""
    keys = tmp_path / "keys"
    create_key(keys / "writer", "writer")
    with MixedCluster(tmp_path, 2 * PYTHON + NODE, start=False) as cluster:
        peers = []
        for (peer_id, url), port in zip(cluster.urls.items(), free_ports(3), strict=True):
            peer = {"id": peer_id, "url": f"{url}?key=none", "pub": cluster.pubs[peer_id]}
            if cluster.kinds[peer_id] == PYTHON:
                key = create_key(keys / peer_id, "peer")
                peer |= {"url": f"tcp://127.0.0.1:{port}?key={key}", "plain": url}
            peers.append(peer)
        for peer_id in cluster.of_kind(PYTHON):
            cluster.configure(peer_id, peers=peers, keys="keys")
        cluster.start()
        urls = [(peer["id"], peer["url"]) for peer in peers]
        with ZmqRaftClient(urls, secret=SECRET, keys=keys / "writer", timeout=WAIT_TIMEOUT_S) as client:
            for kind in (PYTHON, NODE, PYTHON):
                cluster.elect(cluster.of_kind(kind))
                cluster.wait_applied(client.request_update(None, b"data"))
        cluster.stop()
        first, *others = cluster.logs().values()
        assert all(log == first for log in others)
