"""Peers that run a custom state machine. Start with `ZmqRaft`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in

if TYPE_CHECKING:
    from zmqraft.config.settings import (
        BroadcastSettings,
        CompactSettings,
        DataSettings,
        PeerAddress,
        Settings,
        WebMonitorSettings,
    )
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

# Client commands need only the diagnostics in `zmqraft.server.monitor`.
export_lazily(
    globals(),
    {
        **names_in(
            "zmqraft.config.settings",
            "BroadcastSettings",
            "CompactSettings",
            "DataSettings",
            "PeerAddress",
            "Settings",
            "WebMonitorSettings",
        ),
        **names_in("zmqraft.server.builder", "build_peer"),
        **names_in("zmqraft.server.runtime.peer", "ZmqRaft"),
        **names_in("zmqraft.server.transport.broadcast", "BroadcastStateMachine"),
        **names_in("zmqraft.server.transport.rpc_socket", "ZmqRpcSocket"),
        **names_in("zmqraft.storage", "FileLog", "RaftPersistence"),
        "RpcSocket": "zmqraft.server.transport.rpc_socket:ZmqRpcSocket",
        "builder": "zmqraft.server.builder",
    },
)
