"""One ordered stream on three servers: zmqraft's plain log, and NATS JetStream. Both use their asyncio clients."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from enum import IntEnum
from functools import partial
from typing import Any

from bench.harness.processes import BenchError
from bench.systems.third_party import Nats
from bench.systems.zmqraft import ZmqRaft
from zmqraft.asyncio import ZmqRaftProducer, ZmqRaftSubscriber
from zmqraft.client import ClientOptions

TIMEOUT_S = 120.0
#: JetStream may have as many messages in flight as our producer has by default.
_PENDING_COUNT_MAX = ClientOptions().in_flight_max
#: JetStream drops messages if too many bytes are waiting for a stream or a client.
_PENDING_SIZE_MAX = 16 << 20
#: The messages in flight get this many acknowledgments, so that the client and the servers work in parallel.
_PENDING_BATCHES_MAX = 4

#: Sends an entry without waiting for its commit.
Send = Callable[[bytes], Awaitable[object]]
#: Takes the index of the leader and the size of an entry, and connects a producer.
Sender = Callable[[int, int], contextlib.AbstractAsyncContextManager[Send]]
#: Takes an entry, and returns whether it was the last one.
Receive = Callable[[bytes], bool]
#: Takes the index of the leader and a position, and passes on the entries after that position.
Read = Callable[[int, int, Receive], Awaitable[None]]


class _Ingest(IntEnum):
    """The operations of JetStream's fast ingest."""

    START = 0
    APPEND = 1
    END = 3


class PlainLog(ZmqRaft):
    """Peers with a broadcast. The clients find the leader by themselves."""

    def position(self) -> int:
        """Return the end of the stream."""
        with self.blocking_client() as client:
            return client.request_log_info().commit_index

    @contextlib.asynccontextmanager
    async def sender(self, leader: int, entry_size: int) -> AsyncIterator[Send]:
        """Connect a producer. The end of the block waits for all commits, and raises if one has failed."""
        async with ZmqRaftProducer(self.urls, secret=self.secret, timeout=TIMEOUT_S) as producer:
            yield producer.send

    def bulk_senders(self) -> list[Sender]:
        """Return the ways to produce at full speed, of which the fastest counts."""
        return [self.sender]

    async def subscribe(self, leader: int, position: int, receive: Receive) -> None:
        async with ZmqRaftSubscriber(self.urls, secret=self.secret, last_index=position) as subscriber:
            async for entry in subscriber:
                if entry.is_state and receive(entry.data):
                    return

    def backlog_readers(self, entry_size: int) -> list[Read]:
        """Return the ways to read a backlog, of which the fastest counts."""
        return [self.subscribe]


class JetStream(Nats):
    """A stream with file storage, and the methods of `PlainLog`. Consumers send no acknowledgments."""

    stream = "events"

    async def create_stream(self, jetstream: Any) -> None:
        await jetstream.add_stream(name=self.stream, subjects=[self.stream], num_replicas=self.size, allow_batched=True)

    def position(self) -> int:
        async def request() -> int:
            async with self._jetstream(0) as jetstream:
                return int((await jetstream.stream_info(self.stream)).state.last_seq)

        return asyncio.run(request())

    @contextlib.asynccontextmanager
    async def sender(self, leader: int, entry_size: int) -> AsyncIterator[Send]:
        async def send(data: bytes) -> None:
            if len(pending) == pending_max:
                await pending.popleft()
            pending.append(await jetstream.publish_async(self.stream, data))

        pending: deque[Awaitable[object]] = deque()
        pending_max = _pending_max(entry_size)
        async with self._jetstream(leader, dont_randomize=True) as jetstream:
            yield send
            for acknowledgment in pending:
                await acknowledgment

    @contextlib.asynccontextmanager
    async def fast_sender(self, leader: int, entry_size: int) -> AsyncIterator[Send]:
        """Use fast ingest (NATS ADR-50), in which messages share an acknowledgment. nats-py has no method for it."""

        async def publish(data: bytes, operation: _Ingest) -> None:
            nonlocal sent_count
            sent_count += 1
            await client.publish(self.stream, data, reply=f"{inbox}.{batch_count}.fail.{sent_count}.{operation}.$FI")

        async def next_reply() -> Any:
            reply = json.loads((await replies.next_msg(TIMEOUT_S)).data)
            if "error" in reply or reply.get("type") == "gap":
                raise BenchError(f"JetStream has lost or refused a message: {reply}")
            return reply

        async def send(data: bytes) -> None:
            nonlocal acknowledged_count
            await publish(data, _Ingest.APPEND if sent_count else _Ingest.START)
            if sent_count == 1:
                await next_reply()
            if sent_count % batch_count == 0:
                await asyncio.sleep(0)  # lets the client write to its socket
            while sent_count - acknowledged_count >= pending_max:
                acknowledged_count = (await next_reply())["seq"]

        sent_count = 0
        acknowledged_count = 0
        pending_max = _pending_max(entry_size)
        batch_count = pending_max // _PENDING_BATCHES_MAX
        async with self._jetstream(leader, dont_randomize=True) as jetstream:
            client = jetstream._nc
            inbox = client.new_inbox()
            replies = await client.subscribe(f"{inbox}.>")
            yield send
            await publish(b"", _Ingest.END)
            while "stream" not in await next_reply():  # Only the final acknowledgment names the stream.
                pass

    def bulk_senders(self) -> list[Sender]:
        return [self.sender, self.fast_sender]

    async def subscribe(self, leader: int, position: int, receive: Receive) -> None:
        async def on_message(message: Any) -> None:
            try:
                if receive(message.data):
                    done.set_result(None)
            except Exception as error:  # the client would swallow it
                done.set_exception(error)

        done: asyncio.Future[None] = asyncio.Future()
        async with self._jetstream(leader, dont_randomize=True) as jetstream:
            await jetstream.subscribe(self.stream, cb=on_message, ordered_consumer=True, config=_consumer(position))
            await done

    async def fetch(self, count: int, leader: int, position: int, receive: Receive) -> None:
        from nats.js.errors import ServiceUnavailableError

        async with asyncio.timeout(TIMEOUT_S), self._jetstream(leader, dont_randomize=True) as jetstream:
            subscription = await jetstream.pull_subscribe(self.stream, config=_consumer(position))
            while True:
                try:
                    messages = await subscription.fetch(count)
                except ServiceUnavailableError:
                    continue  # JetStream sometimes has no responder for a consumer that it has just created.
                for message in messages:
                    if receive(message.data):
                        return

    def backlog_readers(self, entry_size: int) -> list[Read]:
        return [self.subscribe, partial(self.fetch, _pending_max(entry_size))]


def _pending_max(entry_size: int) -> int:
    return min(_PENDING_COUNT_MAX, _PENDING_SIZE_MAX // entry_size)


def _consumer(position: int) -> object:
    from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy

    return ConsumerConfig(
        deliver_policy=DeliverPolicy.BY_START_SEQUENCE,
        opt_start_seq=position + 1,
        ack_policy=AckPolicy.NONE,
        num_replicas=1,
        mem_storage=True,
    )
