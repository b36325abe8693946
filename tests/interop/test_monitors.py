"""The web monitors of zmqraft and zmq-raft each show the peers of both."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.command import free_ports
from support.docs.browser import CHROMIUM, open_page
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_both_monitors_show_both_peers(tmp_path: Path) -> None:
    ports = dict(zip("12", free_ports(2), strict=True))
    with MixedCluster(tmp_path, PYTHON + NODE, start=False) as cluster:
        for peer_id, port in ports.items():
            cluster.configure(peer_id, webmonitor={"enable": True, "host": "127.0.0.1", "port": port})
        cluster.start()
        with open_page(f"http://127.0.0.1:{ports['1']}", tmp_path / "zmqraft") as page:
            page.wait_for("Leader: ", "2 of 2 members are up", cluster.urls["2"])
        with open_page(f"http://127.0.0.1:{ports['2']}", tmp_path / "zmq-raft") as page:
            page.wait_for("Leader", "Follower", cluster.urls["1"])
