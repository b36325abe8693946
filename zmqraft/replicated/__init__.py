"""Python objects whose state is replicated to every peer of a cluster.

Applications import the names below from `zmqraft`. The subpackages are:

- ``store``: the state of the objects, and the transactions that change it.
- ``caller``: sends commands and queries to the leader, and retries them.
- ``leader``: runs commands, queries, timers and watches on the leader.
- ``agent``: connects a process's copy of the state to a cluster.
- ``recipes``: ready-made objects, such as `KeyValue`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily, names_in

if TYPE_CHECKING:
    from zmqraft.config.settings import ObjectLimits
    from zmqraft.replicated.client import Client
    from zmqraft.replicated.locks import Lease, Lock
    from zmqraft.replicated.peer import Observer, Peer
    from zmqraft.replicated.recipes.job_queue import Delivery, Job, JobQueue
    from zmqraft.replicated.recipes.key_value import Item, KeyValue, Page
    from zmqraft.replicated.store.collections import Queue, Table
    from zmqraft.replicated.store.locks import LockInfo, LockRequest
    from zmqraft.replicated.store.objects import Replicated, Timer, command, query
    from zmqraft.replicated.store.transaction import timer_arguments
    from zmqraft.replicated.store.view import unknown_fields
    from zmqraft.replicated.watch import Change, Watch

__all__ = [
    "Change",
    "Client",
    "Delivery",
    "Item",
    "Job",
    "JobQueue",
    "KeyValue",
    "Lease",
    "Lock",
    "LockInfo",
    "LockRequest",
    "ObjectLimits",
    "Observer",
    "Page",
    "Peer",
    "Queue",
    "Replicated",
    "Table",
    "Timer",
    "Watch",
    "command",
    "query",
    "timer_arguments",
    "unknown_fields",
]

# A blocking `Client` needs neither the server, nor its settings, nor asyncio, nor every recipe. And with an eager
# import here, two threads that import different modules of this package would wait for each other.
export_lazily(
    globals(),
    {
        **names_in("zmqraft.config.settings", "ObjectLimits"),
        **names_in("zmqraft.replicated.client", "Client"),
        **names_in("zmqraft.replicated.locks", "Lease", "Lock"),
        **names_in("zmqraft.replicated.peer", "Observer", "Peer"),
        **names_in("zmqraft.replicated.recipes.job_queue", "Delivery", "Job", "JobQueue"),
        **names_in("zmqraft.replicated.recipes.key_value", "Item", "KeyValue", "Page"),
        **names_in("zmqraft.replicated.store.collections", "Queue", "Table"),
        **names_in("zmqraft.replicated.store.locks", "LockInfo", "LockRequest"),
        **names_in("zmqraft.replicated.store.objects", "Replicated", "Timer", "command", "query"),
        **names_in("zmqraft.replicated.store.transaction", "timer_arguments"),
        **names_in("zmqraft.replicated.store.view", "unknown_fields"),
        **names_in("zmqraft.replicated.watch", "Change", "Watch"),
    },
)
