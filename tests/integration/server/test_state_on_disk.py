"""A state machine may open its database in `start`, so `last_applied` is read and checked only after that."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
from concurrent import futures
from pathlib import Path

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.clusters.variants import VARIANTS, Cluster
from support.command import WAIT_TIMEOUT_S, run_command
from support.process import ZMQRAFT, program
from zmqraft import ClosedError, ConfigurationError, LogEntry, Settings, StateMachineBase, ZmqRaft
from zmqraft.api import PeerHandle
from zmqraft.server.offline.compact import compact_offline
from zmqraft.storage import FileLog
from zmqraft.testing import check_state_machine


class Accounts(ProcessCluster):
    command = (*ZMQRAFT, "run", "--state-machine", f"{program('aiosqlite_account')}:Account")

    def deposit(self, amount: int) -> set[int]:
        """Return the balances in the databases of the running peers afterward."""
        self.wait_applied(self.client().request_update(None, b"%d" % amount))
        balances = set()
        for peer_id in self.running:
            with contextlib.closing(sqlite3.connect(self.data(peer_id) / "account.db")) as db:
                balances.update(db.execute("SELECT balance FROM account").fetchone())
        return balances

    def admin(self, command: str, *arguments: str | Path) -> None:
        result = run_command(command, "-c", self.config, *arguments)
        assert result.returncode == 0, result


def test_aiosqlite_keeps_its_balance(tmp_path: Path) -> None:
    with Accounts(tmp_path, 3) as cluster:
        cluster.start()
        assert cluster.deposit(100) == {100}
        cluster.stop()
        cluster.start()
        assert cluster.deposit(100) == {200}
        cluster.kill("1")
        cluster.start("1")
        assert cluster.deposit(100) == {300}

        cluster.stop("3")
        assert cluster.deposit(100) == {400}
        for peer_id in cluster.running:
            cluster.admin("snapshot", peer_id)
        # The leader may still have the last deposit in its send queue, and then peer 3 would need no snapshot.
        cluster.stop()
        cluster.start()
        assert cluster.deposit(100) == {500}
        assert cluster.wait_applied(1)["3"].snapshot_size > 0
        cluster.kill("3")
        cluster.start("3")
        assert cluster.deposit(100) == {600}

        cluster.admin("backup", tmp_path / "backup")
        assert cluster.deposit(1) == {601}
        cluster.stop()
        (tmp_path / "data").rename(tmp_path / "old")
        cluster.admin("restore", tmp_path / "backup", "1")
        outdated = Path(shutil.copy(tmp_path / "old/1/account.db", cluster.data("1")))
        refused = cluster.launch("1")
        assert refused.finish() != 0
        assert refused.has_logged("has already applied entries"), refused
        outdated.unlink()
        cluster.start()
        assert cluster.deposit(100) == {700}
        cluster.kill("1")
        cluster.start("1")
        assert cluster.deposit(100) == {800}


class Lines(StateMachineBase):
    """Its file has the index of each applied update."""

    def __init__(self, settings: Settings) -> None:
        self.path = settings.data.directory / "lines"

    def start(self, peer: PeerHandle) -> None:
        self.path.touch()
        self.lines = self.path.read_bytes().split()

    @property
    def last_applied(self) -> int:
        return max(map(int, self.lines), default=0)

    def apply(self, entry: LogEntry) -> bytes:
        self.lines.append(b"%d" % entry.index)
        self.path.write_bytes(self.snapshot())
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b" ".join(self.lines)


@pytest.mark.quick
def test_offline_compaction(tmp_path: Path) -> None:
    with ZmqRaft.local(Lines, tmp_path) as peer:
        assert peer.apply(b"tea", timeout=WAIT_TIMEOUT_S) == b"2"
    settings = peer.settings
    assert compact_offline(settings, lambda: Lines(settings), force=True).created
    with contextlib.closing(FileLog.open(settings.data.log_path, settings.data.snapshot_path)) as log:
        assert b"".join(log.snapshot.chunks()) == b"2"


@pytest.mark.quick
def test_check_state_machine() -> None:
    assert check_state_machine(lambda settings: Lines(settings), [b"a", b"b"]) == [b"2", b"2 3"]


@pytest.mark.parametrize("variant", VARIANTS)
def test_refused_start_has_no_effect(tmp_path: Path, variant: str) -> None:
    with Cluster(VARIANTS[variant], tmp_path) as cluster:
        calls = []

        class Ahead(cluster.machine_class):
            last_applied = 0

            def start(self, peer: PeerHandle) -> None:
                self.last_applied = 1000
                peer.call_soon(lambda: calls.append("callback"))
                self.update = peer.submit(b"tea")
                # Give the update time to reach the leader, if nothing holds it back.
                futures.wait([self.update], timeout=1)

            def close(self) -> None:
                calls.append("close")

        cluster.start(3)
        leader, follower, _ = cluster.leader_first()
        wait_for(lambda: all(peer.is_admitted for peer in cluster.peers.values()), "the admission")
        follower.close()
        machine = Ahead()
        cluster.machine_class = lambda: machine
        with pytest.raises(ConfigurationError, match="applied entries up to 1000, but the log ends"):
            cluster.start_peer(follower.id)
        with pytest.raises(ClosedError, match="applied entries up to 1000"):
            machine.update.result(WAIT_TIMEOUT_S)
        assert calls == ["close"]
        assert leader.apply(b"tea") == b"1"
