"""Peers that run a custom state machine. Start with `ZmqRaft`."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from zmqraft.config.settings import (
    BroadcastSettings,
    CompactSettings,
    DataSettings,
    PeerAddress,
    Settings,
    WebMonitorSettings,
)

if TYPE_CHECKING:
    from zmqraft.server import builder as builder
    from zmqraft.server.builder import build_peer
    from zmqraft.server.runtime.peer import ZmqRaft
    from zmqraft.server.transport.broadcast import BroadcastStateMachine
    from zmqraft.server.transport.rpc_socket import ZmqRpcSocket
    from zmqraft.storage import FileLog, RaftPersistence

    RpcSocket = ZmqRpcSocket

__all__ = [
    "BroadcastSettings",
    "BroadcastStateMachine",
    "CompactSettings",
    "DataSettings",
    "FileLog",
    "PeerAddress",
    "RaftPersistence",
    "RpcSocket",
    "Settings",
    "WebMonitorSettings",
    "ZmqRaft",
    "ZmqRpcSocket",
    "build_peer",
]

#: The module that defines each lazily imported name.
_MODULES = {
    "BroadcastStateMachine": "zmqraft.server.transport.broadcast",
    "FileLog": "zmqraft.storage",
    "RaftPersistence": "zmqraft.storage",
    "ZmqRaft": "zmqraft.server.runtime.peer",
    "ZmqRpcSocket": "zmqraft.server.transport.rpc_socket",
    "build_peer": "zmqraft.server.builder",
}


def _import_lazily(name: str) -> Any:
    """Import the runtime lazily, because client commands need only the settings."""
    if name == "RpcSocket":
        name = "ZmqRpcSocket"
    if name == "builder":
        return importlib.import_module("zmqraft.server.builder")
    if name in _MODULES:
        return getattr(importlib.import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# A type checker that saw this would accept any misspelled name.
if not TYPE_CHECKING:
    __getattr__ = _import_lazily


def __dir__() -> list[str]:
    """Include the lazy exports, for tab completion and ``help()``."""
    return sorted({*globals(), *__all__})
