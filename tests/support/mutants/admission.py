"""Mutants of the identity check and of admission."""

from __future__ import annotations

from support.mutants.patches import Mutant, RareMutant, UnsimulatedMutant, changed, without
from zmqraft.core.raft import Raft
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.log_writer import LogWriter
from zmqraft.server.engine.peers import admission
from zmqraft.server.engine.peers.addresses import AddressBook
from zmqraft.server.engine.peers.admission import Admission
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.peers.outbound import OutboundRpcs
from zmqraft.server.engine.peers.readmissions import Readmissions

_GROWTH = "simulation/engine/test_admission.py::TestGrowth"
_BOOTSTRAP = "simulation/engine/test_admission.py::TestBootstrap"
_JOINING = "simulation/engine/test_admission.py::TestJoining"
_SPARES = "simulation/engine/test_admission.py::TestSpares"
_OLDER_DATA = "simulation/engine/test_admission.py::TestOlderData"

ADMISSION = (
    Mutant(
        "a peer handles requests addressed to another peer",
        "51",
        lambda: without(Identities, "check"),
        "simulation/test_links.py::test_misrouted_follower_is_not_counted_twice",
    ),
    Mutant(
        "admission: an empty peer is admitted at once",
        "28, 52",
        changed(admission, "load_record", "is_admitted=False", "is_admitted=True"),
        f"{_JOINING}::test_acknowledged_write_survives_disk_wipe",
        f"{_GROWTH}::test_extended_peer_list_grows_cluster",
    ),
    Mutant(
        "admission: a peer votes and acknowledges before it is admitted",
        "28",
        changed(Engine, "_rejection", "self.raft.is_admitted", "True"),
        f"{_JOINING}::test_acknowledged_write_survives_disk_wipe",
    ),
    Mutant(
        "admission: the record is not persisted",
        "28",
        changed(LogWriter, "store_vote", "record != self._stored_record", "record.is_admitted"),
        f"{_JOINING}::test_needs_a_new_commit_across_restarts",
    ),
    Mutant(
        "admission: an unresponsive peer is treated as empty",
        "52",
        changed(Admission, "_admit_by_bootstrap", "self._other_members(self._listed, exclude=reports)", "False"),
        f"{_BOOTSTRAP}::test_requires_every_listed_peer_once",
    ),
    # Needs the other founders to commit an entry, and one of them to lose its disk, between two polls.
    RareMutant(
        "admission: one round of reports suffices to bootstrap",
        "28",
        changed(Admission, "_admit_by_bootstrap", "report.round <= self._founders_round", "False"),
        f"{_BOOTSTRAP}::test_stale_report_does_not_prove_empty_log",
    ),
    Mutant(
        "admission: any incarnation of a founder is admitted",
        "28",
        changed(Admission, "_admit_as_initial_member", "== self._record.incarnation", ""),
        f"{_JOINING}::test_acknowledged_write_survives_disk_wipe",
    ),
    Mutant(
        "admission: no entry after the leader's first report is needed",
        "28, 36",
        changed(Admission, "_admit_by_joining", "> first.last_index", ">= first.last_index"),
        f"{_JOINING}::test_needs_a_new_commit_across_restarts",
    ),
    Mutant(
        "admission: the peer need not hold the new entry",
        "28",
        changed(Admission, "_admit_by_joining", "min(leader.commit_index, raft.commit_index)", "leader.commit_index"),
        f"{_JOINING}::test_waits_until_it_holds_the_new_entry",
    ),
    UnsimulatedMutant(
        "admission: a majority suffices to confirm a zmq-raft leader to a member",
        "28",
        changed(Admission, "_unconfirmed", "self._raft.id in members", "False"),
        f"{_JOINING}::test_members_confirm_the_term_of_a_zmq_raft_leader",
    ),
    UnsimulatedMutant(
        "admission: the log of a zmq-raft leader is not copied up to the last index",
        "28, 36",
        changed(Admission, "_admit_by_joining", ">= first.last_index", ">= first.last_index - 1"),
        (f"{_JOINING}::test_waits_for_uncommitted_entries", {"is_zmq_raft": True}),
    ),
    UnsimulatedMutant(
        "admission: a bootstrap does not wait for the spares",
        "52",
        lambda: without(Admission, "_awaited_spares", []),
        (f"{_SPARES}::test_wiped_founders_wait_for_slower_spares", {"listed": "1"}),
    ),
    UnsimulatedMutant(
        "admission: older data is not checked against its readmission point",
        "28",
        lambda: without(Readmissions, "check_own"),
        f"{_OLDER_DATA}::test_replaced_witness_learns_the_point",
        ("simulation/test_scenarios.py::test_acknowledged_updates_survive_the_return_of_an_older_disk", {"seed": 1}),
    ),
    Mutant(
        "admission: a candidate does not learn the points of its voters",
        "28",
        lambda: without(OutboundRpcs, "_learn_points"),
        (f"{_OLDER_DATA}::test_candidate_that_missed_the_readmission", {"has_pre_vote": True, "is_witness_slow": True}),
    ),
    UnsimulatedMutant(
        "admission: a vote counts although a later one shows that its data is older",
        "28",
        lambda: without(Raft, "discard_votes"),
        (
            f"{_OLDER_DATA}::test_candidate_that_missed_the_readmission",
            {"has_pre_vote": False, "is_witness_slow": True},
        ),
    ),
    UnsimulatedMutant(
        "admission: the vote of older data counts",
        "28",
        changed(OutboundRpcs, "_receive_vote", " and peer.id not in older_ids", ""),
        (
            f"{_OLDER_DATA}::test_candidate_that_missed_the_readmission",
            {"has_pre_vote": False, "is_witness_slow": False},
        ),
    ),
    UnsimulatedMutant(
        "admission: the leader need not be a witness",
        "28",
        changed(Admission, "_missing_witnesses", "self.leader_id in witnesses", "True"),
        f"{_OLDER_DATA}::test_waits_until_the_leader_has_the_point",
    ),
    UnsimulatedMutant(
        "admission: a witness counts before the leader has the point",
        "28",
        changed(Admission, "_announce", "elif may_overlap", "elif False"),
        f"{_OLDER_DATA}::test_witnesses_respond_again_after_the_leader",
    ),
    UnsimulatedMutant(
        "admission: a witness in a later term counts",
        "28",
        changed(Admission, "_missing_witnesses", "report.term <= point.term", "True"),
        f"{_OLDER_DATA}::test_witness_in_a_later_term_does_not_count",
    ),
    UnsimulatedMutant(
        "admission: a member is readmitted without witnesses",
        "28",
        lambda: without(Admission, "_missing_witnesses", []),
        f"{_OLDER_DATA}::test_waits_for_witnesses",
    ),
    UnsimulatedMutant(
        "admission: a leader lets unchecked data catch up",
        "28",
        lambda: without(OutboundRpcs, "_is_unchecked", False),
        f"{_OLDER_DATA}::test_older_data_does_not_catch_up_if_a_reminder_is_lost",
    ),
    Mutant(
        "admission: the vote is not spent",
        "28",
        changed(Raft, "admit", "self.voted_for = self.id", "pass"),
        f"{_JOINING}::test_does_not_vote_in_admission_term",
    ),
    Mutant(
        "admission: a new peer uses its own peer list as the configuration",
        "52",
        changed(Raft, "adopt_initial_members", "self.configurations.current_index == 0", "False"),
        f"{_JOINING}::test_cluster_configuration_overrides_peer_list",
    ),
    RareMutant(
        "admission: a leader adds a removed peer again",
        "36",
        changed(AddressBook, "listed_non_members", ", *raft.removed", ""),
        f"{_GROWTH}::test_removed_peer_is_not_promoted_again",
    ),
)
