"""Membership changes and leadership transfers with the blocking and asyncio clients."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from support.clusters.both_clients import Clients
from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, key_of_peer, wait_for
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, run_command
from support.network.fake_peers import SECRET as FAKE_SECRET
from support.network.fake_peers import FakePeers, Frames
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient, ZmqRaftProducer
from zmqraft.constants import PEER_STATUS
from zmqraft.errors import (
    ConfigUpdateInProgressError,
    ConfigUpdateRefusedError,
    ConfigurationError,
    NotSupportedError,
    QuorumLossError,
    RequestError,
)
from zmqraft.protocol import Protocols, decode_json
from zmqraft.protocol.url import split_key, with_key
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


def test_refuses_change_that_loses_quorum(clients: Clients, tmp_path: Path) -> None:
    """The member has only just stopped, so the leader has still heard from it recently."""
    with SteadyCluster(cluster_settings(tmp_path, 3)) as cluster:
        cluster.wait_applied()
        leader = cluster.leader()
        running, stopped = (peer_id for peer_id in cluster.peers if peer_id != leader.id)

        async def scenario() -> None:
            async with clients.ZmqRaftClient(leader.url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
                cluster.peers.pop(stopped).close()
                with pytest.raises(RequestError, match=rf"1 of 2 members.*{stopped} \(no response\).*force=True"):
                    await client.remove_member(running)
                assert len((await client.request_config()).peers) == 3
                await client.remove_member(stopped)
                assert dict((await client.request_config()).peers).keys() == {leader.id, running}

        clients.run(scenario(), count_descriptors=False)


def test_member_with_lost_data_is_unavailable(tmp_path: Path) -> None:
    """It responds to the leader, but does not count toward commits."""
    settings = {each.id: each for each in cluster_settings(tmp_path, 3)}
    with SteadyCluster(settings.values()) as cluster:
        cluster.wait_applied()
        leader, client = cluster.leader(), cluster.client()
        healthy, stale = (peer_id for peer_id in cluster.peers if peer_id != leader.id)
        directory = settings[stale].data.directory
        cluster.peers[stale].close()
        shutil.copytree(directory, tmp_path / "copy")
        cluster.add(settings[stale])
        index = client.request_update(None, b"data")
        progress = leader.engine.raft.progress[stale]
        wait_for(lambda: progress.match >= index, "the acknowledgment")
        cluster.peers[stale].close()
        shutil.rmtree(directory)
        shutil.move(tmp_path / "copy", directory)
        cluster.add(settings[stale])
        wait_for(lambda: progress.has_lost_data, "the leader to notice")

        result = run_command("member", "remove", healthy, "--dry-run", "-u", leader.url, "--secret", SECRET.decode())
        assert_fails_in_one_line(result, f"{stale} (has lost data")
        with pytest.raises(QuorumLossError, match="has lost data"):
            client.remove_member(healthy)
        client.remove_member(stale)


@pytest.mark.parametrize("changed", ["key", "address", "key of the leader"])
def test_member_must_respond_at_its_new_url(tmp_path: Path, changed: str) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    new_key = key_of_peer(keys / "new").public
    with SteadyCluster(cluster_settings(tmp_path, 2, keys=keys)) as cluster:
        cluster.wait_applied()
        leader, client = cluster.leader(), cluster.client(keys / "admin")
        members = dict(client.request_config().peers)
        (peer_id,) = {leader.id} if changed == "key of the leader" else members.keys() - {leader.id}
        address, key = split_key(members[peer_id])
        url = with_key(free_url(), key) if changed == "address" else with_key(address, new_key)
        with pytest.raises(QuorumLossError, match=rf"1 of 2 members.*{peer_id} \(no response\)"):
            client.change_members(lambda old: {**old, peer_id: url}, timeout=6)
        assert dict(client.request_config().peers) == members


def test_member_that_has_its_new_key_is_available(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    create_key(keys / "admin", "admin")
    new_key = key_of_peer(keys / "new")
    (settings,) = cluster_settings(tmp_path, 1, keys=keys)
    url = with_key(settings.url, new_key.public)
    with SteadyCluster([settings]) as cluster:
        cluster.wait_applied()
        cluster.add(replace(settings, peers=(replace(settings.peers[0], url=url),), keys=new_key))
        with ZmqRaftPeerClient(url, secret=SECRET, keys=keys / "admin", timeout=WAIT_TIMEOUT_S) as client:
            wait_for(lambda: client.request_config().is_leader, "the election")
            client.change_members(lambda _: {"1": url})
            assert cluster.peers["1"].engine.raft.configuration.urls == {"1": url}


def accept_changes(peers: FakePeers) -> None:
    peers["1"].script[b"&"] = lambda _: [Protocols.CONFIG_UPDATE.encode_response(1, 9)]


def report_contacts(peers: FakePeers, contact: Callable[[], tuple[int, float]]) -> None:
    """Make "1" a zmqraft leader. ``contact`` returns its term, and the seconds since it has heard from "3"."""

    def status(_: Frames) -> list[Frames]:
        term, seconds = contact()
        followers = {
            "2": {"contactSeconds": 0.0, "hasLostData": False},
            "3": {"contactSeconds": seconds, "hasLostData": False},
        }
        fields = {"id": "1", "state": "Leader", "currentTerm": term, "followers": followers, "rejections": {}}
        return [Protocols.PEER_STATUS.encode_response(fields)]

    peers.is_zmqraft = True
    peers["1"].script[PEER_STATUS] = status


def test_zmq_raft_leader_needs_a_quorum_too(clients: Clients, scripted: FakePeers) -> None:
    accept_changes(scripted)
    scripted["3"].silent = True

    def keep_1_and_3(members: dict[str, str]) -> dict[str, str]:
        return {peer_id: members[peer_id] for peer_id in "13"}

    async def scenario() -> None:
        async with clients.ZmqRaftClient(scripted["1"].url, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S) as client:
            for change in (
                partial(client.remove_member, "2"),
                partial(client.add_member, "4", free_url()),
                partial(client.change_members, keep_1_and_3),
            ):
                scripted["1"].received.clear()
                with pytest.raises(ConfigUpdateRefusedError, match=r"3 \(no response\)"):
                    await change(timeout=6)
                assert scripted["1"].count(b"&") == 0
                assert await change(force=True) == 9
            assert await client.remove_member("3") == 9
            assert await client.request_config_update(None, keep_1_and_3(dict(scripted.peer_list)).items()) == 9

    clients.run(scenario())


@pytest.mark.quick
def test_client_need_not_reach_slow_members(scripted: FakePeers) -> None:
    """What counts is that the leader reaches them, even after a long silence."""
    accept_changes(scripted)
    scripted["2"].silent = scripted["3"].silent = True
    report_contacts(scripted, lambda: (1, 60.0 if scripted["1"].count(PEER_STATUS) < 5 else 0.0))
    with ZmqRaftClient(scripted["1"].url, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S) as client:
        assert client.remove_member("2") == 9
    assert scripted["1"].count(PEER_STATUS) >= 5


def test_election_is_no_contact(scripted: FakePeers) -> None:
    """A new leader reports its election as the last contact with each follower."""
    accept_changes(scripted)
    reports = iter([(1, 60.0), (2, 0.0)])
    report_contacts(scripted, lambda: next(reports, (2, 60.0)))
    client = ZmqRaftClient(scripted["1"].url, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S)
    with client, pytest.raises(ConfigUpdateRefusedError, match="1 of 2 members"):
        client.remove_member("2")


def test_tunnel_to_zmq_raft_leader_proves_nothing(scripted: FakePeers) -> None:
    accept_changes(scripted)
    members = [[peer_id, free_url()] for peer_id in "123"]
    scripted["1"].script[b"^"] = lambda _: [Protocols.REQUEST_CONFIG.encode_response(True, "1", members)]
    with ZmqRaftPeerClient(scripted["1"].url, secret=FAKE_SECRET, timeout=WAIT_TIMEOUT_S) as client:
        assert client.remove_member("2") == 9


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
