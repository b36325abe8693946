"""Links in virtual time, which behave like a DEALER socket connected to a ROUTER socket over TCP.

An endpoint is the id of a process, or "id/number" if the process has several connections to the same peer. Within a
connection, messages arrive in order or not at all. If it breaks, the last messages in both directions are
lost. The next connection has a new identity, and may overtake messages of the old one that the receiver has not read
yet. Messages change places in no other way.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

__all__ = ["Link", "Network"]

Frames = list[bytes]
#: How long an idle process takes to notice a message, in seconds. Everything that arrives meanwhile shares one turn.
_WAKE_UP_S = 0.001


@dataclass(slots=True)
class _Connection:
    """One connection of a link. After it breaks, only the first ``limit`` messages arrive."""

    number: int
    #: The identity that the ROUTER sees, and the process that has that ROUTER. The first message determines both.
    identity: bytes = b""
    receiver: str = ""
    #: Whether all messages vanish, and neither end is told.
    is_half_open: bool = False
    sent: int = 0
    limit: int | None = None
    #: The times of the latest messages. No later message arrives before them.
    request_at: float = 0.0
    reply_at: float = 0.0
    arrived: int = 0


@dataclass(slots=True)
class Link:
    """The link from the DEALER of ``source`` to the ROUTER of ``target``."""

    source: str
    target: str
    connection: _Connection
    #: The process of the DEALER.
    host: str
    #: The time of the latest message from the DEALER.
    sent_at: float = -1.0
    #: The messages that wait for the end of a cut: whether it is a reply, the frames, and the connection.
    stalled: deque[tuple[bool, Frames, _Connection]] = field(default_factory=deque)


class Network:
    """All links of a cluster. Set the attributes to cause faults."""

    def __init__(
        self,
        random: Random,
        clock: Callable[[], float],
        at: Callable[[float, Callable[[], None]], None],
        on_request: Callable[[str, Frames], None],
        on_reply: Callable[[str, str, Frames], None],
    ) -> None:
        """``clock`` returns the time, and ``at`` schedules an action. Requests go to ``on_request(target, [identity,
        *frames])``, replies to ``on_reply(source, target, frames)``."""
        self._random = random
        self._clock = clock
        self._at = at
        self._on_request = on_request
        self._on_reply = on_reply
        self._links: dict[tuple[str, str], Link] = {}
        self._link_by_identity: dict[bytes, Link] = {}
        # When each receiver notices the messages that arrive just before.
        self._wakes_at: dict[str, float] = {}
        #: The latency of a message, in seconds.
        self.delay_min = 0.0005
        self.delay_max = 0.001
        #: The probabilities that a message breaks its connection, that a reply is dropped, and that a message arrives
        #: twice.
        self.loss = 0.0
        self.reply_loss = 0.0
        self.duplicates = 0.0
        #: The additional latency of one-way links, (from, to), in seconds.
        self.slow: dict[tuple[str, str], float] = {}
        #: The one-way links, (from, to), on which nothing arrives until the cut ends.
        self.cut: set[tuple[str, str]] = set()
        #: How often each fault has affected a message.
        self.counts: Counter[str] = Counter()
        #: Where new connections of a link, (source, target), lead instead, as with a stale DNS record.
        self.misrouted: dict[tuple[str, str], str] = {}
        #: How many bytes per second a process can send, if that is limited, and how many it has sent at that rate.
        self.bandwidth: dict[str, float] = {}
        self.sent_sizes: Counter[str] = Counter()
        self._busy_until: dict[str, dict[bytes, float]] = {}
        #: Returns the identity of a new connection from a source to a target, or None to have one made up.
        self.routing_id: Callable[[str, str], bytes | None] = lambda source, target: None
        #: Called with the source and the target when a connection has broken.
        self.on_break: Callable[[str, str], None] = lambda source, target: None
        #: A filter for tests. It gets whether the message is a reply, the source, the target and the frames, and
        #: returns whether the message may pass.
        self.filter: Callable[[bool, str, str, Frames], bool] | None = None

    def link(self, source: str, target: str) -> Link:
        """Return a link, and create it if necessary."""
        pair = (source, target)
        link = self._links.get(pair)
        if link is None:
            link = self._links[pair] = Link(source, target, _Connection(1), source.partition("/")[0])
        return link

    def _connect(self, link: Link) -> None:
        connection, source, target = link.connection, link.source, link.target
        connection.identity = self.routing_id(source, target) or f"{source}>{target}#{connection.number}".encode()
        connection.receiver = self.misrouted.get((source, target), target)
        self.counts["misrouted"] += connection.receiver != target
        self._link_by_identity[connection.identity] = link

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, source: str, target: str, frames: Frames, *, keep: bool = True) -> None:
        """Send a message from a DEALER. If ``keep`` is false and the DEALER already has a message from this moment,
        drop it, as with a high-water mark of 1."""
        link = self.link(source, target)
        if link.sent_at == self._clock() and not keep:
            return
        link.sent_at = self._clock()
        if not link.connection.identity:
            self._connect(link)
        if self.filter is not None and not self.filter(False, source, target, frames):
            return
        if self.loss and self._random.random() < self.loss:
            self.counts["broken"] += 1
            self.reset(source, target)
            return
        self._pass(link, False, frames, link.connection)
        if self.duplicates and self._random.random() < self.duplicates:
            # As if the sender had repeated the message after a timeout.
            self.counts["duplicated"] += 1
            self._pass(link, False, frames, link.connection)

    def reply(self, identity: bytes, frames: Frames) -> None:
        """Send a message from a ROUTER to the connection with this identity, if it still exists."""
        link = self._link_by_identity.get(identity)
        if link is None or link.connection.identity != identity:
            return
        if self.filter is not None and not self.filter(True, link.source, link.target, frames):
            return
        if self.reply_loss and self._random.random() < self.reply_loss:
            self.counts["dropped"] += 1
            return
        self._pass(link, True, frames, link.connection)

    def _pass(self, link: Link, is_reply: bool, frames: Frames, connection: _Connection) -> None:
        way = (connection.receiver, link.host) if is_reply else (link.host, connection.receiver)
        if connection.is_half_open:
            self.counts["vanished"] += 1
            return
        if way in self.cut or (link.stalled and any(item[0] is is_reply for item in link.stalled)):
            self.counts["stalled"] += 1
            link.stalled.append((is_reply, frames, connection))
            return
        delay = self._random.uniform(self.delay_min, self.delay_max) + self.slow.get(way, 0.0)
        if delay > 0.01:
            self.counts["delayed"] += 1
        at = self._transmit(way[0], connection, frames) + delay
        if is_reply:
            at = connection.reply_at = max(self._noticed_at(link.source, at), connection.reply_at)

            def reply_arrives() -> None:
                if link.connection is connection:
                    self._on_reply(link.source, link.target, frames)

            self._at(at, reply_arrives)
            return
        at = connection.request_at = max(self._noticed_at(connection.receiver, at), connection.request_at)
        connection.sent += 1
        number = connection.sent

        def arrives() -> None:
            if connection.limit is not None and number > connection.limit:
                return
            connection.arrived = number
            if link.connection is not connection and link.connection.arrived:
                self.counts["overtaken"] += 1
            self._on_request(connection.receiver, [connection.identity, *frames])

        self._at(at, arrives)

    def _transmit(self, sender: str, connection: _Connection, frames: Frames) -> float:
        """Return when the last byte of a message has left. Busy connections of a process share its bandwidth."""
        now = self._clock()
        if sender not in self.bandwidth:
            return now
        size = sum(map(len, frames))
        self.sent_sizes[sender] += size
        busy = self._busy_until[sender] = {key: at for key, at in self._busy_until.get(sender, {}).items() if at > now}
        begins, seconds = busy.pop(connection.identity, now), size / self.bandwidth[sender]
        shared = sum(min(max(at - begins, 0.0), seconds) for at in busy.values())
        busy[connection.identity] = begins + seconds + shared
        return busy[connection.identity]

    def _noticed_at(self, receiver: str, at: float) -> float:
        """Return when a message is noticed that arrives at a time."""
        wakes_at = self._wakes_at.get(receiver, -1.0)
        if not at <= wakes_at <= at + _WAKE_UP_S:
            wakes_at = self._wakes_at[receiver] = at + _WAKE_UP_S
        return wakes_at

    # --- connections --------------------------------------------------------------------------------------------------

    def reset(self, source: str, target: str) -> None:
        """Break the connection, and tell its source."""
        self.close(source, target)
        self.on_break(source, target)

    def forget(self, process_id: str, noticed_after: float | None) -> None:
        """Make the connections of a process half-open. After so many seconds, if ever, they break."""
        for link in self._links.values():
            connection = link.connection
            if process_id in (link.host, connection.receiver or link.target):
                connection.is_half_open = True
                if noticed_after is not None:
                    self._at(self._clock() + noticed_after, partial(self._expire, link, connection))

    def _expire(self, link: Link, connection: _Connection) -> None:
        if link.connection is connection:
            self.reset(link.source, link.target)

    def close(self, source: str, target: str) -> None:
        """End the connection and open a new one. Only the first of the messages on the way still arrive."""
        link = self.link(source, target)
        old = link.connection
        old.limit = self._random.randint(old.arrived, old.sent)
        link.stalled.clear()
        link.connection = _Connection(old.number + 1)

    def reset_all(self, peer_id: str) -> None:
        """Break all connections of a process that has ended. Nothing reaches it, and some of what it sent is lost."""
        for (source, target), link in self._links.items():
            if link.connection.receiver == peer_id:
                # The messages to the process are lost with it.
                old = link.connection
                self.reset(source, target)
                old.limit = old.arrived
            elif link.host == peer_id:
                self.reset(source, target)

    def heal(self, *, breaking: float = 0.0) -> None:
        """End every cut. Waiting messages arrive, unless their connection breaks, with the probability ``breaking``."""
        self.cut.clear()
        for link in self._links.values():
            if not link.stalled:
                continue
            if breaking and self._random.random() < breaking:
                self.reset(link.source, link.target)
                continue
            waiting, link.stalled = link.stalled, deque()
            for is_reply, frames, connection in waiting:
                self._pass(link, is_reply, frames, connection)
