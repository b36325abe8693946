"""Mutants of the core: elections, replication, commits and membership."""

from __future__ import annotations

from typing import Any

from support.mutant import Mutant, RareMutant, UnsimulatedMutant, both, changed, replaced, transcript, without
from zmqraft.core import raft
from zmqraft.core.configuration import ConfigurationHistory
from zmqraft.core.progress import Progress
from zmqraft.core.raft import Raft
from zmqraft.server.engine.clients import config_updates
from zmqraft.server.engine.leadership_transfer import LeadershipTransfer
from zmqraft.server.engine.peers.remote_peer import RemotePeer

_PAPER = "unit/core/test_raft_paper.py"
_MEMBERSHIP, _REPLICATION = "simulation/engine/test_membership.py", "simulation/engine/test_replication.py"
_INSTALL, _EXTENSIONS = "simulation/engine/test_install_snapshot.py", "simulation/engine/test_extension_messages.py"


def _only_new(original: Any) -> Any:
    return lambda ids, voters: original(ids, voters[-1:])


RAFT = (
    # --- votes and terms ---
    Mutant(
        "a peer forgets its vote",
        "2",
        changed(Raft, "_follow", "self.leader_id = leader_id", "self.leader_id, self.voted_for = leader_id, None"),
        transcript("02_vote_survives_leader_change"),
    ),
    Mutant(
        "a candidate does not record its vote for itself",
        "4",
        changed(Raft, "become_candidate", "self.voted_for = self.id", "self.voted_for = None"),
        transcript("04_candidate_persists_own_vote"),
    ),
    Mutant(
        "a stale response is matched to a newer request",
        "5, 13, 16",
        both(
            changed(RemotePeer, "acknowledged_by", "if request.message_id == message_id:", "if True:"),
            changed(Progress, "maybe_decrease", "max(hint, self.match + 1)", "max(hint, 1)"),
        ),
        transcript("13_16_stale_rejections"),
    ),
    RareMutant(
        "a rejection moves the next index below the match index",
        "13, 16",
        changed(Progress, "maybe_decrease", "max(hint, self.match + 1)", "max(prev_index - 1, 1)"),
        (f"{_EXTENSIONS}::TestPipelining::test_retransmits_lost_appends", {"lost": (0,)}),
    ),
    Mutant(
        "a vote rejection carries the old term",
        "6",
        changed(
            Raft,
            "step_request_vote",
            "return VoteReply(self.current_term, granted)",
            "return VoteReply(self.current_term - (not granted and self.current_term == request.term), granted)",
        ),
        transcript("06_rejection_carries_new_term"),
    ),
    RareMutant(
        "rejecting a vote resets the election timer",
        "W12",
        changed(
            Raft,
            "step_request_vote",
            "    if request.is_pre_vote:\n",
            "    self._restart_election_timer(now)\n    if request.is_pre_vote:\n",
        ),
        f"{_PAPER}::test_only_granted_vote_resets_election_timer",
    ),
    Mutant(
        "a candidate's own vote does not count in a joint configuration",
        "7",
        changed(
            Raft,
            "_count_votes",
            "is_quorum(self._votes,",
            "is_quorum(self._votes - ({self.id} if self.configuration.is_joint else set()),",
        ),
        transcript("07_single_peer_joint_configuration"),
    ),
    Mutant(
        "a candidate with a stale log is granted the vote",
        "section 5.4.1",
        changed(
            Raft,
            "step_request_vote",
            "(request.last_term, request.last_index) < (self.log.last_term, self.log.last_index)",
            "False",
        ),
        (f"{_PAPER}::test_votes_only_for_up_to_date_log", {"last_index": 2, "last_term": 2, "granted": False}),
    ),
    Mutant(
        "peers vote during a leader lease",
        "43, W12",
        changed(Raft, "_in_leader_lease", "if self.is_leader:", "return False\n    if self.is_leader:"),
        transcript("43_partial_partition"),
        f"{_PAPER}::test_leader_lease_rejects_vote_requests",
    ),
    Mutant(
        "a removed peer can start elections",
        "35",
        both(
            changed(Raft, "_step_pre_vote", "return not is_behind", "return True"),
            changed(Raft, "_in_leader_lease", "if self.is_leader:", "return False\n    if self.is_leader:"),
        ),
        f"{_MEMBERSHIP}::test_removed_peer_does_not_disrupt_leader",
    ),
    # Only disrupts or delays the cluster, no more than faults do.
    UnsimulatedMutant(
        "elections begin without a pre-vote",
        "44",
        changed(Raft, "become_pre_candidate", "self.in_pre_vote = True", "return self.become_candidate(now, reason)"),
        f"{_PAPER}::test_failed_pre_vote_keeps_term",
    ),
    RareMutant(
        "a candidate with a stale log wins the pre-vote",
        "33, 44",
        changed(Raft, "_step_pre_vote", "return not is_behind", "return True"),
        f"{_MEMBERSHIP}::TestUnknownSenders::test_elects_new_member_despite_outdated_candidate",
    ),
    # Needs a peer that holds the only copy of its own removal, and a vote request from a member.
    RareMutant(
        "a more up-to-date peer does not campaign after a pre-vote",
        "44",
        changed(Raft, "_step_pre_vote", "if is_behind and is_eligible", "if False"),
        transcript("44_election_during_change"),
    ),
    Mutant(
        "a leader without a quorum does not step down",
        "W11",
        changed(Raft, "tick", "if now >= self.tick_at and", "if False and"),
        f"{_PAPER}::test_leader_steps_down_without_quorum",
    ),
    # --- append and commit ---
    Mutant(
        "entries of older terms are committed by counting replicas",
        "8",
        changed(Raft, "_maybe_commit", "if self.log.term_at(index) != self.current_term:", "if False:"),
        transcript("08_figure_8"),
    ),
    Mutant(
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
            f"{_PAPER}::test_follower_truncates_at_first_conflict",
            {"prev_index": 0, "prev_term": 0, "sent": (1,), "log": [1, 2], "effects": []},
        ),
    ),
    Mutant(
        "a follower commits unverified entries",
        "10, W2",
        changed(Raft, "step_append_entries", "min(request.commit_index, verified)", "request.commit_index"),
        f"{_PAPER}::test_follower_commits_only_verified_entries",
    ),
    # Harmful only in combination with another bug.
    UnsimulatedMutant(
        "a commit notice commits unverified entries",
        "10, W2",
        changed(Raft, "step_commit_notice", "self.verified_index", "self.log.last_index"),
        f"{_EXTENSIONS}::TestCommitNotice::test_commits_only_matched_entries",
    ),
    RareMutant(
        "a new leader keeps the match indexes of an older term",
        "12",
        both(
            changed(Raft, "become_follower", "self.progress = {}", "pass"),
            changed(Raft, "_begin_election", "self.progress = {}", "pass"),
        ),
        transcript("12_stale_match_index"),
    ),
    Mutant(
        "a match index decreases",
        "11",
        changed(
            Progress,
            "maybe_update",
            "self.match = max(self.match, last_index)",
            "self.match = last_index if last_index % 5 else self.match - 1",
        ),
        transcript("36_removed_wiped_added_again"),
    ),
    RareMutant(
        "an append below the snapshot is rejected",
        "17, 18",
        changed(Raft, "step_append_entries", "if request.prev_index >= self.log.snapshot_index:", "if True:"),
        transcript("17_18_compacted_log"),
    ),
    Mutant(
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
        transcript("w03_append_below_commit_index"),
    ),
    Mutant(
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
        f"{_PAPER}::test_leader_counts_itself_only_after_sync",
    ),
    # Harmful only in combination with another bug.
    UnsimulatedMutant(
        "a follower accepts a second leader in one term",
        "W25",
        changed(Raft, "_follow", "self.is_leader or self.leader_id not in (None, leader_id)", "False"),
        f"{_PAPER}::test_second_leader_in_term_is_fatal",
    ),
    Mutant(
        "a conflict is resolved entry by entry, not term by term",
        "W26",
        changed(
            Raft,
            "_reject_append",
            "start = self.log.first_index_of_term_at(request.prev_index)",
            "start = request.prev_index",
        ),
        transcript("w26_conflicts_term_by_term"),
    ),
    # The simulator does not roll back disks.
    UnsimulatedMutant(
        "a leader keeps sending to a follower that has lost its data",
        "28",
        changed(Raft, "_mark_data_lost", "progress.next = self.log.last_index + 1\n", "pass\n"),
        f"{_REPLICATION}::test_rolled_back_follower_gets_only_heartbeats",
    ),
    # The simulator does not roll back disks.
    UnsimulatedMutant(
        "a follower that has lost its data counts toward commits",
        "28",
        changed(Raft, "_maybe_commit", " if not progress.has_lost_data", ""),
        transcript("28_follower_disk_loss"),
    ),
    # The simulator does not roll back disks.
    UnsimulatedMutant(
        "a follower that has lost its data confirms reads",
        "28",
        changed(Progress, "maybe_decrease", "if prev_index <=", "self.read_acknowledged = read\n    if prev_index <="),
        "simulation/engine/test_read_index.py::test_rolled_back_follower_does_not_confirm_read",
    ),
    # --- snapshots ---
    RareMutant(
        "conflicting entries stay in the log after a snapshot",
        "23",
        changed(
            Raft,
            "on_snapshot_installed",
            "if self.log.term_at(index) == term:",
            "if self.log.term_at(index) is not None:",
        ),
        (f"{_INSTALL}::test_snapshot_replaces_conflicting_log", {"term": 1}),
    ),
    RareMutant(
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
    # Needs a leader that joined from a snapshot, and a member that missed the changes below that snapshot.
    RareMutant(
        "a stale configuration is trusted after a snapshot without one",
        "W6",
        changed(Raft, "on_snapshot_installed", "configuration is not None", "True"),
        f"{_INSTALL}::test_campaigns_only_with_confirmed_configuration",
    ),
    # --- membership ---
    RareMutant(
        "members change without a joint configuration",
        "29",
        changed(
            config_updates,
            "build_joint_config",
            "return current.joint_with(tuple(peers))",
            "return ClusterConfiguration(tuple(peers))",
        ),
        transcript("29_two_changes_two_leaders"),
    ),
    Mutant(
        "a joint configuration needs only the new majority",
        "section 6",
        both(lambda: replaced(raft, "is_quorum", _only_new), lambda: replaced(raft, "quorum_value", _only_new)),
        (f"{_PAPER}::test_joint_configuration_requires_both_majorities", {"others": "45", "enough": False}),
    ),
    RareMutant(
        "a truncated configuration stays active",
        "30, W7",
        lambda: without(ConfigurationHistory, "truncate_after", False),
        transcript("30_truncated_configuration"),
    ),
    Mutant(
        "a new leader does not finish a membership change",
        "31, W9",
        changed(
            Raft,
            "needs_final_configuration",
            "self.is_leader and",
            "self.is_leader and self.log.term_at(self.configurations.current_index) == self.current_term and",
        ),
        transcript("31_new_leader_leaves_joint_configuration"),
    ),
    Mutant(
        "a new leader appends no checkpoint",
        "W9, 31",
        changed(Raft, "become_leader", "self.propose_checkpoint()", "pass"),
        f"{_PAPER}::test_checkpoint_commits_entries_of_earlier_terms",
    ),
    Mutant(
        "the final configuration is appended before the joint one is committed",
        "32",
        changed(Raft, "needs_final_configuration", "self.configurations.current_index <= self.commit_index", "True"),
        transcript("32_final_waits_for_joint"),
    ),
    RareMutant(
        "peers vote only for candidates in their own configuration",
        "33",
        changed(
            Raft,
            "step_request_vote",
            "if request.candidate_id == self.id:",
            "if request.candidate_id == self.id or request.candidate_id not in self.configuration:",
        ),
        transcript("33_voter_with_stale_configuration"),
    ),
    RareMutant(
        "a learner rejects all vote requests",
        "34",
        changed(Raft, "step_request_vote", "and not is_behind", "and not is_behind and self.role is not Role.LEARNER"),
        transcript("34_voter_unaware_of_promotion"),
    ),
    # Only disrupts or delays the cluster, no more than faults do.
    UnsimulatedMutant(
        "a removed leader steps down before its removal is committed",
        "W10",
        both(
            changed(Raft, "is_removed", "and not self.is_reconfiguring", ""),
            changed(LeadershipTransfer, "_leave_cluster", "if self._is_removal_applied or", "if True or"),
        ),
        transcript("w10_removed_leader_steps_down_last"),
    ),
    # The simulator does not roll back disks.
    UnsimulatedMutant(
        "a re-added peer keeps its old progress",
        "36",
        changed(Raft, "_update_progress", "del self.progress[peer_id]", "self.progress[peer_id].leaves_at = math.inf"),
        transcript("36_removed_wiped_added_again"),
    ),
)
