"""The clients of both implementations add and remove peers of both, and lagging peers receive a snapshot."""

from __future__ import annotations

import base64
import contextlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S, free_url, run_command
from support.storage.logs import compact_to
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster, other_kind
from support.zmq_raft.node import NodeProcess
from support.zmq_raft.writers import Writers, wait_all
from zmqraft.api import SnapshotContext
from zmqraft.server import FileLog
from zmqraft.storage import SnapshotFile
from zmqraft.utils.monitor import query_peer

BOTH = [PYTHON, NODE]
SNAPSHOT = b"".join(number.to_bytes(4, "big") for number in range(75_000))


def test_replaces_all_members_under_load(tmp_path: Path) -> None:
    """zmqraft peers replace the zmq-raft peers one by one, and then the reverse.

    The clients of both sides alternate in requesting the changes.
    """
    with MixedCluster(tmp_path, 3 * NODE) as cluster:
        writers = Writers(cluster)
        members = ["1", "2", "3"]
        for change, kind in enumerate(3 * PYTHON + 3 * NODE):
            in_flight = writers.start(300)
            added = cluster.add(kind, members)
            removed = members.pop(0)
            members.append(added)
            writers.clients[1 + change % 2].request_config_update(None, cluster.peers(members))
            wait_all(in_flight)
            # Clients must learn the new members before the old ones are gone.
            for client in writers.clients:
                assert sorted(client.request_config().peers) == sorted(cluster.peers(members))
            cluster.stop(removed)
        assert {cluster.kinds[each] for each in cluster.running} == {NODE}
        cluster.check_logs(cluster.wait_caught_up(), writers.acknowledged)


@pytest.mark.parametrize("kind", [NODE, PYTHON])
def test_adds_and_removes_zmq_raft_peer(tmp_path: Path, kind: str) -> None:
    """zmq-raft ignores the frame with the expected members, and reports no admission."""
    with MixedCluster(tmp_path, 3 * kind) as cluster, cluster.client() as client:
        added = cluster.add(NODE, ["1", "2", "3"])
        client.add_member(added, cluster.urls[added])
        assert sorted(client.request_config().peers) == cluster.peers(["1", "2", "3", added])
        client.remove_member(added)
        assert sorted(client.request_config().peers) == cluster.peers(["1", "2", "3"])


def test_zmq_raft_leader_of_idle_cluster_admits_peers(tmp_path: Path) -> None:
    """It appends nothing for a new peer, or for one that has lost its disk."""
    with MixedCluster(tmp_path, 3 * NODE) as cluster:
        cluster.wait_caught_up()
        added = cluster.add(PYTHON, ["1", "2", "3"])

        def is_admitted() -> bool:
            status = query_peer(cluster.urls[added], 1.0, secret=SECRET).status
            return bool(status) and status["admission"] is None

        wait_for(is_admitted, "the admission of the new peer")
        with cluster.client() as client:
            client.request_config_update(None, cluster.peers(cluster.ids))
        cluster.elect(cluster.of_kind(NODE))
        cluster.stop(added)
        shutil.rmtree(cluster.data(added))
        cluster.start(added)
        wait_for(is_admitted, "the admission of the member")
        cluster.wait_caught_up()


def test_read_replica_follows_a_zmq_raft_leader(tmp_path: Path) -> None:
    """That leader adds a peer without waiting for its admission, and here it cannot commit that change alone."""
    with MixedCluster(tmp_path, NODE) as cluster:
        url = cluster.urls["2"] = free_url()
        cluster.kinds["2"] = PYTHON
        cluster.configure("2", ["1"], spares=[{"id": "2", "url": url}])
        cluster.start("2")

        def status() -> dict[str, Any]:
            return query_peer(url, WAIT_TIMEOUT_S, secret=SECRET).status

        for _ in range(2):
            cluster.wait_caught_up()
            assert status()["replica"]["problem"] is None
        wait_for(lambda: status()["admission"] is None, "the admission")
        with cluster.client() as client:
            client.request_config_update(None, cluster.peers(cluster.ids))
        last = cluster.wait_caught_up()
        assert status()["replica"] is None
        cluster.stop()
        assert len({tuple(log[:last]) for log in cluster.logs().values()}) == 1


def test_doctor_names_the_resync_of_a_replica_that_zmq_raft_has_removed(tmp_path: Path) -> None:
    """That leader does not replicate a removal to the removed peer, which therefore still considers itself a member."""
    with MixedCluster(tmp_path, 3 * NODE) as cluster, cluster.client() as client:
        members = cluster.ids
        url = cluster.urls["4"] = free_url()
        cluster.kinds["4"] = PYTHON
        cluster.configure("4", members, spares=[{"id": "4", "url": url}])
        cluster.start("4")

        def status() -> dict[str, Any]:
            return query_peer(url, WAIT_TIMEOUT_S, secret=SECRET).status

        def diagnosis() -> str:
            return " ".join(run_command("doctor", "-c", cluster.config_of("4")).stdout.decode().split())

        cluster.wait_caught_up()
        wait_for(lambda: status()["admission"] is None, "the admission")
        client.add_member("4", url)
        cluster.wait_caught_up()
        assert status()["replica"] is None
        cluster.elect(members)
        client.remove_member("4")
        advice = "The spare 4 has missed its removal, so it does not follow the cluster as a read replica. Resync 4:"
        wait_for(lambda: advice in diagnosis(), "the advice")

        cluster.stop("4")
        shutil.rmtree(cluster.data("4"))
        cluster.start("4")
        cluster.wait_caught_up()
        assert status()["replica"]["problem"] is None
        assert "Resync" not in diagnosis()


@pytest.mark.parametrize("kind", BOTH)
def test_lagging_peer_receives_snapshot(tmp_path: Path, kind: str) -> None:
    """Two peers of one kind have compacted their logs while the third, of the other kind, was down."""
    with MixedCluster(tmp_path, 2 * kind + other_kind(kind)) as cluster:
        cluster.wait_caught_up()
        cluster.stop("3")
        writers = Writers(cluster)
        writers.write(200)
        index = cluster.wait_caught_up()
        cluster.stop()
        for peer_id in ("1", "2"):
            compact(cluster, peer_id, index - 10)
        cluster.start("1", "2", "3")
        writers.write(200)
        last = cluster.wait_caught_up()
        cluster.stop()
        logs = cluster.logs()
        for log in logs.values():
            assert log[: last - index + 10] == logs["1"][: last - index + 10]
            assert log[0].index == index - 9
        with contextlib.closing(SnapshotFile.open(cluster.data("3") / "snap")) as snapshot:
            assert (snapshot.index, b"".join(snapshot.chunks())) == (index - 10, SNAPSHOT)

        # It can also become leader with the received snapshot.
        cluster.start("1", "2", "3")
        cluster.elect(["3"])
        writers.write(50)
        last = cluster.wait_caught_up()
        cluster.stop()
        logs = cluster.logs()
        assert len({tuple(entry for entry in log if entry.index <= last) for log in logs.values()}) == 1
        found = {entry.request_id: entry.index for entry in logs["1"]}
        recent = {id: index for id, index in writers.acknowledged.items() if index >= logs["1"][0].index}
        assert {id: found.get(id) for id in recent} == recent
        assert len(recent) >= 250


def compact(cluster: MixedCluster, peer_id: str, index: int) -> None:
    """Replace the entries of a stopped peer by a snapshot of several chunks, using its own implementation."""
    data = cluster.data(peer_id)
    if cluster.kinds[peer_id] == PYTHON:
        with contextlib.closing(FileLog.open(data / "log", data / "snap")) as log:
            context = SnapshotContext(cluster.peers(["1", "2", "3"]), 0, log.packed_requests(index))
            compact_to(log, index, context, SNAPSHOT)
    else:
        content = base64.b64encode(SNAPSHOT).decode()
        with NodeProcess("data.js") as node:
            node.call("openLog", directory=str(data), options={})
            node.call("install", index=index, term=0, data=content, compaction=True)
            node.call("closeLog")
