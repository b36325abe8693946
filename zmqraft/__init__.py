"""A replicated log and replicated Python objects, kept consistent across machines by the Raft consensus protocol.

Subclass `Replicated`, decorate the methods that modify it with `command`, and pass an instance to a `Peer`::

    with Peer(me, PEERS, counter, data_dir="data", secret="demo") as peer:
        peer.apply(counter.add, 5)

For your own entry format, subclass `StateMachineBase`, and pass an instance to a `ZmqRaft`. To use the log directly,
append entries with a `ZmqRaftProducer`, and read them with a `ZmqRaftSubscriber`.

`zmqraft.asyncio` provides the same classes for asyncio. The lower-level APIs are in `zmqraft.server`, `zmqraft.client`,
`zmqraft.api` and `zmqraft.protocol`. `zmqraft.errors` defines all exceptions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in
from zmqraft.constants import VERSION
from zmqraft.errors import (
    AccessDeniedError,
    ClosedError,
    CommandError,
    ConfigurationError,
    DecodeError,
    DiskFullError,
    EntriesCompactedError,
    HistoryLostError,
    IdempotencyKeyError,
    LeaseLostError,
    LockTimeoutError,
    NotSupportedError,
    OutcomeUnknownError,
    PeerFailedError,
    ProducerError,
    QuotaExceededError,
    ReplicaFailedError,
    RequestError,
    RequestExpiredError,
    RequestTimeoutError,
    ResultDecodeError,
    ResultForgottenError,
    SchemaError,
    StorageError,
    ZmqRaftError,
)

if TYPE_CHECKING:
    from zmqraft import api as api
    from zmqraft import client as client
    from zmqraft import common as common
    from zmqraft import protocol as protocol
    from zmqraft import server as server
    from zmqraft import utils as utils
    from zmqraft.api import SnapshotBase, StateMachineBase
    from zmqraft.client import ZmqRaftClient, ZmqRaftProducer, ZmqRaftSubscriber
    from zmqraft.common import SnapshotChunk
    from zmqraft.protocol import LogEntry
    from zmqraft.replicated import (
        Change,
        Client,
        Delivery,
        Item,
        Job,
        JobQueue,
        KeyValue,
        Lease,
        Lock,
        LockInfo,
        LockRequest,
        ObjectLimits,
        Observer,
        Page,
        Peer,
        Queue,
        Replicated,
        Table,
        Timer,
        Watch,
        command,
        query,
        timer_arguments,
        unknown_fields,
    )
    from zmqraft.server import Settings, ZmqRaft

__all__ = [
    "AccessDeniedError",
    "Change",
    "Client",
    "ClosedError",
    "CommandError",
    "ConfigurationError",
    "DecodeError",
    "Delivery",
    "DiskFullError",
    "EntriesCompactedError",
    "HistoryLostError",
    "IdempotencyKeyError",
    "Item",
    "Job",
    "JobQueue",
    "KeyValue",
    "Lease",
    "LeaseLostError",
    "Lock",
    "LockInfo",
    "LockRequest",
    "LockTimeoutError",
    "LogEntry",
    "NotSupportedError",
    "ObjectLimits",
    "Observer",
    "OutcomeUnknownError",
    "Page",
    "Peer",
    "PeerFailedError",
    "ProducerError",
    "Queue",
    "QuotaExceededError",
    "ReplicaFailedError",
    "Replicated",
    "RequestError",
    "RequestExpiredError",
    "RequestTimeoutError",
    "ResultDecodeError",
    "ResultForgottenError",
    "SchemaError",
    "Settings",
    "SnapshotBase",
    "SnapshotChunk",
    "StateMachineBase",
    "StorageError",
    "Table",
    "Timer",
    "Watch",
    "ZmqRaft",
    "ZmqRaftClient",
    "ZmqRaftError",
    "ZmqRaftProducer",
    "ZmqRaftSubscriber",
    "command",
    "query",
    "timer_arguments",
    "unknown_fields",
]

__version__ = VERSION

#: The subpackages that zmq-raft has too. They need no import of their own, as in ``raft.server.ZmqRaft``.
_NAMESPACES = ("api", "client", "common", "protocol", "server", "utils")

export_lazily(
    globals(),
    {
        **names_in("zmqraft.replicated", *__all__),  # The next lines override this for the names of the log layer.
        **names_in("zmqraft.api", "SnapshotBase", "StateMachineBase"),
        **names_in("zmqraft.client", "SnapshotChunk", "ZmqRaftClient", "ZmqRaftProducer", "ZmqRaftSubscriber"),
        **names_in("zmqraft.protocol", "LogEntry"),
        **names_in("zmqraft.server", "Settings", "ZmqRaft"),
        **{name: f"zmqraft.{name}" for name in _NAMESPACES},
    },
)
