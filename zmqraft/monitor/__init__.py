"""Metrics, health checks and a dashboard for a peer.

Mount them with ``app.mount("/raft", monitor(peer))``. Requires ``pip install 'zmqraft[monitor]'``.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from zmqraft.monitor.app import monitor
    from zmqraft.monitor.metrics import PeerCollector

__all__ = ["PeerCollector", "monitor"]

_MODULES = {"PeerCollector": "zmqraft.monitor.metrics", "monitor": "zmqraft.monitor.app"}


def __getattr__(name: str) -> Any:
    """Import the exports lazily, so that ``zmqraft top`` works without the ``monitor`` extra."""
    if name in _MODULES:
        return getattr(importlib.import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
