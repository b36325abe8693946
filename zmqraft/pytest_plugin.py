"""The pytest plugin, registered as an entry point. It provides the ``replicas`` fixture for replicated objects."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from zmqraft.testing.replicas import Replicas


@pytest.fixture
def replicas(request: pytest.FixtureRequest) -> Iterator[Replicas]:
    """Run commands on simulated peers.

    Create a peer with ``peer = replicas(counter)``, then call ``peer.apply(counter.add, 5)``.

    The test fails if the replicas diverge, or if a command modifies the state and then raises an exception.

    Yields:
        A `Replicas` factory, seeded from the test's id.
    """
    # Imported lazily, because pytest loads this plugin in every project that has zmqraft installed.
    from zmqraft.testing.replicas import Replicas

    created = Replicas(zlib.crc32(request.node.nodeid.encode()))
    yield created
    created.finish()
