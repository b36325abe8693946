"""Mutants of the identity check, of admission and of promotion."""

from __future__ import annotations

from support.mutant import Mutant, changed, without
from zmqraft.core.raft import Raft
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers import admission
from zmqraft.server.engine.peers.admission import Admission
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.promotion import Promotion

_BOOTSTRAP, _RECOVERY, _GROWTH = (
    f"simulation/engine/test_admission.py::Test{name}" for name in ("Bootstrap", "Recovery", "Growth")
)

ADMISSION = (
    Mutant.of(
        "a peer handles requests that were meant for another one",
        "51",
        lambda: without(Identities, "check"),
        "simulation/test_links.py::test_one_follower_never_counts_as_two",
    ),
    Mutant.of(
        "admission: an empty peer is admitted at once",
        "28, 52",
        changed(admission, "load_record", "is_admitted=False", "is_admitted=True"),
        f"{_RECOVERY}::test_an_acknowledged_write_survives_a_wiped_disk",
        f"{_GROWTH}::test_editing_the_list_grows_a_cluster",
    ),
    Mutant.of(
        "admission: a peer votes and acknowledges before it is admitted",
        "28",
        changed(Engine, "_rejection", "self.raft.is_admitted", "True"),
        f"{_RECOVERY}::test_an_acknowledged_write_survives_a_wiped_disk",
    ),
    Mutant.of(
        "admission: the mark is not stored",
        "28",
        changed(Engine, "_store_vote", "record != self._stored_record", "record.is_admitted"),
        f"{_RECOVERY}::test_it_needs_every_other_member_even_after_a_restart",
    ),
    Mutant.of(
        "admission: a silent peer counts as empty",
        "52",
        changed(Admission, "_by_bootstrap", "self._others(self._listed, but=reports)", "False"),
        f"{_BOOTSTRAP}::test_it_needs_every_listed_peer_once",
    ),
    Mutant.of(
        "admission: one round of reports suffices to bootstrap",
        "28",
        changed(Admission, "_by_bootstrap", "report.round <= self._founders_round", "False"),
        f"{_BOOTSTRAP}::test_an_old_report_does_not_prove_that_a_peer_is_still_empty",
    ),
    Mutant.of(
        "admission: any incarnation of a founder is admitted",
        "28",
        changed(Admission, "_as_founder", "== self._record.incarnation", ""),
        f"{_RECOVERY}::test_an_acknowledged_write_survives_a_wiped_disk",
    ),
    Mutant.of(
        "admission: the terms of a majority suffice to recover",
        "28",
        changed(Admission, "_unconfirmed", "self._raft.id in members", "False"),
        f"{_RECOVERY}::test_it_needs_every_other_member_even_after_a_restart",
    ),
    Mutant.of(
        "admission: the log is not copied up to the last index",
        "28, 36",
        changed(Admission, "_by_copy", "< target.last_index", "< target.last_index - 1"),
        f"{_RECOVERY}::test_it_copies_entries_that_are_not_committed_yet",
    ),
    Mutant.of(
        "admission: the vote is not spent",
        "28",
        changed(Raft, "admit", "self.voted_for = self.id", "pass"),
        f"{_RECOVERY}::test_the_vote_of_the_current_term_is_spent",
    ),
    Mutant.of(
        "admission: a new peer takes its own list for the members",
        "52",
        changed(Raft, "admit", "self.configurations.current_index == 0", "False"),
        f"{_RECOVERY}::test_the_members_are_those_of_the_cluster_and_not_of_the_list",
    ),
    Mutant.of(
        "admission: a leader adds a removed peer again",
        "36",
        changed(Promotion, "_new_listed", ", *raft.removed", ""),
        f"{_GROWTH}::test_a_removed_peer_stays_out_until_an_operator_adds_it",
    ),
)
