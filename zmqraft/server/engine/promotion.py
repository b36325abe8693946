"""Promotion of learners to voting members.

A new peer starts as a *learner*: it copies the log, but does not vote until it is *admitted* (see `Admission`).
Admission needs a leader. So if a quorum depended on a peer that is not admitted yet, the cluster could become
permanently unavailable. The leader therefore polls each new peer before it adds the peer (compare thesis §4.2.1). A
*report* is the response to such a poll.

New peers come from two sources. An operator may request a membership change. And the leader automatically adds the
*listed* peers, which are those in its ``peers`` setting, unless they were ever removed.
"""

from __future__ import annotations

import contextlib

from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.quorum import is_quorum
from zmqraft.core.raft import Raft
from zmqraft.errors import RESYNC_REMEDY
from zmqraft.protocol.peer_status import Rejection
from zmqraft.server.engine.clients.config_updates import ChangeRejectedError, ConfigChange, build_joint_config
from zmqraft.server.engine.peers.addresses import AddressBook
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.peers.polling import REPORT_TTL, Poller, PollResponse

#: Seconds without catch-up progress before a plain ConfigUpdate proceeds, if a quorum exists without the new peers.
_GRACE_PERIOD = 1.0
#: Seconds without catch-up progress before a change is rejected, if it cannot proceed without the new peers.
_TIMEOUT = 8.0


def _is_ready(peer_id: str, report: PollResponse) -> bool:
    """Return whether a learner's report shows that it can become a member."""
    # After a promotion that was never committed, the peer considers itself a member and stops catching up. Its joint
    # configuration then has the peer only among the new members.
    old_members = report.configuration.voters[0]
    was_promoted = peer_id in report.configuration and peer_id not in old_members
    return report.record.is_admitted and (report.is_caught_up or was_promoted)


class Promotion:
    """The leader's decisions on when to add learners. Times are in seconds."""

    def __init__(self, raft: Raft, addresses: AddressBook, identities: Identities, poller: Poller) -> None:
        self._raft = raft
        self._addresses = addresses
        self._identities = identities
        self._poller = poller
        # The operator's change that waits for its new peers.
        self._change: ClusterConfiguration | None = None
        # The downloaded bytes and the last index of each new peer.
        self._copied: dict[str, tuple[int, int]] = {}
        # The time at which `_copied` last changed.
        self._progress_at = 0.0

    def candidates(self, change: ClusterConfiguration | None, now: float) -> dict[str, str]:
        """Return the URLs of the peers that the peer list or ``change`` would add, by id."""
        listed = self._addresses.listed_non_members()
        if change is None:
            return listed
        return listed | self._awaited_peers(change, now)

    def _awaited_peers(self, change: ClusterConfiguration, now: float) -> dict[str, str]:
        """Return the URLs of the peers that a change must wait for: new peers, and members that may not be admitted."""
        if not change.is_joint:
            return {}
        rejections = self._identities.rejections(now)
        never_acknowledged = {peer_id for peer_id, progress in self._raft.progress.items() if progress.match == 0}
        awaited = {}
        for peer_id, url in change.peers:
            is_new = peer_id not in self._raft.configuration
            # A rejection is (reason, id of the peer that has responded).
            says_unadmitted = rejections.get(peer_id) == (Rejection.NOT_ADMITTED, peer_id)
            may_be_unadmitted = says_unadmitted or peer_id in never_acknowledged
            if peer_id != self._raft.id and (is_new or may_be_unadmitted):
                awaited[peer_id] = url
        return awaited

    def _former_members_behind(self, awaited: dict[str, str], now: float) -> set[str]:
        """Return the new peers that are admitted, but have not caught up. A former member stays admitted forever."""
        behind = set()
        for peer_id, report in self._poller.recent(now).items():
            is_new = peer_id in awaited and peer_id not in self._raft.configuration
            # zmq-raft does not report whether it has caught up.
            if is_new and report.is_zmqraft and report.record.is_admitted and not _is_ready(peer_id, report):
                behind.add(peer_id)
                if peer_id in report.configuration:
                    # It has missed its removal, and does not copy the log while it considers itself a member.
                    self._raft.notify_removed(peer_id, awaited[peer_id], now)
        return behind

    def next_change(self, now: float) -> ClusterConfiguration | None:
        """Return the joint configuration that adds the listed learners that have caught up, or None."""
        raft = self._raft
        if not self._poller.reports:
            return None
        if raft.is_reconfiguring or raft.is_removed or not raft.has_committed_in_term:
            return None
        ready = {id for id, report in self._poller.recent(now).items() if _is_ready(id, report)}
        change = None
        for peer_id, url in self._addresses.listed_non_members().items():
            if peer_id in ready:
                base = change or raft.configuration
                peers = [*base.peers, (peer_id, url)]
                # Skip a listed peer that conflicts with the configuration, for example by reusing a member's URL.
                with contextlib.suppress(ChangeRejectedError):
                    change = build_joint_config(raft.configuration, peers)
        return change

    def can_start_change(self, request: ConfigChange, now: float) -> bool:
        """Return whether an operator's change may be proposed now.

        Raises:
            ChangeRejectedError: The change needs peers that are not admitted and are making no progress, or a new
                peer has another kind of state machine (see `Rejection.WRONG_STATE_MACHINE`).
        """
        raft = self._raft
        change = request.configuration
        reports = self._poller.recent(now)
        awaited = self._awaited_peers(change, now)
        admitted = {peer_id for peer_id, report in reports.items() if report.record.is_admitted}
        behind = self._former_members_behind(awaited, now) if request.requires_admission else set()
        admitted -= behind
        missing = awaited.keys() - admitted
        if not missing:
            return True
        mismatched = [peer_id for peer_id in self._identities.mismatched_peers(now) if peer_id in missing]
        if mismatched:
            raise ChangeRejectedError("Error", self._identities.explain_mismatch(mismatched))
        # Progress means that a missing peer has copied more bytes. A peer that has caught up does not count, although
        # it keeps copying new writes. Something else blocks its admission, possibly this very change.
        copying = {id: report for id, report in reports.items() if id in missing and not report.is_caught_up}
        copied = {id: (report.copied_size, report.last_index if id in behind else 0) for id, report in copying.items()}
        if change is not self._change or copied != self._copied:
            self._change = change
            self._copied = copied
            self._progress_at = now
        responsive = {
            peer_id for peer_id, progress in raft.progress.items() if now < progress.last_contact + REPORT_TTL / 2
        }
        available = {raft.id, *responsive, *admitted} - missing
        has_quorum = is_quorum(available, change.voters)
        missing_new = missing - raft.configuration.urls.keys()
        if has_quorum and not missing_new:
            # Waiting for peers that are members already would not make the cluster any more available.
            return True
        if has_quorum and not request.requires_admission:
            return now >= self._progress_at + _GRACE_PERIOD
        if now < self._progress_at + _TIMEOUT:
            return False
        if has_quorum:
            reason = (
                f"{', '.join(sorted(missing_new))} is unreachable or not admitted, and would count as a failed member; "
                "start new peers with the members' current addresses and keys, check their logs, and retry"
            )
        else:
            reason = (
                f"a quorum would need {', '.join(sorted(missing))}, which is unreachable or not admitted; "
                "start new peers and remove dead members first"
            )
        if missing_new:
            reason += (
                ". The data of a former member or a read replica may have only outdated keys and addresses. If that "
                f"applies to {', '.join(sorted(missing_new))}, resync it with the current configuration file: "
                f"{RESYNC_REMEDY}"
            )
        raise ChangeRejectedError("Error", reason)
