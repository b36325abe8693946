"""How long the followers give the peer role to a removed leader. `test_removed_keys.py` uses real keys."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import VirtualCluster
from zmqraft.server.engine.leadership_transfer import DepartingLeader


@pytest.mark.quick("hands over-0.2-3", "dies-1.2-5")
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize(
    ("fate", "timeouts_max"), [("hands over", 0.2), ("stalls", 1.2), ("dies", 1.2), ("keeps leading", 3.1)]
)
def test_role_lasts_until_the_handover(size: int, fate: str, timeouts_max: float) -> None:
    cluster = VirtualCluster(size)
    cluster.start()
    leader = cluster.leader()
    cluster.commit(b"before")
    cluster.run(0.5)
    others = [peer for peer in cluster.peers.values() if peer is not leader]
    views = [DepartingLeader(peer.running.raft, peer.running.settings) for peer in others]
    transfer = leader.running.transfer
    timeout = leader.running.settings.election_timeout_max

    def trusted() -> list[list[str]]:
        return [[*view.urls(cluster.now)] for view in views]

    def has_notice() -> bool:
        assert all(leader.id in peer.members or ids == [leader.id] for peer, ids in zip(others, trusted(), strict=True))
        return transfer.notice_sent

    if fate == "stalls":
        leader.running.on_apply = lambda index: None
    elif fate != "hands over":
        transfer.advance = lambda actions, peer_ids, now: leader.running.outbound.send(actions, now, entries_only=True)
    cluster.request_change(leader.id, [peer.id for peer in others])
    cluster.run_until(lambda: not has_notice() and trusted() == [[leader.id]] * len(others))
    removed_at = cluster.now
    if fate in ("hands over", "stalls"):
        cluster.run_until(has_notice)
    elif fate == "dies":
        cluster.crash(leader.id)
    cluster.run_until(lambda: not any(trusted()))
    assert cluster.now - removed_at <= timeouts_max * timeout


def test_removed_follower_keeps_no_role() -> None:
    cluster = VirtualCluster(3)
    cluster.start()
    leader = cluster.leader()
    follower, removed = (peer for peer in cluster.peers.values() if peer is not leader)
    views = [DepartingLeader(peer.running.raft, peer.running.settings) for peer in (leader, follower)]
    cluster.change([leader.id, follower.id])
    cluster.run_until(lambda: removed.id not in follower.members)
    assert [view.urls(cluster.now) for view in views] == [{}, {}]
