"""The lease keeper against a real executor, in virtual time.

Watches get no response here, so waiters learn of their turn from their renewals. tests/integration covers the watch.
"""

from __future__ import annotations

import math
import types
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from random import Random
from typing import Any, cast

import pytest

from zmqraft import AccessDeniedError, ClosedError, LeaseLostError, LockTimeoutError, ObjectLimits, RequestTimeoutError
from zmqraft.errors import DiskFullError
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.call_queue import Call, CallKind
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.caller.keeper import LeaseKeeper, Terms, acquire
from zmqraft.replicated.caller.session import CallSession, Routing
from zmqraft.replicated.leader import executor
from zmqraft.replicated.leader.executor import Proposal
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.messages import (
    CALLS_MAX,
    Commands,
    OpenSession,
    Operation,
    Position,
    Response,
    Status,
    WatchTable,
    decode_result,
    refusal,
)
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.catalog import locks_codec
from zmqraft.replicated.store.locks import LOCKS, Locks
from zmqraft.replicated.store.records import Store

TTL = 4.0
STEP = 0.05
WRITER, OTHER, ADMIN = (
    Caller("key 1", "writer", KeyRole.WRITER),
    Caller("key 2", "other", KeyRole.WRITER),
    Caller("key 3", "admin", KeyRole.ADMIN),
)


class Leader(InlineLeader):
    wall_offset = 0.0

    def wall_seconds(self) -> float:
        return super().wall_seconds() + self.wall_offset


class LeaseCluster:
    """A leader, or none, and the processes that use it."""

    def __init__(self) -> None:
        self.now = 0.0
        self.processes: list[Process] = []
        self.has_leader = True
        self.elect(Store({}))

    def elect(self, store: Store | None = None) -> None:
        wall_us = round((1e9 + self.now) * 1e6)
        self.leader = Leader(
            "a", catalog_of([]), ObjectLimits(), self.leader.store if store is None else store, wall_us
        )
        self.has_leader = True
        self.leader.run()

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP)):
            self.now += STEP
            if self.has_leader:
                self.leader.pass_time(STEP)
            for process in self.processes:
                process.step()

    def run_until(self, condition: Callable[[], object], seconds: float = 10 * TTL) -> float:
        """Return the seconds that it took."""
        started_at = self.now
        while not condition():
            assert self.now < started_at + seconds
            self.run(STEP)
        return self.now - started_at

    def call(self, caller: Caller, method: str, **arguments: Any) -> Any:
        _, session_id = self.leader.request(OpenSession(), caller)
        calls = [(f"{LOCKS}.{method}", None, locks_codec().encode(arguments), b"")]
        _, (result,) = self.leader.request(Commands(session_id, 1, None, [*calls]), caller)
        return decode_result(locks_codec(), result)

    def has_lease(self, lease: int) -> bool:
        return timers.read_lease(self.leader.store.space(timers.LEASES), lease) is not None

    def is_empty(self) -> bool:
        names = (timers.LEASES, timers.EXPIRY, timers.TIMERS, f"{LOCKS}.requests", f"{LOCKS}.queues")
        return not any(self.leader.store.space(name).length for name in names)

    def lock(self, timeout: float = math.inf) -> Process:
        return Process(self, Terms(TTL, 10.0, "job", f"process {len(self.processes)}", timeout))

    def holder(self, terms: Terms | None = None) -> tuple[Process, LeaseKeeper]:
        process = self.lock() if terms is None else Process(self, terms)
        self.run_until(lambda: process.keeper)
        assert process.keeper is not None
        return process, process.keeper


class Polled:
    """A signal whose waiter is resumed at each step."""

    def set(self) -> None:
        pass

    @types.coroutine
    def wait(self, deadline: float = math.inf) -> Generator[None, None, bool]:
        yield
        return True


class Process:
    """A `SessionDriver`, and an application that acquires one lease."""

    def __init__(self, cluster: LeaseCluster, terms: Terms) -> None:
        self.cluster = cluster
        self.keeper: LeaseKeeper | None = None
        self.error: BaseException | None = None
        self.is_running = self.can_send = self.can_receive = True
        self.suspended_seconds = 0.0
        self.sends_one_per_step = False
        self._commands: list[Callable[[float], object]] = []
        self._requests: list[tuple[Operation, Callable[[bytes], None]]] = []
        self._responses: list[tuple[Callable[[bytes], None], bytes]] = []
        self.session = CallSession([("a", "tcp://127.0.0.1:1")], b"", "a")
        self.session.post = self.post
        self.session.set_routing(Routing("a", "", {}, None, True, lambda *request: self._requests.append(request)), 0.0)
        channel = Channel(self.session)
        channel.driver, channel.random = cast(Any, self), Random(len(cluster.processes))
        self._application: Coroutine[Any, Any, Any] | None = self._acquire(channel, terms)
        cluster.processes.append(self)
        self.step()

    async def _acquire(self, channel: Channel, terms: Terms) -> None:
        self.keeper = await acquire(channel, terms, lambda: self)

    def new_signal(self) -> Polled:
        return Polled()

    @property
    def is_held(self) -> bool:
        return self.keeper is not None and self.keeper.loss() is None

    def now(self) -> float:
        return self.cluster.now - self.suspended_seconds

    def boot_time(self) -> float:
        return self.cluster.now

    def post(self, command: Callable[[float], object]) -> None:
        self._commands.append(command)

    call = post

    def check(self) -> None:
        """Do nothing, because this driver always runs."""

    def close(self) -> None:
        self.session.close()

    def resume(self, error: BaseException | None = None) -> None:
        if (application := self._application) is not None:
            try:
                application.send(None) if error is None else application.throw(error)
            except StopIteration:
                self._application = None
            except BaseException as raised:
                self._application, self.error = None, raised

    def step(self) -> None:
        """Send the requests and receive the responses of one round trip."""
        if not self.is_running:
            return
        while self.can_receive and self._responses:
            reply, frame = self._responses.pop(0)
            reply(frame)
        while self._commands:
            self._commands.pop(0)(self.now())
        self.session.tick(self.now())
        self.resume()
        while self.can_send and self.cluster.has_leader and self._requests:
            operation, reply = self._requests.pop(0)
            if not isinstance(operation, WatchTable):
                self._responses.append((reply, Response(*self.cluster.leader.request(operation, WRITER)).encode()))
                if self.sends_one_per_step:
                    break


@pytest.fixture
def cluster() -> LeaseCluster:
    return LeaseCluster()


LEASE = Terms(TTL, 10.0)


def test_live_lease_survives_outage(cluster: LeaseCluster) -> None:
    process, keeper = cluster.holder(LEASE)
    cluster.has_leader = False
    cluster.run(10 * TTL)
    cluster.elect()
    cluster.run(3 * TTL)
    assert process.is_held
    assert cluster.has_lease(keeper.id)


def test_live_lease_survives_leader_that_cannot_commit(cluster: LeaseCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """While its disk hangs, the leader receives no renewals, but its executor keeps running."""
    process, keeper = cluster.holder(LEASE)
    proposals: list[Proposal] = []
    with monkeypatch.context() as patch:
        host = cluster.leader.executor._host
        patch.setattr(cluster.leader.executor, "_host", host._replace(propose=proposals.append))
        process.can_send = False
        cluster.run(10 * TTL)
    for proposal in proposals:
        cluster.leader.commit(proposal)
    process.can_send = True
    cluster.run(3 * TTL)
    assert (process.is_held, cluster.has_lease(keeper.id)) == (True, True)


def test_renewal_overtakes_backlog_of_slow_commands(cluster: LeaseCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    holder, _ = cluster.holder()
    # At each step, the leader runs one call of one batch, and sends the others back.
    holder.sends_one_per_step = True
    monkeypatch.setattr(executor, "_SLICE_SECONDS", 0)
    futures = [Future[bytes]() for _ in range(8 * CALLS_MAX)]
    for future in futures:
        call = Call(CallKind.COMMAND, f"{LOCKS}.dequeue", locks_codec().encode({"lease": 1}), None, math.inf)
        call.sink = future
        holder.session.submit(call)
    cluster.run(0.15 * TTL)
    # The renewal is due while all batches are in flight.
    holder.can_receive = False
    cluster.run(0.15 * TTL)
    holder.can_receive = True
    cluster.run(TTL)
    assert holder.is_held
    assert 0 < sum(future.done() for future in futures) < CALLS_MAX


@pytest.mark.parametrize("timeout", [0, math.inf])
def test_waits_for_lock_while_disk_is_full(
    cluster: LeaseCluster, monkeypatch: pytest.MonkeyPatch, timeout: float
) -> None:
    """Otherwise, a full disk would end `run_on_one` in the process that has just lost the lock because of it."""
    with monkeypatch.context() as patch:
        patch.setattr(cluster.leader, "request", lambda *_: (Status.REFUSED, refusal(DiskFullError("full"))))
        process = cluster.lock(timeout)
        cluster.run(TTL)
    cluster.run(1)
    assert process.is_held if timeout else isinstance(process.error, DiskFullError)


def test_lease_is_held_until_cluster_reports_expiry(cluster: LeaseCluster) -> None:
    process, keeper = cluster.holder(LEASE)
    process.can_send = False
    cluster.run(3 * TTL)
    assert (process.is_held, cluster.has_lease(keeper.id)) == (True, False)
    process.can_send = True
    cluster.run_until(lambda: not process.is_held, 1)
    assert "expired" in str(keeper.loss())


@pytest.mark.parametrize("term_seconds", [0.1, 0.3, 1.5])
def test_frequent_elections_do_not_keep_dead_lease(cluster: LeaseCluster, term_seconds: float) -> None:
    process, keeper = cluster.holder(LEASE)
    process.is_running = False
    while cluster.has_lease(keeper.id):
        assert cluster.now < 3 * TTL
        cluster.run(term_seconds)
        cluster.elect()


@pytest.mark.parametrize("offset", [86400.0, -86400.0])
def test_wall_clock_step_does_not_change_expiry(cluster: LeaseCluster, offset: float) -> None:
    process, keeper = cluster.holder(LEASE)
    process.is_running, cluster.leader.wall_offset = False, offset
    assert cluster.run_until(lambda: not cluster.has_lease(keeper.id)) == pytest.approx(TTL, abs=3 * STEP)


def test_lease_starts_no_earlier_than_its_request(cluster: LeaseCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The executor stalls at the start of a round, and the request arrives meanwhile."""
    leader, start_round = cluster.leader, cluster.leader.executor._run_round

    def stall(now: float) -> Any:
        leader.wall_us += 400_000 * len(leader.executor.inbox)
        return start_round(now)

    monkeypatch.setattr(leader.executor, "_run_round", stall)
    cluster.call(WRITER, "grant", lease=1, ttl=1.0)
    lease = timers.read_lease(leader.store.space(timers.LEASES), 1)
    assert lease is not None
    assert lease.expires_us == pytest.approx((leader.now() + 1.0) * 1e6, abs=10)


@pytest.mark.parametrize("fault", ["can_send", "can_receive"])
def test_partitioned_holder_gives_up_before_expiry(cluster: LeaseCluster, fault: str) -> None:
    holder, keeper = cluster.holder()
    waiter = cluster.lock()
    cluster.run(2 * TTL)
    assert (holder.is_held, waiter.is_held) == (True, False)
    setattr(holder, fault, False)
    cluster.run_until(lambda: not holder.is_held, TTL)
    assert cluster.run_until(lambda: not cluster.has_lease(keeper.id)) >= 0.15 * TTL
    cluster.run_until(lambda: waiter.is_held, TTL)


def test_late_response_does_not_revive_lock(cluster: LeaseCluster) -> None:
    holder, keeper = cluster.holder()
    holder.can_receive = False
    cluster.run(0.85 * TTL)
    holder.can_receive = True
    cluster.run(3 * STEP)
    assert cluster.has_lease(keeper.id)
    assert not holder.is_held


def test_suspend_counts_against_holder(cluster: LeaseCluster) -> None:
    holder, _ = cluster.holder()
    holder.is_running = False
    cluster.run(TTL)
    holder.suspended_seconds = TTL
    assert not holder.is_held


def test_never_enters_with_expired_lease(cluster: LeaseCluster) -> None:
    process = cluster.lock()
    cluster.run_until(lambda: not cluster.is_empty())
    process.can_receive = False
    cluster.run_until(cluster.is_empty)
    other, keeper = cluster.holder()
    process.can_receive = True
    cluster.run(2 * TTL)
    assert (process.keeper, process.error, other.is_held) == (None, None, True)
    keeper.stop()
    cluster.run_until(lambda: process.is_held, TTL)


def test_lagging_replica_delays_entry_but_no_renewal(cluster: LeaseCluster) -> None:
    """Otherwise, the process would renew the lease forever without ever entering."""
    process = cluster.lock()
    cluster.run_until(lambda: not cluster.is_empty())
    process.session.applied = lambda: Position(b"behind")
    cluster.run(0.6 * TTL)
    assert not process.is_held
    process.session.applied = Position
    process.session.on_applied()
    process.session.applied = lambda: Position(b"behind")
    cluster.run(2 * TTL)
    assert process.is_held


def test_waiters_keep_their_order_through_outage(cluster: LeaseCluster) -> None:
    processes, tokens = [], []
    for _ in range(4):
        processes.append(cluster.lock())
        cluster.run(1)
    cluster.has_leader = False
    cluster.run(5 * TTL)
    cluster.elect()
    assert not processes[0].is_held
    for process in processes:
        cluster.run_until(lambda: process.keeper)  # noqa: B023
        assert process.keeper is not None
        assert process.keeper.request is not None
        assert [each for each in processes if each.is_held and each is not process] == []
        tokens.append(process.keeper.request.token)
        process.keeper.stop()
        assert not process.is_held
    assert tokens == sorted({*tokens})
    cluster.run_until(cluster.is_empty, 1)


def test_dead_waiter_leaves_queue(cluster: LeaseCluster) -> None:
    _, keeper = cluster.holder()
    dead = cluster.lock()
    cluster.run(1)
    dead.is_running, waiter = False, cluster.lock()
    cluster.run(TTL + 1)
    assert not waiter.is_held
    keeper.stop()
    cluster.run_until(lambda: waiter.is_held, TTL / 2)


@pytest.mark.parametrize("timeout", [0, 1])
def test_impatient_caller_gets_lock_of_dead_holder(cluster: LeaseCluster, timeout: float) -> None:
    holder, _ = cluster.holder()
    holder.is_running, early = False, cluster.lock(timeout)
    assert cluster.run_until(lambda: early.error) == pytest.approx(timeout, abs=0.5)
    assert isinstance(early.error, LockTimeoutError)
    cluster.run_until(cluster.is_empty, TTL)
    late = cluster.lock(timeout)
    cluster.run_until(lambda: late.is_held, 0.5)


def test_timeout_in_the_queue_names_an_outage(cluster: LeaseCluster) -> None:
    cluster.holder()
    waiter = cluster.lock(1)
    cluster.run(0.5)
    cluster.has_leader = False
    waiter.session.connector.search_problem = "the cluster has no leader"
    cluster.run_until(lambda: waiter.error)
    assert isinstance(waiter.error, LockTimeoutError)
    assert "the cluster has no leader" in str(waiter.error)


@pytest.mark.parametrize("timeout", [0, 1, 30])
def test_timeout_without_leader_is_request_timeout(cluster: LeaseCluster, timeout: float) -> None:
    cluster.has_leader = False
    process = cluster.lock(timeout)
    cluster.run_until(lambda: process.error, (timeout or 10) + 1)
    assert isinstance(process.error, RequestTimeoutError)


@pytest.mark.parametrize("steps", range(3))
def test_cancelled_attempt_leaves_lock_free(cluster: LeaseCluster, steps: int) -> None:
    process = cluster.lock()
    cluster.run(steps * STEP)
    process.resume(KeyboardInterrupt())
    cluster.run_until(lambda: process.error, 1)
    assert isinstance(process.error, KeyboardInterrupt)
    assert not process.session.on_close
    assert not process.session.sleeping
    # The application may close its client at once.
    process.close()
    cluster.run(0.5)
    assert cluster.is_empty()


def test_closing_ends_holding_and_waiting(cluster: LeaseCluster) -> None:
    holder, keeper = cluster.holder()
    waiter = cluster.lock()
    cluster.run(1)
    holder.close()
    waiter.close()
    assert not holder.is_held
    cluster.run(STEP)
    assert isinstance(waiter.error, ClosedError)
    # The holder's block may still be running.
    assert cluster.has_lease(keeper.id)


@pytest.mark.parametrize("releases", [True, False])
def test_broken_lock_passes_on_after_release_or_expiry(cluster: LeaseCluster, releases: bool) -> None:
    holder, keeper = cluster.holder()
    waiter = cluster.lock()
    with pytest.raises(AccessDeniedError, match="needs the role admin"):
        cluster.call(WRITER, "break_lock", name="job")
    assert cluster.call(ADMIN, "break_lock", name="free") is None
    assert cluster.call(ADMIN, "break_lock", name="job").label == "process 0"
    cluster.run_until(lambda: not holder.is_held, TTL / 3)
    assert "broken" in str(keeper.loss())
    if releases:
        keeper.stop()
    assert (cluster.run_until(lambda: waiter.is_held, TTL + 1) < TTL / 2) == releases


def test_lock_cannot_have_a_long_lease(cluster: LeaseCluster) -> None:
    cluster.call(WRITER, "grant", lease=1, ttl=601.0)
    for lease, ttl in ((1, 1.0), (2, 601.0)):
        with pytest.raises(ValueError, match="to 600"):
            cluster.call(WRITER, "acquire", lease=lease, ttl=ttl, name="job", label="x", wait=True)
    assert not cluster.has_lease(2)


def test_forced_break_removes_requests_of_holders_key(cluster: LeaseCluster) -> None:
    for lease, caller in enumerate((WRITER, WRITER, OTHER, WRITER), 1):
        cluster.call(caller, "acquire", lease=lease, ttl=600.0, name="job", label="x", wait=True)
    live_waiter = cluster.lock()
    cluster.run(1)
    with pytest.raises(AccessDeniedError, match="needs the role admin"):
        cluster.call(OTHER, "break_lock", name="job", force=True)
    cluster.call(ADMIN, "break_lock", name="job", force=True)
    assert [lease for lease in range(1, 5) if cluster.has_lease(lease)] == [3]
    assert cluster.call(OTHER, "renew", lease=3)[1].is_held
    cluster.call(OTHER, "release", lease=3)
    cluster.run_until(lambda: live_waiter.is_held)


def test_other_writer_cannot_touch_lease(cluster: LeaseCluster) -> None:
    holder, keeper = cluster.holder()
    for method, arguments in {
        "renew": {},
        "release": {},
        "grant": {"ttl": 0.1},
        "acquire": {"ttl": 0.1, "name": "job", "label": "x", "wait": True},
    }.items():
        with pytest.raises(AccessDeniedError, match="belongs to another key"):
            cluster.call(OTHER, method, lease=keeper.id, **arguments)
    for lease in (keeper.id, float(keeper.id)):
        cluster.call(OTHER, "dequeue", lease=lease)
    with pytest.raises(LeaseLostError):
        cluster.call(OTHER, "renew", lease=float(keeper.id))
    attempt = cluster.lock(0)
    cluster.run(TTL)
    assert holder.is_held
    assert "held by process 0" in str(attempt.error)


@pytest.mark.parametrize(
    "arguments", [{"lease": 0}, {"lease": 2**64}, {"lease": "1"}, {"ttl": 0}, {"ttl": math.nan}, {"name": "a\n"}]
)
def test_rejects_invalid_request(cluster: LeaseCluster, arguments: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="must be"):
        cluster.call(WRITER, "acquire", **{"lease": 1, "ttl": 1, "name": "a", "label": "x", "wait": True} | arguments)


def test_name_of_builtin_object_is_reserved() -> None:
    with pytest.raises(ValueError, match="reserved"):
        catalog_of({LOCKS: Locks()})


def test_released_lease_is_not_reported_as_abandoned(
    cluster: LeaseCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its ``with`` statement may end, and a renewal be due, before the session's thread has handled the release."""
    _, keeper = cluster.holder()
    keeper._holder = lambda: None
    monkeypatch.setattr(keeper, "_stop", lambda _: None)
    keeper.stop()
    cluster.run(TTL)
    assert "releasing" not in caplog.text
    assert keeper.is_abandoned  # Otherwise, asyncio would cancel a task that has left the block.


def test_waiters_renew_at_shared_times(cluster: LeaseCluster) -> None:
    """So that the renewals of many waiters in one process share a batch."""
    cluster.holder()
    waiters = []
    for _ in range(20):
        waiters.append(cluster.lock())
        cluster.run(STEP)
    wake_times = set()
    for _ in range(round(TTL / STEP)):
        cluster.run(STEP)
        wake_times |= {waiter.session.sleeping.wake_at for waiter in waiters}
    assert len([at for at in wake_times if cluster.now - TTL / 4 < at <= cluster.now]) <= 8


def test_tasks_wake_in_order_and_ended_sleeps_are_freed() -> None:
    session = CallSession([("a", "tcp://127.0.0.1:1")], b"")
    woken = []

    def sleep(until: float) -> Generator[float, None, None]:
        yield until
        woken.append(until)

    tasks = [session.spawn(sleep(until)) for until in range(100, 0, -1)]
    session.tick(0)
    for task in tasks[1:-3]:
        task.cancel()
    assert len(session.sleeping._heap) <= 8
    session.tick(2)
    assert (woken, session.sleeping.wake_at) == ([1, 2], 3)
    tasks[0].wake()
    session.tick(2)
    session.tick(200)
    assert woken == [1, 2, 100, 3]
