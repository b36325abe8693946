"""InstallSnapshot on a running peer. The test acts as the leader, over a raw socket."""

from __future__ import annotations

import dataclasses
import threading
from pathlib import Path

import pytest

from support.clusters.local_cluster import SECRET, RawClient, admitted, cluster_settings, steady, wait_for
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.config.settings import Settings
from zmqraft.errors import PeerFailedError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, encode_uint, new_request_id
from zmqraft.server.builder import build_peer


class Recorder(StateMachineBase):
    """Records its calls, and blocks in `apply_entries` until the test releases it."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, int]] = []
        self.began = threading.Event()
        self.may_apply = threading.Event()
        self.data = b""

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        self.began.set()
        assert self.may_apply.wait(60.0)
        self.calls.append(("apply", entries.last_index))

    def restore(self, snapshot: SnapshotBase) -> None:
        self.calls.append(("restore", snapshot.index))
        self.data = b"".join(snapshot.chunks())


class Leader:
    """Acts as peer 2, the leader."""

    def __init__(self, client: RawClient) -> None:
        self._client = client
        self._id = 0

    def _request(self, *frames: bytes) -> list[bytes]:
        self._id += 1
        self._client.send(encode_uint(self._id), *frames)
        message_id, *reply = self._client.receive()
        assert message_id == encode_uint(self._id)
        return reply

    def append(self, prev_index: int, prev_term: int, commit_index: int, count: int) -> tuple[object, ...]:
        entries = [
            LogEntry(prev_index + 1 + number, 1, EntryType.STATE, new_request_id(), b"x") for number in range(count)
        ]
        head = Protocols.APPEND_ENTRIES.encode_request(b"+", SECRET, "2", 1, prev_index, prev_term, commit_index)
        frames = EntryBatch.from_entries(entries).frames() if entries else []
        return Protocols.APPEND_ENTRIES.decode_response(self._request(*head, *frames))

    def install(self, index: int, data: bytes, size: int) -> list[tuple[object, ...]]:
        replies = []
        for start in range(0, len(data), size):
            chunk = data[start : start + size]
            request = Protocols.INSTALL_SNAPSHOT.encode_request(b"$", SECRET, "2", 1, index, 1, start, len(data), chunk)
            replies.append(Protocols.INSTALL_SNAPSHOT.decode_response(self._request(*request)))
        return replies


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    settings = admitted(steady(cluster_settings(tmp_path, 2)[0]))
    return dataclasses.replace(settings, broadcast=dataclasses.replace(settings.broadcast, url=None))


def test_snapshot_arrives_during_apply(settings: Settings) -> None:
    """The peer applies those entries, restores the snapshot, and then applies the entries after it.

    See tests/faults.md, row 22.
    """
    machine = Recorder()
    data = b"the state" * 100_000
    events: list[int] = []
    with build_peer(settings, state_machine=lambda _: machine) as peer, RawClient(settings.url) as client:
        peer.on("snapshot", events.append)
        leader = Leader(client)
        assert leader.append(0, 0, 10, 10) == (1, True, None, None)
        assert machine.began.wait(60.0)
        assert leader.install(100, data, 65536)[-1] == (1, None)
        assert leader.append(100, 1, 105, 5) == (1, True, None, None)
        assert peer.engine.last_applied == 0
        machine.may_apply.set()
        wait_for(lambda: peer.engine.last_applied == 105, "all entries")
    assert machine.calls == [("apply", 10), ("restore", 100), ("apply", 105)]
    assert (machine.data, events) == (data, [100])
    # The state survives a restart.
    again = Recorder()
    again.may_apply.set()
    with build_peer(settings, state_machine=lambda _: again) as peer:
        assert again.calls == [("restore", 100)]
        assert (peer.engine.raft.log.first_index, peer.engine.raft.log.last_index) == (101, 105)
        snapshot = peer.engine.log.snapshot
        assert (snapshot.index, snapshot.term, snapshot.size) == (100, 1, len(data))


def test_restore_failure_stops_peer(settings: Settings) -> None:
    class FailingRestore(Recorder):
        def restore(self, snapshot: SnapshotBase) -> None:
            raise ValueError("unsupported format")

    with build_peer(settings, state_machine=lambda _: FailingRestore()) as peer, RawClient(settings.url) as client:
        Leader(client).install(100, b"state", 5)
        assert peer.wait_closed(60.0)
    assert isinstance(peer.error, PeerFailedError)
    assert "unsupported format" in str(peer.error)
