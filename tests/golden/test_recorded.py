"""The files that real peers of 0.3.0 wrote still open, whole."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from golden.seats import SECRET, Seats, write_cluster_config
from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from zmqraft import ZmqRaft

RECORDED = Path(__file__).with_name("recorded") / "0.3.0"
BOOKED = [[1, "A1"], [2, "A2"], [3, "é"], [4, "B1"], [5, "C1"], [6, "C2"]]


@pytest.mark.parametrize("source", ["database", "snapshot", "backup"])
def test_sqlite_machine_continues(source: str, tmp_path: Path) -> None:
    # With `local`, the address may differ from the stored one.
    peers = [{"id": "member", "url": free_url()}]
    if source == "backup":
        config = write_config(tmp_path, peers, id="member", secret="new")
        assert run_command("restore", "--copy", "-c", config, RECORDED / "seats.backup").returncode == 0
    else:
        config = write_config(tmp_path, peers, id="member", secret=SECRET, local=True)
        directory = shutil.copytree(RECORDED / "member", tmp_path / "data/member")
        assert run_command("data", "verify", directory).returncode == 0
        if source == "snapshot":
            shutil.rmtree(directory / "sqlite")
    with ZmqRaft.from_config(config, Seats) as peer:
        assert json.loads(peer.query(b"", timeout=WAIT_TIMEOUT_S)) == BOOKED
        assert [peer.apply(seats, timeout=WAIT_TIMEOUT_S) for seats in (b"D1 C2", b"D2")] == [b"taken", b"booked"]
        assert json.loads(peer.query(b"", timeout=WAIT_TIMEOUT_S)) == [*BOOKED, [7, "D2"]]


def test_read_replica_keeps_its_alarm(tmp_path: Path) -> None:
    directory = shutil.copytree(RECORDED / "replica", tmp_path / "data/replica")
    stored = json.loads((directory / "alarm.json").read_bytes())["diverged"]
    assert [*stored] == ["member"]
    with ZmqRaft.from_config(write_cluster_config(tmp_path), Seats, id="replica") as replica:
        assert replica.status()["diverged"] == stored
        assert json.loads(replica.query(b"", stale=True, timeout=WAIT_TIMEOUT_S)) == BOOKED
