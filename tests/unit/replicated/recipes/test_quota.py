"""Every recipe with a full disk and with a full quota. tests/integration/faults/test_full_disk.py fills a real disk."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest
from django.test import override_settings

from support.apps.django_settings import configure_django
from support.virtual.executors import Leader
from support.virtual.inline_cluster import InlinePeer
from zmqraft import DiskFullError, JobQueue, KeyValue, QuotaExceededError, Replicated, Table, command
from zmqraft.contrib.connection import Connection
from zmqraft.contrib.django import RaftCache, SessionStore
from zmqraft.contrib.limits import RaftStorage
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.locks import LOCKS
from zmqraft.replicated.store.records import Store

QUOTA = 100_000

configure_django()


class Shop(Replicated):
    def __init__(self) -> None:
        self.jobs = JobQueue()
        self.keys = KeyValue()
        self.blobs: Table[str, bytes] = Table()

    @command
    def store(self, key: str, size: int) -> None:
        self.blobs[key] = bytes(size)

    @command
    def remove(self, key: str) -> None:
        self.blobs.pop(key, None)

    @command
    def plan(self) -> None:
        self.call_later(1, self.store, "by a timer", 1000)
        self.call_later(2, self.remove, "old")


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture
def peer(shop: Shop) -> InlinePeer:
    return InlinePeer([shop, KeyValue()], state_size=QUOTA)


@pytest.fixture(params=["disk", "quota"])
def fill(request: pytest.FixtureRequest, peer: InlinePeer, shop: Shop) -> Callable[[], object]:
    if request.param == "disk":
        return lambda: setattr(peer.cluster, "is_disk_full", True)
    return lambda: peer.apply(shop.store, "filler", 2 * QUOTA)


def test_workers_drain_the_queue(peer: InlinePeer, shop: Shop, fill: Callable[[], object]) -> None:
    jobs, runs = shop.jobs, []
    ids = {name: peer.apply(jobs.put, name, attempts=2, timeout=5) for name in ("ok", "fail", "hang", "unwanted")}
    fill()
    with pytest.raises(DiskFullError):
        peer.apply(jobs.put, "new")
    assert peer.apply(jobs.cancel, ids["unwanted"])
    for _ in range(2):
        for job in jobs.consume(peer, wait=0, ttl=600):
            with job:
                runs.append(job.payload)
                if job.payload == "fail":
                    raise QuotaExceededError("long" * 1000)
                if job.payload == "hang" and job.attempts == 1:
                    peer.pass_time(5)
        peer.pass_time(1)
    assert runs == ["ok", "fail", "hang", "fail", "hang"]
    assert [(job.error, job.traceback) for job in jobs.dead_letters()] == [("QuotaExceededError", None)]
    assert peer.apply(jobs.retry, ids["fail"])


def test_backlog_leaves_room_for_the_results_of_its_jobs(peer: InlinePeer, shop: Shop) -> None:
    ids: list[int] = []
    with pytest.raises(QuotaExceededError, match=r"uses 9\d% of its quota"):
        ids.extend(peer.apply(shop.jobs.put, bytes(3000)) for _ in range(100))
    for job in shop.jobs.consume(peer, wait=0, ttl=600):
        with job:
            peer.apply(shop.store, str(job.id), 1)
    assert [*map(int, shop.blobs)] == ids


@pytest.mark.slow
def test_failures_of_a_backlog_do_not_fill_the_quota(peer: InlinePeer, shop: Shop) -> None:
    ids: list[int] = []
    with pytest.raises(QuotaExceededError):
        ids.extend(peer.apply(shop.jobs.put, bytes(100), attempts=2, backoff=60) for _ in range(QUOTA))
    for state in ("delayed", "dead"):
        for job in shop.jobs.consume(peer, wait=0, ttl=600):
            with job:
                raise ConnectionError("long" * 100)
        assert shop.jobs.counts()[state] == len(ids)
        peer.apply(shop.store, state, 1)
        peer.pass_time(60)


def test_shortened_error_keeps_a_plain_sentence(peer: InlinePeer, shop: Shop, fill: Callable[[], object]) -> None:
    peer.apply(shop.jobs.put, "x", attempts=1)
    fill()
    with peer.lease(ttl=600) as lease:
        peer.apply(shop.jobs.done, lease.id, peer.apply(shop.jobs.take, lease.id).id, "No such user.")
    assert shop.jobs.dead_letters()[0].error == "No such user."


def test_only_the_latest_tracebacks_are_kept(peer: InlinePeer, shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.recipes.job_queue._TRACEBACK_COUNT", 2)
    ids = [peer.apply(shop.jobs.put, "x", attempts=1) for _ in range(3)]
    for job in shop.jobs.consume(peer, wait=0, ttl=600):
        with job:
            raise ValueError
    assert [bool(job.traceback) for job in shop.jobs.dead_letters()] == [False, True, True]
    assert all(peer.apply(shop.jobs.cancel, each) for each in ids)
    assert not shop.jobs._tracebacks


def test_keys_locks_and_leases(peer: InlinePeer, shop: Shop, fill: Callable[[], object]) -> None:
    with peer.lease(ttl=600) as lease:
        for key, options in {"deleted": {}, "expired": {"ttl": 5}, "leased": {"lease": lease.id}}.items():
            peer.apply(shop.keys.put, key, 1, **options)
        fill()
    with peer.lock("name", ttl=600), pytest.raises(DiskFullError):
        peer.apply(shop.keys.put, "new", 1)
    peer.apply(shop.keys.delete, "deleted")
    peer.pass_time(5)
    assert not shop.keys._items


def test_cache_sessions_and_rate_limits(
    peer: InlinePeer, fill: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    caches = {"default": {"BACKEND": "zmqraft.contrib.django.RaftCache", "LOCATION": "env"}}
    with peer.client() as client, override_settings(CACHES=caches):
        monkeypatch.setattr(Connection, "client", client)
        cache, session, limits = RaftCache("env", {}), SessionStore(), RaftStorage("zmqraft://env")
        cache.set("key", "value")
        session["user"] = "ada"
        session.save()
        limits.incr("ada", 60)
        fill()
        for grow in (lambda: cache.set("new", 1), SessionStore().create, lambda: limits.incr("new", 60)):
            with pytest.raises(DiskFullError):
                grow()
        key = session.session_key
        assert (cache.get("key"), SessionStore(key)["user"], limits.get("ada")) == ("value", "ada", 1)
        session.flush()
        assert not session.exists(key)
        cache.clear()
        limits.reset()
        assert client.query(KeyValue.items) == {}


def test_quota_refuses_only_growth(shop: Shop) -> None:
    leader = Leader(shop, state_size=QUOTA)
    leader.apply(shop.keys.put, "count", 1)
    leader.apply(shop.plan)
    leader.apply(shop.store, "filler", QUOTA)
    with pytest.raises(QuotaExceededError, match=r"100,000 bytes. The largest parts are Shop.blobs \(100,0"):
        leader.apply(shop.store, "new", 1)
    assert leader.apply(shop.keys.incr, "count") == 2
    leader.pass_time(1)
    assert [*shop.blobs] == ["filler", "by a timer"]
    leader.apply(shop.remove, "filler")
    leader.apply(shop.store, "new", 1)


def test_raising_the_quota_resumes_commands_and_timers(shop: Shop) -> None:
    leader = Leader(shop, state_size=QUOTA)
    leader.apply(shop.plan)
    leader.apply(shop.store, "filler", 2 * QUOTA)
    leader.pass_time(1)
    assert [*shop.blobs] == ["filler"]
    leader = Leader(shop := Shop(), leader.store, state_size=3 * QUOTA)
    leader.apply(shop.store, "new", 1)
    assert {*shop.blobs} == {"filler", "by a timer", "new"}


def test_timers_that_wait_for_space_keep_their_order_but_stop_no_recipe(shop: Shop) -> None:
    leader = Leader(shop, state_size=QUOTA)
    leader.apply(shop.store, "old", 1)
    leader.apply(shop.plan)
    leader.apply(shop.keys.put, "key", 1, ttl=2)
    leader.apply(shop.jobs.put, "job", delay=2)
    leader.apply(shop.store, "filler", 2 * QUOTA)
    leader.pass_time(3600)
    assert ([*shop.blobs], len(shop.keys._items), shop.jobs.counts()["ready"]) == (["old", "filler"], 0, 1)
    leader = Leader(shop := Shop(), leader.store, state_size=QUOTA)
    assert "old" in shop.blobs
    leader.apply(shop.remove, "filler")
    leader.pass_time(1)
    assert [*shop.blobs] == ["by a timer"]


def test_cancelling_a_timer_that_waits_for_space_releases_the_later_ones(shop: Shop) -> None:
    leader = Leader(shop, state_size=QUOTA)
    leader.apply(shop.store, "old", 1)
    leader.apply(shop.plan)
    leader.apply(shop.store, "filler", 2 * QUOTA)
    leader.pass_time(3600)
    (first_id, _), _ = timers.list_timers(leader.store.spaces, timers.WAITING)
    assert leader.apply(leader.view.instance(LOCKS).cancel_timer, first_id)
    leader.pass_time(1)
    assert [*shop.blobs] == ["filler"]


class Audited(JobQueue[str]):
    """Its overrides make the state grow."""

    def __init__(self) -> None:
        super().__init__()
        self.audit: list[str] = []

    @command
    def take(self, lease: int, *, label: str = "", skip_undecodable: bool = False) -> Any:
        self.audit.append("taken")
        return super().take(lease, label=label, skip_undecodable=skip_undecodable)

    @command
    def done(self, lease: int, job_id: int, error: str | None = None, traceback: str | None = None) -> bool:
        self.audit.append("done" * 100)
        return super().done(lease, job_id, error, traceback)

    @command
    def put_twice(self, payload: str) -> None:
        self.put(payload)
        self.put(payload)


def test_overrides_drain_the_queue(peer: InlinePeer, fill: Callable[[], object]) -> None:
    # A plain object cannot set a timer, but a job that is ready needs none.
    (jobs := Audited()).put("mail")
    fill()
    peer.deploy([Shop(), KeyValue(), jobs])
    with peer.lease(ttl=600) as lease:
        assert peer.apply(jobs.done, lease.id, peer.apply(jobs.take, lease.id).id)
    assert len(jobs.audit) == 2


def test_command_that_calls_put_leaves_room_too(shop: Shop) -> None:
    leader = Leader([shop, jobs := Audited()], state_size=QUOTA)
    leader.apply(shop.store, "filler", int(0.91 * QUOTA))
    with pytest.raises(QuotaExceededError, match="below 90%"):
        leader.apply(jobs.put_twice, "mail")
    leader.apply(shop.store, "result", 1)


def test_override_is_ungated_unless_it_adds_a_parameter() -> None:
    class Reporting(Audited):
        @command
        def done(
            self, lease: int, job_id: int, error: str | None = None, traceback: str | None = None, report: Any = None
        ) -> bool:
            return super().done(lease, job_id, error, traceback)

    commands = catalog_of([Audited(), Reporting()], ()).commands
    assert not commands["Audited.done"].is_gated
    assert commands["Audited.take"].is_gated
    assert commands["Reporting.done"].is_gated
    assert commands["Reporting.done"].ignores_shortage


class Extended(Shop):
    def __init__(self) -> None:
        super().__init__()
        self.notes: Table[str, str] = Table({"new": "attribute"})


class Upgraded(Shop):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.store("upgrade", 1000)


class Broken(Shop):
    version = 2

    def upgrade(self, old_version: int) -> None:
        raise ValueError("a bug")


@pytest.mark.quick("disk-Extended")
@pytest.mark.parametrize("release", [Extended, Upgraded])
def test_deletes_and_workers_continue_after_a_deploy(
    peer: InlinePeer, shop: Shop, fill: Callable[[], object], release: type[Shop]
) -> None:
    peer.apply(shop.store, "old", 1)
    peer.apply(shop.jobs.put, "mail")
    fill()
    peer.deploy({"Shop": (shop := release()), "KeyValue": KeyValue(), "New": JobQueue()})
    assert ("upgrade" in shop.blobs) == (release is Upgraded)
    peer.apply(shop.remove, "old")
    for job in shop.jobs.consume(peer, wait=0, ttl=600):
        with job:
            pass
    assert "old" not in shop.blobs
    assert not any(shop.jobs.counts().values())


class FullLeader(Leader):
    """Starts on a disk that is nearly full."""

    disk_shortage: str | None = "1 KiB is free"
    spare_bytes = 1e6

    def spare_size(self) -> float:
        return self.spare_bytes


def stocked() -> Store:
    leader = Leader(shop := Shop())
    leader.apply(shop.store, "old", 1000)
    return leader.store


def check_deletes(store: Store, shop: Shop, **options: Any) -> None:
    FullLeader({"Shop": shop}, store, **options).apply(shop.remove, "old")
    assert "old" not in shop.blobs


@pytest.mark.parametrize("following", [Shop, Upgraded])
def test_failed_upgrade_can_be_rolled_back_or_fixed_on_a_full_disk(following: type[Shop]) -> None:
    leader = FullLeader({"Shop": Broken()}, stocked())
    assert "a bug" in leader.executor.failures["Shop"]
    check_deletes(leader.store, following())


def test_deletes_continue_while_an_upgrade_is_pending() -> None:
    leader = FullLeader(shop := Shop(), stocked(), members="abc")
    leader.announce("b", {"Shop": Upgraded()})
    leader.apply(shop.remove, "old")
    assert not shop.blobs


def test_upgrade_deletes_the_data_that_a_rollback_has_orphaned() -> None:
    class Cleaned(Shop):
        version = 2

        def upgrade(self, old_version: int) -> None:
            del self.notes  # type: ignore[attr-defined]

    extended = FullLeader({"Shop": Extended()}, stocked()).store
    rolled_back = FullLeader(Shop(), extended).store
    assert "Shop.notes" in rolled_back.spaces
    check_deletes(rolled_back, Shop())
    assert "Shop.notes" not in FullLeader({"Shop": Cleaned()}, rolled_back).store.spaces


@pytest.mark.quick("leader")
@pytest.mark.parametrize(
    ("shortage", "spare", "sizes"),
    [
        pytest.param("1 KiB is free", 1e6, [600_000], id="leader"),
        pytest.param(None, 1e6, [600_000], id="new leader"),
        pytest.param("the disk is nearly full on b, c", math.inf, [5 << 20] * 2, id="followers"),
    ],
)
def test_large_upgrade_waits_for_disk_space(shortage: str | None, spare: float, sizes: list[int]) -> None:
    runs = []

    class Large(Shop):
        version = 2

        def upgrade(self, old_version: int) -> None:
            runs.append(old_version)
            for number, size in enumerate(sizes):
                self.store(str(number), size)

    class Short(FullLeader):
        disk_shortage = shortage
        spare_bytes = spare

    leader = Short({"Shop": (shop := Large())}, stocked())
    leader.pass_time(1)
    with pytest.raises(DiskFullError, match=r"upgrade of Shop would write [\d,]+ bytes.* roll back, delete data"):
        leader.apply(shop.remove, "old")
    assert runs == [1]
    check_deletes(leader.store, Shop())

    leader.disk_shortage = None
    leader.spare_bytes = math.inf
    leader.pass_time(1)
    leader.apply(shop.remove, "old")
    assert len(shop.blobs) == len(sizes)
    assert not leader.executor.failures
