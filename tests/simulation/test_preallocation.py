"""A peer allocates disk space in another thread."""

from __future__ import annotations

from unittest.mock import patch

from simulator.cluster import SimulatedCluster


def test_jobs_do_not_pile_up_behind_stalled_preallocation() -> None:
    cluster = SimulatedCluster(1)
    cluster.start()
    cluster.run(1.0)
    peer = cluster.peers["1"]
    with patch.object(type(peer.log), "needs_preallocation", True), patch.object(type(peer), "submit") as submit:
        for _ in range(3):
            peer.wake()
            cluster.run(0.1)
    assert [call.args[0] for call in submit.call_args_list].count("preallocation") == 1
