"""Mutants of the core: elections, replication, commits and membership."""

from __future__ import annotations

from typing import Any

from support.mutant import Mutant, both, changed, replaced, without
from zmqraft.core import raft
from zmqraft.core.configuration import ConfigurationHistory
from zmqraft.core.progress import Progress
from zmqraft.core.raft import Raft
from zmqraft.server.engine.clients import config_updates
from zmqraft.server.engine.leadership_transfer import LeadershipTransfer
from zmqraft.server.engine.peers.remote_peer import RemotePeer

_PAPER = "unit/core/test_raft_paper.py"
_MEMBERSHIP, _REPLICATION = "simulation/engine/test_membership.py", "simulation/engine/test_replication.py"
_TRANSCRIPT = "simulation/test_transcripts.py::check_transcript"
_INSTALL, _OWN = "simulation/engine/test_install_snapshot.py", "simulation/engine/test_extension_messages.py"


def _only_new(original: Any) -> Any:
    return lambda ids, voters: original(ids, voters[-1:])


RAFT = (
    # --- votes and terms ---
    Mutant.of(
        "a peer forgets its vote",
        "2",
        changed(Raft, "_follow", "self.leader_id = leader_id", "self.leader_id, self.voted_for = leader_id, None"),
        (_TRANSCRIPT, {"name": "02_vote_outlives_the_leader"}),
    ),
    Mutant.of(
        "a candidate does not record its vote for itself",
        "4",
        changed(Raft, "become_candidate", "self.voted_for = self.id", "self.voted_for = None"),
        (_TRANSCRIPT, {"name": "04_candidate_keeps_its_own_vote"}),
    ),
    Mutant.of(
        "a late reply counts as the answer to a newer request",
        "5, 13, 16",
        both(
            changed(RemotePeer, "acknowledged_by", "if message[0][0] == message_id:", "if True:"),
            changed(Progress, "maybe_decrease", "max(wanted, self.match + 1)", "max(wanted, 1)"),
        ),
        (_TRANSCRIPT, {"name": "13_16_late_refusals"}),
    ),
    Mutant.of(
        "a refusal moves the next index below the match index",
        "13, 16",
        changed(Progress, "maybe_decrease", "max(wanted, self.match + 1)", "max(prev_index - 1, 1)"),
        (f"{_OWN}::TestPipelining::test_retransmits_lost_appends", {"lost": (0,)}),
    ),
    Mutant.of(
        "a refused vote states the old term",
        "6",
        changed(
            Raft,
            "step_request_vote",
            "return VoteReply(self.current_term, granted)",
            "return VoteReply(self.current_term - (not granted and self.current_term == request.term), granted)",
        ),
        (_TRANSCRIPT, {"name": "06_refusal_states_the_new_term"}),
    ),
    Mutant.of(
        "refusing a vote restarts the election timer",
        "W12",
        changed(
            Raft,
            "step_request_vote",
            "    if request.is_pre_vote:\n",
            "    self._restart_election_timer(now)\n    if request.is_pre_vote:\n",
        ),
        f"{_PAPER}::test_only_a_granted_vote_restarts_the_election_timer",
    ),
    Mutant.of(
        "a candidate's own vote does not count in a joint configuration",
        "7",
        changed(
            Raft,
            "_count_votes",
            "is_quorum(self._votes,",
            "is_quorum(self._votes - ({self.id} if self.configuration.is_joint else set()),",
        ),
        (_TRANSCRIPT, {"name": "07_alone_in_a_joint_configuration"}),
    ),
    Mutant.of(
        "a candidate with an older log gets the vote",
        "section 5.4.1",
        changed(
            Raft,
            "step_request_vote",
            "(request.last_term, request.last_index) < (self.log.last_term, self.log.last_index)",
            "False",
        ),
        (
            f"{_PAPER}::test_a_peer_votes_only_for_a_log_that_is_as_new_as_its_own",
            {"last_index": 2, "last_term": 2, "granted": False},
        ),
    ),
    Mutant.of(
        "peers vote although they hear a leader",
        "43, W12",
        changed(Raft, "_in_leader_lease", "if self.is_leader:", "return False\n    if self.is_leader:"),
        (_TRANSCRIPT, {"name": "43_partial_partition"}),
        f"{_PAPER}::test_a_peer_that_hears_a_leader_ignores_candidates",
    ),
    Mutant.of(
        "a removed peer can start elections",
        "35",
        both(
            changed(Raft, "_step_pre_vote", "return not is_behind", "return True"),
            changed(Raft, "_in_leader_lease", "if self.is_leader:", "return False\n    if self.is_leader:"),
        ),
        f"{_MEMBERSHIP}::test_removed_peer_does_not_disrupt_leader",
    ),
    Mutant.of(
        "elections begin without a pre-vote",
        "44",
        changed(Raft, "become_pre_candidate", "self.in_pre_vote = True", "return self.become_candidate(now, reason)"),
        f"{_PAPER}::test_a_peer_that_wins_no_pre_vote_keeps_its_term",
    ),
    Mutant.of(
        "a candidate with an older log wins the pre-vote",
        "33, 44",
        changed(Raft, "_step_pre_vote", "return not is_behind", "return True"),
        f"{_MEMBERSHIP}::TestUnknownSenders::test_elects_new_member_despite_outdated_candidate",
    ),
    Mutant.of(
        "a peer with a newer log does not stand for election itself",
        "44",
        changed(Raft, "_step_pre_vote", "if is_behind and is_free", "if False"),
        (_TRANSCRIPT, {"name": "44_candidate_in_the_middle_of_a_change"}),
    ),
    Mutant.of(
        "a leader without a majority does not step down",
        "W11",
        changed(Raft, "tick", "if now >= self.tick_at and", "if False and"),
        f"{_PAPER}::test_a_leader_that_reaches_no_majority_steps_down",
    ),
    # --- append and commit ---
    Mutant.of(
        "entries of older terms are committed by counting replicas",
        "8",
        changed(Raft, "_maybe_commit", "if self.log.term_at(index) != self.current_term:", "if False:"),
        (_TRANSCRIPT, {"name": "08_figure_8"}),
    ),
    Mutant.of(
        "every append truncates the log",
        "9, W2",
        changed(
            Raft,
            "_append_missing",
            "if conflict is not None:",
            "if self.commit_index <= request.prev_index < self.log.last_index:\n"
            "        self._truncate(request.prev_index)\n"
            "    elif conflict is not None:",
        ),
        (
            f"{_PAPER}::test_a_follower_removes_entries_only_from_the_first_conflict_on",
            {"prev_index": 0, "prev_term": 0, "sent": (1,), "log": [1, 2], "effects": []},
        ),
    ),
    Mutant.of(
        "a follower commits entries that it has not compared",
        "10, W2",
        changed(Raft, "step_append_entries", "min(request.commit_index, verified)", "request.commit_index"),
        f"{_PAPER}::test_a_follower_commits_only_entries_that_it_has_compared_with_the_leaders",
    ),
    Mutant.of(
        "a commit notice commits entries that were not compared",
        "10, W2",
        changed(Raft, "step_commit_notice", "self._verified_index", "self.log.last_index"),
        f"{_OWN}::TestCommitNotice::test_commits_only_matched_entries",
    ),
    Mutant.of(
        "a new leader keeps the match indexes of an older term",
        "12",
        both(
            changed(Raft, "become_follower", "self.progress = {}", "pass"),
            changed(Raft, "_begin_election", "self.progress = {}", "pass"),
        ),
        (_TRANSCRIPT, {"name": "12_match_of_another_term"}),
    ),
    Mutant.of(
        "a match index goes back",
        "11",
        changed(
            Progress,
            "maybe_update",
            "self.match = max(self.match, last_index)",
            "self.match = last_index if last_index % 5 else self.match - 1",
        ),
        (_TRANSCRIPT, {"name": "36_removed_wiped_added_again"}),
    ),
    Mutant.of(
        "an append below the snapshot is refused",
        "17, 18",
        changed(Raft, "step_append_entries", "if request.prev_index >= self.log.snapshot_index:", "if True:"),
        (_TRANSCRIPT, {"name": "17_18_compacted_log"}),
    ),
    Mutant.of(
        "an append below the commit index stops the peer",
        "W3",
        changed(
            Raft,
            "step_append_entries",
            "if request.prev_index > self.log.last_index:",
            "if request.prev_index < self.commit_index:\n"
            "        raise InvariantError('cowardly refusing')\n"
            "    if request.prev_index > self.log.last_index:",
        ),
        (_TRANSCRIPT, {"name": "w03_append_below_the_commit_index"}),
    ),
    Mutant.of(
        "a leader counts its own unsynced entries",
        "19",
        both(
            changed(Raft, "_maybe_commit", "= self.synced_index", "= self.log.last_index"),
            changed(
                Raft,
                "propose",
                "self._effects.append(AppendToLog(entries))",
                "self._effects.append(AppendToLog(entries))\n    self.synced_index = entries.last_index",
            ),
        ),
        f"{_PAPER}::test_a_leader_counts_itself_only_after_its_own_sync",
    ),
    Mutant.of(
        "a follower accepts a second leader in one term",
        "W25",
        changed(Raft, "_follow", "if self.is_leader or self.leader_id not in (None, leader_id):", "if False:"),
        f"{_PAPER}::test_a_second_leader_in_a_term_is_an_error",
    ),
    Mutant.of(
        "a conflict is resolved entry by entry, not term by term",
        "W26",
        changed(
            Raft,
            "_reject_append",
            "start = self.log.first_index_of_term_at(request.prev_index)",
            "start = request.prev_index",
        ),
        (_TRANSCRIPT, {"name": "w26_conflicts_term_by_term"}),
    ),
    Mutant.of(
        "a leader keeps sending to a follower that has lost its data",
        "28",
        changed(Raft, "_mark_data_lost", "progress.next = self.log.last_index + 1\n", "pass\n"),
        f"{_REPLICATION}::test_rolled_back_follower_gets_only_heartbeats",
    ),
    Mutant.of(
        "a follower that has lost its data counts for commits",
        "28",
        changed(Raft, "_maybe_commit", " if not each.has_lost_data", ""),
        (_TRANSCRIPT, {"name": "28_follower_that_lost_its_disk"}),
    ),
    Mutant.of(
        "a follower that has lost its data confirms reads",
        "28",
        changed(Progress, "maybe_decrease", "if prev_index <=", "self.read_acknowledged = read\n    if prev_index <="),
        "simulation/engine/test_read_index.py::test_rolled_back_follower_does_not_confirm_read",
    ),
    # --- snapshots ---
    Mutant.of(
        "conflicting entries stay in the log after a snapshot",
        "23",
        changed(
            Raft,
            "snapshot_installed",
            "if self.log.term_at(index) == term:",
            "if self.log.term_at(index) is not None:",
        ),
        (f"{_INSTALL}::test_snapshot_replaces_conflicting_log", {"term": 1}),
    ),
    Mutant.of(
        "a follower installs a snapshot below its commit index",
        "W4",
        changed(
            Raft,
            "step_install_snapshot",
            "SnapshotReply.NOT_NEEDED if index <= self.commit_index else SnapshotReply.NEEDED",
            "SnapshotReply.NEEDED",
        ),
        f"{_INSTALL}::test_ignores_stale_snapshot",
    ),
    Mutant.of(
        "after a snapshot without a configuration, a peer trusts its old one",
        "W6",
        changed(
            Raft, "snapshot_installed", "self.is_configuration_known = False", "self.is_configuration_known = True"
        ),
        f"{_INSTALL}::test_campaigns_only_with_confirmed_configuration",
    ),
    # --- membership ---
    Mutant.of(
        "members change without a joint configuration",
        "29",
        changed(
            config_updates,
            "change_to",
            "return current.joint_with(tuple(peers))",
            "return ClusterConfiguration(tuple(peers))",
        ),
        (_TRANSCRIPT, {"name": "29_two_changes_two_leaders"}),
    ),
    Mutant.of(
        "a joint configuration needs only the new majority",
        "section 6",
        both(lambda: replaced(raft, "is_quorum", _only_new), lambda: replaced(raft, "committed_index", _only_new)),
        (f"{_PAPER}::test_a_joint_configuration_needs_both_majorities", {"others": "45", "enough": False}),
    ),
    Mutant.of(
        "a configuration still counts after its entry was truncated",
        "30, W7",
        lambda: without(ConfigurationHistory, "truncate_after", False),
        (_TRANSCRIPT, {"name": "30_truncated_configuration"}),
    ),
    Mutant.of(
        "a new leader does not finish a membership change",
        "31, W9",
        changed(
            Raft,
            "needs_final_configuration",
            "self.is_leader and",
            "self.is_leader and self.log.term_at(self.configurations.current_index) == self.current_term and",
        ),
        (_TRANSCRIPT, {"name": "31_joint_configuration_is_taken_over"}),
    ),
    Mutant.of(
        "a new leader appends no checkpoint",
        "W9, 31",
        changed(
            Raft,
            "become_leader",
            "    self._effects.append(CheckpointToLog(index, self.current_term))\n"
            "    self.log.append(index, [(index, self.current_term)])\n",
            "",
        ),
        f"{_PAPER}::test_a_new_leader_commits_older_entries_with_the_first_one_of_its_own_term",
    ),
    Mutant.of(
        "the final configuration is appended before the joint one is committed",
        "32",
        changed(
            Raft,
            "needs_final_configuration",
            "self.configurations.current_index <= self.commit_index",
            "True",
        ),
        (_TRANSCRIPT, {"name": "32_final_waits_for_joint"}),
    ),
    Mutant.of(
        "peers vote only for members that they know",
        "33",
        changed(
            Raft,
            "step_request_vote",
            "if request.candidate_id == self.id:",
            "if request.candidate_id == self.id or request.candidate_id not in self.configuration:",
        ),
        (_TRANSCRIPT, {"name": "33_member_that_missed_the_change"}),
    ),
    Mutant.of(
        "a peer that is not a member refuses to vote",
        "34",
        changed(Raft, "step_request_vote", "and not is_behind", "and not is_behind and self.role is not Role.LEARNER"),
        (_TRANSCRIPT, {"name": "34_member_that_does_not_know_it"}),
    ),
    Mutant.of(
        "a removed leader steps down before its removal is committed",
        "W10",
        both(
            changed(Raft, "is_removed", "and not self.is_changing", ""),
            changed(LeadershipTransfer, "_leave_cluster", "if self._is_removal_applied or", "if True or"),
        ),
        (_TRANSCRIPT, {"name": "w10_removed_leader_steps_down_last"}),
    ),
    Mutant.of(
        "a leader takes a new peer for a removed one with the same id",
        "36",
        changed(Raft, "_update_progress", "del self.progress[peer_id]", "self.progress[peer_id].leaves_at = math.inf"),
        (_TRANSCRIPT, {"name": "36_removed_wiped_added_again"}),
    ),
)
