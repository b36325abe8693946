"""A lock changes hands when it is released, or when its lease has ended without a renewal."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from support.replicas import Cluster
from zmqraft import Peer
from zmqraft.client.io.waiting import run
from zmqraft.errors import CommandError, LeaseLostError
from zmqraft.replicated.locks import Lease, LockTable


def test_leases_and_tokens() -> None:
    cluster = Cluster(LockTable)

    def acquire(ended: int = 0) -> int | None:
        token: int | None = cluster.call("LockTable.acquire", "lock", 5.0, ended)
        return token

    def renewed_at() -> int:
        table = cluster.replicas[0].objects["LockTable"]
        assert isinstance(table, LockTable)
        return table.held["lock"][1]

    first = acquire()
    assert first is not None
    assert acquire() is None
    seen = renewed_at()
    assert cluster.call("LockTable.renew", "lock", first, 5.0)
    assert acquire(seen) is None
    second = acquire(renewed_at())
    assert second is not None
    assert second > first
    assert not cluster.call("LockTable.renew", "lock", first, 5.0)
    cluster.call("LockTable.release", "lock", first)
    assert acquire() is None
    cluster.replicas[2].read_snapshot(cluster.replicas[0].snapshot())(len(cluster.log))
    cluster.call("LockTable.release", "lock", second)
    assert (acquire() or 0) > second
    assert len({*cluster.states()}) == 1


def test_the_locks_of_dead_programs_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(LockTable)
    monkeypatch.setattr("time.time", lambda: cluster.time_us / 1e6)
    table = cluster.replicas[0].objects["LockTable"]
    assert isinstance(table, LockTable)
    cluster.call("LockTable.acquire", "dead", 5.0)
    alive = cluster.call("LockTable.acquire", "alive", 5.0)
    for held in ({"dead", "alive"}, {"alive"}):
        cluster.time_us += 24 * 3600 * 1_000_000
        cluster.call("LockTable.renew", "alive", alive, 5.0)
        cluster.own("expire")
        assert table.held.keys() == held
    cluster.call("LockTable.release", "alive", alive)
    cluster.time_us += 24 * 3600 * 1_000_000
    cluster.own("expire")
    assert cluster.replicas[0].next_expiry() is None


def test_the_holder_notices_the_end_of_its_lease() -> None:
    Lease("lock", 1, time.monotonic() + 60).check()
    with pytest.raises(LeaseLostError):
        Lease("lock", 1, time.monotonic()).check()


def test_a_lease_is_lost_if_the_cluster_refuses_to_renew_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: Any) -> None:
        raise CommandError("some members of the cluster do not know _locks.renew yet")

    async def pause(seconds: float) -> None:
        time.sleep(seconds)

    monkeypatch.setattr(Peer, "_apply", refuse)
    peer = Peer("a", {"a": "127.0.0.1:1"}, [], data_dir=tmp_path, secret="secret")
    lease = Lease("lock", 1, time.monotonic() + 0.05)
    run(peer._renew(lease, 0.05, pause))
    assert not lease.is_held
