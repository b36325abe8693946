"""With keys, a member that has missed a membership change. See docs/security.md, "After a missed membership change"."""

from __future__ import annotations

import contextlib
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
from zmqraft import constants
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient
from zmqraft.config.settings import PeerAddress
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.url import with_key
from zmqraft.server.builder import build_peer
from zmqraft.server.transport import sockets


@pytest.fixture(autouse=True)
def _no_periodic_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """The role must follow the leader at once."""
    monkeypatch.setattr(sockets, "_KEYS_INTERVAL", 3600.0)


def may_request_votes(url: str, keys: Keys) -> bool:
    """Return whether a key that the peer knows has the peer role. The request is a pre-vote that changes nothing."""
    with RawClient(url, keys=keys) as client:
        vote = Protocols.PRE_VOTE.encode_request(constants.REQUEST_VOTE, SECRET, "2", 0, 0, 0, True)
        client.send(b"\1", *vote)
        return client.receive()[1] != constants.DENIED


def test_elects_member_whose_addition_was_missed(tmp_path: Path) -> None:
    """This is about an election, so the peers have real timeouts."""
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    settings = cluster_settings(tmp_path, 4, keys=keys)
    addresses = settings[0].peers
    with contextlib.ExitStack() as stack:
        founders = [stack.enter_context(build_peer(replace(each, peers=addresses[:3]))) for each in settings[:3]]
        wait_for(lambda: all(peer.last_applied for peer in founders), "the bootstrap")
        for peer in founders:
            peer.close()
        first, second, fourth = (stack.enter_context(build_peer(settings[position])) for position in (0, 1, 3))
        wait_for(lambda: fourth.state in ("follower", "leader"), "the promotion")
        client = stack.enter_context(
            ZmqRaftClient([each.url for each in settings], secret=SECRET, keys=keys / "admin", timeout=WAIT_TIMEOUT_S)
        )
        client.remove_member("1")
        first.close()
        client.request_update(None, b"missed")
        second.close()
        third = stack.enter_context(build_peer(replace(settings[2], peers=addresses[1:])))
        index = client.request_update(None, b"after")
        wait_for(lambda: third.last_applied >= index, "the update")
        assert sorted(third.peers) == ["2", "3", "4"]


def test_catches_up_after_all_other_members_were_replaced(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    settings = cluster_settings(tmp_path, 5, keys=keys)
    addresses = settings[0].peers
    with contextlib.ExitStack() as stack:
        founders = [stack.enter_context(build_peer(replace(each, peers=addresses[:3]))) for each in settings[:3]]
        wait_for(lambda: all(peer.last_applied for peer in founders), "the bootstrap")
        founders[2].close()
        client = stack.enter_context(
            ZmqRaftClient([each.url for each in settings], secret=SECRET, keys=keys / "admin", timeout=WAIT_TIMEOUT_S)
        )
        for old in (0, 1):
            new = settings[old + 3]
            stack.enter_context(build_peer(replace(new, peers=addresses[old : old + 3], router_bind=new.bind_url)))
            client.request_config_update(None, [(each.id, each.url) for each in addresses[old + 1 : old + 4]])
            founders[old].close()
        index = client.request_update(None, b"missed")
        third = stack.enter_context(build_peer(replace(settings[2], peers=addresses[2:])))
        wait_for(lambda: third.last_applied >= index, "the update")
        assert sorted(third.peers) == ["3", "4", "5"]


def test_limits_of_peer_role(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "promoted", "reader")
    create_key(keys / "replica", "reader")
    first, second, third = map(admitted, cluster_settings(tmp_path, 3, keys=keys))

    def address(peer_id: str, name: str) -> PeerAddress:
        return PeerAddress(peer_id, with_key(free_url(), key_of_peer(keys / name).public))

    with SteadyCluster([first, second]) as cluster:
        cluster.wait_applied()
    rotated = replace(third.peers[2], url=with_key(third.url, key_of_peer(keys / "rotated").public))
    listed = (*first.peers[:2], rotated, address("4", "listed"), address("5", "promoted"))
    spares = (address("6", "spare"), address("7", "replica"))
    # It must not give up on the leader that the test imitates.
    patient = replace(first, election_timeout_min=1000.0, election_timeout_max=2000.0)
    with build_peer(replace(patient, peers=listed, spares=spares)) as peer:
        assert may_request_votes(peer.url, key_of_peer(keys / "listed"))
        assert may_request_votes(peer.url, key_of_peer(keys / "promoted"))
        assert not may_request_votes(peer.url, key_of_peer(keys / "replica"))
        for name in ("rotated", "spare"):
            assert peer._lifecycle.platform._sockets.identify(key_of_peer(keys / name).public) is None
        with RawClient(peer.url, keys=second.keys) as leader:
            leader.send(b"\1", *Protocols.PING.encode_request(constants.PING, SECRET, "2", 1000, 1))
            wait_for(lambda: peer.leader_id == "2", "the leader")
        wait_for(lambda: not may_request_votes(peer.url, key_of_peer(keys / "listed")), "the end of the role")
        assert not may_request_votes(peer.url, key_of_peer(keys / "promoted"))
