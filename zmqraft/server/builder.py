"""Creates a peer from its settings. The module has the same path as zmq-raft's ``server.builder``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from random import Random

from zmqraft.api import LogBase, LogStore, PersistenceBase, StateMachineBase
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.host import HostedMachine
from zmqraft.server.runtime.parts import make_state_machine, open_log, open_parts, open_persistence
from zmqraft.server.runtime.peer import ZmqRaft, peer_from_parts

__all__ = ["Settings", "build_peer"]


def build_peer(
    settings: Settings,
    *,
    state_machine: Callable[[Settings], StateMachineBase | HostedMachine] = make_state_machine,
    persistence: Callable[[Settings], PersistenceBase] = open_persistence,
    log: Callable[[Settings], LogBase | LogStore] = open_log,
    random: Random | None = None,
    stopped: Callable[[], bool] = lambda: False,
    while_locked: contextlib.AbstractContextManager[object] | None = None,
) -> ZmqRaft:
    """Open the data directory and create a peer.

    Each factory is called with the settings, and the peer takes ownership of the result. If log entries are corrupt,
    this call blocks until it has fetched them from the other peers.

    Args:
        settings: The peer settings.
        state_machine: Creates the state machine. The default only broadcasts entries, if a broadcast URL is set.
        persistence: Opens the storage for the term, vote and configuration. The default is `RaftPersistence`.
        log: Opens the log, or a `LogStore` for its entries (docs/custom-storage.md). The default is `FileLog`.
        random: The random generator, used for election timeouts, for example.
        stopped: Polled while corrupt log entries are being fetched. If it returns True, the repair is aborted.
        while_locked: A context manager to enter after locking the data directory, and to exit before unlocking it.

    Returns:
        A peer that has not been started.

    Raises:
        ConfigurationError: The data directory is unusable, or belongs to another peer or cluster.
        CorruptionError: The data is corrupt and cannot be repaired.
        StorageError: The data cannot be read or written.
        ClosedError: ``stopped`` returned True.
    """
    parts = open_parts(settings, state_machine, persistence, log, stopped, while_locked)
    return peer_from_parts(settings, parts, random)
