"""The rules of the Raft paper, section by section, tested against the bare core.

The paper is the extended version of "In Search of an Understandable Consensus Algorithm", and "thesis" is Ongaro's
dissertation. The tests are modeled on etcd's raft_paper_test.go.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from support.virtual.bare_raft import (
    Terms,
    append,
    elect,
    exchange,
    make_candidate,
    make_leader,
    make_raft,
    members,
    propose,
    replicate,
    send,
    sync,
    terms_of,
)
from zmqraft.core.messages import (
    AppendEntries,
    AppendReply,
    AppendToLog,
    RequestVote,
    SendSnapshot,
    SnapshotReply,
    TruncateLog,
    VoteReply,
)
from zmqraft.core.raft import Raft, Role
from zmqraft.errors import InvariantError

# --- 5.1: terms and roles -------------------------------------------------------------------------------------------


def test_starts_as_follower() -> None:
    raft = make_raft(1, 2)
    assert (raft.role, raft.current_term, raft.leader_id) == (Role.FOLLOWER, 2, None)


@pytest.mark.parametrize("make", [make_raft, make_candidate, make_leader])
@pytest.mark.parametrize(
    "step",
    [
        lambda raft: raft.step_append_entries(append(9), 1.0),
        lambda raft: raft.step_append_reply("2", AppendReply(9, False), 1.0),
        lambda raft: raft.step_request_vote(RequestVote("2", 9, 0, 0), 1.0),
        lambda raft: raft.step_install_snapshot("2", 9, 5, 1.0),
        lambda raft: raft.step_snapshot_reply("2", 9, None, 1.0),
    ],
    ids=["append", "append reply", "vote request", "snapshot", "snapshot reply"],
)
def test_higher_term_converts_to_follower(make: Callable[[], Raft], step: Callable[[Raft], object]) -> None:
    raft = make()
    step(raft)
    assert (raft.role, raft.current_term) == (Role.FOLLOWER, 9)


def test_vote_reply_with_higher_term_ends_candidacy() -> None:
    raft = make_candidate()
    raft.step_vote_reply("2", VoteReply(9, False), 0.0)
    assert (raft.role, raft.current_term) == (Role.FOLLOWER, 9)


def test_rejects_stale_term() -> None:
    raft = make_raft(term=5)
    assert raft.step_append_entries(append(4, 0, 0, 4), 0.0) == AppendReply(5, False)
    assert raft.step_request_vote(RequestVote("2", 4, 9, 4), 0.0) == VoteReply(5, False)
    assert raft.step_install_snapshot("2", 4, 9, 0.0) is SnapshotReply.STALE
    assert (terms_of(raft), raft.leader_id, raft.voted_for) == ([], None, None)


def test_second_leader_in_term_is_fatal() -> None:
    """This violates Election Safety (figure 3), so the peer must stop."""
    raft = make_raft()
    raft.step_append_entries(append(1, leader="2"), 0.0)
    with pytest.raises(InvariantError, match="two leaders in term 1"):
        raft.step_append_entries(append(1, leader="3"), 0.0)


# --- 5.2: elections -------------------------------------------------------------------------------------------------


def test_idle_leader_broadcasts_heartbeats() -> None:
    leader, followers = make_leader(), [make_raft(own_id="2"), make_raft(own_id="3")]
    replicate(leader, *followers)
    for follower in followers:
        assert send(leader, follower.id, 0.01) is None
        heartbeat = send(leader, follower.id, 0.1)
        assert heartbeat is not None
        assert len(heartbeat.entries) == 0


def test_heartbeats_prevent_election() -> None:
    raft = make_raft()
    for step in range(1, 20):
        raft.step_append_entries(append(1), step * 0.19)
        raft.tick(step * 0.19 + 0.18)
    assert (raft.role, raft.current_term) == (Role.FOLLOWER, 1)


def test_follower_starts_election_on_timeout() -> None:
    raft = make_raft(1, 1)
    raft.tick(1.0)
    assert (raft.role, raft.current_term, raft.voted_for) == (Role.CANDIDATE, 2, "1")
    request = RequestVote("1", 2, 2, 1, False, "no known leader")
    assert [raft.message_to(peer_id, 1.0) for peer_id in "123"] == [None, request, request]


def test_candidate_starts_new_election_on_timeout() -> None:
    raft = make_candidate()
    raft.step_vote_reply("2", VoteReply(1, False), 0.0)
    raft.step_vote_reply("3", VoteReply(1, False), 0.0)
    raft.tick(1.0)
    assert (raft.role, raft.current_term) == (Role.CANDIDATE, 2)


def test_election_timer_starts_at_first_vote_request() -> None:
    """Otherwise, a cluster with slow disks could never elect a leader."""
    raft = make_candidate()
    assert raft.message_to("2", 0.15) is not None  # timeouts last 0.2 to 0.3 seconds
    raft.tick(0.34)
    assert raft.current_term == 1
    raft.tick(0.46)
    assert raft.current_term == 2


@pytest.mark.parametrize(
    ("ids", "voters", "wins"),
    [("123", "", False), ("123", "2", True), ("1234", "2", False), ("12345", "2", False), ("12345", "35", True)],
)
def test_election_requires_majority(ids: str, voters: str, wins: bool) -> None:
    raft = make_candidate(ids=ids)
    for voter in ids[1:]:
        raft.step_vote_reply(voter, VoteReply(1, voter in voters), 0.0)
    assert raft.is_leader == wins


def test_single_peer_elects_itself_immediately() -> None:
    assert make_raft(1, ids="1").is_leader


def test_ignores_duplicate_and_stale_votes() -> None:
    raft = make_raft(ids="12345", term=1)
    raft.become_candidate(0.0, "test")
    for voter, term in (("2", 2), ("2", 2), ("3", 1), ("6", 2)):
        raft.step_vote_reply(voter, VoteReply(term, True), 0.0)
    assert raft.role is Role.CANDIDATE


@pytest.mark.parametrize(("voted_for", "granted"), [(None, True), ("2", True), ("3", False), ("1", False)])
def test_grants_one_vote_per_term(voted_for: str | None, granted: bool) -> None:
    raft = make_raft(term=1, voted_for=voted_for)
    assert raft.step_request_vote(RequestVote("2", 1, 0, 0), 0.0) == VoteReply(1, granted)
    assert raft.voted_for == ("2" if granted else voted_for)


def test_new_term_resets_vote() -> None:
    raft = make_raft(term=1, voted_for="3")
    assert raft.step_request_vote(RequestVote("2", 2, 0, 0), 0.0) == VoteReply(2, True)


def test_heartbeat_preserves_vote() -> None:
    raft = make_raft(term=1, voted_for="3")
    raft.step_append_entries(append(1, leader="3"), 0.0)
    assert raft.step_request_vote(RequestVote("2", 1, 0, 0), 1.0) == VoteReply(1, False)


@pytest.mark.parametrize(("term", "follows"), [(1, False), (2, True), (3, True)])
def test_candidate_falls_back_to_follower(term: int, follows: bool) -> None:
    raft = make_candidate(1)
    raft.step_append_entries(append(term), 0.0)
    assert (raft.role, raft.leader_id) == ((Role.FOLLOWER, "2") if follows else (Role.CANDIDATE, None))


def test_election_timeout_is_randomized() -> None:
    raft = make_raft()
    timeouts = set()
    for _ in range(50):
        raft.become_candidate(0.0, "test")
        timeouts.add(raft.next_deadline(0.0))
    assert len(timeouts) == 50
    assert 0.2 <= min(timeouts) < 0.22 < 0.28 < max(timeouts) <= 0.3


@pytest.mark.parametrize("reply", [VoteReply(1, granted=True), VoteReply(2, granted=False)], ids=["won", "lost"])
def test_backoff_after_slow_votes_ends_with_the_election(reply: VoteReply) -> None:
    """A former leader that kept the backoff would be late for the next election. See thesis §9.2."""
    raft = make_raft(pre_vote=True)
    raft.become_pre_candidate(0.0, "test")
    raft.message_to("2", 0.0)
    raft.step_vote_reply("2", VoteReply(0, granted=True), 1.0)
    raft.message_to("2", 1.0)
    assert raft.next_deadline(1.0) >= 1.5
    raft.step_vote_reply("2", reply, 1.0)
    raft.step_down(1.0, "test")
    assert raft.role is Role.FOLLOWER
    assert 1.2 <= raft.next_deadline(1.0) <= 1.3


def test_only_granted_vote_resets_election_timer() -> None:
    """See figure 2, "Followers"."""
    raft = make_raft(1)
    deadline = raft.next_deadline(0.0)
    raft.step_request_vote(RequestVote("2", 2, 0, 0), 0.4)
    assert raft.next_deadline(0.4) == deadline
    raft.step_request_vote(RequestVote("3", 2, 1, 1), 0.4)
    assert raft.next_deadline(0.4) > deadline


def test_leader_steps_down_without_quorum() -> None:
    """CheckQuorum fires after the maximum election timeout, 0.3 s (thesis §6.2)."""
    leader = make_leader()
    leader.tick(0.29)
    assert leader.is_leader
    leader.tick(0.31)
    assert (leader.role, leader.current_term, leader.leader_id) == (Role.FOLLOWER, 1, None)


# --- 5.3: replication -----------------------------------------------------------------------------------------------


def test_append_carries_previous_index_and_term() -> None:
    leader, followers = make_leader(1), [make_raft(1, own_id="2"), make_raft(1, own_id="3")]
    replicate(leader, *followers)
    propose(leader)
    for follower in followers:
        assert send(leader, follower.id) == AppendEntries("1", 2, 2, 2, 2, Terms(3, (2,)))


@pytest.mark.parametrize(
    ("ids", "stored_by", "committed"),
    [("1", "", True), ("123", "", False), ("123", "3", True), ("1234", "2", False), ("12345", "24", True)],
)
def test_commit_requires_majority(ids: str, stored_by: str, committed: bool) -> None:
    leader = make_leader(ids=ids)
    index = propose(leader)
    replicate(leader, *(make_raft(own_id=peer_id, ids=ids) for peer_id in stored_by))
    assert leader.commit_index == (index if committed else 0)


def test_leader_counts_itself_only_after_sync() -> None:
    """See thesis §10.2.1."""
    leader, follower = make_leader(), make_raft(own_id="2")
    replicate(leader, follower)
    leader.propose(Terms(2, (1,)), [], 0.0)
    replicate(leader, follower)
    assert leader.commit_index == 1
    sync(leader)
    assert leader.commit_index == 2


def test_follower_learns_commit_index() -> None:
    leader, follower = make_leader(), make_raft(own_id="2")
    index = propose(leader)
    replicate(leader, follower)
    assert follower.commit_index == index


def test_follower_commits_only_verified_entries() -> None:
    """Figure 2, AppendEntries, step 5: the entries after the last new one may conflict."""
    raft = make_raft(1, 1, 1)
    raft.step_append_entries(append(2, 1, 1, commit=3), 0.0)
    assert raft.commit_index == 1


def test_commit_index_is_monotonic() -> None:
    raft = make_raft(1, 1, 1)
    raft.step_append_entries(append(1, 3, 1, commit=3), 0.0)
    raft.step_append_entries(append(1, 3, 1, commit=1), 0.0)
    assert raft.commit_index == 3


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "success"),
    [(0, 0, True), (1, 1, True), (2, 2, True), (1, 2, False), (2, 1, False), (3, 2, False)],
)
def test_append_consistency_check(prev_index: int, prev_term: int, success: bool) -> None:
    raft = make_raft(1, 2)
    reply = raft.step_append_entries(append(3, prev_index, prev_term), 0.0)
    assert reply is not None
    assert reply.success == success
    assert terms_of(raft) == [1, 2]


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "sent", "log", "effects"),
    [
        (2, 2, (3,), [1, 2, 3], [AppendToLog(Terms(3, (3,)))]),
        (1, 1, (3, 4), [1, 3, 4], [TruncateLog(1), AppendToLog(Terms(2, (3, 4)))]),
        (0, 0, (1, 2, 3), [1, 2, 3], [AppendToLog(Terms(3, (3,)))]),
        (0, 0, (1,), [1, 2], []),
        (0, 0, (), [1, 2], []),
        (0, 0, (3,), [3], [TruncateLog(0), AppendToLog(Terms(1, (3,)))]),
    ],
    ids=["new", "conflict", "partly known", "known", "heartbeat", "all conflict"],
)
def test_follower_truncates_at_first_conflict(
    prev_index: int, prev_term: int, sent: tuple[int, ...], log: list[int], effects: list[object]
) -> None:
    """See figure 2, AppendEntries, steps 3 and 4."""
    raft = make_raft(1, 2)
    raft.step_append_entries(append(4, prev_index, prev_term, *sent), 0.0)
    assert terms_of(raft) == log
    assert raft.take_log_effects() == effects


@pytest.mark.parametrize(
    "terms",
    [
        (1, 1, 1, 4, 4, 5, 5, 6, 6),
        (1, 1, 1, 4),
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
        (1, 1, 1, 4, 4, 4, 4),
        (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
    ],
    ids="abcdef",
)
def test_figure_7_leader_repairs_follower_logs(terms: tuple[int, ...]) -> None:
    leader, follower = make_raft(1, 1, 1, 4, 4, 5, 5, 6, 6, 6, term=7), make_raft(*terms, own_id="2")
    elect(leader, make_raft(own_id="3"))
    replicate(leader, follower)
    assert terms_of(leader) == terms_of(follower) == [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 8]


def test_new_leader_resets_progress() -> None:
    """The next and match indexes are reinitialized after an election (figure 2)."""
    leader = make_leader()
    replicate(leader, make_raft(own_id="2"))
    elect(leader, make_raft(own_id="3"), now=1.0)
    assert terms_of(leader) == [1, 2]
    assert [(progress.match, progress.next) for progress in leader.progress.values()] == [(0, 2), (0, 2)]


def test_conflict_hint_for_short_log() -> None:
    raft = make_raft(1, 1)
    assert raft.step_append_entries(append(2, 7, 2), 0.0) == AppendReply(2, False, conflict_index=3)


def test_conflict_hint_skips_whole_term() -> None:
    raft = make_raft(1, 2, 2, 2)
    assert raft.step_append_entries(append(5, 4, 4), 0.0) == AppendReply(5, False, conflict_index=2)


def test_leader_retransmits_lost_entries() -> None:
    leader, follower = make_leader(), make_raft(own_id="2")
    replicate(leader, follower)
    index = propose(leader)
    lost = send(leader, "2")
    leader.appends_lost("2")
    assert lost is not None
    assert send(leader, "2") == lost
    assert lost.entries == Terms(index, (1,))


# --- 5.4.1: election restriction ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(3, 2, True), (4, 2, True), (2, 2, False), (1, 3, True), (9, 1, False), (0, 0, False)],
)
def test_votes_only_for_up_to_date_log(last_index: int, last_term: int, granted: bool) -> None:
    """The higher last term wins. If the last terms are equal, the longer log wins."""
    raft = make_raft(1, 1, 2)
    assert raft.step_request_vote(RequestVote("2", 5, last_index, last_term), 0.0) == VoteReply(5, granted)


# --- 5.4.2 and 5.4.3: entries of earlier terms ----------------------------------------------------------------------


def test_checkpoint_commits_entries_of_earlier_terms() -> None:
    leader, follower = make_leader(1, 2), make_raft(own_id="2")
    assert terms_of(leader) == [1, 2, 3]
    while leader.progress["2"].match < 2:
        exchange(leader, follower, count_max=1)
    assert (leader.commit_index, leader.has_committed_in_term) == (0, False)
    exchange(leader, follower)
    assert (leader.commit_index, leader.has_committed_in_term) == (3, True)


def make_figure_8() -> list[Raft]:
    """Return S1 to S5 in situation (c).

    S1 is the leader of term 4, and has replicated entry 2 of term 2 to a majority. Only S1 has its entry 3 of term 4.
    """
    logs = [(1, 2), (1, 2), (1,), (1,), (1, 3)]
    s1, s2, s3, s4, s5 = (
        make_raft(*terms, own_id=str(number), ids="12345", term=3) for number, terms in enumerate(logs, 1)
    )
    elect(s1, s5, s2, s3)
    exchange(s1, s2, count_max=0)
    while s3.log.last_index < 2:
        exchange(s1, s3)
    assert [terms_of(each) for each in (s1, s2, s3)] == [[1, 2, 4], [1, 2], [1, 2]]
    assert [s1.progress[peer_id].match for peer_id in "23"] == [2, 2]
    return [s1, s2, s3, s4, s5]


def test_figure_8d_replicated_entry_of_earlier_term_is_overwritten() -> None:
    s1, s2, s3, s4, s5 = make_figure_8()
    assert s1.commit_index == 0
    elect(s5, s2, s3, s4, now=1.0)
    replicate(s5, s1, s2, s3, s4, now=1.0)
    assert [terms_of(each) for each in (s1, s2, s3, s4)] == [[1, 3, 5]] * 4


def test_figure_8e_current_term_entry_commits_preceding_entries() -> None:
    s1, s2, s3, s4, s5 = make_figure_8()
    replicate(s1, s2, s3)
    assert s1.commit_index == 3
    elect(s5, s2, s3, s4, now=1.0)
    assert not s5.is_leader


def test_conflict_with_committed_entry_is_fatal() -> None:
    """This violates Leader Completeness (§5.4.3), so the peer must stop before it loses the entry."""
    raft = make_raft(1, 1)
    raft.step_append_entries(append(1, 2, 1, commit=2), 0.0)
    with pytest.raises(InvariantError, match="conflicts with a committed entry"):
        raft.step_append_entries(append(2, 1, 1, 2), 0.0)
    assert terms_of(raft) == [1, 1]


# --- 5.5: crashes ---------------------------------------------------------------------------------------------------


def test_requests_are_idempotent() -> None:
    raft = make_raft()
    vote, entries = RequestVote("2", 1, 0, 0), append(1, 0, 0, 1, 1)
    assert raft.step_request_vote(vote, 0.0) == raft.step_request_vote(vote, 0.0) == VoteReply(1, True)
    assert raft.step_append_entries(entries, 0.0) == raft.step_append_entries(entries, 0.0) == AppendReply(1, True)
    assert raft.take_log_effects() == [AppendToLog(Terms(1, (1, 1)))]


def test_follower_catches_up_after_crash() -> None:
    leader, follower = make_leader(), make_raft(own_id="2")
    replicate(leader, follower)
    for _ in range(3):
        propose(leader)
    send(leader, "2")
    restarted = make_raft(1, own_id="2")
    leader.appends_lost("2")
    replicate(leader, restarted)
    assert (terms_of(restarted), restarted.commit_index) == ([1, 1, 1, 1], 4)


# --- 6: membership changes ------------------------------------------------------------------------------------------

#: The change from peers 1, 2 and 3 to peers 1, 4 and 5.
JOINT = members("145", old="123")


def test_configuration_is_active_from_append_until_truncation() -> None:
    raft = make_raft()
    raft.step_append_entries(AppendEntries("2", 1, 0, 0, 0, Terms(1, (1,)), [(1, JOINT)]), 0.0)
    assert (raft.configuration, raft.commit_index) == (JOINT, 0)
    raft.step_append_entries(append(2, 0, 0, 2), 0.0)
    assert raft.configuration == members("123")


@pytest.mark.parametrize(("others", "enough"), [("23", False), ("45", False), ("24", True), ("35", True)])
def test_joint_configuration_requires_both_majorities(others: str, enough: bool) -> None:
    leader = make_leader()
    peers = [make_raft(own_id=peer_id) for peer_id in others]
    index = propose(leader, JOINT)
    replicate(leader, *peers)
    assert (leader.commit_index >= index) == enough
    elect(leader, *peers, now=1.0)
    assert leader.is_leader == enough


def test_final_configuration_follows_joint_commit() -> None:
    leader = make_leader()
    propose(leader, JOINT)
    assert (leader.is_reconfiguring, leader.needs_final_configuration) == (True, False)
    replicate(leader, make_raft(own_id="2"), make_raft(own_id="4"))
    assert (leader.is_reconfiguring, leader.needs_final_configuration) == (True, True)
    propose(leader, JOINT.final)
    assert (leader.is_reconfiguring, leader.needs_final_configuration) == (True, False)
    replicate(leader, make_raft(own_id="5"))
    assert (leader.is_reconfiguring, leader.needs_final_configuration) == (False, False)


def test_removed_leader_stays_until_final_commit() -> None:
    leader, two, three = make_leader(), make_raft(own_id="2"), make_raft(own_id="3")
    propose(leader, members("234", old="123"))
    replicate(leader, two, three)
    index = propose(leader, members("234"))
    replicate(leader, two)
    assert (leader.commit_index, leader.is_removed) == (index - 1, False)
    replicate(leader, three)
    assert (leader.commit_index, leader.is_removed) == (index, True)


def test_new_leader_completes_pending_change() -> None:
    raft, peers = make_raft(), [make_raft(own_id="2"), make_raft(own_id="4")]
    raft.step_append_entries(AppendEntries("2", 1, 0, 0, 0, Terms(1, (1,)), [(1, JOINT)]), 0.0)
    elect(raft, *peers, now=1.0)
    replicate(raft, *peers, now=1.0)
    assert raft.needs_final_configuration


@pytest.mark.parametrize("own_id", ["1", "6"], ids=["member", "not a member"])
def test_accepts_candidate_and_leader_outside_configuration(own_id: str) -> None:
    """The peer's own configuration may be stale."""
    raft = make_raft(own_id=own_id)
    assert raft.step_request_vote(RequestVote("7", 1, 0, 0), 0.0) == VoteReply(1, True)
    assert raft.step_append_entries(append(1, 0, 0, 1, leader="7"), 0.0) == AppendReply(1, True)


def test_leader_lease_rejects_vote_requests() -> None:
    """Removed peers receive no heartbeats, so they campaign. They must not disrupt the cluster."""
    leader, follower = make_leader(), make_raft(own_id="2")
    replicate(leader, follower)
    for raft in (leader, follower):
        assert raft.step_request_vote(RequestVote("3", 9, 9, 9), 0.19) == VoteReply(1, False)
        assert raft.step_request_vote(RequestVote("3", 9, 9, 9), 0.21) == VoteReply(9, True)


# --- 7: snapshots ---------------------------------------------------------------------------------------------------


def test_leader_sends_snapshot_for_compacted_entries() -> None:
    leader, follower = make_leader(1, 1, 1), make_raft(own_id="2")
    replicate(leader, make_raft(own_id="3"))
    leader.log.compact(3)
    exchange(leader, follower)
    assert leader.message_to("2", 0.0) == SendSnapshot(2)
    follower.on_snapshot_installed(3, 1, (0, members("123")))
    leader.step_snapshot_reply("2", 2, 3, 0.0)
    replicate(leader, follower)
    assert (follower.log.snapshot_index, follower.log.last_index, follower.commit_index) == (3, 4, 4)


@pytest.mark.parametrize(("snapshot_term", "last_index"), [(1, 3), (2, 2)])
def test_snapshot_retains_only_matching_suffix(snapshot_term: int, last_index: int) -> None:
    raft = make_raft(1, 1, 1)
    assert raft.step_install_snapshot("2", 2, 2, 0.0) is SnapshotReply.NEEDED
    raft.on_snapshot_installed(2, snapshot_term, (0, members("123")))
    assert (raft.log.snapshot_index, raft.log.last_index, raft.commit_index) == (2, last_index, 2)


def test_ignores_snapshot_of_committed_entries() -> None:
    raft = make_raft(1, 1, 1)
    raft.step_append_entries(append(1, 3, 1, commit=2), 0.0)
    assert raft.step_install_snapshot("2", 1, 2, 0.0) is SnapshotReply.NOT_NEEDED


def test_snapshot_restores_configuration() -> None:
    raft = make_raft()
    raft.on_snapshot_installed(5, 1, (4, members("145")))
    assert raft.configuration == members("145")


def test_votes_and_appends_use_snapshot_position() -> None:
    raft = make_raft(term=2)
    raft.on_snapshot_installed(5, 2, (0, members("123")))
    assert raft.step_request_vote(RequestVote("2", 3, 4, 2), 0.0) == VoteReply(3, False)
    assert raft.step_append_entries(append(3, 5, 2, 3), 0.0) == AppendReply(3, True)


def test_accepts_append_overlapping_snapshot() -> None:
    raft = make_raft(term=1)
    raft.on_snapshot_installed(5, 1, (0, members("123")))
    assert raft.step_append_entries(append(1, 2, 1, 1), 0.0) == AppendReply(1, True)
    assert raft.step_append_entries(append(1, 2, 1, 1, 1, 1, 1), 0.0) == AppendReply(1, True)
    assert raft.take_log_effects() == [AppendToLog(Terms(6, (1,)))]


# --- 8: reads -------------------------------------------------------------------------------------------------------


def test_read_requires_quorum() -> None:
    leader, peers = make_leader(ids="12345"), [make_raft(own_id=peer_id, ids="12345") for peer_id in "23"]
    replicate(leader, *peers)
    read = leader.begin_read()
    exchange(leader, peers[0])
    assert leader.confirmed_read() < read
    exchange(leader, peers[1])
    assert leader.confirmed_read() == read


def test_earlier_append_does_not_confirm_read() -> None:
    leader = make_leader()
    send(leader, "2")
    read = leader.begin_read()
    leader.step_append_reply("2", AppendReply(1, True), 0.0)
    assert leader.confirmed_read() < read


def test_joint_read_requires_both_majorities() -> None:
    leader = make_leader()
    propose(leader, members("145", old="123"))
    read = leader.begin_read()
    for peer_id, confirmed in (("2", 0), ("4", read)):
        send(leader, peer_id)
        leader.step_append_reply(peer_id, AppendReply(1, True), 0.0)
        assert leader.confirmed_read() == confirmed


def test_read_survives_lost_append() -> None:
    leader, follower = make_leader(), make_raft(own_id="2")
    replicate(leader, follower)
    read = leader.begin_read()
    assert send(leader, "2") is not None
    assert send(leader, "2") is None
    leader.appends_lost("2")
    assert exchange(leader, follower)
    assert leader.confirmed_read() == read


# --- thesis 9.6: pre-vote -------------------------------------------------------------------------------------------


def test_failed_pre_vote_keeps_term() -> None:
    raft = make_raft(1, pre_vote=True)
    raft.tick(1.0)
    assert raft.message_to("2", 1.0) == RequestVote("1", 1, 1, 1, True, "no known leader")
    for now in range(2, 10):
        raft.tick(now)
    assert (raft.role, raft.current_term, raft.voted_for) == (Role.CANDIDATE, 1, None)


def test_pre_vote_quorum_starts_election() -> None:
    raft = make_raft(1, pre_vote=True)
    raft.tick(1.0)
    raft.step_vote_reply("2", VoteReply(1, True), 1.0)
    assert (raft.role, raft.current_term, raft.voted_for) == (Role.CANDIDATE, 2, "1")
    assert raft.message_to("2", 1.0) == RequestVote("1", 2, 1, 1, False, "no known leader")


def test_election_term_exceeds_pre_vote_replies() -> None:
    raft = make_raft(1, pre_vote=True)
    raft.tick(1.0)
    raft.step_vote_reply("2", VoteReply(7, True), 1.0)
    assert raft.current_term == 8


def test_pre_vote_is_not_binding() -> None:
    raft = make_raft()
    for candidate in "23":
        request = RequestVote(candidate, 5, 0, 0, is_pre_vote=True)
        assert raft.step_request_vote(request, 0.0) == VoteReply(0, True)
    assert (raft.current_term, raft.voted_for) == (0, None)


def test_rejects_pre_vote_in_lease_or_after_recent_vote() -> None:
    follower, voter = make_raft(), make_raft()
    follower.step_append_entries(append(1), 0.0)
    voter.step_request_vote(RequestVote("2", 1, 0, 0), 0.0)
    for raft in (follower, voter):
        request = RequestVote("3", 1, 0, 0, is_pre_vote=True)
        assert raft.step_request_vote(request, 0.19) == VoteReply(1, False)
        assert raft.step_request_vote(request, 0.21) == VoteReply(1, True)


def test_more_up_to_date_peer_rejects_pre_vote_and_campaigns() -> None:
    raft = make_raft(1, 1, pre_vote=True)
    assert raft.step_request_vote(RequestVote("2", 1, 1, 1, is_pre_vote=True), 0.0) == VoteReply(1, False)
    assert (raft.role, raft.in_pre_vote) == (Role.CANDIDATE, True)
