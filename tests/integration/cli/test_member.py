"""``zmqraft member`` against scripted peers. `test_readme.py` covers a real cluster."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from support.clusters.local_cluster import SECRET, WITH_SECRET, wait_for
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, run_command
from support.network.fake_peers import SECRET as FAKE_SECRET
from support.network.fake_peers import FakePeers, Frames, fake_peers
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.constants import PEER_STATUS
from zmqraft.protocol import decode_json
from zmqraft.protocol.schema import Protocols
from zmqraft.testing import LocalCluster
from zmqraft.utils import NO_RESPONSE


def member(peers: FakePeers, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run the command with the secret of the scripted peers."""
    return run_command("member", *arguments, "-u", peers["1"].url, "-k", FAKE_SECRET.decode())


def test_refuses_change_that_loses_quorum() -> None:
    """One of three members is down, so the other two are needed."""
    with fake_peers(3) as peers:
        peers["3"].silent = True
        assert_fails_in_one_line(member(peers, "remove", "9"), "'9' is not a member; the members are 1, 2, 3")
        refused = member(peers, "remove", "2", "--timeout", "2.5")
        assert_fails_in_one_line(refused, "after the change, 1 of 2 members", f"3 ({NO_RESPONSE})", "use --force")
        for change in (("remove", "3"), ("set", peers["1"].url, peers["2"].url)):
            plan = json.loads(member(peers, *change, "--json", "-n").stdout)
            assert (plan["dryRun"], plan["problems"]) == (True, {"3": NO_RESPONSE})
            assert (plan["peers"], plan["removed"]) == (peers.peer_list[:2], peers.peer_list[2:])
        plan = json.loads(member(peers, "replace", "3", "127.0.0.1:1/4", "--json", "-n", "--timeout", "2.5").stdout)
        assert [peer_id for peer_id, _ in plan["peers"]] == ["1", "2", "4"]
        assert peers["1"].count(b"&") == 0


@pytest.fixture
def small() -> Iterator[FakePeers]:
    """A cluster of one peer, which has a long log."""
    with fake_peers(1) as peers:
        peers.fill(10_100)
        yield peers


@pytest.fixture
def new() -> Iterator[FakePeers]:
    """A new peer that is not a member."""
    with fake_peers(1) as peers:
        peers.leader = None
        yield peers


def test_lagging_new_member_is_unavailable(small: FakePeers, new: FakePeers) -> None:
    add = (small, "add", f"{new['1'].url}/2")
    assert_fails_in_one_line(
        member(*add), "1 of 2 members available, 2 required; unavailable: 2 (10100 entries behind)"
    )
    new.fill(99)
    assert_fails_in_one_line(member(*add), "unavailable: 2 (10001 entries behind)")
    small.first_index = 10_099
    assert_fails_in_one_line(member(*add), "unavailable: 2 (needs a snapshot first, 10001 entries behind)")
    small.first_index = 1
    assert b"new member  10001 entries behind\n" in member(*add, "-n", "--force").stdout
    new.fill(1)
    assert b"new member  available\n" in member(*add, "-n").stdout
    assert small["1"].count(b"&") == 0


def test_new_member_without_id(small: FakePeers, new: FakePeers) -> None:
    """The ID of a zmq-raft peer defaults to its URL. The ID of a peer that is down cannot be resolved."""
    plan = json.loads(member(small, "add", "-n", "--force", "--json", new["1"].url).stdout)
    assert plan["added"] == [[new["1"].url, new["1"].url]]
    absent = ("--force", "--timeout", "2.5", "127.0.0.1:1")
    assert_fails_in_one_line(member(small, "add", *absent), "start the new peer first, or add /ID to its URL")


def test_refuses_leader_of_other_cluster(small: FakePeers, new: FakePeers) -> None:
    new.leader = "1"
    result = member(small, "add", f"{new['1'].url}/2")
    assert_fails_in_one_line(result, f"'2' at {new['1'].url} leads another cluster")


def test_waits_for_slow_new_member(small: FakePeers, new: FakePeers) -> None:
    """The new member misses the first, short probe."""
    new.fill(10_000)
    requests: list[Frames] = []

    def late(frames: Frames) -> list[Frames]:
        requests.append(frames)
        return [new["1"].cluster_info()] if len(requests) > 3 else []

    new["1"].script[b"^"] = late
    result = member(small, "add", "-n", "--timeout", str(WAIT_TIMEOUT_S), f"{new['1'].url}/2")
    assert (result.returncode, result.stderr) == (0, b"zmqraft: dry run: nothing was changed\n")
    assert len(requests) > 3


def test_refuses_wrong_id_of_slow_new_member(new: FakePeers) -> None:
    """The old members are a quorum without it. It responds only once the command checks their availability."""
    new.is_zmqraft = True
    new["1"].script[PEER_STATUS] = lambda _: [Protocols.PEER_STATUS.encode_response({"id": "4"})]
    with fake_peers(3) as peers:
        new["1"].script[b"^"] = lambda _: [new["1"].cluster_info()] if peers["1"].count(b"%") else []
        result = member(peers, "add", "-n", "--timeout", str(WAIT_TIMEOUT_S), f"{new['1'].url}/5")
    assert_fails_in_one_line(result, f"the peer at {new['1'].url} is '4', not '5'")


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        ((3,), "another membership change is in progress: try again later"),
        ((2, {"name": "Error", "message": "not today"}), "the leader refused the change: not today (Error)"),
        ((4,), "check the clocks of this host and the leader"),
        (None, "the change was not acknowledged within 2 s, but may still take effect"),
    ],
    ids=["in progress", "refused", "expired", "silent"],
)
def test_reports_leader_errors(small: FakePeers, response: tuple[Any, ...] | None, reason: str) -> None:
    reply = [] if response is None else [Protocols.CONFIG_UPDATE.encode_response(*response)]
    small["1"].script[b"&"] = lambda _: reply
    timeout = {None: "2", 3: "3"}.get(response and response[0], str(WAIT_TIMEOUT_S))
    result = member(small, "add", "--force", "--timeout", timeout, "127.0.0.1:1/2")
    assert_fails_in_one_line(result, reason)
    assert small["1"].count(b"&") >= 1


@pytest.mark.parametrize("leader", ["1", None])
def test_committed_change_exits_0(small: FakePeers, leader: str | None) -> None:
    """Even if a following change removes the new member, or the cluster loses its leader."""

    def change(_: Frames) -> list[Frames]:
        small.leader = leader
        return [Protocols.CONFIG_UPDATE.encode_response(1, 7)]

    small["1"].script[b"&"] = change
    timeout = "2" if leader is None else str(WAIT_TIMEOUT_S)
    result = member(small, "add", "--force", "--json", "--timeout", timeout, "127.0.0.1:1/2")
    assert result.returncode == 0
    record = json.loads(result.stdout)
    assert (record["leaderId"], record["index"]) == (leader, 7)
    assert (record["added"], record["removed"]) == ([["2", "tcp://127.0.0.1:1"]], [])
    assert [peer_id for peer_id, _ in record["peers"]] == (["1"] if leader else ["1", "2"])
    assert (b"no leader was found" in result.stderr) is (leader is None)


def lose_race(peers: FakePeers, members: list[list[str]]) -> None:
    """Let another change to ``members`` complete just before the first ConfigUpdate arrives."""

    def change(_: Frames) -> list[Frames]:
        if peers["1"].count(b"&") > 1:
            return [Protocols.CONFIG_UPDATE.encode_response(1, 7)]
        peers["1"].script[b"^"] = lambda _: [Protocols.REQUEST_CONFIG.encode_response(True, "1", members)]
        return [Protocols.CONFIG_UPDATE.encode_response(3)]

    peers["1"].script[b"&"] = change


def test_preserves_concurrent_change(small: FakePeers) -> None:
    members = [*small.peer_list, ["2", "tcp://127.0.0.1:2"]]
    lose_race(small, members)
    result = member(small, "add", "--force", "--timeout", str(WAIT_TIMEOUT_S), "127.0.0.1:3/3")
    assert result.returncode == 0, result.stderr
    last = [frames for kind, frames in small["1"].received if kind == b"&"][-1]
    assert [decode_json(frame) for frame in last] == [[*members, ["3", "tcp://127.0.0.1:3"]], members]


def test_repeats_checks_after_concurrent_change() -> None:
    """Either removal alone keeps a quorum."""
    with fake_peers(4) as peers:
        peers["4"].silent = True
        lose_race(peers, [peer for peer in peers.peer_list if peer[0] != "2"])
        assert_fails_in_one_line(member(peers, "remove", "3", "--timeout", "4"), "after the change, 1 of 2 members")
        assert peers["1"].count(b"&") == 1


def test_set_fails_after_concurrent_change(small: FakePeers) -> None:
    lose_race(small, [*small.peer_list, ["2", "tcp://127.0.0.1:2"]])
    result = member(small, "set", "--force", "--timeout", str(WAIT_TIMEOUT_S), small["1"].url, "127.0.0.1:3/3")
    assert_fails_in_one_line(result, "nothing was changed: the members changed concurrently")
    assert small["1"].count(b"&") == 1


def test_transfer() -> None:
    """A member counts as stopped after an election timeout. That is short here, so each step is retried."""
    with LocalCluster(None, settings=WITH_SECRET | {"electionTimeoutMin": 400, "electionTimeoutMax": 600}) as cluster:

        def transfer(*arguments: str) -> subprocess.CompletedProcess[bytes]:
            options = ("-u", cluster.peers["a"].url, "-k", SECRET.decode(), "--timeout", "2", "--json")
            return run_command("member", "transfer", *arguments, *options)

        def leader_after(*arguments: str) -> str | None:
            return json.loads(transfer(*arguments).stdout or "{}").get("leaderId")

        wait_for(lambda: leader_after("b") == "b", "the transfer to b")
        wait_for(lambda: leader_after("c") == "c", "the transfer to c")
        wait_for(lambda: leader_after("--from", "c") in ("a", "b"), "the transfer from c")
        wait_for(lambda: b"nothing to do" in transfer("--from", "c").stderr, "a command without effect")
        wait_for(lambda: b"'9' is not a member" in transfer("9").stderr, "the refusal of a non-member")
        with ZmqRaftPeerClient(cluster.peers["c"].url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            assert client.request(Protocols.REQUEST_TRANSFER, "9")[0] is False
        cluster.peers["c"].close()
        wait_for(
            lambda: b"nothing was changed: c does not respond" in transfer("c").stderr,
            "the refusal of a stopped member",
        )
