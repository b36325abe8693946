"""Python objects whose state is replicated to every peer of a cluster.

``store`` holds the state and runs transactions on it, ``node`` connects that to a cluster, and ``recipes`` has
ready-made objects. Applications import these names from `zmqraft`.
"""

from __future__ import annotations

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
from zmqraft.server.config.settings import ObjectLimits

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
