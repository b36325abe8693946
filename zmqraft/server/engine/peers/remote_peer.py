"""Everything that this peer knows about another one in its present role and term.

A new role or term starts with new objects, and so does a member that is added again. So there is never anything old to
clear.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import TypeAlias

from zmqraft.constants import PACKED_APPEND_SIZE_MAX, PEER_MESSAGE_ID_MAX
from zmqraft.core.progress import Progress
from zmqraft.protocol import EntryBatch, encode_uint
from zmqraft.server.engine.peers.fragments import OutgoingFragments
from zmqraft.server.engine.peers.snapshot_transfer import OutgoingSnapshot

#: The first frames of a message, and the entries in the frames after them.
Message: TypeAlias = "tuple[list[bytes], EntryBatch | None]"

#: How many requests may be outstanding to one of our own peers. It gets the second one while it syncs the first.
_WINDOW = 2
#: Messages grow while they occupy the link for less than half of this many seconds, and shrink if they take longer.
_TRANSFER_TIME = 0.07
#: A slow response to a whole request may be due to the disk, so it does not shrink messages below this many bytes.
_BATCH_SIZE_MIN = 64 * 1024
#: After this many seconds without a large message, the bandwidth is measured anew (as in TCP's slow start).
_BANDWIDTH_TTL = 10.0
#: A large request to a zmq-raft peer is retried with backoff, up to this many seconds apart.
_BACKOFF_MAX = 5.0
#: How often `RemotePeer.round_trip` is measured, in seconds. In between, an idle leader leaves answers unread for a
#: while, so they would seem slow.
_MEASURE_INTERVAL = 1.0
#: How long to wait before asking a peer again whether it is ours, in seconds. Doubles each time, up to the maximum.
_ASK_DELAY = 0.2
_ASK_DELAY_MAX = 60.0


class RemotePeer:
    """Another peer and the outstanding requests to it (docs/protocol.md, "Between peers"). Times are in seconds.

    A reply counts only if it has the id of an outstanding request, so late replies are dropped. Requests arrive in
    order or not at all, so a reply also answers the requests before it.
    """

    def __init__(
        self,
        peer_id: str,
        size_min: int,
        numbers: Iterator[int],
        progress: Progress | None = None,
        previous: RemotePeer | None = None,
    ) -> None:
        """``size_min`` is the smallest `append_size`. ``numbers`` yields the message ids. ``previous`` is the object
        that this one replaces."""
        self.id = peer_id
        #: What a leader knows about this peer's log. Belongs to the core.
        self.progress = progress
        self._numbers = numbers
        #: Since when responses are overdue; infinity if anything has arrived since then.
        self.silent_since: float = math.inf if previous is None else previous.silent_since
        #: The requests without an answer, oldest first: (message, timeout, bytes of entries or snapshot, send time).
        self.outstanding: deque[tuple[Message, float, int, float]] = deque()
        #: The newest of them, if it is sent in fragments.
        self.fragments: OutgoingFragments | None = None
        #: Changes with each request or fragment that is sent. A ping returns it; see `pinged`.
        self.token: int = 0 if previous is None else previous.token + 1
        #: Whether the outstanding requests are known to be lost, and whether the peer has said that it is not admitted.
        self.is_lost = self.is_recovering = False
        self._size_min = size_min
        # The round trip of an empty message, when the last response came, and when the last one to a large message did.
        self._latency = 0.0
        self._answered_at = self._loaded_at = -math.inf
        #: When the oldest outstanding request is overdue; infinity if there is none.
        self.deadline = math.inf
        #: The snapshot that is being sent. All outstanding requests are chunks of it.
        self.snapshot: OutgoingSnapshot | None = None
        #: Until when a snapshot waits for the peer to say whether it is ours; infinity if none waits.
        self.snapshot_at = math.inf
        #: How many seconds a recent answer took, including the peer's sync. None before the first one.
        self.round_trip: float | None = None
        #: When to measure that again.
        self.measure_at = -math.inf
        self.forget_capabilities()

    def forget_capabilities(self) -> None:
        """Forget whether the peer is ours, because another program may answer next under the same id."""
        #: How many bytes of entries one of our own peers takes in one message. None if it is not known to be ours.
        self.append_size_max: int | None = None
        #: How many it gets at present; see `_adapt`.
        self.append_size = self._size_min
        #: When to ask whether it is ours.
        self.ask_at = -math.inf
        self._ask_delay = _ASK_DELAY

    def ask_soon(self, now: float) -> None:
        """End the backoff of `asked` for a peer that does not respond to anything: it may just be down."""
        self.ask_at, self._ask_delay = min(self.ask_at, now + _ASK_DELAY), _ASK_DELAY

    def asked(self, now: float) -> None:
        """Note that the peer was asked whether it is ours. It need not answer."""
        self.ask_at = now + self._ask_delay
        self._ask_delay = min(2 * self._ask_delay, _ASK_DELAY_MAX)

    @property
    def is_zmqraft(self) -> bool:
        """Whether the peer is known to understand our own messages."""
        return self.append_size_max is not None

    @property
    def has_capacity(self) -> bool:
        """Whether another request may be sent before the outstanding ones are answered."""
        outstanding = len(self.outstanding)
        if not outstanding:
            return True
        if outstanding >= _WINDOW or self.fragments is not None:
            return False
        return self.is_zmqraft and (self.snapshot is None or self.snapshot.is_extended)

    def fits(self, size: int, now: float) -> bool:
        """Return whether the link is known to carry so many bytes between two heartbeats."""
        if now > self._loaded_at + _BANDWIDTH_TTL:
            self.append_size = self._size_min
        return size <= self.append_size

    def request(
        self, frames: Sequence[bytes], entries: EntryBatch | None, timeout: float, now: float, size: int = 0
    ) -> Message:
        """Add a request with ``size`` bytes of entries or snapshot, and return its message, id first."""
        message = ([encode_uint(next(self._numbers) % (PEER_MESSAGE_ID_MAX + 1)), *frames], entries)
        self.token += 1
        self.outstanding.append((message, timeout, size, now))
        if len(self.outstanding) == 1:
            self.deadline = now + timeout
        return message

    @property
    def may_resend(self) -> bool:
        """Whether a retry is simply the same message again. After a loss, large ones start over with a probe."""
        return len(self.outstanding) == 1 and not (self.is_lost and self.outstanding[0][2] > self._size_min)

    def resend(self, now: float) -> Message:
        """Return the oldest outstanding request, to be sent again."""
        message, timeout, size, sent_at = self.outstanding[0]
        if size > self._size_min:
            timeout = max(timeout, min(now - sent_at, _BACKOFF_MAX))
        self.token += 1
        self.deadline, self.is_lost = now + timeout, False
        return message

    def lost(self, now: float) -> None:
        """Note that no response to the outstanding requests will come."""
        if self.outstanding:
            self.deadline, self.is_lost = now, True

    def pinged(self, token: int, now: float) -> None:
        """Handle the response to a ping. Responses keep their order, so what was sent before and has none is lost."""
        if token == self.token:
            self.lost(now)

    def next_fragment(self, now: float) -> tuple[bytes, int, int, bytes] | None:
        """Return the message id, offset, total size and data of the fragment to send now, if any."""
        fragments = self.fragments
        if fragments is None or (fragment := fragments.take(self.append_size, now)) is None:
            return None
        self.token += 1
        self.deadline = now + self.outstanding[0][1]
        return fragments.message_id, fragment[0], fragments.size, fragment[1]

    def fragment_arrived(self, message_id: bytes, offset: int, now: float) -> None:
        """Handle the response to a fragment."""
        fragments = self.fragments
        if fragments is None or message_id != fragments.message_id or not (last := fragments.acknowledge(offset)):
            return
        size, sent_at = last
        self.token += 1
        self._latency = min(self._latency if size else math.inf, now - sent_at)
        self._adapt(size, sent_at, now, self._size_min)

    def _adapt(self, size: int, sent_at: float, now: float, size_min: int) -> None:
        """Follow the bandwidth, after a response to a message of ``size`` bytes."""
        if 2 * size > self.append_size:
            seconds = now - max(sent_at + self._latency, self._answered_at)
            if seconds < _TRANSFER_TIME / 2:
                self.append_size = min(2 * self.append_size, PACKED_APPEND_SIZE_MAX)
            elif seconds > _TRANSFER_TIME and self.append_size > size_min:
                self.append_size //= 2
        if size >= self._size_min or 2 * size > self.append_size:
            self._loaded_at = now
        self._answered_at = now

    def acknowledged_by(self, message_id: bytes) -> int:
        """Return how many outstanding requests, from the oldest on, a reply with this id answers; 0 if none."""
        for number, (message, *_) in enumerate(self.outstanding, 1):
            if message[0][0] == message_id:
                return number
        return 0

    def close_requests(self, number: int, now: float) -> None:
        """Remove the oldest requests, which are answered. The timeout of the next one starts now."""
        outstanding = self.outstanding
        _, _, size, sent_at = outstanding[0]
        if now >= self.measure_at:
            self.round_trip, self.measure_at = now - sent_at, now + _MEASURE_INTERVAL
        if 2 * size > self._size_min and self.fragments is None:
            self._adapt(size, sent_at, now, _BATCH_SIZE_MIN)
        for _ in range(number):
            outstanding.popleft()
        self.silent_since = math.inf
        if outstanding:
            self.deadline = now + outstanding[0][1]
        else:
            self.give_up()

    def give_up(self) -> None:
        """Forget all outstanding requests, so that replies to them no longer count."""
        self.outstanding.clear()
        self.deadline, self.fragments = math.inf, None
        self.is_lost = self.is_recovering = False
