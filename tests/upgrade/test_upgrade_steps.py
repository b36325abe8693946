"""The comparison of names allows additions, and finds each kind of break."""

from __future__ import annotations

import pytest

from upgrade.signatures import Api
from upgrade.upgrade_steps import Name, is_mentioned, upgrade_steps

RECORD = """
zmqraft.Peer(self, me: str) -> None
    label
zmqraft.Peer.close(self, timeout: float=1, *, wait: bool=True) -> None
zmqraft.errors.SchemaError [ZmqRaftError, TypeError]
"""


@pytest.mark.parametrize(
    ("before", "after", "broken"),
    [
        ("*, wait", "*, force: bool=False, wait", []),
        ("*, wait", "wait", []),
        ("me: str", "me: str='a'", []),
        ("zmqraft.Peer", "zmqraft.Node", ["Peer"]),
        ("label", "title", ["Peer.label"]),
        ("close", "stop", ["Peer.close"]),
        ("wait", "block", ["Peer.close.wait"]),
        ("timeout", "force: bool=False, timeout", ["Peer.close.timeout"]),
        ("bool=True", "bool", ["Peer.close.wait"]),
        ("me: str", "me: str, url: str", ["Peer.url"]),
        ("True) -> None", "True) -> None [async]", ["Peer.close"]),
        (", TypeError", "", ["SchemaError.TypeError"]),
    ],
)
def test_broken_calls(before: str, after: str, broken: list[str]) -> None:
    names = Api(RECORD).broken_by(Api(RECORD.replace(before, after)))
    assert {".".join(name.words) for name in names} == {*broken}


@pytest.mark.parametrize(
    ("changelog", "is_allowed"),
    [
        (
            "### Upgrade steps\n\n- Incompatible: `Peer.close()`\n  no longer has `wait`.\n\n### Changed\n",
            True,
        ),
        (
            "### Upgrade steps\n\n### Changed\n\n- Incompatible: Pass `block` to `Peer.close()` instead of `wait`.\n",
            False,
        ),
        ("### Upgrade steps\n\n- Incompatible: `Peer.close()` does not wait.\n", False),
        ("### Upgrade steps\n\n- Incompatible: Call `Peer.close()`.\n- Incompatible: Pass `wait`.\n", False),
        ("### Upgrade steps\n\n- Incompatible: Call `Peer.close()` and `wait_closed()`.\n", False),
        ("### Upgrade steps\n\n- To abandon updates, call `Peer.close(wait=False)`.\n", False),
    ],
)
def test_one_step_must_mention_the_whole_name(changelog: str, is_allowed: bool) -> None:
    name = Name(("Peer", "close", "wait"))
    assert any(is_mentioned(name, step) for step in upgrade_steps(changelog)) == is_allowed
