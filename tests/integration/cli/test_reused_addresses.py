"""A member is lost, and another peer runs at its address. Its responses must not count for the member."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings
from support.command import assert_fails_in_one_line, run_command, write_config
from zmqraft.cli.keys import create_key
from zmqraft.config.settings import DataSettings
from zmqraft.server.monitor.source import source_of


class LostMember:
    """A cluster of three, in which a follower has stopped."""

    def __init__(self, cluster: SteadyCluster, directory: Path, keys: Path | None) -> None:
        self.cluster = cluster
        self._directory = directory
        all_settings = cluster_settings(directory, 3, keys=keys)
        for settings in all_settings:
            cluster.add(settings)
        cluster.wait_applied()
        self.leader = cluster.leader()
        self.follower, self.lost = (settings for settings in all_settings if settings.id != self.leader.id)
        cluster.peers.pop(self.lost.id).close()
        peers = [{"id": settings.id, "url": settings.url} for settings in all_settings]
        self._config = write_config(directory, peers, secret=SECRET.decode(), keys=keys and str(keys))

    def reuse_address(self, peer_id: str, *, is_alone: bool) -> None:
        """Start an empty peer with the address and the key of the lost member."""
        own = [replace(peer, id=peer_id) for peer in self.lost.peers if peer.id == self.lost.id]
        others = [] if is_alone else [peer for peer in self.lost.peers if peer.id != self.lost.id]
        data = DataSettings(self._directory / "new")
        # Only a local peer creates a cluster although the leader calls it.
        self.cluster.add(replace(self.lost, id=peer_id, peers=(*own, *others), data=data, local=is_alone))

    def run(self, *arguments: str) -> Any:
        return run_command(*arguments, "-c", self._config)

    def records(self, command: str) -> list[dict[str, Any]]:
        result = self.run(command, "--json")
        assert result.returncode == 1
        return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.fixture(params=["secret", "keys"])
def lab(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LostMember]:
    keys = None
    if request.param == "keys":
        keys = tmp_path / "keys"
        create_key(keys / "admin", "admin")
    with SteadyCluster() as cluster:
        yield LostMember(cluster, tmp_path, keys)


def test_peer_with_another_id_does_not_count(lab: LostMember) -> None:
    lab.reuse_address("new", is_alone=False)
    lost_id = lab.lost.id
    error = "its address leads to new"

    peers = {record["id"]: record for record in lab.records("status")}
    assert peers[lost_id]["error"] == error
    assert peers["new"]["isMember"] is False
    assert_fails_in_one_line(lab.run("member", "remove", lab.follower.id), "1 of 2 members", f"{lost_id} ({error})")
    assert lab.run("member", "remove", lost_id, "--dry-run").returncode == 0

    # The dashboard's view.
    probed = source_of(lab.leader).probe(timeout=10)
    assert {peer.id for peer in probed.up} == {lab.leader.id, lab.follower.id}


def test_doctor_names_the_other_peer(lab: LostMember) -> None:
    lab.reuse_address("new", is_alone=False)
    findings = {finding["problem"]: finding for finding in lab.records("doctor")}
    assert "2 of 3 members" in findings["quorum at risk"]["message"]
    assert findings["other peer"]["peers"] == [lab.lost.id]
    assert "member remove -c " in findings["other peer"]["remedy"]
    assert "unresponsive" not in findings


@pytest.mark.quick("secret")
def test_namesake_in_another_cluster_does_not_count(lab: LostMember) -> None:
    lab.reuse_address(lab.lost.id, is_alone=True)
    refused = lab.run("member", "remove", lab.follower.id)
    assert_fails_in_one_line(refused, "1 of 2 members", f"{lab.lost.id} (belongs to another cluster)")
