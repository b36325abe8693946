"""What the probe and the checks conclude about read replicas."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from zmqraft.client import ClusterInfo, LogInfo
from zmqraft.protocol.url import with_key
from zmqraft.server.monitor.checks import damage_finding, run_checks
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.probe import Cluster, probe_spares
from zmqraft.server.monitor.source import catch_up_error
from zmqraft.utils.monitor import REPAIRING, PeerResponse

COMMIT_INDEX = 50_000
SILENCE = "no leader responds"
A_URL = with_key("tcp://a:1", "k")


def response(peer_id: str, applied: int = COMMIT_INDEX, **status: Any) -> PeerResponse:
    log = LogInfo(peer_id == "a", "a", 1, 1, applied, applied, applied, 0, 0)
    status = {"clusterId": "ours", "lastApplied": applied, "commitIndex": applied, "authorizedKeys": None, **status}
    config = ClusterInfo(log.is_leader, "a", (("a", A_URL),))
    return PeerResponse(peer_id, f"tcp://{peer_id}:1", config, log, status=status, reported_id=peer_id)


def replica(lag: int = 0, problem: str | None = None, delayed: bool = False, **status: Any) -> PeerResponse:
    return response("d", COMMIT_INDEX - lag, replica={"problem": problem, "isDelayed": delayed}, **status)


def cluster_with(spare: PeerResponse) -> Cluster:
    cluster = Cluster([response("a")], {"a": A_URL}, "ours")
    return probe_spares(cluster, {"d": spare.url}, lambda _: spare)


def findings(cluster: Cluster) -> list[Finding]:
    """These statuses lack the fields of unrelated checks."""
    return [finding for finding in run_checks(cluster) if finding.kind != "unknown status"]


@pytest.mark.parametrize(
    ("spare", "kinds"),
    [
        (replica(), []),
        (PeerResponse("tcp://d:1", "tcp://d:1", error="no response"), []),
        (response("other", clusterId="theirs"), []),
        (replica(problem="no leader responds"), ["replica not following"]),
        (replica(clusterId="theirs"), ["replica of another cluster"]),
        (replica(lag=1), ["behind"]),
        (replica(lag=1, applyDelaySeconds=60), ["stalled state machine"]),
        (replica(objects={"failure": "wrong checksum"}), ["replica failed"]),
        (PeerResponse("d", "tcp://d:1", error=REPAIRING, reported_id="d"), ["repairing"]),
    ],
)
def test_findings(spare: PeerResponse, kinds: list[str]) -> None:
    assert [finding.kind for finding in findings(cluster_with(spare))] == kinds


@pytest.mark.parametrize(("lags", "persists"), [((5, 5), True), ((5, 4), False), ((30_000, 20_000), True)])
def test_lag_must_persist(lags: tuple[int, int], persists: bool) -> None:
    (first,), (second,) = (findings(cluster_with(replica(lag))) for lag in lags)
    assert (first.transient, first == second) == (True, persists)


def test_problem_is_quoted_except_in_public() -> None:
    cluster = cluster_with(replica(lag=7, problem="a denies its requests"))
    assert cluster.describe_replicas() == "Read replicas: d does not follow the cluster."
    assert findings(cluster)[0].message.endswith(
        "7 entries behind, and does not follow the cluster: a denies its requests."
    )
    assert "denies" not in findings(replace(cluster, is_public=True))[0].message


def test_member_that_takes_itself_for_a_replica_cannot_vote() -> None:
    cluster = Cluster([replica()], {"d": "tcp://d:1"}, "ours")
    assert (cluster.read_replicas, cluster.unadmitted) == ([], cluster.peers)


def test_damaged_replica_is_told_to_resync() -> None:
    spare = replica(damage=[{"path": "snap", "problem": "bad checksum", "repairable": True}])
    finding = damage_finding(cluster_with(spare), "d", spare.report)
    assert finding is not None
    assert "move the data directory away" in finding.remedy


def knowing(peer: PeerResponse, **members: str) -> PeerResponse:
    """Return the response of a peer whose own configuration has these members."""
    return replace(peer, config=ClusterInfo(False, None, tuple(members.items())))


def without_leader(cluster: Cluster) -> Cluster:
    peers = [replace(peer, log=peer.log and replace(peer.log, is_leader=False)) for peer in cluster.peers]
    return replace(cluster, peers=peers)


def remedy(cluster: Cluster, peer_id: str = "d") -> str:
    (text,) = (finding.remedy for finding in findings(cluster) if finding.peers == (peer_id,))
    return text


@pytest.mark.parametrize(
    ("failure", "advice"), [("timed_out", "firewalls from d to a"), ("key_refused", "authorize"), (None, "can reach")]
)
def test_link_tells_the_network_from_the_key(failure: str | None, advice: str) -> None:
    links = {"a": {"failure": failure, "problem": failure}}
    text = remedy(cluster_with(replica(problem=SILENCE, links=links)))
    assert advice in text
    assert ("key" in text) == (failure == "key_refused")


@pytest.mark.parametrize("members", [[], [response("a", clusterId=None)]], ids=["down", "without data"])
def test_last_running_replica_is_not_reported_as_another_cluster(members: list[PeerResponse]) -> None:
    cluster = without_leader(Cluster([*members, replica(problem=SILENCE)], {"a": A_URL}))
    assert not cluster.foreign_ids
    assert not [finding for finding in findings(cluster) if "other cluster" in finding.kind]
    assert members or "Quorum loss" in remedy(cluster)


@pytest.mark.parametrize(
    ("spare", "has_moved"),
    [
        (knowing(response("d"), a=A_URL, d="tcp://d:1"), False),
        (knowing(replica(problem=SILENCE), a=with_key("tcp://old:1", "k")), True),
        (knowing(replica(problem=SILENCE), a=with_key("tcp://a:1", "o")), False),
        (knowing(replica(problem=SILENCE), former="tcp://former:1"), False),
        (replica(clusterId="theirs"), False),
    ],
    ids=["missed its removal", "old address", "old key", "old members", "other cluster"],
)
def test_resync_is_advised_only_with_a_leader(spare: PeerResponse, has_moved: bool) -> None:
    cluster = cluster_with(spare)
    with_leader = remedy(cluster)
    assert ("data directory away" in with_leader, "Quorum loss" in with_leader) == (True, False)
    assert ("zmqraft data move -c FILE d" in with_leader) == has_moved
    leaderless = remedy(without_leader(cluster))
    assert ("data directory away" in leaderless, "Quorum loss" in leaderless) == (False, True)


@pytest.mark.parametrize(("key", "has_moved"), [("b", True), ("o", False)])
def test_member_that_stays_is_told_to_confirm_a_move(key: bytes, has_moved: bool) -> None:
    members = {"a": A_URL, "b": with_key("tcp://b:1", "b")}
    configured = members | {"b": with_key("tcp://new:1", key)}
    cluster = Cluster([knowing(response("a"), **members)], members, "ours", configured=configured)
    assert "data move" not in str(findings(cluster))
    assert ("zmqraft data move -c FILE a" in str(findings(without_leader(cluster)))) == has_moved


def test_replica_on_a_slow_link_still_follows() -> None:
    cluster = cluster_with(replica(lag=7, problem="it is at least 9 s behind", delayed=True))
    assert cluster.describe_replicas() == "Read replicas: d lags by 7 entries."
    assert [finding.kind for finding in findings(cluster)] == ["replica on a slow link"]
    peer = Mock(**{"status.return_value": cluster.read_replicas[0].status, "engine.admission.is_restoring": False})
    assert catch_up_error(peer, timeout=1) is None
