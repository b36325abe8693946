"""The alarm and the remedy of docs/troubleshooting.md, "Replicas have diverged", on real peers."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from support.local_cluster import wait_for
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import LogEntry
from zmqraft.server import ZmqRaft
from zmqraft.server.monitor.metrics import PeerCollector

GUIDE = Path(__file__).parents[3] / "docs/troubleshooting.md"


class Tokens(StateMachineBase):
    """Appends a token for each update. Until the code is fixed, each peer draws its own."""

    def __init__(self, *, is_fixed: bool) -> None:
        self._is_fixed = is_fixed
        self.tokens = b""

    def apply(self, entry: LogEntry) -> bytes:
        self.tokens += entry.data if self._is_fixed else os.urandom(8)
        return self.tokens

    def snapshot(self) -> bytes:
        return self.tokens

    def restore(self, snapshot: SnapshotBase) -> None:
        self.tokens = b"".join(snapshot.chunks())


def metric(peer: ZmqRaft, name: str) -> float:
    return next(family.samples[0].value for family in PeerCollector(peer).collect() if family.name == f"zmqraft_{name}")


@pytest.mark.slow
def test_alarm_and_remedy(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    urls = {peer_id: free_url() for peer_id in "abc"}
    config = write_config(tmp_path, [{"id": peer_id, "url": url} for peer_id, url in urls.items()], secret="demo")
    procedure = GUIDE.read_text(encoding="utf-8").partition("### Replicas have diverged")[2].partition("\n#")[0]
    transfer, snapshot = (
        [config if word == "cluster.yaml" else word for word in command.split()]
        for command in re.findall(r"Run `zmqraft (.*?)`", procedure)
    )
    machines: dict[str, Tokens] = {}
    peers: dict[str, ZmqRaft] = {}

    def start(peer_id: str, *, is_fixed: bool) -> None:
        machines[peer_id] = Tokens(is_fixed=is_fixed)
        peer = ZmqRaft(peer_id, urls, machines[peer_id], data_dir=tmp_path / "data", secret="demo")
        peers[peer_id] = stack.enter_context(peer)

    def resync(peer_id: str) -> None:
        # This also undoes an election that a busy machine has caused.
        wait_for(lambda: run_command(*transfer).returncode == 0, "a to lead")
        peers[peer_id].close()
        (tmp_path / "data" / peer_id).rename(tmp_path / f"old-{peer_id}")
        start(peer_id, is_fixed=True)
        wait_for(lambda: peers[peer_id].status().result()["admission"] is None, "the admission")

    def compared_count() -> float:
        return sum(metric(peer, "results_compared") for peer in peers.values())

    with contextlib.ExitStack() as stack:
        for peer_id in urls:
            start(peer_id, is_fixed=False)
        client = stack.enter_context(ZmqRaftClient(urls, secret="demo", timeout=WAIT_TIMEOUT_S))
        client.apply(b"first")
        wait_for(lambda: all(metric(peer, "result_mismatches") for peer in peers.values()), "the alarm")
        wait_for(lambda: "a: replicas have diverged" in caplog.text, "the log record")
        assert b"have diverged" in run_command("doctor", "-c", config).stdout
        right = peers["a"].apply(b"nothing stops") or b""

        wait_for(lambda: run_command(*transfer).returncode == 0, "a to lead")
        assert run_command(*snapshot).returncode == 0
        resync("b")
        resync("c")
        peers["a"].close()
        start("a", is_fixed=True)

        assert client.apply(b"last") == right + b"last"
        wait_for(lambda: {machine.tokens for machine in machines.values()} == {right + b"last"}, "equal replicas")
        before = compared_count()
        wait_for(lambda: client.apply(b".") and compared_count() > before, "a comparison")
        assert [metric(peer, "result_mismatches") for peer in peers.values()] == [0, 0, 0]
        assert b"have diverged" not in run_command("doctor", "-c", config).stdout
