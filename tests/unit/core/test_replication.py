"""Replication rules beyond the paper: pipelining, commit notices, data loss, and the host's contract."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from support.virtual.bare_raft import (
    Terms,
    append,
    exchange,
    make_follower,
    make_leader,
    make_raft,
    propose,
    replicate,
    send,
)
from zmqraft.core.messages import (
    AppendReply,
    AppendToLog,
    CommitNotice,
    SendSnapshot,
)
from zmqraft.core.raft import Raft
from zmqraft.errors import InvariantError


def make_steady_leader() -> Raft:
    """Return a leader that has committed entry 1 with peer 2, and has not announced that yet."""
    leader = make_leader()
    exchange(leader, make_raft(own_id="2"))
    return leader


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda: make_raft(1, commit=2), "is outside"),
        (lambda: make_raft(2, term=1), "below the log's last term"),
        (lambda: make_raft(2).become_follower(1, 0.0, "test"), "below the current term"),
        (lambda: make_raft().become_leader(0.0), "cannot become leader"),
        (lambda: propose(make_raft(1)), "cannot propose entries"),
        (lambda: make_raft(1).propose_checkpoint(), "cannot propose a checkpoint"),
        (lambda: make_leader().propose(Terms(3, (1,)), [], 0.0), "cannot follow index"),
        (lambda: make_leader().propose(Terms(2, (2,)), [], 0.0), "have terms"),
        (lambda: make_raft().step_append_entries(replace(append(1), entries=Terms(2, (1,))), 0.0), "entries start at"),
        (lambda: make_raft(ids="1").log_synced(), "take_log_effects"),
        (lambda: make_raft(1).log_synced(1), "cannot sync"),
        (lambda: make_leader().log_synced(2), "cannot sync"),
        (lambda: make_raft(1, commit=1).on_snapshot_installed(1, 1, None), "cannot install"),
        (lambda: make_raft(ids="1").on_snapshot_installed(5, 1, None), "cannot install"),
    ],
)
def test_broken_host_contract_is_fatal(misuse: Callable[[], object], message: str) -> None:
    with pytest.raises(InvariantError, match=message):
        misuse()


def test_background_sync_commits_only_what_it_covers() -> None:
    leader = make_leader(ids="1")
    entries = Terms(leader.log.last_index + 1, (leader.current_term,) * 2)
    leader.propose(entries, [], 0.0)
    assert leader.take_log_effects() == [AppendToLog(entries)]
    for index in (entries.first_index, entries.last_index):
        leader.log_synced(index)
        assert leader.commit_index == index


def test_replaced_entries_are_not_durable() -> None:
    raft = make_raft(1, 1, 1)
    raft.step_append_entries(append(2, 1, 1, 2, 2), 0.0)
    assert raft.synced_index == 1


def test_snapshot_makes_its_entries_durable() -> None:
    raft = make_raft()
    raft.step_append_entries(append(1, 0, 0, 1, 1, 1), 0.0)
    raft.take_log_effects()
    raft.on_snapshot_installed(2, 1, None)
    assert raft.synced_index == 2


@pytest.mark.parametrize(("make", "pipelines"), [(make_leader, False), (make_steady_leader, True)])
def test_pipelines_only_new_entries_after_successful_probe(make: Callable[[], Raft], pipelines: bool) -> None:
    leader = make()
    assert send(leader, "2")
    assert send(leader, "2", 1.0) is None
    propose(leader)
    assert (send(leader, "2", 1.0) is not None) == pipelines


def test_leader_needs_no_heartbeat_timer_for_request_in_flight() -> None:
    leader = make_steady_leader()
    send(leader, "3")
    assert leader.next_deadline(0.0) == leader.heartbeat_deadline(0.0)
    send(leader, "2")
    assert leader.next_deadline(0.0) == leader.timing.election_max


@pytest.mark.parametrize("sender", ["2", "9"])
def test_ignores_unsolicited_reply(sender: str) -> None:
    leader = make_leader()
    leader.step_append_reply(sender, AppendReply(1, True), 0.0)
    assert leader.commit_index == 0


def test_stale_reply_causes_retransmission() -> None:
    leader = make_leader(1)
    request = send(leader, "2")
    leader.step_append_reply("2", AppendReply(1, True), 0.0)
    assert leader.commit_index == 0
    assert send(leader, "2") == request


def test_follower_that_lost_data_gets_no_entries_and_does_not_count() -> None:
    leader = make_leader(ids="12345")
    exchange(leader, make_raft(own_id="2"))
    propose(leader)
    emptied = make_raft(own_id="2")
    exchange(leader, emptied)
    assert send(leader, "2") is None
    exchange(leader, make_raft(own_id="3"))
    assert leader.commit_index == 0


def test_snapshot_transfer_continues_until_probe_at_end() -> None:
    leader = make_steady_leader()
    leader.log.compact(1)
    assert leader.message_to("3", 0.0) == SendSnapshot(1)
    leader.step_snapshot_reply("3", 1, None, 0.0)
    assert leader.message_to("3", 0.0) == SendSnapshot(1)
    leader.probe_at_end("3")
    assert send(leader, "3") == append(1, 1, 1, commit=1, leader="1")


@pytest.mark.parametrize("is_awaited", [False, True])
def test_commit_notice_is_delayed_unless_awaited(is_awaited: bool) -> None:
    leader = make_steady_leader()
    send(leader, "3")
    assert leader.message_to("2", 0.0, supports_notices=True) is None
    if is_awaited:
        leader.request_commit_notice("2", 1)
    due = leader.next_deadline(0.0)
    assert due == (0.0 if is_awaited else leader.timing.commit_notice)
    assert leader.message_to("2", due, supports_notices=True) == CommitNotice("1", 1, 1)
    assert leader.message_to("2", due, supports_notices=True) is None
    assert leader.next_deadline(due) == leader.heartbeat_deadline(0.0)


@pytest.mark.parametrize(("term", "index", "committed"), [(2, 1, 1), (2, 3, 2), (1, 3, 0), (3, 3, 0)])
def test_notice_commits_only_entries_verified_in_its_term(term: int, index: int, committed: int) -> None:
    raft = make_raft(1, 1, 1)
    raft.step_append_entries(append(2, 2, 1), 0.0)
    raft.step_heartbeat("2", term, 0.0)
    raft.step_commit_notice(CommitNotice("2", term, index), 0.0)
    assert raft.commit_index == committed


def test_notice_from_a_later_term_is_ignored() -> None:
    raft = make_follower()
    raft.step_commit_notice(CommitNotice("3", 3, 0), 0.0)
    assert (raft.current_term, raft.leader_id) == (2, "2")


def test_campaign_forgets_verified_entries() -> None:
    raft = make_raft()
    raft.step_append_entries(append(1, 0, 0, 1), 0.0)
    raft.become_candidate(1.0, "test")
    raft.step_commit_notice(CommitNotice("3", 2, 1), 1.0)
    assert raft.commit_index == 0


def test_conflicting_snapshot_discards_durable_entries() -> None:
    raft = make_follower(1, 1, 1)
    raft.on_snapshot_installed(2, 2, None)
    assert raft.synced_index == 2


def test_leader_must_not_contradict_snapshot() -> None:
    raft = make_follower()
    raft.on_snapshot_installed(2, 2, None)
    assert raft.step_append_entries(append(3, 2, 1, leader="9"), 1.0) is None
    with pytest.raises(InvariantError, match="committed entry has term 2"):
        raft.step_append_entries(append(3, 2, 1), 1.0)


def test_conflict_hint_skips_no_committed_entry() -> None:
    raft = make_raft(1, 1, 1, commit=2)
    assert raft.step_append_entries(append(2, 3, 2), 0.0) == AppendReply(2, False, conflict_index=3)


def test_commit_index_is_capped_for_peer_without_notices() -> None:
    assert send(make_steady_leader(), "3") == append(1, 0, 0, 1, commit=0, leader="1")


def test_reads_share_a_number_until_next_append() -> None:
    leader = make_steady_leader()
    send(leader, "2")
    number = leader.begin_read()
    assert leader.begin_read() == number
    assert send(leader, "2")
    assert leader.begin_read() > number


@pytest.mark.parametrize(("sender", "term", "committed"), [("2", 1, 1), ("2", 0, 0), ("9", 1, 0)])
def test_only_current_snapshot_reply_of_member_counts(sender: str, term: int, committed: int) -> None:
    leader = make_leader()
    leader.step_snapshot_reply(sender, term, 1, 0.0)
    assert leader.commit_index == committed


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_follower_counts_again_after_recovering_its_data(by_snapshot: bool) -> None:
    leader = make_steady_leader()
    index = propose(leader)
    exchange(leader, make_raft(own_id="2"))
    if by_snapshot:
        leader.step_snapshot_reply("2", 1, index, 0.1)
    else:
        exchange(leader, make_raft(1, 1, own_id="2"), 0.1)
    assert leader.commit_index == index


def test_snapshot_waits_for_appends_in_flight() -> None:
    leader = make_steady_leader()
    send(leader, "2")
    index = propose(leader)
    replicate(leader, make_raft(own_id="3"))
    leader.log.compact(index)
    assert leader.message_to("2", 0.0) is None
    leader.step_append_reply("2", AppendReply(1, True), 0.0)
    assert leader.message_to("2", 0.0) == SendSnapshot(1)


def test_snapshot_transfer_needs_no_heartbeat_timer() -> None:
    leader = make_steady_leader()
    leader.log.compact(1)
    assert leader.message_to("3", 0.0) == SendSnapshot(1)
    assert leader.next_deadline(0.0) > 0.0


def test_adopted_entries_are_written() -> None:
    leader = make_leader()
    entries = Terms(2, (1,))
    leader.log.append(2, entries.term_runs())
    leader.adopt_unwritten(entries)
    assert leader.take_log_effects() == [AppendToLog(entries)]
