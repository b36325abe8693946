"""A history of replicated objects that uses every feature, with fixed clocks and randomness."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

from golden import app, typed
from golden.app import Office, Seat, Till
from support.virtual.executors import NO_DATA
from support.virtual.inline_cluster import InlineCluster, InlineMember
from zmqraft import JobQueue, KeyValue, ObjectLimits
from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.client import reset_time
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import Proposal
from zmqraft.replicated.messages import DROP, RETURNED, Invocation, Operation, Status
from zmqraft.replicated.store import entries, timers
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.locks import LOCKS, Locks
from zmqraft.replicated.store.records import Store, WriteSet

PEER_ID = "local"
#: In 2020, so that all timers are overdue by a real clock.
START_SECONDS = 1_600_000_000
WRITER = Caller("ab" * 32, "web", KeyRole.WRITER)
ADMIN = Caller("cd" * 32, "operator", KeyRole.ADMIN)
#: The leases at the end of the history. The first three have 1 s left, and the others have 10 minutes.
HOLDER, DEAD_WORKER, SERVICE, WAITER, SLOW_WORKER = range(101, 106)
#: Small, so that some entries are split into fragments.
_ENTRY_SIZE_MAX = 4000
_DAY_US = 86_400_000_000


class _Member(InlineMember):
    """The leader of one term, which records its entries and calls."""

    def __init__(self, cluster: GoldenCluster, catalog: Catalog, store: Store, wall_us: int) -> None:
        super().__init__(cluster, catalog, ObjectLimits(), store, wall_us)
        self._cluster = cluster
        random = Random(cluster.term)
        self.services = replace(self.services, peer_id=PEER_ID, random=random, entry_size_max=_ENTRY_SIZE_MAX)
        self.clock = LeaderClock(store, self.now(), is_frozen=cluster.is_time_frozen)
        self._start_executor(cluster.term)

    def commit(self, proposal: Proposal) -> None:
        for payload in proposal.payloads:
            self.store = entries.apply(self.store, self._cluster.term, payload)
            self._cluster.entries.append((self._cluster.term, payload))
        super().commit(proposal._replace(payloads=[]))

    def request(self, operation: Operation, caller: Caller | None = None) -> tuple[Status, Any]:
        return super().request(operation, self._cluster.caller)

    def call(self, invocation: Invocation) -> bytes:
        result = super().call(invocation)
        self._cluster.calls.append((invocation, result))
        return result

    def query(self, call: Call) -> bytes:
        result = super().query(call)
        self._cluster.calls.append(((call.name, call.key, call.arguments, call.code), result))
        return result


class GoldenCluster(InlineCluster):
    """A cluster of one that continues from a store, with a client for each object."""

    def __init__(self, catalog: Catalog, store: Store = NO_DATA) -> None:
        self.is_disk_full = False
        self.is_time_frozen = True
        self.caller = WRITER
        self.term = store.term
        #: The term and the data of each entry.
        self.entries: list[tuple[int, bytes]] = []
        #: Each call, and its result.
        self.calls: list[tuple[Invocation, bytes]] = []
        self._start(catalog, store, store.time_us or START_SECONDS * 10**6)
        self.objects = self.client(catalog, app.TYPES, Random(0))
        self.locks = self.objects.options(object=LOCKS)
        self.till = self.objects.nested(Office, "till")

    def _start(self, catalog: Catalog, store: Store, wall_us: int) -> None:
        self.term += 1
        self.leader = _Member(self, catalog, store, wall_us)
        self.leader.run()

    def step_clock(self, step_us: int) -> None:
        """Restart with a wall clock that the cluster time does not simply follow."""
        self.is_time_frozen = False
        self._start(self.leader.services.catalog, self.store, self.store.time_us + step_us)
        self.is_time_frozen = True

    def pass_uptime(self, seconds: float) -> None:
        """Let leases run out."""
        end = self.leader.now() + seconds
        while self.leader.now() < end:
            self.leader.poll()

    def read(self, name: str) -> Any:
        return self.replica(self.leader.services.catalog, name)


def pay(cluster: GoldenCluster, key: str, amount: int = 5) -> int:
    """Make the call that the history makes with an idempotency key."""
    return cluster.till.options(idempotency_key=key).apply(Till.add, amount, seat=Seat(3))


def write_history() -> GoldenCluster:
    """Run the history. Needs a process of its own, because it configures Django."""
    cluster = GoldenCluster(app.catalog(Ledger=app.Ledger(), Dropped=Till()))
    _deploys(cluster)
    _values(cluster)
    _failed_timers(cluster)
    _clocks(cluster)
    _locks(cluster)
    _key_value(cluster)
    _web(cluster)
    _jobs(cluster)
    _pending_timers(cluster)
    return cluster


def write_typed_history() -> GoldenCluster:
    """Run a short history with the declared types that the early build of 0.2.0 does not record."""
    cluster = GoldenCluster(app.catalog(Accounts=typed.Accounts()))
    cluster.objects.apply(typed.Accounts.register, typed.USER, typed.LOGIN)
    # The snapshot is taken between two fragments.
    cluster.objects.apply(Office.insert, 0, "." * 5000)
    return cluster


def _deploys(cluster: GoldenCluster) -> None:
    cluster.restart(app.catalog(Ledger=app.BrokenLedger()))
    cluster.term += RECOVERY_TERM_MARGIN
    cluster.restart(app.catalog())
    cluster.caller = ADMIN
    assert cluster.leader.call((DROP, None, b"Dropped", b"")) == RETURNED
    pay(cluster, "of an admin")
    cluster.caller = WRITER
    pay(cluster, "of a writer")


def _values(cluster: GoldenCluster) -> None:
    client = cluster.objects
    with suppress(IndexError):
        client.apply(Office.serve)
    with suppress(app.SoldOutError):
        client.apply(Office.sell, 7)
    client.apply(Office.fill, app.VALUES, app.KEYS)
    client.query(Office.value, "dataclass")
    client.apply(Office.insert, 0, "." * 5000)
    client.apply(Office.insert, 100, "spliced")


def _failed_timers(cluster: GoldenCluster) -> None:
    give_up = timers.give_up

    def give_up_and_evict(writes: WriteSet, *args: Any) -> None:
        """Write what the early build of 0.2.0 writes when its list of failed timers is full."""
        give_up(writes, *args)
        failed = writes.space(timers.FAILED)
        if failed.length > 1:
            timers.remove_timer(writes, int.from_bytes(next(failed.keys())))
            count = timers.evicted_count(writes.space(timers.EVICTED)) + 1
            writes.put(timers.EVICTED, b"", count.to_bytes(8))

    with patch.multiple(timers, ATTEMPTS_MAX=1, give_up=give_up_and_evict):
        cluster.objects.apply(Office.set_alarm, 0, "evicted", jams=True)
        failed = cluster.objects.apply(Office.set_alarm, 0, "failed", jams=True)
        cancelled = cluster.objects.apply(Office.set_alarm, 60, "cancelled")
        cluster.caller = ADMIN
        cluster.locks.apply(Locks.retry_timer, failed)
        cluster.locks.apply(Locks.cancel_timer, cancelled)
        cluster.caller = WRITER


def _clocks(cluster: GoldenCluster) -> None:
    cluster.step_clock(60 * _DAY_US)
    cluster.step_clock(-100 * 10**6)
    cluster.caller = ADMIN
    with patch("time.time", cluster.leader.wall_seconds):
        reset_time(cluster.objects)
    cluster.caller = WRITER
    cluster.restart(cluster.leader.services.catalog)


def _locks(cluster: GoldenCluster) -> None:
    locks = cluster.locks
    locks.apply(Locks.acquire, 1, 0.5, "expired", "host:1", True)
    cluster.objects.apply(KeyValue.put, "released", 1, lease=1)
    cluster.pass_uptime(1)
    locks.apply(Locks.acquire, 2, 600, "broken", "host:2", True)
    cluster.caller = ADMIN
    locks.apply(Locks.break_lock, "broken")
    cluster.caller = WRITER
    locks.apply(Locks.release, 2)
    locks.apply(Locks.acquire, HOLDER, 1, "door", "holder", True)
    locks.apply(Locks.acquire, WAITER, 600, "door", "waiter", True)
    locks.apply(Locks.renew, HOLDER)
    locks.query(Locks.describe, None)
    locks.apply(Locks.grant, SERVICE, 1)
    cluster.objects.apply(Office.set_lease_alarm, SERVICE, "lease")


def _key_value(cluster: GoldenCluster) -> None:
    client = cluster.objects
    client.apply(KeyValue.put, "expired", 1, ttl=1)
    cluster.pass_time(1)
    client.apply(KeyValue.update, {"plain": Seat(1), "deleted": 1, "deleted/too": 2})
    client.apply(KeyValue.delete, "deleted")
    client.apply(KeyValue.delete_prefix, "deleted/")
    client.apply(KeyValue.put, "leased", b"here", lease=SERVICE)
    client.apply(KeyValue.incr, "extended", 2, ttl=30)
    client.apply(KeyValue.touch, "extended", 90)
    client.query(KeyValue.get, "plain")
    client.query(KeyValue.get_many, ["plain", "missing"])
    client.query(KeyValue.get_with_revision, "leased")
    client.query(KeyValue.ttl, "extended")
    client.query(KeyValue.items, "l")
    client.query(KeyValue.scan, limit=1)


def _web(cluster: GoldenCluster) -> None:
    from django.conf import settings

    from zmqraft.contrib.connection import Connection
    from zmqraft.contrib.django import RaftCache, SessionStore
    from zmqraft.contrib.limits import RaftStorage

    backend = {"BACKEND": f"{RaftCache.__module__}.RaftCache", "LOCATION": "memory", "KEY_PREFIX": "a/b"}
    settings.configure(SECRET_KEY="golden", CACHES={"default": backend})
    with patch.object(Connection, "client", cluster.objects):
        cache = RaftCache("memory", backend)
        cache.set("page", ["text", 1], 60)
        cache.set("hits", 7, None, version=2)
        cache.set("default", 1)
        session = SessionStore("0123456789abcdef")
        session._session_cache = {"user": 1}
        session.save(must_create=True)
        limits = RaftStorage("zmqraft://memory")
        limits.incr("LIMITER/10.0.0.1/5/1/minute", 60)
        limits.incr("#hashed", 60)
        limits.incr("k" * 250, 60)
        limits.incr("k" * 251, 60)


def _jobs(cluster: GoldenCluster) -> None:
    client = cluster.objects
    cluster.locks.apply(Locks.grant, DEAD_WORKER, 1)
    cluster.locks.apply(Locks.grant, SLOW_WORKER, 600)
    client.apply(JobQueue.cancel, client.apply(JobQueue.put, "cancelled"))
    done = client.apply(JobQueue.put, "done", delay=1, timeout=1, backoff=0)
    cluster.pass_time(1)
    client.apply(JobQueue.take, SLOW_WORKER, label="slow")
    cluster.pass_time(1)
    client.apply(JobQueue.retry, done)
    client.apply(JobQueue.take, SLOW_WORKER)
    client.apply(JobQueue._advance, SLOW_WORKER, done, None, None, "slow")
    dead = client.apply(JobQueue.put, "dead", attempts=1)
    client.apply(JobQueue.take, SLOW_WORKER)
    client.apply(JobQueue.done, SLOW_WORKER, dead, "ValueError: no", "Traceback")
    client.apply(JobQueue.put, "abandoned")
    client.apply(JobQueue.take, DEAD_WORKER, label="dead")
    client.apply(JobQueue.put, "undecodable")
    client.apply(JobQueue._claim, SLOW_WORKER, "slow", False)
    client.apply(JobQueue._give_back, SLOW_WORKER, True)
    client.apply(JobQueue.put, "slow", timeout=30, backoff=2.5)
    client.apply(JobQueue.take, SLOW_WORKER, label="slow", skip_undecodable=True)
    ready = client.apply(JobQueue.put, "ready", attempts=2, backoff=0)
    client.apply(JobQueue.take, HOLDER, skip_undecodable=True)
    client.apply(JobQueue.done, HOLDER, ready, "worker lost")  # This makes it a suspect.
    client.apply(JobQueue.put, "delayed", delay=60)
    client.query(JobQueue.counts)
    client.query(JobQueue.dead_letters)


def _pending_timers(cluster: GoldenCluster) -> None:
    client = cluster.objects
    client.apply(Office.set_alarm, 60, "scheduled")
    client.apply(Office.set_alarm, 0.1, "waiting")
    client.apply(Office.set_alarm, 0, "retrying", jams=True)
    # The last batch stays in the session, for a retry.
    cluster.till.apply(Till.add, 1)
    cluster.is_disk_full = True
    cluster.leader.pass_time(0.1)
