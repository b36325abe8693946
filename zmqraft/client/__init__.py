"""Blocking clients for the replicated log. Start with `ZmqRaftClient`, `ZmqRaftProducer` or `ZmqRaftSubscriber`.

`zmqraft.asyncio` provides the same clients for asyncio.
"""

from __future__ import annotations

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
