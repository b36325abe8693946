"""Enabling and rotating keys on a running cluster."""

from __future__ import annotations

import contextlib
import shutil
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from support.clusters.local_cluster import (
    SECRET,
    RawClient,
    SteadyCluster,
    admitted,
    cluster_settings,
    key_of_peer,
    transfer_leadership,
    wait_for,
)
from support.command import WAIT_TIMEOUT_S, free_ports, run_command, write_config
from support.network.hostile import RawConnection
from zmqraft import constants
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.config.settings import BroadcastSettings, PeerAddress, Settings
from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.errors import ConfigurationError, RequestError
from zmqraft.protocol import Protocols
from zmqraft.protocol.url import with_key
from zmqraft.server.builder import build_peer
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.repair import Repair
from zmqraft.server.runtime.parts import open_persistence
from zmqraft.storage.log.snapshots import DamagedSnapshotError


class Load(threading.Thread):
    """Submits updates until it is stopped, and records the first error."""

    def __init__(self, urls: Sequence[str | tuple[str, str]], keys: Path | None) -> None:
        super().__init__(daemon=True)
        self._client = ZmqRaftClient(urls, secret=SECRET, keys=keys, timeout=WAIT_TIMEOUT_S)
        self._is_stopping = False
        self.count = 0
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            with self._client:
                while not self._is_stopping:
                    self._client.request_update(None, b"load")
                    self.count += 1
        except Exception as error:
            self.error = error

    def __enter__(self) -> Load:
        self.start()
        self.wait_for_more()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_stopping = True
        self.join(WAIT_TIMEOUT_S)
        assert self.error is None

    def wait_for_more(self) -> None:
        before = self.count
        wait_for(lambda: self.count > before + 10 or self.error, "more updates")
        assert self.error is None


def with_keys(settings: Settings, addresses: Sequence[PeerAddress], keys: Path) -> Settings:
    """Return the settings of a peer that also accepts clients with keys, at new URLs."""
    return replace(settings, peers=tuple(addresses), keys=key_of_peer(keys / settings.id))


def with_plain_urls(settings: Sequence[Settings], keys: Path) -> list[PeerAddress]:
    """Return addresses with new encrypted URLs, keeping the old ones as plaintext URLs."""
    return [
        replace(peer, url=f"tcp://127.0.0.1:{port}?key={key_of_peer(keys / peer.id).public}", plain=peer.url)
        for peer, port in zip(settings[0].peers, free_ports(len(settings)), strict=True)
    ]


def test_enables_keys_on_running_cluster(tmp_path: Path) -> None:
    """Follow docs/security.md, "Enabling encryption", without any client seeing an error."""
    settings, keys = cluster_settings(tmp_path, 3), tmp_path / "keys"
    for role in ("writer", "admin"):
        create_key(keys / role, role)
    addresses = with_plain_urls(settings, keys)
    members = [(peer.id, peer.url) for peer in addresses]
    with SteadyCluster(settings) as cluster:
        with Load([each.url for each in settings], None) as old_load:
            for each in settings:
                cluster.add(with_keys(each, addresses, keys))
                cluster.wait_applied()
                old_load.wait_for_more()
            with Load(members, keys / "writer") as load:
                peers = [{"id": peer.id, "url": peer.url, "plain": peer.plain} for peer in addresses]
                config = write_config(tmp_path, peers, secret=SECRET.decode(), keys="keys")
                # The next step locks out clients without keys, so no command should urge the operator to take it.
                assert b"disagree" not in run_command("doctor", "-c", config).stdout
                assert run_command("member", "list", "-c", config).stderr == b""
                result = run_command("member", "update", "-c", config, "--timeout", str(WAIT_TIMEOUT_S))
                assert result.returncode == 0, result.stderr.decode()
                cluster.wait_applied()
                load.wait_for_more()
                old_load.wait_for_more()
                old_load.__exit__()
                only_keys = [replace(peer, plain=None) for peer in addresses]
                for each in settings:
                    cluster.add(with_keys(each, only_keys, keys))
                    cluster.wait_applied()
                    load.wait_for_more()
        assert cluster.leader().peers == dict(members)


def test_peers_with_and_without_keys(tmp_path: Path) -> None:
    """The peer without keys stands in for a zmq-raft peer, which uses only the plaintext URLs."""
    settings, keys = cluster_settings(tmp_path, 3), tmp_path / "keys"
    for role in ("admin", "reader"):
        create_key(keys / role, role)
    first, second, _ = with_plain_urls(settings, keys)
    plain = settings[0].peers[2]
    addresses = [first, second, replace(plain, url=with_key(plain.url, "none"))]
    with SteadyCluster([*(with_keys(each, addresses, keys) for each in settings[:2]), settings[2]]) as cluster:
        urls = [(peer.id, peer.url) for peer in addresses]
        client = cluster.enter_context(ZmqRaftClient(urls, secret=SECRET, keys=keys / "admin", timeout=WAIT_TIMEOUT_S))
        for target_id in "123":
            if cluster.leader().id != target_id:
                transfer_leadership(cluster.leader(), target_id)
            client.request_update(None, b"data")
        with pytest.raises(RequestError, match="needs the public key of the peer, because the cluster uses keys"):
            client.request_config_update(None, urls)
        # The encrypted URLs still enforce roles.
        vote = Protocols.REQUEST_VOTE.encode_request(b"?", SECRET, "2", 1000, 1000, 1000)
        with RawClient(first.url, keys=key_of_peer(keys / "reader")) as reader:
            reader.send(b"\1", *vote)
            assert reader.receive()[1] == constants.DENIED
        assert {peer.engine.raft.configuration.urls[plain.id] for peer in cluster.peers.values()} == {plain.url}
        peers = [{"id": peer.id, "url": peer.url, "plain": peer.plain} for peer in addresses]
        config = write_config(tmp_path, peers, secret=SECRET.decode(), keys="keys")
        result = run_command("doctor", "-c", config)
        assert b"disagree" not in result.stdout, result.stdout


def test_plaintext_clients_reach_peer_behind_nat(tmp_path: Path) -> None:
    """The advertised address belongs to the NAT router, so both URLs fall back to the bind address."""
    settings, keys = cluster_settings(tmp_path, 1)[0], tmp_path / "keys"
    (own,), port = with_plain_urls([settings], keys), free_ports(1)[0]
    addresses = [replace(own, url=own.url.replace("127.0.0.1", "192.0.2.1"), plain=f"tcp://192.0.2.1:{port}")]
    bind = with_key(own.url, "")
    with SteadyCluster([replace(with_keys(settings, addresses, keys), router_bind=bind)]) as cluster:
        cluster.leader()
        for url, key in ((f"tcp://127.0.0.1:{port}", None), (own.url, key_of_peer(keys / "1"))):
            with RawClient(url, keys=key) as client:
                client.send(b"\1", b"^", SECRET)
                assert client.receive()[0] == b"\1"


@pytest.mark.parametrize("is_new", [False, True])
def test_returning_peer_accepts_rotated_leader_key(tmp_path: Path, is_new: bool) -> None:
    """The peer learns the leader's new key by querying the other members.

    If it starts without data, it has the new key in its settings, and still joins the same cluster.
    """
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    settings = cluster_settings(tmp_path, 3, keys=keys)
    with SteadyCluster(settings) as cluster:
        wait_for(lambda: all(peer.engine.last_applied for peer in cluster.peers.values()), "the bootstrap")
        cluster.peers["3"].close()
        if is_new:
            shutil.rmtree(settings[2].data.directory)
        new_key = key_of_peer(keys / "new")
        members = {each.id: each.url for each in settings} | {"2": with_key(settings[1].url, new_key.public)}
        peers = [replace(peer, url=members[peer.id]) for peer in settings[0].peers]
        with (
            ThreadPoolExecutor(1) as executor,
            ZmqRaftClient([*members.items()], secret=SECRET, keys=keys / "admin", timeout=WAIT_TIMEOUT_S) as admin,
        ):
            # Without the third peer, the change needs the second one, with its new key.
            change = executor.submit(admin.request_config_update, None, [*members.items()])
            wait_for(lambda: cluster.peers["1"].engine.raft.configuration.urls == members, "the new key")
            cluster.add(replace(settings[1], peers=tuple(peers), keys=new_key))
            change.result(WAIT_TIMEOUT_S)
            if cluster.leader().id != "2":
                transfer_leadership(cluster.leader(), "2")
            # It queries the members after an election timeout, so it keeps the real one.
            returning = replace(settings[2], peers=tuple(peers)) if is_new else settings[2]
            third = cluster.enter_context(build_peer(returning))
            index = admin.request_update(None, b"data")
            wait_for(lambda: third.engine.last_applied >= index, "the entry")


def test_peer_rejects_own_replaced_key(tmp_path: Path) -> None:
    """The configuration with its new key can arrive before its restart."""
    settings = cluster_settings(tmp_path, 3, keys=tmp_path / "keys")
    members = tuple((each.id, each.url) for each in settings)
    with contextlib.closing(build_peer(admitted(settings[0]))) as peer:
        sockets = peer._lifecycle.platform._sockets
        assert sockets._access is not None
        own = sockets._access.keys.public
        assert own in sockets._access.roles
        replaced = ("1", with_key(settings[0].url, "0" * 64))
        peer.engine.raft.configurations = ConfigurationHistory(ClusterConfiguration((replaced, *members[1:])), 1)
        sockets.update_keys()
        assert own not in sockets._access.roles
        assert "0" * 64 in sockets._access.roles


def test_rejects_changes_that_would_partition_members(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    settings = cluster_settings(tmp_path, 2, keys=keys)
    urls = [(each.id, each.url) for each in settings]
    with SteadyCluster(settings) as cluster:
        admin = cluster.client(keys / "admin")
        for members, reason in {
            (*urls, ("3", "tcp://127.0.0.1:1")): "needs the public key of the peer",
            (("1", with_key(urls[0][1], "")),): "must be consistent",
            (urls[0], ("3", with_key(urls[0][1], "0" * 64))): "must be unique",
            tuple((peer_id, with_key(url, "0" * 64)) for peer_id, url in urls): "only one member can change its key",
        }.items():
            with pytest.raises(RequestError, match=reason):
                admin.request_config_update(None, members)


def test_subscriber_with_keys_skips_plaintext_publisher(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """While a plaintext URL exists, the publisher is plaintext too, and subscribers with keys do not use it."""
    settings, keys = cluster_settings(tmp_path, 1), tmp_path / "keys"
    create_key(keys / "writer", "writer")
    addresses = with_plain_urls(settings, keys)
    with (
        SteadyCluster([with_keys(settings[0], addresses, keys)]),
        ZmqRaftSubscriber(addresses[0].url, secret=SECRET, keys=keys / "writer", timeout=WAIT_TIMEOUT_S) as subscriber,
        ZmqRaftSubscriber(settings[0].url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as plain_subscriber,
    ):
        for _ in range(2):
            index = subscriber.request_update(None, b"data")
            for each in (subscriber, plain_subscriber):
                while each.get(WAIT_TIMEOUT_S).index < index:
                    pass
    assert "cannot connect" not in caplog.text


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"keys": None}, "keys: is missing, although peers\\[0\\] has a key"),
        ({"keys": "others"}, "peers\\[0\\].url: the key of .* correct the url"),
        ({"peers": (PeerAddress("1", "tcp://h:1"),)}, "peers\\[0\\].url: tcp://h:1 needs the public key of its peer"),
    ],
)
def test_settings_and_keys_must_match(tmp_path: Path, changes: dict[str, object], reason: str) -> None:
    (settings,) = cluster_settings(tmp_path, 1, keys=tmp_path / "keys")
    if changes.get("keys"):
        changes = {"keys": key_of_peer(tmp_path / "others")}
    with pytest.raises(ConfigurationError, match=reason):
        replace(settings, broadcast=BroadcastSettings(), **changes)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", [b"unknown", b"\xff"])
def test_plaintext_client_cannot_forge_key(tmp_path: Path, name: bytes) -> None:
    """A plaintext client can forge the User-Id property, in which libzmq reports the key."""
    settings, keys = cluster_settings(tmp_path, 1), tmp_path / "keys"
    with SteadyCluster([with_keys(settings[0], with_plain_urls(settings, keys), keys)]) as cluster:
        peer = cluster.leader()
        port = int(settings[0].url.rpartition(":")[2])
        with RawConnection(port, b"DEALER", b"\7User-Id" + len(name).to_bytes(4, "big") + name) as connection:
            connection.socket.sendall(b"\1\1\1" + b"\1\1^" + bytes([0, len(SECRET)]) + SECRET)
            assert connection.read(3) == b"\1\1\1"
        assert peer.state == "leader"


def campaign(engine: Engine) -> None:
    """Make a new peer a candidate, with links to the members and to a spare."""
    engine.raft.admit(1, engine.raft.configuration, 0.0)
    engine.raft.become_candidate(0.0, "a test")
    engine.outbound.set_peers(["2", "3", "spare"])


def report_members(engine: Engine, sender: str, members: list[tuple[str, str]]) -> None:
    response = Protocols.REQUEST_CONFIG.encode_response(False, "2", [list(member) for member in members])
    engine.receive_reply(sender, [b"\xff\xff\xff\xfe", *response], 0.0)


@pytest.mark.parametrize("sender", ["3", "spare"])
@pytest.mark.parametrize("is_requested", [False, True])
def test_trusts_only_member_lists_requested_from_members(tmp_path: Path, sender: str, is_requested: bool) -> None:
    settings = cluster_settings(tmp_path, 3, keys=tmp_path / "keys")
    spare = ("spare", with_key("tcp://127.0.0.1:1", "0" * 64))
    with contextlib.closing(build_peer(settings[0])) as peer:
        campaign(peer.engine)
        if is_requested:
            peer.engine.outbound.send_queries([], 0.0)
        report_members(peer.engine, sender, [spare])
        assert (spare in peer.engine.members(0.5)) is (is_requested and sender == "3")


def test_repair_asks_spares_and_removed_peers_only_if_a_member_names_them(tmp_path: Path) -> None:
    everyone, *_ = cluster_settings(tmp_path, 5, keys=tmp_path / "keys")
    settings = replace(everyone, peers=everyone.peers[:4], spares=everyone.peers[4:])
    damage = DamagedSnapshotError("damaged", path=str(settings.data.snapshot_path))
    with contextlib.closing(open_persistence(settings)) as state:
        state.update_peers([*settings.peer_urls][:2], None, None)
        state.update_admission(AdmissionRecord(removed=["4"]).encode())
        with contextlib.closing(Repair(settings, state, damage, Random(0))) as repair:
            assert {peer_id for peer_id, _ in repair.take_requests(0.0)} == {"2", "3"}
            response = Protocols.REQUEST_CONFIG.encode_response(False, None, [[*peer] for peer in everyone.peer_urls])
            repair.receive_reply("2", [b"\0\0\2m", *response], 0.0)
            assert {peer_id for peer_id, _ in repair.take_requests(10.0)} == {"2", "3", "4", "5"}


def test_configuration_change_invalidates_reported_members(tmp_path: Path) -> None:
    """A candidate caches the members that another peer reports. That must not keep a replaced key valid."""
    settings = cluster_settings(tmp_path, 3, keys=tmp_path / "keys")
    members = [(each.id, each.url) for each in settings]
    with contextlib.closing(build_peer(settings[0])) as peer:
        engine = peer.engine
        campaign(engine)
        engine.outbound.send_queries([], 0.0)
        report_members(engine, "3", members)
        assert {*engine.members(0.5)} == {*members}
        changed = ("3", with_key(settings[2].url, "0" * 64))
        engine.raft.configurations = ConfigurationHistory(ClusterConfiguration((*members[:2], changed)), 1)
        assert {*engine.members(1.0)} == {*members[:2], changed}
