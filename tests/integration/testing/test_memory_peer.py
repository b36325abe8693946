"""`MemoryPeer` and `AsyncMemoryPeer`, as an application uses them."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import Queue, Replicated, SchemaError, command, query
from zmqraft.errors import CommandError
from zmqraft.replicated import KeyValue, Table
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

pytestmark = pytest.mark.quick


class Office(Replicated):
    def __init__(self) -> None:
        self.revenue = 0
        self.seats: Table[str, str] = Table()
        self.ticks: list[datetime] = []

    @command
    def hold(self, seat: str, user: str) -> int:
        self.seats[seat] = user
        self.call_later(600, self.release, seat)
        return self.revision

    @command
    def pay(self, seat: str) -> str:
        self.revenue += 10
        return self.seats[seat]

    @command
    def release(self, seat: str) -> None:
        del self.seats[seat]

    @command
    def tick(self) -> None:
        self.ticks.append(self.now)
        self.call_later(timedelta(days=100), self.tick)

    @query
    def time(self) -> datetime:
        return self.now


class NewOffice(Office):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.revenue = 100 // self.revenue


office = Office()


@pytest.fixture
def peer() -> Iterator[MemoryPeer]:
    with MemoryPeer(office) as peer:
        yield peer


def test_objects_return_to_their_initial_state() -> None:
    class App(Replicated):
        def __init__(self) -> None:
            self.office = Office()
            self.office.seats["A1"] = "staff"
            self.queue = Queue([2, 3])
            self.queue.appendleft(1)

        @command
        def take(self) -> int:
            self.office.release("A1")
            return self.queue.popleft()

    MemoryPeer(app := App())
    for _ in range(2):
        with MemoryPeer(app) as peer:
            assert peer.apply(app.take) == 1
            with pytest.raises(ValueError, match="already belongs to a peer"):
                MemoryPeer(app)
        assert ([*app.queue], app.office.seats) == ([2, 3], {})


def test_idempotency_key_expires(peer: MemoryPeer) -> None:
    once = peer.options(idempotency_key="order 1")
    peer.apply(office.hold, "A1", "ada")
    once.apply(office.tick)
    peer.pass_time(86_399)
    once.apply(office.tick)
    assert len(office.ticks) == 1
    peer.pass_time(1)
    once.apply(office.tick)
    assert len(office.ticks) == 2


def test_timers_fire_exactly_when_due(peer: MemoryPeer) -> None:
    for seat in range(300):  # more than one round runs
        peer.apply(office.hold, str(seat), "ada")
    peer.pass_time(599.999_999)
    assert len(office.seats) == 300
    peer.pass_time(0.000_001)
    assert not office.seats


def test_timers_queries_and_reads_share_one_clock(peer: MemoryPeer) -> None:
    start = office.now
    with peer.client() as client:
        client.apply(Office.tick)
        peer.pass_time(365 * 86_400)
        assert office.ticks == [start + timedelta(days=days) for days in (0, 100, 200, 300)]
        assert office.now == client.query(Office.time) == start + timedelta(days=365)
        client.apply(Office.tick)  # its session has expired


def test_failing_timer_fails_the_test(peer: MemoryPeer) -> None:
    peer.apply(office.hold, "A1", "ada")
    peer.apply(office.release, "A1")
    with pytest.raises(CommandError, match=r"timer for Office\.release failed .* KeyError: 'A1' at .*peer\.py"):
        peer.pass_time(601)
    # It is reported once, and has ended long before the seat is held again.
    peer.pass_time(30 * 86_400)
    peer.apply(office.hold, "A1", "bob")
    peer.pass_time(599)
    assert office.seats == {"A1": "bob"}


def test_leases_locks_and_watches_survive(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryPeer([kv := KeyValue(), office]) as peer, peer.client() as client:
        watch = client.watch(Office, "seats", timeout=WAIT_TIMEOUT_S)
        with peer.lease() as lease, peer.lock("report"), client.lock("other"):
            peer.apply(kv.put, "service", "url", lease=lease.id)
            peer.apply(office.hold, "A1", "ada")
            assert next(watch).value == "ada"
            peer.pass_time(1e9)
            peer.deploy([kv := KeyValue(), Office()])
            assert "service" in kv
        assert "service" not in kv
        assert next(watch).is_deleted
    assert caplog.messages == []


def test_deploy_upgrades_data_and_keeps_timers() -> None:
    async def main() -> None:
        async with AsyncMemoryPeer(office) as peer, peer.client() as client:
            await peer.apply(office.hold, "A1", "ada")
            await peer.apply(office.pay, "A1")
            await client.apply(Office.pay, "A1")
            await peer.pass_time(300)
            await peer.deploy({"Office": (new := NewOffice())})
            assert (new.version, new.revenue, new.seats) == (2, 5, {"A1": "ada"})
            await peer.pass_time(300)
            assert not new.seats
            with pytest.raises(SchemaError, match="the caller has version 1"):
                await peer.apply(office.pay, "A1")

    asyncio.run(main())


def test_failed_deploy_keeps_old_code(peer: MemoryPeer) -> None:
    with pytest.raises(CommandError, match=r"Office\.upgrade failed.* ZeroDivisionError"):
        peer.deploy({"Office": NewOffice()})
    peer.apply(office.tick)


def test_deploy_reports_orphans_and_their_timers(peer: MemoryPeer) -> None:
    peer.apply(office.hold, "A1", "ada")
    with pytest.warns(UserWarning, match="object Office") as caught:
        peer.deploy([])
    assert caught[0].filename == __file__
    with pytest.raises(CommandError, match="release waits: the code of the leader"):
        peer.pass_time(600)
    peer.deploy(office)
    assert not office.seats


def test_former_leader_is_freed_without_garbage_collection() -> None:
    """Each would pin a version of the state, and a full collection can be hours away."""
    gc.disable()
    try:
        with MemoryPeer(store := KeyValue()) as peer:
            watch = store.watch(peer)
            for value in (1, 2):
                peer.apply(store.put, "key", value)
                next(watch)
            leader = peer._agent.member._leader
            parts = [
                weakref.ref(each) for each in (leader, leader.reads, leader.writes.executor, leader.reads._watches)
            ]
            del leader
            peer.deploy(KeyValue())
            wait_for(lambda: not any(each() for each in parts), "the end of the leader")
    finally:
        gc.enable()
