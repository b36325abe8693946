"""Persistence of Raft's durable state: the term and vote, the log, and the cluster configuration.

`LogWriter` performs steps 1 to 3 of the host contract in `zmqraft.core.raft`. Writes and syncs normally block the
peer's event loop, once per iteration. A leader with a large batch or a slow disk syncs in the background instead, so
that heartbeats keep flowing. The leader counts itself toward the quorum for those entries only once that sync has
completed.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from zmqraft._logging import get_logger
from zmqraft.api import LogBase, PersistenceBase
from zmqraft.config.settings import Limits
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.messages import AppendToLog, CheckpointToLog, TruncateLog
from zmqraft.core.raft import Raft
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server.engine.peers.polling import AdmissionRecord

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class BackgroundSync:
    """A sync of the leader's entries up to ``last_index``. Any thread may call ``run``."""

    run: Callable[[], None]
    last_index: int
    started_at: float


class LogWriter:
    """Writer of the log and the state file. Times are in seconds.

    Args:
        raft: The core whose state is persisted.
        log: The log.
        persistence: The state file.
        limits: Source of the batch size at which syncs move to the background.
        timeout: Time limit for a background sync before the leader steps down, excluding `Raft.timeout_extension`.
        on_truncate: Called before uncommitted entries are truncated.
    """

    def __init__(
        self,
        raft: Raft,
        log: LogBase,
        persistence: PersistenceBase,
        limits: Limits,
        timeout: float,
        on_truncate: Callable[[], None],
    ) -> None:
        self._raft = raft
        self._log = log
        self._persistence = persistence
        self._limits = limits
        self._timeout = timeout
        self._on_truncate = on_truncate
        self._stored_record = AdmissionRecord.decode(persistence.admission)
        #: The entries up to this index were in the log at the start, and no leader has replaced them.
        self.inherited_index = log.last_index
        #: The configuration last saved by `store_configuration`.
        self.stored_configuration: ClusterConfiguration | None = None
        #: The updates that were proposed in this iteration, but are not written yet. They are replicated from memory.
        self.proposals: EntryBatch | None = None
        #: The background sync in flight.
        self.running_sync: BackgroundSync | None = None
        # The same sync, until the host collects it with `take_sync`.
        self._unstarted_sync: BackgroundSync | None = None
        #: Bytes of proposals that no sync covers yet.
        self.unsynced_size = 0

    # --- state file -------------------------------------------------------------------------------------------------

    def store_vote(self, record: AdmissionRecord) -> None:
        """Persist the term, the vote and the admission record (see `Admission`), if they have changed."""
        raft = self._raft
        stored = self._persistence
        if stored.is_from_zmq_raft and raft.current_term:
            # zmq-raft wrote the last record of the state file. Write one of our own, even if nothing has changed. If
            # the next start finds zmq-raft's record, it trusts entries without a checksum, which may be our torn
            # writes.
            stored.update_vote(raft.current_term, raft.voted_for)
        # Store the admission record before a new term or entry. Data without a record counts as that of an admitted
        # peer. The identity check only avoids comparing the fields in every iteration.
        if record is not self._stored_record and record != self._stored_record:
            stored.update_admission(record.encode())
        self._stored_record = record
        if (raft.current_term, raft.voted_for) != (stored.current_term, stored.voted_for):
            stored.update_vote(raft.current_term, raft.voted_for)

    def store_configuration(self) -> None:
        """Copy the current configuration to the state file, where zmq-raft expects it and compaction cannot remove it.

        The log must be synced. The initial configuration is stored too, so that from then on membership changes only
        through the log, and not by editing the configuration file.
        """
        configuration = self._raft.configuration
        index = self._raft.configurations.current_index
        peers = configuration.to_value()
        stored = self._persistence
        if index < self._log.first_index:
            if stored.peers != peers:
                # The log has no entry for this configuration, so there is no request id or index to store.
                stored.update_peers(peers, None, None)
        elif stored.peers_index != index or stored.peers != peers:
            entry = self._log.read(index, index, 0).entry(0)  # One entry is read despite the size limit.
            stored.update_peers(peers, entry.request_id, index)
        self.stored_configuration = configuration

    # --- log --------------------------------------------------------------------------------------------------------

    def write(self) -> None:
        """Apply the core's pending log effects, without syncing. Consecutive appends share one write."""
        effects = self._raft.take_log_effects()
        batches: list[EntryBatch] = []
        for position, effect in enumerate(effects):
            if isinstance(effect, TruncateLog):
                logger.warning(
                    "%s: truncating the log after index %d: uncommitted entries conflict with the new leader's log",
                    self._raft.id,
                    effect.index,
                )
                self._on_truncate()
                self._log.truncate_after(effect.index)
                self.inherited_index = min(self.inherited_index, effect.index)
            elif isinstance(effect, CheckpointToLog):
                self._log.append(EntryBatch.from_entries([LogEntry.checkpoint(effect.index, effect.term)]))
            elif isinstance(effect.entries, EntryBatch):
                batches.append(effect.entries)
                next_effect = effects[position + 1] if position + 1 < len(effects) else None
                if not isinstance(next_effect, AppendToLog):
                    self._log.append(EntryBatch.join(batches))
                    batches = []
            else:
                raise TypeError(f"entries must be an EntryBatch, not {type(effect.entries).__name__}")

    def adopt_unwritten(self, entries: EntryBatch) -> None:
        """Take over entries that are in Raft's log, but not written yet.

        The commit loop (_speedups/commit_loop.pyx), which runs the iterations of a steady cluster, leaves such entries
        behind if it returns to the engine in the middle of an iteration.
        """
        self._raft.adopt_unwritten(entries)
        self.proposals = entries if self._raft.is_leader else None

    def write_proposals(self) -> None:
        """Like `write`, and count `proposals` toward the next sync."""
        # The commit loop copies this in `_write`.
        self.write()
        if self.proposals is not None:
            self.unsynced_size += self.proposals.size
            self.proposals = None

    def sync(self) -> None:
        """Sync the whole log in the calling thread. This supersedes a background sync."""
        # The commit loop copies this in `_persist`.
        self.running_sync = None
        self.unsynced_size = 0
        self._log.sync()
        self._raft.log_synced()

    # --- background syncs -------------------------------------------------------------------------------------------

    @property
    def syncs_in_background(self) -> bool:
        """Whether the next sync belongs in the background. The sync of a new configuration always blocks."""
        # The commit loop copies this in `_persist`.
        raft = self._raft
        is_slow = self.unsynced_size >= self._limits.background_size_min or raft.has_slow_disk
        is_eligible = raft.is_leader and raft.configuration is self.stored_configuration
        return is_eligible and (is_slow or self.running_sync is not None)

    def begin_sync(self, now: float) -> None:
        """Prepare a background sync, unless one is in flight. Later entries wait for the next sync."""
        if self.running_sync is not None:
            return
        self.unsynced_size = 0
        run = self._log.begin_sync()
        # None means that there is nothing left to sync in the background.
        if run is None:
            self._raft.log_synced()
        else:
            self.running_sync = BackgroundSync(run, self._raft.log.last_index, now)
            self._unstarted_sync = self.running_sync

    def take_sync(self) -> BackgroundSync | None:
        """Return the sync that the host must start, if any. The host calls `finish_sync` when it completes."""
        sync = self._unstarted_sync
        self._unstarted_sync = None
        return sync

    def finish_sync(self, sync: BackgroundSync, now: float) -> None:
        """Record a completed background sync. It counts only if this peer has been the leader throughout."""
        self._raft.record_write(now - sync.started_at, now)
        if sync is self.running_sync:
            self.running_sync = None
            self._raft.log_synced(sync.last_index)

    def abandon_sync(self) -> None:
        """Ignore the sync in flight. After a change of role or term, the entries that it covers may be truncated."""
        self.running_sync = None

    @property
    def sync_deadline(self) -> float:
        """The deadline for the sync in flight."""
        sync = self.running_sync
        if sync is None:
            return math.inf
        return sync.started_at + self._timeout + self._raft.timeout_extension

    @property
    def lags_quorum(self) -> bool:
        """Whether the followers have committed the entries that this leader is still syncing.

        Only then is this leader's disk slower than the disks of a quorum, so that another leader would do better.
        """
        # The commit loop copies this in `_next_deadline`.
        return self.running_sync is not None and self._raft.commit_index >= self.running_sync.last_index

    def check_sync(self, now: float) -> None:
        """Step down if the sync is overdue, so that the cluster can elect a leader with a working disk."""
        if now >= self.sync_deadline and self.lags_quorum:
            limit = f"{self._timeout + self._raft.timeout_extension:.1f} s"
            logger.warning("%s: log sync has taken more than %s; stepping down", self._raft.id, limit)
            self._raft.step_down(now, f"fsync on {self._raft.id} exceeded {limit}")
