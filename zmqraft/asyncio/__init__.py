"""The asyncio versions of the peers and clients.

Each class mirrors the class with the same name in `zmqraft`, `zmqraft.client`, `zmqraft.server` or `zmqraft.api`::

    async with ZmqRaftClient(urls, secret=secret) as client:
        index = await client.request_update(data)

A client is bound to the event loop in which it was created, and only a producer uses a thread. Every call can be
cancelled without leaking requests, tasks or sockets. Cancelling a read, or a write that is still waiting for capacity,
has no effect on the cluster. A write that was already sent may still be committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in
from zmqraft.asyncio.clients import (
    ZmqProtocolSocket,
    ZmqRaftClient,
    ZmqRaftPeerClient,
    ZmqRaftPeerSub,
    ZmqRaftProducer,
    ZmqRaftSubscriber,
)
from zmqraft.client.io.streams import EntriesStream

if TYPE_CHECKING:
    from zmqraft.asyncio.locks import Lease, Lock
    from zmqraft.asyncio.object_client import Client
    from zmqraft.asyncio.peer import StateMachineBase, ZmqRaft, build_peer
    from zmqraft.asyncio.replicated import Observer, Peer

__all__ = [
    "Client",
    "EntriesStream",
    "Lease",
    "Lock",
    "Observer",
    "Peer",
    "StateMachineBase",
    "ZmqProtocolSocket",
    "ZmqRaft",
    "ZmqRaftClient",
    "ZmqRaftPeerClient",
    "ZmqRaftPeerSub",
    "ZmqRaftProducer",
    "ZmqRaftSubscriber",
    "build_peer",
]

# The clients of a log need neither the server nor replicated objects.
export_lazily(
    globals(),
    {
        **names_in("zmqraft.asyncio.locks", "Lease", "Lock"),
        **names_in("zmqraft.asyncio.peer", "StateMachineBase", "ZmqRaft", "build_peer"),
        **names_in("zmqraft.asyncio.object_client", "Client"),
        **names_in("zmqraft.asyncio.replicated", "Observer", "Peer"),
    },
)
