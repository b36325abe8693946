"""What the probe and the checks conclude about read replicas."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from zmqraft.client import ClusterInfo, LogInfo
from zmqraft.server.monitor.checks import damage_finding, run_checks
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.probe import Cluster, probe_spares
from zmqraft.utils.monitor import REPAIRING, PeerResponse

COMMIT_INDEX = 50_000


def response(peer_id: str, applied: int = COMMIT_INDEX, **status: Any) -> PeerResponse:
    log = LogInfo(peer_id == "a", "a", 1, 1, applied, applied, applied, 0, 0)
    status = {"clusterId": "ours", "lastApplied": applied, "commitIndex": applied, "authorizedKeys": None, **status}
    config = ClusterInfo(log.is_leader, "a", ())
    return PeerResponse(peer_id, f"tcp://{peer_id}:1", config, log, status=status, reported_id=peer_id)


def replica(lag: int = 0, problem: str | None = None, **status: Any) -> PeerResponse:
    return response("d", COMMIT_INDEX - lag, replica={"problem": problem}, **status)


def cluster_with(spare: PeerResponse) -> Cluster:
    cluster = Cluster([response("a")], {"a": "tcp://a:1"}, "ours")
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
    finding = damage_finding(cluster_with(spare), "d", spare.status)
    assert finding is not None
    assert "move the data directory away" in finding.remedy
