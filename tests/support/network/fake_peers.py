"""Scripted peers that serve clients over real sockets. They share one log and do not run Raft.

Each peer has a ROUTER and a PUB socket in its own thread. `FakePeer.script` overrides its replies by message type.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

import zmq

from support.command import WAIT_TIMEOUT_S, free_ports
from zmqraft.constants import REQUEST_ENTRIES_PIPELINES
from zmqraft.protocol import EntryType, LogEntry
from zmqraft.protocol.frames import decode_uint
from zmqraft.protocol.packing import unpack
from zmqraft.protocol.schema import Protocols

SECRET = b"secret"

Frames: TypeAlias = "list[bytes]"
#: Takes the frames after the secret, and returns the replies.
Script: TypeAlias = "Callable[[Frames], list[Frames]]"


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


class FakePeers:
    def __init__(self, count: int, secret: bytes) -> None:
        self.secret = secret
        self.lock = threading.RLock()
        self.leader: str | None = "1"
        self.log: list[LogEntry] = []
        self.index_by_id: dict[bytes, int] = {}
        #: Whether the peers advertise the zmqraft extensions, such as batched updates.
        self.is_zmqraft = False
        self.entries_per_reply = 100
        self.first_index = 1
        self.snapshot = b""
        self.peers = {str(n): FakePeer(self, str(n)) for n in range(1, count + 1)}

    @property
    def urls(self) -> list[str]:
        return [peer.url for peer in self.peers.values()]

    @property
    def peer_list(self) -> list[list[str]]:
        return [[peer_id, peer.url] for peer_id, peer in self.peers.items()]

    def __getitem__(self, peer_id: str) -> FakePeer:
        return self.peers[peer_id]

    def commit(self, data: bytes, request_id: bytes | None = None, *, publish: bool = True) -> int:
        """Append and publish an entry, unless its id is a duplicate. Return its index."""
        with self.lock:
            index = len(self.log) + 1
            if request_id is None:
                request_id = index.to_bytes(12, "big")
            if request_id in self.index_by_id:
                return self.index_by_id[request_id]
            entry = LogEntry(index, 1, EntryType.STATE, request_id, data)
            self.log.append(entry)
            self.index_by_id[request_id] = index
            if self.leader is not None and publish:
                self.peers[self.leader].publish([entry])
            return index

    def fill(self, count: int) -> None:
        """Commit ``count`` entries without publishing them."""
        for _ in range(count):
            self.commit(b"entry %d" % (len(self.log) + 1), publish=False)


class FakePeer:
    """One scripted peer. It can be restarted at the same URLs."""

    def __init__(self, peers: FakePeers, peer_id: str) -> None:
        self.id = peer_id
        self.url, self.pub_url = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
        #: The types of received messages, with the frames after the secret.
        self.received: list[tuple[bytes, Frames]] = []
        #: While this is set, the peer records messages, but holds back its replies.
        self.silent = False
        self.script: dict[bytes, Script] = {}
        self._peers = peers
        self._streams: dict[tuple[bytes, bytes], list[int]] = {}
        self._held: deque[tuple[bytes, Frames]] = deque()
        self._to_publish: list[Frames] = []
        self._thread: threading.Thread | None = None

    def count(self, message_type: bytes) -> int:
        """Return how many messages of a type have arrived."""
        return sum(found == message_type for found, _ in self.received)

    def start(self) -> None:
        if self._thread is None:
            self._wake, self._woken = socket.socketpair()
            self._wake.setblocking(False)
            self._stopping = False
            self._bound = threading.Event()
            self._thread = threading.Thread(target=self._run, name=f"fake peer {self.id}", daemon=True)
            self._thread.start()
            assert self._bound.wait(WAIT_TIMEOUT_S)

    def stop(self) -> None:
        if self._thread is not None:
            self._stopping = True
            self._wake_up()
            self._thread.join()
            self._thread = None
            self._wake.close()
            self._woken.close()

    def publish(self, entries: list[LogEntry], *, secret: bytes | None = None) -> None:
        """Publish entries, optionally with another cluster's secret."""
        last = entries[-1].index
        frames = [entry.to_bytes() for entry in entries]
        self.publish_frames(Protocols.STATE_BROADCAST.encode_request(secret or self._peers.secret, 1, last, frames))

    def publish_frames(self, frames: Frames) -> None:
        if self._thread is not None:
            self._to_publish.append(frames)
            self._wake_up()

    def _wake_up(self) -> None:
        with contextlib.suppress(BlockingIOError):  # it is already awake
            self._wake.send(b"\0")

    # --- in the thread ----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        context = zmq.Context.instance()
        with context.socket(zmq.ROUTER) as router, context.socket(zmq.PUB) as publisher:
            for bound, url in ((router, self.url), (publisher, self.pub_url)):
                bound.linger = 0
                bound.sndhwm = bound.rcvhwm = 0
                _bind(bound, url)
            self._bound.set()
            poller = zmq.Poller()
            poller.register(router, zmq.POLLIN)
            poller.register(self._woken, zmq.POLLIN)
            heartbeat_at = time.monotonic()
            while not self._stopping:
                for polled, _ in poller.poll(50):
                    if polled is router:
                        self._receive_all(router)
                    else:
                        self._woken.recv(1000)
                while self._held and not self.silent:
                    identity, message = self._held.popleft()
                    for reply in self._respond(identity, message):
                        router.send_multipart([identity, message[0], *reply])
                published, self._to_publish = self._to_publish, []
                for frames in published:
                    publisher.send_multipart(frames)
                if time.monotonic() >= heartbeat_at and self._peers.leader == self.id and not self.silent:
                    heartbeat_at = time.monotonic() + 0.2
                    publisher.send_multipart(
                        Protocols.STATE_BROADCAST.encode_request(self._peers.secret, 1, len(self._peers.log), [])
                    )

    def _receive_all(self, router: zmq.Socket[bytes]) -> None:
        while True:
            try:
                identity, *message = router.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            if message[2] == self._peers.secret:
                self.received.append((message[1], message[3:]))
                self._held.append((identity, message))

    def _respond(self, identity: bytes, message: Frames) -> list[Frames]:
        message_id, message_type, _, *arguments = message
        if message_type in self.script:
            return self.script[message_type](arguments)
        with self._peers.lock:
            is_leader = self._peers.leader == self.id
            handlers: dict[bytes, Callable[[], list[Frames]]] = {
                b"^": lambda: [self.cluster_info()],
                b"%": lambda: [self._log_info()],
                b"*": lambda: [Protocols.REQUEST_BROADCAST_URL.encode_response(self.pub_url)],
                b"=": lambda: [self._update(message_id, arguments[0], is_leader)],
                b"zmqraft.updates": lambda: [self._updates(arguments, is_leader)],
                b"<": lambda: self._entries((identity, message_id), arguments, is_leader),
            }
            handler = handlers.get(message_type)
            return handler() if handler is not None else []

    def cluster_info(self) -> Frames:
        leader = self._peers.leader
        cluster_id = ["a cluster id"] if self._peers.is_zmqraft else []
        return Protocols.REQUEST_CONFIGURATION.encode_response(
            leader == self.id, leader, self._peers.peer_list, *cluster_id
        )

    def _log_info(self) -> Frames:
        last = len(self._peers.log)
        numbers = (1, self._peers.first_index, last, last, last, len(self._peers.snapshot), 0)
        leader = self._peers.leader
        return Protocols.REQUEST_LOG_INFO.encode_response(leader == self.id, leader, *numbers)

    def _update(self, request_id: bytes, data: bytes, is_leader: bool) -> Frames:
        if not is_leader:
            return Protocols.REQUEST_UPDATE.encode_response(False, self._peers.leader)
        return Protocols.REQUEST_UPDATE.encode_response(True, self._peers.commit(data, request_id))

    def _updates(self, arguments: Frames, is_leader: bool) -> Frames:
        if not is_leader:
            return Protocols.UPDATES.encode_response(False, self._peers.leader)
        indexes = [self._peers.commit(update.data, update.request_id) for update in unpack(0, *arguments[:2])]
        are_consecutive = indexes == [*range(indexes[0], indexes[0] + len(indexes))]
        return Protocols.UPDATES.encode_response(are_consecutive, *indexes[-1:] * are_consecutive)

    def _entries(self, key: tuple[bytes, bytes], arguments: Frames, is_leader: bool) -> list[Frames]:
        previous = decode_uint(arguments[0])
        count = decode_uint(arguments[1]) if len(arguments) > 1 and arguments[1] else None
        offset = decode_uint(arguments[2]) if len(arguments) > 2 else 0
        peers = self._peers
        if count == 0 or not is_leader:
            self._streams.pop(key, None)
            return [] if count == 0 else [_entries_reply(0, peers.leader)]
        if previous + 1 < peers.first_index:
            data = peers.snapshot[offset : offset + 1000]
            position = [offset, len(peers.snapshot), 1]
            return [_entries_reply(3, position, peers.first_index - 1, [data])]
        return self._more_entries(key, previous, count)

    def _more_entries(self, key: tuple[bytes, bytes], previous: int, count: int | None) -> list[Frames]:
        log, step = self._peers.log, self._peers.entries_per_reply
        #: The next index, the last one, and the last index of each reply that was not acknowledged.
        stream = self._streams.get(key)
        if stream is None or previous not in stream[2:]:
            end = len(log) if count is None else min(len(log), previous + count)
            stream = self._streams[key] = [previous + 1, end]
            if previous >= end:
                return [_entries_reply(1, None, len(log), [])]
        else:
            stream.remove(previous)
        replies: list[Frames] = []
        while stream[0] <= stream[1] and len(stream) - 2 < REQUEST_ENTRIES_PIPELINES:
            last = min(stream[0] + step - 1, stream[1])
            frames = [entry.to_bytes() for entry in log[stream[0] - 1 : last]]
            replies.append(_entries_reply(1 if last == stream[1] else 2, None, last, frames))
            stream[0] = last + 1
            stream.append(last)
        return replies


def _entries_reply(*values: Any) -> Frames:
    return Protocols.REQUEST_ENTRIES.encode_response(*values)


def _bind(bound: zmq.Socket[bytes], url: str) -> None:
    """Bind, and retry while the previous socket is still closing in the background."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        try:
            bound.bind(url)
            return
        except zmq.ZMQError as error:
            if error.errno != zmq.EADDRINUSE or time.monotonic() > deadline:
                raise
            time.sleep(0.01)


@contextlib.contextmanager
def fake_peers(count: int = 3, *, secret: bytes = SECRET) -> Iterator[FakePeers]:
    """Run ``count`` peers, with "1" as the leader."""
    peers = FakePeers(count, secret)
    try:
        for peer in peers.peers.values():
            peer.start()
        yield peers
    finally:
        for peer in peers.peers.values():
            peer.stop()
