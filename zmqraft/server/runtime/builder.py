"""Builds a peer from its settings. Every component can be replaced.

The data directory is locked before anything in it is opened. If a later step fails, everything is closed again.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from zmqraft.api import LogBase, PersistenceBase, SnapshotBase, StateMachineBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.url import split_key
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.peer import ZmqRaft
from zmqraft.server.runtime.repair import open_repaired
from zmqraft.server.transport.broadcast import BroadcastStateMachine
from zmqraft.storage import OS_FILE_SYSTEM, FileLog, FileSystem, RaftPersistence, StatePersistence, lock_directory

logger = logging.getLogger(__name__)


class _NoStateMachine(StateMachineBase):
    """Applies nothing. For a peer whose clients only read the log."""

    inline = True

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        """Ignore the entries."""

    def restore(self, snapshot: SnapshotBase) -> None:
        """Do nothing: there is no state."""


def open_persistence(settings: Settings, *, fs: FileSystem = OS_FILE_SYSTEM) -> PersistenceBase:
    """Open the state file in the data directory, with the term, the vote and the configuration."""
    return RaftPersistence.open(settings.data.raft_path, peer_id=settings.id, cluster=settings.secret, fs=fs)


def open_log(settings: Settings, **options: Any) -> FileLog:
    """Open the log and the snapshot in the data directory. ``options`` are further arguments of `FileLog.open`.

    A peer writes to its state file only after its log exists. So if the state file has content and the log is missing,
    the log is lost, and this fails.
    """
    state_path = settings.data.raft_path
    return FileLog.open(
        settings.data.log_path,
        settings.data.snapshot_path,
        capacity=settings.index_file_capacity,
        old_snapshots_max=settings.data.compact.keep_snapshots,
        request_id_ttl=settings.request_id_ttl,
        request_id_cache_max=settings.request_id_cache_max,
        must_exist=state_path.is_file() and state_path.stat().st_size > 0,
        **options,
    )


def make_state_machine(settings: Settings) -> StateMachineBase:
    """Return a `BroadcastStateMachine` if the settings have a broadcast url, else a state machine that does nothing."""
    if settings.broadcast.url is None:
        return _NoStateMachine()
    return BroadcastStateMachine.from_settings(settings, StatePersistence.open(settings.data.state_path))


def build_peer(
    settings: Settings,
    *,
    state_machine: Callable[[Settings], StateMachineBase] = make_state_machine,
    persistence: Callable[[Settings], PersistenceBase] = open_persistence,
    log: Callable[[Settings], LogBase] = open_log,
    random: Random | None = None,
    stopped: Callable[[], bool] = lambda: False,
) -> ZmqRaft:
    """Return a peer that is ready to start. Each factory gets the settings; the peer owns what it returns.

    If entries of the log are damaged, this call first fetches them from the other peers. Meanwhile it calls ``stopped``
    from time to time, and raises ClosedError if that returns true.

    Raises ConfigurationError if the data directory cannot be used, or belongs to another peer or cluster. Raises
    CorruptionError or StorageError if its content cannot be used.
    """
    with contextlib.ExitStack() as stack:
        lock = lock_directory(settings.data.directory)
        stack.callback(lock.close)
        state = persistence(settings)
        stack.callback(state.close)
        settings = _compare_cluster(settings, state)
        entries = open_repaired(settings, log, state, stopped)
        stack.callback(entries.close)
        if entries.last_index > 0 and state.current_term == 0:
            raise ConfigurationError(
                f"{settings.data.raft_path} has no term, although the log has entries up to {entries.last_index}; "
                "without it the peer could vote twice. Restore the file; if it is lost, delete the whole data "
                "directory, and the peer copies the log from the others"
            )
        machine = state_machine(settings)
        if not isinstance(machine, StateMachineBase):
            raise ConfigurationError(
                f"a state machine must be a zmqraft.api.StateMachineBase, not {type(machine).__name__}. For one with "
                "coroutines, use zmqraft.asyncio.build_peer"
            )
        stack.callback(machine.close)
        resources = contextlib.ExitStack()
        resources.callback(lock.close)
        peer = ZmqRaft(settings, entries, state, machine, random=random, resources=resources)
        stack.pop_all()
        return peer


def _compare_cluster(settings: Settings, state: PersistenceBase) -> Settings:
    """Return the settings, with the new urls of members if the cluster has moved.

    Raises ConfigurationError if the data directory seems to belong to another cluster or peer. Mixed-up directories
    could give votes and entries of one cluster to another. Signs of that are a stored configuration without any of the
    configured peers, if the data does not say whose it is, and another url for this peer.
    """
    if state.peers is None:
        return settings
    stored = ClusterConfiguration.from_value(state.peers).urls
    where = settings.data.raft_path
    # If the data says whose it is, all configured peers may have been replaced since.
    if not state.is_identified and not set(stored) & {settings.id, *(peer.id for peer in settings.peers)}:
        raise ConfigurationError(
            f"{where} belongs to another cluster: its peers are {', '.join(sorted(stored))}, but the configuration "
            f"lists {', '.join(peer.id for peer in settings.peers)}; check data.path"
        )
    own, known_url = settings.own_address, stored.get(settings.id)
    if own is not None and known_url is not None and _has_moved(known_url, own.url):
        # The list of peers is newer than the stored one. If the whole cluster has moved, its members find each other
        # only through this list, and without a leader, nobody could tell the cluster.
        place = split_key(own.url)[0]
        logger.warning(
            "%s starts at %s, as in its configuration file, but the cluster knows it at %s. If it has moved, tell the "
            "cluster: zmqraft config -c FILE --addresses. If the file is outdated, correct it, and restart the peer",
            own.id,
            place,
            split_key(known_url)[0],
        )
        moved = {stored[peer.id]: peer.url for peer in settings.peers if peer.id in stored}
        return replace(settings, moved_urls={old: new for old, new in moved.items() if _has_moved(old, new)})
    if different := {peer_id for peer_id, _ in stored.items() - settings.peer_urls}:
        logger.warning(
            "the list of peers lacks these members, or has other urls for them: %s. Editing the list only adds peers. "
            "To see or change the members, run: zmqraft config -c FILE",
            ", ".join(sorted(different)),
        )
    if own is not None and split_key(known_url or own.url)[0] not in (split_key(own.url)[0], own.plain):
        raise ConfigurationError(
            f"the url of peer {settings.id!r} is {known_url} in {where}, but {own.url} in the configuration. "
            "Only a peer that keeps its key can change its url: add a new peer under a new id, and remove this one"
        )
    return settings


def _has_moved(old_url: str, new_url: str) -> bool:
    """Return whether these are different urls of the same peer, which has a key."""
    (old_place, old_key), (new_place, new_key) = split_key(old_url), split_key(new_url)
    return old_place != new_place and old_key == new_key != ""
