"""The state of a client's connection to one peer."""

from __future__ import annotations

import enum
import math
from collections import OrderedDict, deque
from dataclasses import dataclass, field

from zmqraft.client.session.requests import Request, UpdateRequest

#: The capacity of `LateReplies`, which is twice the default number of updates in flight.
_LATE_REPLIES_MAX = 16384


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


class LateReplies(OrderedDict[bytes, set[int]]):
    """The latest updates that have ended, but may still get a reply: the hashes of their data, by request id.

    A reply names only the request id. So a late one could pass for the success of other data with that id.
    """

    def expect(self, request: Request) -> None:
        """Record a request that is ending. The reply to a batch has a message id that is never reused."""
        if isinstance(request, UpdateRequest) and request.sent_at and not request.is_batch:
            self.setdefault(request.id, set()).add(hash(request.data))
            if len(self) > _LATE_REPLIES_MAX:
                self.popitem(last=False)

    def is_ambiguous(self, request: Request) -> bool:
        """Return whether a reply with this request's id, which must be a key, may be about other data."""
        return isinstance(request, UpdateRequest) and self[request.id] != {hash(request.data)}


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
    #: The updates that have ended, but may still get a reply on this connection.
    late_replies: LateReplies = field(default_factory=LateReplies)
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
