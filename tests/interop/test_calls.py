"""Calls of a state machine while zmq-raft leads, which has no results."""

from __future__ import annotations

import threading
from contextlib import closing
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from zmqraft.api import StateMachineBase
from zmqraft.errors import NotSupportedError
from zmqraft.protocol import LogEntry
from zmqraft.server import Settings, ZmqRaft, build_peer
from zmqraft.server.monitor.source import source_of


class Joiner(StateMachineBase):
    def __init__(self) -> None:
        self.text = b""

    def apply(self, entry: LogEntry) -> bytes:
        self.text += entry.data
        return self.text

    def query(self, data: bytes) -> bytes:
        return self.text


def test_only_peers_get_results_under_zmq_raft_leader(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, NODE + NODE + PYTHON, start=False) as cluster:
        cluster.start("1", "2")
        client = cluster.client()
        index = client.request_update(None, b"a")
        for call in (client.apply, client.query):
            with pytest.raises(NotSupportedError, match="the leader runs zmq-raft"):
                call(b"refused")
        assert client.request_update(None, b"b") == index + 1
        with ZmqRaft("3", cluster.urls, Joiner(), data_dir=cluster.data("3"), secret=SECRET) as follower:
            assert follower.apply(b"c", timeout=WAIT_TIMEOUT_S) == b"abc"
            wait_for(lambda: follower.leader_id in cluster.of_kind(NODE), "a zmq-raft leader")
        with ZmqRaft("3", cluster.urls, Joiner(), data_dir=cluster.data("3"), secret=SECRET) as restarted:
            assert restarted.query(b"", stale=True, timeout=WAIT_TIMEOUT_S) == b"abc"
        cluster.stop()


def test_ready_means_caught_up_under_zmq_raft_leader(tmp_path: Path) -> None:
    may_apply = threading.Event()

    class Blocked(Joiner):
        def apply(self, entry: LogEntry) -> bytes:
            may_apply.wait()
            return super().apply(entry)

    with MixedCluster(tmp_path, NODE + NODE + PYTHON, start=False) as cluster:
        cluster.start("1", "2")
        client = cluster.client()
        client.request_update(None, b"a")
        machine = Blocked()
        with ZmqRaft("3", cluster.urls, machine, data_dir=cluster.data("3"), secret=SECRET) as follower:
            health = source_of(follower)

            def check_ready_only_with(text: bytes) -> None:
                try:
                    wait_for(lambda: "has not caught up" in str(health.readiness_error()), "the lag to be reported")
                    assert health.readiness_error() is not None
                finally:
                    may_apply.set()
                wait_for(lambda: health.readiness_error() is None, "readiness")
                assert machine.text == text

            check_ready_only_with(b"a")
            # A peer can also fall behind after it was ready.
            may_apply.clear()
            client.request_update(None, b"b")
            check_ready_only_with(b"ab")
        cluster.stop()


def test_plain_log_becomes_ready_in_idle_zmq_raft_cluster(tmp_path: Path) -> None:
    """After a restart of all members, the leader's last entry is from an earlier term, and no client writes."""
    with MixedCluster(tmp_path, NODE + NODE + PYTHON, start=False) as cluster:
        cluster.start("1", "2")
        index = cluster.client().request_update(None, b"a")
        cluster.stop()
        cluster.start("1", "2")
        peers = [{"id": peer_id, "url": url} for peer_id, url in cluster.urls.items()]
        options = {"id": "3", "peers": peers, "secret": SECRET, "data": {"path": str(cluster.data("3"))}}
        with closing(build_peer(Settings.from_mapping(options))) as follower:
            follower.start(timeout=WAIT_TIMEOUT_S)
            assert follower.last_applied >= index
        cluster.stop()
