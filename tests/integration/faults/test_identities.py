"""Misconfigurations that connect different clusters are reported. All peers run in this process."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import SteadyCluster, steady, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, run_command, write_config
from zmqraft import RequestTimeoutError
from zmqraft.client import ZmqRaftClient
from zmqraft.config.loading import load_settings
from zmqraft.server import ZmqRaft, build_peer

SECRET = "the same"
#: Long enough for a client to find a peer of the wrong cluster.
WRONG_S = 1.5


class Peers(SteadyCluster):
    """The URLs of the peers "1" to "3", and their log messages."""

    def __init__(self, directory: Path, log: pytest.LogCaptureFixture) -> None:
        super().__init__()
        self.directory = directory
        self.urls = {str(number): f"tcp://127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
        self._log = log

    def start(self, peer_id: str, members: str = "123", folder: str = "", **settings: Any) -> ZmqRaft:
        """Start a peer with its data in a folder, and with these members in its configuration file."""
        directory = self.directory / folder
        directory.mkdir(exist_ok=True)
        config = write_config(
            directory, [[each, self.urls[each]] for each in members], **{"secret": SECRET, **settings}
        )
        loaded = load_settings(config, id=peer_id)
        # A peer in another folder is not part of the cluster.
        return self.enter_context(build_peer(steady(loaded))) if folder else self.add(loaded)

    def has_logged(self, peer_id: str, text: str) -> bool:
        messages = (record.getMessage() for record in self._log.records)
        return any(message.startswith(f"{peer_id}: ") and text in message for message in messages)


@pytest.fixture
def peers(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[Peers]:
    with Peers(tmp_path, caplog) as peers:
        yield peers


def test_clients_and_peers_stay_with_their_cluster(peers: Peers) -> None:
    """Peer 1 comes back with the data of a cluster of its own, which it leads."""
    founder = peers.start("1", members="1", folder="alone")
    wait_for(lambda: founder.engine.cluster_id, "the other cluster")
    founder.close()
    one, two, three = (peers.start(peer_id) for peer_id in "123")
    wait_for(lambda: two.engine.cluster_id and three.engine.cluster_id, "the bootstrap")
    one.close()
    with ZmqRaftClient([peers.urls[peer_id] for peer_id in "231"], secret=SECRET) as client:
        client.request_update(None, b"first", timeout=WAIT_TIMEOUT_S)
        alone = peers.start("1", members="1", folder="alone")
        wait_for(lambda: alone.state == "leader", "the other cluster")
        wait_for(lambda: any(peers.has_logged(each, "another cluster") for each in "23"), "a warning of the others")
        two.close()
        with pytest.raises(RequestTimeoutError):
            client.request_update(None, b"second", timeout=WRONG_S)
        with pytest.raises(RequestTimeoutError):
            three.submit(b"through a peer", timeout=WRONG_S).result()
        peers.start("2")
        client.request_update(None, b"third", timeout=WAIT_TIMEOUT_S)
        three.submit(b"through a peer", timeout=WAIT_TIMEOUT_S).result()


def test_different_secrets(peers: Peers, caplog: pytest.LogCaptureFixture) -> None:
    peers.start("1")
    peers.start("2")
    peers.start("3", folder="other", secret="another")
    wait_for(lambda: all(peers.has_logged(each, "wrong secret") for each in "123"), "warnings of the receivers")
    assert all(peers.has_logged(each, "ignoring peer '3'") for each in "12")
    urls = (peers.urls["1"], peers.urls["2"])
    silent = [f"the peer at {url} accepts connections but does not respond" for url in urls]
    wait_for(lambda: any(text in caplog.text for text in silent), "a warning of the sender")
    with ZmqRaftClient(urls[0], secret="another") as client:
        update = client.submit_update(b"x")
        wait_for(lambda: peers.has_logged("1", "ignoring a client, which has a wrong secret"), "a warning of its peer")

        def warnings() -> list[str]:
            """Return the warnings of the client."""
            return [
                record.getMessage()
                for record in caplog.records
                if record.name.startswith("zmqraft.client") and record.levelno >= logging.WARNING
            ]

        wait_for(warnings, "a warning of the client")
        update.cancel()
    (warning,) = warnings()
    assert urls[0] in warning
    assert "does not respond" in warning


def test_copied_data_directory(peers: Peers, tmp_path: Path) -> None:
    first, _, copied = (peers.start(peer_id) for peer_id in "123")
    first.submit(b"x").result(WAIT_TIMEOUT_S)
    wait_for(lambda: copied.is_admitted, "the bootstrap")
    copied.close()
    shutil.copytree(tmp_path / "data/3", tmp_path / "copy/data/3")
    peers.start("3")
    peers.start("3", folder="copy", router={"bind": f"tcp://127.0.0.1:{free_ports(1)[0]}"})
    text = "two processes are running as peer '3'"
    wait_for(lambda: any(peers.has_logged(each, text) for each in "12"), "an error")
    advice = run_command("doctor", "-u", peers.urls["1"], "-k", SECRET)
    assert b"Two processes run as 3, one on a copy of its data." in advice.stdout
