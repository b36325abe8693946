"""The broadcast state machine, which publishes the committed log to any number of subscribers.

See docs/protocol.md, "Broadcast". Only the leader publishes. It never waits for a slow subscriber. A subscriber that
has missed entries fetches them with the RequestEntries RPC.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Sequence
from typing import cast

import zmq

from zmqraft._logging import get_logger
from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.config.settings import Settings
from zmqraft.constants import BROADCAST_HEARTBEAT_INTERVAL, REQUEST_BROADCAST_URL
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.connections import key_of, source_of
from zmqraft.protocol.contexts import check_resources
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.outgoing import KEEPALIVE, set_options
from zmqraft.protocol.url import with_key
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.transport import connection_limits as limits
from zmqraft.server.transport.auth import Access, ZapAuthenticator
from zmqraft.server.transport.binding import bind, is_loopback_only
from zmqraft.server.transport.tracking import send_tracked
from zmqraft.storage import StatePersistence

logger = get_logger(__name__)

#: Seconds between writes of the last applied index. The stored index can therefore lag, so some entries are published
#: again after a crash. Subscribers ignore such duplicates.
_STORE_INTERVAL = 1.0
#: Minimum seconds between checks for new subscriptions.
_ACCEPT_INTERVAL = 0.01
#: Seconds between evictions of stalled subscribers while too much data is queued for them.
_EVICT_INTERVAL = 1.0
#: Fraction of the interval by which a heartbeat may be sent early, to save a wake-up.
_HEARTBEAT_SLACK = 0.2
#: Milliseconds for which closing the socket waits for unsent messages.
_LINGER_MS = 200
#: Maximum size of a subscriber's message in bytes, excluding the secret. Subscribers send only the secret and a few
#: handshake properties. A subscription that is longer than the secret could match nothing, but would cost about a
#: hundred times its size in memory.
_SUBSCRIBER_MESSAGE_SIZE_MAX = 1024
#: Maximum number of subscriptions handled at once, so that a flood cannot stall the peer.
_SUBSCRIPTIONS_MAX = 1000
#: The first byte of a message that subscribes.
_SUBSCRIBE = b"\1"
#: The first byte of a message that unsubscribes.
_UNSUBSCRIBE = b"\0"


class BroadcastStateMachine(StateMachineBase):
    """A state machine that publishes applied entries and heartbeats while its peer is the leader.

    Every message starts with the cluster secret, which is also the topic. A subscription must match the whole secret,
    because an empty or prefix subscription would leak it.

    Args:
        url: The URL advertised to subscribers.
        bind: The URL to bind. Defaults to ``url``.
        heartbeat_interval: The interval between heartbeats, in seconds.
        persistence: Stores the last applied index across restarts. It is closed with the state machine.
        keys: Enables CURVE encryption, and restricts subscriptions to authorized keys. Without keys, the address must
            be loopback, unless the peer is ``insecure``.

    Attributes:
        url: The URL advertised to subscribers.
        dropped: Counts rejected subscriptions and evicted connections by reason. The peer replaces it with its own
            counter.
    """

    def __init__(
        self,
        url: str,
        *,
        bind: str | None = None,
        heartbeat_interval: float = BROADCAST_HEARTBEAT_INTERVAL,
        persistence: StatePersistence | None = None,
        keys: Keys | None = None,
    ) -> None:
        self.url = url
        self._bind = bind or url
        # The URLs of the other peers, from which `bind` learns whether this socket must accept remote connections.
        self._peer_urls: list[str] = []
        self._is_loopback_only = is_loopback_only(keys)
        self._heartbeat_interval = heartbeat_interval
        self.dropped: Counter[str] = Counter()
        self._persistence = persistence
        self._keys = keys
        self._access: Access | None = None
        self._authenticator: ZapAuthenticator | None = None
        # Subscriber keys by file descriptor.
        self._subscribers: dict[int, str] = {}
        # `Access.roles` at the last check for revoked keys. `Access` replaces that dict whenever a role changes.
        self._checked_roles: object = None
        self._last_applied = persistence.last_applied if persistence is not None else 0
        self._stored_index = self._last_applied
        self._store_at = 0.0
        self._term = 0
        self._is_leader = False
        self._heartbeat_at = 0.0
        self._resources = contextlib.ExitStack()
        if persistence is not None:
            self._resources.callback(persistence.close)
        # `start` sets the peer and the socket.
        self._peer: PeerHandle
        self._socket: zmq.Socket[bytes] | None = None
        # Tracks the backlog of the slowest subscriber.
        self._unread = UnreadReplies()
        self._evict_at = 0.0
        self._accept_at = 0.0
        self._has_had_subscribers = False
        # Whether libzmq may apply a subscription to the wrong connection; see `_accept_subscribers`.
        self._is_desynchronized = False

    @classmethod
    def from_settings(cls, settings: Settings, persistence: StatePersistence | None = None) -> BroadcastStateMachine:
        """Create the state machine from a peer's settings.

        Args:
            settings: Must have a ``broadcast.url``.
            persistence: Stores the last applied index across restarts.

        Returns:
            A state machine that has not been started.
        """
        broadcast = settings.broadcast
        assert broadcast.url is not None
        machine = cls(
            broadcast.url,
            bind=broadcast.bind_url,
            heartbeat_interval=broadcast.broadcast_heartbeat_interval,
            persistence=persistence,
            # A peer with a plaintext URL serves clients without keys, so its broadcast must be plaintext too.
            keys=settings.keys if settings.plain_url is None else None,
        )
        machine._is_loopback_only = is_loopback_only(settings.keys, insecure=settings.insecure)
        if broadcast.bind is None:
            machine._peer_urls = [peer.url for peer in settings.peers if peer.id != settings.id]
        return machine

    @property
    def last_applied(self) -> int:
        return self._last_applied

    def restore(self, snapshot: SnapshotBase) -> None:
        """Skip the entries that ``snapshot`` covers."""
        self.skip(snapshot.index)

    def skip(self, index: int) -> None:
        """Mark the entries up to ``index`` as applied without publishing them.

        Subscribers fetch missing entries after the next heartbeat.
        """
        self._last_applied = max(self._last_applied, index)

    def start(self, peer: PeerHandle) -> None:
        """Bind the XPUB socket.

        Args:
            peer: The peer that runs this state machine.

        Raises:
            ConfigurationError: The URL cannot be bound.
        """
        self._peer = peer
        context = self._resources.enter_context(zmq.Context())
        check_resources()
        if self._keys is not None:
            self._access = Access(self._keys)
            self._authenticator = self._resources.enter_context(ZapAuthenticator(context, self._access, peer.id))
        socket = context.socket(zmq.XPUB)
        # In manual mode, a subscription has no effect until `_accept_subscribers` has checked and applied it.
        socket.setsockopt(zmq.XPUB_MANUAL, 1)
        self._resources.callback(socket.close, _LINGER_MS)
        socket.setsockopt(zmq.MAXMSGSIZE, len(peer.secret) + _SUBSCRIBER_MESSAGE_SIZE_MAX)
        # Detect dead connections by TCP keepalive only. A retransmission timeout (ZMQ_TCP_MAXRT) would also disconnect
        # a subscriber that has merely paused reading.
        set_options(socket, KEEPALIVE)
        if self._access is not None:
            self._access.keys.secure_server(socket)
        # `bind` yields after each address, and `track_listener` applies to the address that was bound last.
        for _ in bind(socket, self._bind, self._peer_urls, loopback_only=self._is_loopback_only):
            self._resources.enter_context(limits.track_listener(socket, self.dropped))
        self._socket = socket

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        """Publish the entries if the peer is the leader.

        Args:
            entries: The committed entries.
            term: Unused. Broadcasts carry the term of the last role change.
        """
        self._last_applied = entries.last_index
        if self._is_leader and self._has_had_subscribers:
            self._publish(entries)

    def _publish(self, entries: EntryBatch | None) -> None:
        """Publish ``entries``, or a heartbeat if ``entries`` is None."""
        if self._socket is None:
            return
        head = Protocols.STATE_BROADCAST.encode_request(self._peer.secret, self._term, self._last_applied)
        # Never blocks: the socket drops messages for a subscriber at its high-water mark.
        send_tracked(self._unread, self._socket, head, entries)
        self._heartbeat_at = time.monotonic() + self._heartbeat_interval

    def _accept_subscribers(self, now: float) -> None:
        """Apply authorized subscriptions that match the secret, and disconnect the senders of anything else.

        ZMQ_SUBSCRIBE takes no connection as an argument: libzmq remembers which connection sent the last message, and
        subscribes that one. In libzmq 4.3.5, a message that is not a subscription makes libzmq remember the wrong
        connection, until the receive queue is empty. An attacker could then obtain the subscription of another client.
        So after such a message, every sender is disconnected until the queue is empty. Legitimate subscribers reconnect
        and subscribe again.
        """
        socket = self._socket
        if socket is None or now < self._accept_at:
            return
        self._accept_at = now + _ACCEPT_INTERVAL
        for _ in range(_SUBSCRIPTIONS_MAX):
            events = cast(int, socket.getsockopt(zmq.EVENTS))
            if not events & zmq.POLLIN:
                self._is_desynchronized = False
                return
            frame = socket.recv(copy=False)
            kind = frame.bytes[:1]
            topic = frame.bytes[1:]
            if kind not in (_SUBSCRIBE, _UNSUBSCRIBE):
                self._is_desynchronized = True
            # The key may have been revoked since the handshake.
            is_revoked = self._access is not None and key_of(frame) not in self._access.roles
            is_authorized = topic == self._peer.secret and not is_revoked
            if self._is_desynchronized or not is_authorized:
                self.dropped["refused subscription"] += 1
                limits.disconnect(source_of(frame))
            else:
                limits.mark_authenticated(source_of(frame))
                self._has_had_subscribers = True
                if self._access is not None and kind == _SUBSCRIBE:
                    self._subscribers[source_of(frame)] = key_of(frame)
                option = zmq.SUBSCRIBE if kind == _SUBSCRIBE else zmq.UNSUBSCRIBE
                socket.setsockopt(option, topic)

    def _check_keys(self) -> None:
        """Disconnect subscribers whose key has been revoked."""
        if self._authenticator is None or self._access is None:
            return
        self._authenticator.check()
        if self._access.roles is not self._checked_roles:
            self._checked_roles = self._access.roles
            for descriptor, key in [*self._subscribers.items()]:
                if key not in self._access.roles:
                    # The descriptor may belong to a newer subscriber by now. That subscriber simply reconnects.
                    limits.disconnect(descriptor)
                    del self._subscribers[descriptor]

    def on_role_change(self, role: str, term: int) -> None:
        """Start or stop publishing.

        Args:
            role: The peer's new role. Only "leader" publishes.
            term: The current term.
        """
        self._is_leader = role == "leader"
        self._term = term
        if self._is_leader:
            self._accept_subscribers(time.monotonic())
            self._publish(entries=None)

    def tick(self, now: float) -> float | None:
        """Accept subscribers, publish a heartbeat and store the last applied index, as each becomes due.

        Args:
            now: The current `time.monotonic`.

        Returns:
            The deadline for the next call, or None if no work is pending.
        """
        self._accept_subscribers(now)
        self._check_keys()
        if self._unread.is_full and now >= self._evict_at:
            self._evict_at = now + _EVICT_INTERVAL
            limits.disconnect_stalled()
        if self._last_applied != self._stored_index and now >= self._store_at:
            self._store()
            self._store_at = now + _STORE_INTERVAL
        earliest_heartbeat_at = self._heartbeat_at - _HEARTBEAT_SLACK * self._heartbeat_interval
        if self._is_leader and now >= earliest_heartbeat_at:
            self._publish(entries=None)
        deadlines = []
        if self._is_leader:
            deadlines.append(self._heartbeat_at)
        if self._last_applied != self._stored_index:
            deadlines.append(self._store_at)
        return min(deadlines, default=None)

    def _store(self) -> None:
        if self._persistence is not None:
            self._persistence.update(self._last_applied, durable=False)
        self._stored_index = self._last_applied

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        """Respond to requests for the broadcast URL.

        Args:
            route: The client's routing id and the message id.
            message_type: The message type. All types except ``REQUEST_BROADCAST_URL`` are ignored.
            frames: The remaining frames, which are unused.
        """
        if message_type == REQUEST_BROADCAST_URL:
            url = self.url if self._keys is None else with_key(self.url, self._keys.public)
            self._peer.send(route, Protocols.REQUEST_BROADCAST_URL.encode_response(url))

    def close(self) -> None:
        """Store the last applied index and close the socket."""
        self._socket = None
        with self._resources:
            self._store()


def allow_insecure(machine: BroadcastStateMachine) -> None:
    """Let a broadcast bind any address without keys. A peer with the setting ``insecure`` calls this."""
    machine._is_loopback_only = False
