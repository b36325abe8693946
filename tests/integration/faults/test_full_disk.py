"""When disks fill up, the cluster refuses updates early, and accepts them again without a restart."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, run_command
from support.local_cluster import wait_for
from support.loop_file_system import mounted
from support.process_cluster import ProcessCluster, Writer
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import DiskFullError


def small_disk(directory: Path) -> contextlib.AbstractContextManager[Path]:
    """Give peer 1 a small disk for its data."""
    return mounted(directory / "data/1", size_mib=64)


def fill(disk: Path, free_kib: int) -> Path:
    """Fill a disk until ``free_kib`` KiB are free. Return the file that fills it."""
    ballast = disk / "ballast"
    with ballast.open("wb") as file:
        while (excess := shutil.disk_usage(disk).free - (free_kib << 10)) > 0:
            file.write(bytes(min(excess, 1 << 20)))
            file.flush()
    return ballast


def refusal(client: ZmqRaftClient) -> str:
    """Send updates until one is refused for lack of space. Return the error message."""
    reasons: list[str] = []

    def is_refused() -> bool:
        try:
            client.request_update(None, b"x" * 1000, timeout=WAIT_TIMEOUT_S)
        except DiskFullError as error:
            reasons.append(str(error))
        return bool(reasons)

    wait_for(is_refused, "a refused update")
    return reasons[0]


@pytest.mark.loop_file_system
def test_rejects_updates_before_disk_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path), ProcessCluster(tmp_path, 1) as cluster:
        cluster.start()
        client = cluster.client()
        client.request_update(None, b"before")
        ballast = fill(tmp_path / "data/1", free_kib=6000)
        assert "nearly full" in refusal(client)
        advice = run_command("doctor", "-c", cluster.config)
        assert (advice.returncode, b"The disk of 1 is nearly full: " in advice.stdout) == (3, True), advice
        ballast.unlink()
        accepted: list[int] = []

        def is_accepted() -> bool:
            with contextlib.suppress(DiskFullError):
                accepted.append(client.request_update(None, b"after"))
            return bool(accepted)

        wait_for(is_accepted, "an accepted update")
        cluster.check_logs(accepted[0], {})


@pytest.mark.slow
@pytest.mark.loop_file_system
def test_cluster_stays_available_with_one_full_disk(tmp_path: Path) -> None:
    """A leader with a full disk transfers leadership, and the peer recovers once there is free space."""
    with small_disk(tmp_path), ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        writer = Writer(cluster.urls.values(), size=50_000)
        writer.start()
        wait_for(lambda: len(writer.acknowledged) > 100, "updates")
        ballast = fill(tmp_path / "data/1", free_kib=0)
        full = cluster.running["1"]
        full.wait_logged("a disk is full")
        so_far = len(writer.acknowledged)
        wait_for(lambda: len(writer.acknowledged) >= so_far + 100 or writer.error, "updates without the full disk")
        ballast.unlink()
        full.wait_logged("disk space is available again")
        writer.stop()
        last = cluster.client().request_update(None, b"after")
        assert full.poll() is None
        cluster.check_logs(last, writer.acknowledged)
