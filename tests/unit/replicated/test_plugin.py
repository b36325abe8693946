"""The pytest fixture ``replicas``, as an application uses it."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

from zmqraft import Replicated, command
from zmqraft.errors import ClosedError, CommandError
from zmqraft.replicated import KeyValue, Table
from zmqraft.testing.replicas import Replicas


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


class NewOffice(Office):
    version = 2

    def upgrade(self, old_version: int) -> None:
        self.revenue = 100 // self.revenue


def test_commands_are_transactions(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    peer.apply(office.hold, "A1", user="ada")
    assert peer.apply(office.pay, "A1") == "ada"
    with pytest.raises(KeyError, match="B2"):
        peer.apply(office.pay, "B2")
    assert office.revenue == 10
    with pytest.raises(RuntimeError, match="read-only"):
        office.revenue = 0


def test_rejects_command_of_another_object(replicas: Replicas) -> None:
    with pytest.raises(TypeError, match="one of this peer's objects"):
        replicas(Office()).apply(Office().tick)


def test_idempotency_key_returns_first_result(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    once = peer.options(idempotency_key="order 1").options(timeout=3)
    assert once.apply(office.hold, "A1", "ada") == once.apply(office.hold, "A1", "ada") == office.revision
    assert peer.apply(office.hold, "A1", "ada") < peer.apply(office.hold, "A1", "ada")


def test_timer_fires_exactly_when_due(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    peer.apply(office.hold, "A1", "ada")
    peer.pass_time(599.9)
    assert "A1" in office.seats
    peer.pass_time(0.1)
    assert "A1" not in office.seats


def test_repeating_timer_sees_its_own_time(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    start = office.now
    peer.apply(office.tick)
    peer.pass_time(365 * 86_400)
    assert office.ticks == [start + timedelta(days=days) for days in (0, 100, 200, 300)]
    assert office.now - start == timedelta(days=365)
    peer.apply(office.tick)  # its session has expired


def test_failing_timer_fails_the_test(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    peer.apply(office.hold, "A1", "ada")
    peer.apply(office.release, "A1")
    with pytest.raises(CommandError, match=r"timer for Office\.release failed .* KeyError: 'A1' at .*test_plugin\.py"):
        peer.pass_time(601)
    # It is reported once, and has ended long before the seat is held again.
    peer.pass_time(30 * 86_400)
    peer.apply(office.hold, "A1", "bob")
    peer.pass_time(599)
    assert office.seats == {"A1": "bob"}


def test_lease_lasts_until_its_block_ends(replicas: Replicas) -> None:
    peer = replicas(kv := KeyValue())
    with peer.lease(ttl=1) as lease:
        peer.apply(kv.put, "service", "url", lease=lease.id)
        peer.pass_time(1e9)
        peer.deploy(kv := KeyValue())
        assert "service" in kv
    assert "service" not in kv


def test_deploy_upgrades_data_and_keeps_timers(replicas: Replicas) -> None:
    old_peer = replicas(old := Office())
    old_peer.apply(old.hold, "A1", "ada")
    old_peer.apply(old.pay, "A1")
    old_peer.apply(old.pay, "A1")
    old_peer.pass_time(300)
    peer = old_peer.deploy({"Office": (new := NewOffice())})
    assert (new.version, new.revenue, new.seats) == (2, 5, {"A1": "ada"})
    peer.pass_time(301)
    assert not new.seats
    with pytest.raises(ClosedError, match="deploy"):
        old_peer.apply(old.tick)


def test_failed_deploy_keeps_old_peer(replicas: Replicas) -> None:
    peer = replicas(office := Office())
    with pytest.raises(CommandError, match=r"Office\.upgrade failed.* ZeroDivisionError"):
        peer.deploy({"Office": NewOffice()})
    peer.apply(office.tick)


def test_deploy_warns_about_orphans(replicas: Replicas) -> None:
    with pytest.warns(UserWarning, match="object Office"):
        replicas(Office()).deploy(NewOffice())
