"""When disks fill up, the cluster refuses updates early, and accepts them again without a restart."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster, Writer
from support.command import WAIT_TIMEOUT_S, free_url, run_command
from support.storage.loop_file_system import mounted
from zmqraft import KeyValue, Peer
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import DiskFullError
from zmqraft.storage import OsFileSystem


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


@pytest.mark.loop_file_system
def test_data_directory_is_watched_if_the_log_is_elsewhere(tmp_path: Path) -> None:
    with small_disk(tmp_path) as disk, ProcessCluster(tmp_path, 1) as cluster:
        (tmp_path / "log").mkdir(mode=0o700)
        (disk / "log").symlink_to(tmp_path / "log")
        cluster.start()
        client = cluster.client()
        index = client.request_update(None, b"before")
        assert f"MB are free at {disk}." in run_command("doctor", "-c", cluster.config).stdout.decode()
        fill(disk, free_kib=6000)
        assert f"KiB are free at {disk}," in refusal(client)
        assert client.read_index() >= index


@pytest.mark.loop_file_system
def test_fast_writers_leave_the_reserve_of_equal_disks(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(mounted(tmp_path / f"data/{number}", size_mib=128)) for number in (1, 2, 3)]
        cluster = stack.enter_context(ProcessCluster(tmp_path, 3))
        cluster.start()
        clients = [cluster.client() for _ in range(4)]
        data = bytes(256 << 10)
        futures = [client.submit_update(data) for _ in range(150) for client in clients]
        assert {type(future.exception()) for future in futures} == {type(None), DiskFullError}
        assert min(shutil.disk_usage(disk).free for disk in disks) > 2 << 20
        assert clients[0].read_index()


@pytest.mark.loop_file_system
def test_leader_without_room_for_a_large_update_hands_over(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        disks = {each: stack.enter_context(mounted(tmp_path / "data" / each, size_mib=128)) for each in "123"}
        cluster = stack.enter_context(ProcessCluster(tmp_path, 3))
        cluster.start()
        client = cluster.client()
        leader_id = str(client.request_config().leader_id)
        fill(disks[leader_id], free_kib=17_000)
        with cluster.peer_client(leader_id) as leader:
            wait_for(lambda: not leader.request_config().is_leader, "the handover")
        assert client.request_update(None, bytes(8_000_000))


def test_deleting_data_frees_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting a part is enough, also after a restart. The disk is simulated, so that this needs no root."""
    disk_size, urls, value = 160 << 20, {"a": free_url()}, bytes(100_000)

    def free_space(*_: object) -> tuple[int, int]:
        used = 0
        for path in tmp_path.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                used += path.stat().st_size
        return max(disk_size - used, 0), disk_size

    def is_accepted(command: Any, *args: Any) -> bool:
        try:
            peer.apply(command, *args)
        except DiskFullError:
            return False
        return True

    monkeypatch.setattr(OsFileSystem, "free_space", free_space)
    with Peer("a", urls, store := KeyValue(), data_dir=tmp_path, secret="s", timeout=WAIT_TIMEOUT_S) as peer:
        for number in range(300):
            peer.apply(store.put, f"{number % 3}/{number}", value)
    # Whatever the files take by now, the rest has no room for both the reserve and a snapshot.
    disk_size = (disk_size - free_space()[0] + 25_000_000) * 8 // 7
    with Peer("a", urls, store := KeyValue(), data_dir=tmp_path, secret="s", timeout=WAIT_TIMEOUT_S) as peer:
        wait_for(lambda: not is_accepted(store.put, "new", 1), "a refused write")
        with peer.lock("cleanup"):
            wait_for(lambda: is_accepted(store.delete_prefix, "0/"), "an accepted delete")
        wait_for(lambda: is_accepted(store.put, "new", 2), "an accepted write")
        assert (store.get("0/0"), store.get("1/1")) == (None, value)
        wait_for(lambda: any(15e6 < path.stat().st_size < 25e6 for path in tmp_path.rglob("snap")), "a compaction")
