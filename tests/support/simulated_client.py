"""A real client session in the simulator, with real peer engines and faulty links, in virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from random import Random

from simulator.cluster import SECRET, SimulatedCluster
from simulator.machine import encode_command
from simulator.peer import SimulatedPeer
from support.session_driver import GRACE_S, TIMEOUT_S, Sink
from zmqraft.client.session.requests import BatchUpdateRequest, UpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.client.session.subscription import Subscription
from zmqraft.constants import REQUEST_BROADCAST_URL
from zmqraft.protocol import EntryBatch, Protocols, new_request_id


class BatchSink:
    """Distributes the outcome of a batch to one sink per update."""

    def __init__(self, sinks: Sequence[Sink]) -> None:
        self.sinks = sinks

    def split(self, requests: Sequence[UpdateRequest], /) -> Sequence[UpdateRequest]:
        for sink, request in zip(self.sinks, requests, strict=True):
            request.sink = sink
        return requests

    def set_result(self, indexes: range, /) -> None:
        for sink, index in zip(self.sinks, indexes, strict=True):
            sink.set_result(index)

    def set_exception(self, exception: BaseException, /) -> None:
        for sink in self.sinks:
            sink.set_exception(exception)


class ClusterWithClient(SimulatedCluster):
    """Three peers and a client. Set ``subscription`` to deliver the leader's broadcast to it."""

    def __init__(self, seed: int) -> None:
        super().__init__(3, seed, trace_kept=100)
        urls = [(None, self.url_of(peer_id)) for peer_id in self.ids]
        self.session = ClientSession(urls, secret=SECRET, timeout=TIMEOUT_S, grace_delay_s=GRACE_S)
        self.subscription: Subscription | None = None
        self.poll_count = 0
        self._loss_random = Random(f"{seed} published")
        self._iterate_at = math.inf
        self.start()
        self._heartbeat()

    # --- the client ---------------------------------------------------------------------------------------------------

    def update(self, request_id: bytes | None = None, *, deadline: float = math.inf) -> tuple[UpdateRequest, Sink]:
        """Start an update."""
        sink = Sink()
        request_id = request_id or new_request_id(1_800_000_000 + self.now)
        request = UpdateRequest(SECRET, request_id, encode_command("put", "key", request_id.hex()), sink, deadline)
        self.session.start(request, self.now)
        return request, sink

    def update_many(self, count: int) -> list[tuple[bytes, Sink]]:
        """Start a batch of updates. Return their request ids and sinks."""
        updates = [(new_request_id(1_800_000_000 + self.now), Sink()) for _ in range(count)]
        request_ids = [request_id for request_id, _ in updates]
        payloads = [encode_command("put", "key", request_id.hex()) for request_id in request_ids]
        request = BatchUpdateRequest(SECRET, request_ids, payloads)
        request.sink = BatchSink([sink for _, sink in updates])
        self.session.start(request, self.now)
        return updates

    def run(self, seconds: float) -> None:
        self._iterate()
        super().run(seconds)

    def _iterate(self) -> None:
        """Run one iteration of the client's driver."""
        session, subscription = self.session, self.subscription
        driven = [session] if subscription is None else [session, subscription, session]
        for each in driven:
            each.tick(self.now)
        while (frames := session.next_frames()) is not None:
            link = session.link
            self._send(session.url, f"client {link}", frames, session.receive, lambda link=link: session.link == link)
            session.mark_sent()
        others = session.poll_urls
        if others and (probe := session.take_poll()) is not None:
            self.poll_count += 1
            url = others[self.poll_count % len(others)]
            name = f"poll {self.poll_count}"
            self._send(url, name, probe, session.receive_poll_reply, lambda: session.poll_urls == others)
        at = min((at for each in driven if (at := each.next_time()) is not None), default=math.inf)
        assert at > self.now, "the client would busy-loop"
        if at < self._iterate_at:
            self._iterate_at = at
            self.call_at(at, lambda: self._due(at))

    def _due(self, at: float) -> None:
        if at == self._iterate_at:
            self._iterate_at = math.inf
            self._iterate()

    def _send(
        self,
        url: str | None,
        connection: str,
        frames: list[bytes],
        receive: Callable[[list[bytes], float], None],
        is_wanted: Callable[[], bool],
    ) -> None:
        """Send a message on a connection that does not reconnect after it breaks."""

        def replied(_peer_id: str, reply: list[bytes]) -> None:
            if is_wanted():
                receive(reply, self.now)
                self._iterate()

        (peer_id,) = (peer_id for peer_id in self.ids if self.url_of(peer_id) == url)
        self.clients[connection] = replied
        if self.network.link(connection, peer_id).connection.number == 1:
            self.network.send(connection, peer_id, frames)

    # --- the publisher ------------------------------------------------------------------------------------------------

    def on_apply(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        super().on_apply(peer, batch)
        self._publish(peer, batch)

    def _heartbeat(self) -> None:
        for peer in self.alive:
            self._publish(peer, EntryBatch.empty(peer.running.last_applied + 1))
        self.call_at(self.now + 0.5, self._heartbeat)

    def _publish(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        subscription = self.subscription
        if subscription is None or subscription.url != _published_at(peer.id) or not peer.running.raft.is_leader:
            return
        generation, term = subscription.generation, peer.running.raft.current_term
        message = Protocols.STATE_BROADCAST.encode_request(SECRET, term, batch.last_index, batch.frames())

        def arrive() -> None:
            if subscription.generation == generation:
                subscription.receive(message, self.now)
                self._iterate()

        if self._loss_random.random() >= self.network.loss:
            self.call_at(self.now + self.network.delay_max, arrive)

    def _on_request(self, target: str, frames: list[bytes]) -> None:
        if frames[2] == REQUEST_BROADCAST_URL and self.peers[target].engine is not None:
            url = Protocols.REQUEST_BROADCAST_URL.encode_response(_published_at(target))
            self.network.reply(frames[0], [frames[1], *url])
        else:
            super()._on_request(target, frames)


def _published_at(peer_id: str) -> str:
    return f"tcp://10.0.0.{peer_id}:9047"
