"""Keeps a restored cluster from serving requests while the old cluster may still have a quorum.

A restored peer is the only voter of a new cluster, so Raft alone would let it commit at once. Another peer can join the
new cluster only after giving up its old data. So once a majority of the peers in the settings have joined, too few are
left to run the old cluster.
"""

from __future__ import annotations

from typing import Final

from zmqraft.server.runtime.interface import MachineHost

#: The `Store.entry_id` of a restored state. It survives restarts and snapshots, until the first new entry is applied.
RESTORED: Final = b"restored"


def explain_wait(host: MachineHost, now: float) -> str | None:
    """Return why the leader of a restored state must not serve requests yet, or None if it may."""
    survey = host.survey(now)
    listed = {peer.id for peer in host.settings.peers}
    # A peer counts as joined only once it has acknowledged an entry. Being a member is not enough: an operator can add
    # a peer that still has its old data, and such a peer never acknowledges an entry.
    missing = listed - {host.settings.id, *survey.acknowledged}
    is_minority_missing = 2 * len(missing) < len(listed)
    if not missing or is_minority_missing:
        return None
    reason = f"the restored cluster serves no requests until a majority of {', '.join(sorted(listed))} have joined"
    with_old_data = sorted(missing & survey.foreign)
    if with_old_data:
        return (
            f"{reason}, but the data of another cluster is on {', '.join(with_old_data)}. To keep the restore, stop "
            "ALL of those peers, move their data directories away, and start them again. To abandon it, do that with "
            f"{', '.join(sorted(listed - missing))} instead"
        )
    return f"{reason}; waiting for {', '.join(sorted(missing))} to start with an empty data directory and catch up"


def explain_split(host: MachineHost, now: float) -> str | None:
    """Explain why this peer cannot be admitted, if the cause is a peer of another cluster. Otherwise, return None.

    A peer that has started without data must be *admitted* before it may vote; see docs/protocol.md, "Admission".
    """
    awaited = host.survey(now).awaited_foreign
    if not awaited:
        return None
    ids = ", ".join(sorted(awaited))
    return (
        f"started without data and cannot be admitted, because it has joined a different cluster than {ids}. This "
        "happens if an old peer is still running after a restore. Check the addresses, and delete no data. To keep the "
        f"data of {ids}, stop ALL peers of the other cluster, including this one, move their data directories away, "
        "and start them again. Otherwise, run zmqraft doctor"
    )
