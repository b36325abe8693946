"""Floods that any host can direct at a peer without keys. Each iterator does a little work per step."""

from __future__ import annotations

import contextlib
import resource
import select
import socket
from collections.abc import Callable, Iterator, Sequence

import zmq

from support.clusters.local_cluster import RawClient
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S
from support.network.hostile import GREETING, RawConnection, hostile_messages
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import Protocols, encode_uint

_ENTRIES = 5
_ENTRY_SIZE = 1024 * 1024
_LARGE = 1024 * 1024


def _port(url: str) -> int:
    return int(url.rpartition(":")[2])


def half_open_connections(url: str, count: int = 10_000) -> Iterator[None]:
    """Open connections, send at most half of a handshake, and leave them open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, count + 1000)), hard))
    with contextlib.ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for number in range(count):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", _port(url)), WAIT_TIMEOUT_S))
            if number % 2:
                connection.sendall(GREETING)
            yield


def handshakes(url: str, count: int = 3000) -> Iterator[None]:
    """Connect, and disconnect immediately."""
    for _ in range(count):
        # The peer may close the connection first.
        with contextlib.suppress(ConnectionError), RawConnection(_port(url), b"DEALER"):
            yield


def garbage(url: str, count: int = 20_000) -> Iterator[None]:
    """Send invalid messages, with and without the secret."""
    # The peer closes their connections. A DEALER with unread replies beyond its high-water mark would not reconnect.
    with RawClient(url, receives_max=0) as outsider, RawClient(url, receives_max=0) as insider:
        # Valid votes and appends of members are excluded: the secret alone authorizes those.
        for client, secret in ((outsider, b"wrong"), (insider, SECRET.encode())):
            for message in hostile_messages(1, count // 2, secret, (b"1", b"2", b"3")):
                client.send(*message)
                yield
            _drain(client)


def _drain(client: RawClient) -> None:
    """Wait until libzmq has sent or dropped all queued messages.

    libzmq 4.3.5 aborts the process if a connection is reset while its socket is being closed with a multipart message
    half sent (session_base.cpp, "Resource temporarily unavailable").
    """
    tracker = client.socket.send(zmq.Frame(b"last", copy=False, track=True), track=True)
    tracker.wait(WAIT_TIMEOUT_S)


def unread_replies(url: str, clients: int = 8, count: int = 800) -> Iterator[None]:
    """Request entries of 1 MiB, and never read a reply."""
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(ZmqRaftClient(url, secret=SECRET, timeout=WAIT_TIMEOUT_S))
        indexes = [writer.request_update(None, bytes(_ENTRY_SIZE)) for _ in range(_ENTRIES)]
        readers = [stack.enter_context(RawClient(url, receives_max=1)) for _ in range(clients)]
        for number in range(count):
            request = Protocols.REQUEST_ENTRIES.encode_request(b"<", SECRET.encode(), indexes[number % _ENTRIES] - 1, 1)
            readers[number % clients].send(encode_uint(number), *request)
            yield


def endless_messages(url: str, sizes: Sequence[int] = (0, 34, _LARGE), request: bytes = b"") -> Iterator[None]:
    """Send messages that never end, in empty, small and large frames, until the peer closes the connections."""
    for size in sizes:
        head = bytes([1, size]) if size < 256 else b"\3" + size.to_bytes(8, "big")
        part = (head + bytes(size)) * (65536 // (len(head) + size) + 1)
        for _ in range(1 if request else 4):
            with contextlib.suppress(ConnectionError), RawConnection(_port(url), b"DEALER") as connection:
                if request:
                    connection.socket.sendall(request)
                    connection.read(1)
                end = select.poll()
                end.register(connection.socket, select.POLLRDHUP)
                for number in range(64 if size == _LARGE else 256):
                    connection.socket.sendall(part)
                    if size == _LARGE:
                        # The peer needs time to notice its memory growth, so wait longer and longer for it to
                        # disconnect: 5 ms at first, 0.2 s after 32 MiB, and 5 s after 60 MiB.
                        end.poll(5 * 1.12**number)
                    yield


def authenticated_endless_message(url: str) -> Iterator[None]:
    """Do the same with the secret. Limits apply per authenticated client, but to all other connections combined."""
    return endless_messages(url, [_LARGE], b"\1\1\1" + b"\1\1^" + bytes([0, len(SECRET)]) + SECRET.encode())


#: Each flood, and the counter of the limit that it reaches, if any.
FLOODS: dict[Callable[[str], Iterator[None]], str | None] = {
    half_open_connections: "too many connections",
    handshakes: None,
    garbage: "flood",
    unread_replies: "too many streams",
    endless_messages: "oversized message",
    authenticated_endless_message: "oversized message",
}
