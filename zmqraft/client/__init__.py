"""Blocking clients for the replicated log. Start with `ZmqRaftClient`, `ZmqRaftProducer` or `ZmqRaftSubscriber`.

`zmqraft.asyncio` provides the same clients for asyncio.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in

if TYPE_CHECKING:
    from zmqraft.client.arguments import ClientOptions
    from zmqraft.client.clients import (
        EntriesStream,
        ZmqProtocolSocket,
        ZmqRaftClient,
        ZmqRaftPeerClient,
        ZmqRaftPeerSub,
        ZmqRaftProducer,
        ZmqRaftSubscriber,
    )
    from zmqraft.client.io.sockets import ZmqSocketBase
    from zmqraft.client.session.requests import ClusterInfo, LogInfo, SessionCounters
    from zmqraft.protocol.entries_flow import SnapshotChunk

    #: An alias, because zmq-raft documents the name `ZmqSocketBase` but exports ``ZmqBaseSocket``.
    ZmqBaseSocket = ZmqSocketBase

__all__ = [
    "ClientOptions",
    "ClusterInfo",
    "EntriesStream",
    "LogInfo",
    "SessionCounters",
    "SnapshotChunk",
    "ZmqBaseSocket",
    "ZmqProtocolSocket",
    "ZmqRaftClient",
    "ZmqRaftPeerClient",
    "ZmqRaftPeerSub",
    "ZmqRaftProducer",
    "ZmqRaftSubscriber",
    "ZmqSocketBase",
]

# A client of replicated objects needs only the session and the I/O thread of this package.
export_lazily(
    globals(),
    {
        **names_in("zmqraft.client.clients", *__all__),  # The next lines override this for the other names.
        **names_in("zmqraft.client.arguments", "ClientOptions"),
        **names_in("zmqraft.client.io.sockets", "ZmqSocketBase"),
        **names_in("zmqraft.client.session.requests", "ClusterInfo", "LogInfo", "SessionCounters"),
        **names_in("zmqraft.protocol.entries_flow", "SnapshotChunk"),
        "ZmqBaseSocket": "zmqraft.client.io.sockets:ZmqSocketBase",
    },
)
