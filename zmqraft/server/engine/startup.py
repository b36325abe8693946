"""Recovery of the Raft core from a peer's durable state at startup.

See docs/protocol.md, "Startup". Where the state file and the log disagree, the log takes precedence.

A peer that has started without data may vote only after its *admission*; see docs/protocol.md, "Admission".
"""

from __future__ import annotations

from random import Random

from zmqraft import constants
from zmqraft.api import LogBase, PersistenceBase, SnapshotContext
from zmqraft.config.settings import Settings
from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.core.log_terms import LogTerms
from zmqraft.core.raft import Raft, Timing
from zmqraft.errors import ConfigurationError, CorruptionError, RemoteProtocolError
from zmqraft.server.engine.peers.admission import sole_founder_term
from zmqraft.server.engine.peers.inbound import configurations_of
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.storage.state.raft_persistence import lost_term_error


def open_raft(
    settings: Settings,
    log: LogBase,
    persistence: PersistenceBase,
    last_applied: int,
    now: float,
    random: Random,
    *,
    record: AdmissionRecord,
) -> Raft:
    """Restore the core of a peer whose state machine has applied the entries up to ``last_applied``.

    Raises:
        ConfigurationError: The state machine is ahead of the log.
        CorruptionError: The log contains an invalid configuration, or the state file has lost its last records.
    """
    check_last_applied(log, last_applied)
    current_term = persistence.current_term
    voted_for = persistence.voted_for
    if current_term < log.last_term:
        if not persistence.is_from_zmq_raft:
            raise lost_term_error(str(settings.data.raft_path), current_term, log.last_term)
        # zmq-raft may leave the stored term behind the log, so adopt the log's term. The stored vote is from an earlier
        # term, so it is void.
        current_term = log.last_term
        voted_for = None
    commit_index = max(last_applied, log.snapshot.index)
    if settings.is_spare and not record.is_admitted:
        # A read replica has copied only committed entries. It would otherwise download them again at each start.
        commit_index = log.last_index
    return Raft(
        settings.id,
        configurations=recover_configurations(settings, log, persistence),
        log=LogTerms(
            snapshot_index=log.snapshot.index,
            snapshot_term=log.snapshot.term,
            last_index=log.last_index,
            runs=log.term_runs(),
        ),
        current_term=current_term or sole_founder_term(settings.id, record),
        voted_for=voted_for,
        commit_index=commit_index,
        now=now,
        random=random,
        timing=Timing(
            election_min=settings.election_timeout_min,
            election_max=settings.election_timeout_max,
            election_start_extra=constants.ELECTION_TIMEOUT_START_EXTRA,
            heartbeat=settings.append_entries_heartbeat_interval,
            vote_retry=settings.rpc_timeout,
        ),
        prevent_spiral_elections=settings.prevent_spiral_elections,
        is_configuration_known=is_configuration_known(log),
        is_admitted=record.is_admitted,
    )


def check_last_applied(log: LogBase, last_applied: int) -> None:
    """Raise ConfigurationError if the state machine is ahead of the log."""
    if last_applied > log.last_index:
        raise ConfigurationError(
            f"the state machine has applied entries up to {last_applied}, but the log ends at {log.last_index}; "
            "use the state machine's data that belongs to this log. If you have emptied or restored the data "
            "directory on purpose, move the state machine's files away too, and the peer rebuilds them. Otherwise, "
            "check that the log's disk is mounted"
        )


def is_configuration_known(log: LogBase) -> bool:
    """Return False if the snapshot was installed without a configuration, and the log contains none either."""
    has_entry = any(index >= log.first_index for index in log.config_indexes())
    return has_entry or not _is_unknown(log.snapshot.context_without_ids)


def _is_unknown(context: SnapshotContext) -> bool:
    """Return whether a snapshot was installed without a configuration; see `SnapshotContext.unknown`."""
    return context.peers is None and context.requests_expired_until > 0


def recover_configurations(settings: Settings, log: LogBase, persistence: PersistenceBase) -> ConfigurationHistory:
    """Return the snapshot's configuration, followed by those in the log.

    If the snapshot has no configuration, the history starts with that of the state file, or with the old members of the
    first change in the log. The ``peers`` setting may have been edited, so it is used only if nothing is stored.
    """
    configurations: list[tuple[int, ClusterConfiguration]] = []
    for index in log.config_indexes():
        if index >= log.first_index:
            try:
                batch = log.read(index, index, 0)  # One entry is read despite the size limit.
                configurations += configurations_of(batch)
            except RemoteProtocolError as error:
                raise CorruptionError(f"the log contains an invalid configuration: {error}") from error
    context = log.snapshot.context_without_ids
    if settings.local:
        # A local peer is the only member. Its stored address may be outdated, and no other peer has to agree on a new
        # one. So the settings replace each stored configuration that has the same ids.
        own = ClusterConfiguration.from_value(settings.peer_urls)
        changes = []
        for index, stored in configurations:
            has_same_ids = stored.urls.keys() == own.urls.keys()
            changes.append((index, own if has_same_ids else stored))
        return ConfigurationHistory(own, context.peers_index, changes)
    if context.peers is not None:
        return ConfigurationHistory(ClusterConfiguration.from_value(context.peers), context.peers_index, configurations)
    base = ClusterConfiguration.from_value(persistence.peers or settings.peer_urls)
    is_stored_from_log = (persistence.peers_index or 0) >= log.first_index
    # The state file is written after the log, so a crash may have left the guess in it.
    may_be_guess = bool(configurations) and _is_unknown(context)
    if is_stored_from_log or may_be_guess or persistence.peers is None:
        # The state file does not tell who the members were before the log began. The log's first change does.
        change = base
        if configurations:
            _, change = configurations[0]
        base = change.fallback
    return ConfigurationHistory(base, base_index=0, entries=configurations)
