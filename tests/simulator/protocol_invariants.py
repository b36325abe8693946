"""Invariants of the message exchange between peers, and between peers and clients.

`ProtocolInvariants` covers elections: leader stickiness, timely campaigns, and current terms in responses. Leader
contact is inferred from the messages, not from the peer's own state. Ambiguous cases are not violations.

`ResponseTracker` checks that clients get a response once their updates are applied. A leader must respond only to the
latest request for an update, and only if it has remained leader in the same term.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from zmqraft import constants
from zmqraft.constants import ABSENT
from zmqraft.core.raft import Role
from zmqraft.protocol import Protocols, decode_uint

__all__ = ["ProtocolInvariants", "ResponseTracker"]

_EPSILON_S = 1e-6
#: The number of recent requests kept per peer.
_REQUESTS_KEPT = 512


class ProtocolInvariants:
    """Tracks each peer's leader contact and votes. Times are on the peer's own clock."""

    def __init__(self) -> None:
        # The time, incarnation and term of each peer's last leader contact.
        self._leader_contact: dict[str, tuple[float, int, int]] = {}
        # The time, role and incarnation at which each peer's election timer was last reset.
        self._timer_resets: dict[str, tuple[float, Role, int]] = defaultdict(lambda: (0.0, Role.LEARNER, 0))
        # The remaining iterations in which a leader message other than AppendEntries may affect a peer. Grace periods
        # start at 2, because an iteration may already be in progress.
        self._message_grace: dict[str, int] = defaultdict(int)
        # The remaining iterations in which a peer is exempt from leader stickiness.
        self._stickiness_grace: dict[str, int] = defaultdict(int)
        # The start time of the iteration in which each peer last responded to a pre-vote.
        self._pre_vote_at: dict[str, float] = {}
        # The start time of each peer's latest iteration.
        self._last_iteration_at: dict[str, float] = {}
        # The start time of each peer's latest finished iteration. The checks also run after events between iterations.
        self._last_finished_at: dict[str, float] = {}

    def on_leader_message(self, peer_id: str, message_type: bytes) -> None:
        """Record a leader message other than AppendEntries, whose effect on the peer is unknown."""
        self._message_grace[peer_id] = 2
        if message_type != constants.COMMIT_NOTICE:
            # Leadership may have changed.
            self._leader_contact.pop(peer_id, None)
            self._stickiness_grace[peer_id] = 2

    def on_leader_down(self, peer_id: str) -> None:
        """Record that a peer has reason to end its leader lease. All other peers must keep theirs."""
        self._leader_contact.pop(peer_id, None)

    def after_iteration(self, peer: SimulatedPeer) -> None:
        """Check that a follower campaigns in time unless it has leader contact or grants a vote (Raft, §5.2)."""
        raft, in_iteration = peer.running.raft, peer.in_iteration
        has_grace = self._message_grace[peer.id] > 0
        if not in_iteration and self._last_finished_at.get(peer.id) != peer.iteration_start:
            self._last_finished_at[peer.id] = peer.iteration_start
            for remaining in (self._message_grace, self._stickiness_grace):
                if remaining[peer.id]:
                    remaining[peer.id] -= 1
        reset_at, role, incarnation = self._timer_resets[peer.id]
        # A pre-vote can make a peer campaign, and a vote request with a higher term can make it a follower again in the
        # same iteration. It was then a candidate, although no role change was visible.
        has_campaigned = (
            self._pre_vote_at.get(peer.id) == peer.iteration_start and peer.iteration_term < raft.current_term
        )
        is_waiting = raft.role is role is Role.FOLLOWER and incarnation == peer.incarnation and not has_campaigned
        # After a stall, a peer waits for another election timeout.
        was_paused = (
            peer.iteration_start - self._last_iteration_at.get(peer.id, 0.0) > peer.settings.election_timeout_max
        )
        self._last_iteration_at[peer.id] = peer.iteration_start
        if not (is_waiting and raft.is_configuration_known) or has_grace or was_paused:
            self._timer_resets[peer.id] = (peer.iteration_start, raft.role, peer.incarnation)
        elif not in_iteration and peer.iteration_start - reset_at > self._campaign_timeout(peer):
            raise Violation(
                "missed election", f"{peer.id} has had no leader contact since {reset_at}, but does not campaign"
            )

    @staticmethod
    def _campaign_timeout(peer: SimulatedPeer) -> float:
        # A stall shorter than a timeout, just before the peer would campaign, adds another timeout.
        longest = 3 * peer.settings.election_timeout_max + constants.ELECTION_TIMEOUT_START_EXTRA
        return longest + 3 * peer.timeout_extension + _EPSILON_S

    def _reset_timer(self, peer: SimulatedPeer) -> None:
        self._timer_resets[peer.id] = (peer.iteration_start, peer.running.raft.role, peer.incarnation)

    def on_vote_reply(self, peer: SimulatedPeer, term: int, *, granted: bool, is_pre_vote: bool) -> None:
        """Check that the response has the current term (Raft, §5.1), and check leader stickiness (§6)."""
        if term < peer.iteration_term:
            raise Violation("stale term", f"{peer.id} responds with term {term}, but was in term {peer.iteration_term}")
        contact_at, incarnation, contact_term = self._leader_contact.get(peer.id, (0.0, 0, 0))
        elapsed = peer.iteration_start - contact_at
        is_recent = 0 < elapsed < peer.settings.election_timeout_min - _EPSILON_S
        has_new_term = max(contact_term, peer.iteration_term) < term
        if incarnation == peer.incarnation and has_new_term and is_recent:
            raise Violation(
                "leader stickiness", f"{peer.id} moves to term {term} only {elapsed:.3f} s after leader contact"
            )
        if granted:
            self._reset_timer(peer)
        elif is_pre_vote:
            self._pre_vote_at[peer.id] = peer.iteration_start

    def on_append_reply(
        self, peer: SimulatedPeer, request: Sequence[bytes], reply: Sequence[bytes], *, is_repeated: bool
    ) -> None:
        """Record leader contact if the peer responds to a new request in the leader's term."""
        term = Protocols.APPEND_ENTRIES.decode_response(reply)[0]
        if term == decode_uint(request[3]):
            self._reset_timer(peer)
            if not is_repeated and not self._stickiness_grace[peer.id]:
                self._leader_contact[peer.id] = (peer.iteration_start, peer.incarnation, term)
            elif term > self._leader_contact.get(peer.id, (0.0, 0, term))[2]:
                del self._leader_contact[peer.id]


@dataclass(frozen=True, slots=True)
class _Request:
    request_id: bytes
    frames: Sequence[bytes]
    incarnation: int
    term: int
    overflow_count: int


def _overflow_count(peer: SimulatedPeer) -> int:
    """Return the number of requests that a leadership transfer had no room for. Their clients must retry."""
    return peer.running.dropped["too many requests during a transfer"]


class ResponseTracker:
    """Tracks the latest pending request for each update, by peer and request id."""

    def __init__(self) -> None:
        self._requests: dict[str, dict[bytes, _Request]] = defaultdict(dict)
        # The request id of the last update in each batched message, by message id.
        self._last_ids: dict[bytes, bytes] = {}
        # The requests whose updates were applied in the current iteration.
        self._due: dict[str, list[_Request]] = defaultdict(list)

    def on_request(self, peer: SimulatedPeer, frames: Sequence[bytes], request_id: bytes) -> None:
        """Record a client's request. For a batch, ``request_id`` is that of its last update."""
        requests = self._requests[peer.id]
        if frames[1] != request_id:
            self._last_ids[frames[1]] = request_id
        requests.pop(request_id, None)
        if peer.running.raft.is_leader:
            requests[request_id] = _Request(
                request_id, frames, peer.incarnation, peer.running.raft.current_term, _overflow_count(peer)
            )
            if len(requests) > _REQUESTS_KEPT:
                del requests[next(iter(requests))]

    def on_batch(self, peer: SimulatedPeer, request_ids: Iterable[bytes]) -> None:
        """Record the updates of a batch.

        The peer need not respond to an earlier client request with the same id, which it may have dropped.
        """
        for request_id in request_ids:
            self._requests[peer.id].pop(request_id, None)

    def on_reply(self, peer: SimulatedPeer, identity: bytes, message_id: bytes, reply: Sequence[bytes]) -> None:
        """Record a response. An interim "accepted" response leaves the request pending."""
        request_id = self._last_ids.get(message_id, message_id)
        request = self._requests[peer.id].get(request_id)
        if request is not None and [*request.frames[:2]] == [identity, message_id]:
            if reply[0] == constants.RESEND:
                del self._requests[peer.id][request_id]
                return
            success, result, _ = Protocols.REQUEST_UPDATE.decode_response(reply[:2])
            if not success or result is not ABSENT:
                del self._requests[peer.id][request_id]

    def on_apply(self, peer: SimulatedPeer, request_ids: Iterable[bytes]) -> None:
        """Record the updates that a peer has applied."""
        requests = self._requests[peer.id]
        if due := [requests[key] for key in request_ids if key in requests]:
            self._due[peer.id] += due

    def after_iteration(self, peer: SimulatedPeer) -> None:
        """Check that every update applied in this iteration has been acknowledged when it ends."""
        if not self._due or peer.in_iteration:
            return
        engine = peer.running
        for request in self._due.pop(peer.id, ()):
            is_missing = (
                self._requests[peer.id].get(request.request_id) is request
                and (request.incarnation, request.term) == (peer.incarnation, engine.raft.current_term)
                and engine.raft.is_leader
                and not engine.transfer.in_progress
                and request.overflow_count == _overflow_count(peer)
                and not any(frames is request.frames for _, frames in peer.inbox)
            )
            if is_missing:
                raise Violation(
                    "missing response", f"{peer.id} applied update {request.request_id.hex()}, but did not respond"
                )
