"""The web monitors of zmqraft and zmq-raft each show the peers of both."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.browser import CHROMIUM, open_page
from support.command import free_ports
from support.node import NodeProcess
from support.process import running_peer


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_either_monitor_shows_both_peers(tmp_path: Path) -> None:
    urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in zip("ab", free_ports(2), strict=True)}
    ports = dict(zip("ab", free_ports(2), strict=True))
    configs = {}
    for peer_id, port in ports.items():
        section = {
            "secret": "monitors",
            "peers": list(urls.items()),
            "data": {"path": str(tmp_path / peer_id)},
            "webmonitor": {"enable": True, "host": "127.0.0.1", "port": port},
        }
        configs[peer_id] = tmp_path / f"{peer_id}.json"
        configs[peer_id].write_text(json.dumps({"raft": section}))
    with running_peer(configs["a"], "a"), NodeProcess("peer.js", configs["b"], "b") as theirs:
        theirs.wait_event("ready")
        with open_page(f"http://127.0.0.1:{ports['a']}", tmp_path / "ours") as page:
            page.wait_for(" leads", "2 of 2 peers answer", urls["b"])
        with open_page(f"http://127.0.0.1:{ports['b']}", tmp_path / "theirs") as page:
            page.wait_for("Leader", "Follower", urls["a"])
