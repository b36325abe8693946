"""Scenarios for replicated objects that random seeds rarely reach. The simulator's checks apply throughout."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from simulator.applications import Applications, _Call
from simulator.callers import LATEST, Application
from simulator.cluster import SimulatedCluster
from simulator.workers import Workers, queue_of
from zmqraft.errors import RequestTimeoutError
from zmqraft.protocol.keys import ANONYMOUS, Caller, KeyRole
from zmqraft.replicated.locks import LockBase
from zmqraft.replicated.messages import (
    CALLS_MAX,
    SKIPPED,
    Commands,
    OpenSession,
    Operation,
    Position,
    Queries,
    Status,
    decode_response,
    encode_request,
)
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.schema import VersionMismatchError


class Scenario:
    """Three members, and one more process on the leader's machine, which has made one call."""

    def __init__(self, kind: str) -> None:
        self.cluster = cluster = SimulatedCluster(3)
        self.applications = Applications(cluster, [])
        self.history = self.applications.history
        cluster.start()
        cluster.run(1.0)
        leader = cluster.leader()
        assert leader is not None
        self.leader, self.follower = leader, next(peer for peer in cluster.alive if peer is not leader)
        self.app = self.applications.start_remote(kind, leader)
        self._numbers = itertools.count(1)
        self.write()
        cluster.run(0.2)

    def run(self, operation: Callable[[], Awaitable[Any]]) -> None:
        async def run(_: Application) -> None:
            await operation()

        self.app.spawn(run)
        self.cluster.run_until(lambda: not self.app.pending, 5.0)

    def write(self) -> None:
        self.history.on_attempt(number := next(self._numbers))
        self.run(lambda: self.app.caller._apply(self.app.bank.transfer, (number, "a", "b", 1), {}))


def test_call_runs_again_after_refusal() -> None:
    """The log refuses entries during a leadership transfer. This one fails, so the term continues."""
    scenario = Scenario("client")
    leader, term = scenario.leader, scenario.leader.running.raft.current_term
    scenario.cluster.kill(scenario.follower.id)
    leader.call_soon(lambda: leader.running.transfer.begin(scenario.follower.id, leader.now(), "a test", force=False))
    scenario.cluster.run_until(lambda: leader.running.transfer.in_progress)
    scenario.write()
    assert (scenario.history.length, leader.running.raft.current_term) == (2, term)


def test_isolated_leader_serves_no_query() -> None:
    scenario = Scenario("client")
    scenario.cluster.partition([scenario.leader.id])
    client = scenario.app.caller.options(timeout=0.1)
    with pytest.raises(RequestTimeoutError):
        scenario.run(lambda: client._query(scenario.app.bank.audit, (), {}))


def test_pending_reads_fail_at_the_end_of_the_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker has answered the query, but no quorum confirms it."""
    scenario = Scenario("client")
    cluster, leader, frames = scenario.cluster, scenario.leader, list[bytes]()
    cluster.partition([leader.id])
    monkeypatch.setattr(leader.host, "send", lambda _, reply: frames.extend(reply))
    for number, operation in enumerate((Queries([("", None, b"", b"")]), Queries([]))):
        leader.machine.submit(operation, frames.append)
        leader.machine.on_request((b"client", bytes([number])), *encode_request(operation), ANONYMOUS)
    cluster.run_until(lambda: len(frames) == 4)
    assert [decode_response([frame])[:2] for frame in frames] == [(Status.LEADERSHIP_LOST, None)] * 4


def test_follower_redirects_a_call_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario("client")
    frames: list[bytes] = []
    monkeypatch.setattr(scenario.follower.host, "send", lambda _, reply: frames.extend(reply))
    scenario.follower.machine.on_request((b"client", b"1"), *encode_request(Queries([])), ANONYMOUS)
    scenario.cluster.run(0.01)
    assert [decode_response([frame]).status for frame in frames] == [Status.NOT_LEADER]


def test_status_lists_data_that_newer_code_has_added() -> None:
    cluster = SimulatedCluster(3)
    with contextlib.closing(Applications(cluster, [])) as applications:
        for peer_id in cluster.ids:
            applications.set_code(peer_id, 1)
        cluster.start()
        cluster.run(1.0)
        old = cluster.peers["3"]
        assert old.host.status()["objects"]["orphans"] == []
        applications.set_code("1", 2)
        cluster.kill("1")
        cluster.start("1")
        cluster.run(2.0)
        applications._members["1"].spawn(partial(applications._call, call=_Call(1, "remark")))
        cluster.run(3.0)
        assert old.host.status()["objects"]["orphans"] == ["field Account.transfer_count in Bank"]


@pytest.mark.slow
def test_observer_drops_history_that_recovery_discards() -> None:
    """After the one lost entry, the survivor's log continues with Raft's own entries, which any state accepts."""
    outlive_recovery("observer")


@pytest.mark.quick("standby")
@pytest.mark.parametrize("kind", ["standby", "client"])
def test_switches_to_recovered_cluster_with_majority(kind: str) -> None:
    outlive_recovery(kind)


def outlive_recovery(kind: str) -> None:
    """Lose one write in a recovery, and let a second member rejoin."""
    scenario = Scenario(kind)
    cluster, survivor, app = scenario.cluster, scenario.follower, scenario.app
    cluster.kill(survivor.id)
    scenario.write()
    scenario.applications.recover(survivor)

    async def time_out() -> None:
        caller = app.caller.options(timeout=3)
        with pytest.raises(RequestTimeoutError, match="another cluster"):
            await (caller._query(app.bank.audit, (), {}) if kind == "client" else caller._refresh())

    # One member of the three proves nothing: the other two might still be running the old cluster.
    scenario.run(time_out)
    (third,) = {*cluster.ids} - {survivor.id, scenario.leader.id}
    cluster.wipe(third)
    cluster.peers[third].is_down_permanently = False
    scenario.applications.start_peer(third)
    if kind != "client":
        scenario.run(app.caller._refresh)
        assert app.bank.audit().length == 1
    scenario.write()
    assert scenario.history.length == 2


def test_first_call_finds_cluster_after_only_seed_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """The application's session has never connected, so it depends on the members that the agent has found."""
    scenario = Scenario("client")
    with monkeypatch.context() as patch:
        patch.setattr(scenario.cluster, "ids", [scenario.follower.id])
        scenario.app = scenario.applications.start_remote("observer", scenario.leader)
    scenario.cluster.run(0.5)
    scenario.cluster.kill(scenario.follower.id)
    scenario.write()
    assert scenario.app.bank.audit().length == 2


def test_repair_continues_with_local_log_when_leader_is_gone() -> None:
    """Seed 27000261: a member became the leader with a copy that was older than its log, and waited for itself."""
    scenario = Scenario("client")
    member, copy = scenario.follower.machine, scenario.leader.machine.local_copy.state
    scenario.write()
    scenario.cluster.run(0.2)
    expected = member.local_copy.state
    scenario.cluster.kill(scenario.leader.id)
    member.local_copy.state = copy
    member.local_copy.fail("corrupted")
    member.resume_from(copy)
    scenario.cluster.run(0.01)
    assert member.local_copy.state == expected != copy


def test_recovery_may_forget_a_lock() -> None:
    """Seed 687471440: a recovery discarded the renewal of a new holder, and the early expiry counted as a violation."""
    scenario = Scenario("client")
    cluster, applications = scenario.cluster, scenario.applications
    locks = scenario.history.view.instance(LOCKS)
    with contextlib.closing(applications):
        cluster.kill(scenario.follower.id)
        caller = scenario.app.caller
        lock = LockBase(caller._channel, caller._lock_terms("lock", 60.0, None, "holder"))
        scenario.run(lock._enter)
        applications._coordination._leases[lock.id] = lock
        assert locks.requests
        scenario.app.process.has_exited = True
        applications.recover(scenario.follower)
        cluster.run(1.0)
        assert (lock.is_held, len(locks.requests)) == (True, 0)


def test_repair_waits_for_the_log_before_it_compacts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed 104904511: a member that had missed its removal got no entries, and retried the compaction forever."""
    scenario = Scenario("client")
    cluster, follower = scenario.cluster, scenario.follower
    scenario.applications.counts["corrupted replicas"] = 1
    send, cut = cluster.network.send, (scenario.leader.id, follower.id)
    monkeypatch.setattr(cluster.network, "send", lambda *args, **more: args[:2] == cut or send(*args, **more))
    scenario.write()
    scenario.write()
    follower.call_soon(partial(follower.machine.local_copy.fail, "corrupted"))
    cluster.run(1.0)
    index = follower.machine.local_copy.state.position.log_index
    assert follower.machine.last_applied < index
    jobs = follower.work["applier jobs"]
    cluster.run(2.0)
    assert follower.work["applier jobs"] == jobs
    # The wait does not delay another repair.
    follower.call_soon(partial(follower.machine.local_copy.fail, "corrupted"))
    cluster.run(2.0)
    assert not follower.machine.has_failed
    monkeypatch.undo()
    cluster.run_until(lambda: follower.log.snapshot.index >= index, 20.0)


@pytest.mark.slow
def test_leadership_reaches_the_only_healthy_replica() -> None:
    """A leader with a failed replica tries each member in turn, so two such members cannot keep the leadership."""
    scenario = Scenario("client")
    cluster, scenario.applications.counts["corrupted replicas"] = scenario.cluster, 2
    healthy, *failed = cluster.alive
    cluster.kill(healthy.id)
    for peer in failed:
        peer.call_soon(partial(peer.machine.local_copy.fail, "corrupted"))
    cluster.run(3.0)
    healthy.disk.sync_s = 0.02  # so that it is never the first to be ready for a transfer
    scenario.applications.start_peer(healthy.id)
    cluster.run_until(lambda: not any(peer.machine.has_failed for peer in failed), 10.0)


class ReplicaLag:
    """Makes the calls of an application see its local copy ``seconds`` late."""

    def __init__(self, app: Application) -> None:
        self.seconds = 0.0
        self._app, self._position = app, app.agent.local_copy.state.position
        self._session = app.caller._channel.session
        self._session.applied = lambda: self._position
        self._sample()

    def _sample(self) -> None:
        self._app.process.call_later(self.seconds, partial(self._show, self._app.agent.local_copy.state.position))
        self._app.process.call_later(0.01, self._sample)

    def _show(self, position: Position) -> None:
        self._position = position
        self._session.post(lambda _: self._session.on_applied())


def start_worker(app: Application, job_seconds: float = 0.0) -> list[int]:
    """Run jobs in the background. Return the list to which the attempt number of each one is added."""
    (caller, queue), attempts = queue_of(app), []

    async def work() -> None:
        async with contextlib.aclosing(aiter(queue.consume(caller.options(timeout=1.0), ttl=2.0, label="w"))) as jobs:
            async for job in jobs:
                async with job:
                    attempts.append(job.attempts)
                    await app.process.sleep(job_seconds)

    app.process.spawn(work())
    return attempts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "expected"), [(1.5, ([1], [])), (3.0, ([], [2])), (100.0, ([], [2]))], ids=["brief", "slow", "frozen"]
)
def test_worker_with_stalled_replica_gives_up_its_job(seconds: float, expected: object) -> None:
    """A worker releases its lease if its replica does not show the job in time, as on a removed member."""
    scenario = Scenario("observer")
    cluster, lag, queue = scenario.cluster, ReplicaLag(scenario.app), scenario.history.view.instance("JobQueue")
    other = scenario.applications.start_remote("client", scenario.leader)
    with contextlib.closing(scenario.applications):
        stalled = start_worker(scenario.app)
        other.spawn(Workers(scenario.history, Counter()).put)
        cluster.run_until(lambda: queue.counts()["running"], 5.0)
        lag.seconds = seconds
        healthy = start_worker(other)
        cluster.run(5.0)
        assert (stalled, healthy) == expected


def test_idle_worker_with_stalled_replica_uses_no_attempt() -> None:
    scenario = Scenario("observer")
    cluster, lag = scenario.cluster, ReplicaLag(scenario.app)
    other = scenario.applications.start_remote("client", scenario.leader)
    with contextlib.closing(scenario.applications):
        stalled = start_worker(scenario.app)
        cluster.run(0.5)
        lag.seconds = 100.0
        healthy = start_worker(other)
        cluster.run(0.5)
        other.spawn(Workers(scenario.history, Counter()).put)
        cluster.run(5.0)
        assert (stalled, healthy) == ([], [1])


@pytest.mark.slow
def test_worker_keeps_its_job_if_the_replica_stalls_after_delivery() -> None:
    scenario = Scenario("observer")
    cluster, lag = scenario.cluster, ReplicaLag(scenario.app)
    with contextlib.closing(scenario.applications):
        attempts = start_worker(scenario.app, job_seconds=5.0)
        scenario.app.spawn(Workers(scenario.history, Counter()).put)
        cluster.run_until(lambda: attempts)
        lag.seconds = 100.0
        cluster.run(6.0)
        assert not any(scenario.history.view.instance("JobQueue").counts().values())


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
def test_outage_does_not_count_toward_timeout_of_job(hangs: bool) -> None:
    scenario = Scenario("client")
    cluster = scenario.cluster
    caller, queue = queue_of(scenario.app)
    counts = scenario.history.view.instance("JobQueue").counts
    with contextlib.closing(scenario.applications):
        attempts = start_worker(scenario.app, job_seconds=100.0 if hangs else 7.5)
        scenario.run(lambda: caller._apply(queue.put, (1,), {"attempts": 1, "timeout": 5}))
        cluster.run_until(lambda: attempts)
        for peer_id in cluster.ids:
            cluster.kill(peer_id)
        cluster.run(6.0)
        for peer_id in cluster.ids:
            cluster.start(peer_id)
        cluster.run(4.5)
        assert (counts()["running"], counts()["dead"]) == (hangs, 0)
        cluster.run(2.0)
        assert (counts()["running"], counts()["dead"]) == (0, hangs)


@pytest.mark.quick("5-pauses1")
@pytest.mark.parametrize(("wait", "pauses"), [(None, [1, 2, 4, 4]), (5, [1, 2])])
def test_worker_pauses_while_its_job_meets_a_version_mismatch(
    wait: float | None, pauses: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqraft.replicated.recipes.job_queue._PAUSE_MAX", 4.0)
    scenario = Scenario("client")
    cluster = scenario.cluster
    caller, queue = queue_of(scenario.app)
    times = []

    async def work() -> None:
        with contextlib.suppress(VersionMismatchError):
            async with contextlib.aclosing(aiter(queue.consume(caller, wait=wait, label="w"))) as jobs:
                async for job in jobs:
                    async with job:
                        times.append(cluster.now)
                        if len(times) < 5:
                            raise VersionMismatchError("the data was upgraded")

    with contextlib.closing(scenario.applications):
        scenario.run(lambda: caller._apply(queue.put, (1,), {"attempts": 1}))
        scenario.app.process.spawn(work())
        cluster.run(12.0)
        assert [round(later - earlier) for earlier, later in itertools.pairwise(times)] == pauses
        counts = scenario.history.view.instance("JobQueue").counts()
        assert (counts["ready"], counts["dead"]) == (wait is not None, 0)


def test_liveness_check_excuses_watch_that_awaits_an_upgrade() -> None:
    """Seed 66130119: an observer had a version that no member had, so its watch was right to wait."""
    cluster = SimulatedCluster(3)
    applications = Applications(cluster, [])
    with contextlib.closing(applications):
        for peer_id in cluster.ids:
            applications.set_code(peer_id, 1)
        cluster.start()
        cluster.run(1.0)
        applications.set_code("1", LATEST)
        # The check also ends a process whose write fails, but it lets only some of them write.
        observers = [applications.start_remote("observer", cluster.peers["1"]) for _ in range(2)]
        for observer in observers:
            applications._coordination.start_watch(observer)
        applications.finish()
        assert applications.history.version == 1
        assert not any(observer.process.is_alive for observer in observers)


@pytest.mark.slow
def test_holder_keeps_its_lock_if_the_replica_stalls_after_the_handoff() -> None:
    """After the handoff, no renewal waits for the replica, not even one that was sent before."""
    scenario = Scenario("observer")
    cluster, lag = scenario.cluster, ReplicaLag(scenario.app)
    other = scenario.applications.start_remote("client", scenario.leader)
    first, second = (
        LockBase(app.caller._channel, app.caller._lock_terms("job", 2.0, None, "label"))
        for app in (other, scenario.app)
    )
    with contextlib.closing(scenario.applications):
        other.spawn(lambda _: first._enter())
        cluster.run(0.2)
        lag.seconds = 0.2
        scenario.app.spawn(lambda _: second._enter())
        # The waiter renews every 0.5 s. Its second renewal follows the handoff, which its local copy does not show yet.
        cluster.run(0.85)
        other.spawn(lambda _: first._exit(None))
        cluster.run(0.12)
        lag.seconds = 100.0
        cluster.run_until(lambda: second.is_held, 1.0)
        cluster.run(4.0)
        assert second.is_held


@pytest.mark.quick("before the request")
@pytest.mark.parametrize("is_queued", [False, True], ids=["before the request", "in the queue"])
def test_process_whose_replica_stalls_does_not_block_a_lock(is_queued: bool) -> None:
    """The ttl exceeds the call timeout, so retries of the request would keep the lease alive."""
    scenario = Scenario("observer")
    cluster, lag = scenario.cluster, ReplicaLag(scenario.app)
    other = scenario.applications.start_remote("client", scenario.leader)
    first, stalled, last = (
        LockBase(app.caller._channel, app.caller.options(timeout=0.5)._lock_terms("job", 1.0, None, "label"))
        for app in (other, scenario.app, other)
    )
    with contextlib.closing(scenario.applications):
        other.spawn(lambda _: first._enter())
        cluster.run_until(lambda: first.is_held, 1.0)
        lag.seconds = 0.0 if is_queued else 100.0
        scenario.app.spawn(lambda _: stalled._enter())
        cluster.run(0.2)
        lag.seconds = 100.0
        other.spawn(lambda _: first._exit(None))
        other.spawn(lambda _: last._enter())
        cluster.run_until(lambda: last.is_held, 2.0)

        other.spawn(lambda _: last._exit(None))
        cluster.run(2.0)
        assert not stalled.is_held
        idle_index = scenario.leader.log.last_index
        cluster.run(1.0)
        assert scenario.leader.log.last_index == idle_index

        lag.seconds = 0.0
        cluster.run_until(lambda: stalled.is_held, 1.0)


@pytest.mark.quick("short attempts")
@pytest.mark.parametrize(
    ("lag_seconds", "call_timeout", "timeout"),
    [(100.0, 0.5, 0.1), (100.0, 50.0, 0.1), (100.0, 0.5, 0.7), (0.6, 0.5, None)],
    ids=["short attempts", "long call timeout", "long attempts", "lag just above the call timeout"],
)
def test_repeated_attempts_of_a_lagging_process_do_not_block_a_lock(
    lag_seconds: float, call_timeout: float, timeout: float | None
) -> None:
    scenario = Scenario("observer")
    ReplicaLag(scenario.app).seconds = lag_seconds
    other = scenario.applications.start_remote("client", scenario.leader)
    problems = set()

    async def keep_trying(app: Application) -> None:
        terms = app.caller.options(timeout=call_timeout)._lock_terms("job", 2.0, timeout, "label")
        while True:
            with pytest.raises(RequestTimeoutError) as raised:
                await LockBase(app.caller._channel, terms)._enter()
            problems.add(raised.value.problem)

    with contextlib.closing(scenario.applications):
        scenario.app.spawn(keep_trying)
        scenario.cluster.run(3.0)
        if timeout is not None:
            assert problems == {"the local replica did not catch up in time"}
        lock = LockBase(other.caller._channel, other.caller._lock_terms("job", 2.0, None, "label"))
        other.spawn(lambda _: lock._enter())
        scenario.cluster.run_until(lambda: lock.is_held, 1.0 if timeout is None else 0.05)


@pytest.mark.slow
def test_lock_is_acquired_despite_a_lag_below_its_timeout() -> None:
    """After a timeout, one attempt pays for the lag twice: for a refresh, and for its request."""
    scenario = Scenario("observer")
    ReplicaLag(scenario.app).seconds = 0.3
    caller = scenario.app.caller
    locks = [LockBase(caller._channel, caller._lock_terms("job", 2.0, timeout, "label")) for timeout in (0.1, 0.5, 0.5)]

    async def keep_writing(app: Application) -> None:
        while True:
            await app.caller._grant_lease(1.0)
            await app.process.sleep(0.05)

    async def keep_trying(_: Application) -> None:
        for lock in locks:
            with contextlib.suppress(RequestTimeoutError):
                await lock._enter()
                return

    with contextlib.closing(scenario.applications):
        scenario.applications.start_remote("client", scenario.leader).spawn(keep_writing)
        scenario.app.spawn(keep_trying)
        scenario.cluster.run_until(lambda: any(lock.is_held for lock in locks), 3.0)


@pytest.mark.slow
def test_leadership_settles_although_each_version_has_a_command_of_its_own() -> None:
    cluster = SimulatedCluster(3)
    with contextlib.closing(Applications(cluster, [])) as applications:
        for peer_id, code in zip(cluster.ids, (1, 2, 2), strict=True):
            applications.set_code(peer_id, code)
        cluster.start()
        cluster.run(3.0)
        for number, (peer_id, name) in enumerate([("2", "remark"), ("1", "note")] * 3, 1):
            applications._members[peer_id].spawn(partial(applications._call, call=_Call(number, name)))
            cluster.run(2.0)


@pytest.mark.slow
def test_leader_bounds_its_backlog_and_still_admits_small_requests() -> None:
    scenario = Scenario("client")
    member, dropped = scenario.leader.machine, scenario.leader.running.dropped
    caller = Caller("", "", KeyRole.WRITER)

    def is_admitted(number: int, count: int) -> bool:
        before = dropped["too many pending calls"]
        batch = Commands(b"", 1, None, [("KeyValue.put", None, b"", b"")] * count)
        member.on_request((b"client", number.to_bytes(4)), *encode_request(batch), caller)
        return dropped["too many pending calls"] == before

    admitted = sum(CALLS_MAX for number in range(200) if is_admitted(number, CALLS_MAX))
    assert 20_000 < admitted < 30_000
    assert is_admitted(200, 1)


def test_leader_skips_batches_that_have_waited_too_long() -> None:
    scenario = Scenario("client")

    def request(operation: Operation) -> Any:
        frames: list[bytes] = []
        scenario.leader.machine.submit(operation, frames.append)
        scenario.cluster.run_until(lambda: bool(frames))
        return decode_response(frames).value

    assert request(Commands(request(OpenSession()), 1, None, [("Bank.transfer", None, b"", b"")], -1.0)) == (SKIPPED,)
    assert request(Queries([("Bank.audit", None, b"", b"")], -1.0)) == (SKIPPED,)
