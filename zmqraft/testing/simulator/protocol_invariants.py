"""Checks how peers behave towards each other and towards clients.

`ProtocolInvariants` checks elections. A peer that hears a leader stays with it for a while. A peer that hears none
stands for election. Replies never state an outdated term. Whether a peer has heard its leader is derived from the
messages, not from the peer's own state. If that is uncertain, the peer gets the benefit of the doubt.

`Routes` checks that clients get an answer once their updates are applied. A leader owes an answer only for the latest
request for an update, and only if it has led since then in the same term.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from zmqraft import constants
from zmqraft.constants import ABSENT
from zmqraft.core.raft import Role
from zmqraft.protocol import Protocols, decode_uint
from zmqraft.testing.simulator.peer import SimulatedPeer

__all__ = ["ProtocolInvariants", "Routes", "Violation"]

_TINY_S = 1e-6
#: The number of requests to remember for each peer.
_REQUESTS_KEPT = 512


class Violation(AssertionError):  # noqa: N818
    """An invariant is broken. ``name`` identifies it, and is the same in every run."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(f"{name}: {message}")
        self.name = name


class ProtocolInvariants:
    """What each peer has heard and said. Times are those of the peer's own clock."""

    def __init__(self) -> None:
        # When a peer last heard its leader, the process it was then (its incarnation), and the term.
        self._heard: dict[str, tuple[float, int, int]] = {}
        # Since when a peer has been waiting for a leader, its role, and its incarnation.
        self._waiting: dict[str, tuple[float, Role, int]] = defaultdict(lambda: (0.0, Role.LEARNER, 0))
        # For how many more turns a peer may be affected by a leader's message other than AppendEntries, and for how
        # many it is free to leave its leader. Both are two turns, because one may have begun before the message
        # arrived.
        self._spoken_to: dict[str, int] = defaultdict(int)
        self._excused: dict[str, int] = defaultdict(int)
        # When the turn began in which a peer last answered a pre-vote, and its latest turn.
        self._answered_at: dict[str, float] = {}
        self._turned_at: dict[str, float] = {}

    def spoken_to(self, peer_id: str, message_type: bytes) -> None:
        """Record a leader's message other than AppendEntries. Its effect on the peer is not known."""
        self._spoken_to[peer_id] = 2
        if message_type != constants.COMMIT_NOTICE:
            # The leader hands over, or another one leads.
            self._heard.pop(peer_id, None)
            self._excused[peer_id] = 2

    def iteration_finished(self, peer: SimulatedPeer) -> None:
        """Check that a follower stands for election in time if it neither hears a leader nor votes (section 5.2)."""
        raft, in_iteration = peer.running.raft, peer.in_iteration
        is_spoken_to = self._spoken_to[peer.id] > 0
        if not in_iteration:
            for turns in (self._spoken_to, self._excused):
                if turns[peer.id]:
                    turns[peer.id] -= 1
        since, role, incarnation = self._waiting[peer.id]
        # A peer that gets a pre-vote may stand itself. In the same turn, a vote request with a higher term can make it
        # a follower again, so it was a candidate although its role never changed between turns.
        has_stood = self._answered_at.get(peer.id) == peer.iteration_began and peer.iteration_term < raft.current_term
        is_waiting = raft.role is role is Role.FOLLOWER and incarnation == peer.incarnation and not has_stood
        # A peer that was held up listens for another election timeout.
        was_paused = (
            peer.iteration_began - self._turned_at.get(peer.id, 0.0) > peer.settings.election_timeout_max / 1000
        )
        self._turned_at[peer.id] = peer.iteration_began
        if not (is_waiting and raft.is_configuration_known) or is_spoken_to or was_paused:
            self._waiting[peer.id] = (peer.iteration_began, raft.role, peer.incarnation)
        elif not in_iteration and peer.iteration_began - since > self._patience(peer):
            raise Violation("idle", f"{peer.id} has heard no leader since {since}, but does not stand for election")

    @staticmethod
    def _patience(peer: SimulatedPeer) -> float:
        # A peer that is held up for less than a timeout, just before it would stand, then waits for another one.
        longest = 3 * peer.settings.election_timeout_max + constants.ELECTION_TIMEOUT_START_EXTRA_MS
        return longest / 1000 + 3 * peer.disk_allowance + _TINY_S

    def _waits_anew(self, peer: SimulatedPeer) -> None:
        self._waiting[peer.id] = (peer.iteration_began, peer.running.raft.role, peer.incarnation)

    def vote_replied(self, peer: SimulatedPeer, term: int, *, granted: bool, is_pre_vote: bool) -> None:
        """Check that a peer states its latest term (section 5.1), and does not move to a candidate's term while it
        hears a leader (end of section 6)."""
        if term < peer.iteration_term:
            raise Violation("stated term", f"{peer.id} states term {term}, but was in term {peer.iteration_term}")
        heard_at, incarnation, heard_term = self._heard.get(peer.id, (0.0, 0, 0))
        since = peer.iteration_began - heard_at
        is_recent = 0 < since < peer.settings.election_timeout_min / 1000 - _TINY_S
        has_gone = max(heard_term, peer.iteration_term) < term
        if incarnation == peer.incarnation and has_gone and is_recent:
            raise Violation("disturbed", f"{peer.id} goes to term {term}, {since:.3f} s after it heard its leader")
        if granted:
            self._waits_anew(peer)
        elif is_pre_vote:
            self._answered_at[peer.id] = peer.iteration_began

    def append_replied(
        self, peer: SimulatedPeer, request: Sequence[bytes], reply: Sequence[bytes], *, is_repeated: bool
    ) -> None:
        """Record that the peer has heard its leader, if it replies in the leader's term to a new request."""
        term = Protocols.APPEND_ENTRIES.decode_response(reply)[0]
        if term == decode_uint(request[3]):
            self._waits_anew(peer)
            if not is_repeated and not self._excused[peer.id]:
                self._heard[peer.id] = (peer.iteration_began, peer.incarnation, term)
            elif term > self._heard.get(peer.id, (0.0, 0, term))[2]:
                del self._heard[peer.id]


@dataclass(frozen=True, slots=True)
class _Request:
    request_id: bytes
    frames: Sequence[bytes]
    incarnation: int
    term: int


class Routes:
    """The latest unanswered request for each update, by peer and request id."""

    def __init__(self) -> None:
        self._requests: dict[str, dict[bytes, _Request]] = defaultdict(dict)
        # The request id of the last update in each message with several, by the id of the message.
        self._last_ids: dict[bytes, bytes] = {}
        # The requests whose updates were applied in this turn.
        self._due: dict[str, list[_Request]] = defaultdict(list)

    def arrived(self, peer: SimulatedPeer, frames: Sequence[bytes], request_id: bytes) -> None:
        """Record a client's message with an update, or several of which the last one has this request id."""
        requests = self._requests[peer.id]
        if frames[1] != request_id:
            self._last_ids[frames[1]] = request_id
        requests.pop(request_id, None)
        if peer.running.raft.is_leader:
            requests[request_id] = _Request(request_id, frames, peer.incarnation, peer.running.raft.current_term)
            if len(requests) > _REQUESTS_KEPT:
                del requests[next(iter(requests))]

    def proposed(self, peer: SimulatedPeer, request_ids: Iterable[bytes]) -> None:
        """Record updates that come from a program and not from a client.

        If the peer has dropped the same update of a client before, it owes no answer.
        """
        for request_id in request_ids:
            self._requests[peer.id].pop(request_id, None)

    def replied(self, peer: SimulatedPeer, identity: bytes, message_id: bytes, reply: Sequence[bytes]) -> None:
        """Record a reply. If it only says that the update was accepted, another one must follow."""
        request_id = self._last_ids.get(message_id, message_id)
        request = self._requests[peer.id].get(request_id)
        if request is not None and [*request.frames[:2]] == [identity, message_id]:
            success, result, _ = Protocols.REQUEST_UPDATE.decode_response(reply)
            if not success or result is not ABSENT:
                del self._requests[peer.id][request_id]

    def applied(self, peer: SimulatedPeer, request_ids: Iterable[bytes]) -> None:
        """Record which updates a peer has applied."""
        requests = self._requests[peer.id]
        if due := [requests[each] for each in request_ids if each in requests]:
            self._due[peer.id] += due

    def iteration_finished(self, peer: SimulatedPeer) -> None:
        """After a turn, check that every request whose update was applied in it has its answer."""
        if not self._due:
            return
        engine = peer.running
        for request in self._due.pop(peer.id, ()):
            is_owed = (
                self._requests[peer.id].get(request.request_id) is request
                and (request.incarnation, request.term) == (peer.incarnation, engine.raft.current_term)
                and engine.raft.is_leader
                and not engine.transfer.in_progress
                and not any(frames is request.frames for _, frames in peer.inbox)
            )
            if is_owed:
                raise Violation(
                    "route", f"{peer.id} has applied update {request.request_id.hex()}, but does not answer"
                )
