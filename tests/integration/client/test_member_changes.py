"""Membership changes and leadership transfers with the blocking and asyncio clients."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.both_clients import Clients
from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S
from support.network.fake_peers import SECRET as FAKE_SECRET
from support.network.fake_peers import FakePeers
from zmqraft.client import ZmqRaftClient, ZmqRaftProducer
from zmqraft.errors import ConfigUpdateInProgressError, ConfigurationError, NotSupportedError, RequestError
from zmqraft.protocol import Protocols, decode_json
from zmqraft.server.builder import build_peer
from zmqraft.server.engine.leadership_transfer import LeadershipTransfer


@pytest.fixture
def urls(tmp_path: Path) -> Iterator[dict[str, str]]:
    """The URLs of three running peers. "1" is the only member, and the others are spares."""
    settings = cluster_settings(tmp_path, 3)
    with SteadyCluster(replace(each, peers=each.peers[:1], spares=each.peers[1:]) for each in settings):
        yield {each.id: each.url for each in settings}


def test_concurrent_changes_all_take_effect(clients: Clients, urls: dict[str, str]) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftClient(urls["1"], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            await asyncio.gather(client.add_member("2", urls["2"]), client.add_member("3", urls["3"]))
            assert dict((await client.request_config()).peers) == urls
            await asyncio.gather(client.remove_member("2"), client.remove_member("3"))
            assert (await client.request_config()).peers == (("1", urls["1"]),)

    clients.run(scenario(), count_descriptors=False)


def test_transfers_leadership(clients: Clients, urls: dict[str, str]) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftClient(urls["1"], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            assert await client.transfer_leadership("1") == "1"
            with pytest.raises(RequestError, match="nothing was changed: 1 is the only member"):
                await client.transfer_leadership()
            with pytest.raises(ConfigurationError, match="'2' is not a member"):
                await client.transfer_leadership("2")
            await client.add_member("2", urls["2"])
            assert await client.transfer_leadership("2") == (await client.request_config()).leader_id == "2"
            assert await client.transfer_leadership() == (await client.request_config()).leader_id == "1"

    clients.run(scenario(), count_descriptors=False)


def test_failed_transfer_ends_without_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The transfer fails after an election timeout, so that is short here."""
    monkeypatch.setattr(LeadershipTransfer, "_is_ready", lambda *_: False)
    settings = cluster_settings(tmp_path, 2, election_timeout_min=1.0, election_timeout_max=1.2)
    first, second = (replace(each, peers=each.peers[:1], spares=each.peers[1:]) for each in settings)
    with build_peer(first), build_peer(second), ZmqRaftClient(first.url, secret=SECRET) as client:
        client.add_member("2", second.url, timeout=WAIT_TIMEOUT_S)
        with pytest.raises(RequestError, match="2 did not take over, and 1 is the leader"):
            client.transfer_leadership("2")


def test_zmq_raft_leader_has_no_transfers(scripted: FakePeers) -> None:
    client = ZmqRaftClient(scripted["1"].url, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S)
    with client, pytest.raises(NotSupportedError, match="the leader runs zmq-raft"):
        client.transfer_leadership()


def test_edits_again_after_concurrent_change(urls: dict[str, str]) -> None:
    seen = []
    with ZmqRaftClient(urls["1"], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:

        def edit(members: dict[str, str]) -> dict[str, str]:
            seen.append(sorted(members))
            if len(seen) == 1:
                client.add_member("2", urls["2"])
            return members | {"3": urls["3"]}

        client.change_members(edit)
        assert seen == [["1"], ["1", "2"]]
        assert dict(client.request_config().peers) == urls


def test_errors(clients: Clients, scripted: FakePeers) -> None:
    async def scenario() -> None:
        async with clients.ZmqRaftClient(scripted.urls, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S) as client:
            with pytest.raises(ConfigurationError, match="'2' is already a member"):
                await client.add_member("2", "127.0.0.1:1")
            with pytest.raises(ConfigurationError, match="invalid url"):
                await client.add_member("4", "udp://127.0.0.1:1")
            with pytest.raises(ConfigurationError, match="'4' is not a member; the members are 1, 2, 3"):
                await client.remove_member("4")
            assert scripted["1"].count(b"&") == 0
            with pytest.raises(ConfigUpdateInProgressError):
                await client.remove_member("3", timeout=1.5)

    scripted["1"].script[b"&"] = lambda _: [Protocols.CONFIG_UPDATE.encode_response(3)]
    clients.run(scenario())
    sent = [frames for kind, frames in scripted["1"].received if kind == b"&"]
    assert [decode_json(frame) for frame in sent[0]] == [scripted.peer_list[:2], scripted.peer_list]


def test_removed_peer_leads_an_idle_producer_to_the_new_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.client.io.requester._MEMBERS_INTERVAL_S", 0.1)
    old, new = (replace(each, peers=each.peers[:1], spares=each.peers[1:]) for each in cluster_settings(tmp_path, 2))
    with SteadyCluster([old, new]) as cluster:
        cluster.client().change_members(lambda _: {new.id: new.url})
        with ZmqRaftProducer(old.url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as producer:
            wait_for(lambda: new.url in producer._requester.session.peer_urls, "the refresh")
            cluster.peers[old.id].close()
            producer.send(b"event")
