"""Keeps a restored cluster from serving requests while the old cluster may still have a quorum.

A restored peer is the only voter, so Raft alone would let it commit. A peer can only join it without its old data. So
once a majority of the listed peers have joined, too few are left to run the old cluster.
"""

from __future__ import annotations

from typing import Final

from zmqraft.server.runtime.interface import MachineHost

#: The `Store.entry_id` of a restored state. It survives restarts and snapshots, until the first entry replaces it.
RESTORED: Final = b"restored"


def explain_wait(host: MachineHost, now: float) -> str | None:
    """Return why the leader of a restored state must not serve requests yet, or None if it may."""
    survey = host.survey(now)
    listed = {peer.id for peer in host.settings.peers}
    # An operator can add a member that has its old data, but that one never acknowledges an entry.
    missing = listed - {host.settings.id, *survey.acknowledged}
    if not missing or 2 * len(missing) < len(listed):
        return None
    reason = f"the restored cluster serves no requests until a majority of {', '.join(sorted(listed))} have joined"
    if old := sorted(missing & survey.foreign):
        return (
            f"{reason}, but the data of another cluster is on {', '.join(old)}. To keep the restore, stop ALL of "
            "those peers, move their data directories away, and start them again. To abandon it, do that with "
            f"{', '.join(sorted(listed - missing))} instead"
        )
    return f"{reason}; waiting for {', '.join(sorted(missing))} to start with an empty data directory and catch up"


def explain_split(host: MachineHost, now: float) -> str | None:
    """Return the cause and the remedy if a peer that is not admitted waits for a peer of another cluster."""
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
