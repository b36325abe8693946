"""Parsing and validation of membership changes."""

from __future__ import annotations

from typing import Any

import pytest

from zmqraft.cli.member.changes import LEADS_OTHER_CLUSTER, MemberChange, Peers, edit_members, parse_peers, set_members
from zmqraft.errors import ConfigurationError


def peers(ids: str) -> Peers:
    return tuple((peer_id, f"tcp://h:{peer_id}") for peer_id in ids)


def member_change(before: Peers, replace: list[str] | None = None, **edits: list[str]) -> MemberChange:
    return MemberChange(before, set_members(before, replace) if replace else edit_members(before, **edits))


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["tcp://h:1/a"], [("a", "tcp://h:1")]),
        (["tcp://h:1/a,tcp://h:2/b", " TCP://H:3/c "], [("a", "tcp://h:1"), ("b", "tcp://h:2"), ("c", "tcp://h:3")]),
        (["tcp://h:1", "tcp://h:2/"], [("tcp://h:1", "tcp://h:1"), ("tcp://h:2", "tcp://h:2")]),
        (["h:1/a,h/b"], [("a", "tcp://h:1"), ("b", "tcp://h:8047")]),
        (["[::1]:1/a%2Cb%2f%25/c"], [("a,b/%/c", "tcp://[::1]:1")]),
        (["h:1/\u00e9,h:2/%C3%A8"], [("\u00e9", "tcp://h:1"), ("\u00e8", "tcp://h:2")]),
    ],
)
def test_parse_peers(texts: list[str], expected: list[tuple[str, str]]) -> None:
    assert parse_peers(texts) == tuple(expected)


@pytest.mark.parametrize(
    ("texts", "reason"),
    [
        ([""], "invalid peer '', expected tcp://host:port/id"),
        (["h:1/a,"], "invalid peer '', expected tcp://host:port/id"),
        (["h:0/a"], "the port must be between 1 and 65535"),
        (["tcp://0.0.0.0:1/a"], "0.0.0.0 is a wildcard"),
        (["ipc://h/a"], "must begin with tcp://"),
        (["h:1/%ff"], "the ID is not UTF-8"),
        (["h:1/%00"], "must not contain a null character"),
        (["h:1/a,h:2/a"], "duplicate ID 'a'"),
        (["h:1/a", "H:1/b"], "duplicate URL 'tcp://h:1'"),
        (["h:1", "tcp://h:1"], "duplicate ID 'tcp://h:1'"),
    ],
)
def test_parse_peers_rejects_invalid_input(texts: list[str], reason: str) -> None:
    with pytest.raises(ConfigurationError) as error:
        parse_peers(texts)
    assert reason in str(error.value)


@pytest.mark.parametrize(
    ("how", "after"),
    [
        ({"add": ["h:4/4,h:5/5"]}, "12345"),
        ({"remove": ["1,3", "h:1"]}, "2"),
        ({"remove": ["tcp://h:1", "h:2/2"]}, "3"),
        ({"add": ["h:4/4"], "remove": ["2"]}, "134"),
        ({"replace": ["h:3/3,h:4/4"]}, "34"),
        ({"replace": ["h:3,h:2,h:4/4"]}, "324"),
    ],
)
def test_valid_change(how: dict[str, Any], after: str) -> None:
    change = member_change(peers("123"), **how)
    assert change.after == peers(after)
    assert {peer_id for peer_id, _ in change.added} == set(after) - set("123")
    assert {peer_id for peer_id, _ in change.removed} == set("123") - set(after)


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ({"add": ["h:3/3"]}, "'3' is already a member"),
        ({"add": ["h:4/3"]}, "the URL of '3' is tcp://h:3 and cannot change; add tcp://h:4 under a new ID"),
        ({"add": ["h:4/3"], "remove": ["3"]}, "the URL of '3' is tcp://h:3 and cannot change"),
        ({"add": ["h:3/4"]}, "tcp://h:3 is the URL of member '3'"),
        ({"add": ["h:3/4"], "remove": ["3"]}, "remove that member first, in a separate change"),
        ({"add": ["h:4/4"], "remove": ["4"]}, "'4' is not a member; the members are 1, 2, 3"),
        ({"remove": ["4"]}, "'4' is not a member; the members are 1, 2, 3"),
        ({"remove": ["h:4"]}, "'h:4' is not a member"),
        ({"remove": ["h:1/2"]}, "'h:1/2' is not a member"),
        ({"remove": [""]}, "'' is not a member"),
        ({"remove": ["1,2,3"]}, "a cluster needs at least one member"),
        ({"replace": ["h:3/3,h:1/1,h:2/2"]}, "nothing to change: these are already the members"),
        ({"replace": ["h:3/1"]}, "the URL of '1' is tcp://h:1"),
    ],
)
def test_invalid_change(how: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigurationError) as error:
        member_change(peers("123"), **how)
    assert reason in str(error.value)


def test_rejects_duplicate_ids() -> None:
    with pytest.raises(ConfigurationError, match="two peers have the same ID"):
        MemberChange(peers("1"), (*peers("14"), ("4", "tcp://h:5")))


@pytest.mark.parametrize(
    ("before", "after", "absent", "reason"),
    [
        ("123", "12345", "", ""),
        ("123", "12345", "45", ""),
        ("123", "12345", "345", "after the change, 2 of 5 members available, 3 required; unavailable: 3 (down), "),
        ("123", "1234", "34", "after the change, 2 of 4 members available, 3 required; unavailable: 3 (down), 4"),
        ("123", "1", "3", ""),
        ("12345", "12", "2", "after the change, 1 of 2 members available, 2 required; unavailable: 2 (down)"),
        ("1", "12", "2", "after the change, 1 of 2"),
        ("123", "145", "23", "1 of 3 members available, 2 required; unavailable: 2 (down), 3"),
    ],
)
def test_change_requires_quorum(before: str, after: str, absent: str, reason: str) -> None:
    change = MemberChange(peers(before), peers(after))
    found = change.availability_error({peer_id: "down" if peer_id in absent else "" for peer_id in before + after})
    assert (found == "") == (reason == "")
    assert reason in found


def test_rejects_leader_of_other_cluster() -> None:
    change = MemberChange(peers("123"), peers("1234"))
    problems = {"1": "", "2": "", "3": "", "4": LEADS_OTHER_CLUSTER}
    assert "'4' at tcp://h:4 leads another cluster" in change.availability_error(problems)
