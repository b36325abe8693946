"""A cluster appears at addresses that are not its own: as a copy of its disks, or through a tunnel."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.apps.totals import Totals
from support.clusters.local_cluster import SECRET, WITH_SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import (
    WAIT_TIMEOUT_S,
    assert_fails_in_one_line,
    free_url,
    run_command,
    write_config,
)
from support.network.tcp_proxy import Links
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import PeerAddress, Settings
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import host_and_port, split_key, with_key
from zmqraft.server import ZmqRaft, build_peer
from zmqraft.server.engine.peers.addresses import resolve_urls
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.probe import probe_cluster
from zmqraft.server.offline.move import move_offline
from zmqraft.testing import LocalCluster
from zmqraft.utils import PeerResponse, query_peers


def config_at(directory: Path, address: str, peer: ZmqRaft) -> Path:
    """Write a file that lists the only member at another address, with its data in ``directory``."""
    keys = peer.settings.keys
    directory.mkdir(exist_ok=True)
    return write_config(
        directory,
        [{"id": "1", "url": with_key(address, split_key(peer.url)[1])}],
        secret=SECRET.decode(),
        data={"path": str(directory / "1")},
        **({} if keys is None else {"keys": str(Path(keys.path).parent)}),
    )


@pytest.fixture
def original(tmp_path: Path) -> Iterator[ZmqRaft]:
    """The only member of a cluster with keys."""
    create_key(tmp_path / "keys" / "admin", "admin")
    with build_peer(cluster_settings(tmp_path, 1, keys=tmp_path / "keys")[0]) as peer:
        peer.read_index(timeout=WAIT_TIMEOUT_S)
        yield peer


def test_copy_starts_only_as_confirmed_move(tmp_path: Path, original: ZmqRaft) -> None:
    """A clone at other addresses needs ``zmqraft data move``, or it would send its clients to the original cluster."""
    shutil.copytree(tmp_path / "1", tmp_path / "copy" / "1")
    config = config_at(tmp_path / "copy", free_url(), original)
    with pytest.raises(ConfigurationError, match=r"restore --copy.*zmqraft data move"):
        build_peer(load_settings(config, id="1"))
    assert_fails_in_one_line(run_command("data", "move", "-c", config, "1"), "the original may still be running")
    original.close()
    assert run_command("data", "move", "-c", config, "1").returncode == 0
    build_peer(load_settings(config, id="1")).close()
    # The confirmation does not extend to a copy of the moved data.
    with pytest.raises(ConfigurationError, match="restore --copy"):
        build_peer(load_settings(config_at(tmp_path / "copy", free_url(), original), id="1"))


@pytest.mark.parametrize("has_keys", [False, True])
def test_copy_of_unlisted_peer_does_not_start(tmp_path: Path, has_keys: bool) -> None:
    """A peer that was added with a bind address has no address of its own in the file."""
    first, second = cluster_settings(tmp_path, 2, keys=tmp_path / "keys" if has_keys else None)
    with SteadyCluster([first, second]) as cluster:
        one, two = cluster.peers.values()
        wait_for(lambda: one.is_admitted and two.is_admitted and two.commit_index, "the bootstrap")
    unlisted = replace(second, peers=first.peers[:1], router_bind=free_url())
    build_peer(unlisted).close()
    elsewhere = PeerAddress("1", with_key(free_url(), split_key(first.url)[1]))
    with pytest.raises(ConfigurationError, match="restore --copy"):
        build_peer(replace(unlisted, peers=(elsewhere,)))


def with_first_at(settings: Settings, url: str) -> Settings:
    return replace(settings, peers=(PeerAddress("1", url), *settings.peers[1:]))


def link_to_first(settings: Settings) -> str:
    with contextlib.closing(build_peer(settings)) as peer:
        return resolve_urls(peer.settings, peer.engine.link_urls)["1"]


@pytest.mark.quick
def test_member_that_stays_confirms_the_move_of_another(tmp_path: Path) -> None:
    """Only after the confirmation does it connect to the new address, and never with another key."""
    first, second = cluster_settings(tmp_path, 2, keys=tmp_path / "keys")
    with SteadyCluster([first, second]) as cluster:
        wait_for(lambda: cluster.peers["2"].last_applied, "the bootstrap")
    _, key = split_key(first.url)
    moved = with_key(free_url(), key)
    assert link_to_first(with_first_at(second, moved)) == first.url
    assert not move_offline(with_first_at(second, with_key(moved, "0" * 64)), lambda _: None)
    assert move_offline(with_first_at(second, moved), lambda _: None)
    assert link_to_first(with_first_at(second, moved)) == moved
    assert link_to_first(with_first_at(second, with_key(free_url(), key))) == first.url


def test_member_without_data_names_the_unfinished_move(tmp_path: Path) -> None:
    """It must reach both other members, but the leader still reports their old addresses."""
    create_key(tmp_path / "keys" / "admin", "admin")
    old = cluster_settings(tmp_path, 3, keys=tmp_path / "keys")
    with SteadyCluster(old) as cluster:
        wait_for(lambda: all(peer.last_applied for peer in cluster.peers.values()), "the bootstrap")
    peers = tuple(PeerAddress(each.id, with_key(free_url(), split_key(each.url)[1])) for each in old[0].peers)
    *moved, empty = (replace(each, peers=peers) for each in old)
    shutil.rmtree(tmp_path / "3")
    for each in moved:
        assert move_offline(each, lambda _: None)
    with SteadyCluster([*moved, empty]) as cluster:
        peer = cluster.peers["3"]
        wait_for(lambda: "zmqraft member update" in peer.status()["admission"]["message"], "the remedy")
        members = [{"id": each.id, "url": each.url} for each in peers]
        config = write_config(tmp_path, members, secret=SECRET.decode(), keys=str(tmp_path / "keys"))
        result = run_command("member", "update", "-c", config, "--timeout", str(WAIT_TIMEOUT_S))
        assert result.returncode == 0, result.stderr
        wait_for(lambda: peer.is_admitted, "the admission")


@pytest.mark.parametrize("is_compacted", [False, True])
def test_copy_of_replica_never_joins_the_original(
    tmp_path: Path, is_compacted: bool, caplog: pytest.LogCaptureFixture
) -> None:
    create_key(tmp_path / "keys" / "2", "writer")
    create_key(tmp_path / "keys" / "admin", "admin")
    both = cluster_settings(tmp_path, 2, keys=tmp_path / "keys")
    member, spare = (replace(each, peers=each.peers[:1], spares=each.peers[1:]) for each in both)
    with SteadyCluster() as cluster:
        _, replica = (cluster.add(each, Totals()) for each in (member, spare))
        replica.apply(b"1", timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: replica.engine.has_joined, "the replica")
        if is_compacted:
            replica.compact(force=True, timeout=WAIT_TIMEOUT_S)
            wait_for(lambda: replica.engine._persistence.peers, "the stored members")
    url = with_key(free_url(), split_key(member.url)[1])
    assert link_to_first(with_first_at(spare, url)) == url
    assert ("update the list of peers" in caplog.text) == is_compacted
    with (
        build_peer(with_first_at(spare, url)) as copy,
        ZmqRaftPeerClient(copy.url, secret=SECRET, keys=tmp_path / "keys" / "admin", timeout=WAIT_TIMEOUT_S) as client,
    ):
        assert dict(client.request_config().peers) == {"1": url}


def test_copy_of_replica_needs_an_address_for_every_member(tmp_path: Path) -> None:
    """It would reach the original cluster through the member that its file omits."""
    *members, spare = (
        replace(each, peers=each.peers[:2], spares=each.peers[2:]) for each in cluster_settings(tmp_path, 3)
    )
    with SteadyCluster() as cluster:
        *_, replica = (cluster.add(each, Totals()) for each in (*members, spare))
        replica.apply(b"1", timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: replica.engine.has_joined, "the replica")
        replica.compact(force=True, timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: replica.engine._persistence.peers, "the stored members")
    with pytest.raises(ConfigurationError, match="If the data is a copy"):
        link_to_first(with_first_at(replace(spare, peers=spare.peers[:1]), free_url()))


def test_tunnel_never_becomes_address_of_member(tmp_path: Path, original: ZmqRaft) -> None:
    with Links() as links:
        port = links.open(host_and_port(split_key(original.url)[0])[1]).port
        config = config_at(tmp_path / "laptop", f"tcp://127.0.0.1:{port}", original)
        options = ("-c", config, "--keys", tmp_path / "keys" / "admin", "--timeout", str(WAIT_TIMEOUT_S))
        assert b"member update" not in run_command("doctor", *options).stdout
        assert_fails_in_one_line(run_command("member", "update", "--force", *options), "may be a tunnel or a copy")


def test_partly_forwarded_cluster_is_not_called_unavailable() -> None:
    def is_partial_view(count: int, *, has_leader: bool) -> bool:
        responses = query_peers([peer.url for peer in local.peers.values()], SECRET, WAIT_TIMEOUT_S).values()
        ordered = sorted(responses, key=lambda peer: bool(peer.log and peer.log.is_leader), reverse=has_leader)
        tunnels = {f"tcp://tunnel:{port}": peer for port, peer in enumerate(ordered[:count], 1)}
        cluster = probe_cluster(tunnels, {}, lambda url: replace(tunnels.get(url, PeerResponse(url, url)), url=url))
        kinds = {finding.kind for finding in run_checks(cluster)}
        return "partial view" in kinds and kinds.isdisjoint({"no leader", "no quorum", "quorum at risk"})

    with LocalCluster(None, settings=WITH_SECRET) as local:
        wait_for(lambda: is_partial_view(1, has_leader=False), "one follower")
        wait_for(lambda: is_partial_view(2, has_leader=False), "both followers")
        wait_for(lambda: is_partial_view(2, has_leader=True), "the leader and a follower")


def test_status_names_non_member(tmp_path: Path) -> None:
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster, contextlib.ExitStack() as stack:
        member = cluster.leader()
        (settings,) = cluster_settings(tmp_path, 1)
        settings = replace(settings, id="b", peers=member.settings.peers, router_bind=settings.url)
        outsider = stack.enter_context(build_peer(settings))
        wait_for(lambda: outsider.commit_index, "the log")
        result = run_command("status", "-u", outsider.url, "-u", member.url, "-k", SECRET.decode())
        assert b"b is not a member" in result.stderr
        rows = result.stdout.decode().splitlines()
        assert [row.split()[2] for row in rows[1:]] == ["leader", "non-member"]
