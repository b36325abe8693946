"""The pytest plugin, registered as an entry point. It provides the ``replicas`` fixture for replicated objects."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from zmqraft.testing.replicas import Replicas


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
