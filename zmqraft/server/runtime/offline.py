"""Operations on a stopped peer's data: compaction, moving, recovery and restoring.

A recovery is the last resort after the permanent loss of a quorum. The survivor's uncommitted entries become committed,
and entries that only the other peers had are lost. So a recovery, like a restore, starts a new *history*: a log that
continues differently than that of the old cluster. The two must never be confused. A new cluster id keeps out the old
members, and a much higher term distinguishes the new entries from the old ones.

A peer that has started without data may vote only after its *admission*; see docs/protocol.md, "Admission".
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import importlib.util
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from random import Random, SystemRandom
from types import ModuleType
from typing import TypeVar

from zmqraft.api import LogBase, SnapshotContext, StateMachineBase
from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ConfigurationError, CorruptionError, PeerFailedError, StorageError, ZmqRaftError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, encode_json, new_request_id
from zmqraft.protocol.url import parse_url, split_key
from zmqraft.server.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.repair import settings_for_log
from zmqraft.server.engine.restore import check_first_start
from zmqraft.server.engine.startup import recover_configurations
from zmqraft.server.host.compaction import NO_SNAPSHOT, configuration_at, rechunk
from zmqraft.server.host.host import check_data
from zmqraft.server.runtime.adapter import MachineAdapter
from zmqraft.server.runtime.parts import (
    NEW_ADDRESS_ADVICE,
    RESTORING,
    changed_addresses,
    machine_factory,
    move_marker,
    open_log,
    open_persistence,
)
from zmqraft.storage import (
    OS_FILE_SYSTEM,
    FileLog,
    FileSystem,
    RaftPersistence,
    SnapshotFile,
    StatePersistence,
    lock_directory,
)
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.overlay import OverlayFileSystem
from zmqraft.storage.fs.rotation import backup_file
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.snapshots import NEXT_SUFFIX
from zmqraft.storage.recovery.repair import find_corrupt_entries, last_stored_index, truncate_before

_T = TypeVar("_T")

#: The first term of a new history is drawn at random from a range of this size.
_TERM_CHOICES = 10**6


def _check_log(data: DataSettings, fs: FileSystem = OS_FILE_SYSTEM) -> None:
    """Raise ConfigurationError if the log is missing, since opening it would create an empty log."""
    with wrap_os_errors(f"read {data.log_path}"):
        if not LogDirectory(fs, str(data.log_path)).index_files():
            raise ConfigurationError(f"no log found at {data.log_path}; check the data directory")


def _stored_last_applied(data: DataSettings, fs: FileSystem = OS_FILE_SYSTEM) -> int:
    """Return the applied index that a `BroadcastStateMachine` has stored, or 0 if there is no such file."""
    if fs.kind(str(data.state_path)) is None:
        return 0
    with contextlib.closing(StatePersistence.open(data.state_path, fs=fs)) as state:
        return state.last_applied


def _first_term(last_term: int, random: Random) -> int:
    """Return the first term of a new history. It is random, because one backup may start several histories."""
    return last_term + RECOVERY_TERM_MARGIN + random.randrange(_TERM_CHOICES)


def _sole_member(settings: Settings, stored: Mapping[str, str]) -> ClusterConfiguration:
    """Return the configuration whose only member is this peer. ``stored`` has the URLs of the old members, by id."""
    configured = settings.own_address
    own_url = stored.get(settings.id) if configured is None else configured.url
    if not own_url:
        # The bind address is the last resort, because other hosts may not be able to reach it.
        own_url = parse_url(settings.bind_url)
    member = (settings.id, own_url)
    return ClusterConfiguration((member,))


# --- compaction -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Compaction:
    """The result of a compaction: the current snapshot, whether it was just created, and the obsolete files."""

    index: int
    term: int
    size: int
    created: bool
    removable_files: list[str]


def load_state_machine(name: str, settings: Settings) -> StateMachineBase:
    """Call a class or function with ``data.compact.state.options``, or if there are none, as ``zmqraft run`` does.

    Returns:
        The state machine.

    Raises:
        ConfigurationError: It cannot be loaded, rejects the options, or does not create a blocking state machine.
    """
    options = settings.data.compact.state.options
    factory = load_attribute(name)
    invalid = ConfigurationError(f"{name!r} is not a class derived from StateMachineBase (blocking), or its factory")
    if not callable(factory):
        raise invalid
    try:
        machine = factory(**options) if options else machine_factory(factory)(settings)
    except TypeError as error:
        raise ConfigurationError(f"{name!r} does not accept the options {sorted(options)}: {error}") from error
    if not isinstance(machine, StateMachineBase):
        raise invalid
    return machine


def load_class(name: str, base: type[_T]) -> type[_T]:
    """Import ``module:Class`` or ``path/to/file.py:Class``.

    Returns:
        The class.

    Raises:
        ConfigurationError: The class cannot be loaded, or is not a subclass of ``base``.
    """
    loaded_class = load_attribute(name)
    if not isinstance(loaded_class, type) or not issubclass(loaded_class, base):
        raise ConfigurationError(f"{name!r} is not a class derived from {base.__name__}")
    return loaded_class


def load_attribute(name: str) -> object:
    """Return ``module:name`` or ``path/to/file.py:name``, or None if the module has no such name.

    Raises:
        ConfigurationError: The module cannot be loaded.
    """
    module_name, _, attribute = name.rpartition(":")
    if not module_name or not attribute:
        raise ConfigurationError(f"a class must be given as module:Class or file.py:Class, not {name!r}")
    try:
        module = _load_file(module_name) if module_name.endswith(".py") else importlib.import_module(module_name)
    except (ImportError, OSError) as error:
        raise ConfigurationError(f"cannot load {name!r}: {error}") from error
    return getattr(module, attribute, None)


def _load_file(path: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(Path(path).stem, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    # Register the module before executing it, as import does, because dataclasses look it up.
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


def compact_offline(
    settings: Settings,
    make_machine: Callable[[], StateMachineBase],
    *,
    index: int | None = None,
    force: bool = False,
    prune: bool = False,
) -> Compaction:
    """Compact the log of a stopped peer.

    Args:
        settings: The peer settings.
        make_machine: Creates the state machine.
        index: A committed index to compact up to. Defaults to the last index known to be committed.
        force: Also compact the entries whose request ids have not expired yet.
        prune: Delete obsolete files.

    Returns:
        The resulting snapshot and the obsolete files.

    Raises:
        ConfigurationError: The data directory is in use or has no log, no entry is known to be committed, or the state
            machine does not match the data or does not support snapshots.
        CorruptionError: The data is corrupt.
        StorageError: The data cannot be read or written.
    """
    _check_log(settings.data)
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock_directory(settings.data.directory))
        with contextlib.closing(open_persistence(settings)) as state:
            log = open_log(settings_for_log(settings, state))
            stack.callback(log.close)
        machine = make_machine()
        stack.callback(machine.close)
        commit_index = index
        if commit_index is None:
            commit_index = _last_committed(settings, log, machine)
        if not log.snapshot.index <= commit_index <= log.last_index:
            raise ConfigurationError(f"index {commit_index} is out of range [{log.snapshot.index}, {log.last_index}]")
        target = commit_index if force else min(commit_index, log.prune_index)
        created = target > log.snapshot.index
        if created:
            _compact(settings, log, machine, target)
        files = log.removable_files()
        remove = log.begin_prune() if prune else None
        if remove is not None:
            remove()
        return Compaction(log.snapshot.index, log.snapshot.term, log.snapshot.size, created, files)


def _last_committed(settings: Settings, log: FileLog, machine: StateMachineBase) -> int:
    """Return the last index known to be committed, because a snapshot must not cover uncommitted entries."""
    # Applied entries are committed, and so is the whole log of a single-member cluster.
    stored_applied = min(_stored_last_applied(settings.data), log.last_index)
    index = max(log.snapshot.index, machine.last_applied, stored_applied)
    with contextlib.closing(open_persistence(settings)) as persistence:
        members = recover_configurations(settings, log, persistence).current.urls
    if set(members) == {settings.id}:
        return log.last_index
    if index == log.snapshot.index and log.last_index > index:
        raise ConfigurationError(
            f"commit index unknown (log range {log.first_index} to {log.last_index}); pass --index with an applied "
            "index from `zmqraft status`"
        )
    return index


def _compact(settings: Settings, log: FileLog, machine: StateMachineBase, index: int) -> None:
    """Apply the entries up to ``index``, and replace them with a snapshot of the state machine."""
    adapter = MachineAdapter(machine)  # It checks the state machine and its snapshot as a running peer does.
    if machine.last_applied > index:
        raise ConfigurationError(
            f"compaction index {index} is below the last applied index {machine.last_applied}; a state machine with "
            "state on disk cannot go back, so use --force without --index"
        )
    with contextlib.closing(open_persistence(settings)) as persistence:
        check_data(settings, log, persistence, is_exclusive=False)
        check_first_start(persistence, machine.last_applied)
        term = persistence.current_term
        config_index, configuration = recover_configurations(settings, log, persistence).base
    first_index = max(machine.last_applied, log.snapshot.index) + 1
    try:
        log.feed_state_machine(machine, index, term)
    except ZmqRaftError:
        raise
    except Exception as error:
        raise PeerFailedError(f"the state machine failed on the entries {first_index} to {index}: {error!r}") from error
    state = adapter.snapshot()
    if state is None:
        raise ConfigurationError(f"{type(machine).__name__} {NO_SNAPSHOT}")
    members, config_index = configuration_at(index, log, (configuration, config_index))
    context = SnapshotContext(members.to_value(), config_index, log.packed_requests(index), log.requests_expired_until)
    write_snapshot = log.begin_snapshot(index, replace(context, is_rewritten=index == log.snapshot.index))
    snapshot = write_snapshot(rechunk(state))
    log.sync()
    commit_snapshot = log.begin_compaction(snapshot)
    commit_snapshot()
    log.compact(snapshot)


# --- recovery -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class RecoveryPlan:
    """The changes that a recovery would make, for the operator to confirm."""

    peer_id: str
    #: The current configuration, which may be joint.
    old: ClusterConfiguration
    #: The new configuration, with only this peer.
    new: ClusterConfiguration
    last_index: int
    last_term: int
    #: The last index known to be committed. Later entries may be uncommitted.
    commit_index: int
    #: The term of the new configuration.
    term: int
    #: Whether the old cluster has an id. If not, only a new secret can keep its members out of the new cluster.
    has_cluster_id: bool
    #: Whether the configured secret differs from the one that the data was written with.
    has_new_secret: bool
    #: The paths of the files that change.
    files: tuple[str, ...] = ()
    #: The snapshots whose `SnapshotContext.requests_expired_until` is in the future, because a clock was ahead. The
    #: recovery resets that time to the present.
    skewed_snapshots: tuple[str, ...] = ()
    #: The indexes of the entries that are removed: the first corrupt entry, and all later ones.
    lost: range = range(0)
    #: The path of a deferred snapshot that becomes the current one, because it covers corrupt entries.
    deferred_snapshot: str | None = None


@dataclass(frozen=True)
class Recovery:
    """The result of a recovery."""

    #: The index of the entry with the new configuration.
    index: int
    #: The term of that entry.
    term: int
    cluster_id: str
    #: The backups, as ``(original, copy)`` paths.
    backups: tuple[tuple[str, str], ...]


def recover_offline(
    settings: Settings,
    confirm: Callable[[RecoveryPlan], bool],
    *,
    check_objects: Callable[[LogBase], None] | None = None,
    truncate: bool = False,
    fs: FileSystem = OS_FILE_SYSTEM,
    random: Random | None = None,
) -> Recovery | None:
    """Make a stopped peer the only member of a new cluster. Every file is backed up before it is modified.

    Args:
        settings: The peer settings. Their secret becomes that of the new cluster.
        confirm: Approves the plan.
        check_objects: Receives the log if it holds replicated objects, and raises to refuse the recovery.
        truncate: Remove the first corrupt entry and all later ones, instead of refusing the recovery.
        random: Draws the cluster id and the term.
        fs: The file system.

    Returns:
        The result, or None if ``confirm`` declined and nothing was changed.

    Raises:
        ConfigurationError: The data directory is in use or has no log, or belongs to another peer.
        CorruptionError: The data is corrupt.
        StorageError: The data cannot be read or written.
    """
    if fs.kind(str(settings.data.raft_path)) != "file":
        raise ConfigurationError(f"no data found for peer {settings.id!r}: {settings.data.raft_path} is missing")
    _check_log(settings.data, fs)
    if random is None:
        random = SystemRandom()
    with lock_directory(settings.data.directory, fs=fs):
        plan = _plan_recovery(settings, fs, random, check_objects)
        if plan.lost:
            alternative = _plan_with_deferred(settings, fs, random, check_objects)
            if alternative is not None and alternative.last_index > plan.last_index:
                plan = alternative
        if plan.last_index == 0:
            problem = "begins with a corrupt entry" if plan.lost else "is empty"
            raise ConfigurationError(
                f"the log at {settings.data.log_path} {problem}, so there is nothing to recover; use another peer or a "
                "backup"
            )
        if plan.lost and not truncate:
            raise CorruptionError(
                f"entry {plan.lost.start} in {settings.data.log_path} is corrupt. If another member survives, start "
                "both peers to repair it. Otherwise, --truncate cuts the log before it, and keeps a copy (entries "
                f"lost: {len(plan.lost)} of {plan.lost[-1]})",
                index=plan.lost.start,
            )
        if not confirm(plan):
            return None
        return _execute_recovery(settings, plan, fs, random)


def _open_with_any_secret(settings: Settings, fs: FileSystem) -> RaftPersistence:
    return RaftPersistence.open(settings.data.raft_path, peer_id=settings.id, cluster=None, fs=fs)


def _has_new_secret(settings: Settings, fs: FileSystem) -> bool:
    """Return whether the state file, which must belong to this peer, was written with another secret."""
    try:
        open_persistence(settings, fs=OverlayFileSystem(fs)).close()
    except ConfigurationError:
        return True
    return False


def _open_truncated(settings: Settings, fs: FileSystem) -> tuple[FileLog, range]:
    """Cut the log before its first corrupt entry, if any. Return the open log, and the indexes that were removed."""
    data = settings.data
    lost = range(0)
    while True:
        try:
            return open_log(settings, fs=fs, allocation_size=0), lost
        except CorruptionError as error:
            with wrap_os_errors(f"truncate {error.path}"):
                corrupt = find_corrupt_entries(error, fs=fs)
                if corrupt is None:
                    raise
                with contextlib.closing(SnapshotFile.open(data.snapshot_path, fs=fs)) as snapshot:
                    first = max(corrupt.first, snapshot.index + 1)
                if first > corrupt.last or first in lost:
                    raise  # Another cut would not remove the damage.
                last = max(corrupt.last, last_stored_index(data.log_path, fs=fs))
                lost = range(first, max(lost.stop, last + 1))
                # A peer does not start if its state machine is ahead of the log.
                if _stored_last_applied(data, fs) >= first:
                    fs.unlink(str(data.state_path))
                    fs.sync_directory(str(data.state_path.parent))
                truncate_before(corrupt.path, first, fs=fs)


def _plan_recovery(
    settings: Settings, fs: FileSystem, random: Random, check_objects: Callable[[LogBase], None] | None
) -> RecoveryPlan:
    """Return the plan. The data is opened as at startup, but on an overlay that keeps all changes in memory."""
    overlay = OverlayFileSystem(fs)
    try:
        with contextlib.closing(_open_with_any_secret(settings, overlay)) as state, contextlib.ExitStack() as stack:
            log, lost = _open_truncated(settings_for_log(settings, state), overlay)
            stack.callback(log.close)
            if check_objects is not None and AdmissionRecord.decode(state.admission).is_exclusive:
                check_objects(log)
            history = recover_configurations(settings, log, state)
            # The snapshot and the applied entries are known to be committed.
            committed = max(_stored_last_applied(settings.data, overlay), log.snapshot.index)
            plan = RecoveryPlan(
                peer_id=settings.id,
                old=history.current,
                new=_sole_member(settings, history.current.urls),
                last_index=log.last_index,
                last_term=log.last_term,
                commit_index=min(committed, log.last_index),
                term=_first_term(max(state.current_term, log.last_term), random),
                has_cluster_id=state.cluster_id is not None,
                has_new_secret=_has_new_secret(settings, fs),
                skewed_snapshots=_skewed_snapshots(settings.data, fs),
                lost=lost,
            )
    except StorageError as error:
        # The overlay fails with EROFS if opening the log needs a change that it cannot simulate.
        if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EROFS:
            raise ConfigurationError(
                f"{settings.data.log_path} needs crash recovery; start the peer, stop it, and retry"
            ) from error
        raise
    changed = [path for path in overlay.changed_paths if fs.kind(path) == "file"]
    paths = [str(settings.data.raft_path), *changed, *plan.skewed_snapshots]
    unique_paths = tuple(dict.fromkeys(paths))  # Unlike a set, this keeps the order.
    return replace(plan, files=unique_paths)


def _plan_with_deferred(
    settings: Settings, fs: FileSystem, random: Random, check_objects: Callable[[LogBase], None] | None
) -> RecoveryPlan | None:
    """Return the plan that first completes a deferred compaction, or None if there is no usable snapshot for that."""
    data = replace(settings.data, snapshot=settings.data.snapshot + NEXT_SUFFIX)
    try:
        plan = _plan_recovery(replace(settings, data=data), fs, random, check_objects)
    except (ConfigurationError, StorageError):
        return None  # The snapshot is missing or unreadable, or the log does not continue it.
    files = (*plan.files, str(settings.data.snapshot_path))
    return replace(plan, files=files, deferred_snapshot=str(data.snapshot_path))


def _skewed_snapshots(data: DataSettings, fs: FileSystem) -> tuple[str, ...]:
    """Return the paths of the snapshots that would reject new request ids because a clock was ahead."""
    paths = []
    for path in (str(data.snapshot_path), f"{data.snapshot_path}{NEXT_SUFFIX}"):
        # Corruption can be ignored here. Opening the log has verified the current snapshot, and if the next one is
        # corrupt, the peer discards it.
        with (
            contextlib.suppress(FileNotFoundError, CorruptionError),
            contextlib.closing(SnapshotFile.open(path, fs=fs)) as snapshot,
        ):
            if snapshot.requests_expired_until > fs.now_seconds() + 1:
                paths.append(path)
    return tuple(paths)


def _execute_recovery(settings: Settings, plan: RecoveryPlan, fs: FileSystem, random: Random) -> Recovery:
    """Give the peer a new identity, and then append the new configuration to its log."""
    backups = tuple((path, _back_up(settings, path, fs)) for path in plan.files)
    for path in plan.skewed_snapshots:
        with contextlib.closing(SnapshotFile.open(path, fs=fs)) as snapshot:
            context = replace(snapshot.context, requests_expired_until=int(fs.now_seconds()) - 1)
            _copy_snapshot(snapshot, path, context, fs)
    if plan.deferred_snapshot is not None:
        # It is the only copy of some updates, so it stays until the next start. A crash in a rename could lose it.
        with contextlib.closing(SnapshotFile.open(plan.deferred_snapshot, fs=fs)) as snapshot:
            _copy_snapshot(snapshot, str(settings.data.snapshot_path), snapshot.context, fs)
    cluster_id = random.randbytes(8).hex()
    if plan.lost:
        with contextlib.closing(_open_with_any_secret(settings, fs)) as old_state:
            log_settings = settings_for_log(settings, old_state)
            # Leave the old cluster first. Otherwise, a crash could leave it a voter that lacks acknowledged entries.
            old_state.update_cluster_id(cluster_id)
            # The removed indexes are used again, so the log will not show that a state machine has applied them.
            record = AdmissionRecord.decode(old_state.admission)
            first_lost = min(plan.lost.start, record.first_lost or plan.lost.start)
            old_state.update_admission(replace(record, first_lost=first_lost).encode())
        truncated, _ = _open_truncated(log_settings, fs)
        truncated.close()
    if plan.has_new_secret:
        with contextlib.closing(_open_with_any_secret(settings, fs)) as old_state:
            # The state file shows whether zmq-raft was the last to write the data, and the log's crash recovery depends
            # on that. Changing the secret rewrites the file and loses this fact, so open the log once before.
            open_log(settings_for_log(settings, old_state), fs=fs).close()
            old_state.change_secret(settings.secret)
    peers = plan.new.to_value()
    request_id = new_request_id(fs.now_seconds())
    with (
        contextlib.closing(open_persistence(settings, fs=fs)) as state,
        contextlib.closing(open_log(settings_for_log(settings, state), fs=fs)) as log,
    ):
        # Store the new cluster id first. In the opposite order, a crash could leave a peer that leads alone, but still
        # has the id of the old cluster.
        state.update_cluster_id(cluster_id)
        record = replace(
            AdmissionRecord.decode(state.admission), is_admitted=True, founders={}, cluster_id=cluster_id, restore=None
        )
        state.update_admission(record.encode())
        # This peer writes an entry in this term, so it must not vote for another peer in the same term.
        state.update_vote(plan.term, settings.id)
        index = log.last_index + 1
        entry = LogEntry(index, plan.term, EntryType.CONFIG, request_id, encode_json(peers))
        log.append(EntryBatch.from_entries([entry]))
        log.sync()
        # After a crash at this point, the next start updates the state file from the log.
        state.update_peers(peers, request_id, index)
    return Recovery(index, plan.term, cluster_id, backups)


def _copy_snapshot(snapshot: SnapshotFile, path: str, context: SnapshotContext, fs: FileSystem) -> None:
    SnapshotFile.create(path, snapshot.index, snapshot.term, snapshot.chunks(), fs=fs, context=context).close()


def _back_up(settings: Settings, path: str, fs: FileSystem) -> str:
    """Back up a file. Backups of log files go beside the log directory, which must contain nothing else."""
    directory = PurePath(path).parent
    log_path = settings.data.log_path
    if log_path in PurePath(path).parents:
        directory = log_path.parent
    with wrap_os_errors(f"back up {path} (no data was modified)"):
        return backup_file(fs, path, str(directory))


# --- move -----------------------------------------------------------------------------------------------------------


def move_offline(settings: Settings, check_stopped: Callable[[list[str]], None]) -> bool:
    """Allow a stopped peer to start at the addresses in its settings, although its data has other addresses.

    Args:
        settings: The peer settings.
        check_stopped: Receives the old addresses of all members that move, and raises to refuse the move.

    Returns:
        Whether the peer has moved. If not, nothing was changed.

    Raises:
        ConfigurationError: The data directory is in use or has no data, or the cluster has no keys.
        StorageError: The data cannot be read or written.
    """
    data = settings.data
    if not data.raft_path.is_file():
        raise ConfigurationError(f"no data found for peer {settings.id!r}: {data.raft_path} is missing")
    if settings.keys is None:
        raise ConfigurationError(f"a peer without keys cannot change its address. {NEW_ADDRESS_ADVICE}")
    with lock_directory(data.directory):
        with contextlib.closing(open_persistence(settings, fs=OverlayFileSystem(OS_FILE_SYSTEM))) as state:
            stored = {} if state.peers is None else ClusterConfiguration.from_value(state.peers).urls
        changes = changed_addresses(settings, stored)
        if not changes:
            return False
        check_stopped(_old_addresses(settings, stored))
        with wrap_os_errors(f"record the move in {data.directory}"):
            for marker in data.directory.glob("moved-*"):
                marker.unlink()
            move_marker(settings, changes).touch()
            OS_FILE_SYSTEM.sync_directory(str(data.directory))
    return True


def _old_addresses(settings: Settings, stored: Mapping[str, str]) -> list[str]:
    """Return the stored address of each member for which the settings have another one."""
    addresses = []
    for peer in settings.known_peers:
        if peer.id in stored:
            old, _ = split_key(stored[peer.id])
            new, _ = split_key(peer.url)
            if old not in (new, peer.plain):
                addresses.append(old)
    return addresses


# --- restore --------------------------------------------------------------------------------------------------------


#: The number of request ids that a restore keeps in memory. The peer reads them all from the log when it starts.
_RESTORE_CACHE_MAX = 1000
#: A restore syncs the log after this many bytes, because unsynced entries stay in memory.
_RESTORE_SYNC_SIZE = 8 * 1024 * 1024


@dataclass(frozen=True)
class SnapshotHead:
    """What a backup records about its snapshot. The defaults stand for no snapshot. See also `SnapshotContext`."""

    index: int = 0
    term: int = 0
    requests_expired_until: int = 0
    request_ids: bytes = b""


@dataclass(frozen=True)
class RestoredData:
    """The data from which a new cluster starts."""

    #: The highest term in the backup.
    last_term: int
    #: The data of the snapshot.
    chunks: Iterable[bytes]
    #: None for replicated objects, whose state is all in ``chunks``, and does not depend on log indexes.
    snapshot: SnapshotHead | None = None
    #: The entries after the snapshot.
    batches: Iterable[EntryBatch] = ()


def check_restored_id(peer_id: str, peers: Sequence[PeerAddress]) -> None:
    """Raise ConfigurationError unless this is the one peer that may be restored."""
    first = min((peer.id for peer in peers), default=peer_id)
    # Only one peer may be restored, because each restored peer would lead a cluster of its own.
    if peer_id != first:
        raise ConfigurationError(
            f"restore {first}, not {peer_id}: only the peer with the lowest id is restored, and the others join it "
            f"with empty data directories. If {first} is gone for good, remove it from the list of peers"
        )


def restore_offline(settings: Settings, load: Callable[[], RestoredData]) -> None:
    """Create the data of a new cluster whose only member is this peer.

    Args:
        settings: The peer settings.
        load: Validates the backup. It is called once the directory is known to be usable, and before any write.

    Raises:
        ConfigurationError: This is not the first peer, or the data directory is in use or already has data.
        StorageError: The data cannot be written.
    """
    check_restored_id(settings.id, settings.peers)
    peers = _sole_member(settings, stored={}).to_value()
    random = SystemRandom()
    data = settings.data
    with lock_directory(data.directory), _restoring(data, load) as restored:
        term = _first_term(restored.last_term, random)
        has_objects = restored.snapshot is None
        head = restored.snapshot or SnapshotHead(index=1, term=term)
        if head.index:
            context = SnapshotContext(
                peers, request_ids=head.request_ids, requests_expired_until=head.requests_expired_until, is_zmqraft=True
            )
            SnapshotFile.create(data.snapshot_path, head.index, head.term, restored.chunks, context=context).close()
        with contextlib.closing(open_log(replace(settings, request_id_cache_max=_RESTORE_CACHE_MAX))) as log:
            if not has_objects:
                _append_restored(log, restored.batches)
                entry = LogEntry(log.last_index + 1, term, EntryType.CONFIG, new_request_id(), encode_json(peers))
                log.append(EntryBatch.from_entries([entry]))
                log.sync()
        with contextlib.closing(open_persistence(settings)) as state:
            record = AdmissionRecord(
                incarnation=random.randbytes(8).hex(),
                cluster_id=random.randbytes(8).hex(),
                is_exclusive=has_objects,
                restore=None if has_objects else "waiting",
                first_lost=None if has_objects else 1,
            )
            state.update_admission(record.encode())
            state.update_cluster_id(record.cluster_id)
            state.update_vote(term, settings.id)


def _append_restored(log: FileLog, batches: Iterable[EntryBatch]) -> None:
    unsynced_size = 0
    for batch in batches:
        log.append(_without_configurations(batch))
        unsynced_size += batch.size
        if unsynced_size >= _RESTORE_SYNC_SIZE:
            unsynced_size = 0
            log.sync()
            log.maintain()


def _without_configurations(batch: EntryBatch) -> EntryBatch:
    """Replace the CONFIG entries with checkpoints, or joining peers would adopt the members of the old cluster."""
    if not batch.config_positions():
        return batch
    entries = [LogEntry.checkpoint(entry.index, entry.term) if entry.is_config else entry for entry in batch]
    return EntryBatch.from_entries(entries)


@contextlib.contextmanager
def _restoring(data: DataSettings, load: Callable[[], _T]) -> Iterator[_T]:
    """Yield the result of ``load``, and mark the data directory until the block has succeeded."""
    # A peer does not start while the marker file exists, even if the directory has no other data.
    marker = data.directory / RESTORING
    paths = (data.raft_path, data.log_path, data.snapshot_path, data.state_path)
    is_retry = marker.exists()
    for path in filter(Path.exists, paths):
        if not is_retry:
            raise ConfigurationError(
                f"{path} exists, and a restore never overwrites data. Stop ALL peers of the cluster that you are "
                f"replacing, move ALL of their data directories away (on this host, {data.directory}), and retry"
            )
        # No peer has run since the marker was written, so this path is left from an interrupted restore.
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    marker.touch()
    OS_FILE_SYSTEM.sync_directory(str(data.directory))
    try:
        loaded = load()
    except Exception:
        # The backup or the revision was refused, and no data was written. Leave the marker only if it was there before.
        if not is_retry:
            marker.unlink()
        raise
    yield loaded
    marker.unlink()
    OS_FILE_SYSTEM.sync_directory(str(data.directory))
