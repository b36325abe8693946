"""The link to one other peer (docs/protocol.md, "Between peers").

Sending never blocks. A message that cannot be sent now is dropped, or kept for later. The engine tracks which requests
are in flight, and retries them.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import zmq

from zmqraft.protocol import EntryBatch
from zmqraft.protocol.connections import with_descriptor
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.outgoing import Connection, Failure, State, Watcher
from zmqraft.protocol.zmq_io import receive_messages, send_message
from zmqraft.server.engine.peers.remote_peer import Message

logger = logging.getLogger(__name__)

#: The largest frame in a reply. Members get only a few numbers. A peer that is not a member yet gets entries, and the
#: request ids of a snapshot.
_REPLY_SIZE_MAX = 65536
_READING_SIZE_MAX = 1 << 30
#: At most this many messages are kept. The oldest are dropped first.
_KEPT_MAX = 8
#: At most this many messages wait in the socket and are read at a time. A peer that sends more than replies must wait.
_RECEIVE_MAX = 16
#: A peer that has been unreachable or unresponsive for this many seconds is logged.
_REPORT_AFTER_S = 5.0
#: Keeps a link from spinning if each of its connections is reset at once.
_RESET_INTERVAL_MIN_S = 0.05
#: An attempt that is reset after this long has failed.
_STALLED_S = 1.0


class ZmqRpcSocket(Connection):
    """A DEALER connection that holds at most one unsent message, with a few more kept here. Not thread-safe.

    Args:
        context: Creates the sockets.
        url: The canonical url of the other peer.
        routing_id: Returns the ZMQ_ROUTING_ID for each new socket.
        keys: Encrypts the connection, if given.
        reads_log: Whether this peer reads the log over the link, which takes large responses.
        watcher: Is told about each socket.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        url: str,
        *,
        routing_id: Callable[[], bytes],
        keys: Keys | None = None,
        reads_log: bool = False,
        watcher: Watcher | None = None,
    ) -> None:
        size_max = _READING_SIZE_MAX if reads_log else _REPLY_SIZE_MAX
        options: dict[int, int] = {zmq.SNDHWM: 1, zmq.RCVHWM: _RECEIVE_MAX, zmq.MAXMSGSIZE: size_max}
        super().__init__(zmq.DEALER, context, url, keys=keys, options=options, watcher=watcher)
        self.reads_log = reads_log
        self._routing_id = routing_id
        self._kept: deque[Message] = deque(maxlen=_KEPT_MAX)
        # The socket while it is connected.
        self._live: zmq.Socket[bytes] | None = None
        self._down_since = math.inf
        # When the first and the last request since the last response were sent.
        self._silent_since = math.inf
        self._sent_at = -math.inf
        self._reported: set[Failure] = set()

    def _open_socket(self, address: str) -> None:
        self._options[zmq.ROUTING_ID] = self._routing_id()
        open_socket = super()._open_socket
        with_descriptor(lambda: open_socket(address))

    def maintain(self, now: float) -> list[list[bytes]] | None:
        """Call this instead of `advance`.

        Returns:
            If an established connection has ended, its last responses; all unsent messages are dropped. Otherwise None.
        """
        self.advance(now)
        if self.state is State.CONNECTED:
            self._live, self._down_since = self.socket, math.inf
            return None
        self._down_since = min(self._down_since, now)
        if self.failure is not None:
            self._silent_since = math.inf
            if self.failure.is_about_keys or now > self._down_since + _REPORT_AFTER_S:
                self._report(self.failure)
        if self.state is not State.WAITING or self.socket is None:
            return None
        responses = self.receive()
        self._kept.clear()
        self._close_socket()
        return responses

    def _close_socket(self) -> None:
        self._live = None
        super()._close_socket()

    def send(self, frames: Sequence[bytes], entries: EntryBatch | None = None, *, keep: bool = False) -> bool:
        """Send a message, with a frame for each entry. Returns False if there is no connection or no room.

        With ``keep``, `flush` then sends it as soon as possible, unless too many later messages are kept by then. The
        first message for a connection that is not established yet is always kept.
        """
        if not self._kept and self._send(frames, entries):
            return True
        if keep or (self._live is None and not self._kept):
            self._kept.append((list(frames), entries))
        return False

    def _send(self, frames: Sequence[bytes], entries: EntryBatch | None) -> bool:
        if self._live is None or not send_message(self._live, frames, entries):
            return False
        if len(frames[1]) == 1:  # zmq-raft peers do not respond to our own messages, which have longer types
            now = time.monotonic()
            # After a long gap, the last request may have needed no response, or this process was stopped.
            if now < self._silent_since or now > self._sent_at + _REPORT_AFTER_S:
                self._silent_since = now
            elif now > self._silent_since + _REPORT_AFTER_S:
                self._report(Failure.NO_RESPONSE)
            self._sent_at = now
        return True

    def _report(self, failure: Failure) -> None:
        if failure not in self._reported:
            self._reported.add(failure)
            logger.warning("the peer at %s", self.explain(failure))

    def status(self, now: float) -> dict[str, Any]:
        """Return what was observed on this link; see docs/monitoring.md, "Status"."""
        failure, since = self.failure, self._down_since
        if failure is None and self._silent_since + _REPORT_AFTER_S < self._sent_at > now - _REPORT_AFTER_S:
            failure, since = Failure.NO_RESPONSE, self._silent_since
        return {
            "state": self.state.value,
            "address": self.address,
            "failure": None if failure is None else failure.name.lower(),
            "problem": None if failure is None else str(self.explain(failure)),
            "problemSeconds": None if failure is None else max(now - since, 0.0),
        }

    @property
    def has_kept(self) -> bool:
        """Whether a message waits for room in a connected socket. Then call `flush` when that is writable."""
        return bool(self._kept) and self._live is not None

    def flush(self) -> bool:
        """Send the messages that were kept, as far as there is room. Returns whether none is left."""
        while self._kept and self._send(*self._kept[0]):
            self._kept.popleft()
        return not self._kept

    def receive(self) -> list[list[bytes]]:
        """Return the messages that have arrived."""
        messages = [] if self.socket is None else receive_messages(self.socket, _RECEIVE_MAX)
        if messages:
            self._silent_since = math.inf
            self._reported.clear()
        return messages

    def reset(self, now: float) -> None:
        """Drop the unsent messages, and send later ones over a new socket. Call `maintain` next."""
        self._kept.clear()
        if self.socket is None or self.address is None:
            return
        if self.state is State.CONNECTED:
            # The wrong process may be listening at this address.
            self.endpoint.demote(self.address)
            self._close_socket()
            self.state, self.deadline = State.WAITING, self._began + _RESET_INTERVAL_MIN_S
        elif now > self._began + _STALLED_S:
            # Time out now, or periodic resets would keep the link from ever trying the next address.
            self._time_out(now)
        else:
            self._attempt(self.address, now)
