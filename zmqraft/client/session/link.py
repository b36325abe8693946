"""The state of a client's connection to one peer."""

from __future__ import annotations

import enum
import math
from collections import deque
from dataclasses import dataclass, field

from zmqraft.client.session.requests import Request


class Phase(enum.Enum):
    """What a link is for. The only change within one link is from PROBING to READY."""

    #: No connection, because no leader is needed.
    IDLE = enum.auto()
    #: The peer has been asked whether it is the leader.
    PROBING = enum.auto()
    #: No connection, between two passes of a search that has found no leader.
    PAUSED = enum.auto()
    #: The peer gets the requests.
    READY = enum.auto()


@dataclass(slots=True, eq=False)
class Link:
    """One connection to one peer, or the time between two connections.

    A session replaces its link instead of resetting it, so nothing that it knew about one peer applies to the next.
    """

    #: Counts the links of a session. To notice a new link, keep this number, since an old link retains its outbox.
    number: int
    phase: Phase
    #: The peer to which the driver must be connected, if any.
    url: str | None = None
    #: When the probe times out (PROBING), the pause ends (PAUSED), or the next pass is due (IDLE).
    deadline: float = math.inf

    #: Messages to send, each with its request, if any. A message is skipped if its request has finished.
    outbox: deque[tuple[Request | None, list[bytes]]] = field(default_factory=deque)
    #: The `Request.sequence` of the last message that was sent.
    sequence: int = 0
    #: The probe that awaits a reply, if any.
    probe: Request | None = None
    #: URLs to poll for a new leader while the peer is unresponsive.
    polled_peers: tuple[str, ...] = ()

    #: Whether the peer has responded.
    has_response: bool = False
    #: Whether the peer is known to support the zmqraft extensions.
    is_zmqraft: bool = False
    #: Whether the peer has replied to Capabilities, and so supports ReadIndex.
    has_read_index: bool = False
    #: The cluster id that the peer has reported, if any.
    cluster_id: str | None = None
    #: The peer's id, once it has reported that it is the leader.
    leader_id: str | None = None
    #: The size limit of an update, in bytes, if the peer has reported one.
    data_size_max: float = math.inf
