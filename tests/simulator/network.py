"""A simulated network of links, each of which behaves like a DEALER connected to a ROUTER over TCP.

An endpoint is a process id, or "id/number" if a process has several connections to the same peer. A connection delivers
messages in order. When it breaks, the most recent messages in both directions are lost. The next connection has a new
identity, and may overtake unread messages of the old one. Messages are not otherwise reordered.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

__all__ = ["Link", "Network"]

Frames = list[bytes]
#: The wake-up latency of an idle process, in seconds. Messages that arrive meanwhile share one iteration.
_WAKE_UP_S = 0.001


@dataclass(slots=True)
class _Connection:
    """One connection of a link. After it breaks, only the first ``limit`` messages arrive."""

    number: int
    #: The routing identity, set by the first message.
    identity: bytes = b""
    #: The process that owns the ROUTER, set by the first message.
    receiver: str = ""
    #: Whether all messages are dropped without either end noticing.
    is_half_open: bool = False
    sent: int = 0
    limit: int | None = None
    #: The arrival times of the latest messages, which keep delivery in order.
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
    #: Messages held back by a partition, as (is_reply, frames, connection).
    stalled: deque[tuple[bool, Frames, _Connection]] = field(default_factory=deque)


class Network:
    """All links of a cluster. Set its attributes to inject faults.

    Args:
        random: The source of all random choices.
        clock: Returns the virtual time.
        call_at: Schedules an action at a virtual time.
        on_request: Called as ``on_request(target, [identity, *frames])``.
        on_reply: Called as ``on_reply(source, target, frames)``.
    """

    def __init__(
        self,
        random: Random,
        clock: Callable[[], float],
        call_at: Callable[[float, Callable[[], None]], None],
        on_request: Callable[[str, Frames], None],
        on_reply: Callable[[str, str, Frames], None],
    ) -> None:
        self._random = random
        self._clock = clock
        self._call_at = call_at
        self._on_request = on_request
        self._on_reply = on_reply
        self._links: dict[tuple[str, str], Link] = {}
        self._link_by_identity: dict[bytes, Link] = {}
        # The next wake-up time of each receiver.
        self._wakes_at: dict[str, float] = {}
        #: The range of message latencies, in seconds.
        self.delay_min = 0.0005
        self.delay_max = 0.001
        #: The probability that a request breaks its connection.
        self.loss = 0.0
        #: The probability that a response is dropped.
        self.reply_loss = 0.0
        #: The probability that a request is duplicated.
        self.duplicates = 0.0
        #: Extra latency in seconds, by directed link (from, to).
        self.slow: dict[tuple[str, str], float] = {}
        #: The directed links (from, to) that are partitioned.
        self.cut: set[tuple[str, str]] = set()
        #: The number of affected messages, by fault.
        self.counts: Counter[str] = Counter()
        #: The actual destination of new connections, by (source, target), as with a stale DNS record.
        self.misrouted: dict[tuple[str, str], str] = {}
        #: Bandwidth limits in bytes per second, by process.
        self.bandwidth: dict[str, float] = {}
        #: The bytes sent under a bandwidth limit, by process.
        self.sent_sizes: Counter[str] = Counter()
        self._busy_until: dict[str, dict[bytes, float]] = {}
        #: Returns the routing identity for a new connection from a source to a target, or None to generate one.
        self.routing_id: Callable[[str, str], bytes | None] = lambda source, target: None
        #: Called with the source and the target when a connection has broken.
        self.on_break: Callable[[str, str], None] = lambda source, target: None
        #: Called as ``filter(is_reply, source, target, frames)``. Returning False drops the message.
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
        self._link_by_identity[connection.identity] = link

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, source: str, target: str, frames: Frames, *, keep: bool = True) -> None:
        """Send a request. Without ``keep``, only the first request per instant is sent, as with an HWM of 1."""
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
        self._deliver(link, False, frames, link.connection)
        if self.duplicates and self._random.random() < self.duplicates:
            # Simulates a retransmission after a timeout.
            self.counts["duplicated"] += 1
            self._deliver(link, False, frames, link.connection)

    def reply(self, identity: bytes, frames: Frames) -> None:
        """Send a message from a ROUTER to the connection with this identity, if it still exists."""
        link = self._link_by_identity.get(identity)
        if link is None or link.connection.identity != identity:
            return
        if self.filter is not None and not self.filter(True, link.source, link.target, frames):
            return
        self.counts["replies"] += 1
        if self.reply_loss and self._random.random() < self.reply_loss:
            self.counts["dropped"] += 1
            return
        self._deliver(link, True, frames, link.connection)

    def _deliver(self, link: Link, is_reply: bool, frames: Frames, connection: _Connection) -> None:
        direction = (connection.receiver, link.host) if is_reply else (link.host, connection.receiver)
        if connection.is_half_open:
            return
        if direction in self.cut or (link.stalled and any(item[0] is is_reply for item in link.stalled)):
            self.counts["stalled"] += 1
            link.stalled.append((is_reply, frames, connection))
            return
        delay = self._random.uniform(self.delay_min, self.delay_max) + self.slow.get(direction, 0.0)
        if delay > 0.01:
            self.counts["delayed"] += 1
        arrival = self._transmit(direction[0], connection, frames) + delay
        if is_reply:
            arrival = connection.reply_at = max(self._wake_up_time(link.source, arrival), connection.reply_at)

            def deliver_reply() -> None:
                if link.connection is connection:
                    self._on_reply(link.source, link.target, frames)

            self._call_at(arrival, deliver_reply)
            return
        arrival = connection.request_at = max(self._wake_up_time(connection.receiver, arrival), connection.request_at)
        connection.sent += 1
        number = connection.sent

        def deliver_request() -> None:
            if connection.limit is not None and number > connection.limit:
                return
            connection.arrived = number
            self._on_request(connection.receiver, [connection.identity, *frames])

        self._call_at(arrival, deliver_request)

    def _transmit(self, sender: str, connection: _Connection, frames: Frames) -> float:
        """Return when transmission of a message ends. A process's busy connections share its bandwidth."""
        now = self._clock()
        if sender not in self.bandwidth:
            return now
        size = sum(map(len, frames))
        self.sent_sizes[sender] += size
        busy = self._busy_until[sender] = {
            key: end for key, end in self._busy_until.get(sender, {}).items() if end > now
        }
        start, seconds = busy.pop(connection.identity, now), size / self.bandwidth[sender]
        shared = sum(min(max(end - start, 0.0), seconds) for end in busy.values())
        busy[connection.identity] = start + seconds + shared
        return busy[connection.identity]

    def _wake_up_time(self, receiver: str, arrival: float) -> float:
        """Return when the receiver wakes up for a message that arrives at time ``arrival``."""
        wakes_at = self._wakes_at.get(receiver, -1.0)
        if not arrival <= wakes_at <= arrival + _WAKE_UP_S:
            wakes_at = self._wakes_at[receiver] = arrival + _WAKE_UP_S
        return wakes_at

    # --- connections --------------------------------------------------------------------------------------------------

    def reset(self, source: str, target: str) -> None:
        """Break the connection, and notify its source."""
        self.close(source, target)
        self.on_break(source, target)

    def make_half_open(self, process_id: str, detection_delay: float | None) -> None:
        """Make a process's connections half-open. They break after ``detection_delay`` seconds, if given."""
        for link in self._links.values():
            connection = link.connection
            if process_id in (link.host, connection.receiver or link.target):
                connection.is_half_open = True
                if detection_delay is not None:
                    self._call_at(self._clock() + detection_delay, partial(self._expire, link, connection))

    def _expire(self, link: Link, connection: _Connection) -> None:
        if link.connection is connection:
            self.reset(link.source, link.target)

    def close(self, source: str, target: str) -> None:
        """Replace the connection with a new one. Only a prefix of the messages in flight still arrives."""
        link = self.link(source, target)
        old = link.connection
        old.limit = self._random.randint(old.arrived, old.sent)
        link.stalled.clear()
        link.connection = _Connection(old.number + 1)

    def reset_all(self, peer_id: str) -> None:
        """Break all connections of a stopped process. Some of its messages in flight are lost."""
        for (source, target), link in self._links.items():
            if link.connection.receiver == peer_id:
                # Messages in flight to the process are all lost.
                old = link.connection
                self.reset(source, target)
                old.limit = old.arrived
            elif link.host == peer_id:
                self.reset(source, target)

    def heal(self, *, breaking: float = 0.0) -> None:
        """End all partitions. Each stalled connection breaks with probability ``breaking``, or else resumes."""
        self.cut.clear()
        for link in self._links.values():
            if not link.stalled:
                continue
            if breaking and self._random.random() < breaking:
                self.reset(link.source, link.target)
                continue
            waiting, link.stalled = link.stalled, deque()
            for is_reply, frames, connection in waiting:
                self._deliver(link, is_reply, frames, connection)
