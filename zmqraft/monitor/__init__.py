"""Metrics, health checks and a dashboard for a peer.

Mount them with ``app.mount("/raft", monitor(peer))``. Requires ``pip install 'zmqraft[monitor]'``.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmqraft.errors import ConfigurationError

if TYPE_CHECKING:
    from zmqraft.monitor.app import monitor
    from zmqraft.monitor.metrics import PeerCollector
    from zmqraft.monitor.source import PeerHealth
    from zmqraft.server.config.settings import WebMonitorSettings

__all__ = ["PeerCollector", "monitor"]

#: The module that defines each export.
_MODULES = {"PeerCollector": "zmqraft.monitor.metrics", "monitor": "zmqraft.monitor.app"}


def __getattr__(name: str) -> Any:
    """Import the exports lazily, so that ``zmqraft doctor`` works without the ``monitor`` extra."""
    if name in _MODULES:
        return getattr(importlib.import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def web_monitor(
    settings: WebMonitorSettings, get_source: Callable[[], PeerHealth]
) -> contextlib.AbstractContextManager[object]:
    """Return a context manager that serves the web monitor. If the monitor is disabled, the context does nothing.

    Raises:
        ConfigurationError: The monitor is enabled, but the ``monitor`` extra is not installed.
    """
    if not settings.enable:
        return contextlib.nullcontext()
    try:
        from zmqraft.monitor.server import serving
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            f"the web monitor needs the package {error.name}: pip install 'zmqraft[monitor]', or run without it"
        ) from error
    return serving(settings, get_source)
