"""What the blocking and the asyncio clients share: everything but the waiting."""

from __future__ import annotations

import dataclasses
import math
import warnings
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast

from zmqraft.client.arguments import (
    Bytes,
    ClientKeywords,
    ClientOptions,
    Urls,
    check_count,
    check_integer,
    deadline_after,
    parse_urls,
)
from zmqraft.client.io.driver import Driver
from zmqraft.client.io.streams import EntriesStream, EntryReader, Source, UpdatesStream
from zmqraft.client.io.updates import Update, UpdateQueue
from zmqraft.client.io.waiting import FeedQueue, InFlightLimit
from zmqraft.client.session.entries_request import EntriesRequest, LinearizableEntriesRequest, item_size
from zmqraft.client.session.requests import Request, SessionCounters, UpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.client.session.subscription import Broadcast, Feed, PeerBroadcast, Subscription, broadcast_size
from zmqraft.errors import ClosedError, ConfigurationError, LocalProtocolError
from zmqraft.protocol.entries_flow import EntriesFlow, EntriesItem
from zmqraft.protocol.frames import encode_request_id

if TYPE_CHECKING:
    from typing_extensions import Unpack

#: A peer that does not lead publishes nothing. After this time, a subscriber asks it for its url again.
_PEER_SILENCE_S = 5.0
#: A client asks the leader this often who the members are. Those that it knew may all leave.
_MEMBERS_INTERVAL_S = 10.0

_T = TypeVar("_T")


class PendingRequest:
    """What the futures of both kinds of clients have in common. A future is the sink of its request."""

    #: Reset when the request ends, so that a future that is kept does not keep them in memory. An update has no request
    #: before it is sent, and may share it with others.
    _client: ClientBase | None = None
    _request: Request | None = None
    #: What this adds to the updates in flight, in bytes.
    _size = 0

    def ended(self) -> None:
        """Forget the request, which is no longer under way. Called where the session runs."""
        client, self._client, self._request = self._client, None, None
        if client is not None and self._size:
            client._limit.release(self._size)

    def cancelled_by_caller(self) -> None:
        """Cancel the request, unless it has ended."""
        if (client := self._client) is not None:
            client._driver.call_if_open(self._cancel)

    def _cancel(self, _now: float) -> None:
        if self._client is not None:
            if self._request is not None:
                self._request.abandon(self._client._session)
            self.ended()


class _Futures:
    """The sink of updates that are sent together, each with its future."""

    def __init__(self, futures: Sequence[Any]) -> None:
        self._futures = futures

    def begin(self, request: Request, /) -> None:
        for future in self._futures:
            future._request = request

    def split(self, requests: Sequence[UpdateRequest], /) -> Sequence[UpdateRequest]:
        wanted = []
        for future, request in zip(self._futures, requests, strict=True):
            if future._client is not None:
                future._request, request.sink = request, future
                wanted.append(request)
        return wanted

    def set_result(self, result: int, /) -> None:
        client, size, count = None, 0, 0
        for index, future in enumerate(self._futures, result - len(self._futures) + 1):
            if future._client is not None:  # it was not cancelled
                client, size, count = future._client, size + future._size, count + 1
                future._client = future._request = None
                future.resolve(index)
        if client is not None:
            client._limit.release(size, count)

    def set_exception(self, exception: BaseException, /) -> None:
        for future in self._futures:
            if future._client is not None:
                future.set_exception(exception)


class _FutureQueue(UpdateQueue):
    """The updates that have futures."""

    def _take(self) -> list[Update]:
        # Those that were cancelled meanwhile have no client any more.
        return [update for update in super()._take() if update[3]._client is not None]

    def sink_for(self, updates: Sequence[Update]) -> _Futures:
        return _Futures([future for _, _, _, future in updates])


class ClientBase:
    """A session with its driver, and the requests that the clients send."""

    #: The class that differs between blocking and asyncio clients.
    _driver_type: ClassVar[type[Driver]]
    _follows_leader: ClassVar[bool] = False
    _closed = True

    def __init__(self, urls: Urls, options: ClientOptions | None = None, **keywords: Unpack[ClientKeywords]) -> None:
        """``urls`` are the urls of some peers: one, several, (id, url) pairs, or a dictionary of urls by id. The client
        finds the others by itself.

        A url is ``host``, ``host:port`` or ``tcp://host:port``. The default port is 8047. A client of a single peer
        takes only one. The keyword arguments are the fields of `ClientOptions`, and change ``options`` if both are
        given. Raises ConfigurationError. An asyncio client raises RuntimeError if no event loop is running.
        """
        self._options = options = dataclasses.replace(options or ClientOptions(), **keywords)
        self._secret = options.secret_bytes
        self._session = ClientSession(
            parse_urls(urls, options),
            secret=self._secret,
            timeout=options.rpc_timeout,
            grace_delay_s=options.election_grace_delay,
            heartbeat_s=options.heartbeat_interval,
            members_interval_s=_MEMBERS_INTERVAL_S if self._follows_leader else math.inf,
            follows_leader=self._follows_leader,
        )
        self._driver = self._driver_type(self._session, options)
        self._limit = InFlightLimit(self._driver, options.in_flight_max, options.in_flight_size_max)
        self._updates = _FutureQueue(self._driver, self._session)
        self._closed = False

    @property
    def counters(self) -> SessionCounters:
        """What has happened so far: dropped replies, repeated requests, searches for the leader."""
        return dataclasses.replace(self._session.counters)

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def set_urls(self, urls: Urls) -> None:
        """Replace the urls that were passed to the client, and forget the peers that it has found by itself.

        If the client is connected to another peer, it leaves it, and repeats pending requests at the new ones. Raises
        ConfigurationError and ClosedError.
        """
        peers = parse_urls(urls, self._options)
        self._session.check_seeds(peers)
        self._driver.call(partial(self._session.set_seeds, peers))

    def _close(self) -> None:
        self._closed = True
        self._limit.close()
        self._driver.close()

    def _deadline(self, timeout: float | None) -> float:
        if timeout is not None:
            return deadline_after(timeout, self._driver.now())
        default_s = self._options.timeout
        return math.inf if default_s is None else deadline_after(default_s, self._driver.now())

    def _ask(self, request: Request, timeout: float | None) -> Any:
        """Send a request, and return a future of its result."""
        request.deadline = self._deadline(timeout)
        return self._start(request)

    def _start(self, request: Request) -> Any:
        future = self._driver.new_future()
        future._client, future._request, request.sink = self, request, cast(Any, future)
        try:
            self._driver.call(partial(self._session.start, request))
        except BaseException:
            future.ended()
            raise
        return future

    def _new_update(self, request_id: bytes | None, data: object, timeout: float | None) -> Update:
        """Raises LocalProtocolError if the data is not bytes, empty or too large, or the id does not have 12 bytes."""
        if not isinstance(data, (bytes, bytearray, memoryview)):
            raise LocalProtocolError(f"the data of an update must be bytes, not {type(data).__name__}")
        content = bytes(data)
        if not content:
            raise LocalProtocolError("the update is empty, and peers ignore those: send at least one byte")
        if len(content) > self._options.data_size_max:
            raise LocalProtocolError(
                f"the update has {len(content)} bytes, but this client sends at most {self._options.data_size_max}"
            )
        return encode_request_id(request_id) if request_id else None, content, self._deadline(timeout), None

    async def _submit(self, request_id: bytes | None, data: Bytes, timeout: float | None) -> Any:
        """Wait until there is room for an update, send it, and return a future of its index."""
        request_id, content, deadline, _ = self._new_update(request_id, data, timeout)
        size = len(content)
        if not self._limit.take(size):
            await self._limit.acquire(size, deadline)
        future = self._driver.new_future()
        future._client, future._size = self, size
        self._updates.put((request_id, content, deadline, future))
        return future

    def _stream_updates(self, source: Source, in_flight: int, timeout: float | None) -> UpdatesStream:
        check_count("in_flight", in_flight)
        self._deadline(timeout)
        if self._closed:
            raise ClosedError("the client is closed")

        def make(item: object) -> Update:
            request_id, data = item if isinstance(item, tuple) and len(item) == 2 else (None, item)
            return self._new_update(request_id, data, timeout)

        return UpdatesStream(self._driver, self._session, self._limit, source, make, in_flight)

    def _stream_entries(
        self,
        previous_index: int,
        count: int | None,
        snapshot_offset: int | None,
        linearizable: bool,
        timeout: float | None,
    ) -> EntriesStream:
        check_integer("previous_index", previous_index, 0)
        if count is not None:
            check_integer("count", count, 1)
        if snapshot_offset is not None:
            check_integer("snapshot_offset", snapshot_offset, 0)
        kind = LinearizableEntriesRequest if linearizable else EntriesRequest
        request = kind(self._secret, EntriesFlow(previous_index, count, snapshot_offset))
        request.deadline = self._deadline(timeout)
        return EntriesStream(self._driver, self._session, request)

    def __del__(self) -> None:
        if self._closed:
            return
        try:
            warnings.warn(f"{self!r} was not closed", ResourceWarning, source=self, stacklevel=2)
        finally:  # even if warnings are turned into errors
            driver = self._driver
            driver.call_from_collector(lambda _: driver.close())

    def __repr__(self) -> str:
        state = "closed" if self._closed else f"of {self._session.url or 'no peer yet'}"
        return f"<{type(self).__name__} {state}>"


class ClusterClientBase(ClientBase):
    """What both `ZmqRaftClient` have in common."""

    _follows_leader = True

    @property
    def leader_url(self) -> str | None:
        """The url of the leader, or None while it is not known."""
        return self._session.url if self._session.ready else None

    def add_urls(self, urls: Urls) -> None:
        """Add peers to those that were passed to the client. Raises ConfigurationError and ClosedError."""
        peers = parse_urls(urls, self._options)
        self._driver.call(lambda _: self._session.add_seeds(peers))


class _Subscriber(ClientBase):
    """Emits events. Callbacks run where the client does: in its thread or in the event loop."""

    _feed: Feed

    def on(self, event: str, callback: Callable[..., object]) -> Callable[..., object]:
        """Call ``callback`` with the event's values each time it is emitted. Return the callback, for `off`."""
        return self._feed.on(event, callback)

    def once(self, event: str, callback: Callable[..., object]) -> Callable[..., object]:
        """Call ``callback`` only the next time that the event is emitted. Return what to pass to `off`."""
        return self._feed.once(event, callback)

    def off(self, event: str, callback: Callable[..., object]) -> None:
        """Stop calling ``callback``. Does nothing if it is not registered."""
        self._feed.off(event, callback)

    def _follow(self, queue: FeedQueue[Any], feed: Feed) -> None:
        self._feed = queue.feed = feed
        self._driver.follow(feed)

    async def _unless_closed(self, reading: Awaitable[_T]) -> _T:
        """End an iteration when the subscriber is closed. Its other methods raise ClosedError then."""
        try:
            return await reading
        except ClosedError:
            if not self._closed:
                raise
            raise StopAsyncIteration from None


class SubscriberBase(_Subscriber):
    """What both `ZmqRaftSubscriber` have in common."""

    _feed: Subscription

    def __init__(
        self,
        urls: Urls,
        options: ClientOptions | None = None,
        *,
        last_index: int = 0,
        consumer: str | None = None,
        **keywords: Unpack[ClientKeywords],
    ) -> None:
        """``last_index`` is the index of the last entry that you already have.

        With the name of a ``consumer``, the cluster keeps the entries that you have not reported with `done`, even
        while your program does not run.

        For the other arguments, see `ZmqRaftClient`.
        """
        check_integer("last_index", last_index, 0)
        super().__init__(urls, options, **keywords)
        options = self._options
        queue: FeedQueue[EntriesItem] = FeedQueue(self._driver, item_size, options.buffer_size_max)
        self._reader = EntryReader(queue, last_index)
        feed = Subscription(
            self._session,
            queue,
            last_index=last_index,
            silence_s=options.broadcast_timeout,
            retry_delay_s=options.election_grace_delay,
            buffer_size_max=options.buffer_size_max,
            consumer=consumer,
        )
        self._follow(queue, feed)

    def done(self, index: int) -> None:
        """Note that this consumer does not need the entries up to ``index`` any more. The cluster hears of it soon.

        Raises ConfigurationError if the subscriber has no name as a consumer.
        """
        check_integer("index", index, 0)
        if not self._feed.is_consumer:
            raise ConfigurationError(
                "this subscriber is not a consumer, so the cluster keeps no entries for it: pass consumer=, a name"
            )
        self._feed.done_index = index

    @property
    def last_index(self) -> int:
        """The index of the last entry that was returned, or of a snapshot whose last chunk was returned."""
        return self._reader.last_index

    @property
    def last_update_log_index(self) -> int:
        """The highest index of an update that was made through this subscriber, or 0.

        When `last_index` has reached it, the caller has seen all of its own updates.
        """
        return self._session.last_update_index

    @property
    def is_fresh(self) -> bool:
        """Whether everything that the cluster is known to have applied was returned."""
        return self._feed.is_fresh and self.last_index >= self._feed.position


class PeerSubBase(_Subscriber):
    """What both `ZmqRaftPeerSub` have in common."""

    def __init__(self, urls: Urls, options: ClientOptions | None = None, **keywords: Unpack[ClientKeywords]) -> None:
        """Take the same arguments as `ZmqRaftPeerClient`."""
        super().__init__(urls, options, **keywords)
        size_max = self._options.buffer_size_max
        self._queue: FeedQueue[Broadcast] = FeedQueue(self._driver, broadcast_size, size_max)
        feed = PeerBroadcast(self._session, self._queue, silence_s=_PEER_SILENCE_S, buffer_size_max=size_max)
        self._follow(self._queue, feed)
