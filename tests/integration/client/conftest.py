"""Fixtures for tests that run with both kinds of clients."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.clusters.both_clients import Clients
from support.network.fake_peers import FakePeers, fake_peers


@pytest.fixture(params=["blocking", "asyncio"])
def clients(request: pytest.FixtureRequest) -> Clients:
    return Clients(request.param)


@pytest.fixture
def scripted() -> Iterator[FakePeers]:
    """Three scripted peers, with "1" as the leader."""
    with fake_peers(3) as running:
        yield running
