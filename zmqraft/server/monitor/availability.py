"""The checks of whether a cluster has a quorum and a leader, and of whether a probe can tell.

A member that does not respond to a probe need not be down: it may refuse the probe's key, or be cut off from the
probing host. Advice to restart or recover such a cluster could split it.

A peer that has started without data may vote only after its *admission*; see docs/protocol.md, "Admission".
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from zmqraft.protocol.outgoing import Failure
from zmqraft.protocol.peer_status import Rejection
from zmqraft.protocol.status.peer import Admission
from zmqraft.server.monitor.findings import Finding, names
from zmqraft.server.monitor.probe import Cluster
from zmqraft.utils.monitor import REPAIRING, PeerResponse

#: Two peers count as connected if one has heard from the other within this many seconds.
CONTACT_AGE_MAX_S: Final = 3.0
#: Recovery is only a last resort, because it would split the cluster if the missing members were merely unreachable.
_LAST_RESORT: Final = "Only if that data is permanently lost, see: zmqraft data recover --help"
#: A full disk closes a peer's port, so a probe cannot tell such a peer from a stopped one.
_MAY_NEED_SPACE: Final = "A peer whose disk is full needs free space first."
_RESOLVE_SPLIT: Final = "First resolve the peers that belong to another cluster."
#: After these failures, the host has responded, but no working peer has. Only a rejecting firewall could fake that.
_DOWN: Final = (Failure.REFUSED, Failure.LOST, Failure.NO_HANDSHAKE, Failure.HUNG_UP)
#: These failures occur before a peer sees the credentials.
_NO_CONNECTION: Final = (*_DOWN, Failure.UNRESOLVED, Failure.TIMED_OUT)


def out_of_reach(cluster: Cluster) -> set[str]:
    """Return the members that are running, but that this host cannot reach because it connects through a tunnel.

    A member counts as running if another member has just heard from it. Without a tunnel, the result is empty.
    """
    # Each contact is (peer ID, seconds since the contact). Followers report the leader, and the leader its followers.
    contacts = [(peer.report.leader_id, peer.report.contact_seconds) for peer in cluster.up]
    for peer in cluster.up:
        for name, follower in peer.report.followers.items():
            contacts.append((name, follower.contact_seconds))
    running = {name for name, age in contacts if name and _is_recent(age)}
    if not cluster.aliases:
        return set()
    return running - {peer.id for peer in cluster.peers if peer.config}


def _is_recent(contact_age_s: float | None) -> bool:
    return contact_age_s is not None and contact_age_s < CONTACT_AGE_MAX_S


def known_leader_id(cluster: Cluster) -> str | None:
    """Return the leader that has responded, or else a silent member that another one has just heard from as leader."""
    if cluster.leader is not None:
        return cluster.leader.peer.id
    heard_ids = {peer.report.leader_id for peer in cluster.up if _is_recent(peer.report.contact_seconds)}
    return next((peer.id for peer in _silent_members(cluster) if peer.id in heard_ids), None)


def _silent_members(cluster: Cluster) -> list[PeerResponse]:
    """Return the members at whose addresses no peer has identified itself."""
    return [peer for peer in cluster.peers if peer.id in cluster.members and not peer.config and not peer.reported_id]


def refusing_members(cluster: Cluster) -> list[PeerResponse]:
    """Return the members that may be rejecting the probe's key or secret, if that hides the cluster's state."""
    if known_leader_id(cluster) is not None or cluster.voter_count >= cluster.quorum:
        return []
    silent = _silent_members(cluster)
    if cluster.up or _repairing_ids(cluster):
        if len(cluster.members) - sum(peer.failure in _DOWN for peer in silent) < cluster.quorum:
            return []
        # The peer that accepts the key may have missed its removal.
        return [peer for peer in silent if peer.failure is Failure.KEY_REFUSED]
    return [peer for peer in silent if peer.failure not in _NO_CONNECTION]


def unseen_quorum(cluster: Cluster) -> list[str]:
    """Return the members that have not responded but may be running, if they are enough for a quorum."""
    ids = [peer.id for peer in _silent_members(cluster) if peer.failure not in _DOWN]
    return ids if len(ids) >= cluster.quorum else []


def _repairing_ids(cluster: Cluster) -> set[str]:
    return {peer.id for peer in cluster.peers if peer.error == REPAIRING and peer.id in cluster.members}


def quorum(cluster: Cluster) -> Iterator[Finding]:
    """Report a cluster that has lost its quorum, or that cannot tolerate another failure."""
    if refusing_members(cluster):
        return  # The cluster may be healthy and only reject this client.
    if cluster.unadmitted and cluster.leader is None:
        return  # `admission` reports the members that may not vote yet.
    up = cluster.voter_count
    repairing = _repairing_ids(cluster)
    count = len(cluster.members)
    up_ids = {peer.id for peer in cluster.up}
    missing = [peer_id for peer_id in cluster.members if peer_id not in up_ids]
    # A missing member that has responded anyway belongs to another cluster.
    is_split = any(peer.id in missing and peer.config is not None for peer in cluster.peers)
    # A leader steps down without a quorum, so recent contact with a leader proves that a quorum is up.
    contacts = [peer.report.contact_seconds for peer in cluster.up if peer.report.leader_id]
    has_leader = any(_is_recent(age) for age in contacts)
    is_partial_view = False
    if missing and has_leader:
        is_leader_silent = known_leader_id(cluster) in missing
        is_partial_view = up < cluster.quorum or is_leader_silent or out_of_reach(cluster).issuperset(missing)
    if is_partial_view:
        yield Finding(
            "partial view",
            tuple(missing),
            f"The cluster has a leader and a quorum, but this host cannot reach {names(missing)}.",
            "Run this command on a host that can reach all members, or forward the port of each member.",
            transient=True,
        )
    elif repairing and up <= cluster.quorum:
        down = set(missing) - repairing
        yield Finding(
            "no quorum" if up < cluster.quorum else "quorum at risk",
            tuple(missing),
            f"{up} of {count} members are available, and writes need {cluster.quorum}.",
            f"Restart {names(down)} with the existing data." if down else f"Wait for the repair of {names(repairing)}.",
            blocks_writes=up < cluster.quorum,
        )
    elif missing and up < cluster.quorum:
        message, remedy = _explain_quorum_loss(cluster, missing, is_split=is_split)
        yield Finding("no quorum", tuple(missing), message, remedy, blocks_writes=True)
    elif missing and up == cluster.quorum:
        remedy = f'Bring {names(missing)} back soon. Only if data is lost, see "Resyncing a peer" in docs/recovery.md.'
        yield Finding(
            "quorum at risk",
            tuple(missing),
            f"The cluster cannot tolerate another failure: {up} of {count} members are available.",
            _RESOLVE_SPLIT if is_split else remedy,
        )
    elif count == 2:
        yield Finding(
            "two members",
            (),
            "A cluster of two members cannot tolerate any failure.",
            f"Start a third peer, then run: zmqraft member add {cluster.option} HOST:PORT",
        )


def _explain_quorum_loss(cluster: Cluster, missing: list[str], *, is_split: bool) -> tuple[str, str]:
    """Return the message and the remedy for a probe that has found fewer members than a quorum."""
    if not cluster.knows_members:
        return (
            f"No peer responds at {names(missing)}, so the other members are unknown.",
            "Check the address, or pass the configuration file with -c, so that all members are asked.",
        )
    count = f"{cluster.voter_count} of {len(cluster.members)} members available, {cluster.quorum} required"
    if unseen := unseen_quorum(cluster):
        return (
            f"This host cannot reach a quorum: {count}.",
            "The cluster may work without this host, so first run zmqraft doctor on another one. If it agrees, restart "
            f"{names(unseen)} with the existing data. {_LAST_RESORT}",
        )
    restart = f"Restart {names(missing)} with the existing data. {_MAY_NEED_SPACE} {_LAST_RESORT}"
    return f"The cluster cannot accept writes: {count}.", _RESOLVE_SPLIT if is_split else restart


def admission(cluster: Cluster) -> Iterator[Finding]:
    """Report peers that have started without data, and may not vote yet. See docs/protocol.md, "Admission"."""
    empty = [peer.id for peer in cluster.unadmitted]
    admitted = [peer for peer in cluster.up if peer.id not in empty]
    has_data = any(peer.log and peer.log.last_index for peer in admitted)
    if has_data and len(cluster.members) - len(empty) < cluster.quorum:
        # The remedy leaves the choice among several survivors to the operator. The longest log need not be the
        # newest, and a member that is down may have a newer one.
        survivors = cluster.members.keys() - empty
        best = names(survivors) if len(survivors) == 1 else f"the one of {names(survivors)} with the newest log"
        yield Finding(
            "quorum without data",
            tuple(empty),
            f"No leader can be elected: the data of {names(empty)} is missing, and the rest are not a quorum.",
            f"If a disk is just unmounted, mount it and restart. Otherwise stop {best}, make it the only "
            "member (see zmqraft data recover --help), and restart it. Its empty peers then rejoin automatically.",
            blocks_writes=True,
            transient=True,
        )
        return
    for peer in cluster.zmqraft_peers:
        if (waiting := peer.report.admission) is None:
            continue
        awaited = waiting.waiting_for
        rejection_reasons = [rejection.reason for rejection in peer.report.rejections.values()]
        if Rejection.WRONG_STATE_MACHINE in rejection_reasons:
            continue  # Another check reports the cause.
        if peer.id not in cluster.members:
            awaits_leader = cluster.leader is not None and cluster.leader.peer.id in awaited
            if awaits_leader:
                # The members reject the unknown key of a non-member, so the leader only seems to be unreachable.
                # Another check reports this peer.
                continue
        remedy = _admission_remedy(cluster, peer, waiting, has_data)
        blocks_writes = cluster.voter_count < cluster.quorum and not refusing_members(cluster)
        yield Finding(
            "not admitted", (peer.id,), f"{waiting.message}.", remedy, blocks_writes=blocks_writes, transient=True
        )


def _admission_remedy(cluster: Cluster, peer: PeerResponse, admission: Admission, has_data: bool) -> str:
    """Return the remedy for a peer that may not vote yet. ``has_data`` is whether an admitted member has entries."""
    awaited = admission.waiting_for
    down = set(awaited) - {other.id for other in cluster.reachable}
    if down and (refusing_members(cluster) or unseen_quorum(cluster)):
        return f"Check that {peer.id} can reach {names(down)}, and that it has their secret and an authorized key."
    if not awaited and admission.state == "bootstrapping":
        return f"Check that {peer.id} lists all members. Only if no cluster exists: zmqraft bootstrap {cluster.option}"
    if not awaited:
        return (
            "It can vote once it has caught up with a leader that the other members follow. Do not replace "
            "another peer until then."
        )
    # A cluster exists, but this peer tries to found a new one with peers that are not members.
    if has_data and admission.state == "bootstrapping" and cluster.members.keys().isdisjoint(awaited):
        return f"Restart {peer.id} with the current members as its peers: zmqraft member list {cluster.option}"
    if down & cluster.foreign_ids:
        return _RESOLVE_SPLIT
    if not down:
        return f"Check that {peer.id} can reach {names(awaited)}, and that all have the same list of peers."
    if admission.state == "bootstrapping":
        return f"Start {names(down)}. Only if those peers have no data, run: zmqraft bootstrap {cluster.option}"
    if cluster.leader is not None and cluster.leader.peer.id in awaited:
        return f"Check that {peer.id} can reach the leader, {cluster.leader.peer.id}."
    if cluster.leader is not None:
        # The other members must confirm a zmq-raft leader's term, or record this member's return.
        return (
            f"Start {names(down)}. Only if that is permanently impossible, run: "
            f"zmqraft member remove {cluster.option} {' '.join(sorted(down))}"
        )
    return f"Start {names(down)} with the existing data. {_MAY_NEED_SPACE} {_LAST_RESORT}"


def leader(cluster: Cluster) -> Iterator[Finding]:
    """Report a cluster that has a quorum, but no leader."""
    has_quorum = cluster.voter_count >= cluster.quorum
    if known_leader_id(cluster) is None and has_quorum and not out_of_reach(cluster):
        changes = [change for peer in cluster.zmqraft_peers for change in peer.report.leaders]
        reason = "reason unknown"
        if changes:
            # Each change is (leader, term, time, reason). Report the reason for the latest change.
            *_, reason = max(changes, key=lambda change: change[2])
        yield Finding(
            "no leader",
            (),
            f"The cluster cannot accept writes: a quorum is up, but has no leader ({reason}).",
            "Check that the hosts can reach each other, and that none is overloaded.",
            blocks_writes=True,
            transient=True,
        )
