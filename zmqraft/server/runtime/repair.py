"""Opens a peer's log, and runs a `Repair` on real sockets while the log has corrupt entries.

A `Repair` fetches intact copies of those entries from the other members. It does no I/O on sockets itself. A *link* is
an outgoing connection to another peer.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import zmq

from zmqraft.api import LogBase, PersistenceBase
from zmqraft.config.settings import Settings
from zmqraft.errors import ClosedError, CorruptionError
from zmqraft.protocol.contexts import check_resources
from zmqraft.protocol.zmq_io import send_message
from zmqraft.server.engine.peers.addresses import keys_of, resolve_urls
from zmqraft.server.engine.repair import Repair, settings_for_log, stored_members
from zmqraft.server.transport.auth import Access, ZapAuthenticator, listed_ids
from zmqraft.server.transport.binding import bind_router, new_router
from zmqraft.server.transport.rpc_socket import ZmqRpcSocket
from zmqraft.storage.fs.failure import wrap_os_errors

#: The longest wait for a message, in milliseconds. It is also the interval at which links are maintained.
_POLL_MS: Final = 20
#: Maximum number of requests that are served before the links are checked again.
_REQUESTS_MAX: Final = 64
#: Maximum number of replies queued for one connection.
_ROUTER_SNDHWM: Final = 16


def open_repaired(
    settings: Settings,
    open_log: Callable[[Settings], LogBase],
    state: PersistenceBase,
    stopped: Callable[[], bool],
) -> LogBase:
    """Open a log, repairing corrupt entries or a damaged snapshot from the other members in ``state``.

    A repair blocks until another member has a copy of the entries, or is the leader. Errors from ``open_log``
    propagate.

    Returns:
        The open log.

    Raises:
        CorruptionError: The cluster has no other peer, or the corruption is of a kind that copies cannot repair.
        ConfigurationError: The peer's URL cannot be bound.
        StorageError: A disk operation failed.
        ClosedError: ``stopped`` returned True.
    """
    sockets: _RepairSockets | None = None
    with contextlib.ExitStack() as stack:
        while True:
            try:
                return open_log(settings_for_log(settings, state))
            except CorruptionError as error:
                with (
                    wrap_os_errors(f"repair {error.path}"),
                    contextlib.closing(Repair(settings, state, error, Random())) as repair,
                ):
                    if sockets is None:
                        sockets = _RepairSockets(settings, stored_members(settings, state), stack, stopped)
                    sockets.run(repair)


class _RepairSockets:
    """The ROUTER and the links of a peer that is repairing its log. ``stack`` closes them."""

    def __init__(
        self, settings: Settings, members: dict[str, str], stack: contextlib.ExitStack, stopped: Callable[[], bool]
    ) -> None:
        self._settings = settings
        self._stopped = stopped
        self._context: zmq.Context[zmq.Socket[bytes]] = stack.enter_context(zmq.Context())
        check_resources()
        self._access: Access | None = None
        if settings.keys is not None:
            settings.keys.members = keys_of(settings, members.items()) | {settings.keys.public}
            self._access = Access(settings.keys, allow_plaintext=settings.plain_url is not None)
            stack.enter_context(ZapAuthenticator(self._context, self._access, settings.id, listed_ids(settings)))
        self._router = new_router(self._context)
        stack.callback(self._router.close, linger=0)
        self._router.setsockopt(zmq.MAXMSGSIZE, settings.message_size_max)
        self._router.sndhwm = _ROUTER_SNDHWM
        self._links: dict[str, ZmqRpcSocket] = {}
        stack.callback(self._close_links)
        bind_router(self._router, settings, stopped, on_bound=lambda: None)

    def _close_links(self) -> None:
        for link in self._links.values():
            link.close()

    def run(self, repair: Repair) -> None:
        """Exchange messages until the repair is done. Raise ClosedError as soon as the peer is stopped."""
        while not repair.is_done:
            if self._stopped():
                raise ClosedError(f"peer {self._settings.id} was stopped before its log was repaired")
            self._update_links(repair)
            now = time.monotonic()
            for peer_id in repair.take_resets(now):
                self._links[peer_id].reset(now)
            for peer_id, frames in repair.take_requests(now):
                if peer_id in self._links:
                    self._links[peer_id].send(frames, keep=True)
            link_sockets = [link.socket for link in self._links.values() if link.socket is not None]
            zmq.select(rlist=[self._router, *link_sockets], wlist=[], xlist=[], timeout=_POLL_MS / 1000)
            self._serve(repair)
            for peer_id, link in self._links.items():
                # If the connection has just ended, `maintain` returns the responses that were still unread.
                responses = link.maintain(time.monotonic())
                if not responses:
                    responses = link.receive()
                link.flush()
                for frames in responses:
                    repair.receive_reply(peer_id, frames, time.monotonic())

    def _update_links(self, repair: Repair) -> None:
        for peer_id, url in resolve_urls(self._settings, repair.urls).items():
            link = self._links.get(peer_id)
            if link is not None and link.url == url:
                continue
            if link is not None:
                link.close()
            routing_id = partial(repair.routing_id, peer_id)
            keys = self._settings.keys
            self._links[peer_id] = ZmqRpcSocket(self._context, url, routing_id=routing_id, keys=keys, is_learner=True)

    def _serve(self, repair: Repair) -> None:
        """Respond to the requests that have arrived from other peers."""
        for _ in range(_REQUESTS_MAX):
            try:
                message = self._router.recv_multipart(zmq.DONTWAIT, copy=False)
            except zmq.Again:
                return
            if self._is_allowed(message):
                reply = repair.receive([frame.bytes for frame in message], time.time())
                if reply is not None:
                    send_message(self._router, reply)

    def _is_allowed(self, message: list[zmq.Frame]) -> bool:
        """Return whether the sender's key may send this message. Without keys, every message is allowed."""
        if self._access is None:
            return True
        # A message begins with three frames: the sender's identity, the message id and the type.
        if len(message) < 3:
            return False
        try:
            # The authenticator has stored the sender's public key in this property.
            key = str(message[-1].get("User-Id"))
        except zmq.ZMQError:
            # The message has arrived at the plaintext endpoint.
            key = ""
        message_type = message[2].bytes
        return self._access.allows(key, message_type, len(message))
