"""Forced snapshots and scrubs, requested with the messages that the CLI sends. In virtual time."""

from __future__ import annotations

import errno
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from simulator.clients import SimulatedClient
from simulator.cluster import SECRET, SimulatedCluster
from zmqraft.constants import FORCE_SNAPSHOT, SCRUB
from zmqraft.errors import ClosedError
from zmqraft.protocol import Protocols

PROTOCOLS = {FORCE_SNAPSHOT: Protocols.FORCE_SNAPSHOT, SCRUB: Protocols.SCRUB}


class Cluster(SimulatedCluster):
    """One peer with a few entries."""

    def __init__(self) -> None:
        super().__init__(1, index_file_capacity=4)
        self.peer = self.peers["1"]
        self.client = SimulatedClient(self, "c", Random(1))
        self.client.stop()
        self.start()
        self.run_until(self.leader)
        for _ in range(6):
            self.write()

    def write(self) -> None:
        self.client.update()
        self.run_until(lambda: self.client.is_idle)

    def ask(self, message_type: bytes, *attempts: bytes) -> tuple[Any, ...]:
        """Send a request for each attempt at once, and return the last response."""
        protocol = PROTOCOLS[message_type]
        with patch.object(self.network, "reply") as reply:
            for attempt in attempts:
                self.peer.deliver("", [b"cli", attempt, *protocol.encode_request(message_type, SECRET, attempt)])
            self.run_until(lambda: reply.call_count == len(attempts))
        _, frames = reply.call_args.args
        return tuple(protocol.decode_response(frames[1:]))

    def outcome(self, message_type: bytes, attempt: bytes = b"first") -> tuple[Any, ...]:
        is_done, failure = self.ask(message_type, attempt)
        assert not is_done
        assert not failure
        self.run(0.5)
        return self.ask(message_type, attempt)

    def corrupt(self, index: int) -> str:
        path, _, end = self.peer.log.locate(index)
        self.peer.disk.flip(path, end - 1, 0)
        return path

    def damage(self) -> list[tuple[str, bool]]:
        return [(each["path"], each["repairable"]) for each in self.peer.host.status()["damage"]]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr("zmqraft.storage.log.scrub._STEP_SIZE", 16)
    return Cluster()


def test_each_attempt_forces_one_snapshot(cluster: Cluster) -> None:
    index = cluster.peer.log.last_index
    assert cluster.outcome(FORCE_SNAPSHOT) == (index, "")
    cluster.write()
    assert cluster.ask(FORCE_SNAPSHOT, b"first") == (index, "")
    assert cluster.outcome(FORCE_SNAPSHOT, b"second") == (index + 1, "")
    assert cluster.peer.log.snapshot.index == index + 1


def test_refuses_concurrent_forced_snapshot(cluster: Cluster) -> None:
    _, failure = cluster.ask(FORCE_SNAPSHOT, b"first", b"second")
    assert "in progress" in failure


def test_forced_snapshot_reports_its_failure(cluster: Cluster) -> None:
    with patch.object(cluster.peer.machine, "snapshot", side_effect=RuntimeError("not today")):
        assert cluster.outcome(FORCE_SNAPSHOT) == (None, "RuntimeError: not today")
    assert cluster.outcome(FORCE_SNAPSHOT, b"second") == (cluster.peer.log.last_index, "")


def test_close_fails_running_queued_and_later_compactions(cluster: Cluster) -> None:
    host = cluster.peer.host
    running = host.compactor.request(force=True, install=False)
    queued = host.compactor.request(force=True, install=False)
    with patch.object(host, "capture_snapshot") as hanging:
        cluster.peer.wake()
        cluster.run_until(lambda: hanging.called)
    host.compactor.close()
    later = host.compactor.request(force=True, install=False)
    for future in (running, queued, later):
        assert isinstance(future.exception(0), ClosedError)


@pytest.mark.parametrize("index", range(1, 7))
def test_scrub_reports_damaged_entry_until_it_is_compacted(cluster: Cluster, index: int) -> None:
    path = cluster.corrupt(index)
    assert cluster.outcome(SCRUB) == (True, "")
    assert cluster.damage() == [(path, True)]
    cluster.outcome(FORCE_SNAPSHOT)
    assert cluster.damage() == []


def test_scrub_reports_damaged_snapshot_until_it_is_rewritten(cluster: Cluster) -> None:
    cluster.outcome(FORCE_SNAPSHOT)
    path = str(cluster.peer.settings.data.snapshot_path)
    cluster.peer.disk.flip(path, 12, 1)
    assert cluster.outcome(SCRUB) == (True, "")
    assert cluster.damage() == [(path, False)]
    cluster.outcome(FORCE_SNAPSHOT, b"second")
    assert cluster.damage() == []


@pytest.mark.parametrize(("number", "is_damage"), [(errno.EIO, True), (errno.EMFILE, False)], ids=["EIO", "EMFILE"])
def test_scrub_tells_damage_from_lack_of_resources(cluster: Cluster, number: int, is_damage: bool) -> None:
    with patch.object(cluster.peer.disk, "open_scoped", side_effect=OSError(number, "injected")):
        _, failure = cluster.outcome(SCRUB)
    assert bool(cluster.damage()) == is_damage
    assert ("injected" in failure) != is_damage
    assert cluster.outcome(SCRUB, b"second") == (True, "")
    assert cluster.damage() == []


def test_scrubs_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.server.host.scrub._FIRST_DELAY", 3.0)
    monkeypatch.setattr("zmqraft.server.host.scrub._INTERVAL", 10.0)
    cluster = Cluster()
    cluster.run_until(lambda: cluster.peer.host.status()["scrubbedAt"], 6.0)
    cluster.corrupt(2)
    cluster.run(9.0)
    assert cluster.damage() == []
    cluster.run_until(cluster.damage, 4.0)
