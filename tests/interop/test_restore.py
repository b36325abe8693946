"""Backups and restores of clusters that come from zmq-raft, whose members no cluster id keeps out."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET, ProcessCluster
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, run_command
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.errors import NotLeaderError, RequestTimeoutError
from zmqraft.protocol import Protocols

NEW_SECRET = "after the restore"


def back_up(cluster: MixedCluster, file: Path) -> None:
    def try_backup() -> bool:
        cluster.elect(cluster.of_kind(PYTHON))
        return run_command("backup", "-c", cluster.config, file).returncode == 0

    wait_for(try_backup, "a backup")


def test_no_old_member_serves_after_a_restore(tmp_path: Path) -> None:
    file = tmp_path / "good.backup"
    (tmp_path / "new").mkdir()
    with MixedCluster(tmp_path, NODE * 5) as old:
        with old.client() as client:
            client.request_update(None, b"good")
        for peer_id in "1234":
            old.change_kind(peer_id)
        back_up(old, file)
        with old.client() as client:
            client.request_update(None, b"bad")
        old.wait_caught_up()
        old.stop()

        new = old.enter_context(ProcessCluster(tmp_path / "new", old.urls, secret=NEW_SECRET))
        for peer_id in "123":
            old.data(peer_id).rename(tmp_path / f"moved-{peer_id}")
        assert_fails_in_one_line(run_command("restore", "--copy", "-c", old.config, file, "1"), "new secret")
        restored = run_command("restore", "-c", new.config, file, "1")
        assert restored.returncode == 0
        assert b"Move that data away" in restored.stderr
        assert b"Run zmqraft on ALL listed peers" in restored.stderr

        # One old member of each kind returns with its old configuration.
        old.start("4", "5")
        new.start("1", "2", "3")
        with ZmqRaftClient(old.urls, secret=NEW_SECRET, timeout=WAIT_TIMEOUT_S) as client:
            client.request_update(None, b"new")
            updates = [entry.data for entry in client.request_entries(linearizable=True) if entry.is_state]
            assert updates == [b"good", b"new"]
        for peer_id in "45":
            for secret in (SECRET, NEW_SECRET):
                with ZmqRaftPeerClient(old.urls[peer_id], secret=secret, timeout=1.0) as peer:
                    for request in (lambda: peer.request_update(None, b"x"), lambda: next(peer.request_entries())):
                        with pytest.raises((NotLeaderError, RequestTimeoutError)):
                            request()
        old.kill("4")
        old.kill("5")
        assert all(entry.data != b"new" for peer_id in "45" for entry in old.entries(peer_id))

        old.data("4").rename(new.data("4"))
        refused = new.launch("4")
        assert refused.finish() != 0
        assert "secret" in str(refused)


def test_zmq_raft_member_requires_a_new_secret_despite_a_cluster_id(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, PYTHON * 3) as cluster:
        cluster.wait_caught_up()
        back_up(cluster, tmp_path / "pure.backup")
        cluster.change_kind("3")
        cluster.elect(cluster.of_kind(PYTHON))
        client = cluster.client()
        wait_for(lambda: client.request(Protocols.PEER_STATUS)[0]["zmqRaftMembers"], "the leader to notice")
        back_up(cluster, tmp_path / "mixed.backup")
        cluster.stop()
        cluster.data("1").rename(tmp_path / "moved")
        refused = run_command("restore", "-c", cluster.config, tmp_path / "mixed.backup", "1")
        assert_fails_in_one_line(refused, "new secret")
        assert run_command("restore", "-c", cluster.config, tmp_path / "pure.backup", "1").returncode == 0
