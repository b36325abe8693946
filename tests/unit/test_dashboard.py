"""What the dashboard derives from the responses of the members."""

from __future__ import annotations

import time
from typing import Any

import pytest

from zmqraft.client import ClusterInfo
from zmqraft.monitor import checks, dashboard
from zmqraft.monitor.checks import Cluster, Finding, Peer
from zmqraft.monitor.dashboard import Dashboard
from zmqraft.server.engine.status import SECONDS
from zmqraft.utils import PeerResponse


def poll(board: Dashboard, now: float, **statuses: dict[str, Any] | None) -> dict[str, Any]:
    """Complete a round. None stands for a member that is down."""
    view = board.update({"members": {peer_id: f"tcp://{peer_id}:1" for peer_id in statuses}, "leaders": []}, now)
    for peer_id, status in statuses.items():
        assert view is None
        view = board.update({"id": peer_id, "status": status, "response": PeerResponse()}, now)
    assert view is not None
    return view


def member(state: str, index: int, calls: int | None = None, commits: dict[float, int] | None = None) -> dict[str, Any]:
    counts = [(commits or {}).get(bound, 0) for bound in (*SECONDS, float("inf"))]
    status = {"state": state, "commitIndex": index, "commitSeconds": {"counts": counts}}
    if calls is None:
        return status
    return status | {"objects": {"commands": {"Shop.add": {"calls": calls}, "Shop.get": {"calls": calls}}}}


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


def test_transient_finding_must_last(monkeypatch: pytest.MonkeyPatch) -> None:
    findings = [Finding("down", (), "lasting", ""), Finding("no leader", (), "transient", "", transient=True)]
    monkeypatch.setattr(dashboard, "run_checks", lambda _: findings)
    board = Dashboard()
    assert [len(poll(board, now, a=None)["findings"]) for now in range(3)] == [1, 1, 2]


@pytest.mark.parametrize(("terms", "count"), [((1, 1, 1, 2), 0), ((1, 2, 3, 4), 1)])
def test_regained_contact_is_not_an_election(terms: tuple[int, ...], count: int) -> None:
    status = {"clusterId": "id", "leaders": [("b", term, time.time(), "reason") for term in terms]}
    peer = Peer("a", "", PeerResponse(ClusterInfo(False, "b", ()), status=status))
    assert len([*checks._elections(Cluster([peer], {}, {}, "id", ""))]) == count
