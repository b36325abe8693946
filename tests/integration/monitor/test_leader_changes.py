"""The leader changes that a peer records for the dashboard."""

from __future__ import annotations

from pathlib import Path

from support.clusters.local_cluster import SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S


def test_removed_leader_records_its_step_down_despite_a_hint(tmp_path: Path) -> None:
    with SteadyCluster(cluster_settings(tmp_path, 3)) as cluster:
        cluster.wait_applied()
        leader = cluster.leader()
        others = [(peer_id, url) for peer_id, url in leader.settings.peer_urls if peer_id != leader.settings.id]
        # A peer keeps such a hint from the time when it has caught up as a learner.
        leader.engine.raft.leader_hint = others[0][0]
        cluster.client().request_config_update(None, others)

        def has_recorded_it() -> bool:
            changes = leader.status(timeout=WAIT_TIMEOUT_S)["leaders"]
            return any(leader_id is None and "was removed" in reason for leader_id, _, _, reason in changes)

        wait_for(has_recorded_it, "the record of the step-down")
