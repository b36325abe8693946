"""Calls of a state machine while zmq-raft leads, which has no results."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S
from support.local_cluster import wait_for
from support.mixed_cluster import NODE, PYTHON, MixedCluster
from support.process_cluster import SECRET
from zmqraft.api import StateMachineBase
from zmqraft.errors import NotSupportedError
from zmqraft.protocol import LogEntry
from zmqraft.server import ZmqRaft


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
