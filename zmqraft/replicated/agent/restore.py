"""What replicated objects add to the wait after a restore; see `zmqraft.server.engine.restore`."""

from __future__ import annotations

from typing import Final

from zmqraft.server.host.interface import MachineHost

#: The `Store.entry_id` of a restored state. It survives restarts and snapshots, until the first new entry is applied.
RESTORED: Final = b"restored"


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
