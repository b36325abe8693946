"""Socket management and polling for a peer: its ROUTER and one link (DEALER connection) per remote peer."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, cast

import zmq

from zmqraft._logging import get_logger
from zmqraft.constants import OBJECT_QUERY
from zmqraft.core.raft import Role
from zmqraft.errors import shown
from zmqraft.protocol.connections import source_of
from zmqraft.protocol.keys import ANONYMOUS, Caller, KeyRole
from zmqraft.protocol.outgoing import DEAD_CONNECTION_TIMEOUTS, set_options
from zmqraft.protocol.url import is_loopback
from zmqraft.server.engine.clients.router import RequestReader
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.engine.peers.remote_peer import Message
from zmqraft.server.engine.queues import Wakeup
from zmqraft.server.transport import connection_limits as limits
from zmqraft.server.transport.auth import Access, ZapAuthenticator
from zmqraft.server.transport.binding import bind_router, new_router
from zmqraft.server.transport.read_scheduler import ReadScheduler
from zmqraft.server.transport.rpc_socket import ZmqRpcSocket

logger = get_logger(__name__)

#: Maximum number of messages that a follower reads from the ROUTER per iteration.
_DRAIN_MAX = 4096
#: Number of malformed messages per `_LIMITS_INTERVAL` at which a client is disconnected.
_MALFORMED_MAX = 16
#: Maximum number of replies queued for a slow client. Further replies are dropped, and the client retries.
_ROUTER_SNDHWM = 16384
_POLL_MS_MAX = 60_000
#: Seconds between checks of the limits on connections and unread replies.
_LIMITS_INTERVAL = 0.2
#: Seconds between checks of the connection limit during a connection flood.
_FLOOD_INTERVAL = 0.005
#: Minimum seconds between connection counts. Counting thousands of connections takes several milliseconds.
_COUNT_INTERVAL = 10.0
#: Seconds between updates of the accepted keys.
_KEYS_INTERVAL = 1.0
#: Seconds for which a connection stays open after its revoked key was denied, so that the client learns the reason.
_REVOKED_GRACE = 3.0
#: Entries per batch at which the I/O threads switch to SCHED_BATCH, trading latency for throughput.
_BUSY_ENTRIES_MIN = 32
_ALL_ANONYMOUS = itertools.repeat(ANONYMOUS)


class IoThreads:
    """Keeps libzmq's I/O threads from preempting a busy peer, by switching them to SCHED_BATCH.

    Preemption costs two context switches per small batch of replies. Under light load the threads keep the default
    policy, because clients wait for each message.

    Create it before the context opens its first socket, or the thread names lack the prefix that identifies them.
    """

    _numbers = itertools.count(1)

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        self._prefix = next(self._numbers)
        context.set(zmq.THREAD_NAME_PREFIX, self._prefix)
        self._is_busy = False

    @functools.cached_property
    def ids(self) -> list[int]:
        """The thread ids, once the threads are running. Empty except on Linux."""
        thread_ids = []
        for name in Path("/proc/self/task").glob("*/comm"):
            # An unrelated thread may exit during the scan.
            with contextlib.suppress(OSError):
                if name.read_text().startswith(f"{self._prefix}/"):
                    thread_ids.append(int(name.parent.name))
        return thread_ids

    def update_policy(self, entry_count: int) -> None:
        """Adapt the policy to the number of entries in the latest batch."""
        is_busy = entry_count >= _BUSY_ENTRIES_MIN
        if is_busy is self._is_busy or not hasattr(os, "SCHED_BATCH"):
            return
        self._is_busy = is_busy
        for thread_id in self.ids:
            with contextlib.suppress(OSError):
                if os.sched_getscheduler(thread_id) in (os.SCHED_OTHER, os.SCHED_BATCH):
                    os.sched_setscheduler(thread_id, os.SCHED_BATCH if is_busy else os.SCHED_OTHER, os.sched_param(0))


class PeerSockets:
    """Owns the ROUTER socket and one link per remote peer, and passes incoming messages to the engine.

    Only `wake` and `identify` are thread-safe.

    Args:
        engine: Receives the messages.
        queues: Ends `receive`, or the wait of the commit loop.
        on_wake: Called by `receive` after a `wake`.
        leader_count_max: The number of messages that a leader reads from the ROUTER per iteration.
    """

    router: zmq.Socket[bytes]
    io_threads: IoThreads

    def __init__(self, engine: Engine, queues: Wakeup, on_wake: Callable[[], None], leader_count_max: int) -> None:
        settings = engine.settings
        self._settings = settings
        self._engine = engine
        self._on_wake = on_wake
        self._leader_count_max = leader_count_max
        self._queues = queues
        self._wakeup = Wakeup()
        #: Makes `receive` call ``on_wake`` and return.
        self.wake = self._wakeup.set
        self._loop_io: Any = None
        # The roles by public key, or None if connections are not authenticated.
        self._access = None
        if settings.keys is not None:
            self._access = Access(settings.keys, allow_plaintext=settings.plain_url is not None)
        self.update_keys()
        # Only now, because nothing would close these descriptors after an error above.
        self._queues_fd = queues.fileno()
        self._wakeup_fd = self._wakeup.fileno()
        if self._access is not None:
            # The commit loop has a copy of the roles, so it must leave.
            self._access.on_change = self.wake
        self._message_size_max = settings.message_size_max
        self._reads = ReadScheduler(engine, self.identify, self._serve_read, time.monotonic)
        #: Milliseconds that closing the ROUTER waits for unsent replies.
        self.linger_ms = 0
        self._authenticator: ZapAuthenticator | None = None
        self.links: dict[str, ZmqRpcSocket] = {}
        #: The earliest deadline of any link.
        self.link_deadline = math.inf
        self._poller = zmq.Poller()
        # Set when memory use has grown, possibly because a client is sending an oversized message.
        self._must_check_sizes = False
        self._is_flooded = False
        # When to close each connection of a revoked key, by routing id.
        self._revoked: dict[bytes, float] = {}
        self._next_connection_check = -math.inf
        self._next_client_check = -math.inf
        self._next_key_check = -math.inf
        self._next_count = -math.inf
        # The number of connections per remote address.
        self._connections: dict[str, int] = {}

    def open(self, stack: contextlib.ExitStack, is_closing: Callable[[], bool]) -> None:
        """Create and bind the sockets, which ``stack`` closes. ``is_closing`` interrupts name resolution."""
        settings = self._settings
        self._context = stack.enter_context(zmq.Context())
        self.io_threads = IoThreads(self._context)
        if self._access is not None:
            self._authenticator = stack.enter_context(ZapAuthenticator(self._context, self._access, settings.id))
        router = new_router(self._context)
        self.router = router
        stack.callback(lambda: router.close(self.linger_ms))
        stack.callback(self._close_links)
        # This limits the frame size. `RequestReader` limits the total message size.
        router.setsockopt(zmq.MAXMSGSIZE, self._message_size_max)
        router.sndhwm = _ROUTER_SNDHWM
        set_options(router, DEAD_CONNECTION_TIMEOUTS)

        def track_listener() -> None:
            stack.enter_context(limits.track_listener(router, self._engine.dropped, self._on_memory_growth))

        plain_url = bind_router(router, settings, is_closing, on_bound=track_listener)
        if plain_url is not None and not is_loopback(plain_url):
            logger.warning(
                "%s: listening on %s without encryption or authentication; anyone who can reach it can read client "
                "traffic and control the cluster. See `zmqraft keys new --help`",
                settings.id,
                plain_url,
            )
        for readable in (router, self._queues_fd, self._wakeup_fd):
            self._poller.register(readable, zmq.POLLIN)

    def _close_links(self) -> None:
        for link in self.links.values():
            link.close()

    def close(self) -> None:
        """Close the descriptors of the wake-ups. Later calls to `wake` do nothing."""
        self._wakeup.close()
        self._queues.close()

    # --- the commit loop --------------------------------------------------------------------------------------------

    def loop_io(self) -> object:
        """Return the compiled `SocketIo`, through which the commit loop uses these sockets."""
        from zmqraft._speedups.loop_io import SocketIo

        self._loop_io = SocketIo(self, self._queues, self._wakeup)
        return self._loop_io

    @property
    def is_steady(self) -> bool:
        """Whether messages need no other checks than those of the commit loop."""
        return not self._must_check_sizes and max(self._engine.malformed.values(), default=0) < _MALFORMED_MAX

    @property
    def has_waiting_reads(self) -> bool:
        """Whether the reads of some key wait for its budget, so that the commit loop must not let others pass."""
        return self._reads.deadline < math.inf

    @property
    def request_count_max(self) -> int:
        """The number of messages that one iteration reads from the ROUTER."""
        return self._leader_count_max if self._engine.raft.is_leader else _DRAIN_MAX

    @property
    def roles(self) -> dict[str, tuple[KeyRole, str]] | None:
        """`Access.roles`, or None if connections have no keys."""
        return None if self._access is None else self._access.roles

    def identify(self, key: str) -> Caller | None:
        """See `Platform.identify`."""
        return ANONYMOUS if self._access is None else self._access.identify(key)

    # --- receiving --------------------------------------------------------------------------------------------------

    def receive(self, deadline: float) -> None:  # noqa: C901 (helpers would add calls to the hot path)
        """Poll until ``deadline`` and pass messages to the engine."""
        engine = self._engine
        io = self._loop_io
        started_at = time.monotonic()
        deadline = min(deadline, self.link_deadline)
        if io is not None and io.has_left:
            # The commit loop has already waited, and may have read a message that it could not handle.
            deadline = -math.inf
            reply = io.unhandled_reply
            io.has_left = False
            io.unhandled_reply = None
            if reply is not None:
                peer_id, frames = reply
                engine.receive_reply(peer_id, frames, started_at)
        wait_ms = min(math.ceil(max(deadline - started_at, 0.0) * 1000), _POLL_MS_MAX) if deadline > 0 else 0
        readable = dict(self._poller.poll(wait_ms))
        if self._queues_fd in readable:
            self._queues.clear()
        if self._wakeup_fd in readable:
            self._wakeup.clear()
            self._on_wake()
        for peer_id, link in self.links.items():
            if link.socket in readable:
                if link.has_pending and link.flush():
                    self._update_poll_events(link)
                for frames in link.receive():
                    engine.receive_reply(peer_id, frames, time.monotonic())
            if link.monitor_fd in readable:
                self.link_deadline = -math.inf
        if self.link_deadline < math.inf and (now := time.monotonic()) >= self.link_deadline:
            self._maintain_links(now, started_at)
        if self.router in readable or self._must_check_sizes or engine.clients.reader.held_count:
            self._drain_router()
        if self._reads.deadline <= time.monotonic():
            self._reads.serve()

    def _drain_router(self) -> None:
        """Pass the ROUTER's messages to the engine."""
        engine = self._engine
        access = self._access
        malformed = self._engine.malformed
        allows = None if access is None else access.allows
        while True:
            now = time.monotonic()
            reader = engine.open_reader(now, time.time())
            requests = reader.drain(self.router, self.request_count_max, self._message_size_max, allows)
            if reader.new_connections or self._must_check_sizes:
                self._check_connections(reader)
            callers = _ALL_ANONYMOUS if access is None else map(access.identify, reader.sender_keys)
            for (frames, entries), caller in zip(requests, callers, strict=False):
                if malformed and malformed[frames[0]] >= _MALFORMED_MAX:
                    engine.dropped["flood"] += 1
                    continue
                if caller and caller.key and (caller.role is KeyRole.READER or OBJECT_QUERY in frames[2:3]):
                    self._reads.add(caller.key, frames)
                else:
                    engine.receive_request(frames, entries, now, caller)
                if malformed and malformed[frames[0]] >= _MALFORMED_MAX:
                    # Forcing a reconnect throttles the sender.
                    limits.disconnect_clients({frames[0]})
            if reader.denied or reader.flood_count:
                self._handle_rejected(reader, now)
            if not reader.is_skipping:
                return
            # No legitimate message has this many frames.
            limits.disconnect(source_of(self.router.recv(copy=False)))
            # A follower keeps reading: the leader's heartbeats are queued behind this message, so an iteration now
            # could start an election. A leader must return to send its own heartbeats.
            if engine.raft.is_leader:
                return

    def _check_connections(self, reader: RequestReader) -> None:
        """Mark the new connections as authenticated, and check for oversized messages if that is due."""
        for identity, descriptor in reader.new_connections:
            limits.mark_authenticated(descriptor, identity)
        if self._must_check_sizes and not cast(int, self.router.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            self._must_check_sizes = False
            limits.disconnect_oversized(self._engine.dropped)
            reader.forget_connections()

    def _handle_rejected(self, reader: RequestReader, now: float) -> None:
        """Reply to the requests that their keys do not permit, and disconnect an unauthenticated source of a flood."""
        engine = self._engine
        access = self._access
        if access is not None:
            for key, count, frames in reader.denied:
                engine.deny(frames, access.explain(key, frames[2], count))
                if key not in access.roles:
                    self._revoked.setdefault(frames[0], now + _REVOKED_GRACE)
        if reader.flood_count:
            engine.dropped["flood"] += reader.flood_count
            if not limits.is_authenticated(reader.flood_source):
                limits.disconnect(reader.flood_source)

    def _serve_read(self, frames: Sequence[bytes], now: float, caller: Caller) -> None:
        self._engine.receive_request(frames, None, now, caller)
        if self._engine.malformed.get(frames[0], 0) >= _MALFORMED_MAX:
            limits.disconnect_clients({frames[0]})

    # --- links ------------------------------------------------------------------------------------------------------

    def send(self, actions: list[LinkAction]) -> None:
        """Send messages to other peers, and reset links."""
        for action in actions:
            link = self.links.get(action.peer_id)
            if link is None:
                continue
            if action.message is None:
                link.reset(time.monotonic())
                self.link_deadline = -math.inf
            else:
                self.send_to(link, action.message, action.keep)

    def send_to(self, link: ZmqRpcSocket, message: Message, keep: bool) -> None:
        """Send a message on a link. With ``keep``, queue it until the link is writable."""
        if not link.send(*message, keep=keep) and link.has_pending:
            self._update_poll_events(link)

    def update_links(self) -> None:
        """Open and close links, so that there is one for each of `Engine.link_urls`."""
        engine = self._engine
        urls = self._settings.link_urls(engine.link_urls)
        is_learner = engine.raft.role is Role.LEARNER
        for peer_id in engine.link_urls.keys() - urls.keys():
            logger.warning(
                "%s: cannot connect to peer %s, because its URL %s is invalid; remove it from the cluster",
                self._settings.id,
                shown(peer_id),
                shown(engine.link_urls[peer_id]),
            )
        for peer_id, link in list(self.links.items()):
            if (urls.get(peer_id), is_learner) != (link.url, link.is_learner):
                link.close()
                del self.links[peer_id]
                if peer_id in urls:
                    engine.link_lost(peer_id, time.monotonic())
        for peer_id, url in urls.items():
            if peer_id not in self.links:
                routing_id = functools.partial(engine.routing_id, peer_id)
                keys = self._settings.keys
                self.links[peer_id] = ZmqRpcSocket(
                    self._context, url, routing_id=routing_id, keys=keys, is_learner=is_learner, watcher=self
                )
                self.link_deadline = -math.inf

    def _maintain_links(self, now: float, polled_at: float) -> None:
        """Advance connection attempts and handle socket events."""
        for peer_id, link in self.links.items():
            if (responses := link.maintain(now)) is not None:
                for frames in responses:
                    self._engine.receive_reply(peer_id, frames, polled_at)
                self._engine.link_lost(peer_id, now)
            elif link.has_pending:
                link.flush()
                self._update_poll_events(link)
            if link.take_refusal():
                self._engine.peer_down(peer_id, now)
        self.link_deadline = min((link.deadline for link in self.links.values()), default=math.inf)

    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        """Start polling the socket of a link."""
        self._poller.register(socket, zmq.POLLIN)
        # Polling the monitor's descriptor costs no extra system call, unlike polling the monitor socket.
        self._poller.register(monitor_fd, zmq.POLLIN)

    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        """Stop polling the socket of a link."""
        self._poller.unregister(socket)
        self._poller.unregister(monitor_fd)

    def _update_poll_events(self, link: ZmqRpcSocket) -> None:
        self._poller.register(link.socket, zmq.POLLIN | zmq.POLLOUT if link.has_pending else zmq.POLLIN)

    # --- keys, limits and status ------------------------------------------------------------------------------------

    def _on_memory_growth(self) -> None:
        """Schedule a check for oversized messages. Called in the memory watchdog's thread."""
        self._must_check_sizes = True
        self.wake()

    def update_keys(self) -> None:
        """Accept the keys of all members, and this peer's own key unless the cluster has replaced it."""
        if self._access is None:
            return
        settings = self._settings
        keys = self._access.keys
        members = {*self._engine.members(time.monotonic())}
        member_keys = settings.keys_of(members)
        if not any(peer_id == settings.id for peer_id, _ in members):
            member_keys |= {keys.public}
        keys.members = member_keys
        learners = self._engine.learners(time.monotonic()).items()
        keys.learners = settings.keys_of(learners)
        keys.presumed_members = settings.keys_of(self._engine.presumed_members(time.monotonic()).items())
        peer_ids = {keys.public: settings.id}
        for peer_id, url in [*learners, *members]:
            for key in settings.keys_of([(peer_id, url)]):
                peer_ids[key] = peer_id
        self._access.peer_ids = peer_ids
        self._access.update_roles()
        moved = settings.moved_urls
        configuration = self._engine.raft.configuration
        if moved and not configuration.is_joint:
            # Drop the overrides that the cluster has adopted, because a member may move back.
            adopted = [old_url for old_url, new_url in moved.items() if new_url in configuration.urls.values()]
            for old_url in adopted:
                del moved[old_url]

    def check_keys(self, now: float) -> None:
        """Update the accepted keys periodically. Raises PeerFailedError if connections cannot be authenticated."""
        if self._authenticator is not None and now >= self._next_key_check:
            self._next_key_check = now + _KEYS_INTERVAL
            self._authenticator.check()
            self.update_keys()
            if self._authenticator.rejected:
                self._engine.dropped["refused connection"] = self._authenticator.rejected

    def enforce_limits(self, now: float) -> float:
        """Evict excess, stalled and revoked clients. Return when an iteration is due, or math.inf."""
        if now >= self._next_connection_check:
            self._is_flooded = limits.limit_connections()
            self._next_connection_check = now + (_FLOOD_INTERVAL if self._is_flooded else _LIMITS_INTERVAL)
        if now >= self._next_client_check:
            self._next_client_check = now + _LIMITS_INTERVAL
            self._engine.malformed.clear()
            if due := {identity for identity, close_at in self._revoked.items() if now >= close_at}:
                self._revoked = {identity: self._revoked[identity] for identity in self._revoked.keys() - due}
                limits.disconnect_clients(due)
            if self._engine.unread.is_full:
                limits.disconnect_stalled()
        if self._is_flooded:
            return min(self._reads.deadline, self._next_connection_check)
        return self._reads.deadline

    def status(self, now: float) -> dict[str, Any]:
        """Return the transport's fields of the peer status."""
        if now >= self._next_count:
            self._next_count = now + _COUNT_INTERVAL
            self._connections = dict(limits.connected_hosts(self._engine.dropped))
        return {
            "authorizedKeys": None if self._access is None else self._access.digest(),
            "connections": self._connections,
            "links": {peer_id: link.status(now) for peer_id, link in self.links.items()},
        }
