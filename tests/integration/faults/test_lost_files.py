"""A peer whose data is deleted while it runs acknowledges nothing more, and does not vote again without the data."""

from __future__ import annotations

import shutil
from pathlib import Path

from support.process_cluster import ProcessCluster, Writer, check_entries


def test_majority_with_deleted_data_stops_acknowledging(tmp_path: Path) -> None:
    """One peer loses its log, and another one all data."""
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        client = cluster.client()
        for _ in range(20):
            last = client.request_update(None, b"before")
        cluster.wait_applied(last)
        shutil.rmtree(tmp_path / "data/1/log")
        shutil.rmtree(tmp_path / "data/2")
        writer = Writer(cluster.urls.values())
        writer.start()
        for peer_id in ("1", "2"):
            peer = cluster.running.pop(peer_id)
            assert peer.finish() == 1
            assert peer.has_logged("was deleted or replaced while it was in use"), peer
        # A supervisor would restart them. They must not come back empty and outvote the third peer.
        cluster.begin("1")
        peer = cluster.running.pop("1")
        assert peer.finish() != 0
        assert peer.has_logged("if the other members have a leader"), peer
        shutil.rmtree(tmp_path / "data/1")
        cluster.start("1", "2")
        for peer_id in "12":
            cluster.running[peer_id].wait_logged("is joining: waiting for a leader")
        writer.stop()
        cluster.stop("3")
        entries = cluster.entries("3")
        check_entries(entries, writer.acknowledged)
        assert [entry.data for entry in entries if entry.is_state][:20] == [b"before"] * 20
