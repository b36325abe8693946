"""The parts of Patroni's DCS contract that the drill does not reach, on a single peer and without PostgreSQL."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from patroni.dcs import AbstractDCS, get_dcs
from patroni.exceptions import DCSError, PatroniFatalException

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url

Connect = Callable[..., AbstractDCS]


@pytest.fixture
def connect(tmp_path: Path) -> Iterator[Connect]:
    """Return a function that starts the backend of a node. Only the node "a" votes."""
    section, backends = {"peers": {"a": free_url()}, "secret": "s", "data_dir": tmp_path}, []

    def connect(name: str, **settings: Any) -> AbstractDCS:
        config = {"scope": "test", "name": name, "ttl": 600, "retry_timeout": WAIT_TIMEOUT_S, "zmqraft": {**section}}
        backends.append(get_dcs(config | settings))
        return backends[-1]

    yield connect
    for backend in reversed(backends):
        backend._peer.close()


def test_only_holder_updates_or_deletes_leader_key(connect: Connect) -> None:
    a, b = connect("a"), connect("b")
    assert a.attempt_to_acquire_leader()
    cluster = b.get_cluster()
    assert not b.attempt_to_acquire_leader()
    assert not b.update_leader(cluster, None)
    assert not b.delete_leader(cluster.leader)
    # Patroni reuses a cluster that it has read before its own updates.
    assert a.update_leader(cluster, None)
    assert a.update_leader(cluster, None)
    assert a.delete_leader(cluster.leader)
    assert b.attempt_to_acquire_leader()


def test_keys_expire_while_loop_hangs(connect: Connect) -> None:
    a, start = connect("a", ttl=2), time.monotonic()
    assert a.attempt_to_acquire_leader()
    assert a.touch_member({"state": "running"})
    wait_for(lambda: a.get_cluster().leader is None, "the expiry of the leader key")
    assert time.monotonic() - start >= 2
    wait_for(lambda: not a.get_cluster().members, "the expiry of the member key")


def test_stale_version_is_rejected(connect: Connect) -> None:
    a = connect("a")
    assert a.initialize(sysid="1")
    assert not a.initialize(sysid="2")
    old = a.write_sync_state("a", ["b"], 0)
    new = a.write_sync_state("a", ["c"], 0, old.version)
    assert a.write_sync_state("a", ["b"], 0, old.version) is None
    assert not a.delete_sync_state(old.version)
    assert (a.get_cluster().initialize, a.get_cluster().sync) == ("1", new)


def test_standby_wakes_when_leader_key_is_deleted(connect: Connect) -> None:
    a, b = connect("a"), connect("b")
    assert b.watch(None, WAIT_TIMEOUT_S)  # for the initial state
    assert a.attempt_to_acquire_leader()
    assert b.watch(None, WAIT_TIMEOUT_S)
    assert a.update_leader(a.get_cluster(), None)
    assert not b.watch(None, 0.2)
    assert a.delete_leader(a.get_cluster().leader)
    assert b.watch(None, WAIT_TIMEOUT_S)


def test_scopes_and_citus_groups_are_separate(connect: Connect) -> None:
    coordinator = connect("a", citus={"group": 0, "database": "citus"})
    worker, other = connect("b", citus={"group": 1, "database": "citus"}), connect("c", scope="test2")
    assert all(each.attempt_to_acquire_leader() for each in (coordinator, worker, other))
    cluster = coordinator.get_cluster()
    assert (cluster.leader.name, {group: each.leader.name for group, each in cluster.workers.items()}) == (
        "a",
        {1: "b"},
    )
    assert worker.delete_cluster()
    assert (coordinator.get_cluster().workers, other.get_cluster().leader.name) == ({}, "c")


def test_outage_is_not_reported_as_lost_leader_key(connect: Connect) -> None:
    """Patroni's failsafe mode depends on the difference."""
    a, b = connect("a"), connect("b")
    assert b.attempt_to_acquire_leader()
    cluster = b.get_cluster()
    a._peer.close()
    b.set_retry_timeout(0.2)
    with pytest.raises(DCSError):
        b.update_leader(cluster, None)
    with pytest.raises(DCSError):
        b.get_cluster()
    assert not b.touch_member({})
    assert not b.set_history_value("[]")


def test_voter_needs_data_dir(connect: Connect) -> None:
    with pytest.raises(PatroniFatalException, match="data_dir"):
        connect("a", zmqraft={"peers": {"a": free_url()}, "secret": "s"})
