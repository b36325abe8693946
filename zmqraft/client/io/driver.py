"""Drives the session and the sockets of a client.

`Driver` does everything except waiting for sockets. `IoThread` does that in a thread, for blocking clients, and
`zmqraft.asyncio.loop_driver.LoopDriver` in an event loop.
"""

from __future__ import annotations

import contextlib
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol, TypeAlias, cast

import zmq

from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.sockets import ZmqSocketBase
from zmqraft.client.session.session import ClientSession
from zmqraft.client.session.subscription import Feed
from zmqraft.constants import BROADCAST_HEAD_FRAMES
from zmqraft.errors import ClosedError, ConfigurationError
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.outgoing import Failure, set_options

_log = logging.getLogger("zmqraft.client")

#: How many messages are taken from a socket before the others get their turn.
_ITERATION_MESSAGES_MAX = 500
#: How many published messages can wait in the socket for a slow consumer. Further ones are lost.
_PUBLISHED_MAX = 1000
#: The kernel is asked at most this often whether bytes are moving, in seconds.
_PROGRESS_INTERVAL_S = 0.02
#: Room in the receive queue, in addition to two replies for each update in flight.
_RECEIVE_QUEUE_MIN = 1000

# Plain integers: the operators of pyzmq's enumerations are slow.
_READABLE = int(zmq.POLLIN)
_WRITABLE = int(zmq.POLLOUT)

#: A function that runs where the session does, and gets the current time.
Command: TypeAlias = Callable[[float], object]


class Signal(Protocol):
    """Wakes one waiting thread or coroutine."""

    def set(self) -> None:
        """End the current wait, or the next one if nobody waits now."""

    async def wait(self, deadline: float = math.inf) -> bool:
        """Wait for `set`. Return False if the deadline passes first.

        The condition may still not hold afterwards, so check it in a loop.
        """


class Driver(ABC):
    """The session and its sockets.

    Clients use only the methods in the first section.
    """

    def __init__(self, session: ClientSession, options: ClientOptions) -> None:
        #: The session's connection, and the one to the publisher.
        self.dealer: ZmqSocketBase | None = None
        self.subscriber: ZmqSocketBase | None = None
        #: One for each of ``session.others``, starting with the one that gets the next request.
        self.others: list[ZmqSocketBase] = []
        #: Whether the DEALER had no room for the next message.
        self.blocked = False
        self._session = session
        self._feed: Feed | None = None
        self._options = options
        self._keys: Keys | None = cast("Keys | None", options.keys)
        # When to advance the connections, and when to check their progress.
        self._advance_at = math.inf
        self._progress_at = -math.inf
        # When the last complete message was read from the dealer and from the subscriber.
        self._replied_at = self._published_at = -math.inf
        self._context = options.context or zmq.Context.instance()
        self._link = 0
        self._other_urls: tuple[str, ...] = ()
        self._generation = 0
        self._reported: set[tuple[str, Failure]] = set()
        session.diagnose = self._diagnose
        if options.socket_options:
            with self._context.socket(zmq.DEALER) as trial:  # if an option is wrong, raise an error here
                set_options(trial, options.socket_options)

    # --- for clients ------------------------------------------------------------------------------------------------

    @abstractmethod
    def now(self) -> float:
        """Return the session's time, in seconds."""

    @abstractmethod
    def call(self, command: Command) -> None:
        """Run ``command`` where the session runs, now or soon. Raises ClosedError after `close`."""

    @abstractmethod
    def call_soon(self, command: Command) -> None:
        """Do the same as `call`, but not before the next turn, so that more can be done at once."""

    def hurry(self) -> None:
        """Do what was left for the next turn now, and send the messages, if that helps the peers to begin earlier."""

    def call_if_open(self, command: Command) -> None:
        """Do the same as `call`, but nothing after `close`, because then all requests have ended."""
        with contextlib.suppress(ClosedError):
            self.call(command)

    def call_from_collector(self, command: Command) -> None:
        """Do the same as `call_if_open` for ``__del__``, which the garbage collector may call in any thread."""
        self.call_if_open(command)

    def follow(self, feed: Feed) -> None:
        """Drive the feed of a subscriber, too."""

        def start(_now: float) -> None:
            self._feed = feed
            if self._session.closed:
                feed.close(ClosedError("the client is closed"))

        try:
            self.call(start)
        except ClosedError as error:
            feed.close(error)

    def can_wait(self) -> bool:
        """Return whether the caller may wait. Callbacks of futures in the I/O thread must not."""
        return True

    @abstractmethod
    def new_future(self) -> Any:
        """Return a future for the outcome of a request, which is a `PendingRequest` too."""

    @abstractmethod
    def new_signal(self) -> Signal:
        """Return a signal for one waiting thread or coroutine."""

    @abstractmethod
    def close(self) -> None:
        """Close the sockets, and fail pending requests with ClosedError. May be called twice."""

    # --- for subclasses, which wait for the sockets -----------------------------------------------------------------

    @abstractmethod
    def watch(self, opened: zmq.Socket[bytes], monitor_fd: int) -> None:
        """Start to watch a new socket. When ``monitor_fd`` is readable, call `_connection_changed` and `step`."""

    @abstractmethod
    def unwatch(self, closing: zmq.Socket[bytes], monitor_fd: int) -> None:
        """Stop watching a socket, which is about to be closed."""

    def _connection_changed(self) -> None:
        self._advance_at = -math.inf

    @property
    def paused(self) -> bool:
        """Whether messages of the publisher should wait in its socket."""
        return self._feed is not None and self._feed.paused

    def step(self, now: float) -> None:
        """Do what is due, open the connections that are needed now, and send as much as there is room for."""
        if now >= self._advance_at:
            self._advance(now)
        if now >= self._progress_at:
            self._check_progress(now)
        self._session.tick(now)
        if self._feed is not None:
            self._feed.tick(now)
        self._follow()
        self._flush()

    def receive_replies(self, now: float) -> int:
        """Handle replies that have arrived, but only a limited number. Return how many there were."""
        session = self._session
        if self.dealer is None:
            return 0
        messages = self.dealer.receive_many(_ITERATION_MESSAGES_MAX)
        if messages:
            self._replied_at = now
        for frames in messages:
            if self._link != session.link:
                break  # the remaining messages come from an old connection
            session.receive(frames, now)
        return len(messages)

    def receive_hints(self, now: float) -> int:
        """Handle the answers of other peers. Return how many there were."""
        session = self._session
        if not self.others:
            return 0
        messages = [frames for other in self.others for frames in other.receive_many(_ITERATION_MESSAGES_MAX)]
        for frames in messages:
            if self._other_urls != session.others:
                break  # the session has found the leader, and later answers may be outdated
            session.receive_hint(frames, now)
        return len(messages)

    def receive_published(self, now: float) -> int:
        """Handle the messages of the publisher. Return how many there were."""
        feed, count = self._feed, 0
        if feed is None or self.subscriber is None:
            return 0
        while count < _ITERATION_MESSAGES_MAX and not feed.paused:
            if (message := self.subscriber.receive_with_entries(BROADCAST_HEAD_FRAMES)) is None:
                break
            frames, entries = message
            feed.receive(frames, now, entries)
            self._published_at = now
            count += 1
        return count

    def has_work(self) -> bool:
        """Return whether there is something to read, or room again for what is to be sent."""
        dealer, subscriber = self.dealer, self.subscriber
        if dealer is not None and dealer.events() & (_READABLE | (_WRITABLE if self.blocked else 0)):
            return True
        if self.others and any(other.events() & _READABLE for other in self.others):
            return True
        return subscriber is not None and not self.paused and bool(subscriber.events() & _READABLE)

    def next_time(self) -> float | None:
        """Return when `step` must be called at the latest, or None if nothing happens before a message arrives."""
        times = [self._session.next_time(), self._feed.next_time() if self._feed is not None else None]
        if self._advance_at < math.inf:
            times.append(self._advance_at)
        return min((t for t in times if t is not None), default=None)

    def _failed(self, cause: BaseException) -> ClosedError:
        """Log what went wrong, unless it was the caller's doing, and return an error for all pending requests."""
        if isinstance(cause, zmq.ContextTerminated):
            return ClosedError("the client's ZeroMQ context was terminated")
        _log.error("the client failed", exc_info=cause)
        error = ClosedError(f"the client failed: {cause!r}")
        error.__cause__ = cause
        return error

    def _end(self, error: ClosedError) -> None:
        """End the session and the feed with this error."""
        self._session.close(error)
        if self._feed is not None:
            self._feed.close(error)

    def _close_sockets(self) -> None:
        for owned in (self.dealer, self.subscriber, *self.others):
            if owned is not None:
                owned.close()
        self.dealer, self.subscriber, self.others = None, None, []

    def _follow(self) -> None:
        """Replace the connections that the session or the feed no longer wants."""
        session, feed = self._session, self._feed
        if self._link != session.link:
            self._link, self.blocked = session.link, False
            self._abandon(self.dealer)
            self.dealer = self._connect(session.url)
        if self._other_urls != session.others:
            self._other_urls = session.others
            self._abandon(*self.others)
            self.others = [*filter(None, map(self._connect, session.others))]
        if feed is not None and self._generation != feed.generation:
            self._generation = feed.generation
            self._abandon(self.subscriber)
            self.subscriber = self._connect(feed.url, feed.topic)

    def _abandon(self, *connections: ZmqSocketBase | None) -> None:
        for connection in filter(None, connections):
            connection.abandon(self.now())

    def _connect(self, url: str | None, topic: bytes | None = None) -> ZmqSocketBase | None:
        """Return a new DEALER connection, or a SUB connection if there is a topic."""
        if url is None:
            return None
        _log.debug("connecting to %s", url)
        options: dict[int, int | bytes] = {zmq.MAXMSGSIZE: self._options.frame_size_max}
        if topic is None:
            options[zmq.RCVHWM] = _RECEIVE_QUEUE_MIN + 2 * self._options.in_flight_max
        else:
            options.update({zmq.RCVHWM: _PUBLISHED_MAX, zmq.SUBSCRIBE: topic})
        options.update(self._options.socket_options or {})
        self._connection_changed()
        socket_type = zmq.DEALER if topic is None else zmq.SUB
        try:
            return ZmqSocketBase(socket_type, self._context, url, keys=self._keys, options=options, watcher=self)
        except ConfigurationError as error:
            # To the session, this looks like a silent peer.
            _log.warning("cannot connect to %r: %s", url, error)
            return None

    def _advance(self, now: float) -> None:
        """Let the connections handle their events, and tell the session what has happened to its own."""
        self._follow()
        session, dealer = self._session, self.dealer
        active = [*filter(None, (self.subscriber, *self.others))]
        for connection in active:
            established = connection.established
            connection.advance(now)
            if connection is self.subscriber and self._feed is not None and connection.established and not established:
                # The subscription still has to reach the publisher.
                self._feed.progressed(now + connection.setup_s)
        if dealer is not None:
            established = dealer.established
            dealer.advance(now)
            if dealer.established > established:
                session.connected(dealer.setup_s, now, again=established > 0)
                self._link = session.link
            if dealer.failure is not None:
                self.receive_replies(now)
                if self._link == session.link:
                    session.refused(now)
            # An idle client does not keep retrying. Its next message does that; see `_flush`.
            if dealer.failure is None or session.request_count:
                active.append(dealer)
        self._advance_at = min((connection.deadline for connection in active), default=math.inf)

    def _check_progress(self, now: float) -> None:
        """Keep timeouts from firing while a handshake or a large message is crossing the link."""
        self._progress_at = now + _PROGRESS_INTERVAL_S
        if self.dealer is not None and self._link == self._session.link:
            self._session.progressed(self.dealer.progress_at(self._replied_at, now))
        if self.subscriber is not None and self._feed is not None:
            self._feed.progressed(self.subscriber.progress_at(self._published_at, now))

    def _diagnose(self) -> str | None:
        """Return what was observed on the session's connection. Log it once if it is unlikely to pass."""
        dealer = self.dealer
        if dealer is None or self._link != self._session.link:
            return None
        failure = dealer.diagnose()
        if failure is Failure.NO_RESPONSE and self._session.has_heard:
            return None
        problem = dealer.explain(failure)
        never_worked = self._replied_at == -math.inf and failure in (Failure.NO_RESPONSE, Failure.UNRESOLVED)
        if (failure.is_about_keys or never_worked) and (dealer.url, failure) not in self._reported:
            self._reported.add((dealer.url, failure))
            _log.warning("%s", problem)
        return problem

    def _flush(self) -> None:
        dealer, session = self.dealer, self._session
        other = next((each for each in self.others if each.connected), None) if self.others else None
        if other is not None and (request := session.take_poll()) is not None:
            other.try_send(request)
            self.others.remove(other)
            self.others.append(other)
        if dealer is None:
            return
        while (frames := session.next_frames()) is not None:
            if not dealer.try_send(frames):
                self.blocked = dealer.connected
                self._advance_at = min(self._advance_at, dealer.deadline)
                return
            session.sent()
        self.blocked = False
