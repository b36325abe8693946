"""The declaration of a peer's status: each field's name, type, description and metric.

Whoever receives a status passes it to `read_status`, and then uses typed attributes. The metrics and the reference of
the manual are derived from the same declaration.
"""

from __future__ import annotations

from zmqraft.protocol.status.objects import ObjectsStatus
from zmqraft.protocol.status.peer import ENTRIES, SECONDS, PeerStatus, read_status

__all__ = ["ENTRIES", "SECONDS", "ObjectsStatus", "PeerStatus", "read_status"]
