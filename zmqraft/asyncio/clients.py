"""The asyncio clients. They work like the blocking clients of the same names, with the same arguments and errors.

Any call can be cancelled. If you cancel a question, only the answer is lost. If you cancel an update, it may or may not
get into the log, and it is safe to repeat it with the same request id.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable
from typing import Any, TypeVar, cast

from zmqraft.asyncio.loop_driver import LoopDriver
from zmqraft.client.arguments import Bytes
from zmqraft.client.io.base import ClientBase, ClusterClientBase, PeerSubBase, SubscriberBase
from zmqraft.client.io.streams import NONE_YET, EntriesStream, Source, UpdatesStream, iterate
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
)
from zmqraft.client.session.subscription import Broadcast
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.entries_flow import SnapshotChunk
from zmqraft.protocol.request_id import new_request_id
from zmqraft.protocol.schema import FramesProtocol

__all__ = [
    "EntriesStream",
    "UpdatesStream",
    "ZmqProtocolSocket",
    "ZmqRaftClient",
    "ZmqRaftPeerClient",
    "ZmqRaftPeerSub",
    "ZmqRaftSubscriber",
]

_Client = TypeVar("_Client", bound="AsyncioClient")


class AsyncioClient(ClientBase):
    """A client that runs in the current event loop, for the coroutines of that loop. Close it with ``async with``."""

    _driver_type = LoopDriver

    async def close(self) -> None:
        """Close the sockets at once. Pending requests fail with ClosedError. May be called twice."""
        self._close()

    async def request(
        self,
        protocol: FramesProtocol,
        *values: Any,
        request_id: bytes | None = None,
        timeout: float | None = None,
    ) -> tuple[Any, ...]:
        """Send one message of `Protocols`, and return the values of the first reply.

        If this is cancelled, the peer may have acted on the message.
        """
        request = ProtocolRequest(protocol, self._secret, values, request_id)
        return cast("tuple[Any, ...]", await self._ask(request, timeout))

    async def request_message(self, message_type: bytes, *frames: bytes, timeout: float | None = None) -> list[bytes]:
        """Send a message of your own type to the state machine, and return the frames of the first reply.

        If this is cancelled, the state machine may have acted on the message.
        """
        return cast("list[bytes]", await self._ask(MessageRequest(self._secret, message_type, frames), timeout))

    async def __aenter__(self: _Client) -> _Client:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._close()


class ZmqProtocolSocket(AsyncioClient):
    """Sends messages to one peer, and repeats them over a new connection if the peer is silent."""


class RaftRequests(AsyncioClient):
    """The requests that `ZmqRaftClient` and `ZmqRaftPeerClient` share."""

    async def request_update(self, request_id: bytes | None, data: Bytes, *, timeout: float | None = None) -> int:
        """Append ``data`` to the replicated log, wait until it is committed and applied, and return its index.

        If this is cancelled while it waits for room, nothing was sent. If it is cancelled later, the client does not
        send the update again, but it may still get into the log. To be sure, repeat it with the same ``request_id``.
        For that, you have to create the id yourself, with `zmqraft.new_request_id`.
        """
        index: int = await (await self._submit(request_id, data, timeout))
        return index

    async def submit_update(
        self, data: Bytes, *, request_id: bytes | None = None, timeout: float | None = None
    ) -> asyncio.Future[int]:
        """Wait until there is room for an update, send it, and return a future of its index.

        As with any future, asyncio reports an error that is never retrieved.
        """
        return cast("asyncio.Future[int]", await self._submit(request_id, data, timeout))

    def request_updates(
        self,
        updates: Iterable[Bytes | tuple[bytes | None, Bytes]] | AsyncIterable[Bytes | tuple[bytes | None, Bytes]],
        in_flight: int = 1024,
        *,
        timeout: float | None = None,
    ) -> UpdatesStream:
        """Append all ``updates``, and return an async iterator over their indexes, in the same order.

        ``updates`` may also be an async iterable. Then indexes are returned even while its next item is not there yet.
        """
        source = _AsyncSource(aiter(updates)) if isinstance(updates, AsyncIterable) else Source(iter(updates))
        return self._stream_updates(source, in_flight, timeout)

    def request_entries(
        self,
        previous_index: int = 0,
        *,
        count: int | None = None,
        snapshot_offset: int | None = None,
        linearizable: bool = False,
        timeout: float | None = None,
    ) -> EntriesStream:
        """Read the entries after ``previous_index``, up to the one applied last when the request arrives."""
        return self._stream_entries(previous_index, count, snapshot_offset, linearizable, timeout)

    async def read_index(self, *, timeout: float | None = None) -> int:
        """Return an index for a linearizable read.

        State that includes all entries up to this index reflects everything that was committed before this call.
        """
        return cast(int, await self._ask(ReadIndexRequest(), timeout))

    async def request_config(self, *, timeout: float | None = None) -> ClusterInfo:
        """Return the leader and the members of the cluster."""
        return cast(ClusterInfo, await self._ask(ClusterInfoRequest(self._secret), timeout))

    async def request_log_info(self, *, timeout: float | None = None) -> LogInfo:
        """Return the term, indexes and sizes of a peer's log."""
        return cast(LogInfo, await self._ask(LogInfoRequest(self._secret), timeout))

    async def request_broadcast_url(self, *, timeout: float | None = None) -> str | None:
        """Return the url at which the peer publishes entries while it leads, or None if it does not publish."""
        return cast("str | None", await self._ask(BroadcastUrlRequest(self._secret), timeout))

    async def request_config_update(
        self, request_id: bytes | None, peers: Iterable[tuple[str, str]], *, timeout: float | None = None
    ) -> int:
        """Change the members of the cluster to ``peers``, pairs of id and url.

        Return the index of the entry that started the change. If this is cancelled, the change may or may not happen.
        """
        request = ConfigUpdateRequest(self._secret, request_id or new_request_id(), list(peers))
        return cast(int, await self._ask(request, timeout))

    async def forget_consumer(self, name: str, *, timeout: float | None = None) -> None:
        """Keep no entries for a consumer any more, because it will not run again. See `ZmqRaftSubscriber`."""
        await self._ask(ConsumerRequest(self._secret, new_request_id(), name, None), timeout)


class ZmqRaftPeerClient(RaftRequests, ZmqProtocolSocket):
    """A client of a single peer. Requests that need the leader raise NotLeaderError if the peer does not lead."""


class ZmqRaftClient(ClusterClientBase, RaftRequests):
    """A client of a cluster. It finds the leader, follows it when it changes, and repeats requests that got lost."""


class ZmqRaftSubscriber(SubscriberBase, ZmqRaftClient):
    """Follows the log of a cluster: an endless async iterator over the entries after ``last_index``.

    It is also a `ZmqRaftClient`, so you can send updates and all other requests through it. It has one reader at a
    time. Closing it ends the iteration, and a cancelled read loses nothing. It has the same events as
    `zmqraft.client.ZmqRaftSubscriber`.
    """

    async def get(self, timeout: float | None = None) -> LogEntry | SnapshotChunk:
        """Return the next entry or chunk. Raises RequestTimeoutError after ``timeout``, and ClosedError."""
        return await self._reader.entry(timeout)

    async def get_batch(self, timeout: float | None = None) -> EntryBatch | SnapshotChunk:
        """Return the next entries that arrived together, or a chunk. You may mix calls of this and of `get`."""
        return await self._reader.batch(timeout)

    def batches(self) -> AsyncIterator[EntryBatch | SnapshotChunk]:
        """Iterate over batches of entries, and chunks, until the subscriber is closed."""
        return iterate(lambda: self._unless_closed(self._reader.batch()))

    def __aiter__(self) -> AsyncIterator[LogEntry | SnapshotChunk]:
        return self

    async def __anext__(self) -> LogEntry | SnapshotChunk:
        return await self._unless_closed(self._reader.entry())


class ZmqRaftPeerSub(PeerSubBase, ZmqRaftPeerClient):
    """What one peer publishes while it leads: an async iterator over (term, last applied index, entries)."""

    async def get(self, timeout: float | None = None) -> Broadcast:
        """Return the next message. Raises RequestTimeoutError after ``timeout``, and ClosedError."""
        return await self._queue.get(timeout)

    def __aiter__(self) -> AsyncIterator[Broadcast]:
        return self

    async def __anext__(self) -> Broadcast:
        return await self._unless_closed(self._queue.get())


class _AsyncSource(Source):
    """The items of an async iterable. A task waits for the next one, so that indexes can be returned meanwhile."""

    def __init__(self, items: AsyncIterator[object]) -> None:
        super().__init__(iter(()))
        self._async_items = items
        self._task: asyncio.Task[object] | None = None

    def _next(self, wake: Callable[[], None]) -> object:
        if self._task is None:
            self._task = asyncio.ensure_future(_next_of(self._async_items))
            self._task.add_done_callback(lambda _: wake())
        if not self._task.done():
            return NONE_YET
        task, self._task = self._task, None
        item = task.result()
        if item is NONE_YET:
            raise StopIteration
        return item

    async def close(self) -> None:
        await super().close()
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.exception()  # otherwise asyncio reports that it was never retrieved


async def _next_of(items: AsyncIterator[object]) -> object:
    """Return the next item, or NONE_YET at the end, because a task cannot raise StopAsyncIteration."""
    try:
        return await items.__anext__()
    except StopAsyncIteration:
        return NONE_YET
