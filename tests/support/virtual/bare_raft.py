"""Helpers that drive the Raft core without a host.

By default, the peer under test is peer 1 of three. Times are in seconds. Peers start at 0, and their first election
timeout expires before 1.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.core.log_terms import LogTerms
from zmqraft.core.messages import (
    AppendEntries,
    RequestVote,
    SendAppend,
)
from zmqraft.core.raft import Raft


@dataclass(frozen=True)
class Terms:
    """Log entries reduced to their terms, which are all that the core uses."""

    first_index: int
    terms: tuple[int, ...] = ()

    def __len__(self) -> int:
        return len(self.terms)

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.terms) - 1

    def term_runs(self) -> list[tuple[int, int]]:
        pairs = zip((None, *self.terms), self.terms, strict=False)
        return [(index, term) for index, (before, term) in enumerate(pairs, self.first_index) if term != before]

    def slice(self, first: int, last: int) -> Terms:
        return Terms(first, self.terms[first - self.first_index : last - self.first_index + 1])


def members(ids: str, old: str | None = None) -> ClusterConfiguration:
    """Return a configuration with these peers, or the joint one for a change from ``old``."""
    new, before = (tuple((peer_id, f"tcp://{peer_id}") for peer_id in each) for each in (ids, old or ""))
    return ClusterConfiguration(new, before or None)


def make_raft(
    *terms: int,
    own_id: str = "1",
    ids: str = "123",
    term: int | None = None,
    voted_for: str | None = None,
    pre_vote: bool = False,
    commit: int = 0,
    is_admitted: bool = True,
    is_configuration_known: bool = True,
) -> Raft:
    """Return a peer that has just started with these entries on its disk."""
    return Raft(
        own_id,
        configurations=ConfigurationHistory(members(ids)),
        log=LogTerms(last_index=len(terms), runs=Terms(1, terms).term_runs()),
        current_term=max(terms, default=0) if term is None else term,
        voted_for=voted_for,
        commit_index=commit,
        now=0.0,
        random=Random(1),
        prevent_spiral_elections=pre_vote,
        is_admitted=is_admitted,
        is_configuration_known=is_configuration_known,
    )


def make_candidate(*terms: int, ids: str = "123") -> Raft:
    """Return peer 1 as a candidate that has no votes except its own."""
    raft = make_raft(*terms, ids=ids)
    raft.become_candidate(0.0, "test")
    return raft


def make_leader(*terms: int, ids: str = "123") -> Raft:
    """Return peer 1 as the leader of a new term, with the first entry of that term on its disk."""
    raft = make_raft(*terms, ids=ids)
    elect(raft, *(make_raft(own_id=peer_id, ids=ids) for peer_id in ids[1:]))
    assert raft.is_leader
    return raft


def elect(candidate: Raft, *voters: Raft, now: float = 0.0) -> None:
    """Start an election, and request votes from these peers."""
    candidate.become_candidate(now, "test")
    for voter in voters:
        message = candidate.message_to(voter.id, now)
        if isinstance(message, RequestVote):
            reply = voter.step_request_vote(message, now)
            assert reply is not None
            candidate.step_vote_reply(voter.id, reply, now)
    sync(candidate)


def sync(raft: Raft) -> None:
    """Persist the log, as the host would."""
    raft.take_log_effects()
    raft.log_synced()


def propose(leader: Raft, configuration: ClusterConfiguration | None = None) -> int:
    """Append an entry to the leader's log and return its index."""
    index = leader.log.last_index + 1
    leader.propose(Terms(index, (leader.current_term,)), [(index, configuration)] if configuration else [], 0.0)
    sync(leader)
    return index


def send(leader: Raft, peer_id: str, now: float = 0.0, *, count_max: int | None = None) -> AppendEntries | None:
    """Send the leader's next append, if there is one. The host may send fewer entries than the core offers."""
    message = leader.message_to(peer_id, now)
    if not isinstance(message, SendAppend):
        return None
    first, changed_at = message.prev_index + 1, leader.configurations.current_index
    counts = [count for count in (message.count_max, count_max) if count is not None]
    last = min([message.last_index, *(message.prev_index + count for count in counts)])
    leader.append_sent(peer_id, message, last)
    return AppendEntries(
        leader.id,
        message.term,
        message.prev_index,
        message.prev_term,
        message.commit_index,
        Terms(first, tuple(terms_of(leader, first, last))),
        ((changed_at, leader.configuration),) if first <= changed_at <= last else (),
    )


def exchange(leader: Raft, follower: Raft, now: float = 0.0, *, count_max: int | None = None) -> bool:
    """Deliver the leader's next append and the reply to it. Return whether there was anything to send."""
    request = send(leader, follower.id, now, count_max=count_max)
    if request is None:
        return False
    reply = follower.step_append_entries(request, now)
    sync(follower)
    assert reply is not None
    leader.step_append_reply(follower.id, reply, now)
    return True


def replicate(leader: Raft, *followers: Raft, now: float = 0.0) -> None:
    """Send appends to these followers until the leader has nothing more for them."""
    for follower in followers:
        while exchange(leader, follower, now):
            pass


def append(
    term: int, prev_index: int = 0, prev_term: int = 0, *terms: int, commit: int = 0, leader: str = "2"
) -> AppendEntries:
    """Return an append with entries of these terms, or a heartbeat."""
    return AppendEntries(leader, term, prev_index, prev_term, commit, Terms(prev_index + 1, terms))


def terms_of(raft: Raft, first: int = 1, last: int | None = None) -> list[int]:
    """Return the terms in a peer's log."""
    last = raft.log.last_index if last is None else last
    return [raft.log.term_at(index) or 0 for index in range(first, last + 1)]


def make_follower(*terms: int, own_id: str = "1", pre_vote: bool = True) -> Raft:
    """Return a peer that has had a heartbeat from peer 2, the leader of term 2, at time 0."""
    raft = make_raft(*terms, own_id=own_id, pre_vote=pre_vote)
    assert raft.step_heartbeat("2", 2, 0.0)
    return raft
