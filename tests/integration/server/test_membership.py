"""Members of a cluster of processes are added, removed and replaced while clients write."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from support.clusters.local_cluster import SteadyCluster, admitted, cluster_settings, wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster, check_entries
from support.command import WAIT_TIMEOUT_S
from support.zmq_raft.writers import commit_all
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import new_request_id
from zmqraft.storage.state.raft_persistence import RaftPersistence

#: Updates per second.
RATE = 100


class SteadyWriter(threading.Thread):
    """A client that starts an update every 10 ms, without waiting for earlier ones."""

    def __init__(self, urls: Sequence[str]) -> None:
        super().__init__(name="steady writer", daemon=True)
        self._urls = list(urls)
        self._stopping = threading.Event()
        #: When each update was acknowledged.
        self.times: list[float] = []
        self.acknowledged: dict[bytes, int] = {}
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            with ZmqRaftClient(self._urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
                waiting = []
                due = time.monotonic()
                while not self._stopping.is_set():
                    request_id = new_request_id()
                    update = client.submit_update(b"steady".ljust(100, b"."), request_id=request_id)
                    update.add_done_callback(lambda _: self.times.append(time.monotonic()))
                    waiting.append((request_id, update))
                    due += 1 / RATE
                    self._stopping.wait(max(0.0, due - time.monotonic()))
                for request_id, update in waiting:
                    self.acknowledged[request_id] = update.result(WAIT_TIMEOUT_S)
        except BaseException as error:
            self.error = error

    def wait_for_more(self) -> None:
        """Wait for as many updates as start in 200 ms."""
        done = len(self.times)
        wait_for(lambda: len(self.times) > done + RATE / 5 or self.error is not None, "updates")

    def stop(self) -> None:
        self._stopping.set()
        self.join(2 * WAIT_TIMEOUT_S)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error


def change(cluster: ProcessCluster, client: ZmqRaftClient, ids: str) -> None:
    """Change the members, and wait until all of them have the whole log."""
    client.request_config_update(None, [(peer_id, cluster.urls[peer_id]) for peer_id in ids])
    last = client.request_log_info().commit_index
    cluster.wait_applied(last, *ids)


def test_client_tracks_membership(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client starts with a single peer, which dies before the client has needed another."""
    monkeypatch.setattr("zmqraft.client.io.requester._MEMBERS_INTERVAL_S", 0.1)
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.start()
        client = cluster.enter_context(ZmqRaftClient(cluster.urls["1"], secret=SECRET, timeout=WAIT_TIMEOUT_S))
        client.request_update(None, b"alone")
        cluster.join("2", "3")
        change(cluster, cluster.client(), "123")
        wait_for(lambda: len(client._session.connector.peers.urls) == 3, "the new members")
        cluster.kill("1")
        client.request_update(None, b"together")


def test_learner_fetches_large_updates(tmp_path: Path) -> None:
    """Members receive them in AppendEntries requests, but a learner receives them in responses."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.start()
        index = cluster.client().request_update(None, bytes(2_000_000))
        cluster.join("2")
        cluster.wait_applied(index, "2")
        change(cluster, cluster.client(), "12")


def test_replaces_every_peer_under_load(tmp_path: Path) -> None:
    """Add two peers, remove the leader, and replace the others one by one.

    No update is lost, and no client sees an error.
    """
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        client = cluster.client()
        writer = SteadyWriter(cluster.endpoints)
        writer.start()
        writer.wait_for_more()
        members = "123"

        def build_joint_config(ids: str) -> None:
            nonlocal members
            new = [peer_id for peer_id in ids if peer_id not in cluster.ids]
            cluster.join(*new)
            for peer_id in new:
                cluster.wait_applied(client.request_log_info().commit_index, peer_id)
            change(cluster, client, ids)
            for peer_id in set(members) - set(ids):
                cluster.stop(peer_id)
            members = ids

        build_joint_config("12345")
        leader_id = client.request_config().leader_id
        assert leader_id is not None
        build_joint_config(members.replace(leader_id, ""))
        assert client.request_config().leader_id != leader_id
        for old, new in zip([peer_id for peer_id in members if peer_id in "123"], "67", strict=True):
            build_joint_config(members.replace(old, "") + new)
        assert set(members) == set("4567")
        writer.wait_for_more()
        writer.stop()
        cluster.stop()
        last = max(writer.acknowledged.values())
        for peer_id in members:
            entries = cluster.entries(peer_id)
            assert entries[-1].index >= last
            check_entries(entries, writer.acknowledged)
        logs = [cluster.entries(peer_id)[:last] for peer_id in members]
        assert all(log == logs[0] for log in logs)


def test_learner_survives_repeated_kills(tmp_path: Path) -> None:
    """After each restart, the learner resumes where it stopped."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.start()
        client = cluster.client()
        indexes = commit_all(client, (b"%d" % number * 100 for number in range(5000)))
        cluster.join("2")
        for _ in range(2):
            cluster.kill("2")
            cluster.start("2")
        cluster.wait_applied(indexes[-1], "2")
        change(cluster, client, "12")
        cluster.stop()
        assert cluster.entries("2")[: indexes[-1]] == cluster.entries("1")[: indexes[-1]]


def test_removed_peer_restarts_after_full_replacement(tmp_path: Path) -> None:
    """The removed peer refers clients with an outdated configuration file to the current members."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.start()
        client = cluster.client()
        cluster.join("2")
        change(cluster, client, "2")

        def has_new_members() -> bool:
            with cluster.peer_client("1") as peer:
                return {peer_id for peer_id, _ in peer.request_config(timeout=WAIT_TIMEOUT_S).peers} == {"2"}

        wait_for(has_new_members, "the new configuration on peer 1")
        cluster.stop("1")
        cluster.start("1")
        assert has_new_members()
        # A member also starts if its configuration file does not list it.
        cluster.stop("2")
        cluster.start("2")
        client.request_update(None, b"after")


def test_member_with_invalid_url_is_unreachable(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A follower must store any configuration that its leader sends, and may lead with it later."""
    with SteadyCluster() as cluster:
        peers = []
        for settings in map(admitted, cluster_settings(tmp_path, 2)):
            state = RaftPersistence.open(settings.data.raft_path, peer_id=settings.id, cluster=settings.secret)
            with contextlib.closing(state):
                state.update_peers([*settings.peer_urls, ("3", "ipc://three")], None, 0)
            peers.append(cluster.add(settings))
        for peer in peers * 10:
            peer.submit(b"update").result(30)
        assert [peer.error for peer in peers] == [None, None]
    assert "cannot connect to peer '3'" in caplog.text
