"""Keeps a restored cluster from serving requests while the old cluster may still have a quorum.

A restored peer is the only voter of a new cluster, so Raft alone would let it commit at once. Another peer can join the
new cluster only after giving up its old data. So once a majority of the peers in the settings have joined, too few are
left to run the old cluster.

Replicated objects record the wait in their state. Other clusters record it in `AdmissionRecord.restore`.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import replace
from typing import Final

from zmqraft import constants
from zmqraft.api import PersistenceBase
from zmqraft.config.settings import Settings
from zmqraft.core.raft import Raft
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import Protocols
from zmqraft.protocol.results import encode_redirect
from zmqraft.server.engine.peers.polling import AdmissionRecord

_UPDATE_REFUSAL: Final = Protocols.REQUEST_UPDATE.encode_response(False, None)
#: The replies of a waiting leader, by request type. They say that there is no leader, so that clients retry.
RESTORE_REFUSALS: Final = {
    constants.REQUEST_UPDATE: _UPDATE_REFUSAL,
    constants.UPDATES: _UPDATE_REFUSAL,
    constants.APPLY: _UPDATE_REFUSAL,
    constants.READ_INDEX: Protocols.READ_INDEX.encode_response(None, None),
    constants.QUERY: [encode_redirect(None)],
}


def check_first_start(persistence: PersistenceBase, last_applied: int) -> None:
    """Raise ConfigurationError if the state machine has applied entries that a truncation or a restore has replaced."""
    record = AdmissionRecord.decode(persistence.admission)
    if record.first_lost is None:
        return
    if last_applied >= record.first_lost:
        raise ConfigurationError(
            f"a restore or a recovery has replaced the log from entry {record.first_lost} on, but the state machine "
            f"has already applied entries up to {last_applied}; move its files away, and try again. Keep those files, "
            "which may hold the only copy of lost updates"
        )
    persistence.update_admission(replace(record, first_lost=None).encode())


def explain_wait(raft: Raft, settings: Settings, foreign: Set[str]) -> str | None:
    """Return why the leader of a restored cluster must not serve requests yet, or None if it may.

    ``foreign`` has the ids of the peers that belong to another cluster.
    """
    listed = {peer.id for peer in settings.peers}
    # A peer counts as joined only once it has acknowledged an entry. Being a member is not enough: an operator can add
    # a peer that still has its old data, and such a peer never acknowledges an entry.
    joined = {peer_id for peer_id, progress in raft.progress.items() if progress.match}
    missing = listed - {settings.id, *joined}
    is_minority_missing = 2 * len(missing) < len(listed)
    if not missing or is_minority_missing:
        return None
    reason = f"the restored cluster serves no requests until a majority of {', '.join(sorted(listed))} have joined"
    with_old_data = sorted(missing & foreign)
    if with_old_data:
        return (
            f"{reason}, but the data of another cluster is on {', '.join(with_old_data)}. To keep the restore, stop "
            "ALL of those peers, move their data directories away, and start them again. To abandon it, do that with "
            f"{', '.join(sorted(listed - missing))} instead"
        )
    return f"{reason}; waiting for {', '.join(sorted(missing))} to start with an empty data directory and catch up"
