"""The verdict on a cluster, which ``zmqraft status``, ``doctor`` and the dashboard only present."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from zmqraft.server.monitor import availability
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.findings import Finding, names
from zmqraft.server.monitor.probe import Cluster


class State(enum.StrEnum):
    """Whether a cluster accepts writes."""

    AVAILABLE = "available"
    UNAVAILABLE = "unavailable"
    #: The probe cannot see enough members to tell.
    UNKNOWN = "unknown"


class Verdict(NamedTuple):
    """The conclusion from one probe."""

    state: State
    #: One or two short sentences. They count only members, never read replicas.
    headline: str
    #: What to do first, or "" if the cluster is available.
    remedy: str
    #: Whether the members that have not responded may well be working.
    is_partial_view: bool
    #: Sentences about the read replicas and the spares.
    notes: list[str]
    #: All findings, most important first. Pass them through `confirm` to drop those that go away by themselves.
    findings: list[Finding]


def judge(cluster: Cluster) -> Verdict:
    """Run the checks, and sum them up."""
    findings = run_checks(cluster)
    blocker = next((finding for finding in findings if finding.blocks_writes), None)
    state, headline, remedy = _conclude(cluster, blocker)
    notes = [*filter(None, (cluster.describe_replicas(), cluster.describe_silent_spares()))]
    is_partial_view = state is State.UNKNOWN or any(finding.kind == "partial view" for finding in findings)
    return Verdict(state, headline, remedy, is_partial_view, notes, findings)


def confirm(findings: Sequence[Finding], earlier: Sequence[Finding]) -> list[Finding]:
    """Drop the transient findings that an earlier probe did not have, such as those during an election."""
    return [finding for finding in findings if not finding.transient or finding in earlier]


def _conclude(cluster: Cluster, blocker: Finding | None) -> tuple[State, str, str]:
    """Return the state, the headline and the remedy. ``blocker`` is the first finding that blocks writes."""
    count = f"{len(cluster.up)} of {len(cluster.members)} members"
    if (leader_id := availability.known_leader_id(cluster)) is not None:
        is_partial_view = cluster.leader is None or len(cluster.up) < cluster.quorum
        headline = f"Leader: {leader_id}. {count} {'respond to this host' if is_partial_view else 'are up'}."
        if blocker is None:
            return State.AVAILABLE, headline, ""
        return State.UNAVAILABLE, f"{headline} Writes are blocked.", f"{blocker.message} {blocker.remedy}"
    if refusing := availability.refusing_members(cluster):
        if any(peer.failure is not None and peer.failure.is_key_error for peer in refusing):
            headline = "The members refuse this key, so the cluster's state is unknown."
        else:
            headline = "No member responds to requests, so the cluster's state is unknown."
        return State.UNKNOWN, headline, "Run zmqraft doctor on a member's host, or open a member's dashboard."
    if blocker is None:
        return State.UNKNOWN, f"No leader has responded. {count} are up.", "Try again, or check from another host."
    if not cluster.knows_members and not cluster.up:
        return (
            State.UNKNOWN,
            "No peer responds at the given address, so the cluster's state is unknown.",
            blocker.remedy,
        )
    state = State.UNKNOWN if availability.unseen_quorum(cluster) else State.UNAVAILABLE
    if cluster.voter_count >= cluster.quorum:
        return state, f"No leader: {count} are up.", blocker.remedy
    if cluster.unadmitted:
        return state, _describe_waiting(cluster), blocker.remedy
    if state is State.UNKNOWN:
        return state, f"No quorum in reach: {count} respond to this host.", blocker.remedy
    return state, f"No quorum: {count} are up.", blocker.remedy


def _describe_waiting(cluster: Cluster) -> str:
    """Return the headline for a cluster that lacks a quorum, and has members that started without data."""
    ids = {peer.id for peer in cluster.unadmitted}
    admissions = [peer.report.admission for peer in cluster.unadmitted]
    awaited = {peer_id for each in admissions if each is not None for peer_id in each.waiting_for} - ids
    has, waits = ("has", "is waiting") if len(ids) == 1 else ("have", "are waiting")
    waiting = f", and {waits} for {names(awaited)}" if awaited else ""
    return f"No quorum: {names(ids)} {has} started without data{waiting}."
