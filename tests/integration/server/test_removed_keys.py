"""With keys, a removed leader hands over, and the key of a removed member loses its access."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import SECRET, RawClient, SteadyCluster, cluster_settings, wait_for
from zmqraft import constants
from zmqraft.cli.keys import create_key
from zmqraft.protocol import Protocols
from zmqraft.server.runtime.peer import ZmqRaft


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SteadyCluster]:
    create_key(tmp_path / "keys" / "admin", "admin")
    with SteadyCluster(cluster_settings(tmp_path, 3, keys=tmp_path / "keys")) as cluster:
        cluster.wait_applied()
        yield cluster


def remove(cluster: SteadyCluster, removed: ZmqRaft, directory: Path) -> list[ZmqRaft]:
    """Remove a member, and return the others."""
    others = [peer for peer in cluster.peers.values() if peer is not removed]
    cluster.client(directory / "keys" / "admin").request_config_update(None, [(peer.id, peer.url) for peer in others])
    wait_for(lambda: all(removed.id not in peer.peers for peer in others), "the removal")
    return others


def is_served(connection: RawClient) -> bool:
    connection.send(b"\1", *Protocols.REQUEST_CONFIG.encode_request(constants.REQUEST_CONFIG, SECRET))
    return connection.receive()[1] != constants.DENIED


def connect_as(cluster: SteadyCluster, owner: ZmqRaft) -> list[RawClient]:
    """Return an open connection to each other peer, with the key of ``owner``."""
    urls = [peer.url for peer in cluster.peers.values() if peer is not owner]
    connections = [cluster.enter_context(RawClient(url, keys=owner.settings.keys)) for url in urls]
    assert all(map(is_served, connections))
    return connections


def wait_until_denied(connections: list[RawClient]) -> None:
    for connection in connections:
        wait_for(lambda: not is_served(connection), "the denial")  # noqa: B023


@pytest.mark.quick
def test_removed_leader_hands_over(cluster: SteadyCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = cluster.leader()
    connections = connect_as(cluster, leader)
    engine = leader.engine
    release = engine.clients.release
    redirects = []

    def record_redirect(now: float) -> None:
        redirects.append(engine.raft.known_leader_id)
        release(now)

    monkeypatch.setattr(engine.clients, "release", record_redirect)
    others = remove(cluster, leader, tmp_path)
    wait_for(lambda: any(peer.state == "leader" for peer in others), "a successor")
    (successor,) = (peer for peer in others if peer.state == "leader")
    assert f"{leader.id} was removed" in successor.engine.raft.leader_change_reason
    wait_for(lambda: redirects, "the redirect of the held requests")
    assert redirects == [successor.id]
    wait_until_denied(connections)


def test_removed_follower_is_denied_at_once(cluster: SteadyCluster, tmp_path: Path) -> None:
    follower = next(peer for peer in cluster.peers.values() if peer is not cluster.leader())
    connections = connect_as(cluster, follower)
    remove(cluster, follower, tmp_path)
    cluster.client(tmp_path / "keys" / "admin").request_update(None, b"after the removal")
    assert not any(map(is_served, connections))


@pytest.mark.parametrize("fault", ["dies", "keeps leading"])
def test_removed_leader_that_does_not_hand_over_is_denied(
    cluster: SteadyCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    leader = cluster.leader()
    connections = connect_as(cluster, leader)
    monkeypatch.setattr(leader.engine.transfer, "begin", lambda *_, force: None)
    if fault == "keeps leading":
        monkeypatch.setattr("zmqraft.server.engine.leadership_transfer._DEPARTURE_TIMEOUTS", 0.02)
    remove(cluster, leader, tmp_path)
    if fault == "dies":
        assert all(map(is_served, connections))
        leader.close(wait=False)
    wait_until_denied(connections)
