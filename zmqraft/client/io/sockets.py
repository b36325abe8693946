"""The non-blocking socket that clients and subscribers are built on."""

from __future__ import annotations

from collections.abc import Sequence

import zmq

from zmqraft.errors import ClosedError
from zmqraft.protocol.outgoing import ConnectionState, OutgoingConnection
from zmqraft.protocol.zmq_io import receive_messages, send_message


class ZmqSocketBase(OutgoingConnection):
    """A non-blocking connection to one URL that sends and receives multipart messages. Not thread-safe.

    Most applications use `ZmqRaftClient` instead. This socket connects and reconnects only inside ``advance(now)``.
    Call ``advance`` whenever ``monitor_fd`` is readable or ``deadline`` has passed. After ``close()``, sending and
    receiving raise `~zmqraft.errors.ClosedError`.

    Args:
        socket_type: The ZeroMQ socket type, such as ``zmq.DEALER`` or ``zmq.SUB``.
        context: The ZeroMQ context.
        url: The URL to connect to.
        keys: The keys for an encrypted connection, or None.
        options: ZeroMQ socket options.
        watcher: Notified when the underlying socket is opened or closed, so that it can update a poller.

    Raises:
        ConfigurationError: The URL is invalid.
    """

    @property
    def closed(self) -> bool:
        """Whether ``close()`` has been called."""
        return self.state is ConnectionState.CLOSED

    @property
    def connected(self) -> bool:
        """Whether the handshake has succeeded and the connection is still open."""
        return self.state is ConnectionState.CONNECTED

    def try_send(self, frames: Sequence[bytes]) -> bool:
        """Send a message without blocking.

        Args:
            frames: The frames of the message.

        Returns:
            False if the socket is not connected or its send queue is full. In the latter case, poll for ``POLLOUT``.
        """
        if self.socket is None:
            self._check_open()
            return False
        if self.state is not ConnectionState.CONNECTED:
            return False
        return send_message(self.socket, frames)

    def receive(self) -> list[bytes] | None:
        """Return the frames of the next message, or None if none is available."""
        messages = self.receive_many(1)
        return messages[0] if messages else None

    def receive_many(self, count_max: int) -> list[list[bytes]]:
        """Return up to ``count_max`` available messages."""
        if self.socket is None:
            self._check_open()
            return []
        return receive_messages(self.socket, count_max)

    def events(self) -> int:
        """Return the ``ZMQ_EVENTS`` flags. ``ZMQ_FD`` is edge-triggered, and reading the flags re-arms it."""
        self._check_open()
        return 0 if self.socket is None else int(self.socket.getsockopt(zmq.EVENTS))

    def _check_open(self) -> None:
        if self.socket is None and self.closed:
            raise ClosedError("the socket is closed")

    def __enter__(self) -> ZmqSocketBase:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
