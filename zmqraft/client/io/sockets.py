"""The connection of a client or subscriber. Nothing here blocks; the owner polls the socket."""

from __future__ import annotations

from collections.abc import Sequence

import zmq

from zmqraft.errors import ClosedError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.outgoing import Connection, State
from zmqraft.protocol.zmq_io import receive_messages, receive_with_entries, send_message


class ZmqSocketBase(Connection):
    """A connection to one url that sends and receives whole messages. Not thread-safe.

    It connects, and reconnects, only in ``advance(now)``. Call that when ``monitor_fd`` is readable and at
    ``deadline``. After ``close``, sending and receiving raise ClosedError.
    """

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called."""
        return self.state is State.CLOSED

    @property
    def connected(self) -> bool:
        """Whether the handshake has succeeded, and the connection has not ended since."""
        return self.state is State.CONNECTED

    def try_send(self, frames: Sequence[bytes]) -> bool:
        """Send a message. Return False if there is no connection yet, or no room; for room, poll for POLLOUT."""
        if self.socket is None:
            self._check_open()
            return False
        return self.state is State.CONNECTED and send_message(self.socket, frames)

    def receive(self) -> list[bytes] | None:
        """Return the next message, or None if there is none now."""
        messages = self.receive_many(1)
        return messages[0] if messages else None

    def receive_with_entries(self, head_count: int) -> tuple[list[bytes], EntryBatch | None] | None:
        """Return the next message, or None. The frames after the first ``head_count`` are returned as entries."""
        self._check_open()
        messages = [] if self.socket is None else receive_with_entries(self.socket, head_count, 1)
        return messages[0] if messages else None

    def receive_many(self, count_max: int) -> list[list[bytes]]:
        """Return up to ``count_max`` messages that have arrived."""
        self._check_open()
        return [] if self.socket is None else receive_messages(self.socket, count_max)

    def events(self) -> int:
        """Return ZMQ_EVENTS, which is POLLIN and POLLOUT. ZMQ_FD signals new events only after this was called."""
        self._check_open()
        return 0 if self.socket is None else int(self.socket.getsockopt(zmq.EVENTS))

    def _check_open(self) -> None:
        if self.socket is None and self.closed:
            raise ClosedError("the socket is closed")

    def __enter__(self) -> ZmqSocketBase:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
