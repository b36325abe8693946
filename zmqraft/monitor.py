"""Metrics, health checks and a dashboard for a peer.

Mount them with ``app.mount("/raft", monitor(peer))``. Requires the package's ``monitor`` extra.
"""

from __future__ import annotations

from zmqraft.server.monitor.app import monitor
from zmqraft.server.monitor.metrics import PeerCollector

__all__ = ["PeerCollector", "monitor"]
