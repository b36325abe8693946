"""The broadcasting state machine: publishes the committed log to any number of subscribers.

See docs/protocol.md, "Broadcast". Only the leader publishes. It never waits for slow subscribers: they fetch what they
have missed with RequestEntries.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import Counter
from collections.abc import Sequence
from typing import cast

import zmq

from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.constants import BROADCAST_HEARTBEAT_INTERVAL_MS, REQUEST_BROADCAST_URL
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.connections import accepting, cannot_bind, cut, cut_stalled, key_of, source_of, trust
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.outgoing import KEEPALIVE, set_options
from zmqraft.protocol.url import with_key
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.transport.auth import Access, ZapAuthenticator
from zmqraft.server.transport.binding import bind
from zmqraft.server.transport.tracking import send_tracked
from zmqraft.storage import StatePersistence

logger = logging.getLogger(__name__)

#: How often the last applied index is stored, in seconds. After a crash, some entries are published again, and
#: subscribers ignore those.
_STORE_INTERVAL = 1.0
#: New subscribers are admitted this often, in seconds, while the peer is busy.
_ADMIT_INTERVAL = 0.01
#: How often to look for subscribers that do not read, while too much waits for them, in seconds.
_CUT_INTERVAL = 1.0
#: A heartbeat that is due within this part of the interval is sent early, while the peer is awake anyway.
_HEARTBEAT_EARLY = 0.2
_LINGER_MS = 200
#: What subscribers send is the secret, and at the start of a connection a few properties. A longer subscription matches
#: nothing, but costs about a hundred times its size.
_SUBSCRIBER_MESSAGE_SIZE_MAX = 1024
#: At most this many subscriptions are handled at a time, so that a flood of them cannot hold up the peer.
_SUBSCRIPTIONS_MAX = 1000
#: The first byte of what a subscriber sends.
_SUBSCRIBE, _UNSUBSCRIBE = b"\1", b"\0"


class BroadcastStateMachine(StateMachineBase):
    """Publishes every applied entry while its peer leads, and heartbeats in between.

    Every message begins with the secret, which is also its topic. Subscribers therefore have to know the whole secret:
    an empty subscription, or one to the beginning of the secret, would reveal it.
    """

    inline = True

    def __init__(
        self,
        url: str,
        *,
        bind: str | None = None,
        heartbeat_interval_ms: int = BROADCAST_HEARTBEAT_INTERVAL_MS,
        persistence: StatePersistence | None = None,
        keys: Keys | None = None,
    ) -> None:
        """``url`` is what subscribers are told to connect to, ``bind`` (by default the same) what the socket binds.

        With ``keys``, the entries are encrypted, and only programs with a key can subscribe.
        ``persistence`` remembers the last applied index over restarts; it is closed with the machine.
        """
        self.url = url
        self._bind = bind or url
        self._other_urls: list[str] = []
        self._heartbeat_interval = heartbeat_interval_ms / 1000
        #: The number of refused subscriptions and closed connections, by reason. The peer replaces this by its own.
        self.dropped: Counter[str] = Counter()
        self._persistence = persistence
        self._keys = keys
        self._access: Access | None = None
        self._doorkeeper: ZapAuthenticator | None = None
        # The key of each subscriber, by the file descriptor of its connection, and the roles that were last checked.
        self._subscribers: dict[int, str] = {}
        self._roles: object = None
        self._last_applied = persistence.last_applied if persistence is not None else 0
        self._stored = self._last_applied
        self._store_at = 0.0
        self._term = 0
        self._leads = False
        self._heartbeat_at = 0.0
        self._resources = contextlib.ExitStack()
        if persistence is not None:
            self._resources.callback(persistence.close)
        self._peer: PeerHandle
        self._socket: zmq.Socket[bytes] | None = None
        # What the slowest subscriber has not read yet, and when to look for such subscribers again.
        self._unread = UnreadReplies()
        self._cut_at = 0.0
        self._admit_at = 0.0
        # Whether libzmq may apply a subscription to the wrong connection; see `_admit_subscribers`.
        self._is_mixed_up = False

    @classmethod
    def from_settings(cls, settings: Settings, persistence: StatePersistence | None = None) -> BroadcastStateMachine:
        """Create one for a peer whose settings have a broadcast url."""
        broadcast = settings.broadcast
        assert broadcast.url is not None
        machine = cls(
            broadcast.url,
            bind=broadcast.bind_url,
            heartbeat_interval_ms=broadcast.broadcast_heartbeat_interval,
            persistence=persistence,
            # Subscribers without keys need a socket without encryption.
            keys=settings.keys if settings.plain_url is None else None,
        )
        if broadcast.bind is None:
            machine._other_urls = [peer.url for peer in settings.peers if peer.id != settings.id]
        return machine

    @property
    def last_applied(self) -> int:
        return self._last_applied

    def restore(self, snapshot: SnapshotBase) -> None:
        """Skip the entries below the snapshot."""
        self.skip(snapshot.index)

    def skip(self, index: int) -> None:
        """Note that the entries up to ``index`` are applied, without publishing them.

        After the next heartbeat, subscribers fetch those that they do not have.
        """
        self._last_applied = max(self._last_applied, index)

    def start(self, peer: PeerHandle) -> None:
        """Bind the socket. Raises ConfigurationError if that fails."""
        self._peer = peer
        context = self._resources.enter_context(zmq.Context())
        if self._keys is not None:
            self._access = Access(self._keys)
            self._doorkeeper = self._resources.enter_context(ZapAuthenticator(context, self._access, peer.id))
        socket = context.socket(zmq.XPUB)
        socket.setsockopt(zmq.XPUB_MANUAL, 1)
        self._resources.callback(socket.close, _LINGER_MS)
        socket.setsockopt(zmq.MAXMSGSIZE, len(peer.secret) + _SUBSCRIBER_MESSAGE_SIZE_MAX)
        # No ZMQ_TCP_MAXRT: it would disconnect a subscriber that has merely paused reading.
        set_options(socket, KEEPALIVE)
        if self._access is not None:
            self._access.keys.protect_listener(socket)
        try:
            for _ in bind(socket, self._bind, self._other_urls):
                self._resources.enter_context(accepting(socket, self.dropped))
        except zmq.ZMQError as error:
            raise cannot_bind(self._bind, error) from error
        self._socket = socket

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        """Publish the entries, if the peer leads."""
        self._last_applied = entries.last_index
        if self._leads:
            self._publish(entries)

    def _publish(self, entries: EntryBatch | None) -> None:
        if self._socket is None:
            return
        now = time.monotonic()
        self._admit_subscribers(self._socket, now)
        head = Protocols.STATE_BROADCAST.encode_request(self._peer.secret, self._term, self._last_applied)
        # Never waits: the socket drops what a slow subscriber has no room for.
        send_tracked(self._unread, self._socket, head, entries)
        self._heartbeat_at = now + self._heartbeat_interval

    def _admit_subscribers(self, socket: zmq.Socket[bytes], now: float) -> None:
        """Apply the subscriptions to the secret, and cut the connections that sent anything else.

        libzmq applies a subscription to the connection that it believes the last message came from. A subscriber that
        sends anything but subscriptions confuses it (4.3.5): until all messages are read, that may be the connection of
        the next subscriber. Meanwhile every connection is cut, and honest subscribers connect and subscribe again.
        """
        if now < self._admit_at:
            return
        self._admit_at = now + _ADMIT_INTERVAL
        for _ in range(_SUBSCRIPTIONS_MAX):
            if not cast(int, socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
                self._is_mixed_up = False
                return
            frame = socket.recv(copy=False)
            kind, topic = frame.bytes[:1], frame.bytes[1:]
            if kind not in (_SUBSCRIBE, _UNSUBSCRIBE):
                self._is_mixed_up = True
            if self._is_mixed_up or topic != self._peer.secret:
                self.dropped["refused subscription"] += 1
                cut(source_of(frame))
            else:
                trust(source_of(frame))
                if self._access is not None and kind == _SUBSCRIBE:
                    self._subscribers[source_of(frame)] = key_of(frame)
                socket.setsockopt(zmq.SUBSCRIBE if kind == _SUBSCRIBE else zmq.UNSUBSCRIBE, topic)

    def _check_keys(self) -> None:
        """Cut the connections of subscribers whose key is no longer accepted."""
        if self._doorkeeper is None or self._access is None:
            return
        self._doorkeeper.check()
        if self._access.roles is not self._roles:
            self._roles = self._access.roles
            for descriptor, key in [*self._subscribers.items()]:
                if key not in self._access.roles:
                    # The descriptor may belong to another subscriber by now. That one connects again.
                    cut(descriptor)
                    del self._subscribers[descriptor]

    def role_changed(self, role: str, term: int) -> None:
        """Start or stop publishing."""
        self._leads = role == "leader"
        self._term = term
        if self._leads:
            self._publish(None)

    def tick(self, now: float) -> float | None:
        """Do what is due: admit subscribers, publish a heartbeat, store the last applied index."""
        if self._socket is not None:
            self._admit_subscribers(self._socket, now)
        self._check_keys()
        if self._unread.is_full and now >= self._cut_at:
            self._cut_at = now + _CUT_INTERVAL
            cut_stalled()
        if self._last_applied != self._stored and now >= self._store_at:
            self._store()
            self._store_at = now + _STORE_INTERVAL
        if self._leads and now >= self._heartbeat_at - _HEARTBEAT_EARLY * self._heartbeat_interval:
            self._publish(None)
        deadlines = []
        if self._leads:
            deadlines.append(self._heartbeat_at)
        if self._last_applied != self._stored:
            deadlines.append(self._store_at)
        return min(deadlines, default=None)

    def _store(self) -> None:
        if self._persistence is not None:
            self._persistence.update(self._last_applied, durable=False)
        self._stored = self._last_applied

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        """Answer questions for the url of the PUB socket."""
        if message_type == REQUEST_BROADCAST_URL:
            url = self.url if self._keys is None else with_key(self.url, self._keys.public)
            self._peer.send(route, Protocols.REQUEST_BROADCAST_URL.encode_response(url))

    def close(self) -> None:
        """Store the last applied index and close the socket."""
        with self._resources:
            self._store()
