"""What the dashboard derives from the responses of the members."""

from __future__ import annotations

from typing import Any

import pytest

from zmqraft.client import ClusterInfo, LogInfo
from zmqraft.protocol.status import SECONDS
from zmqraft.server.monitor import verdict
from zmqraft.server.monitor.dashboard import Dashboard
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.probe import Cluster
from zmqraft.utils import PeerResponse


@pytest.fixture(autouse=True)
def findings(monkeypatch: pytest.MonkeyPatch) -> list[Finding]:
    """What the checks find."""
    found: list[Finding] = []
    monkeypatch.setattr(verdict, "run_checks", lambda _: found)
    return found


def poll(board: Dashboard, now: float, **members: dict[str, Any] | None) -> dict[str, Any]:
    """Complete a round. None stands for a member that is down."""
    peers = [PeerResponse(peer_id, f"tcp://{peer_id}:1", **(fields or {})) for peer_id, fields in members.items()]
    board.update(Cluster(peers, {peer.id: peer.url for peer in peers}, probed_at=now))
    return board.to_json()


def member(
    state: str, index: int, calls: int | None = None, commits: dict[float, int] | None = None, leaders: object = ()
) -> dict[str, Any]:
    counts = [(commits or {}).get(bound, 0) for bound in (*SECONDS, float("inf"))]
    status = {"state": state, "commitSeconds": {"counts": counts}, "connections": {}, "leaders": leaders}
    if calls is not None:
        status["objects"] = {"commands": {"Shop.add": {"calls": calls}, "Shop.get": {"calls": calls}}}
        status["objects"]["revision"] = index
    log = LogInfo(state == "Leader", None, 1, 1, index, index, index, 0, 0)
    return {"config": ClusterInfo(log.is_leader, None, ()), "log": log, "status": status}


def test_counts_calls_across_failover_and_restart() -> None:
    board = Dashboard()
    rounds = [
        (member("Leader", 1, 500), member("Follower", 1, 20)),
        (member("Leader", 2, 600), member("Follower", 2, 20)),
        (member("Follower", 3, 610), member("Leader", 3, 50)),
        (member("Follower", 3, 0), member("Leader", 4, 100)),
        (None, None),
        (None, member("Leader", 9, 9000)),
    ]
    rates = [poll(board, 2 * number, a=a, b=b)["sample"]["rate"] for number, (a, b) in enumerate(rounds)]
    assert rates == [None, 100, 40, 50, None, None]


@pytest.mark.parametrize(("leader_id", "expected"), [("new", (70, 30)), ("old", (None, None))])
def test_splits_the_rate_only_if_the_leader_counts_its_queries(leader_id: str, expected: object) -> None:
    board = Dashboard()
    for now in (0, 1):
        members = {"new": member("Follower", 1, 0), "old": member("Follower", 1, 0)}
        members[leader_id] = member("Leader", 1 + 70 * now, 50 * now)
        members["new"]["status"]["objects"]["queryCalls"] = 30 * now if leader_id == "new" else 0
        sample = poll(board, now, **members)["sample"]
    assert (sample["rate"], (sample["writes"], sample["reads"])) == (100, expected)


@pytest.mark.parametrize(("revision", "writes"), [(0, 0), (4, 4), (10, 10), (10**15, 10)])
def test_counts_only_the_commands_that_have_changed_data(revision: int, writes: int) -> None:
    """The leader runs ten commands. The revision also jumps, after a recovery."""
    board = Dashboard()
    for now in (0, 1):
        leader = member("Leader", revision * now, 5 * now)
        leader["status"]["objects"]["queryCalls"] = 0
        sample = poll(board, now, a=leader, b=member("Follower", 0, 0))["sample"]
    assert sample["writes"] == writes


def test_job_counts_are_unknown_without_a_leader() -> None:
    leader, follower = member("Leader", 1, 0), member("Follower", 1, 0)
    for each in (leader, follower):
        each["status"]["objects"]["jobs"] = {"emails": {"counts": {"dead": 2}}}
    unknown = {"emails": "the counts are unknown, because no leader has responded"}
    assert poll(Dashboard(), 0, a=None, b=follower)["jobs"] == unknown
    board = Dashboard()
    assert poll(board, 0, a=leader, b=follower)["jobs"] == {"emails": "2 dead"}
    assert poll(board, 1, a=None, b=None)["jobs"] == unknown
    assert poll(board, 2, a=member("Leader", 2, 0), b=follower)["jobs"] == {}


def test_counts_entries_of_leader_without_objects() -> None:
    board = Dashboard()
    poll(board, 0, a=member("Leader", 1000), b=member("Follower", 0))
    assert poll(board, 1, a=member("Leader", 1030), b=member("Follower", 900))["sample"]["rate"] == 30


def test_latency_covers_last_round() -> None:
    board, commits = Dashboard(), {0.002_5: 80, 1.0: 1000, float("inf"): 20}
    poll(board, 0, a=member("Leader", 0, commits={1.0: 1000}))
    sample = poll(board, 1, a=member("Leader", 0, commits=commits))["sample"]
    assert (sample["p50"], sample["p99"]) == (pytest.approx(0.001 + 0.0015 * 50 / 80), SECONDS[-1])
    assert poll(board, 2, a=member("Leader", 0, commits=commits))["sample"]["p50"] is None


def test_shows_zmq_raft_peer() -> None:
    (shown,) = poll(Dashboard(), 0, a=member("Leader", 7) | {"status": {}})["members"]
    assert (shown["status"]["state"], shown["status"]["lastApplied"]) == ("Leader", 7)


def test_transient_finding_must_last(findings: list[Finding]) -> None:
    findings += [Finding("down", (), "lasting", ""), Finding("no leader", (), "transient", "", transient=True)]
    board = Dashboard()
    assert [len(poll(board, now, a=None)["findings"]) for now in range(3)] == [1, 1, 2]


def test_leader_own_report_takes_precedence_even_after_it_stops() -> None:
    a, b, c = (
        member("Follower", 1, leaders=leaders)
        for leaders in (
            [("a", 1, 10.0, "started"), (None, 1, 20.0, "no majority"), ("b", 2, 21.5, "a is silent")],
            [("a", 1, 10.1, "started"), (None, 1, 20.5, "a is silent"), ("b", 2, 21.0, "a is silent")],
            [("b", 2, 10.2, "reason unknown to c")],
        )
    )
    board = Dashboard()
    assert poll(board, 0, c=c)["leaders"] == [(10.2, "b became leader in term 2", "reason unknown to c")]
    poll(board, 1, a=a, c=c)
    assert poll(board, 2, a=None, b=b, c=c)["leaders"] == [
        (21.0, "b became leader in term 2", "a is silent"),
        (20.0, "a stepped down", "no majority"),
        (10.0, "a became leader in term 1", "started"),
    ]
