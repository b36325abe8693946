"""Messages and connections that no well-behaved client would produce."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from random import Random

from support.command import WAIT_TIMEOUT_S
from zmqraft.protocol import encode_uint

#: The ZMTP greeting that starts every connection.
GREETING = b"\xff" + bytes(8) + b"\x7f\3\0NULL".ljust(55, b"\0")
#: The types of messages between peers.
PEER_TYPES = (b"?", b"+", b"$", b"zmqraft.append", b"zmqraft.snapshot", b"zmqraft.transfer", b"zmqraft.commit")
CLIENT_TYPES = (b"=", b"&", b"<", b"^", b"%", b"*", b"W", b"zmqraft", b"zmqraft.member", b"zmqraft.updates")
TYPES = (*PEER_TYPES, *CLIENT_TYPES, b"Z", b"ZZ", b"\0", b"\xff" * 300)
HUGE_INTEGERS = (b"\xff" * 8, b"\0" * 7 + b"\x20", b"\xff" * 9, encode_uint(2**53 - 1), b"", b"\0" * 100)
BROKEN_MESSAGEPACK = (
    b"",
    b"\xc1",
    b"\x92\xa1",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\x81\xc0",
    b"\x91" * 100_000,
    b"\xa4\xff\xfe\xfd\xfc",
    b"\xd4\x7f\0",
    b"\x82\xa3old\x90\xa3new\x90",
)


def hostile_messages(seed: int, count: int, secret: bytes, members: tuple[bytes, ...] = ()) -> Iterator[list[bytes]]:
    """Yield ``count`` random messages as a DEALER sends them: message id, type, secret, and arbitrary frames.

    None of them is a valid vote request or append of one of ``members``.
    """
    random = Random(seed)
    for _ in range(count):
        message_id = random.randbytes(random.choice((0, 1, 1, 2, 3, 3, 4, 5, 11, 12, 12, 13, 200)))
        message_type = random.choice(TYPES)
        message = [message_id, message_type, secret]
        if random.random() < 0.05:
            message = message[: random.randint(1, 2)]
        elif random.random() < 0.05:
            message[2] = random.choice((b"", secret[:-1], secret + b"x", random.randbytes(1000)))
        for _ in range(random.choice((0, 1, 2, 3, 4, 5, 6, 7, 8, 20))):
            message.append(hostile_frame(random))
        if len(message) > 3 and message_type in PEER_TYPES and message[3] in members:
            message[3] += b"?"
        yield message


def hostile_frame(random: Random) -> bytes:
    kind = random.randrange(6)
    if kind == 0:
        return random.choice(HUGE_INTEGERS)
    if kind == 1:
        return random.choice(BROKEN_MESSAGEPACK)
    if kind == 2:
        return encode_uint(random.choice((0, 1, 5, 255, 256, 2**32, 2**52)))
    if kind == 3:
        return bytes(random.choice((12, 19, 20)))
    return random.randbytes(random.choice((0, 1, 2, 12, 20, 21, 50, 1000)))


class RawConnection:
    """A TCP connection that completes ZeroMQ's handshake (ZMTP 3.0) and then sends arbitrary bytes."""

    def __init__(self, port: int, socket_type: bytes, properties: bytes = b"") -> None:
        """``properties`` is extra metadata for the READY command."""
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT_S)
        self.socket.sendall(GREETING)
        self.read(64)
        ready = b"\5READY\x0bSocket-Type" + len(socket_type).to_bytes(4, "big") + socket_type + properties
        self.socket.sendall(bytes([4, len(ready)]) + ready)
        self.read(self.read(2)[1])

    def __enter__(self) -> RawConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def read(self, size: int) -> bytes:
        """Read exactly ``size`` bytes. Raise ConnectionError if the connection closes first."""
        data = b""
        while len(data) < size:
            if not (more := self.socket.recv(size - len(data))):
                raise ConnectionError(f"the connection closed after {data!r}")
            data += more
        return data

    def send_frame(self, data: bytes) -> None:
        """Send a message with one frame of up to 255 bytes."""
        self.socket.sendall(bytes([0, len(data)]) + data)
