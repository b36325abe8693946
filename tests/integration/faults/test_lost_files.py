"""A peer whose data is deleted while it runs acknowledges nothing more, and does not vote again without the data."""

from __future__ import annotations

import re
import shutil
from itertools import pairwise
from pathlib import Path

import pytest

from support.builds import BUILDS, COMPILED
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster, Writer, check_entries


def test_majority_with_deleted_data_stops_acknowledging(tmp_path: Path) -> None:
    """One peer loses its log, and another one all data."""
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        client = cluster.client()
        for _ in range(20):
            last = client.request_update(None, b"before")
        cluster.wait_applied(last)
        shutil.rmtree(tmp_path / "data/1/log")
        shutil.rmtree(tmp_path / "data/2")
        writer = Writer(cluster.urls.values())
        writer.start()
        for peer_id in ("1", "2"):
            peer = cluster.running.pop(peer_id)
            assert peer.finish() == 1
            assert peer.has_logged("was deleted or replaced while it was in use"), peer
        # A supervisor would restart them. They must not come back empty and outvote the third peer.
        cluster.begin("1")
        peer = cluster.running.pop("1")
        assert peer.finish() != 0
        assert peer.has_logged("if the other members have a leader"), peer
        shutil.rmtree(tmp_path / "data/1")
        cluster.start("1", "2")
        for peer_id in "12":
            cluster.running[peer_id].wait_logged("is joining: waiting for a leader")
        writer.stop()
        cluster.stop("3")
        entries = cluster.entries("3")
        check_entries(entries, writer.acknowledged)
        assert [entry.data for entry in entries if entry.is_state][:20] == [b"before"] * 20


@pytest.mark.strace
@pytest.mark.quick("error=ENOSYS")
@pytest.mark.skipif(COMPILED not in BUILDS, reason="only the compiled loop calls statx")
@pytest.mark.parametrize("fault", [None, "error=ENOSYS", "error=EPERM", "retval=0"])
def test_commit_loop_notices_a_deleted_log_with_and_without_statx(tmp_path: Path, fault: str | None) -> None:
    """An old kernel lacks statx, and a container may forbid it. With ``retval=0``, its result has no link count."""
    output = tmp_path / "strace"
    strace = ["strace", "--seccomp-bpf", "-D", "-f", "-q", "-o", str(output)]
    strace += ["-e", "signal=none", "-e", "trace=fdatasync,%fstat,statx"]
    if fault is not None:
        strace += ["-e", f"inject=statx:{fault}"]

    def calls_after_statx() -> set[str]:
        """Return the names of the calls that have directly followed a statx in the same thread."""
        calls = sorted(re.findall(r"^(\d+) +(\w+)\(", output.read_text(), re.MULTILINE), key=lambda call: call[0])
        pairs = pairwise(calls)
        return {name for previous, (thread, name) in pairs if previous == (thread, "statx")}

    def has_synced_in_the_loop() -> bool:
        client.request_update(None, b"before")
        calls = calls_after_statx()
        if fault is None:
            return "fdatasync" in calls
        return bool(calls & {"fstat", "newfstatat"})

    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.start("1", prefix=strace)
        client = cluster.client()
        wait_for(has_synced_in_the_loop, "the expected call after statx")
        # The directory stays, so that no other check stops the peer first.
        for path in list((tmp_path / "data/1/log").rglob("*.rlog")):
            path.unlink()
        update = client.submit_update(b"after")
        peer = cluster.running.pop("1")
        assert peer.finish() == 1
        assert peer.has_logged("was deleted or replaced while it was in use"), peer
        assert not update.done() or update.exception() is not None
