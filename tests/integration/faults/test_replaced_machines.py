"""Peers that start with an empty disk never lose an acknowledged write, and join without an operator."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.applications import KeyValueCluster

#: The timeout of a write that must not be acknowledged. On a slow machine, the check is only weaker.
REFUSED_S = 2.0


@pytest.fixture
def apps(tmp_path: Path) -> Iterator[KeyValueCluster]:
    with KeyValueCluster(tmp_path) as applications:
        yield applications


def test_wiped_peer_does_not_vote_until_recovered(apps: KeyValueCluster) -> None:
    apps.begin(*"abc")
    apps.settle()
    apps.kill("c")
    assert apps.put("a", "seat", "sold")
    apps.kill("a")
    apps.wipe("b")
    apps.begin("b", "c")
    apps.wait("bc", "status()")
    assert not apps.put("c", "other", timeout=REFUSED_S), "b and c elected a leader that lacks a committed write"
    apps.wait("b", "[status()['admission'][key] for key in ('state', 'waitingFor')] == ['joining', ['a']]")

    apps.begin("a")
    apps.wait("abc", "status()['admission'] is None and kv.get('seat') == 'sold'")
    apps.kill("a")
    assert apps.put("b", "later")


def test_edited_peer_list_grows_cluster(apps: KeyValueCluster) -> None:
    apps.create_keys()
    apps.begin("a", listed="a")
    assert apps.put("a", "seat", "sold")
    apps.begin("b", "c")
    apps.wait("bc", "status()")
    # A learner may already forward writes to a, but b and c must not commit any by themselves.
    if apps.put("b", "early", timeout=REFUSED_S):
        assert apps.evaluate("b", "kv.get('seat')") == "sold", "b and c formed a second cluster"
    assert apps.evaluate("a", "len(status()['peers'])") == 1

    apps.kill("a")
    apps.begin("a")
    apps.wait("abc", "len(status()['peers']) == 3 and kv.get('seat') == 'sold'")
    # The first round commits the joint configuration, which needs a. The second one follows the final configuration.
    apps.settle()
    apps.settle()
    apps.kill("a")
    assert apps.put("b", "later")
