"""``zmqraft config`` shows and changes the members of scripted peers.

`test_readme.py` does the same with a real cluster.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, run_command
from support.fake_peers import SECRET as FAKE_SECRET
from support.fake_peers import FakePeers, Frames, fake_peers
from zmqraft.protocol.schema import Protocols


def config(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run the command with the secret of the scripted peers."""
    return run_command("config", "-k", FAKE_SECRET.decode(), *arguments)


def test_a_change_that_would_leave_too_few_members() -> None:
    """One of three members is down, so the other two are needed."""
    with fake_peers(3) as peers:
        peers["3"].silent = True
        command = ("-u", peers["1"].url, "--timeout", "2.5")
        assert_fails_in_one_line(config(*command, "-d", "9"), "'9' is not a member; the members are 1, 2, 3")
        refused = config(*command, "-d", "2")
        assert_fails_in_one_line(refused, "after the change, too few members", "3 (no answer)", "use --force")
        plan = json.loads(config(*command, "--json", "-n", "-d", "3").stdout)
        assert (plan["dryRun"], plan["problems"]) == (True, {"3": "no answer"})
        assert (plan["peers"], plan["removed"]) == (peers.peer_list[:2], peers.peer_list[2:])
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


def test_a_new_member_that_is_far_behind(small: FakePeers, new: FakePeers) -> None:
    add = ("-u", small["1"].url, "-a", f"{new['1'].url}/2")
    assert_fails_in_one_line(config(*add), "1 of 2, but a majority is 2; unavailable: 2 (10100 entries behind)")
    new.fill(99)
    assert_fails_in_one_line(config(*add), "unavailable: 2 (10001 entries behind)")
    small.first_index = 10_099
    assert_fails_in_one_line(config(*add), "unavailable: 2 (needs a snapshot first, 10001 entries behind)")
    small.first_index = 1
    assert b"new member  10001 entries behind\n" in config(*add, "-n", "--force").stdout
    new.fill(1)
    assert b"new member  available\n" in config(*add, "-n").stdout
    assert small["1"].count(b"&") == 0


def test_a_new_member_without_an_id(small: FakePeers, new: FakePeers) -> None:
    """The url is the id of a peer of zmq-raft that has no other one. A peer that is down cannot say what it is."""
    plan = json.loads(config(small["1"].url, "-n", "--force", "--json", "-a", new["1"].url).stdout)
    assert plan["added"] == [[new["1"].url, new["1"].url]]
    absent = ("--force", "--timeout", "2.5", "-a", "127.0.0.1:1")
    assert_fails_in_one_line(config(small["1"].url, *absent), "start the new peer first, or add /ID to its url")


def test_a_new_member_that_leads_its_own_cluster(small: FakePeers, new: FakePeers) -> None:
    new.leader = "1"
    result = config(small["1"].url, "-a", f"{new['1'].url}/2")
    assert_fails_in_one_line(result, f"'2' at {new['1'].url} leads another cluster")


def test_a_member_that_answers_late_counts(small: FakePeers, new: FakePeers) -> None:
    """The answers of the new member are lost for longer than the command waits for peers that do not matter."""
    new.fill(10_000)
    asked: list[Frames] = []

    def late(frames: Frames) -> list[Frames]:
        asked.append(frames)
        return [new["1"].cluster_info()] if len(asked) > 3 else []

    new["1"].script[b"^"] = late
    result = config(small["1"].url, "-n", "-t", str(WAIT_TIMEOUT_S * 1000), "-a", f"{new['1'].url}/2")
    assert (result.returncode, result.stderr) == (0, b"zmqraft: nothing was changed\n")
    assert len(asked) > 3


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        ((3,), "another membership change is in progress: try again later"),
        ((2, {"name": "Error", "message": "not today"}), "the leader refused the change: not today (Error)"),
        ((4,), "the clock of this machine or that of the leader is wrong"),
        (None, "the change was not confirmed within 2 s, and may or may not have been made"),
    ],
    ids=["in progress", "refused", "expired", "silent"],
)
def test_what_a_leader_answers(small: FakePeers, answer: tuple[Any, ...] | None, reason: str) -> None:
    reply = [] if answer is None else [Protocols.CONFIG_UPDATE.encode_response(*answer)]
    small["1"].script[b"&"] = lambda _: reply
    timeout = "2" if answer is None else str(WAIT_TIMEOUT_S)
    result = config(small["1"].url, "--force", "--timeout", timeout, "-a", "127.0.0.1:1/2")
    assert_fails_in_one_line(result, reason)
    assert small["1"].count(b"&") >= 1


@pytest.mark.parametrize("leader", ["1", None])
def test_the_status_is_0_when_the_change_was_made(small: FakePeers, leader: str | None) -> None:
    """Another change directly afterwards removes the new member, or nobody leads any more."""

    def change(_: Frames) -> list[Frames]:
        small.leader = leader
        return [Protocols.CONFIG_UPDATE.encode_response(1, 7)]

    small["1"].script[b"&"] = change
    timeout = "2" if leader is None else str(WAIT_TIMEOUT_S)
    result = config(small["1"].url, "--force", "--json", "--timeout", timeout, "-a", "127.0.0.1:1/2")
    assert result.returncode == 0
    record = json.loads(result.stdout)
    assert (record["leaderId"], record["index"]) == (leader, 7)
    assert (record["added"], record["removed"]) == ([["2", "tcp://127.0.0.1:1"]], [])
    assert [peer_id for peer_id, _ in record["peers"]] == (["1"] if leader else ["1", "2"])
    assert (b"no leader was found" in result.stderr) is (leader is None)


def test_members_that_change_meanwhile(small: FakePeers) -> None:
    asked: list[Frames] = []

    def info(frames: Frames) -> list[Frames]:
        asked.append(frames)
        peers = [*small.peer_list, *([] if len(asked) <= 2 else [["2", "tcp://127.0.0.1:2"]])]
        return [Protocols.REQUEST_CONFIG.encode_response(True, "1", peers)]

    small["1"].script[b"^"] = info
    result = config(small["1"].url, "--force", "-a", "127.0.0.1:3/3")
    assert_fails_in_one_line(result, "nothing was changed: the members have changed in the meantime")
    assert small["1"].count(b"&") == 0


def test_nobody_is_there() -> None:
    assert_fails_in_one_line(config("-t", "50", "127.0.0.1:1"), "tcp://127.0.0.1:1 ", " 0.05 s: ")


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["-r", "h:1/1", "-a", "h:2/2"], "--replace and --addresses cannot be combined with other changes"),
        (["-n"], "--dry-run and --force need --add, --delete, --replace or --addresses"),
        (["--force"], "--dry-run and --force need --add, --delete, --replace or --addresses"),
        (["ipc://x"], "invalid url 'ipc://x'"),
        (["-c", "/nowhere.json"], "/nowhere.json: No such file or directory"),
    ],
)
def test_mistakes(arguments: list[str], reason: str) -> None:
    result = config(*arguments)
    assert_fails_in_one_line(result, reason)
    assert result.returncode == 2
