"""Derives what the dashboard shows from a series of cluster probes, without I/O.

The web page has no login, and gets nothing but the result of `Dashboard.to_json`. That result must not contain
application data, error texts, file paths or the addresses of clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from zmqraft.protocol.status import SECONDS
from zmqraft.protocol.url import split_key
from zmqraft.server.monitor.findings import Finding, names
from zmqraft.server.monitor.object_checks import describe_queues, describe_unused
from zmqraft.server.monitor.probe import Cluster
from zmqraft.server.monitor.verdict import confirm, judge
from zmqraft.utils import PeerResponse

#: Seconds between probes.
INTERVAL: Final = 1.0
#: The timeout of a probe's requests in seconds. A hung member delays each update by this much.
TIMEOUT: Final = 2.0
#: A transient finding is shown only if it was also found this many probes earlier.
_RECHECK_ROUNDS: Final = 2
#: Number of leader changes to report.
_CHANGES_MAX: Final = 10


class _Report(NamedTuple):
    """One peer's report of a leader change. Of several reports of the same change, the smallest is the best."""

    #: False if the report comes from the leader that was elected or has stepped down.
    is_second_hand: bool
    unix_time: float
    event: str
    reason: str
    is_election: bool


class Dashboard:
    """Turns a series of probes into events for the web page."""

    def __init__(self) -> None:
        self.cluster = Cluster([], {})
        self._previous = self.cluster
        # The ``leaders`` field of each peer's latest status, as (leader ID, term, Unix time, reason). It is kept while
        # a peer is down, because only that peer knows why it has stepped down.
        self._leaders: dict[str, Sequence[tuple[str | None, int, float, str]]] = {}
        # The text for each job queue, by path. A queue stays listed while no peer reports on it.
        self._jobs: dict[str, str] = {}
        # The findings of the latest probes, oldest first.
        self._recent_findings: deque[list[Finding]] = deque([[]] * _RECHECK_ROUNDS, maxlen=_RECHECK_ROUNDS)

    def update(self, cluster: Cluster) -> None:
        """Take the result of the next probe."""
        self._previous = self.cluster
        self.cluster = cluster
        self._leaders |= {peer.id: peer.report.leaders for peer in cluster.zmqraft_peers}
        self._jobs = describe_queues(cluster, known_paths=self._jobs)

    def _leader_changes(self) -> list[_Report]:
        """Return the latest leader changes, newest first.

        A leader's own report takes precedence, and is the only source of the reason why it stepped down.
        """
        # The best report of each election, and of each time that a leader has stepped down, by term.
        elections: dict[int, _Report] = {}
        step_downs: dict[int, _Report] = {}
        for peer_id, history in self._leaders.items():
            was_leader = False
            for leader_id, term, unix_time, reason in history:
                is_leader = leader_id == peer_id
                if leader_id is not None:
                    event = f"{leader_id} became leader in term {term}"
                    report = _Report(not is_leader, unix_time, event, reason, is_election=True)
                    if term not in elections or report < elections[term]:
                        elections[term] = report
                elif was_leader:
                    event = f"{peer_id} stepped down"
                    step_downs[term] = _Report(
                        is_second_hand=False, unix_time=unix_time, event=event, reason=reason, is_election=False
                    )
                was_leader = is_leader
        reports = [*elections.values(), *step_downs.values()]
        return sorted(reports, key=lambda report: report.unix_time, reverse=True)[:_CHANGES_MAX]

    def to_json(self) -> dict[str, Any]:
        """Return the event for the page. Call this once after each `update`."""
        cluster = self.cluster
        verdict = judge(replace(cluster, is_public=True))
        findings = confirm(verdict.findings, earlier=self._recent_findings[0])
        self._recent_findings.append(verdict.findings)
        changes = self._leader_changes()
        return {
            "verdict": {
                "state": verdict.state.value,
                "headline": verdict.headline,
                "remedy": verdict.remedy,
                "isPartialView": verdict.is_partial_view,
                "notes": [*filter(None, (*verdict.notes, describe_unused(cluster)))],
            },
            "leaderId": None if cluster.leader is None else cluster.leader.peer.id,
            "members": [_member(cluster, peer) for peer in cluster.peers],
            "silentSpares": sorted(cluster.silent_spare_ids),
            "leaders": [(change.unix_time, change.event, change.reason) for change in changes],
            # The events in "leaders" that are elections.
            "elections": [change.event for change in changes if change.is_election],
            "findings": [
                {"message": each.message, "remedy": each.remedy, "blocksWrites": each.blocks_writes}
                for each in findings
            ],
            "jobs": self._jobs,
            # The sample of the first probe is empty, because it has nothing to compare with.
            "isFirstProbe": not self._previous.probed_at,
            "sample": self._throughput() | self._commit_latency(),
        }

    def _response_pairs(self) -> list[tuple[PeerResponse, PeerResponse]]:
        """Return the previous and the latest response of each peer that has responded to both probes."""
        previous = {peer.id: peer for peer in self._previous.reachable}
        return [(previous[peer.id], peer) for peer in self.cluster.reachable if peer.id in previous]

    def _rate(self, counter: Callable[[PeerResponse], int | None]) -> float | None:
        """Return the increase of a counter per second since the previous probe, or None if no peer can tell.

        A member counts only what it has done as leader, so the values of all members are added up.
        """
        increases = []
        for old, new in self._response_pairs():
            before = counter(old)
            after = counter(new)
            # A restart resets the counter.
            if before is not None and after is not None and before <= after:
                increases.append(after - before)
        if not increases:
            return None
        return sum(increases) / (self.cluster.probed_at - self._previous.probed_at)

    def _throughput(self) -> dict[str, float | None]:
        """Return the total rate, and its split into writes and reads if the leader tells them apart."""
        rate = self._rate(_operation_count)
        reads = self._rate(_query_count)
        leader = self.cluster.leader
        if rate is None or reads is None or (leader is not None and _query_count(leader.peer) is None):
            return {"rate": rate, "writes": None, "reads": None}
        # A leader runs a command before it refuses it for lack of space, so only the revision shows what was written.
        # The revision alone would not do, because it jumps in a new or recovered cluster.
        writes = min(rate - reads, self._revision_rate())
        return {"rate": rate, "writes": max(writes, 0), "reads": reads}

    def _revision_rate(self) -> float:
        """Return the increase of the cluster's revision per second since the previous probe."""
        increase = _revision(self.cluster) - _revision(self._previous)
        return increase / (self.cluster.probed_at - self._previous.probed_at)

    def _commit_latency(self) -> dict[str, float | None]:
        """Return the quantiles of the commit latency since the previous probe."""
        # A histogram of the commit latency, with a bucket for each bound in `SECONDS`, and one for larger values.
        commits = [0] * (len(SECONDS) + 1)
        for old, new in self._response_pairs():
            histograms = [peer.report.commit_seconds.counts for peer in (old, new)]
            # With another number of buckets, the counts would stand for other latencies.
            if all(len(counts) == len(commits) for counts in histograms):
                buckets = zip(commits, *histograms, strict=True)
                # A restart resets the counts, so a difference can be negative.
                commits = [total + max(new_count - old_count, 0) for total, old_count, new_count in buckets]
        return {"p50": _quantile(commits, 0.5), "p99": _quantile(commits, 0.99)}


def _operation_count(peer: PeerResponse) -> int | None:
    """Return the counter from which the throughput is computed, or None if the peer has no such counter.

    With replicated objects, the counter is the number of calls. Otherwise, it is the commit index of the leader.
    """
    if (objects := peer.report.objects) is not None:
        # The commit index would be too low here: one entry holds many commands, and queries write no entries.
        return sum(each.calls for each in objects.commands.values())
    return peer.log.commit_index if peer.log and peer.log.is_leader else None


def _query_count(peer: PeerResponse) -> int | None:
    objects = peer.report.objects
    return None if objects is None else objects.query_calls


def _revision(cluster: Cluster) -> int:
    return max((objects.revision for objects in cluster.objects.values()), default=0)


def _member(cluster: Cluster, peer: PeerResponse) -> dict[str, Any]:
    member: dict[str, Any] = {"id": peer.id, "url": split_key(peer.url)[0], "status": None}
    member["lag"] = cluster.lag_of(peer)
    if others := cluster.diverged.get(peer.id) or peer.report.diverged:
        member["divergedFrom"] = names(others)
    if peer.report.admission is not None:
        member["isJoining"] = True
    if peer in cluster.read_replicas:
        member["isReplica"] = True
        member["isCutOff"] = peer.id in cluster.cut_off_ids
    if (log := peer.log) is not None:
        report = peer.report
        details = {
            "compactionWaitsFor": report.compaction_waits_for,
            "diskFree": report.disk_free,
            "followers": {
                peer_id: {
                    "matchIndex": each.match_index,
                    "contactSeconds": each.contact_seconds,
                    "roundTripSeconds": each.round_trip_seconds,
                    "hasLostData": each.has_lost_data,
                }
                for peer_id, each in report.followers.items()
            },
            "leaderSeconds": report.leader_seconds,
            "logSize": report.log_size,
            "recentSyncSeconds": report.recent_sync_seconds,
            "connections": sum(report.connections.values()),
            "revision": None if report.objects is None else report.objects.revision,
        }
        member["status"] = (details if peer.status else dict.fromkeys(details)) | {
            # A zmq-raft peer only tells whether it is the leader.
            "state": report.state or ("Leader" if log.is_leader else "Follower"),
            "currentTerm": log.term,
            "commitIndex": log.commit_index,
            "lastApplied": log.last_applied,
        }
    return member


def _quantile(counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile of a histogram of seconds by linear interpolation, as Prometheus does."""
    rank = fraction * sum(counts)
    if not rank:
        return None
    lower_bounds = (0.0, *SECONDS)
    # The last bucket has no upper bound, so the loop omits it. For a quantile in it, return its lower bound.
    for lower, upper, count in zip(lower_bounds, SECONDS, counts, strict=False):
        if rank <= count:
            return lower + (upper - lower) * rank / count
        rank -= count
    return SECONDS[-1]
