"""Membership rules beyond the paper: non-members, admission, learners and removed peers."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from support.virtual.bare_raft import (
    Terms,
    append,
    make_follower,
    make_leader,
    make_raft,
    members,
    propose,
    replicate,
    sync,
)
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.messages import (
    AppendEntries,
    AppendToLog,
    CommitNotice,
    RequestVote,
    VoteReply,
)
from zmqraft.core.raft import Raft, Role, Timing


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(
            lambda raft, sender, term, now: raft.step_append_entries(append(term, leader=sender), now), id="append"
        ),
        pytest.param(lambda raft, sender, term, now: raft.step_install_snapshot(sender, term, 5, now), id="snapshot"),
        pytest.param(Raft.step_heartbeat, id="heartbeat"),
    ],
)
@pytest.mark.parametrize(
    ("make", "sender", "term", "now", "accepted"),
    [
        pytest.param(make_follower, "3", 3, 0.0, True, id="member in lease"),
        pytest.param(make_follower, "9", 3, 0.0, False, id="non-member in lease"),
        pytest.param(make_follower, "9", 3, 1.0, True, id="non-member after lease"),
        pytest.param(make_follower, "9", 2, 1.0, False, id="non-member in term of another leader"),
        pytest.param(make_leader, "9", 3, 1.0, False, id="non-member to leader without quorum"),
        pytest.param(make_follower, "1", 3, 1.0, False, id="own message"),
    ],
)
def test_which_leaders_are_accepted(
    step: Callable[..., object], make: Callable[[], Raft], sender: str, term: int, now: float, accepted: bool
) -> None:
    raft = make()
    expected = (sender, term) if accepted else (raft.leader_id, raft.current_term)
    for _ in range(2):  # The sender's own lease must not lock it out.
        assert bool(step(raft, sender, term, now)) == accepted
    assert (raft.leader_id, raft.current_term) == expected


@pytest.mark.parametrize("message", [append(2, 1, 2, leader="9"), append(2, 0, 0, 2, leader="9")])
@pytest.mark.parametrize(("commit", "leader_id"), [(0, "9"), (1, None)])
def test_ignores_non_member_that_contradicts_committed_entry(
    message: AppendEntries, commit: int, leader_id: str | None
) -> None:
    raft = make_raft(1, commit=commit)
    raft.step_append_entries(message, 0.0)
    assert raft.leader_id == leader_id


def test_admitted_peer_votes_only_in_later_terms() -> None:
    raft = make_raft(ids="1", is_admitted=False)
    assert raft.role is Role.LEARNER
    raft.admit(5, members("123"), 1.0)
    raft.tick(1.0)
    assert (raft.role, raft.configuration) == (Role.FOLLOWER, members("123"))
    assert raft.step_request_vote(RequestVote("2", 5, 0, 0), 1.0) == VoteReply(5, False)
    assert raft.step_request_vote(RequestVote("2", 6, 0, 0), 1.0) == VoteReply(6, True)


@pytest.mark.parametrize("ids", ["1", "123"])
def test_no_campaign_with_unknown_configuration(ids: str) -> None:
    raft = make_raft(1, ids=ids, is_configuration_known=False)
    raft.tick(1.0)
    raft.step_request_vote(RequestVote("2", 1, 0, 0, is_pre_vote=True), 1.0)
    assert raft.role is Role.FOLLOWER
    assert raft.tick_at > 1.0
    raft.step_heartbeat("2", 1, 1.0)
    raft.step_transfer_notice("2", 1, "1", "test", 1.0)
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize(("sender", "ids", "known"), [("2", "123", True), ("3", "123", False), ("2", "12", False)])
def test_leader_confirms_configuration_after_snapshot(sender: str, ids: str, known: bool) -> None:
    raft = make_follower()
    raft.on_snapshot_installed(5, 2, None)
    raft.confirm_configuration(sender, members(ids).urls)
    assert raft.is_configuration_known == known


@pytest.mark.parametrize("change", [members("12", old="1234"), members("1234")], ids=["joint", "final"])
def test_truncation_never_restores_guessed_members(change: ClusterConfiguration) -> None:
    raft = make_raft(is_configuration_known=False)
    raft.step_append_entries(replace(append(1, 0, 0, 1), configurations=[(1, change)]), 0.0)
    raft.step_append_entries(append(2, 0, 0, 2), 0.0)
    assert (raft.configuration, raft.is_configuration_known) == (members("1234"), True)


def test_role_follows_configuration() -> None:
    raft = make_raft(own_id="4", is_configuration_known=False)
    raft.step_append_entries(replace(append(1, 0, 0, 1), configurations=[(1, members("124", old="123"))]), 0.0)
    assert (raft.role, raft.removed, raft.is_configuration_known) == (Role.FOLLOWER, {"3"}, True)
    raft.step_append_entries(append(2, 0, 0, 2), 0.0)
    assert raft.role is Role.LEARNER
    sync(raft)
    raft.on_snapshot_installed(5, 2, (4, members("124")))
    assert raft.role is Role.FOLLOWER


@pytest.mark.parametrize(
    ("commit", "now", "role"), [(0, 1.0, Role.CANDIDATE), (0, 0.2, Role.LEARNER), (1, 1.0, Role.LEARNER)]
)
def test_removed_peer_campaigns_after_timeout_until_removal_commits(commit: int, now: float, role: Role) -> None:
    raft = make_raft()
    raft.step_append_entries(replace(append(1, 0, 0, 1, commit=commit), configurations=[(1, members("23"))]), 0.0)
    raft.step_request_vote(RequestVote("3", 1, 0, 0, is_pre_vote=True), now)
    assert raft.role is role
    raft.tick(2.0)
    assert raft.role is Role.LEARNER


@pytest.mark.parametrize(("own_id", "leader_id"), [("1", None), ("4", "3")])
def test_only_learner_without_leader_uses_hint(own_id: str, leader_id: str | None) -> None:
    raft = make_raft(own_id=own_id)
    raft.leader_hint = "3"
    assert raft.known_leader_id == leader_id
    raft.step_heartbeat("2", 1, 0.0)
    assert raft.known_leader_id == "2"


@pytest.mark.parametrize(("own_id", "first", "commit", "term"), [("4", 1, 2, 3), ("4", 2, 0, 1), ("1", 1, 0, 1)])
def test_fetched_entries_must_extend_committed_log_of_learner(own_id: str, first: int, commit: int, term: int) -> None:
    raft = make_raft(1, own_id=own_id)
    raft.step_committed_entries(Terms(first, (2, 3)), [], 0.0)
    assert (raft.commit_index, raft.current_term, raft.log.last_term) == (commit, term, term)


def test_learner_fetches_old_entries_that_overlap_its_snapshot() -> None:
    raft = make_follower(own_id="4")
    raft.on_snapshot_installed(2, 1, None)
    raft.step_committed_entries(Terms(1, (1, 1, 1)), [], 0.0)
    assert raft.take_log_effects() == [AppendToLog(Terms(3, (1,)))]
    assert (raft.current_term, raft.leader_id) == (2, "2")


def test_replicates_to_removed_peer_until_it_learns_of_commit() -> None:
    leader = make_leader()
    removed = make_raft(own_id="3")
    index = propose(leader, members("12"))
    replicate(leader, removed, make_raft(own_id="2"))
    assert set(leader.peer_urls) == {"2", "3"}
    replicate(leader, removed)
    assert removed.commit_index == index
    assert set(leader.peer_urls) == {"2"}


def test_gives_up_on_silent_removed_peer() -> None:
    leader = make_leader(ids="12")
    propose(leader, members("1"))
    leader.tick(10 * leader.timing.election_max)
    assert leader.is_leader
    assert not leader.peer_urls


def test_readded_peer_starts_without_match_index() -> None:
    leader = make_leader()
    replicate(leader, make_raft(own_id="3"))
    propose(leader, members("12"))
    propose(leader, members("123"))
    assert leader.progress["3"].match == 0
    assert not leader.departing_peers


def test_new_configuration_leaves_time_for_responses() -> None:
    leader = make_leader()
    leader.step_heartbeat_reply("2", 1, 1.0)
    leader.propose(Terms(2, (1,)), [(2, members("13", old="123"))], 1.0)
    assert leader.quorum_until > 1.0


def test_ignores_term_and_notice_of_refused_leader() -> None:
    raft = make_follower()
    raft.step_append_entries(append(2, 0, 0, 2), 0.0)
    raft.step_higher_term("9", 3, 0.0, from_leader=True)
    raft.step_commit_notice(CommitNotice("9", 2, 1), 0.0)
    assert (raft.current_term, raft.commit_index) == (2, 0)


def test_peer_has_no_election_timer_before_admission() -> None:
    raft = make_raft(is_admitted=False)
    raft.tick(1.0)
    assert raft.role is Role.LEARNER
    assert raft.tick_at == raft.next_deadline(1.0) == math.inf


def test_key_rotation_changes_url_and_keeps_match_index() -> None:
    leader = make_leader()
    replicate(leader, make_raft(own_id="2"))
    propose(leader, leader.configuration.joint_with((("1", "tcp://1"), ("2", "tcp://2?key=new"))))
    assert (leader.progress["2"].url, leader.progress["2"].match) == ("tcp://2?key=new", 1)


def test_leader_records_removals() -> None:
    leader = make_leader()
    propose(leader, members("12", old="123"))
    assert leader.removed == {"3"}
    assert not leader.is_removed


def test_follower_neither_completes_nor_confirms_joint_configuration() -> None:
    raft = make_follower()
    raft.on_snapshot_installed(5, 2, (4, members("12", old="123")))
    assert not raft.needs_final_configuration
    raft.on_snapshot_installed(9, 2, None)
    raft.confirm_configuration("2", members("123").urls)
    assert not raft.is_configuration_known


def with_pending_change(own_id: str, old: str | None = None) -> Raft:
    """Return a peer whose only entry removes peer 3, and is not committed."""
    raft = make_raft(own_id=own_id)
    raft.step_append_entries(replace(append(1, 0, 0, 1), configurations=((1, members("12", old)),)), 0.0)
    sync(raft)
    assert raft.configurations.previous == members("123")
    return raft


def test_restart_takes_the_removals_from_the_log_and_the_timing_from_the_host() -> None:
    old = with_pending_change("1", old="123")
    stored = {"configurations": old.configurations, "log": old.log, "current_term": 1, "voted_for": None}
    timing = Timing(election_min=5.0, election_max=6.0, election_start_extra=0.0)
    raft = Raft("1", **stored, commit_index=0, now=0.0, random=Random(1), timing=timing)
    assert raft.removed == {"3"}
    assert 5.0 <= raft.tick_at <= 6.0


def test_learner_that_was_never_a_member_does_not_campaign_during_a_removal() -> None:
    raft = with_pending_change("9")
    raft.step_request_vote(RequestVote("1", 1, 0, 0, is_pre_vote=True), 1.0)
    assert raft.role is Role.LEARNER


def test_commit_releases_the_previous_configuration() -> None:
    raft = with_pending_change("1")
    raft.step_append_entries(append(1, 1, 1, commit=1), 0.0)
    assert raft.configurations.previous is None


@pytest.mark.parametrize(("own_id", "term"), [("1", 3), ("9", 2)], ids=["member", "same term"])
def test_fetched_term_moves_only_a_learner_that_is_behind(own_id: str, term: int) -> None:
    raft = make_follower(own_id=own_id)
    raft.advance_learner_term(term, 0.0)
    assert (raft.current_term, raft.leader_id) == (2, "2")


def test_equal_term_is_not_a_higher_term() -> None:
    raft = make_follower()
    raft.step_higher_term(peer_id="3", term=2, now=10.0, from_leader=False)
    assert raft.leader_id == "2"
