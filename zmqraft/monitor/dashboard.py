"""Derives what the dashboard shows from the responses of the members, without I/O.

The dashboard has no login, and gets nothing but the result of `Dashboard.update`. That must not contain application
data, error texts, file paths or the addresses of clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from zmqraft.monitor.checks import Cluster, Finding, Peer, explain_no_response, find_members, run_checks
from zmqraft.protocol.outgoing import Failure, Problem
from zmqraft.protocol.url import split_key
from zmqraft.server.engine.status import SECONDS
from zmqraft.utils import PeerResponse

#: The fields of the status that are passed on as they are.
_FIELDS: Final = (
    "commitIndex",
    "compactionWaitsFor",
    "currentTerm",
    "diskFree",
    "followers",
    "lastApplied",
    "leaderSeconds",
    "logSize",
    "recentSyncSeconds",
    "state",
)
#: The doctor's names for connection failures.
_CONNECTIONS: Final = {
    Failure.UNRESOLVED: "unknown host",
    Failure.REFUSED: "not running",
    Failure.LOST: "not running",
    Failure.TIMED_OUT: "unreachable",
    Failure.NO_HANDSHAKE: "frozen",
    Failure.HUNG_UP: "connection closed",
}
#: The number of rounds after which a transient finding is confirmed.
_RECHECK_ROUNDS: Final = 2


@dataclass(frozen=True)
class _Reading:
    """The counters of one member at one time."""

    time: float
    #: The number of calls, or without objects the commit index of a leader.
    count: int | None
    #: The bucket counts of the commit latency.
    commits: Sequence[int]

    @classmethod
    def of(cls, status: Mapping[str, Any], now: float) -> _Reading:
        count = status["commitIndex"] if status["state"] == "Leader" else None
        if "objects" in status:
            # One entry holds the effects of many calls, and a query has none.
            count = sum(each["calls"] for each in status["objects"]["commands"].values())
        return cls(now, count, status.get("commitSeconds", {}).get("counts", ()))


class Dashboard:
    """Turns each round of `~zmqraft.monitor.cluster.watch` into one update of the page."""

    def __init__(self) -> None:
        self._round: Mapping[str, Any] = {}
        self._events: dict[str, Mapping[str, Any]] = {}
        self._readings: dict[str, _Reading] = {}
        self._previous: dict[str, _Reading] = {}
        self._recent_findings: deque[list[Finding]] = deque([[]] * _RECHECK_ROUNDS, _RECHECK_ROUNDS)

    def update(self, event: Mapping[str, Any], now: float) -> dict[str, Any] | None:
        """Take an event at a monotonic time in seconds. If it completes a round, return the JSON for the page."""
        if "members" in event:
            self._round, self._events = event, {}
            self._previous, self._readings = self._readings, {}
        else:
            self._events[event["id"]] = event
            if event.get("status"):
                self._readings[event["id"]] = _Reading.of(event["status"], now)
        urls = self._round["members"]
        if len(self._events) < len(urls):
            return None
        return {
            "members": [_member(self._events[peer_id], url) for peer_id, url in urls.items()],
            "leaders": self._round["leaders"],
            "findings": [
                {"message": each.message, "remedy": each.remedy, "blocksWrites": each.blocks_writes}
                for each in self._findings(urls)
            ],
            "sample": self._sample(),
        }

    def _findings(self, urls: Mapping[str, str]) -> list[Finding]:
        peers = [_peer(peer_id, url, self._events[peer_id]["response"]) for peer_id, url in urls.items()]
        cluster_id, members = find_members(peer.response for peer in peers)
        findings = run_checks(Cluster(peers, members or urls, {}, cluster_id, "-c FILE", is_public=True))
        earlier = self._recent_findings[0]
        self._recent_findings.append(findings)
        return [finding for finding in findings if not finding.transient or finding in earlier]

    def _sample(self) -> dict[str, float | None]:
        """Return the throughput and latency since the previous round. Each member counts its own time as leader."""
        rates, commits = [], [0] * (len(SECONDS) + 1)
        for peer_id in self._readings.keys() & self._previous.keys():
            old, new = self._previous[peer_id], self._readings[peer_id]
            # A restart resets the counters.
            if old.count is not None and new.count is not None and old.count <= new.count:
                rates.append((new.count - old.count) / (new.time - old.time))
            for bucket, (before, after) in enumerate(zip(old.commits, new.commits, strict=False)):
                commits[bucket] += max(after - before, 0)
        return {"rate": sum(rates) if rates else None, "p50": _quantile(commits, 0.5), "p99": _quantile(commits, 0.99)}


def _member(event: Mapping[str, Any], url: str) -> dict[str, Any]:
    member = {"id": event["id"], "url": split_key(url)[0], "status": None}
    if (status := event.get("status")) is not None:
        member["status"] = {name: status.get(name) for name in _FIELDS} | {
            "connections": sum(status["connections"].values()) if "connections" in status else None,
            "revision": status.get("objects", {}).get("revision"),
        }
    return member


def _peer(peer_id: str, url: str, response: PeerResponse) -> Peer:
    connection = _CONNECTIONS.get(response.problem.failure, "") if isinstance(response.problem, Problem) else ""
    return Peer(peer_id, url, response, explain_no_response(peer_id, url, connection, response))


def _quantile(counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile of a histogram of seconds by linear interpolation, as Prometheus does."""
    rank = fraction * sum(counts)
    if not rank:
        return None
    for lower, upper, count in zip((0.0, *SECONDS), SECONDS, counts, strict=False):
        if rank <= count:
            return lower + (upper - lower) * rank / count
        rank -= count
    return SECONDS[-1]
