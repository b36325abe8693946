"""An `SqliteMachine` on real peers: a damaged database, and the changes that need an operator."""

from __future__ import annotations

import shutil
import sqlite3

import pytest

from support.apps.sqlite_numbers import Numbers, numbers
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, run_command
from support.process import run_python
from zmqraft import ConfigurationError, ZmqRaft
from zmqraft.testing import LocalCluster

#: This runs in another process, because closing the file would release the locks of this one.
DAMAGE = """
import sqlite3
sqlite3.connect({path!r}).execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
with open({path!r}, "r+b") as file:
    file.seek(8 * 4096)
    file.write(bytes(4096))
"""


def test_damage_does_not_spread(tmp_path) -> None:
    with LocalCluster(Numbers, timeout=WAIT_TIMEOUT_S) as cluster:
        client = cluster.client()
        for _ in range(40):
            client.apply(b"x" * 1000)
        cluster.wait_applied()
        expected = numbers(cluster.machines["b"])
        path = cluster.machines["a"].path
        assert run_python(DAMAGE.format(path=str(path)), tmp_path).returncode == 0
        assert run_command("snapshot", "-c", cluster.config, "a").returncode == 1

        def is_named() -> bool:
            report = " ".join(run_command("doctor", "-c", cluster.config).stdout.decode().split())
            return "a cannot compact its log" in report and "move the directory sqlite" in report

        wait_for(is_named, "the finding")
        cluster.crash("a")
        shutil.rmtree(path.parent)
        cluster.restart("a")
        cluster.wait_applied()
        assert numbers(cluster.machines["a"]) == expected
        assert run_command("snapshot", "-c", cluster.config, "a").returncode == 0


class WithForeignKeys(Numbers):
    def connect(self) -> sqlite3.Connection:
        db = super().connect()
        db.execute("PRAGMA foreign_keys = ON")
        return db

    def query(self, data: bytes) -> bytes:
        return b"%d" % len(numbers(self))


def test_pragma_changes_by_its_procedure(tmp_path) -> None:
    with ZmqRaft.local(Numbers, tmp_path) as peer:
        peer.apply(b"x", timeout=WAIT_TIMEOUT_S)
        peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
    with pytest.raises(ConfigurationError, match="Changing a pragma"), ZmqRaft.local(WithForeignKeys, tmp_path):
        pass
    (tmp_path / "local/sqlite/frozen.json").unlink()
    with ZmqRaft.local(WithForeignKeys, tmp_path) as peer:
        assert peer.query(b"", timeout=WAIT_TIMEOUT_S) == b"1"
