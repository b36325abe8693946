"""Mutants of the engine: persistence, the state machine, updates, reads and snapshots."""

from __future__ import annotations

from support.mutants.patches import Mutant, RareMutant, UnsimulatedMutant, both, changed, transcript, without
from zmqraft.client.io.producer import Pipeline
from zmqraft.core.raft import Raft
from zmqraft.server.engine import startup
from zmqraft.server.engine.clients.config_updates import ConfigUpdates
from zmqraft.server.engine.clients.id_window import IdWindow
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.log_writer import LogWriter
from zmqraft.server.engine.peers.inbound import InboundRpcs
from zmqraft.server.engine.peers.snapshot_transfer import Chunk, IncomingSnapshot
from zmqraft.server.host import compaction
from zmqraft.server.host.host import Host
from zmqraft.server.host.local_updates import LocalUpdates, _LocalUpdate
from zmqraft.server.runtime.adapter import MachineAdapter

_CALLS = "simulation/test_calls.py"
_ELECTIONS = "simulation/engine/test_elections.py"
_UPDATES = "simulation/engine/test_updates.py"
_SCENARIOS = "simulation/test_scenarios.py"
_INSTALL = "simulation/engine/test_install_snapshot.py"
_SYNC = "simulation/engine/test_background_sync.py"


def _call_test(name: str) -> tuple[str, dict[str, bool]]:
    return f"{_CALLS}::{name}", {"inline": False}


SERVER = (
    Mutant(
        "a vote is not persisted",
        "1, 3, W1",
        lambda: without(LogWriter, "store_vote"),
        transcript("01_vote_survives_crash"),
    ),
    # The simulator does not swap state files.
    UnsimulatedMutant(
        "a persisted vote carries over to a later term",
        "W27",
        changed(startup, "open_raft", "voted_for = None", "pass"),
        f"{_ELECTIONS}::test_startup_raises_term_to_log_term_and_clears_vote",
    ),
    # The simulator does not swap state files.
    UnsimulatedMutant(
        "a persisted term below the log's last term is not raised",
        "20",
        changed(startup, "open_raft", "if current_term < log.last_term:", "if False:"),
        f"{_ELECTIONS}::test_startup_raises_term_to_log_term_and_clears_vote",
    ),
    Mutant(
        "entries are applied before they are committed",
        "figure 3",
        changed(
            Engine, "take_committed", "min(self.raft.commit_index, self.raft.synced_index)", "self.raft.synced_index"
        ),
        transcript("10_unverified_suffix_not_committed"),
    ),
    Mutant(
        "entries are not replayed after a restart",
        "50",
        changed(Engine, "__init__", "self.submitted_index = last_applied", "self.submitted_index = log.last_index"),
        transcript("08_figure_8"),
    ),
    # --- queries ---
    Mutant(
        "a query ignores its read index",
        "38",
        changed(MachineAdapter, "_serve_queries", "advance(applied_index, self._applied_at)", "advance(1 << 62)"),
        _call_test("test_query_waits_for_its_read_index"),
    ),
    # Needs a query between an election and the first commit.
    RareMutant(
        "a query on a new leader ignores the entries of earlier terms",
        "38",
        changed(MachineAdapter, "_serve_queries", ">= earlier_index", ">= 0"),
        _call_test("test_new_leader_first_applies_earlier_terms"),
    ),
    Mutant(
        "a follower runs a query before it has applied the read index",
        "38",
        changed(LocalUpdates, "has_applied", "return index <= self.last_applied", "return True"),
        _call_test("test_follower_query_waits_for_missing_entries"),
    ),
    RareMutant(
        "a query is answered without a quorum, even by a deposed leader",
        "38, W11",
        changed(Engine, "take_confirmed_reads", "self.raft.confirmed_read()", "1 << 60"),
        _call_test("test_deposed_leader_answers_no_query"),
    ),
    Mutant(
        "a leader is announced before it has applied the entries of earlier terms",
        "38",
        changed(MachineAdapter, "_announce_leadership", ">= last_index", ">= 0"),
        _call_test("test_new_leader_first_applies_earlier_terms"),
    ),
    Mutant(
        "a client gets the result of the previous entry",
        "figure 3",
        changed(Host, "send_results", "get(index - count + 1, index)", "get(index - count, index - 1)"),
        _call_test("test_each_call_of_a_batch_gets_its_own_result"),
    ),
    RareMutant(
        "a local caller gets the result of the previous entry",
        "figure 3",
        changed(_LocalUpdate, "collect", "+= results[", "+= [None, *results]["),
        _call_test("test_each_call_of_a_batch_gets_its_own_result"),
    ),
    RareMutant(
        "the applier recognizes a batch by its first request id alone",
        "figure 3",
        changed(
            _LocalUpdate,
            "collect",
            "found != unseen[: len(found)]:\n        return False\n    if self.expected is not None",
            "found[0] != unseen[0]:\n        return False\n    if False",
        ),
        _call_test("test_batch_with_foreign_entries_between_its_updates"),
    ),
    # --- the order of updates ---
    Mutant(
        "an update overtakes its lost predecessor",
        "client order",
        changed(ClientRequests, "_is_in_turn", "ticket.previous <= ", ""),
        (f"{_CALLS}::test_update_does_not_overtake_a_lost_one", {"is_local": False}),
        (f"{_CALLS}::test_update_does_not_overtake_a_lost_one", {"is_local": True}),
    ),
    Mutant(
        "a leader skips a refused update of a producer",
        "producer gap",
        changed(ClientRequests, "_add_batch", "if not has_entry and ticket is not None:", "if False:"),
        (f"{_CALLS}::test_producer_commits_nothing_after_a_refused_update", {"in_flight": 16}),
    ),
    Mutant(
        "a producer keeps sending after a failed update",
        "producer gap",
        changed(Pipeline, "on_error", "self._cancel_after(batch)", "pass"),
        (f"{_CALLS}::test_producer_commits_nothing_after_a_refused_update", {"in_flight": 16}),
    ),
    # --- background syncs ---
    RareMutant(
        "a sync from an earlier term advances the synced index",
        "15",
        both(
            changed(LogWriter, "finish_sync", "if sync is self.running_sync:", "if True:"),
            changed(Raft, "log_synced", "elif not self.is_leader or index > self.log.last_index:", "elif False:"),
        ),
        f"{_SYNC}::test_ignores_sync_completed_after_step_down",
    ),
    RareMutant(
        "updates are appended in a later term than they arrived in",
        "14",
        both(
            changed(ClientRequests, "on_leadership_lost", "self.reader.close()\n", "pass\n"),
            changed(
                Engine,
                "begin_iteration",
                "if self.raft.is_leader:\n        self._propose",
                "if True:\n        self._propose",
            ),
        ),
        f"{_UPDATES}::test_queued_update_is_not_appended_in_later_term",
    ),
    # --- updates ---
    Mutant(
        "retried updates are not deduplicated",
        "42",
        both(
            changed(ClientRequests, "_new_reader", "self._log.request_index.find", "lambda request_id: None"),
            changed(ClientRequests, "_find_request", " or self._log.find_request(request_id)", ""),
        ),
        f"{_UPDATES}::test_deduplicates_across_restarts",
    ),
    RareMutant(
        "a batch is acknowledged although its indexes are not consecutive",
        "42",
        changed(ClientRequests, "_find_consecutive", "[*map(self._find_request, request_ids)] == consecutive", "True"),
        f"{_UPDATES}::test_rejects_batch_with_non_consecutive_indexes",
    ),
    RareMutant(
        "a snapshot is installed without its request ids",
        "42",
        changed(
            IncomingSnapshot,
            "_write",
            "context = parse_context(bytes(self._context))",
            "parsed = parse_context(bytes(self._context))\n"
            "            context = SnapshotContext(parsed.peers, parsed.peers_index)",
        ),
        f"{_INSTALL}::test_snapshot_carries_request_ids",
    ),
    RareMutant(
        "an expired request id is accepted after the clock was set back",
        "W21",
        changed(IdWindow, "bounds", "index.expired_until), latest", "0), latest"),
        f"{_UPDATES}::test_evicted_id_stays_rejected_after_clock_rollback",
    ),
    Mutant(
        "the secret is not checked",
        "W24",
        changed(Engine, "_dispatch", "if not hmac.compare_digest(secret, self.settings.secret):", "if False:"),
        (
            "integration/server/test_hostile_messages.py::test_engine_survives_hostile_requests",
            {"seed": 0, "role": "leader"},
        ),
    ),
    RareMutant(
        "a membership change is acknowledged before it is committed",
        "W10",
        changed(ConfigUpdates, "_completed_index", "index <= completed_until", "True"),
        transcript("w10_removed_leader_steps_down_last"),
    ),
    RareMutant(
        "the state file records a configuration before its entry is synced",
        "W8",
        both(
            changed(
                Engine,
                "finish_iteration",
                "writer.write_proposals()\n",
                "writer.write_proposals()\n    if raft.is_admitted:\n        writer.store_configuration()\n",
            ),
            changed(
                startup,
                "recover_configurations",
                "context = log.snapshot.context_without_ids\n",
                "context = log.snapshot.context_without_ids\n"
                "    if (persistence.peers_index or 0) > log.last_index:\n"
                "        raise CorruptionError('config not appended to the log')\n",
            ),
        ),
        (f"{_SCENARIOS}::test_power_cut_during_membership_change", {"who": "leader"}),
    ),
    # --- reads ---
    RareMutant(
        "a deposed leader serves reads",
        "38, W11",
        changed(ClientRequests, "serve_reads", "if number > confirmed:", "if False:"),
        transcript("38_read_on_deposed_leader"),
    ),
    RareMutant(
        "a new leader serves reads before its first commit",
        "39",
        both(
            changed(
                ClientRequests,
                "_add_read",
                "raft.commit_index if raft.has_committed_in_term else None",
                "raft.commit_index",
            ),
            changed(ClientRequests, "serve_reads", " or not raft.has_committed_in_term", ""),
        ),
        transcript("39_read_before_first_commit"),
    ),
    # Needs a read on an isolated leader, with responses that arrive after an election.
    RareMutant(
        "replies to earlier requests confirm a read",
        "40",
        changed(Raft, "append_sent", "self.newest_read)", "self.newest_read + 1)"),
        transcript("40_read_with_stale_acknowledgment"),
    ),
    # --- snapshots ---
    Mutant(
        "entries below an installed snapshot are applied",
        "22",
        changed(Engine, "_install", "self.submitted_index = snapshot.index", "pass"),
        f"{_SCENARIOS}::test_power_cut_during_snapshot_installation",
    ),
    RareMutant(
        "a retransmitted snapshot chunk is written twice",
        "24",
        both(
            changed(IncomingSnapshot, "receive", "if chunk.offset != self.offset:", "if False:"),
            changed(InboundRpcs, "_handle_log_request", "if key == last_key:", "if False:"),
        ),
        f"{_INSTALL}::test_duplicate_chunk_is_idempotent",
    ),
    RareMutant(
        "a snapshot is assembled from the chunks of two leaders",
        "W5",
        changed(Chunk, "key", "(self.leader_id, self.term, self.index,", "(self.index,"),
        f"{_INSTALL}::test_new_leader_restarts_transfer",
    ),
    RareMutant(
        "a snapshot is installed without its configuration",
        "25, W6",
        both(
            changed(Engine, "_install", "if context.peers is not None:", "if False:"),
            changed(Raft, "on_snapshot_installed", "configuration is not None", "True"),
        ),
        f"{_INSTALL}::test_snapshot_carries_configuration",
    ),
    RareMutant(
        "a snapshot contains the newest configuration, not that of its index",
        "25, 26",
        changed(compaction, "configuration_at", "if config_index <= index:", "if True:"),
        "integration/server/test_compaction.py::test_configuration_at_committed_index",
    ),
    # Needs a power loss right after installing a snapshot that contains a membership change.
    RareMutant(
        "a restarted peer ignores the configuration in its snapshot",
        "W7",
        changed(startup, "recover_configurations", "if context.peers is not None:", "if False:"),
        "integration/server/test_compaction.py::test_starts_with_snapshot_configuration",
    ),
)
