"""Background syncs on the leader."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from support.virtual.virtual_cluster import append, entry, settled, started, sync_in_background
from zmqraft.errors import InvariantError, StorageFailedError
from zmqraft.protocol import EntryBatch
from zmqraft.storage import FileLog
from zmqraft.storage.fs.file_system import OsFileSystem


@pytest.fixture
def sync_duration(monkeypatch: pytest.MonkeyPatch) -> float:
    """Longer than a round trip between peers."""
    sync_in_background(monkeypatch, 0.05)
    return 0.05


def entries(first: int, last: int) -> EntryBatch:
    return EntryBatch.from_frames(first, [entry(index, 1) for index in range(first, last + 1)])


def test_replicates_during_sync_and_acknowledges_after(sync_duration: float) -> None:
    """The leader acknowledges only after its own sync, even if both followers have the entry.

    See tests/faults.md, "Invariants", 4.
    """
    cluster, (leader, *_) = settled()
    began = cluster.now
    request_id = cluster.update(leader.id, b"second")
    cluster.run(sync_duration / 2)
    assert [peer.log.last_index for peer in cluster.peers.values()] == [3, 3, 3]
    assert leader.running.raft.synced_index == 2
    assert cluster.committed(request_id) is None
    assert len(leader.applied) == 2
    cluster.run_until(lambda: cluster.committed(request_id) == 3)
    assert cluster.now - began == pytest.approx(sync_duration, abs=4 * cluster.delay)


def test_single_node_acknowledges_only_synced_entries(sync_duration: float) -> None:
    """See tests/faults.md, row 19."""
    cluster, (leader,) = started(1)
    cluster.run(1.0)
    request_id = cluster.update("1", b"data")
    cluster.run(sync_duration / 2)
    assert leader.running.raft.commit_index == 1
    cluster.crash("1")
    cluster.start("1")
    cluster.run(1.0)
    assert cluster.committed(request_id) is None
    assert [entry for entry in leader.entries() if entry.is_state] == []


def test_entries_appended_during_sync_wait_for_next_sync(sync_duration: float) -> None:
    cluster, (leader,) = started(1)
    cluster.run(1.0)
    first = cluster.update("1", b"first")
    cluster.run(sync_duration / 2)
    second = cluster.update("1", b"second")
    cluster.run(sync_duration * 0.75)
    assert (cluster.committed(first), cluster.committed(second)) == (2, None)
    assert leader.running.raft.synced_index == 2
    cluster.run(sync_duration)
    assert cluster.committed(second) == 3


def test_ignores_sync_completed_after_step_down(sync_duration: float) -> None:
    """The entries that it covered may have been truncated and overwritten (tests/faults.md, row 15)."""
    cluster, (leader, other, _) = started()
    cluster.run(1.0)
    raft = leader.running.raft
    cluster.update(leader.id, b"data")
    cluster.run(0.0)
    assert raft.synced_index < leader.log.last_index
    heartbeat = append(leader.term + 1, 1, 1, 0, leader=other.id)
    cluster.inject(leader.id, 1, heartbeat, identity=b"new leader")
    # A follower syncs inline before it replies.
    cluster.run(0.0)
    assert leader.role == "follower"
    synced = raft.synced_index
    assert synced == leader.log.last_index
    cluster.run(sync_duration)
    with pytest.raises(InvariantError, match="cannot sync"):
        raft.log_synced(synced)


def test_leader_steps_down_when_sync_hangs(sync_duration: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats alone must not keep it leader (tests/faults.md, row 46)."""
    cluster, (leader, *_) = started()
    cluster.run(1.0)
    term = leader.term
    sync_in_background(monkeypatch, 3600.0)
    cluster.update(leader.id, b"data")
    cluster.run(0.25)
    assert leader.role == "leader"
    cluster.run(0.1)
    assert (leader.role, leader.term) == ("follower", term)


class TestFileLog:
    def test_failed_background_sync_is_fatal(self, tmp_path: Path) -> None:
        """After a failed sync, no change may succeed (tests/faults.md, rows 45, W13 and W15)."""

        class FailingFileSystem(OsFileSystem):
            fails = False

            def fdatasync(self, handle: int) -> None:
                if self.fails:
                    raise OSError(errno.EIO, "Input/output error")
                super().fdatasync(handle)

        fs = FailingFileSystem()
        log = FileLog.open(tmp_path / "log", tmp_path / "snap", fs=fs)
        log.append(entries(1, 3))
        sync = log.begin_sync()
        assert sync is not None
        log.append(entries(4, 4))
        with pytest.raises(RuntimeError, match="still running"):
            log.begin_sync()
        fs.fails = True
        with pytest.raises(StorageFailedError, match="Input/output error"):
            sync()
        fs.fails = False
        for change in (log.sync, lambda: log.append(entries(5, 5)), lambda: log.truncate_after(1), log.begin_sync):
            with pytest.raises(StorageFailedError):
                change()
        log.close()


def test_ignores_sync_completed_in_step_down_iteration(sync_duration: float) -> None:
    """The host may report the events of one iteration in any order."""
    cluster, (leader, other, _) = started()
    cluster.run(1.0)
    engine = leader.running
    cluster.update(leader.id, b"data")
    cluster.run(0.0)
    sync = engine.writer.running_sync
    assert sync is not None
    heartbeat = append(leader.term + 1, 1, 1, 0, leader=other.id)
    engine.receive([b"new leader", b"\1", *heartbeat], cluster.now, cluster.wall)
    assert leader.role == "follower"
    before = engine.raft.synced_index
    sync.run()
    engine.writer.finish_sync(sync, cluster.now)
    assert engine.raft.synced_index == before
