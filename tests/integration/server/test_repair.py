"""Peer processes repair their corrupt logs from the other peers."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, run_command
from support.storage.logs import batch_of, compact_to, make_entry
from zmqraft.api import SnapshotContext
from zmqraft.protocol import LogEntry
from zmqraft.storage import FileLog, IndexFile, RaftPersistence
from zmqraft.storage.request_index import RequestIndex


def corrupt(cluster: ProcessCluster, peer_id: str, *indexes: int) -> Path:
    """Flip a bit in each of these entries on a peer's disk, and return the file of the last one."""
    folder = cluster.directory / "data" / peer_id / "log/00000/00/00"
    path = folder
    for index in indexes:
        path = folder / f"{max(index - index % 64, 1):014x}.rlog"
        with contextlib.closing(IndexFile.open(str(path), writable=False)) as file:
            offset = file.file_offset(index) + 25
        with path.open("r+b") as content:
            content.seek(offset)
            (byte,) = content.read(1)
            content.seek(offset)
            content.write(bytes([byte ^ 0x20]))
    return path


@contextlib.contextmanager
def cluster_of(
    directory: Path, size: int, updates: int, **settings: Any
) -> Iterator[tuple[ProcessCluster, list[LogEntry]]]:
    """Write the same ``updates`` updates to the logs of all peers, in index files of 64 entries.

    Yields the cluster, which has not been started, and the entries.
    """
    data = (make_entry(index, 1, b"update %d " % index * 20) for index in range(2, updates + 2))
    entries = [LogEntry.checkpoint(1, 1), *data]
    with ProcessCluster(directory, size, indexFileCapacity=64, **settings) as cluster:
        for peer_id in cluster.ids:
            path = directory / "data" / peer_id
            with contextlib.closing(
                RaftPersistence.open(path / "raft.pers", peer_id=peer_id, cluster=SECRET.encode())
            ) as state:
                state.update_vote(1, None)
                state.update_cluster_id("fedcba9876543210")
            with contextlib.closing(FileLog.open(path / "log", path / "snap", capacity=64)) as log:
                log.append(batch_of(*entries))
                log.sync()
        yield cluster, entries


def test_fetches_corrupt_entries_from_peers(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 3, 500) as (cluster, expected):
        corrupt(cluster, "1", 5, 6, 7, 63, 64, 300, 499)
        cluster.start("2", "3", "1")
        process = cluster.running["1"]
        process.wait_logged("entries 499 to 499")
        assert process.has_logged("cannot vote or lead until")
        assert process.has_logged("entries 5 to 7 of ")
        assert process.has_logged("repairing it automatically")
        assert not process.has_logged("data directory")
        cluster.client().request_update(None, b"after that")
        cluster.stop()
        for peer_id in cluster.ids:
            assert cluster.entries(peer_id)[: len(expected)] == expected


def test_every_member_has_another_corrupt_entry(tmp_path: Path) -> None:
    with cluster_of(tmp_path, 3, 100, has_keys=True) as (cluster, expected):
        for peer_id, index in (("1", 20), ("2", 50), ("3", 80)):
            corrupt(cluster, peer_id, index)
        cluster.start()
        cluster.wait_applied(cluster.client().request_update(None, b"after that"))
        cluster.stop()
        for peer_id in cluster.ids:
            assert cluster.entries(peer_id)[: len(expected)] == expected


def test_doctor_says_what_repair_waits_for(tmp_path: Path) -> None:
    """Both running members have lost the same entry, so neither may vote until the third one is back."""
    with cluster_of(tmp_path, 3, 100) as (cluster, expected):
        corrupt(cluster, "1", 50)
        corrupt(cluster, "2", 50)
        cluster.begin("1", "2")
        findings: dict[tuple[str, ...], dict[str, Any]] = {}

        def is_explained() -> bool:
            result = run_command("doctor", "--json", "-c", cluster.config)
            findings.clear()
            for finding in map(json.loads, result.stdout.splitlines()):
                findings[finding["problem"], *finding["peers"]] = finding
            if ("repairing", "2") not in findings:
                return False  # Peer 2 may have started too late for the probe, but in time to answer peer 1.
            return "2 has no such entry" in findings.get(("repairing", "1"), {}).get("message", "")

        wait_for(is_explained, "the diagnosis")
        message = findings["repairing", "1"]["message"]
        assert "fetching entries 50 to 50" in message
        assert "3 has not responded" in message
        assert findings["no quorum", "1", "2", "3"]["remedy"] == "Restart 3 with the existing data."
        cluster.start("3")
        cluster.running["1"].wait_ready()
        cluster.running["2"].wait_ready()
        cluster.wait_applied(cluster.client().request_update(None, b"after that"))
        cluster.stop()
        assert cluster.entries("1")[: len(expected)] == expected


def test_ignores_entries_of_other_cluster(tmp_path: Path) -> None:
    """They would overwrite the corrupt entry, or truncate the log before it."""
    with cluster_of(tmp_path, 3, 20) as (cluster, _):
        path = corrupt(cluster, "1", 5)
        content = path.read_bytes()
        file = cluster.directory / "data/1/raft.pers"
        with contextlib.closing(RaftPersistence.open(file, peer_id="1", cluster=SECRET.encode())) as state:
            state.update_cluster_id("0123456789abcdef")
        cluster.start("2", "3")
        cluster.begin("1")
        process = cluster.running["1"]
        process.wait_logged("2 rejects this peer: wrong cluster")
        cluster.stop("1")
        assert path.read_bytes() == content


def context_at(cluster: ProcessCluster, log: FileLog, index: int) -> SnapshotContext:
    return SnapshotContext(list(cluster.urls.items()), 0, log.packed_requests(index))


def test_falls_back_to_snapshot(tmp_path: Path) -> None:
    """The snapshot replaces the corrupt entries, and brings their request ids, so that no retry is applied twice.

    Later entries and the configuration are preserved.
    """
    with cluster_of(tmp_path, 3, 200) as (cluster, expected):
        for peer_id in ("2", "3"):
            with contextlib.closing(cluster.log(peer_id)) as log:
                compact_to(log, 120, context_at(cluster, log, 120), b"state", b" at 120")
        corrupt(cluster, "1", 5, 70, 71, 150)
        cluster.start("2", "3", "1")
        assert cluster.running["1"].has_logged("replaced the entries with the snapshot of ")
        cluster.wait_applied(cluster.client().request_update(None, b"after that"))
        cluster.stop()
        with contextlib.closing(cluster.log("1")) as log:
            assert (log.first_index, log.snapshot.read(0, 100)) == (121, b"state at 120")
            assert log.snapshot.context.peers == list(cluster.urls.items())
            # The ids deduplicate retries even if the machine's clock is wrong.
            requests = RequestIndex()
            requests.add_packed(log.snapshot.context.request_ids, 120)
            assert all(requests.find(entry.request_id) == entry.index for entry in expected[:120] if entry.is_state)
        assert cluster.entries("1")[: len(expected) - 120] == expected[120:]
        # Corruption below the snapshot is now ignored.
        cluster.start()
        assert cluster.running["1"].has_logged("ignored, because the entry is below the snapshot")
        cluster.stop()


def test_snapshot_beyond_log_includes_configuration(tmp_path: Path) -> None:
    """Without it, the repaired peer could not be elected until the next membership change."""
    with cluster_of(tmp_path, 3, 20) as (cluster, _):
        cluster.start("2", "3")
        last = [cluster.client().request_update(None, b"without 1") for _ in range(5)][-1]
        cluster.stop()
        for peer_id in ("2", "3"):
            with contextlib.closing(cluster.log(peer_id)) as log:
                compact_to(log, last, context_at(cluster, log, last), b"state")
        corrupt(cluster, "1", 5)
        cluster.start("2", "3", "1")
        cluster.stop()
        with contextlib.closing(cluster.log("1")) as log:
            assert log.snapshot.index == last
            assert log.snapshot.context.peers == list(cluster.urls.items())


def test_repairs_corruption_at_runtime(tmp_path: Path) -> None:
    """The other members repair the leader, and the reader resumes from the new leader."""
    with cluster_of(tmp_path, 3, 500) as (cluster, expected):
        cluster.start()
        client = cluster.client()
        leader_id = client.request_config(timeout=WAIT_TIMEOUT_S).leader_id
        assert leader_id is not None
        corrupt(cluster, leader_id, 200)
        client.close()
        with cluster.client().request_entries(0, count=len(expected), linearizable=True) as entries:
            assert list(entries) == expected
        process = cluster.running[leader_id]
        process.wait_logged("entries 200 to 200")
        assert process.has_logged("entry 200 of the log is corrupt; restarting")
        cluster.wait_applied(cluster.client().request_update(None, b"and that"))
        cluster.stop()
        for peer_id in cluster.ids:
            assert cluster.entries(peer_id)[: len(expected)] == expected
