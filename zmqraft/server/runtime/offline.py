"""Operations on the data of a stopped peer: compaction, skipping entries, and forcing a new membership.

Forcing a new membership is the last resort after the permanent loss of a quorum. It voids Raft's safety guarantees:

- The survivor's uncommitted entries become committed, and entries that only the other peers had are lost.
- The other peers must never rejoin with their data. The new configuration has a term far above any that they have seen,
  so that none of their entries can appear to follow it.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from types import ModuleType
from typing import Any, TypeVar

from zmqraft.api import SnapshotContext, StateMachineBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ConfigurationError, CorruptionError, StorageError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, encode_json, new_request_id
from zmqraft.protocol.url import parse_url
from zmqraft.server.config.settings import DataSettings, Settings
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.engine.startup import recover_configurations
from zmqraft.server.runtime.builder import open_log, open_persistence
from zmqraft.server.runtime.compaction import configuration_at, rechunk
from zmqraft.server.runtime.skipped_entries import GuardedStateMachine, SkippedEntries, describe_entry
from zmqraft.storage import OS_FILE_SYSTEM, FileLog, FileSystem, SnapshotFile, StatePersistence, lock_directory
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.overlay import OverlayFileSystem
from zmqraft.storage.fs.rotation import backup_file
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.snapshots import NEXT_SUFFIX

_T = TypeVar("_T")

#: How far the new term exceeds the last local one. The other peers may have advanced without this one.
_TERM_MARGIN = 1000


def _check_log(data: DataSettings, fs: FileSystem = OS_FILE_SYSTEM) -> None:
    """Raise ConfigurationError if there is no log, since opening it would create one."""
    with wrap_os_errors(f"read {data.log_path}"):
        if not LogDirectory(fs, str(data.log_path)).index_files():
            raise ConfigurationError(f"there is no log at {data.log_path}; check the data directory of the peer")


def _stored_last_applied(data: DataSettings, fs: FileSystem = OS_FILE_SYSTEM) -> int:
    if fs.kind(str(data.state_path)) is None:
        return 0
    with contextlib.closing(StatePersistence.open(data.state_path, fs=fs)) as state:
        return state.last_applied


# --- compaction -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Compaction:
    """The result of a compaction: the current snapshot, whether it is new, and the obsolete files."""

    index: int
    term: int
    size: int
    is_new: bool
    removable_files: list[str]


def load_state_machine(name: str, options: Mapping[str, Any]) -> StateMachineBase:
    """Instantiate ``module:Class`` or ``path/to/file.py:Class``, with ``options`` as keyword arguments.

    Returns:
        The state machine.

    Raises:
        ConfigurationError: The class cannot be loaded, is not a state machine, or rejects the options.
    """
    try:
        return load_class(name, StateMachineBase)(**options)  # type: ignore[type-abstract]
    except TypeError as error:
        raise ConfigurationError(f"{name!r} does not accept the options {sorted(options)}: {error}") from error


def load_class(name: str, base: type[_T]) -> type[_T]:
    """Import ``module:Class`` or ``path/to/file.py:Class``.

    Returns:
        The class.

    Raises:
        ConfigurationError: The class cannot be loaded, or is not a subclass of ``base``.
    """
    module_name, _, class_name = name.rpartition(":")
    if not module_name or not class_name:
        raise ConfigurationError(f"a class must be given as module:Class or file.py:Class, not {name!r}")
    try:
        module = _load_file(module_name) if module_name.endswith(".py") else importlib.import_module(module_name)
    except (ImportError, OSError) as error:
        raise ConfigurationError(f"cannot load {name!r}: {error}") from error
    found = getattr(module, class_name, None)
    if not isinstance(found, type) or not issubclass(found, base):
        raise ConfigurationError(f"{name!r} is not a class derived from {base.__name__}")
    return found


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
        settings: The settings of the peer.
        make_machine: Creates the state machine.
        index: A committed index to compact up to. Defaults to the last one known to be committed.
        force: Compact beyond the prune index.
        prune: Delete obsolete files.

    Returns:
        The resulting snapshot and the obsolete files.

    Raises:
        ConfigurationError: The data directory is in use or has no log, no entry is known to be committed, or the state
            machine does not support snapshots.
        CorruptionError: The data is corrupt.
        StorageError: The data cannot be read or written.
    """
    _check_log(settings.data)
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock_directory(settings.data.directory))
        log = stack.enter_context(contextlib.closing(open_log(settings)))
        machine = stack.enter_context(contextlib.closing(make_machine()))
        committed = _last_committed(settings, log, machine) if index is None else index
        if not log.snapshot.index <= committed <= log.last_index:
            raise ConfigurationError(
                f"index {committed} is outside of the log, which has entries {log.first_index} to {log.last_index}"
            )
        target = committed if force else min(committed, log.prune_index)
        is_new = target > log.snapshot.index
        if is_new:
            _compact(settings, log, machine, target)
        files = log.removable_files()
        if prune and (remove := log.begin_prune()) is not None:
            remove()
        return Compaction(log.snapshot.index, log.snapshot.term, log.snapshot.size, is_new, files)


def _last_committed(settings: Settings, log: FileLog, machine: StateMachineBase) -> int:
    """Return the last index known to be committed, because a snapshot must not cover uncommitted entries."""
    # Applied entries are committed, and so is the whole log of a single-member cluster.
    known = max(log.snapshot.index, machine.last_applied, min(_stored_last_applied(settings.data), log.last_index))
    with contextlib.closing(open_persistence(settings)) as persistence:
        members = recover_configurations(settings, log, persistence).current.urls
    if set(members) == {settings.id}:
        return log.last_index
    if known == log.snapshot.index and log.last_index > known:
        raise ConfigurationError(
            f"it is not known which of the entries {log.first_index} to {log.last_index} are committed; name an index "
            "that the cluster has applied (see zmqraft status)"
        )
    return known


def _compact(settings: Settings, log: FileLog, machine: StateMachineBase, index: int) -> None:
    if machine.last_applied > index:
        raise ConfigurationError(
            f"the state machine has applied entries up to {machine.last_applied}, and cannot go back to {index}"
        )
    with contextlib.closing(open_persistence(settings)) as persistence:
        term = persistence.current_term
        at, configuration = recover_configurations(settings, log, persistence).base
    log.feed_state_machine(GuardedStateMachine(machine, settings.data.directory), index, term)
    view = machine.snapshot()
    if view is None:
        raise ConfigurationError(f"{type(machine).__name__} does not implement snapshot()")
    members, at = configuration_at(index, log, (configuration, at))
    context = SnapshotContext(members.to_value(), at, log.packed_requests(index), log.requests_expired_until)
    snapshot = log.begin_snapshot(index, context)(rechunk(view))
    log.sync()
    log.begin_compaction(snapshot)()
    log.compact(snapshot)


# --- skipped entries ------------------------------------------------------------------------------------------------


def skip_entries(data: DataSettings, indexes: Iterable[int]) -> list[LogEntry]:
    """Mark entries to be skipped by the state machine.

    Returns:
        The entries at ``indexes``.

    Raises:
        ConfigurationError: The data directory is in use or has no log, or an entry cannot be skipped. Nothing was
            changed.
        CorruptionError: The data is corrupt.
        StorageError: The data cannot be read or written.
    """
    _check_log(data)
    with lock_directory(data.directory):
        skipped = SkippedEntries.load(data.directory)
        # The overlay keeps the log unmodified, even by the crash recovery that opening it performs.
        log = FileLog.open(data.log_path, data.snapshot_path, allocation_size=0, fs=OverlayFileSystem(OS_FILE_SYSTEM))
        with contextlib.closing(log):
            entries = [_find_entry(log, index) for index in indexes]
        skipped.terms.update((entry.index, entry.term) for entry in entries)
        skipped.store()
        return entries


def _find_entry(log: FileLog, index: int) -> LogEntry:
    if index > log.last_index:
        raise ConfigurationError(
            f"entry {index} is not in the log at {log.path}, which ends with entry {log.last_index}. If other peers "
            "fail on it, skip it there and start all peers: this one will receive the entry and fail; then skip it here"
        )
    if index <= log.snapshot.index:
        raise ConfigurationError(
            f"entry {index} cannot be skipped: the state machine of this peer starts from a snapshot of entry "
            f"{log.snapshot.index}, which contains it. If other peers fail on the entry, delete the data of this one"
        )
    entry = log.read(index, index, 1).entry(0)
    if entry.type is not EntryType.STATE:
        raise ConfigurationError(f"{describe_entry(entry)} cannot be skipped: only updates of clients can")
    return entry


# --- forced membership ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class RecoveryPlan:
    """The changes that a recovery would make, for the operator to confirm."""

    peer_id: str
    #: The current configuration, which may be joint, and the new one.
    before: ClusterConfiguration
    after: ClusterConfiguration
    #: The index of the entry with the current configuration.
    before_index: int
    last_index: int
    last_term: int
    #: Entries up to this index are known to be committed. The status of later ones is unknown.
    committed: int
    #: The term of the new configuration.
    term: int
    #: The paths of the files that change.
    files: tuple[str, ...] = ()
    #: The paths of snapshots that reject request ids up to a future time, which is reset to the present.
    future_snapshots: tuple[str, ...] = ()

    @property
    def is_new(self) -> bool:
        """Whether the plan changes anything."""
        return self.before.is_joint or self.before.urls != self.after.urls or bool(self.future_snapshots)


@dataclass(frozen=True)
class Recovery:
    """The result of a recovery."""

    #: The index of the entry with the resulting configuration.
    index: int
    #: The last term of the log.
    term: int
    #: Whether the entry was appended by this recovery.
    is_new: bool
    #: The backups, as ``(original, copy)`` paths.
    copies: tuple[tuple[str, str], ...]


def recover_offline(
    settings: Settings,
    peers: Sequence[tuple[str, str]] | None,
    confirm: Callable[[RecoveryPlan], bool],
    *,
    fs: FileSystem = OS_FILE_SYSTEM,
) -> Recovery | None:
    """Force a new membership into the log of a stopped peer. Every file is backed up before it is modified.

    Args:
        settings: The settings of the peer.
        peers: The new members as ``(id, url)`` pairs, or None for only this peer.
        confirm: Approves the plan. Not called if there is nothing to change.
        fs: The file system.

    Returns:
        The result, or None if ``confirm`` declined and nothing was changed.

    Raises:
        ConfigurationError: The data directory is in use or has no log, or ``peers`` is invalid.
        CorruptionError: The data is corrupt.
        StorageError: The data cannot be read or written.
    """
    if fs.kind(str(settings.data.raft_path)) != "file":
        raise ConfigurationError(f"there is no data of peer {settings.id!r}: {settings.data.raft_path} is missing")
    _check_log(settings.data, fs)
    with lock_directory(settings.data.directory, fs=fs):
        plan = _plan_recovery(settings, peers, fs)
        if not plan.is_new:
            return Recovery(plan.before_index, plan.last_term, False, ())
        return _execute_recovery(settings, plan, fs) if confirm(plan) else None


def _plan_recovery(settings: Settings, peers: Sequence[tuple[str, str]] | None, fs: FileSystem) -> RecoveryPlan:
    """Return the plan, opening the data as at startup but on an overlay, so that nothing is modified."""
    overlay = OverlayFileSystem(fs)
    try:
        with (
            contextlib.closing(open_persistence(settings, fs=overlay)) as state,
            contextlib.closing(open_log(settings, fs=overlay, allocation_size=0)) as log,
        ):
            if log.last_index == 0:
                raise ConfigurationError(f"the log at {log.path} is empty, so there is nothing to recover")
            history = recover_configurations(settings, log, state)
            plan = RecoveryPlan(
                peer_id=settings.id,
                before=history.current,
                after=_new_configuration(settings, history.current, peers),
                before_index=history.current_index,
                last_index=log.last_index,
                last_term=log.last_term,
                committed=min(max(_stored_last_applied(settings.data, overlay), log.snapshot.index), log.last_index),
                term=max(state.current_term, log.last_term) + _TERM_MARGIN,
                future_snapshots=_future_snapshots(settings.data, fs),
            )
    except StorageError as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EROFS:
            raise ConfigurationError(
                f"a crash has interrupted a change of {settings.data.log_path}, which only the peer can finish: start "
                "it (without a majority, it can do no harm), stop it, and try again"
            ) from error
        raise
    changed = [path for path in overlay.changed if fs.kind(path) == "file"]
    return replace(plan, files=tuple(dict.fromkeys([str(settings.data.raft_path), *changed, *plan.future_snapshots])))


def _future_snapshots(data: DataSettings, fs: FileSystem) -> tuple[str, ...]:
    """Return the paths of the snapshots that would reject new request ids because a clock was ahead."""
    found = []
    for path in (str(data.snapshot_path), f"{data.snapshot_path}{NEXT_SUFFIX}"):
        # Opening the log has verified the current snapshot, and the peer discards a corrupt pending one.
        with (
            contextlib.suppress(FileNotFoundError, CorruptionError),
            contextlib.closing(SnapshotFile.open(path, fs=fs)) as snapshot,
        ):
            if snapshot.requests_expired_until > fs.now_seconds() + 1:
                found.append(path)
    return tuple(found)


def _new_configuration(
    settings: Settings, before: ClusterConfiguration, peers: Sequence[tuple[str, str]] | None
) -> ClusterConfiguration:
    configured = settings.own_address
    own_url = before.urls.get(settings.id) if configured is None else configured.url
    if peers is None:
        # Prefer a configured URL, because the bind address may not be reachable.
        return ClusterConfiguration(((settings.id, own_url or parse_url(settings.bind_url)),))
    try:
        after = ClusterConfiguration.from_value(list(peers))
    except ValueError as error:
        raise ConfigurationError(str(error)) from None
    if settings.id not in after:
        members = ", ".join(sorted(after.urls))
        raise ConfigurationError(
            f"this is the data of {settings.id!r}, so the new members must include it, not only {members}"
        )
    if configured is not None and after.urls[settings.id] != configured.url:
        raise ConfigurationError(
            f"the url of {settings.id!r} is {after.urls[settings.id]} in the list of new members, but {configured.url} "
            "in its settings; use the same url"
        )
    return after


def _execute_recovery(settings: Settings, plan: RecoveryPlan, fs: FileSystem) -> Recovery:
    """Append the new configuration to the log, and then store it in the state file."""
    copies = tuple((path, _back_up(settings, path, fs)) for path in plan.files)
    for path in plan.future_snapshots:
        with contextlib.closing(SnapshotFile.open(path, fs=fs)) as old:
            context = replace(old.context, requests_expired_until=int(fs.now_seconds()) - 1)
            SnapshotFile.create(path, old.index, old.term, old.chunks(), fs=fs, context=context).close()
    peers, request_id = plan.after.to_value(), new_request_id(fs.now_seconds())
    with (
        contextlib.closing(open_persistence(settings, fs=fs)) as state,
        contextlib.closing(open_log(settings, fs=fs)) as log,
    ):
        # After a crash between the two writes, the next start updates the state file from the log.
        index = log.last_index + 1
        entry = LogEntry(index, plan.term, EntryType.CONFIG, request_id, encode_json(peers))
        log.append(EntryBatch.from_entries([entry]))
        log.sync()
        state.update_peers(peers, request_id, index)
        # This peer has written an entry in this term, so it must not vote for another peer in the same term.
        state.update_vote(plan.term, settings.id)
        state.update_admission(replace(AdmissionRecord.decode(state.admission), is_admitted=True).encode())
    return Recovery(index, plan.term, True, copies)


def _back_up(settings: Settings, path: str, fs: FileSystem) -> str:
    """Back up a file. Backups of log files go beside the log directory, which must contain nothing else."""
    folder, log_path = PurePath(path).parent, settings.data.log_path
    with wrap_os_errors(f"copy {path}, so nothing was changed"):
        return backup_file(fs, path, str(log_path.parent if log_path in PurePath(path).parents else folder))
