"""Python objects whose state is replicated to every peer of a cluster."""

from __future__ import annotations

from zmqraft.protocol.request_id import new_request_id
from zmqraft.replicated.client import Client
from zmqraft.replicated.key_value import KeyValue
from zmqraft.replicated.locks import Lease
from zmqraft.replicated.objects import Replicated, command, query
from zmqraft.replicated.peer import Observer, Peer

__all__ = [
    "Client",
    "KeyValue",
    "Lease",
    "Observer",
    "Peer",
    "Replicated",
    "command",
    "new_request_id",
    "query",
]
