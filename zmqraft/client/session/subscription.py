"""What subscribers receive: the log of a cluster (`Subscription`), or what one peer publishes (`PeerBroadcast`).

See docs/protocol.md, "Broadcast". To drive one of them, pass what the SUB socket receives to `receive`, and then call
`tick`. `tick` also handles what the session's requests have brought.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections import deque
from typing import Any, Protocol, TypeAlias

from zmqraft.api.ready_emitter import Emitter
from zmqraft.client.session.entries_request import ITEM_OVERHEAD, EntriesRequest, item_size
from zmqraft.client.session.requests import BroadcastUrlRequest, ConsumerRequest, LogInfo, LogInfoRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.client.session.splicer import Splicer
from zmqraft.errors import (
    AccessDeniedError,
    CompactedError,
    ConfigUpdateRefusedError,
    ConfigurationError,
    RemoteProtocolError,
)
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesFlow, EntriesItem, SnapshotChunk
from zmqraft.protocol.request_id import new_request_id
from zmqraft.protocol.schema import Protocols
from zmqraft.protocol.url import parse_url, split_key

_log = logging.getLogger("zmqraft.client")

#: How long to wait for the publisher's url, in multiples of ``silence_s``. There may be no leader, or a state machine
#: that does not publish. The client asks again one ``silence_s`` later, and fetches entries once in that time.
_ANSWER_SILENCES = 5

#: How often the cluster is told what a consumer has read, in seconds. Each time costs an entry and a few writes.
_TELL_INTERVAL = 10.0
#: How often the leader may refuse that before the subscriber fails.
_REFUSALS_MAX = 30

#: Term, last applied index, and the entries up to it. A heartbeat has no entries.
Broadcast: TypeAlias = "tuple[int, int, EntryBatch]"


class FeedSink(Protocol):
    """Gets what a subscriber receives. The methods must not raise."""

    def put(self, item: Any, /) -> None:
        """Take the next item. Later, report its size to ``consumed``, alone or together with others."""

    def set_exception(self, exception: BaseException, /) -> None:
        """End, because nothing more will come."""


class Feed(Emitter, ABC):
    """What a subscriber adds to a session: it chooses the publisher for a SUB socket, and handles what arrives.

    It emits the events of subscribers.
    """

    def __init__(self, session: ClientSession, sink: FeedSink, *, silence_s: float, buffer_size_max: int) -> None:
        super().__init__()
        #: Changes whenever a new SUB socket is needed; ``url`` is where it connects to.
        self.generation = 0
        self.url: str | None = None
        self.topic = session.secret
        #: Messages that were malformed, or from a cluster whose longer secret starts with this one.
        self.malformed_messages = 0
        self._session = session
        self._sink = sink
        self._silence_s = silence_s
        self._buffer_size_max = buffer_size_max
        self._unconsumed_size = 0
        self._heard_at: float | None = None
        self._answer: _UrlAnswer | None = None

    def receive(self, frames: list[bytes], now: float, entries: EntryBatch | None = None) -> None:
        """Handle a message of the SUB socket. If ``entries`` is given, ``frames`` contains only what comes before."""
        try:
            message = _decode_broadcast(frames, self.topic, entries)
        except RemoteProtocolError:
            self.malformed_messages += 1
            return
        self._heard_at = now
        self._received(message)

    def progressed(self, at: float) -> None:
        """Note that bytes from the publisher arrived at this time, although no message is complete yet."""
        if self._heard_at is not None and at > self._heard_at:
            self._heard_at = at

    @property
    def paused(self) -> bool:
        """Whether messages should wait in the socket."""
        return False

    @abstractmethod
    def tick(self, now: float) -> None:
        """Do what is due, and handle what has arrived."""

    @abstractmethod
    def next_time(self) -> float | None:
        """Return when `tick` must be called at the latest, or None."""

    def consumed(self, size: int, now: float) -> None:
        """Make room after the consumer has taken items of ``size`` bytes in total."""
        self._unconsumed_size -= size

    def close(self, error: Exception) -> None:
        """End, because the session was closed."""
        self._sink.set_exception(error)

    @abstractmethod
    def _received(self, message: Broadcast) -> None:
        """Handle a valid message."""

    @property
    def _has_capacity(self) -> bool:
        return self._unconsumed_size < self._buffer_size_max

    def _give_out(self, item: EntriesItem | Broadcast, size: int) -> None:
        self._unconsumed_size += size
        self._sink.put(item)

    def _emit_pulse(self, message: Broadcast) -> bool:
        """Pass a message to the callbacks for ``pulse``. Return whether there are any."""
        term, last_applied, entries = message
        return self.emit("pulse", last_applied, term, entries)

    def _ask_url(self, now: float, deadline: float = math.inf) -> None:
        self._answer = _UrlAnswer()
        self._session.start(BroadcastUrlRequest(self._session.secret, self._answer, deadline), now)


class PeerBroadcast(Feed):
    """What one peer publishes while it leads. If the consumer is slow, messages wait in the socket, and get lost there.

    After ``silence_s``, it asks the peer for its url again, which may have changed. If there are callbacks for
    ``pulse``, they get the messages instead of the consumer.
    """

    @property
    def paused(self) -> bool:
        return not self._has_capacity

    def _received(self, message: Broadcast) -> None:
        if not self._emit_pulse(message):
            self._give_out(message, broadcast_size(message))

    def tick(self, now: float) -> None:
        if self._session.closed:
            return
        if self._answer is not None and self._answer.done:
            url = self._answer.valid_url()
            self._answer = None
            self._heard_at = now
            if url is not None and url != self.url:
                self.generation += 1
                self.url = url
        elif self._answer is None and (self._heard_at is None or now >= self._heard_at + self._silence_s):
            if self._heard_at is not None:
                self.emit("timeout")
            self._ask_url(now)

    def next_time(self) -> float | None:
        return None if self._answer is not None or self._heard_at is None else self._heard_at + self._silence_s


class Subscription(Feed):
    """The entries after ``last_index``, in order and without end.

    The session finds the leader and asks it for the url of its publisher, and a SUB socket connects to that. At the
    start, and whenever entries are missing, a RequestEntries stream runs until it meets the published entries. It does
    not matter why they are missing: a message was lost, the leader has changed, or entries were dropped because the
    consumer was slow. If the publisher is silent for too long, the session searches for the leader again.
    """

    def __init__(
        self,
        session: ClientSession,
        sink: FeedSink,
        *,
        last_index: int,
        silence_s: float,
        retry_delay_s: float,
        buffer_size_max: int,
        consumer: str | None = None,
    ) -> None:
        """After ``silence_s`` without a message, the publisher counts as lost. Failures are retried after
        ``retry_delay_s``. The cluster keeps entries for a ``consumer`` until `done_index`.

        About ``buffer_size_max`` bytes may wait for the consumer, and as many again may be kept beyond a gap.
        """
        super().__init__(session, sink, silence_s=silence_s, buffer_size_max=buffer_size_max)
        self._retry_delay_s = retry_delay_s
        self._splicer = Splicer(last_index, buffer_size_max)
        self._answered_link = 0
        self._length_check = _LengthCheck(0)
        self._renew = True
        self._fetch: _Fetch | None = None
        self._fetch_wanted = True
        self._fetch_at: float | None = None
        self._consumer = consumer
        #: The consumer needs only later entries.
        self.done_index = last_index
        # What the cluster knows of this, the request that tells it, and when to send the next one.
        self._told_index = -1
        self._telling: _Telling | None = None
        self._tell_at = -math.inf
        self._refusals = 0
        self._has_ended = False
        # Whether the index of the last entry in the cluster is known.
        self._is_informed = False
        #: Whether everything that the cluster has applied was passed to the sink.
        self.is_fresh = False

    @property
    def is_consumer(self) -> bool:
        """Whether the cluster keeps entries for this subscriber."""
        return self._consumer is not None

    @property
    def position(self) -> int:
        """The index of the last entry that was passed to the sink."""
        return self._splicer.position

    def _received(self, message: Broadcast) -> None:
        self._emit_pulse(message)
        self._is_informed = True
        _, last_applied, batch = message
        if last_applied > self._splicer.known_index:
            self._fetch_at = None
        self._splicer.heard_of(last_applied)
        if batch:
            self._splicer.published(batch)

    def tick(self, now: float) -> None:
        if self._session.closed or self._has_ended:
            return
        if self._consumer is not None:
            self._tick_consumer(self._consumer, now)
        self._tick_fetch(now)
        while self._has_capacity and (batch := self._splicer.take()) is not None:
            self._give_out(batch, item_size(batch))
        self._tick_publisher(now)
        self._maybe_fetch(now)
        is_fresh = self._is_informed and not self._splicer.behind
        if is_fresh is not self.is_fresh:
            self.is_fresh = is_fresh
            if is_fresh:
                self.emit("fresh")
            else:
                self.emit("stale", self._splicer.known_index)

    def next_time(self) -> float | None:
        times = [self._fetch_at] if self._fetch is None and self._fetch_needed else []
        if self._answer is None and self._heard_at is not None:
            times.append(self._heard_at + self._silence_s)
        if self._telling is None and self.done_index != self._told_index and self._consumer is not None:
            times.append(self._tell_at)
        return min((t for t in times if t is not None), default=None)

    # --- the publisher ----------------------------------------------------------------------------------------------

    def _tick_publisher(self, now: float) -> None:
        if self._answer is not None:
            if self._answer.done:
                self._answered(self._answer, now)
        elif self._heard_at is None:
            self._ask_url(now, now + _ANSWER_SILENCES * self._silence_s)
        elif now >= self._heard_at + self._silence_s:
            if self.url is not None:
                self._is_informed = False
                self.emit("timeout")
            # Perhaps only the publisher is gone. So also fetch what the leader has, and ask for its url again.
            self._renew = True
            self._fetch_wanted = True
            self._session.rediscover_leader(now)
            self._ask_url(now, now + _ANSWER_SILENCES * self._silence_s)
        elif self._session.ready and self._session.link != self._answered_link:
            self._ask_url(now, now + _ANSWER_SILENCES * self._silence_s)

    def _answered(self, answer: _UrlAnswer, now: float) -> None:
        self._answer = None
        self._heard_at = now
        # After the first answer, the fetch from the start is still running.
        self._fetch_wanted = self._fetch_wanted or answer.failed or self.generation > 0
        self._fetch_at = None
        if answer.failed:
            return
        if self._session.link != self._answered_link and self.position and not self._length_check.is_reported:
            self._length_check = _LengthCheck(self.position)
            end = now + _ANSWER_SILENCES * self._silence_s
            self._session.start(LogInfoRequest(self._session.secret, self._length_check, end), now)
        self._answered_link = self._session.link
        wanted = answer.valid_url()
        if wanted is not None and self._session.has_keys and not split_key(wanted)[1]:
            wanted = None  # This publisher is only for programs without keys, so fetch the entries instead.
        if wanted != self.url or self._renew:
            self._renew = False
            self.generation += 1
            self.url = wanted

    # --- the consumer -----------------------------------------------------------------------------------------------

    def _tick_consumer(self, name: str, now: float) -> None:
        """Tell the cluster from time to time which entries the consumer still needs."""
        telling = self._telling
        if telling is not None and telling.is_done:
            self._telling = None
            if telling.error is None:
                self._told_index, self._refusals = telling.index, 0
            else:
                # The leader may not have heard yet that the others do not run zmq-raft.
                self._refusals += isinstance(telling.error, (AccessDeniedError, ConfigUpdateRefusedError))
                self._tell_at = now + self._retry_delay_s
                if self._refusals > _REFUSALS_MAX:
                    self._end(telling.error)
        if self._telling is None and self.done_index != self._told_index and now >= self._tell_at:
            self._tell_at = now + _TELL_INTERVAL
            self._telling = telling = _Telling(self.done_index)
            self._session.start(
                ConsumerRequest(self._session.secret, new_request_id(), name, telling.index, telling, self._tell_at),
                now,
            )

    def _end(self, error: BaseException) -> None:
        self._has_ended = True
        self._sink.set_exception(error)
        if self._fetch is not None:
            self._session.cancel(self._fetch.request)

    def _missed(self, chunk: SnapshotChunk) -> CompactedError:
        return CompactedError(
            f"the entries {self.position + 1} to {chunk.index} were deleted before the consumer {self._consumer!r} has "
            "read them. To go on without them, subscribe with that last_index. To get the state of the peers at that "
            "point, subscribe without a consumer",
            chunk.index + 1,
        )

    # --- fetching what was missed -----------------------------------------------------------------------------------

    @property
    def _fetch_needed(self) -> bool:
        return self._has_capacity and (self._fetch_wanted or self._splicer.gap)

    def _maybe_fetch(self, now: float) -> None:
        if self._fetch is not None or not self._fetch_needed or (self._fetch_at is not None and now < self._fetch_at):
            return
        self._fetch_wanted = False
        self._fetch_at = now + self._retry_delay_s
        self._fetch = _Fetch(self._session, self._splicer.position)
        self._session.start(self._fetch.request, now)

    def _tick_fetch(self, now: float) -> None:
        fetch = self._fetch
        if fetch is None:
            return
        while fetch.items and self._has_capacity:
            chunk = fetch.items[0]
            if self._consumer is not None and isinstance(chunk, SnapshotChunk) and chunk.index > self.position:
                self._end(self._missed(chunk))
                return
            item = self._splicer.fetched(fetch.items.popleft())
            if item is not None:
                self._give_out(item, item_size(item))
                self._fetch_at = None
            fetch.request.consumed(self._session, now)
        gap_end = self._splicer.gap_end
        if fetch.done and not fetch.items:
            self._is_informed = self._is_informed or not fetch.failed
            self._fetch = None
        elif gap_end is not None and self._splicer.position >= gap_end:
            self._session.cancel(fetch.request)
            self._fetch = None


class _UrlAnswer:
    """The sink of a request for a publisher's url."""

    def __init__(self) -> None:
        self.done = False
        self.failed = False
        self._url: str | None = None

    def set_result(self, result: str | None, /) -> None:
        self._url = result
        self.done = True

    def set_exception(self, exception: BaseException, /) -> None:
        self.done = self.failed = True

    def valid_url(self) -> str | None:
        """Return the url, or None if there is none or it is invalid."""
        try:
            return parse_url(self._url) if self._url else None
        except ConfigurationError:
            return None


class _LengthCheck:
    """The sink of a question whether the leader's log contains everything that the subscriber has."""

    def __init__(self, position: int) -> None:
        self.is_reported = False
        self._position = position

    def set_result(self, result: LogInfo, /) -> None:
        if result.last_index < self._position:
            self.is_reported = True
            _log.warning(
                "the log of the cluster ends at entry %d, but this subscriber gets only what follows entry %d, so it "
                "will miss the entries between. If the cluster was restored or started anew, subscribe with "
                "last_index=0",
                result.last_index,
                self._position,
            )

    def set_exception(self, exception: BaseException, /) -> None:
        """Ignore it: the next leader is asked again."""


class _Telling:
    """The sink of a request that tells the cluster the index up to which a consumer has read."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.is_done = False
        self.error: BaseException | None = None

    def set_result(self, result: int, /) -> None:
        self.is_done = True

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = exception
        self.is_done = True


class _Fetch:
    """A stream of entries and its sink, which keeps items until the next tick."""

    def __init__(self, session: ClientSession, position: int) -> None:
        self.items: deque[EntriesItem] = deque()
        self.done = self.failed = False
        self.request = EntriesRequest(session.secret, EntriesFlow(position), self)

    def put(self, item: EntriesItem, /) -> None:
        self.items.append(item)

    def set_result(self, result: None, /) -> None:
        self.done = True

    def set_exception(self, exception: BaseException, /) -> None:
        self.done = self.failed = True


def broadcast_size(message: Broadcast) -> int:
    """Return roughly how much memory a message takes, in bytes."""
    return ITEM_OVERHEAD + message[2].size


def _decode_broadcast(frames: list[bytes], secret: bytes, entries: EntryBatch | None) -> Broadcast:
    """Decode a message. ``entries`` are its entries, if they have been separated from ``frames`` already.

    Raises RemoteProtocolError, also if the message has another secret. That happens because a SUB socket receives
    everything that starts with the secret, including the messages of a cluster with a longer one.
    """
    found, term, last_applied, entry_frames = Protocols.STATE_BROADCAST.decode_request(frames)
    if entries is None:
        entries = EntryBatch.from_checked_frames(0, entry_frames)
    if found != secret:
        raise RemoteProtocolError("the broadcast belongs to another cluster")
    if last_applied < len(entries):
        raise RemoteProtocolError(f"a broadcast cannot have {len(entries)} entries up to index {last_applied}")
    return term, last_applied, entries.with_first_index(last_applied - len(entries) + 1)
