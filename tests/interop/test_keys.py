"""Programs with keys use a cluster in which a peer runs zmq-raft."""

from __future__ import annotations

import json
from pathlib import Path

from support.command import WAIT_TIMEOUT_S, free_ports
from support.mixed_cluster import NODE, PYTHON, MixedCluster
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient


def test_programs_with_keys_beside_zmq_raft(modules: Path, tmp_path: Path) -> None:
    """Our peers have two urls. zmq-raft knows the one without encryption."""
    keys = tmp_path / "keys"
    create_key(keys / "writer", "writer")
    with MixedCluster(tmp_path, modules, 2 * PYTHON + NODE, start=False) as cluster:
        peers = []
        for place, port in zip(cluster.places.values(), free_ports(3), strict=True):
            peer = {"id": place.id, "url": f"{place.url}?key=none", "pub": place.pub}
            if place.kind == PYTHON:
                key = create_key(keys / place.id, "peer")
                peer |= {"url": f"tcp://127.0.0.1:{port}?key={key}", "plain": place.url}
            peers.append(peer)
        for peer_id in cluster.of_kind(PYTHON):
            path = tmp_path / f"{peer_id}.json"
            settings = json.loads(path.read_text())
            settings["raft"] |= {"peers": peers, "keys": "keys"}
            path.write_text(json.dumps(settings))
        cluster.start(*cluster.places)
        urls = [(peer["id"], peer["url"]) for peer in peers]
        with ZmqRaftClient(urls, secret=cluster.secret, keys=keys / "writer", timeout=WAIT_TIMEOUT_S) as client:
            for kind in (PYTHON, NODE, PYTHON):
                cluster.make_lead(cluster.of_kind(kind))
                cluster.wait_applied(client.request_update(None, b"data"))
        cluster.stop()
        first, *others = cluster.logs().values()
        assert all(log == first for log in others)
