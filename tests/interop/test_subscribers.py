"""Each side's subscribers receive every entry once and in order from the other side's peers, across failovers."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from support.zmq_raft.node_clients import NodeClient, NodeSubscriber
from support.zmq_raft.writers import commit_all, commit_with_ids
from zmqraft.client import SnapshotChunk, ZmqRaftClient, ZmqRaftPeerSub, ZmqRaftSubscriber
from zmqraft.constants import DISCARD_MARKER
from zmqraft.protocol import LogEntry, new_request_id

#: The kind of the peers, and that of the subscriber.
CROSSED = [(PYTHON, NODE), (NODE, PYTHON)]


class PythonSubscriber(ZmqRaftSubscriber):
    """A zmqraft subscriber with the interface of `NodeSubscriber`."""

    def __init__(self, urls: list[str], *, last_index: int) -> None:
        super().__init__(urls, secret=SECRET, last_index=last_index)
        self.received: list[LogEntry | SnapshotChunk] = []

    def wait_index(self, index: int) -> list[LogEntry | SnapshotChunk]:
        while not self.received or self.received[-1].index < index:
            self.received.append(self.get(60))
        return self.received

    def write(self, request_id: bytes, data: bytes) -> None:
        self.request_update(request_id, data, timeout=60)


def subscriber_of(kind: str, cluster: MixedCluster, last_index: int = 0) -> NodeSubscriber | PythonSubscriber:
    return (NodeSubscriber if kind == NODE else PythonSubscriber)(cluster.endpoints, last_index=last_index)


def update(client: ZmqRaftClient, count: int, text: str) -> dict[bytes, int]:
    """Send updates, and return their indexes by request id."""
    ids = [new_request_id() for _ in range(count)]
    updates = [(request_id, f"{text} {number}".encode()) for number, request_id in enumerate(ids)]
    return dict(zip(ids, commit_with_ids(client, updates, 32), strict=True))


@pytest.mark.parametrize(("peers", "kind"), CROSSED)
def test_exactly_once_across_leader_changes(tmp_path_factory: pytest.TempPathFactory, peers: str, kind: str) -> None:
    try:
        follow_leader_changes(tmp_path_factory.mktemp("cluster"), peers, kind)
    except AssertionError as error:
        # libzmq aborts if a connection is removed within a multipart message (zeromq/libzmq#2163). That can hit
        # zmq-raft's subscriber when the leader is killed. Any other failure counts, and so does a second abort.
        if not re.search(r"subscriber\.js.*\n\s*Assertion failed: !_more \(src/fq\.cpp", str(error)):
            raise
        follow_leader_changes(tmp_path_factory.mktemp("cluster"), peers, kind)


def follow_leader_changes(directory: Path, peers: str, kind: str) -> None:
    with MixedCluster(directory, 3 * peers) as cluster:
        client = cluster.client()
        acknowledged = update(client, 300, "before subscribing")
        early = cluster.enter_context(subscriber_of(kind, cluster))
        middle = cluster.enter_context(subscriber_of(kind, cluster, 100))
        early.wait_index(100)
        for loss in range(2):
            acknowledged |= update(client, 100, f"before loss {loss}")
            leader = cluster.leader_id()
            cluster.kill(leader)
            acknowledged |= update(client, 100, f"during loss {loss}")
            cluster.start(leader)
            acknowledged |= update(client, 100, f"after loss {loss}")
        request_id = new_request_id()
        early.write(request_id, b"from the writing side")
        acknowledged |= update(client, 1, "the last")
        last = max(acknowledged.values())
        log = list(client.request_entries(0))
        for subscriber, first in ((early, 1), (middle, 101)):
            entries = subscriber.wait_index(last)
            assert [entry.index for entry in entries] == list(range(first, last + 1))
            assert entries == log[first - 1 : last]
        found = {entry.request_id: entry.index for entry in log if isinstance(entry, LogEntry) and entry.is_state}
        assert {id: found.get(id) for id in acknowledged} == acknowledged
        assert log[found[request_id] - 1].data == b"from the writing side"
        client.close()
        cluster.stop()


@pytest.mark.parametrize(("peers", "kind"), CROSSED)
def test_large_entries_and_long_gap(tmp_path: Path, peers: str, kind: str) -> None:
    """One broadcast carries far more than a reply to RequestEntries, and a late subscriber has to fetch all of it."""
    with MixedCluster(tmp_path, peers) as cluster:
        client = cluster.client()
        early = cluster.enter_context(subscriber_of(kind, cluster))
        for size in (10, 100_000, 500):
            commit_all(client, (bytes([size % 256]) * size for _ in range(100)), 64)
        last = client.request_update(None, b"the last")
        log = list(client.request_entries(0))
        assert early.wait_index(last) == log
        with subscriber_of(kind, cluster, last - 150) as late:
            assert late.wait_index(last) == log[-150:]
            last = client.request_update(None, b"one more")
            assert late.wait_index(last)[-1].index == last
        client.close()
        cluster.stop()


def test_zmq_raft_readers_with_trimmed_log(tmp_path: Path) -> None:
    compact = {"discard": True, "keepBytes": 2000, "afterBytes": 100_000}
    data = {"path": str(tmp_path / "data"), "appendIdToPath": True, "compact": compact}
    with MixedCluster(tmp_path, PYTHON, data=data) as cluster:
        client = cluster.client()
        last = max(update(client, 150, 1000 * "x").values())  # Enough for one compaction, but not for two.
        wait_for(lambda: client.request_log_info().first_index > 1, "the compaction")
        marker, *entries = cluster.enter_context(NodeClient(cluster.endpoints)).request_entries()
        assert isinstance(marker, SnapshotChunk)
        assert marker.data == DISCARD_MARKER
        assert entries == list(client.request_entries(marker.index))
        with NodeSubscriber(cluster.endpoints, last_index=marker.index) as after_gap:
            assert after_gap.wait_index(last) == entries
        with NodeSubscriber(cluster.endpoints) as before_gap:
            # The subscriber of zmq-raft 0.5.0 fails at a snapshot, even with its own peers. It must not skip the gap.
            before_gap.wait_event("item", "error")
            assert next(before_gap.received(), marker) == marker


def test_since_with_zmq_raft_leader(tmp_path: Path) -> None:
    now = int(time.time())
    with MixedCluster(tmp_path, NODE) as cluster:
        client = cluster.client()
        for offset in (-50, -30, -40, -20, -60):
            client.request_update(new_request_id(now + offset), b"%d" % offset)
        for offset, expected in {-50: b"-50-30-40-20-60", -40: b"-30-40-20-60", -29: b"-20-60", -19: b""}.items():
            with ZmqRaftSubscriber(cluster.endpoints, secret=SECRET, since=now + offset, follow=False) as entries:
                assert b"".join(entry.data for entry in entries if entry.is_state) == expected
        with ZmqRaftSubscriber(cluster.endpoints, secret=SECRET, since=now - 10) as entries:
            client.request_update(new_request_id(now - 11), b"too old")
            client.request_update(new_request_id(now - 10), b"new")
            entry = entries.get(60)
            assert (entry.data, entry.timestamp) == (b"new", now - 10)


def test_zmq_raft_peer_sub_with_zmqraft_leader(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, 3 * PYTHON) as cluster:
        client = cluster.client()
        update(client, 50, "before")
        url = cluster.urls[cluster.leader_id()]
        subscriber = cluster.enter_context(NodeSubscriber([url], kind="peer"))
        subscriber.wait_index(10)
        last = max(update(client, 50, "after").values())
        assert subscriber.wait_index(last) == list(client.request_entries(0))
        # The subscriber reports the end of the stream when its peer steps down.
        cluster.stop(cluster.leader_id())
        subscriber.wait_event("end", "error")


def test_zmqraft_peer_sub_with_zmq_raft_leader(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, 3 * NODE) as cluster:
        client = cluster.client()
        url = cluster.urls[cluster.leader_id()]
        subscriber = cluster.enter_context(ZmqRaftPeerSub(url, secret=SECRET))
        # After the first heartbeat, no message is missed.
        term, last_applied, entries = subscriber.get(60)
        assert list(entries) == []
        found: list[LogEntry] = []
        last = max(update(client, 200, "update").values())
        while not found or found[-1].index < last:
            message_term, last_applied, entries = subscriber.get(60)
            assert message_term == term
            found += entries
            assert last_applied == (found[-1].index if found else 0)
        assert found == list(client.request_entries(0))
