"""The pytest plugin, registered as an entry point. It provides the ``replicas`` fixture for replicated objects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from zmqraft.testing.replicas import Replicas


@pytest.fixture(autouse=True)
def _zmqraft_caplog(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let ``caplog`` see each record as soon as it is logged, although handlers run in another thread."""
    if "caplog" not in request.fixturenames:
        yield
        return
    from zmqraft._logging import LOG_QUEUE

    LOG_QUEUE.flush()
    LOG_QUEUE.is_synchronous = True
    yield
    LOG_QUEUE.is_synchronous = False


@pytest.fixture
def replicas() -> Replicas:
    """Run commands as real transactions, in memory and with virtual time.

    Create a peer with ``peer = replicas(counter)``, then call ``peer.apply(counter.add, 5)``.

    Returns:
        The class `~zmqraft.testing.replicas.SimulatedPeer`.
    """
    # Imported lazily, because pytest loads this plugin in every project that has zmqraft installed.
    from zmqraft.testing.replicas import SimulatedPeer

    return SimulatedPeer
