"""Election rules beyond the paper: retries, early elections, leadership transfers and adaptive timeouts."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.virtual.bare_raft import (
    exchange,
    make_candidate,
    make_follower,
    make_leader,
    make_raft,
)
from zmqraft.core.messages import (
    RequestVote,
    VoteReply,
)
from zmqraft.core.raft import Raft, Role


def grants_pre_vote(raft: Raft, candidate_id: str, now: float = 0.0, *, last_index: int = 0) -> bool:
    """Request a pre-vote for a candidate whose entries are all from term 1."""
    request = RequestVote(candidate_id, raft.current_term, last_index, min(last_index, 1), is_pre_vote=True)
    reply = raft.step_request_vote(request, now)
    assert reply is not None
    return reply.granted


def make_pre_candidate() -> Raft:
    raft = make_raft(1, pre_vote=True)
    raft.become_pre_candidate(0.0, "test")
    return raft


@pytest.mark.parametrize(
    ("make", "term", "retries"), [(make_pre_candidate, 1, True), (make_candidate, 0, True), (make_candidate, 1, False)]
)
def test_retries_vote_request_unless_rejection_is_final(make: Callable[[], Raft], term: int, retries: bool) -> None:
    raft = make()
    request = raft.message_to("2", 0.0)
    raft.step_vote_reply("2", VoteReply(term, False), 0.0)
    assert raft.message_to("2", 0.0) is None
    assert raft.next_deadline(0.0) == (raft.timing.vote_retry if retries else raft.election_at)
    assert raft.message_to("2", raft.timing.vote_retry) == (request if retries else None)


@pytest.mark.parametrize(("make", "asks_again"), [(make_pre_candidate, False), (make_candidate, True)])
def test_new_pre_vote_reuses_only_pre_vote_requests(make: Callable[[], Raft], asks_again: bool) -> None:
    raft = make()
    raft.message_to("2", 0.0)
    raft.become_pre_candidate(1.0, "test")
    assert (raft.message_to("2", 1.0) is not None) == asks_again


def test_candidate_ignores_non_member() -> None:
    raft = make_candidate()
    assert raft.message_to("9", 0.0) is None
    raft.step_vote_reply("9", VoteReply(7, False), 0.0)
    assert (raft.role, raft.current_term) == (Role.CANDIDATE, 1)


def test_granting_a_vote_ends_pre_vote() -> None:
    raft = make_pre_candidate()
    assert raft.step_request_vote(RequestVote("2", 1, 1, 1), 0.0) == VoteReply(1, True)
    assert (raft.role, raft.in_pre_vote) == (Role.FOLLOWER, False)


def test_outdated_candidate_does_not_restart_election() -> None:
    raft = make_candidate(1)
    assert not grants_pre_vote(raft, "2", 1.0)
    raft.step_vote_reply("3", VoteReply(2, True), 1.0)
    assert raft.is_leader


def test_lease_and_recent_vote_expire_after_minimum_timeout() -> None:
    raft = make_follower()
    raft.step_request_vote(RequestVote("2", 2, 0, 0), 0.0)
    assert grants_pre_vote(raft, "3", raft.timing.election_min)


@pytest.mark.parametrize(("from_leader", "now", "term"), [(True, 0.0, 3), (False, 0.0, 2), (False, 1.0, 3)])
def test_lease_ignores_higher_term_of_candidate(from_leader: bool, now: float, term: int) -> None:
    raft = make_follower()
    raft.step_higher_term("3", 3, now, from_leader=from_leader)
    assert raft.current_term == term


def test_repeated_campaign_keeps_its_reason() -> None:
    raft = make_follower()
    raft.tick(1.0)
    raft.tick(2.0)
    assert raft.leader_change_reason == "no heartbeat from 2 for 1000 ms"


@pytest.mark.parametrize(("term", "reason"), [(1, "transfer"), (2, "reason unknown to 1")])
def test_follower_reports_reason_of_winning_campaign(term: int, reason: str) -> None:
    raft = make_raft()
    raft.step_request_vote(RequestVote("2", 1, 0, 0, reason="transfer"), 0.0)
    raft.step_heartbeat("2", term, 0.0)
    assert raft.leader_change_reason == reason


def test_leader_down_ends_lease_even_just_after_its_election() -> None:
    raft = make_raft(pre_vote=True)
    raft.step_request_vote(RequestVote("2", 1, 0, 0), 0.0)
    raft.step_heartbeat("2", 1, 0.0)
    assert not grants_pre_vote(raft, "3")
    raft.on_peer_down("2", 0.0)
    assert grants_pre_vote(raft, "3")


@pytest.mark.parametrize(
    ("down_id", "pre_vote", "is_early"), [("2", True, True), ("3", True, False), ("2", False, False)]
)
def test_early_election_requires_leader_down_and_pre_votes(down_id: str, pre_vote: bool, is_early: bool) -> None:
    raft = make_follower(pre_vote=pre_vote)
    raft.on_peer_down(down_id, 0.0)
    assert raft.in_early_election(0.0) == is_early
    assert not raft.in_early_election(1.0)
    raft.step_heartbeat("2", 2, 0.0)
    assert not raft.in_early_election(0.0)


def test_early_election_prefers_longer_log_then_lower_id() -> None:
    low = make_follower()
    high = make_follower(own_id="3")
    low.on_peer_down("2", 0.0)
    high.on_peer_down("2", 0.0)
    assert low.tick_at < high.tick_at < 0.1
    low.tick(0.1)
    high.tick(0.1)
    assert grants_pre_vote(high, "1", 0.1)
    assert not grants_pre_vote(low, "3", 0.1)
    assert grants_pre_vote(low, "3", 0.1, last_index=1)


def test_follower_yields_to_early_candidate() -> None:
    raft = make_follower()
    regular_deadline = raft.tick_at
    raft.on_peer_down("2", 0.0)
    assert grants_pre_vote(raft, "3")
    assert raft.tick_at == regular_deadline


@pytest.mark.parametrize(
    ("sender", "term", "role"), [("2", 2, Role.CANDIDATE), ("3", 2, Role.FOLLOWER), ("2", 1, Role.FOLLOWER)]
)
def test_only_current_leader_transfers_leadership(sender: str, term: int, role: Role) -> None:
    raft = make_follower()
    raft.step_transfer_notice(sender, term, "1", "test", 0.0)
    assert (raft.role, raft.in_pre_vote) == (role, False)


def test_transfer_lets_other_followers_vote() -> None:
    raft = make_follower()
    raft.step_transfer_notice("2", 2, "3", "test", 0.0)
    assert raft.step_request_vote(RequestVote("3", 3, 0, 0), 0.0) == VoteReply(3, True)


def test_learner_ignores_transfer() -> None:
    raft = make_follower(own_id="4")
    raft.step_transfer_notice("2", 2, "4", "test", 0.0)
    assert raft.role is Role.LEARNER


def test_only_unanswered_elections_double_timeout_extension() -> None:
    raft = make_candidate()
    raft.step_vote_reply("2", VoteReply(1, False), 0.0)
    for factor in (0, 1, 2, 4, 8, 10, 10):
        raft.tick(raft.tick_at)
        assert raft.timeout_extension == pytest.approx(factor * raft.timing.election_max)


@pytest.mark.parametrize("make", [make_follower, make_pre_candidate])
def test_timeout_before_election_adds_no_extension(make: Callable[[], Raft]) -> None:
    raft = make()
    raft.tick(1.0)
    assert raft.timeout_extension == 0


@pytest.mark.parametrize(("latency", "extension"), [(0.1, 0.0), (0.25, 0.5)])
def test_slow_votes_extend_timeouts(latency: float, extension: float) -> None:
    raft = make_candidate()
    raft.message_to("2", 0.0)
    raft.step_vote_reply("2", VoteReply(1, True), latency)
    assert raft.timeout_extension == extension


def test_only_slow_quorum_extends_timeouts() -> None:
    leader = make_leader()
    exchange(leader, make_raft(own_id="2"), 0.25)
    exchange(leader, make_raft(own_id="3"), 0.3)
    assert leader.timeout_extension == 0.25


def test_slow_write_extends_timeouts_for_a_while() -> None:
    raft = make_follower()
    raft.record_write(1.0, 0.0)
    assert raft.tick_at == raft.election_timeout + 1.0
    raft.record_write(0.2, 29.0)
    assert raft.timeout_extension == 1.0
    raft.tick(30.0)
    assert raft.timeout_extension == 0
    assert raft.tick_at > 30.0


@pytest.mark.parametrize("make", [make_follower, make_leader])
def test_stall_restarts_timeout_once(make: Callable[[], Raft]) -> None:
    raft = make()
    raft.record_stall(1.0)
    raft.tick(1.0)
    assert raft.leader_id is not None
    raft.record_stall(2.0)
    raft.tick(2.0)
    assert raft.leader_id is None


def test_stepping_down_keeps_vote_and_stops_replication() -> None:
    raft = make_leader()
    raft.step_down(1.0, "shutdown")
    assert (raft.voted_for, raft.leader_change_reason) == ("1", "shutdown")
    assert raft.message_to("2", 1.0) is None
    assert raft.tick_at > 1.0


def test_former_candidate_ignores_late_vote() -> None:
    raft = make_candidate()
    raft.step_heartbeat("2", 1, 0.0)
    raft.step_vote_reply("3", VoteReply(1, True), 0.0)
    assert raft.leader_id == "2"


def test_ignores_own_vote_request() -> None:
    assert make_raft().step_request_vote(RequestVote("1", 1, 0, 0), 0.0) is None


def test_next_pre_vote_uses_highest_known_term() -> None:
    raft = make_pre_candidate()
    raft.step_vote_reply("2", VoteReply(7, False), 0.0)
    raft.tick(1.0)
    assert (raft.current_term, raft.in_pre_vote) == (7, True)


def test_candidate_rejects_pre_vote_just_after_voting_for_itself() -> None:
    assert not grants_pre_vote(make_candidate(), "2")


def test_first_timeout_leaves_time_for_leader_to_connect() -> None:
    raft = make_raft()
    assert raft.tick_at == raft.election_timeout + raft.timing.election_start_extra


@pytest.mark.parametrize(("sender", "term", "stays"), [("2", 1, True), ("2", 0, False), ("9", 1, False)])
def test_only_current_reply_of_member_counts_as_contact(sender: str, term: int, stays: bool) -> None:
    leader = make_leader()
    leader.step_heartbeat_reply(sender, term, 1.0)
    leader.tick(1.0)
    assert leader.is_leader == stays
