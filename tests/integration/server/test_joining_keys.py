"""What the peers of an encrypted cluster log about each other's keys while some of them are not members yet."""

from __future__ import annotations

import logging
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.local_cluster import SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft._logging import LOG_QUEUE
from zmqraft.cli.keys import create_key
from zmqraft.core.raft import Raft
from zmqraft.server.offline.recover import recover_offline
from zmqraft.server.offline.restore import RestoredData, SnapshotHead, restore_offline
from zmqraft.server.transport import rpc_socket


@pytest.mark.parametrize("origin", ["restore", "recovery", "growth"])
def test_no_advice_to_authorize_a_listed_peer(
    origin: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Peers 2 and 3 copy the log of peer 1, which is the only member. Meanwhile, 2 refuses the key of 3."""
    caplog.set_level(logging.INFO, "zmqraft")
    create_key(tmp_path / "keys" / "writer", "writer")
    first, second, third = cluster_settings(tmp_path, 3, keys=tmp_path / "keys")
    if origin == "restore":
        restore_offline(first, lambda: RestoredData(last_term=1, chunks=(), snapshot=SnapshotHead()))
    else:
        founders = [first, second, third] if origin == "recovery" else [replace(first, peers=first.peers[:1])]
        with SteadyCluster(founders) as cluster:
            cluster.client(tmp_path / "keys" / "writer").request_update(b"old")
        if origin == "recovery":
            recover_offline(first, lambda _: True)
            for settings in (second, third):
                shutil.rmtree(settings.data.directory)

    with SteadyCluster([first]) as cluster:
        leader = cluster.leader()
        with monkeypatch.context() as patch:
            # The copies do not get to the end, as with a long log.
            patch.setattr(Raft, "step_committed_entries", lambda *_: None)
            refusing = cluster.add(second)
            keys = second.keys
            assert keys is not None
            wait_for(lambda: len(keys.members) == 2, "peer 2 to accept only its own key and that of the leader")
            refused = cluster.add(third)
            wait_for(lambda: refused.leader_id == "1", "peer 3 to find the leader")

            def refusals() -> int:
                return int(refusing.status()["dropped"].get("refused connection", 0))

            patch.setattr(rpc_socket, "_REPORT_AFTER_S", 0.0)
            count = refusals()
            wait_for(lambda: refusals() >= count + 2, "the refusals")
        wait_for(lambda: len(leader.status()["peers"]) == 3, "the promotions")
    LOG_QUEUE.flush(WAIT_TIMEOUT_S)
    assert "authorized_keys" not in caplog.text
    assert "does not accept the key" not in caplog.text
    assert "2: refusing peer 3 at 127.0.0.1 until it is a member" in caplog.text


def test_peer_that_only_lists_itself_gets_advice(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rpc_socket, "_REPORT_AFTER_S", 0.0)
    member, stranger = cluster_settings(tmp_path, 2, keys=tmp_path / "keys")
    assert stranger.keys is not None
    with SteadyCluster([replace(member, peers=member.peers[:1])]) as cluster:
        cluster.leader()
        cluster.add(stranger)
        key = stranger.keys.public
        wait_for(lambda: f"with unknown key {key}; add the key and a role" in caplog.text, "the member's advice")
        wait_for(lambda: f"{key}, as that of a member. List this peer" in caplog.text, "the stranger's advice")
