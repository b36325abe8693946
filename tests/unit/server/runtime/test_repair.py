"""Corrupt logs that cannot be repaired. Successful repairs are in `tests/simulation/test_repair.py`."""

from __future__ import annotations

import contextlib
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from random import Random

import msgpack
import pytest

from support.clusters.local_cluster import RawClient, cluster_settings
from support.command import WAIT_TIMEOUT_S, free_ports
from support.storage.logs import entries
from support.zmq_raft.files import file, make_log, patch
from zmqraft.api import SnapshotContext
from zmqraft.cli.keys import create_key
from zmqraft.config.settings import stored_facts
from zmqraft.constants import COPY_ENTRIES, COPY_SNAPSHOT, PEER_STATUS
from zmqraft.errors import ClosedError, ConfigurationError, CorruptionError, StorageError
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Keys
from zmqraft.server import Settings, build_peer
from zmqraft.server.engine import repair
from zmqraft.server.runtime.parts import open_log
from zmqraft.storage import FileLog, MemoryLog, MemoryPersistence, RaftPersistence, SnapshotFile


def settings_of(path: Path, ids: str) -> Settings:
    ports = free_ports(len(ids))
    peers = [{"id": each, "url": f"tcp://127.0.0.1:{port}"} for each, port in zip(ids, ports, strict=True)]
    return Settings.from_mapping({"id": "1", "peers": peers, "data": {"path": str(path)}})


def corrupt_peer(path: Path, ids: str, members: str) -> Settings:
    return corrupt(settings_of(path, ids), members)


def corrupt(settings: Settings, members: str) -> Settings:
    """Write the data of a peer whose last entry is corrupt."""
    path = settings.data.directory
    make_log(path, entries(1, 3))
    patch(file(path, 1), file(path, 1).stat().st_size - 1, b"!")
    with contextlib.closing(RaftPersistence.open(path / "raft.pers", peer_id="1", cluster=b"")) as state:
        state.update_vote(1, None)
        state.update_peers([peer for peer in settings.peer_urls if peer[0] in members], None, None)
    return settings


def test_only_member_refuses_corrupt_snapshot(tmp_path: Path) -> None:
    settings = corrupt_peer(tmp_path, "123", "1")
    patch(tmp_path / "snap", 12, b"\1")
    with pytest.raises(CorruptionError, match="the snapshot of index 1 does not match its checksum"):
        build_peer(settings)


@pytest.mark.parametrize("module", ["context", "snapshot_file"])
def test_refuses_snapshot_of_another_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str) -> None:
    settings = corrupt_peer(tmp_path, "123", "123")
    with monkeypatch.context() as other_version:
        other_version.setattr(f"zmqraft.storage.snapshot.{module}._VERSION", 9)
        SnapshotFile.create(tmp_path / "snap", 1, 1, context=SnapshotContext(requests_expired_until=1)).close()
    with pytest.raises(CorruptionError, match="use the version of zmqraft that has written it"):
        build_peer(settings, stopped=lambda: True)


@pytest.mark.parametrize("ids", ["1", "123"])
def test_repair_requires_other_members(tmp_path: Path, ids: str) -> None:
    """The stored configuration takes precedence over the settings."""
    with pytest.raises(CorruptionError, match="entry 3 at offset"):
        build_peer(corrupt_peer(tmp_path, ids, "1"))


def test_disk_failure_raises_storage_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(repair, "find_corrupt_entries", fail)
    with pytest.raises(StorageError, match=r"cannot repair .*\.rlog: Input/output error"):
        build_peer(corrupt_peer(tmp_path, "123", "123"))


def test_repair_can_be_cancelled(tmp_path: Path) -> None:
    stopped = iter([False, False, True])
    with pytest.raises(ClosedError, match="was stopped before its log was repaired"):
        build_peer(corrupt_peer(tmp_path, "123", "123"), stopped=lambda: next(stopped))


def test_repairing_peer_sends_entries_only_to_peers(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    settings = corrupt(cluster_settings(tmp_path, 2, keys=keys, secret=b"")[0], "12")
    copy = [b"\1", *Protocols.COPY_ENTRIES.encode_request(COPY_ENTRIES, b"", 1, 2)]
    status = [b"\2", PEER_STATUS, b""]
    stop = threading.Event()
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(stop.set)
        started = pool.submit(build_peer, settings, stopped=stop.is_set)
        for name, count in (("admin", 0), ("2", 1)):
            with RawClient(settings.url, keys=Keys(keys / name)) as client:
                client.send(b"too short")
                assert len(client.replies(copy, status)) == count
    assert isinstance(started.exception(), ClosedError)


def test_peer_ends_the_evidence_that_zmq_raft_has_run(tmp_path: Path) -> None:
    """Its own torn writes would otherwise pass for entries of zmq-raft."""
    settings = settings_of(tmp_path, "123")
    make_log(tmp_path, entries(1, 3))
    with contextlib.closing(RaftPersistence.open(tmp_path / "raft.pers", peer_id="1", cluster=b"")) as state:
        state.update_peers(settings.peer_urls, None, None)
    with (tmp_path / "raft.pers").open("ab") as content:
        content.write(msgpack.packb({"currentTerm": 1}))
    seen = []

    def open_and_record(settings: Settings) -> FileLog:
        settings = replace(settings, label="changed by the factory")
        seen.append(stored_facts(settings).follows_zmq_raft)
        return open_log(settings)

    for _ in range(2):
        with build_peer(settings, log=open_and_record) as peer:
            peer.status(timeout=WAIT_TIMEOUT_S)
            peer.status(timeout=WAIT_TIMEOUT_S)
    assert seen == [True, False]


def test_custom_persistence_reveals_lost_log(tmp_path: Path) -> None:
    state = MemoryPersistence()
    state.update_vote(1, None)
    make_log(tmp_path, entries(1, 3))
    shutil.rmtree(tmp_path / "log")
    with pytest.raises(ConfigurationError, match=r"the log .* is missing"):
        build_peer(settings_of(tmp_path, "123"), persistence=lambda _: state)


def test_persistence_reveals_lost_custom_log(tmp_path: Path) -> None:
    state = MemoryPersistence()
    state.update_cluster_id("0123456789abcdef")
    with pytest.raises(ConfigurationError, match="the log of peer '1' is empty, although it has had entries"):
        build_peer(settings_of(tmp_path, "123"), persistence=lambda _: state, log=lambda _: MemoryLog())


def test_repairing_donor_resumes_only_its_own_downloads(tmp_path: Path) -> None:
    """A download from before the restart may have begun in a snapshot that was since rewritten."""
    settings = corrupt_peer(tmp_path, "123", "123")
    with pytest.raises(CorruptionError) as damage:
        open_log(settings)
    with (
        contextlib.closing(RaftPersistence.open(tmp_path / "raft.pers", peer_id="1", cluster=b"")) as state,
        contextlib.closing(repair.Repair(settings, state, damage.value, Random(0))) as donor,
    ):
        for offset, is_served in [(64, False), (0, True), (64, True)]:
            request = Protocols.COPY_SNAPSHOT.encode_request(COPY_SNAPSHOT, settings.secret, offset, 0)
            assert (donor.receive([b"reader", b"1", *request], 0.0) is not None) == is_served
