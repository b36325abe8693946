"""The blocking clients. Start with `ZmqRaftClient`.

Each method sends one request of docs/protocol.md, "Messages". If an update raises RequestTimeoutError, it may or may
not be in the log; repeat it with the same request id.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from typing import Any, Generic, TypeVar, cast

from zmqraft.client.arguments import Bytes
from zmqraft.client.io import streams
from zmqraft.client.io.base import ClientBase, ClusterClientBase, PeerSubBase, SubscriberBase
from zmqraft.client.io.io_thread import IoThread
from zmqraft.client.io.waiting import iterate, next_item, run
from zmqraft.client.session.entries_request import ReadIndexRequest
from zmqraft.client.session.requests import (
    BroadcastUrlRequest,
    ClusterInfo,
    ClusterInfoRequest,
    ConfigUpdateRequest,
    ConsumerRequest,
    LogInfo,
    LogInfoRequest,
    MessageRequest,
    ProtocolRequest,
    Request,
)
from zmqraft.client.session.subscription import Broadcast
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import SnapshotChunk
from zmqraft.protocol.request_id import new_request_id
from zmqraft.protocol.schema import FramesProtocol

_T = TypeVar("_T")
_Client = TypeVar("_Client", bound="BlockingClient")
_Stream = TypeVar("_Stream", bound="_BlockingStream[Any]")


class _BlockingStream(Generic[_T]):
    """Runs an async stream without an event loop."""

    def __init__(self, stream: streams.Stream[_T]) -> None:
        self._async_stream = stream

    def __iter__(self: _Stream) -> _Stream:
        return self

    def __next__(self) -> _T:
        try:
            return next_item(self._async_stream.__anext__())
        except Exception:
            raise
        except BaseException:
            self.close()  # an interrupt can strike anywhere, and an item may be lost
            raise

    def close(self) -> None:
        """End the stream, and what is under way for it. May be called twice, and in any thread."""
        run(self._async_stream.close())

    def __enter__(self: _Stream) -> _Stream:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class EntriesStream(_BlockingStream["LogEntry | SnapshotChunk"]):
    """An iterator over log entries, as returned by ``request_entries``.

    Entries come in the order of the log, without gaps or duplicates, even if the leader is lost on the way. If the log
    does not reach back far enough, the chunks of a snapshot come first. The stream ends at the entry that was applied
    last when the request arrived.

    A stream has one consumer. `close` may be called from any thread, and a waiting consumer then raises ClosedError.
    Close a stream that you do not read to its end, using ``with`` or `close`.

    Iterating raises RequestTimeoutError after the deadline, NotLeaderError if this is a client of a single peer that
    does not lead, OutOfOrderError if the peer left something out, and ClosedError if the client or the stream is
    closed.
    """

    def __init__(self, stream: streams.EntriesStream) -> None:
        super().__init__(stream)
        self._stream = stream

    @property
    def last_index(self) -> int:
        """The index of the last entry that was returned, or of a snapshot whose last chunk was returned.

        To continue after an error, request another stream with this as the previous index.
        """
        return self._stream.last_index

    def __next__(self) -> LogEntry | SnapshotChunk:
        entry = self._stream.next_entry()
        return super().__next__() if entry is None else entry

    def batches(self) -> Iterator[EntryBatch | SnapshotChunk]:
        """Iterate over batches of entries, and chunks, as they arrive. You may mix this with iterating over entries."""
        return iterate(self._stream.next_batch)


class UpdatesStream(_BlockingStream[int]):
    """An iterator over the indexes of updates, in the order of the updates. Returned by ``request_updates``.

    Nothing is sent before the first index is requested. A stream has one consumer. `close` may be called from any
    thread, and a waiting consumer then raises ClosedError. Close a stream that you do not read to its end, using
    ``with`` or `close`. That cancels the updates under way, which may or may not get into the log.
    """

    def __init__(self, stream: streams.UpdatesStream) -> None:
        super().__init__(stream)
        self._stream = stream

    def __next__(self) -> int:
        index = self._stream.next_index()
        return super().__next__() if index is None else index


class BlockingClient(ClientBase):
    """A client with its own I/O thread. Thread-safe. Close it, using ``with`` or `close`."""

    _driver_type = IoThread
    _driver: IoThread

    def close(self) -> None:
        """Stop the thread and close the sockets. Pending requests fail with ClosedError. May be called twice."""
        self._close()

    def request(
        self,
        protocol: FramesProtocol,
        *values: Any,
        request_id: bytes | None = None,
        timeout: float | None = None,
    ) -> tuple[Any, ...]:
        """Send one message of `Protocols`, and return the values of the first reply, unconverted.

        ``values`` are the values after the secret. ``request_id`` is for the messages that have one: RequestUpdate and
        ConfigUpdate. With None, the client creates one. The message is sent again only over a new connection, and may
        arrive more than once then. Raises LocalProtocolError if the values do not fit the message, RequestTimeoutError
        after ``timeout``, and ClosedError.
        """
        request = ProtocolRequest(protocol, self._secret, values, request_id)
        return cast("tuple[Any, ...]", self._get(request, timeout))

    def request_message(self, message_type: bytes, *frames: bytes, timeout: float | None = None) -> list[bytes]:
        """Send a message of your own type to the state machine, and return the frames of the first reply.

        Types of one byte are reserved for the protocol. Pass a deadline, because a state machine does not have to
        answer. The message is sent again only over a new connection (after the leader was lost), and may arrive more
        than once then. Raises LocalProtocolError, RequestTimeoutError and ClosedError.
        """
        return self._result(self.submit_message(message_type, *frames, timeout=timeout))

    def submit_message(self, message_type: bytes, *frames: bytes, timeout: float | None = None) -> Future[list[bytes]]:
        """Send a message like `request_message`, but return a future of the reply instead of waiting."""
        return cast("Future[list[bytes]]", self._ask(MessageRequest(self._secret, message_type, frames), timeout))

    def _get(self, request: Request, timeout: float | None) -> Any:
        return self._result(self._ask(request, timeout))

    def _result(self, future: Future[_T]) -> _T:
        """Wait for a future, and cancel it if the wait is interrupted."""
        try:
            self._driver.check_can_wait()
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def __enter__(self: _Client) -> _Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class ZmqProtocolSocket(BlockingClient):
    """Sends messages to one peer, and repeats them over a new connection if the peer is silent."""


class RaftRequests(BlockingClient):
    """The requests that `ZmqRaftClient` and `ZmqRaftPeerClient` share."""

    def request_update(self, request_id: bytes | None, data: Bytes, *, timeout: float | None = None) -> int:
        """Append ``data`` to the replicated log, wait until it is committed and applied, and return its index.

        ``request_id`` makes the update idempotent: if it is repeated with the same id within a few hours, by this
        client or another, it gets into the log only once, and the same index is returned. Create an id with
        `new_request_id`; with None, the client creates one.

        Raises RequestTimeoutError after ``timeout``. The update may or may not be in the log then; repeat it with
        the same id. Raises RequestExpiredError if the id is too old or too far in the future, NotLeaderError if this
        is a client of a single peer that does not lead, LocalProtocolError if ``data`` is empty or too large, and
        ClosedError if the client is closed.
        """
        return self._result(self.submit_update(data, request_id=request_id, timeout=timeout))

    def submit_update(
        self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None
    ) -> Future[int]:
        """Send an update like `request_update`, but return a future of its index instead of waiting.

        Many updates can be in flight. They are sent in the order in which they were submitted, and sent again in that
        order if the leader is lost. If ``in_flight_max`` of them are in flight, this call waits for room, and raises
        RequestTimeoutError after ``timeout``. An update whose future was cancelled may still get into the log.
        """
        return cast("Future[int]", run(self._submit(request_id, data, timeout)))

    def request_updates(
        self,
        updates: Iterable[Bytes | tuple[bytes | None, Bytes]],
        in_flight: int = 1024,
        *,
        timeout: float | None = None,
    ) -> UpdatesStream:
        """Append all ``updates``, and return an iterator over their indexes, in the same order.

        Each update is its data, or a pair of request id and data. The iterator takes updates from ``updates`` while
        the caller iterates, in the caller's thread, and keeps up to ``in_flight`` of them under way. So an endless
        generator is fine. But while a generator waits for its next item, no indexes are returned either; use
        `submit_update` in that case. If the leader is lost, the updates under way are sent again with the same ids,
        in the same order. ``timeout`` applies to each update.

        If an update fails for good, or ``updates`` raises, the iterator returns the indexes of all earlier updates and
        then raises the error; see `request_update`. It takes and sends nothing more. Later updates that had already
        been sent may or may not be in the log, so pass your own request ids if you want to repeat them. The same holds
        if you stop early. In that case, close the iterator, using ``with`` or ``close()``.

        This call itself raises ConfigurationError if ``in_flight`` is below 1 or the deadline is invalid, and
        ClosedError.
        """
        return UpdatesStream(self._stream_updates(streams.Source(iter(updates)), in_flight, timeout))

    def request_entries(
        self,
        previous_index: int = 0,
        *,
        count: int | None = None,
        snapshot_offset: int | None = None,
        linearizable: bool = False,
        timeout: float | None = None,
    ) -> EntriesStream:
        """Read the entries after ``previous_index``, up to the one applied last when the request arrives.

        ``count`` limits the number of entries. If the log no longer reaches back to ``previous_index``, the snapshot
        comes first. To resume an interrupted download, pass the number of bytes that you have as ``snapshot_offset``.

        With ``linearizable``, the stream contains everything that was committed before this call, even if the leader
        has just been deposed. Reading the stream can raise NotSupportedError; see `read_index`.

        ``timeout`` applies to the whole stream. This call raises LocalProtocolError and ClosedError. See
        `EntriesStream` for the errors while reading.
        """
        entries = self._stream_entries(previous_index, count, snapshot_offset, linearizable, timeout)
        return EntriesStream(entries)

    def read_index(self, *, timeout: float | None = None) -> int:
        """Return an index for a linearizable read.

        State that includes all entries up to this index reflects everything that was committed before this call. The
        leader first confirms that it still leads, with one round of messages to a majority. Concurrent reads share
        such a round.

        Raises NotSupportedError if the leader runs zmq-raft, NotLeaderError if this is a client of a single peer that
        does not lead, RequestTimeoutError and ClosedError.
        """
        return cast(int, self._get(ReadIndexRequest(), timeout))

    def submit_read_index(self, *, timeout: float | None = None) -> Future[int]:
        """Return a future of a read index; see `read_index`. Reads that are under way together share rounds."""
        return cast("Future[int]", self._ask(ReadIndexRequest(), timeout))

    def request_config(self, *, timeout: float | None = None) -> ClusterInfo:
        """Return the leader and the members of the cluster. Raises RequestTimeoutError and ClosedError."""
        return self._result(self.submit_config(timeout=timeout))

    def submit_config(self, *, timeout: float | None = None) -> Future[ClusterInfo]:
        """Return a future of what `request_config` returns."""
        return cast("Future[ClusterInfo]", self._ask(ClusterInfoRequest(self._secret), timeout))

    def request_log_info(self, *, timeout: float | None = None) -> LogInfo:
        """Return the term, indexes and sizes of a peer's log. Raises RequestTimeoutError and ClosedError."""
        return cast(LogInfo, self._get(LogInfoRequest(self._secret), timeout))

    def request_broadcast_url(self, *, timeout: float | None = None) -> str | None:
        """Return the url at which the peer publishes entries while it leads, or None if it does not publish.

        Raises RequestTimeoutError (also if the peer's state machine does not answer) and ClosedError.
        """
        return cast("str | None", self._get(BroadcastUrlRequest(self._secret), timeout))

    def request_config_update(
        self, request_id: bytes | None, peers: Iterable[tuple[str, str]], *, timeout: float | None = None
    ) -> int:
        """Change the members of the cluster to ``peers``, pairs of id and url.

        Return the index of the entry that started the change.

        ``request_id`` makes this idempotent, as in `request_update`, and the errors are the same. In addition, this
        raises ConfigUpdateRefusedError if the leader refuses the list, and ConfigUpdateInProgressError while another
        change is under way.
        """
        request = ConfigUpdateRequest(self._secret, request_id or new_request_id(), list(peers))
        return cast(int, self._get(request, timeout))

    def forget_consumer(self, name: str, *, timeout: float | None = None) -> None:
        """Keep no entries for a consumer any more, because it will not run again. See `ZmqRaftSubscriber`."""
        self._get(ConsumerRequest(self._secret, new_request_id(), name, None), timeout)


class ZmqRaftPeerClient(RaftRequests, ZmqProtocolSocket):
    """A client of a single peer. Requests that need the leader raise NotLeaderError if the peer does not lead."""


class ZmqRaftClient(ClusterClientBase, RaftRequests):
    """A client of a cluster. It finds the leader, follows it when it changes, and repeats requests that got lost."""


class ZmqRaftSubscriber(SubscriberBase, ZmqRaftClient):
    """Follows the log of a cluster: an endless iterator over the entries after ``last_index``.

    It returns entries of all types in order, without gaps or duplicates, even if leaders or messages are lost. If the
    log no longer reaches back to ``last_index``, the chunks of a snapshot come first; see `SnapshotChunk`. A
    subscriber is also a `ZmqRaftClient`, so you can send updates and all other requests through it, from any thread.

    A subscriber has one consumer. Closing it, from any thread, ends the iteration.

    Register callbacks for these events with `on`. They run in the client's thread, so they must not wait for it.

    - ``fresh`` (): everything that the cluster has applied has arrived here
    - ``stale`` (index): something is missing, or may be; ``index`` is the last one known
    - ``pulse`` (index, term, entries): the leader has published the entries up to ``index``, or a heartbeat
    - ``timeout`` (): nothing was published for ``broadcast_timeout``, so the subscriber looks for the leader
    """

    def get(self, timeout: float | None = None) -> LogEntry | SnapshotChunk:
        """Return the next entry or chunk. Raises RequestTimeoutError after ``timeout``, and ClosedError."""
        return self._reader.next_entry() or run(self._reader.entry(timeout))

    def get_batch(self, timeout: float | None = None) -> EntryBatch | SnapshotChunk:
        """Return the next entries that arrived together, or a chunk. You may mix calls of this and of `get`."""
        return run(self._reader.batch(timeout))

    def batches(self) -> Iterator[EntryBatch | SnapshotChunk]:
        """Iterate over batches of entries, and chunks, until the subscriber is closed."""
        return iterate(lambda: self._unless_closed(self._reader.batch()))

    def __iter__(self) -> Iterator[LogEntry | SnapshotChunk]:
        return self

    def __next__(self) -> LogEntry | SnapshotChunk:
        return self._reader.next_entry() or next_item(self._unless_closed(self._reader.entry()))


class ZmqRaftPeerSub(PeerSubBase, ZmqRaftPeerClient):
    """What one peer publishes while it leads: an endless iterator over (term, last applied index, entries).

    Heartbeats are messages without entries. Messages get lost if the consumer is slow or the connection breaks. If the
    entries do not follow on the previous ones, fetch the missing ones with ``request_entries``, or use
    `ZmqRaftSubscriber` instead.

    If you register a callback for ``pulse`` with `on`, it gets the messages instead of the iterator, as (index, term,
    entries). The event ``timeout`` says that nothing was published for 5 seconds.
    """

    def get(self, timeout: float | None = None) -> Broadcast:
        """Return the next message. Raises RequestTimeoutError after ``timeout``, and ClosedError."""
        return run(self._queue.get(timeout))

    def __iter__(self) -> Iterator[Broadcast]:
        return self

    def __next__(self) -> Broadcast:
        return next_item(self._unless_closed(self._queue.get()))
