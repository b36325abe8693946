"""The numbers that applications store outside a cluster stay unique if the cluster is recreated."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.clusters.embedded import EmbeddedCluster
from support.command import WAIT_TIMEOUT_S
from zmqraft import HistoryLostError, JobQueue, KeyValue, Peer, Replicated, command
from zmqraft.testing import MemoryPeer


class App(Replicated):
    def __init__(self) -> None:
        self.kv = KeyValue()
        self.jobs = JobQueue()

    @command
    def remind(self) -> int:
        return self.call_later(3600, self.remind).id


def issue_numbers(peer: Peer, app: App) -> dict[str, int]:
    with peer.lock("lock") as lock:
        return {
            "token": lock.token,
            "revision": peer.apply(app.kv.put, "key", 1),
            "job": peer.apply(app.jobs.put, "payload"),
            "timer": peer.apply(app.remind),
        }


def test_recreated_cluster_reuses_no_number(tmp_path: Path) -> None:
    with EmbeddedCluster(tmp_path / "old", "a") as cluster:
        old = issue_numbers(*cluster.start(App))
    with EmbeddedCluster(tmp_path / "new", "a") as cluster:
        peer, app = cluster.start(App)
        new = issue_numbers(peer, app)
        assert [name for name in old if new[name] <= old[name]] == []
        assert 2**32 < new["revision"] < 2**53
        assert new["timer"] > 2**64
        assert not peer.apply(app.kv.put, "key", 2, revision=old["revision"])
        with pytest.raises(HistoryLostError, match="another history") as raised:
            next(app.kv.watch(peer, revision=old["revision"], timeout=WAIT_TIMEOUT_S))
        assert "restore" not in str(raised.value)


def test_restart_does_not_jump(tmp_path: Path) -> None:
    with EmbeddedCluster(tmp_path, "a") as cluster:
        peer, kv = cluster.start(KeyValue)
        revision = peer.apply(kv.put, "key", 1)
        peer, kv = cluster.start(KeyValue)
        assert peer.apply(kv.put, "key", 2) == revision + 1


def test_memory_peer_does_not_jump() -> None:
    with MemoryPeer(kv := KeyValue()) as peer:
        assert peer.apply(kv.put, "key", 1) < 10
