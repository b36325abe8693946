"""Mutants of the core: elections, replication, commits and membership."""

from __future__ import annotations

from typing import Any

from support.mutants.patches import Mutant, RareMutant, UnsimulatedMutant, both, changed, replaced, transcript, without
from zmqraft.core import raft
from zmqraft.core.configuration import ConfigurationHistory
from zmqraft.core.progress import Progress
from zmqraft.core.raft import Raft
from zmqraft.server.engine.clients import config_updates
from zmqraft.server.engine.peers.remote_peer import RemotePeer

_EXTENSIONS = "simulation/engine/test_extension_messages.py"
_PAPER = "unit/core/test_raft_paper.py"
_INSTALL = "simulation/engine/test_install_snapshot.py"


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
        "the final configuration is appended before the joint one is committed",
        "32",
        changed(Raft, "needs_final_configuration", "self.configurations.current_index <= self.commit_index", "True"),
        transcript("32_final_waits_for_joint"),
    ),
    # The simulator does not roll back disks.
    UnsimulatedMutant(
        "a re-added peer keeps its old progress",
        "36",
        changed(Raft, "_update_progress", "del self.progress[peer_id]", "self.progress[peer_id].leaves_at = math.inf"),
        transcript("36_removed_wiped_added_again"),
    ),
)
