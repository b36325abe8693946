"""Read replicas on real sockets, in all three layers, and what their keys permit."""

from __future__ import annotations

import contextlib
import logging
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.local_cluster import (
    SECRET,
    RawClient,
    SteadyCluster,
    admitted,
    cluster_settings,
    key_of_peer,
    wait_for,
)
from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft import KeyValue, Peer, constants
from zmqraft.api import StateMachineBase
from zmqraft.cli.keys import create_key
from zmqraft.config.settings import PeerAddress, Settings
from zmqraft.errors import AccessDeniedError, ConfigurationError, RequestError
from zmqraft.protocol import LogEntry, Protocols
from zmqraft.protocol.keys import AUTHORIZED_NAME, Keys
from zmqraft.protocol.url import with_key
from zmqraft.server import ZmqRaft, build_peer
from zmqraft.server.engine.clients import feeds
from zmqraft.server.engine.peers import catch_up
from zmqraft.server.offline.recover import recover_offline


class Counter(StateMachineBase):
    count = 0

    def apply(self, entry: LogEntry) -> bytes:
        self.count += 1
        return b"%d" % self.count

    def query(self, data: bytes) -> bytes:
        return b"%d" % self.count


def with_spare(directory: Path, role: str | None) -> list[Settings]:
    """Return the settings of the member "1" and the spare "2", whose key has ``role``. None means no keys."""
    keys = None
    if role is not None:
        keys = directory / "keys"
        create_key(keys / "admin", "admin")
        create_key(keys / "2", role)
    both = cluster_settings(directory, 2, keys=keys)
    return [replace(each, peers=each.peers[:1], spares=each.peers[1:]) for each in both]


@contextlib.contextmanager
def running(settings: list[Settings], *, is_plain: bool = False) -> Iterator[tuple[SteadyCluster, ZmqRaft, ZmqRaft]]:
    """Yield the cluster, its leader, and a replica that has a feed."""
    with SteadyCluster() as cluster:
        leader, replica = (cluster.add(each, None if is_plain else Counter()) for each in settings)
        wait_for(lambda: leader.engine.clients.feeds.by_identity, "the feed")
        yield cluster, leader, replica


def revoke(settings: Settings) -> None:
    assert settings.keys is not None
    path = settings.keys.path.with_name(AUTHORIZED_NAME)
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(line for line in lines if settings.keys.public not in line))


@pytest.mark.parametrize("role", [None, "writer"])
def test_serves_reads_and_forwards_writes(tmp_path: Path, role: str | None, caplog: pytest.LogCaptureFixture) -> None:
    with running(with_spare(tmp_path, role)) as (_, leader, replica):
        assert leader.apply(b"x", timeout=WAIT_TIMEOUT_S) == b"1"
        assert replica.query(b"", timeout=WAIT_TIMEOUT_S) == b"1"
        assert replica.apply(b"x", timeout=WAIT_TIMEOUT_S) == b"2"
        assert replica.query(b"", stale=True, timeout=WAIT_TIMEOUT_S) == b"2"
        assert (replica.state, replica.is_admitted, replica.leader_id) == ("client", False, "1")
        assert replica.status()["replica"]["problem"] is None
        assert leader.status()["replica"] is None
    warnings = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert not [each for each in warnings if each.startswith("2: ")]


def test_commit_loop_pushes_without_a_renewal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catch_up, "_POLL_DELAY", 3600.0)
    monkeypatch.setattr(feeds, "_TTL", 3600.0)
    with running(with_spare(tmp_path, "reader"), is_plain=True) as (cluster, _, replica):
        client = cluster.client(tmp_path / "keys/admin")
        for _ in range(5):
            index = client.request_update(None, b"x")
            replica.wait_applied(index, timeout=WAIT_TIMEOUT_S)


def test_key_of_a_reader_appends_nothing(tmp_path: Path) -> None:
    member, spare = with_spare(tmp_path, "reader")
    with running([member, spare]) as (_, leader, replica), RawClient(leader.url, keys=spare.keys) as raw:
        with pytest.raises(AccessDeniedError, match="requires the role writer"):
            replica.apply(b"x", timeout=WAIT_TIMEOUT_S)
        raw.send(b"\1", *Protocols.POLL.encode_request(constants.REQUEST_LOG_INFO, SECRET, "2"))
        assert raw.receive()[1] == constants.DENIED
        assert replica.query(b"", timeout=WAIT_TIMEOUT_S) == b"0"
        assert leader.status()["lastIndex"] == 1  # The checkpoint of its election.


def test_feed_ends_with_its_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "_TTL", 3600.0)
    monkeypatch.setattr(catch_up, "_CONTACT_TIMEOUT", 0.7)
    member, spare = with_spare(tmp_path, "reader")
    with running([member, spare]) as (_, leader, replica):
        revoke(spare)
        wait_for(lambda: not leader.engine.clients.feeds.by_identity, "the end of the feed")
        leader.apply(b"secret", timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: "was removed" in (replica.status()["replica"]["problem"] or ""), "the explanation")
        wait_for(lambda: replica.leader_id is None, "the replica to forget the leader")
        with pytest.raises(RequestError):
            replica.query(b"", timeout=0.2)
        assert replica.state_machine.count == 0


def test_promoted_reader_has_the_peer_role(tmp_path: Path) -> None:
    """``authorized_keys`` still lists it as a reader, also when it restarts as one of the ``peers``."""
    member, spare = with_spare(tmp_path, "reader")
    with running([member, spare]) as (cluster, leader, replica):
        cluster.client(tmp_path / "keys/admin").add_member("2", spare.url)
        wait_for(lambda: replica.state == "follower", "the promotion")
        assert replica.status()["replica"] is None
        promoted = cluster.add(replace(spare, peers=spare.known_peers, spares=()), Counter())
        assert promoted.apply(b"x", timeout=WAIT_TIMEOUT_S) == b"1"
        assert leader.query(b"", timeout=WAIT_TIMEOUT_S) == b"1"


def test_unlisted_peer_refuses_the_key_of_a_client(tmp_path: Path) -> None:
    _, spare = with_spare(tmp_path, "reader")
    unlisted = replace(spare, spares=(), router_bind=free_url())
    with pytest.raises(ConfigurationError, match="is the key of the reader 2; use a peer key"), build_peer(unlisted):
        pass


def test_does_not_read_from_a_recovered_cluster_that_had_no_id(tmp_path: Path) -> None:
    """zmq-raft founds clusters without an id. The new leader's read index is no proof for the old entries."""
    member, spare = with_spare(tmp_path, None)
    with running([admitted(member), spare]) as (cluster, leader, replica):
        leader.apply(b"kept", timeout=WAIT_TIMEOUT_S)
        leader.close()
        shutil.copytree(member.data.directory, tmp_path / "copy")
        leader = cluster.add(member, Counter())
        for _ in range(5):
            replica.apply(b"lost", timeout=WAIT_TIMEOUT_S)
        assert replica.status()["clusterId"] is None
        leader.close()
        shutil.rmtree(member.data.directory)
        (tmp_path / "copy").rename(member.data.directory)
        recover_offline(member, lambda _: True)
        assert cluster.add(member, Counter()).query(b"", timeout=WAIT_TIMEOUT_S) == b"1"
        wait_for(lambda: "lacks" in (replica.status()["replica"]["problem"] or ""), "the explanation")
        with pytest.raises(RequestError):
            replica.query(b"", timeout=0.5)


def test_replicates_objects_with_the_key_of_a_reader(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "b", "reader")
    peers = {"a": with_key(free_url(), key_of_peer(keys / "a").public)}
    spares = {"b": with_key(free_url(), Keys(keys / "b").public)}
    stores = {"a": KeyValue(), "b": KeyValue()}

    def new_peer(name: str) -> Peer:
        options = {"data_dir": tmp_path, "keys": keys / name, "timeout": WAIT_TIMEOUT_S}
        return Peer(name, peers, stores[name], spares=spares, wait=name == "a", **options)

    with new_peer("b") as replica, new_peer("a") as member:
        member.apply(stores["a"].put, "color", "red")
        replica.refresh()
        assert stores["b"].get("color") == "red"
        assert replica.ready
        with pytest.raises(AccessDeniedError):
            replica.apply(stores["b"].put, "color", "blue")


@pytest.mark.quick
def test_replica_that_has_caught_up_distrusts_spares_after_a_restart(tmp_path: Path) -> None:
    member, replica = with_spare(tmp_path, "reader")
    other = PeerAddress("3", with_key(free_url(), key_of_peer(tmp_path / "keys" / "3").public))
    replica = replace(replica, spares=(*replica.spares, other))

    def searched_ids() -> set[str]:
        with contextlib.closing(build_peer(replica)) as peer:
            return set(peer.engine.link_urls)

    assert searched_ids() == {"1", "3"}
    with running([member, replica], is_plain=True) as (_, _, peer):
        wait_for(lambda: "is_new" not in str(peer.engine._persistence.admission), "the record")
    assert searched_ids() == {"1"}
