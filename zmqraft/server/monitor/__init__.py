"""The diagnostics of a cluster, and a peer's web monitor. `zmqraft.monitor` has the public names."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from zmqraft.errors import ConfigurationError

if TYPE_CHECKING:
    from zmqraft.config.settings import WebMonitorSettings
    from zmqraft.server.monitor.source import PeerHealth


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
        from zmqraft.server.monitor.server import serving
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            f"the web monitor needs the package {error.name}. Turn the monitor off, or in a checkout of zmqraft, run: "
            "pip install '.[monitor]'"
        ) from error
    return serving(settings, get_source)
