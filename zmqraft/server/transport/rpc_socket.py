"""A *link*: the outgoing connection over which this peer sends its RPCs to one other peer.

See docs/protocol.md, "Peer RPCs". Sending never blocks: a message that cannot be sent immediately is dropped or queued.
Dropping is safe, because the engine tracks the requests in flight and retransmits them.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import zmq

from zmqraft._logging import get_logger
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.connections import with_descriptor
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.outgoing import ConnectionState, Failure, OutgoingConnection, SocketPoller
from zmqraft.protocol.url import split_key
from zmqraft.protocol.zmq_io import receive_messages, send_message
from zmqraft.server.engine.peers.remote_peer import WireMessage

logger = get_logger(__name__)

#: Maximum frame size of a response to a member, in bytes. Such responses contain only a few integers.
_REPLY_SIZE_MAX = 65536
#: Maximum frame size of a response to a learner, in bytes. A learner is not a member yet, and fetches the log itself,
#: so its responses contain entries and the request ids of a snapshot.
_LEARNER_REPLY_SIZE_MAX = 1 << 30
#: Maximum number of queued outgoing messages. The oldest are dropped first.
_PENDING_MAX = 8
#: The receive high-water mark and batch size. It throttles a peer that sends unsolicited messages.
_RECEIVE_MAX = 16
#: Seconds that a peer may be unreachable or unresponsive before a warning is logged.
_REPORT_AFTER_S = 5.0
#: Minimum seconds between resets. Prevents a busy loop if every new connection is reset immediately.
_RESET_INTERVAL_MIN_S = 0.05
#: On `reset`, a connection attempt that is older than this many seconds counts as failed.
_STALLED_S = 1.0


class ZmqRpcSocket(OutgoingConnection):
    """A non-blocking DEALER connection to another peer, also exported as ``RpcSocket``.

    The socket buffers at most one unsent message, and this class queues a few more. Not thread-safe.

    Args:
        context: The ZeroMQ context for the sockets.
        url: The canonical URL of the other peer.
        routing_id: Returns the ZMQ_ROUTING_ID for each new socket.
        keys: Enables CURVE encryption.
        is_learner: Whether this peer is a learner that reads the log over the link. Raises the frame size limit for
            responses from 64 KiB to 1 GiB.
        watcher: Notified when a socket is opened or closed, so that it can update its poller.
    """

    # Reconnect almost at once. A refused attempt shows that the other peer's process has ended (see `take_refusal`), so
    # this delay adds to the time of a failover.
    _backoff_min_s = 0.002
    # Keep the backoff after a lost connection short, so that a flapping connection does not cause an election timeout.
    _disconnect_backoff_max_s = 0.04

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        url: str,
        *,
        routing_id: Callable[[], bytes],
        keys: Keys | None = None,
        is_learner: bool = False,
        watcher: SocketPoller | None = None,
    ) -> None:
        size_max = _LEARNER_REPLY_SIZE_MAX if is_learner else _REPLY_SIZE_MAX
        options: dict[int, int] = {zmq.SNDHWM: 1, zmq.RCVHWM: _RECEIVE_MAX, zmq.MAXMSGSIZE: size_max}
        super().__init__(zmq.DEALER, context, url, keys=keys, options=options, watcher=watcher)
        self.is_learner = is_learner
        self._routing_id = routing_id
        self._pending: deque[WireMessage] = deque(maxlen=_PENDING_MAX)
        # The socket, while it is connected.
        self._connected_socket: zmq.Socket[bytes] | None = None
        # The monotonic time since which the link has been disconnected, or math.inf while it is connected.
        self._down_since = math.inf
        # Send time of the oldest request since the last response, or math.inf if there is no such request.
        self._unanswered_since = math.inf
        # Send time of the latest request.
        self._sent_at = -math.inf
        # The failures that have been logged since the last response.
        self._reported: set[Failure] = set()
        # The number of successful handshakes (`established`) when `take_refusal` last returned True.
        self._refused_after = 0

    def _open_socket(self, address: str) -> None:
        self._options[zmq.ROUTING_ID] = self._routing_id()
        open_socket = super()._open_socket
        with_descriptor(lambda: open_socket(address))

    def maintain(self, now: float) -> list[list[bytes]] | None:
        """Advance the connection attempt and handle socket events. Call this instead of ``advance``.

        Args:
            now: The current `time.monotonic`.

        Returns:
            None, unless an established connection has just ended. In that case, unsent messages are dropped, and the
            responses that were still unread are returned.
        """
        self.advance(now)
        if self.state is ConnectionState.CONNECTED:
            self._connected_socket = self.socket
            self._down_since = math.inf
            return None
        self._down_since = min(self._down_since, now)
        if self.failure is not None:
            self._unanswered_since = math.inf
            if self.failure.is_key_error or now > self._down_since + _REPORT_AFTER_S:
                self._report(self.failure)
        if self.state is not ConnectionState.WAITING or self.socket is None:
            return None
        # The state is WAITING but the socket is still open, so its connection has just ended.
        responses = self.receive()
        self._pending.clear()
        self._close_socket()
        return responses

    def take_refusal(self) -> bool:
        """Return True, once per lost connection, if an attempt to reconnect was refused.

        A lost connection alone does not show that the other peer is down. But if a new connection is refused too, then
        nothing listens on the port, so the peer's process has ended.
        """
        if self.failure is not Failure.REFUSED or self._refused_after == self.established:
            return False
        self._refused_after = self.established
        return True

    def _close_socket(self) -> None:
        self._connected_socket = None
        super()._close_socket()

    def send(
        self, frames: Sequence[bytes | memoryview], entries: EntryBatch | None = None, *, keep: bool = False
    ) -> bool:
        """Send a message without blocking.

        The first message sent before the connection is established is always queued.

        Args:
            frames: The frames of the message, starting with its id and type.
            entries: Log entries to append, one frame each.
            keep: Queue the message for `flush` if it cannot be sent now. A full queue drops its oldest message.

        Returns:
            False if the socket is disconnected, its send buffer is full, or earlier messages are still queued.
        """
        if not self._pending and self._send(frames, entries):
            return True
        is_first_before_connect = self._connected_socket is None and not self._pending
        if keep or is_first_before_connect:
            self._pending.append((list(frames), entries))
        return False

    def _send(self, frames: Sequence[bytes | memoryview], entries: EntryBatch | None) -> bool:
        if self._connected_socket is None or not send_message(self._connected_socket, frames, entries):
            return False
        # Expect a response only to the RPCs of zmq-raft, whose types are one byte long. The types of zmqraft's
        # extensions are longer, and a zmq-raft peer does not respond to them.
        message_type = frames[1]
        if len(message_type) == 1:
            now = time.monotonic()
            is_first_unanswered = now < self._unanswered_since
            # Silence during a long gap between requests proves nothing: the last request may have needed no response,
            # or this process may have been suspended.
            follows_long_gap = now > self._sent_at + _REPORT_AFTER_S
            if is_first_unanswered or follows_long_gap:
                self._unanswered_since = now
            elif now > self._unanswered_since + _REPORT_AFTER_S:
                self._report(Failure.NO_RESPONSE)
            self._sent_at = now
        return True

    def _report(self, failure: Failure) -> None:
        if failure not in self._reported:
            self._reported.add(failure)
            logger.warning("the peer at %s", self.explain(failure))

    def status(self, now: float) -> dict[str, Any]:
        """Return the link's state and last failure at the monotonic time ``now``; see docs/status.md."""
        failure = self.failure
        since = self._down_since
        is_overdue = self._sent_at > self._unanswered_since + _REPORT_AFTER_S
        has_sent_recently = self._sent_at > now - _REPORT_AFTER_S
        if failure is None and is_overdue and has_sent_recently:
            failure = Failure.NO_RESPONSE
            since = self._unanswered_since
        return {
            "state": self.state.value,
            "address": self.address,
            "failure": None if failure is None else failure.name.lower(),
            "problem": None if failure is None else str(self.explain(failure)),
            "problemSeconds": None if failure is None else max(now - since, 0.0),
        }

    @property
    def has_pending(self) -> bool:
        """Whether the socket is connected and messages are queued. If so, call `flush` when it becomes writable."""
        return bool(self._pending) and self._connected_socket is not None

    def flush(self) -> bool:
        """Send queued messages until the socket is full, and return whether the queue is empty."""
        while self._pending and self._send(*self._pending[0]):
            self._pending.popleft()
        return not self._pending

    def receive(self) -> list[list[bytes]]:
        """Return the received messages, each as a list of frames, without blocking."""
        if self.socket is None:
            return []
        messages = receive_messages(self.socket, _RECEIVE_MAX)
        if messages:
            self.record_response()
        return messages

    def record_response(self) -> None:
        """Record that the other peer has responded."""
        self._unanswered_since = math.inf
        self._reported.clear()

    @property
    def can_send(self) -> bool:
        """Whether a message may go directly to the socket, because it is connected and nothing is queued."""
        return self._connected_socket is not None and not self._pending

    def reset(self, now: float) -> None:
        """Drop unsent messages and reconnect with a new socket. Call `maintain` next.

        Args:
            now: The current `time.monotonic`.
        """
        self._pending.clear()
        if self.socket is None or self.address is None:
            return
        if self.state is ConnectionState.CONNECTED:
            # Try the host's other addresses first, because the wrong process may be listening at this one.
            self.endpoint.demote(self.address)
            self._close_socket()
            self.state = ConnectionState.WAITING
            self.deadline = self._started_at + _RESET_INTERVAL_MIN_S
        elif now > self._started_at + _STALLED_S:
            # Count the stalled attempt as failed, so that the link moves on to the next address. If each reset merely
            # restarted the attempt, periodic resets would keep it from ever timing out.
            self._time_out(now)
        else:
            self._attempt(self.address, now)


class ListedPeerLink(ZmqRpcSocket):
    """The link of a peer that is in its own ``peers`` setting, whose key therefore needs no entry in authorized_keys.

    Until such a peer is a member, only the leader accepts its key. Other refusals are normal, as after every restore.

    Args:
        is_joining: Returns whether a leader serves this peer as a learner at the given time.
    """

    def __init__(self, *arguments: Any, is_joining: Callable[[float], bool], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._is_joining = is_joining
        # When a refusal was last expected. The other peers learn of a promotion a moment after this peer.
        self._expected_at = -math.inf

    def _report(self, failure: Failure) -> None:
        if failure is not Failure.KEY_REFUSED:
            super()._report(failure)
            return
        now = time.monotonic()
        if self._is_joining(now):
            self._expected_at = now
        elif failure not in self._reported and now > max(self._down_since, self._expected_at) + _REPORT_AFTER_S:
            assert self._keys is not None
            self._reported.add(failure)
            address, _ = split_key(self.url)
            logger.warning(
                "the peer at %s does not accept the key of this process, %s, as that of a member. List this peer in "
                "the members' configuration files, or run zmqraft member add. If it was removed, only that command "
                "adds it again",
                address,
                self._keys.public,
            )
