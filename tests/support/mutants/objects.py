"""Mutants of replicated objects, grouped by the invariants in docs/decisions.md. They have no numbered fault rows."""

from __future__ import annotations

from support.mutants.patches import Mutant, RareMutant, UnsimulatedMutant, both, changed, replaced
from zmqraft.errors import OutcomeUnknownError
from zmqraft.replicated.agent.agent import Agent
from zmqraft.replicated.agent.member import Member
from zmqraft.replicated.caller.direct import BlockingPath, DirectPath
from zmqraft.replicated.caller.keeper import LeaseKeeper
from zmqraft.replicated.caller.session import CallSession
from zmqraft.replicated.leader import migration, scheduler, series, sessions, timer_runner
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import Executor
from zmqraft.replicated.leader.leadership import Leadership
from zmqraft.replicated.leader.reads import Reads, ReadWorker
from zmqraft.replicated.leader.watches import Watches
from zmqraft.replicated.leader.writes import Writes
from zmqraft.replicated.messages import Status
from zmqraft.replicated.store import entries, schema
from zmqraft.replicated.store.codec import Codec, Scope
from zmqraft.replicated.store.locks import Locks
from zmqraft.replicated.watch import _Cursor, _SharedPoll
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.engine import Engine

_ADOPTED_WITHOUT_RESPONSE = (
    "unit/replicated/caller/test_requests.py::test_adopted_batch_is_retried",
    {"response": None, "is_same_batch": True, "error": OutcomeUnknownError},
)

OBJECTS = (
    # A write set applies only to the state that it was computed from.
    Mutant(
        "objects: the executor starts before an entry of its term is applied",
        "",
        both(
            changed(Member, "_update", " and state.position.term == cluster.term", ""),
            changed(Leadership, "__init__", "self.term = state.position.term", "self.term = host.cluster().term"),
        ),
    ),
    RareMutant(
        "objects: the speculative state survives a refusal",
        "",
        both(
            changed(
                Writes,
                "on_refusal",
                "self._proposed.clear()",
                "self._refused = [*self._proposed]; self._proposed.clear()",
            ),
            changed(Writes, "_start_executor", "values()]", "values()] + vars(self).pop('_refused', [])"),
        ),
        "simulation/test_objects.py::test_call_runs_again_after_refusal",
    ),
    RareMutant(
        "objects: a replica ignores the leader's checksum",
        "",
        changed(entries, "apply", "checksum != header.checksum", "False"),
        ("unit/replicated/store/test_entries.py::test_detects_diverged_replica", {"write": ("s", b"k", b"2")}),
    ),
    RareMutant(
        "objects: an observer keeps the history that a recovery has discarded",
        "",
        changed(Reads, "_poll", "log.term_at(index) != term", "log.term_at(index) is None"),
        "simulation/test_objects.py::test_observer_drops_history_that_recovery_discards",
    ),
    # Nothing uncommitted is visible.
    Mutant(
        "objects: a result does not wait for the commit",
        "",
        changed(Engine, "take_committed_replies", "release(self.raft.commit_index)", "release(1 << 62)"),
    ),
    Mutant(
        "objects: a query reads the speculative state",
        "",
        changed(
            ReadWorker,
            "_serve_queries",
            "self._leadership.local_copy.state",
            "self._leadership.local_copy.state._replace(store=[self._leadership.local_copy.state.store, "
            "*self._leadership.host.machine._leader.writes.collect_appended().values()][-1])",
        ),
    ),
    RareMutant(
        "objects: a query does not confirm the leadership",
        "",
        changed(Engine, "take_confirmed_reads", "self.raft.confirmed_read()", "1 << 62"),
        "simulation/test_objects.py::test_isolated_leader_serves_no_query",
    ),
    Mutant(
        "objects: a query does not wait for its read index to be applied",
        "",
        changed(ReadWorker, "_take_queries", "position.log_index", "1 << 62"),
    ),
    # `Member` closes the queue when the term ends, so this check is the second line of defense.
    UnsimulatedMutant(
        "objects: a quorum of a later term confirms a query",
        "",
        changed(Engine, "open_reads", " and reads.term == raft.current_term", ""),
        "simulation/engine/test_commit_loop.py::test_quorum_of_a_later_term_confirms_no_query",
    ),
    Mutant(
        "objects: a call returns before the local replica includes it",
        "",
        changed(CallSession, "_complete", "self.applied is None", "True"),
    ),
    Mutant(
        "objects: a process reads its replica before it has caught up",
        "",
        changed(Agent, "_catch_up", "position is None or not local_copy.state.position.covers(position)", "False"),
    ),
    # At most once, with the result.
    Mutant(
        "objects: the retry of a batch runs again",
        "",
        changed(Executor, "_handle", "operation.number == number", "False"),
    ),
    RareMutant(
        "objects: a retry from an expired session moves to a new one",
        "",
        changed(CallSession, "_on_session_expired", "rpc.attempts > 1", "False"),
        (
            "unit/replicated/caller/test_requests.py::test_refusal_is_definite_unless_earlier_attempt_may_have_run",
            {"first": None, "second": Status.SESSION_EXPIRED, "error": OutcomeUnknownError},
        ),
    ),
    Mutant(
        "objects: an idempotency key is evicted before its guaranteed minimum",
        "",
        changed(sessions, "evict_keys", "limits.idempotency_ttl_min * 1e6 > now_us", "0 > now_us"),
        "unit/replicated/leader/test_quotas.py::test_keeps_keys_for_the_guaranteed_minimum",
    ),
    Mutant(
        "objects: an idempotency key is forgotten",
        "",
        changed(series.CommandSeries, "_run_calls", "key and outcome.error is None", "False"),
    ),
    RareMutant(
        "objects: a call that has timed out definitely is sent with its batch",
        "",
        changed(CallSession, "_remove_overdue", "not rpc.attempts and", "False and"),
        "unit/replicated/caller/test_requests.py::test_call_that_timed_out_definitely_is_not_sent_with_its_batch",
    ),
    # The same holds on the direct path.
    Mutant(
        "objects: a call from the direct path is retried with a new number",
        "",
        changed(CallSession, "adopt", "_new_rpc(batch,", "_new_rpc(self.next_batch(state, [call], now),"),
        _ADOPTED_WITHOUT_RESPONSE,
    ),
    RareMutant(
        "objects: the attempt on the direct path does not count",
        "",
        changed(CallSession, "adopt", "rpc.attempts = 1", "rpc.attempts = 0"),
        _ADOPTED_WITHOUT_RESPONSE,
    ),
    RareMutant(
        "objects: a call on the direct path returns before the local replica includes it",
        "",
        changed(CallSession, "complete", "self._complete(position, [call], [result])", "_resolve([(call, result)])"),
        "unit/replicated/caller/test_requests.py::test_direct_result_waits_for_local_replica",
    ),
    Mutant(
        "objects: a blocking call on the direct path returns before the local replica includes it",
        "",
        changed(BlockingPath, "run", "self._session.applied is None", "True"),
    ),
    Mutant(
        "objects: two calls share the direct path",
        "",
        changed(DirectPath, "_admit", "not self._claim(call)", "False"),
    ),
    # Only the leader's executor writes entries.
    Mutant(
        "objects: a raw update reaches the log",
        "",
        changed(
            ClientRequests,
            "__init__",
            "self._refuse_updates if is_exclusive else self._request_update,",
            "self._request_update,",
        ),
    ),
    RareMutant(
        "objects: one wrong clock advances the cluster time",
        "",
        changed(LeaderClock, "read", "clocks[-majority]", "clocks[-1]"),
        (
            "unit/replicated/leader/test_clock.py::test_one_wrong_clock_neither_advances_nor_delays_time",
            {"size": 3, "error": 3600},
        ),
    ),
    Mutant(
        "objects: a timer fires early",
        "",
        changed(scheduler, "_due_us", "item.position", "item.position - 50_000"),
    ),
    Mutant(
        "objects: a timer stays after it has fired",
        "",
        changed(timer_runner, "_fire", "transaction.cancel_timer(timer_id)", "pass"),
    ),
    # User code can only fail its own call.
    Mutant(
        "objects: a failed command keeps its writes",
        "",
        changed(series, "state_after", "outcome.error is None", "True"),
    ),
    RareMutant(
        "objects: a failed call inside a series keeps its writes",
        "",
        changed(series.CommandSeries, "_next_source", "outcome.error is None", "True"),
        "unit/replicated/leader/test_executor.py::test_failure_in_series_affects_only_its_call",
    ),
    Mutant(
        "objects: one mutable value is stored in two places",
        "",
        lambda: replaced(Scope, "encode", lambda encode: lambda self, *args: self._seen.clear() or encode(self, *args)),
    ),
    # Mixed versions are normal.
    Mutant(
        "objects: old code drops the fields that it lacks",
        "",
        changed(Codec, "rebuild", "if not unknown:", "if True:"),
    ),
    Mutant(
        "objects: new code runs on the data before its upgrade",
        "",
        changed(schema, "check_code", "if version > schema.version:", "if False:"),
    ),
    Mutant(
        "objects: a command does not check the version of its caller",
        "",
        changed(Executor, "_versioning", "code if target.is_gated else None", "None"),
    ),
    RareMutant(
        "objects: an upgrade does not wait for running members",
        "",
        changed(migration, "lagging_members", "lagging.intersection(alive)", "()"),
        ("unit/replicated/leader/test_migration.py::test_upgrade_waits_for_running_members", {"is_removed": False}),
    ),
    RareMutant(
        "objects: an upgrade does not wait for a majority",
        "",
        changed(migration, "lagging_members", "2 * len(ready) > len(schema.members)", "True"),
        "unit/replicated/leader/test_migration.py::test_upgrade_waits_for_majority",
    ),
    # A lock has one holder at a time.
    Mutant(
        "objects: a lock holder never gives up",
        "",
        changed(LeaseKeeper, "loss", "self._hold_seconds() <= 0", "False"),
    ),
    Mutant(
        "objects: a waiter enters before its turn",
        "",
        changed(LeaseKeeper, "_on_request", "(self.request.is_held and is_fresh)", "is_fresh"),
    ),
    RareMutant(
        "objects: a lease expires early",
        "",
        changed(Locks, "_extend", "context.uptime_us + ttl_us", "context.uptime_us + ttl_us // 2"),
        (
            "unit/replicated/caller/test_leases.py::test_partitioned_holder_gives_up_before_expiry",
            {"fault": "can_send"},
        ),
    ),
    RareMutant(
        "objects: a watch skips compacted changes",
        "",
        changed(Watches, "_skip_snapshot", " and changed_at <= group.revision", ""),
        "unit/replicated/test_watches.py::test_compaction_fails_only_watchers_that_lack_changes",
    ),
    RareMutant(
        "objects: a watch misses that a response was lost",
        "",
        changed(_SharedPoll, "set_result", "case (operation.revision,", "case (_,"),
        "unit/replicated/test_watches.py::test_stream_notices_lost_response",
    ),
    Mutant(
        "objects: a watch does not update the earlier pages of the contents",
        "",
        changed(_Cursor, "_fetch", "self._position not in (None, page.position)", "False"),
    ),
)
